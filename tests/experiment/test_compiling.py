"""A comparison traces and compiles each thing once, and a later one takes its programs only where they are right."""

import contextlib
import os
import subprocess
import sys
import textwrap

import jax
import jax.numpy as jnp
import numpy as np
import pytest
from helpers.small_comparisons import MODEL, TRAIN, cells_of, compared

from jfed import algorithms, checkpoint, models
from jfed._programs import _executables
from jfed.experiment.training import _floats, _padding

COMPILED = []
jax.monitoring.register_event_duration_secs_listener(
    lambda event, seconds, **about: COMPILED.append(about) if event.endswith("backend_compile_duration") else None
)
HELD_OUT = {"test": 0.25, "partition": "dirichlet:1.0", "metrics": ["auc"]}  # each seed has other sizes


def counted(out, methods=("fedavg", "fedprox", "ditto"), **values):
    """How often a comparison traces its model, and the programs that it compiles."""
    traces = []

    def apply(params, x, key=None):
        traces.append(x.shape)
        return MODEL.apply(params, x, key)

    before = len(COMPILED)
    compared(list(methods), out, model=models.Model(MODEL.init, apply), **HELD_OUT | values)
    return len(traces), sorted(about["fun_name"] for about in COMPILED[before:])


@pytest.fixture(scope="module")
def usual(tmp_path_factory):
    counted(tmp_path_factory.mktemp("first") / "run", seeds=3)  # JAX keeps its own small programs from now on
    return counted(tmp_path_factory.mktemp("second") / "run")


@pytest.mark.parametrize(
    "more",
    [
        {"seeds": 3},
        {"rounds": 12},
        {"settings": {"learning_rate": [0.1, 0.03, 0.3]}},
        {"settings": {"mu": [0.1, 0.3]}},
    ],
    ids=lambda more: str(more),
)
def test_more_seeds_evaluations_and_floats_add_no_trace_of_the_model_and_no_compilation(more, usual, tmp_path):
    assert all(usual) and counted(tmp_path, **more) == usual


def test_a_further_method_adds_its_round_and_no_trace_of_the_model(usual, tmp_path):
    traces, compiled = counted(tmp_path, ["fedavg", "fedprox", "ditto", "fedadam"])
    assert traces == usual[0] and [name for name in compiled if "jfed" in name] == [*usual[1], usual[1][0]]


def test_a_float_that_decides_a_shape_stays_a_float():
    def floats(method, **values):
        return _floats.of_cell(cells_of([method], **values)[0])

    assert floats("fedprox", mu=0.1) == ({"learning_rate"}, {"mu"})
    assert floats("fedprox", mu=1.0, momentum=0.0) == ({"learning_rate"}, set())
    assert floats(lambda work, mu: algorithms.fedprox(work, mu=mu), mu=0.1) == ({"learning_rate"}, set())
    assert floats("fedala", test=0.2).for_method == set()


@pytest.mark.parametrize(
    "method", ["fedavg", *(pytest.param(x, marks=pytest.mark.slow) for x in ("ditto", "perfedavg_fo", "centralised"))]
)
def test_rows_that_no_client_owns_change_no_result(method, tmp_path, monkeypatch):
    values = HELD_OUT | {"seeds": 2, "cohort": ...}
    padded = compared([method], tmp_path / "padded", **values)
    monkeypatch.setattr(_padding, "_LARGE", 0)
    plain = compared([method], tmp_path / "plain", **values)
    for name in plain[method].keys() - {"seconds"}:
        np.testing.assert_allclose(padded[method][name], plain[method][name], rtol=1e-6, err_msg=name)


def test_functions_of_the_user_get_no_such_rows(tmp_path):
    lengths = []

    def evaluate(examples, population):
        for part in (examples, population):
            if not isinstance(part.size, jax.core.Tracer):
                lengths.append((len(part.examples["y"]), int(part.size.sum())))
        return {"accuracy": jnp.zeros(())}

    compared(["fedavg"], tmp_path, test=0.25, evaluate=evaluate)
    assert lengths and all(rows == owned for rows, owned in lengths)
    (own,) = cells_of([lambda work: algorithms.fedavg(work)], test=0.25)
    population, test = own.clients.of_seed(0)
    assert _padding.Room(own).padded(population, test).trained_on is population


