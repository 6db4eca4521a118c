"""`jfed check` tells right programs from wrong ones, and runs take and keep the way that it has timed fastest."""

import json
import re
import sys

import jax
import numpy as np
import optax
import pytest
from helpers.cases import cases
from helpers.small_comparisons import MODEL, TRAIN, compared

from jfed import __main__, algorithms, clients, data, experiment, local, messages, models, report, sampling
from jfed._base import _marks, _sizes
from jfed._host import _machine
from jfed._training import _choices
from jfed.clients import _modelled_time
from jfed.core import Shared
from jfed.experiment._device import checking, programs, trials

KEY, WORK = jax.random.key(0), local.sgd(models.cross_entropy(MODEL), optax.sgd(0.1), batch_size=10)
POPULATION = data.population(TRAIN, [30] * 8)
ROUND = {"batch_size": 10, "num_clients": 8, "cohort": 8}
BESIDE_PLAIN_JAX = "FedAvg", "Adam", "CNN", "attention", "attention in 16 bits", "ring"


@pytest.fixture(autouse=True)
def own_folders(tmp_path, monkeypatch):
    (tmp_path / "cache").mkdir()
    monkeypatch.chdir(tmp_path)
    monkeypatch.setattr(_machine, "cache_folder", lambda: tmp_path / "cache")


@pytest.fixture
def widths(monkeypatch):
    """Those that the default client map takes; those of lanes are negative."""
    seen, lanes_module = [], sys.modules["jfed.clients.lanes"]
    map_of = lanes_module.map_of

    def noting(schedule):
        def map_fn(work, shared, cohort):
            if _marks.of(work.steps).local_steps.shuffles:  # and not an evaluation
                seen.append(-schedule.width if schedule.in_lanes else schedule.width)
            return map_of(schedule)(work, shared, cohort)

        return map_fn

    for module in (lanes_module, clients.cores, trials):
        monkeypatch.setattr(module, "map_of", noting)
    return seen


def choice_of(model=MODEL, work=WORK, examples=TRAIN, **fields):
    return _choices.default(work, Shared(model.init(KEY), examples, KEY, 0))._replace(in_place_of=8, **fields)


@pytest.mark.parametrize("backend", cases("gpu", further=["tpu", "cpu"]))
@pytest.mark.parametrize("name", cases("ring", further=[name for name in programs.by_name() if name != "ring"]))
def test_each_program_agrees_with_the_cpu(name, backend, monkeypatch, capsys, tmp_path):
    monkeypatch.setattr(jax, "default_backend", lambda: backend)
    assert __main__.main(["check", "--programs", name]) == 0
    (row,) = json.loads((tmp_path / "jfed_check.json").read_text())["programs"]
    assert (row["result"], row["same bits twice"]) == ("agrees", "yes") and row["ms"] > 0
    assert (row["plain JAX, ms"] is not None) == (name in BESIDE_PLAIN_JAX)
    assert "send in" in capsys.readouterr().out


def test_no_time_of_plain_jax_stands_beside_two_programs():
    plain = [program.plain for program in programs.by_name().values() if program.plain]
    assert len({(make.func, make.args) for make in plain}) == len(plain) == len(BESIDE_PLAIN_JAX)


def test_a_wrong_or_failing_program_is_named_and_the_others_still_run(pretended_gpu, monkeypatch, capsys):
    def program(on_device):
        return programs.Program(*[lambda: programs.Ready(on_device if _machine.on_accelerator() else lambda: 1.0)] * 3)

    results = {"error": lambda: 1 / 0, "wrong": lambda: 1.02, "nan": lambda: np.nan, "right": lambda: 1.001}
    monkeypatch.setattr(programs, "by_name", lambda: {name: program(x) for name, x in results.items()})
    with pytest.raises(SystemExit, match="1"):
        __main__.main(["check"])
    assert re.findall("FAILED|DIFFERS|agrees", capsys.readouterr().out) == ["FAILED", "DIFFERS", "DIFFERS", "agrees"]


@pytest.mark.parametrize(
    ("options", "words"),
    [
        ({"programs": ["rings"]}, "'ring'"),
        ({"out": "absent/check.json"}, "no file can be written"),
        ({"model": MODEL, "train": TRAIN, "client_map": clients.lanes(1)}, "default client map"),
        ({"model": MODEL, "train": TRAIN, "every": 3}, r"check\(every"),
    ],
)
def test_mistakes_are_refused_before_anything_runs(options, words, tmp_path):
    with pytest.raises(ValueError, match=words):
        checking.check(**options)
    assert not (tmp_path / "jfed_check.json").exists()


@pytest.mark.parametrize(
    ("seconds", "taken"),
    [([1, 1, 0.5, 0.6], 2), ([1, 1, 0.97, 2], 8), ([None, None, None, 1], 1), ([1, 0.9, 1, 1], -8)],
)
def test_later_runs_take_a_clear_winner(seconds, taken, pretended_gpu, widths, monkeypatch):
    def timed(call, remaining=iter(seconds)):  # noqa: B008
        jax.eval_shape(call)
        if (time := next(remaining)) is None:
            raise jax.errors.JaxRuntimeError("RESOURCE_EXHAUSTED")
        return time

    monkeypatch.setattr(trials, "seconds_of", timed)
    found = checking.check(MODEL, TRAIN, programs=["none"], **ROUND)
    assert [row["clients at once"] for row in found.trials] == [8, 8, 2, 1] and widths[1:] == [8, -8, 2, 1]
    assert [row["in"] for row in found.trials] == ["waves", "lanes", "waves", "waves"]

    def width_of(method):
        jax.eval_shape(
            method.round, method.init(MODEL.init(KEY)), sampling.full(steps=WORK.steps)(POPULATION, KEY, 0), KEY
        )
        return widths[-1]

    assert width_of(algorithms.fedprox(WORK, mu=0.1)) == width_of(algorithms.scaffold(WORK, num_clients=8)) == taken
    assert width_of(algorithms.fedavg(local.sgd(models.cross_entropy(MODEL), optax.sgd(0.1), batch_size=5))) == 8
    monkeypatch.setattr(_choices, "_device", lambda: "another GPU")
    assert width_of(algorithms.fedavg(WORK)) == 8


def test_a_winner_does_not_narrow_a_wave_that_is_much_wider_than_the_timed_one():
    assert list(map(choice_of(width=2).replaces, [1, 8, 16, 17])) == [False, True, True, False]


def test_waves_that_were_timed_against_the_widest_ones_hold_where_the_default_is_narrower(
    pretended_gpu, widths, monkeypatch
):
    """Version 0.7 stored such winners."""
    monkeypatch.setattr(_modelled_time.Round, "ranked", lambda *_: {_modelled_time.Schedule(2, in_lanes=True): 1.0})
    _choices.remember(choice_of(width=4))
    method, sampler = algorithms.fedavg(WORK), sampling.full(steps=WORK.steps)
    jax.eval_shape(lambda cohort: method.round(method.init(MODEL.init(KEY)), cohort, KEY), sampler(POPULATION, KEY, 0))
    assert widths[-1] == 4


def test_the_program_that_is_compared_is_made_at_the_highest_precision(pretended_gpu):
    def make():
        is_exact = jax.config.jax_default_matmul_precision == "highest" or not _machine.on_accelerator()
        return programs.Ready(lambda: 1.0 if is_exact else 1.1)

    assert checking._checked(programs.Program(make, make, make))["result"] == "agrees"


def recorded(folder, rounds):
    given = algorithms.fedavg(WORK), sampling.full(steps=WORK.steps), POPULATION, MODEL.init(KEY), KEY
    list(experiment.record(report.open_run(folder, {}, resume=True), *given, rounds=rounds))


def in_a_comparison(folder, rounds):
    compared(["fedavg"], folder, rounds=rounds, resume=True, client_map=clients.lanes("auto"), **ROUND)


@pytest.mark.parametrize("train", [recorded, in_a_comparison])
@pytest.mark.parametrize("first", [None, 2])
def test_a_run_resumes_with_the_choice_that_it_began_with(train, first, pretended_gpu, widths, tmp_path):
    if first:
        _choices.remember(choice_of(width=first))
    train(tmp_path / "run", 2)
    _choices.remember(choice_of(width=4))
    train(tmp_path / "run", 4)
    assert set(widths) == {first or 8}
    train(tmp_path / "later", 2)
    assert widths[-1] == 4


def test_a_run_resumes_with_the_sizes_that_it_was_compiled_for(pretended_gpu, tmp_path, monkeypatch):
    seen, typical = [], _sizes.typical
    monkeypatch.setattr(
        _sizes, "typical", lambda population: seen.append(typical(population)[-1]) or typical(population)
    )
    with _sizes.using(_sizes.Spread((1.0,) * (len(_sizes.SHARES) - 1) + (2.0,))):
        recorded(tmp_path / "run", 1)
    seen.clear()
    recorded(tmp_path / "run", 2)
    assert seen[-1] == 60


DAMAGED = (
    '{"choices": [{"device": "cpu", "job": "", "width": 0}]}',
    '{"choices": [], "sizes": {"relative": [1], "mean": 0}}',
    '{"choices": [], "seeds": 0}',
)


@pytest.mark.parametrize("text", ["", "[]", *DAMAGED, '{"format": 2}'])
def test_a_damaged_file_of_the_machine_warns_and_one_of_a_run_is_refused(text, pretended_gpu, tmp_path):
    (tmp_path / "cache" / _choices.FILE).write_text(text)
    with pytest.warns(messages.Notice, match="jfed check"):
        assert _choices.current() == ()
    with pytest.raises(ValueError, match=r"Delete it|Upgrade"):
        _choices.of_folder(tmp_path / "cache")