@pytest.mark.parametrize("has_own_loss", [False, True])
def test_a_shared_trace_still_checks_the_labels_of_each_setting(has_own_loss, tmp_path):
    settings = {"right": {"train": TRAIN}, "wrong": {"train": TRAIN | {"y": np.append(TRAIN["y"][:-1], [3])}}}
    own = {"loss": models.cross_entropy(MODEL)} if has_own_loss else {}
    with pytest.raises(ValueError, match="labels go up to 3"):
        compared(["fedavg"], tmp_path, settings=settings, **own)


def test_a_method_may_set_a_variable_that_the_loss_reads(tmp_path):
    plain, factors = models.cross_entropy(MODEL), [1.0]

    def mine(work, factor, **options):
        factors[0] = factor
        return algorithms.fedavg(work, **options)

    def loss(params, batch, key):
        return factors[0] * plain(params, batch, key)

    result = compared([mine], tmp_path / "set", loss=loss, settings={"factor": [0.5, 4.0]}, learning_rate=0.1)
    wanted = compared(["fedavg"], tmp_path / "plain", settings={"learning_rate": [0.05, 0.4]})
    for found, cell in zip(result.cells, wanted.cells, strict=True):
        np.testing.assert_allclose(found.curves["loss"], cell.curves["loss"], rtol=1e-5)


@pytest.mark.parametrize(("keep_models", "steps"), [(None, [4]), (False, [])])
def test_a_short_run_writes_only_the_checkpoint_that_it_keeps(keep_models, steps, tmp_path, monkeypatch):
    saved, save = [], checkpoint.save
    monkeypatch.setattr(checkpoint, "save", lambda folder, step, tree: saved.append(step) or save(folder, step, tree))
    monkeypatch.setattr("jfed.experiment.training._saver._PAUSE", 1e9)
    compared(["fedavg"], tmp_path, keep_models=keep_models)
    assert saved == steps


@pytest.mark.parametrize(("rate", "limit", "saves"), [(1e12, 1e9, True), (1e-3, 1e9, False), (1e-3, 0, True)])
def test_a_first_checkpoint_waits_longer_if_it_is_slow_to_write(rate, limit, saves, tmp_path, monkeypatch):
    saved = []
    monkeypatch.setattr(checkpoint, "save", lambda folder, step, tree: saved.append(step))
    monkeypatch.setattr("jfed.experiment.training._saver._PAUSE", 0)
    monkeypatch.setattr("jfed.experiment.training._saver._RATE", rate)
    monkeypatch.setattr("jfed.experiment.training._saver._FIRST_PAUSE", limit)
    compared(["fedavg"], tmp_path, keep_models=False)
    assert bool(saved) == saves


FILES = {
    "mine.py": """
        import optax
        from jfed import algorithms
        from HELPER import shrunk

        def ours(work, **options):
            return algorithms.federated(work, server=optax.chain(optax.stateless(shrunk), optax.sgd(1.0)), **options)
    """,
    "HELPER.py": """
        import jax
        import jax.numpy as jnp
        import numpy as np

        FACTOR, BY_CLASS, WEIGHTS = 0.9, np.array([1.0, 0.5, 0.25], np.float32), jnp.array([9.0, 9.5, 9.7])

        def shrunk(updates, params):
            return jax.tree.map(lambda x: jnp.minimum(FACTOR * jnp.sum(BY_CLASS * WEIGHTS) / 16 * x, 9.0), updates)
    """,
    "net.py": """
        import jax
        from jfed import models

        @jax.custom_jvp
        def squashed(x):
            return jax.numpy.tanh(x)

        squashed.defjvps(lambda tangent, y, x: tangent * (1 - y * y))

        def net():
            inner = models.logistic_regression(4, 3)
            return models.Model(inner.init, lambda params, x, key=None: 3 * squashed(inner.apply(params, x)))
    """,
}
EDITS = {
    "method": ("optax.sgd(1.0)", "optax.sgd(0.5)"),
    "subroutine": ("BY_CLASS * WEIGHTS", "BY_CLASS + WEIGHTS"),
    "constant": ("0.9, np", "0.8, np"),
    "array of numpy": ("0.5, 0.25", "0.5, 0.75"),
    "array of JAX": ("9.0, 9.5", "0.0, 9.5"),
    "model": ("jax.numpy.tanh(x)", "jax.numpy.sin(x)"),
    "derivative": ("(1 - y * y)", "(2 - y * y)"),
    "data": {"train": TRAIN | {"x": TRAIN["x"][::-1]}},
    "option": {"epochs": 2},
    "float": {"learning_rate": 0.2},
    "setting of JAX": {},
}


@contextlib.contextmanager
def cache_in(folder):
    with pytest.MonkeyPatch.context() as patch:
        patch.setenv("JFED_CACHE", str(folder))
        patch.setenv("JFED_CACHE_MB", "100")
        patch.setattr(_executables, "_WORTH_KEEPING", 0)
        yield


def losses(folder, cache, edit=None):
    """Writes the user's files with an edit, and runs their comparison; also returns the rounds that it has compiled."""
    folder.mkdir()
    change, helper = EDITS.get(edit, {}), f"helper_{abs(hash(folder))}"
    for name, text in FILES.items():
        text = text.replace(*change) if isinstance(change, tuple) else text
        (folder / name.replace("HELPER", helper)).write_text(textwrap.dedent(text).replace("HELPER", helper))
    values = {"model": f"{folder}/net.py:net"} | ({} if isinstance(change, tuple) else change)
    before = len(COMPILED)
    with cache_in(cache), jax.threefry_partitionable(edit != "setting of JAX"):
        result = compared([f"{folder}/mine.py:ours"], folder / "run", **values)
    return result["ours"]["loss"].tolist(), sum("jfed_" in about["fun_name"] for about in COMPILED[before:])


@pytest.fixture(scope="module")
def filled(tmp_path_factory):
    home = tmp_path_factory.mktemp("filled")
    first, compiled = losses(home / "first", home / "cache")
    assert compiled > 0
    return home / "cache", first


def test_the_same_comparison_compiles_no_program_again(filled, tmp_path):
    cache, first = filled
    assert losses(tmp_path / "again", cache) == (first, 0)


@pytest.mark.parametrize("edit", EDITS)
def test_after_an_edit_the_result_is_that_of_an_empty_cache(edit, filled, tmp_path):
    cache, first = filled
    found, compiled = losses(tmp_path / "filled", cache, edit)
    assert found == losses(tmp_path / "empty", tmp_path / "cache", edit)[0] != first
    assert (compiled == 0) == (edit in ("data", "float", "array of JAX"))


def test_a_program_that_xla_cannot_load_is_built_again(filled, tmp_path, monkeypatch):
    cache, first = filled
    monkeypatch.setattr(_executables._cache, "read", lambda key: b"no program")
    assert losses(tmp_path / "again", cache)[0] == first


SCRIPT = """
import sys, jax
from jfed._programs import _executables
from jfed.__main__ import main
_executables._WORTH_KEEPING = 0
compiles = lambda event, seconds, **about: event.endswith("backend_compile_duration") and print("compiled", about)
jax.monitoring.register_event_duration_secs_listener(compiles)
command = "compare --methods fedavg scaffold --model lenet5 --rounds 2 --seeds 1 --cohort 4 --learning-rate"
main([*command.split(), sys.argv[1]])
"""


@pytest.mark.slow
def test_a_second_command_loads_its_rounds_quietly_and_both_say_where_their_time_went(tmp_path):
    def command(rate, hash_seed):
        env = {name: value for name, value in os.environ.items() if name not in ("XLA_FLAGS", "JFED_CACHE_MB")}
        env |= {"JFED_CACHE": str(tmp_path / "cache"), "PYTHONHASHSEED": hash_seed}
        run = subprocess.run(
            [sys.executable, "-c", SCRIPT, rate], capture_output=True, text=True, env=env, cwd=tmp_path
        )
        assert run.returncode == 0 and "SIGILL" not in run.stderr, run.stderr
        (times,) = (line for line in run.stdout.splitlines() if line.startswith("time: "))
        assert "compiling" in times and "training" in times
        return run.stdout.count("jfed_step") + run.stdout.count("jfed_program")

    assert command("0.01", "1") > 0 == command("0.02", "2")
