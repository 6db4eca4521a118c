import concurrent.futures
import dataclasses
import os
import shutil
import sys
import threading
from pathlib import Path

import jax
import jax.numpy as jnp
import numpy as np
import problem
import pytest
from jax.experimental.compilation_cache import compilation_cache
from problem import PARAMS, POPULATION

from jfed import checkpoint, data, experiment, local, privacy, report, run, sampling, tree
from jfed._host import _machine
from jfed.algorithms import fedavg
from jfed.clients import vectorised
from jfed.core import Algorithm, Population, Traffic
from jfed.experiment import recording

KEY = jax.random.key(2)
WORK = local.gradient(problem.loss)
SAMPLER = sampling.schedule(np.arange(15).reshape(3, 5) % problem.CLIENTS, steps=WORK.steps)


def drift(params, cohort, key):
    """A round that depends on state, clients and key, and compiles in no time; test_resume.py records a real one."""
    shift = jnp.mean(cohort.size) * (jax.random.key_data(key)[0] % 100) / 1000
    sent = jnp.full(cohort.ids.shape, tree.nbytes(params), jnp.uint32)
    metrics = {"loss": shift, "steps": jnp.sum(cohort.steps), "traffic": Traffic(cohort.ids, sent, sent)}
    return jax.tree.map(lambda w: shift * w + 0.1, params), metrics


METHOD = Algorithm(lambda params: {"params": params}, drift, lambda state: state["params"])


def accuracy(params):
    return run.evaluate(problem.metrics, params, POPULATION.examples)


def recorded(folder, rounds, *, stop_after=None, key=KEY, resume=False, population=POPULATION, streaming=None):
    """Rows and final params of a recorded run, left after `stop_after` yields as a kill would leave it."""
    opened = report.open_run(folder, {"rounds": rounds}, resume=resume)
    rows = []
    for row, params in experiment.record(
        opened,
        METHOD,
        SAMPLER,
        population,
        PARAMS,
        key,
        rounds=rounds,
        every=2,
        evaluate=accuracy,
        streaming=streaming,
    ):
        rows.append(row)
        if len(rows) == stop_after:
            break
    return rows, params


def reporting(metrics):
    """A method that trains nothing and has the metrics `metrics(cohort)`."""
    return Algorithm(
        lambda params: jnp.zeros(()), lambda state, cohort, key: (state, metrics(cohort)), lambda state: state
    )


@pytest.mark.slow
def test_over_devices_trains_the_model_that_one_device_does():
    client_map, place = experiment.over_devices(vectorised())
    cohort = problem.cohort_of(range(problem.CLIENTS), WORK)
    one, all_devices = fedavg(WORK, client_map=vectorised()), fedavg(WORK, client_map=client_map)
    state = place(all_devices.init(PARAMS))
    assert len(state.params["w"].devices()) == jax.device_count() == 8
    trained, _ = all_devices.round(state, place(cohort), place(KEY))
    expected, _ = one.round(one.init(PARAMS), cohort, KEY)
    problem.close(trained.params, expected.params)


def without_seconds(rows):
    return [{k: v for k, v in row.items() if k != "seconds"} for row in rows]


def test_a_recorded_run_equals_the_plain_one_and_leaves_its_rows(tmp_path):
    rows, params = recorded(tmp_path / "run", 5)
    *_, last = run.iterate(METHOD, SAMPLER, POPULATION, METHOD.init(PARAMS), KEY, rounds=5, every=2)
    problem.close(params, METHOD.params(last.state), tolerance=0)
    assert report.rows(tmp_path / "run") == rows
    assert [row["round"] for row in rows] == [2, 4, 5]
    numbers = 4 * 3 + 3
    assert [row["bytes_up"] for row in rows] == [4 * numbers * 5 * r for r in (2, 4, 5)]
    assert rows[-1]["bytes_down"] == rows[-1]["bytes_up"]


def test_a_row_has_what_evaluate_returned_whatever_its_name(tmp_path):
    method = reporting(lambda cohort: {"loss": jnp.ones(()), "steps": jnp.sum(cohort.steps)})
    for name in ("train_loss", "steps", "seconds", "round"):
        opened = report.open_run(tmp_path / name, {})
        arguments = opened, method, SAMPLER, POPULATION, PARAMS, KEY
        rows = experiment.record(*arguments, rounds=1, evaluate=lambda params, name=name: {name: 0.25})
        if name in ("seconds", "round"):
            with pytest.warns(UserWarning, match=f"is in the column 'evaluate_{name}'"):
                [(row, _)] = rows
            assert row[f"evaluate_{name}"] == 0.25 and row["round"] == 1
        else:
            assert next(rows)[0][name] == report.rows(opened.folder)[0][name] == 0.25


def test_a_recorded_run_of_clients_on_the_host_has_the_rows_of_one_on_the_device(tmp_path):
    rows, params = recorded(tmp_path / "device", 5)
    examples = jax.tree.map(np.asarray, POPULATION.examples)
    source = data.on_host(examples, np.asarray(POPULATION.size))
    host = {"population": source, "streaming": {"capacity": int(source.size.sum())}}
    streamed, same = recorded(tmp_path / "host", 5, **host)
    problem.close(same, params)
    recorded(tmp_path / "cut", 5, stop_after=1, **host)
    problem.close(recorded(tmp_path / "cut", 5, resume=True, **host)[1], same, tolerance=0)
    with pytest.raises(
        ValueError, match=r"record\(streaming=.*: the population is on the device.* Leave out `streaming`"
    ):
        recorded(tmp_path / "wrong", 5, streaming={"capacity": 9})
    assert [row["round"] for row in streamed] == [2, 4, 5]
    for ours, theirs in zip(streamed, rows, strict=True):
        np.testing.assert_allclose(ours["loss"], theirs["loss"], rtol=1e-5)
        assert ours["steps"] == theirs["steps"]


def test_a_recorded_run_resumed_ends_in_the_same_bits_and_rows(tmp_path):
    rows, params = recorded(tmp_path / "whole", 8)
    recorded(tmp_path / "cut", 8, stop_after=2)
    report.log(
        report.open_run(tmp_path / "cut", {"rounds": 8}, resume=True), {"round": 6, "note": "past the checkpoint"}
    )
    _, resumed = recorded(tmp_path / "cut", 8, resume=True)
    problem.close(resumed, params, tolerance=0)
    assert without_seconds(report.rows(tmp_path / "cut")) == without_seconds(rows)


def test_rows_after_the_last_checkpoint_are_made_again(tmp_path):
    rows, params = recorded(tmp_path / "whole", 8)
    opened = report.open_run(tmp_path / "run", {"rounds": 8})
    going = experiment.record(
        opened, METHOD, SAMPLER, POPULATION, PARAMS, KEY, rounds=8, every=2, evaluate=accuracy, save_every=5
    )
    for _ in range(3):  # rounds 2, 4, 6; saved are 2 and, in the background, 6
        next(going)
    shutil.copytree(opened.folder, tmp_path / "killed")  # what a kill would leave
    steps = [int(name.name[-8:]) for name in (tmp_path / "killed" / "checkpoints").glob("step_*[0-9]")]
    assert set(steps) in ({2}, {2, 6}) and len(report.rows(tmp_path / "killed")) == 3
    going.close()
    _, resumed = recorded(tmp_path / "killed", 8, resume=True)
    problem.close(resumed, params, tolerance=0)
    assert without_seconds(report.rows(tmp_path / "killed")) == without_seconds(rows)


def test_quick_rows_are_not_all_saved_but_the_first_and_the_last_are(tmp_path, monkeypatch):
    steps = []
    save = checkpoint.save
    monkeypatch.setattr(checkpoint, "save", lambda folder, step, state: steps.append(step) or save(folder, step, state))
    recorded(tmp_path / "run", 8)
    assert steps == [2, 8]
    recorded(tmp_path / "left", 8, stop_after=3)
    assert steps[2:] == [2, 6]


def test_what_fails_in_the_background_is_told(tmp_path, monkeypatch):
    def fails(folder, step, state):
        if step > 2:
            raise ValueError("disk full")

    monkeypatch.setattr(checkpoint, "save", fails)
    with pytest.raises(ValueError, match="disk full"):
        recorded(tmp_path / "run", 8)


def test_a_run_interrupted_while_it_waits_for_a_checkpoint_saves_its_last_after_that(tmp_path, monkeypatch):
    order, go_on, wait, waits = [], threading.Event(), concurrent.futures.wait, []

    def save(folder, step, state):
        order.append(step)
        assert step != 2 or go_on.wait(10)
        order.append(step)

    def interrupted_once(futures):
        waits.append(futures)
        if len(waits) == 1:
            raise KeyboardInterrupt
        go_on.set()
        return wait(futures)

    monkeypatch.setattr(checkpoint, "save", save)
    monkeypatch.setattr("jfed.experiment.training._saver.wait", interrupted_once)
    with pytest.raises(KeyboardInterrupt), recording.Saver(tmp_path, 2) as saver:
        for step in range(1, 5):
            saver.show(step, {})
    assert order == [1, 1, 2, 2, 3, 3]


def test_a_run_killed_after_its_last_round_only_repeats_its_last_row(tmp_path):
    rows, params = recorded(tmp_path / "run", 4)
    again, same = recorded(tmp_path / "run", 4, resume=True)
    assert again == rows[-1:]
    problem.close(same, params, tolerance=0)


def test_a_checkpoint_made_with_another_key_is_refused(tmp_path):
    recorded(tmp_path / "run", 4, stop_after=1)
    with pytest.raises(ValueError, match="made with another key"):
        recorded(tmp_path / "run", 4, key=jax.random.key(3), resume=True)


def test_bytes_past_32_bits_are_counted(tmp_path):
    def metrics(cohort):
        none = jnp.zeros(cohort.ids.shape, jnp.uint32)
        return {"traffic": Traffic(cohort.ids, up=none + jnp.uint32(3_000_000_000), down=none)}

    huge = reporting(metrics)
    opened = report.open_run(tmp_path / "run", {})
    rows = [row for row, _ in experiment.record(opened, huge, SAMPLER, POPULATION, PARAMS, KEY, rounds=3, every=3)]
    assert (rows[-1]["bytes_up"], rows[-1]["bytes_down"]) == (45_000_000_000, 0)
    assert checkpoint.latest(opened.checkpoints) == 3


def options(**given):
    return experiment.Options(**given)


def counted(calls):
    def one_seed(run, key):
        calls.append(int(jax.random.key_data(key)[-1]))
        return {"accuracy": float(len(calls)), "rounds": 5, "reached": None if len(calls) == 1 else 3.0, "word": "x"}

    return one_seed


def test_over_seeds_reports_means_and_sample_deviations(tmp_path):
    _, summary = experiment.over_seeds("test", options(out=tmp_path / "run", seeds=2), counted([]))
    assert summary == {
        "seeds": 2,
        "accuracy": 1.5,
        "accuracy_std": pytest.approx(0.5**0.5),
        "rounds": 5.0,
        "rounds_std": 0.0,
        "reached": None,
        "word": "x",
    }


def test_a_number_that_only_some_seeds_have_has_no_mean(tmp_path):
    found = iter([{"first": 1.0}, {"second": 2.0}])
    _, summary = experiment.over_seeds("test", options(out=tmp_path / "run", seeds=2), lambda run, key: next(found))
    assert summary == {"seeds": 2, "first": None, "second": None}


def test_over_seeds_does_not_repeat_a_finished_seed(tmp_path):
    calls = []
    experiment.over_seeds("test", options(out=tmp_path / "run", seeds=2), counted(calls))
    (tmp_path / "run" / "seed_1" / "summary.json").unlink()
    experiment.over_seeds("test", options(out=tmp_path / "run", seeds=2, resume=True), counted(calls))
    assert calls == [0, 1, 1]


def test_seeds_may_be_added_to_a_finished_experiment(tmp_path):
    calls = []
    for seeds, resume in ((1, False), (3, True)):
        _, summary = experiment.over_seeds(
            "test", options(out=tmp_path / "run", seeds=seeds, resume=resume), counted(calls)
        )
    assert calls == [0, 1, 2] and summary["seeds"] == 3


def logging_seed(run, key):
    report.log(run, {"round": 1, "seed": run.config["seed"]})
    return {"accuracy": float(run.config["seed"])}


def files_of(folder):
    return {path.relative_to(folder).as_posix(): path.read_bytes() for path in folder.rglob("*") if path.is_file()}


def test_a_single_seed_runs_in_the_folder_of_its_experiment(tmp_path):
    experiment.over_seeds("test", options(out=tmp_path), logging_seed)
    assert sorted(os.listdir(tmp_path)) == ["config.json", "metrics.jsonl", "seed_0", "summary.json"]
    assert report.seed_folders(tmp_path) == [tmp_path]


@pytest.mark.parametrize("moves", range(3))
@pytest.mark.parametrize("seeds", [1, 2])
def test_a_seed_that_was_killed_while_it_moved_ends_as_the_first_of_several(tmp_path, monkeypatch, moves, seeds):
    experiment.over_seeds("test", options(out=tmp_path / "whole", seeds=2), logging_seed)
    experiment.over_seeds("test", options(out=tmp_path / "run"), logging_seed)
    shutil.rmtree(tmp_path / "run" / "seed_0")  # 3ddd1f5 made no copy
    left, replace = iter(range(moves)), Path.replace
    with monkeypatch.context() as patch, pytest.raises(SystemExit):
        patch.setattr(Path, "replace", lambda *paths: sys.exit() if next(left, None) is None else replace(*paths))
        experiment.over_seeds("test", options(out=tmp_path / "run", seeds=2, resume=True), logging_seed)
    for count in (seeds, 2):
        experiment.over_seeds("test", options(out=tmp_path / "run", seeds=count, resume=True), logging_seed)
    assert files_of(tmp_path / "run") == files_of(tmp_path / "whole")


def test_an_older_folder_resumes_its_single_seed_in_its_subfolder(tmp_path):
    report.open_run(tmp_path, {"smoke": False})
    (tmp_path / "metrics.jsonl").touch()
    (tmp_path / "checkpoints").mkdir()
    report.log(report.open_run(tmp_path / "seed_0", {"smoke": False, "seed": 0}), {"round": 0})
    experiment.over_seeds("test", options(out=tmp_path, resume=True), logging_seed)
    assert [row["round"] for row in report.rows(tmp_path / "seed_0")] == [0, 1] and report.rows(tmp_path) == []


@pytest.mark.parametrize(
    ("plots", "last"),
    [
        (["a.png", "accuracy.pdf"], "accuracy.pdf"),
        (["clients.png", "error.png", "seed_0/accuracy.png"], "error.png"),
        (["seed_1/accuracy.png", "seed_0/a.png", "seed_0/accuracy.png"], "seed_0/accuracy.png"),
    ],
)
def test_a_script_ends_with_the_path_of_its_plot_and_stdout_with_its_summary(
    tmp_path, monkeypatch, capsys, plots, last
):
    def main(chosen):
        whole, summary = experiment.over_seeds("test", chosen, lambda run, key: {})
        for name in plots:
            (whole.folder / name).touch()
        report.finish(whole, summary)

    monkeypatch.setattr("sys.argv", ["script", "--seeds", "2", "--out", str(tmp_path)])
    experiment.cli(main, Settings, smoke={})
    assert capsys.readouterr() == ('{"seeds": 2}\n', f"{tmp_path / last}\n")


@pytest.mark.parametrize(
    ("y", "expected"),
    [
        ([2, 0, 2, -100], "client,examples,0,1,2 0,3,1,0,2 1,0,0,0,0 2,1,0,0,0"),
        ([2, 0, 2, 100], "client,examples 0,3 1,0 2,1"),
        ([2.0, 0, 2, 1], "client,examples 0,3 1,0 2,1"),
        ([[2], [0], [2], [1]], "client,examples 0,3 1,0 2,1"),
    ],
)
def test_a_run_lists_the_examples_of_each_client_and_class(tmp_path, y, expected):
    population = Population({"y": jnp.array(y)}, jnp.array([0, 3, 3]), jnp.array([3, 0, 1]))
    arguments = reporting(lambda cohort: {}), sampling.full(steps=WORK.steps), population, PARAMS, KEY
    list(experiment.record(report.open_run(tmp_path, {}), *arguments, rounds=1))
    assert (tmp_path / "labels_by_client.csv").read_text().split() == expected.split()


def test_a_start_that_fails_leaves_no_folder_in_the_way(tmp_path):
    def broken(run, key):
        raise ValueError("cohort too large")

    with pytest.raises(ValueError, match="cohort too large"):
        experiment.over_seeds("test", options(out=tmp_path / "run"), broken)
    assert not (tmp_path / "run").exists()


def test_a_failure_after_something_was_recorded_leaves_it(tmp_path):
    def broken(run, key):
        report.log(run, {"round": 1})
        raise ValueError("later")

    with pytest.raises(ValueError, match="later"):
        experiment.over_seeds("test", options(out=tmp_path / "run"), broken)
    assert report.rows(tmp_path / "run") == [{"round": 1}]


def test_resuming_needs_the_folder_to_resume():
    with pytest.raises(ValueError, match="give the run's folder as --out"):
        experiment.over_seeds("test", options(resume=True), counted([]))


def test_finished_cells_are_not_computed_again(tmp_path):
    calls = []
    cells = {name: lambda name=name: calls.append(name) or {"error": len(calls)} for name in ("one", "two")}
    _, first = experiment.over_cells("test", options(out=tmp_path / "run"), cells)
    assert first == {"one": {"error": 1}, "two": {"error": 2}}
    (tmp_path / "run" / "two" / "summary.json").unlink()
    _, resumed = experiment.over_cells("test", options(out=tmp_path / "run", resume=True), cells)
    assert calls == ["one", "two", "two"] and resumed["one"] == first["one"]
    with pytest.raises(ValueError, match="each entry of `cells` names a folder"):
        experiment.over_cells("test", options(out=tmp_path / "new"), {"a/b": dict})


@dataclasses.dataclass(frozen=True)
class Settings(experiment.Options):
    rounds: int = 100
    epochs: int = 5


@pytest.mark.parametrize(
    ("rounds", "in_file", "run"), [(7, False, 7), (7, True, 7), (100, False, 100), (Settings.rounds, True, 2)]
)
def test_smoke_replaces_only_settings_that_were_not_given(monkeypatch, tmp_path, rounds, in_file, run):
    chosen, file = [], tmp_path / "settings.toml"
    file.write_text(f"rounds = {rounds}")
    monkeypatch.setattr("sys.argv", ["script", "--smoke", f"--config={file}" if in_file else f"--rounds={rounds}"])
    experiment.cli(chosen.append, Settings, smoke={"rounds": 2, "epochs": 1})
    assert (chosen[0].rounds, chosen[0].epochs) == (run, 1)  # a saved file lists the defaults too


def test_a_tracker_may_be_added_on_resume_and_gets_every_seed_and_cell(tmp_path):
    experiment.over_seeds("test", options(out=tmp_path / "run", seeds=2), counted([]))
    experiment.over_seeds("test", options(out=tmp_path / "run", seeds=3, resume=True, track="tensorboard"), counted([]))
    experiment.over_cells("test", options(out=tmp_path / "cells", track="tensorboard"), {"one": dict})
    assert {path.parent.parent.name for path in tmp_path.rglob("events.*")} == {"seed_2", "one"}


def test_a_tracker_does_not_shift_the_arguments_of_an_experiments_settings():
    assert Settings(None, False, 1, False, 7).rounds == 7


def test_a_missing_tracker_ends_a_script_before_it_starts(monkeypatch):
    monkeypatch.setitem(sys.modules, "wandb", None)
    monkeypatch.setattr("sys.argv", ["script", "--track", "wandb"])
    with pytest.raises(SystemExit, match="^error: wandb is not installed; run: pip install wandb$"):
        experiment.cli(pytest.fail, Settings, smoke={})


def test_a_run_without_a_folder_gets_a_new_one_under_runs(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    whole, _ = experiment.over_seeds("test", options(), counted([]))
    assert whole.folder.parent == tmp_path / "runs" and whole.folder.name.startswith("test-")


def test_an_experiment_tells_how_evenly_its_model_serves_the_clients(tmp_path, capsys):
    opened = report.open_run(tmp_path / "run", {}, resume=False)
    accuracies = np.insert(np.linspace(0.5, 0.9, 20), 3, np.nan)
    found = experiment.fairness(opened, accuracies, evaluated_on="the client's test images")
    assert (opened.folder / "clients.png").exists()
    lines = (opened.folder / "accuracy_by_client.csv").read_text().splitlines()
    assert [int(line.split(",")[0]) for line in lines[1:]] == [i for i in range(21) if i != 3]
    assert found["clients_mean"] == pytest.approx(70.0)
    assert found["clients_worst_tenth"] == pytest.approx(100 * (0.5 + 0.9 - 0.4 * 18 / 19) / 2)
    experiment.conclude(opened, "A model", {}, found | {"bytes_up": 0, "bytes_down": 0, "seconds": 0.0})
    shown = capsys.readouterr().out
    assert all(line in shown for line in ("mean of clients", "70.0 %", "worst 10 % of clients", "51.1 %"))
    assert "best 10 % of clients" in shown and f"{np.nanvar(100 * accuracies):.1f}" in shown


def test_a_lost_process_is_named_with_what_resumes_the_run(tmp_path, monkeypatch):
    broken = "INTERNAL: Gloo collective permute failed: Read error [127.0.0.1]:29877: Connection reset by peer"

    def fails(state, cohort, key):
        raise RuntimeError(broken)

    def run_it(folder):
        opened = report.open_run(folder, {})
        for _ in experiment.record(opened, METHOD._replace(round=fails), SAMPLER, POPULATION, PARAMS, KEY, rounds=2):
            pass

    with pytest.raises(RuntimeError, match="Gloo"):  # alone, it is what it is
        run_it(tmp_path / "alone")
    monkeypatch.setattr(jax, "process_count", lambda: 2)
    with pytest.raises(
        ConnectionError, match="lost contact with another process.*reset by peer.*--resume.* from round 0"
    ):
        run_it(tmp_path / "two")


@pytest.mark.parametrize(("told", "readable"), [("told", False), (None, True), (None, False)])
def test_programs_are_kept_where_jax_is_told_and_else_in_the_cache_folder(told, readable, tmp_path, monkeypatch):
    monkeypatch.setenv("XLA_FLAGS", os.environ["XLA_FLAGS"])  # put back what `cli` adds
    monkeypatch.setenv("JFED_CACHE", str(tmp_path))
    monkeypatch.setattr(sys, "argv", ["script.py"])
    monkeypatch.delenv("JFED_CACHE_MB")
    monkeypatch.setattr(_machine, "cache_reads_back", lambda: readable)
    before, kept = jax.config.jax_compilation_cache_dir, []
    jax.config.update("jax_compilation_cache_dir", told)
    try:
        experiment.cli(lambda _: kept.append(jax.config.jax_compilation_cache_dir), experiment.Options, smoke={})
    finally:
        jax.config.update("jax_compilation_cache_dir", before)
    assert kept == [told or (str(tmp_path / "compiled") if readable else None)]


def test_programs_are_not_read_from_a_cache_that_others_can_write(tmp_path, monkeypatch):
    tmp_path.chmod(0o777)
    monkeypatch.setenv("JFED_CACHE", str(tmp_path))
    monkeypatch.delenv("JFED_CACHE_MB")
    monkeypatch.setattr(_machine, "cache_reads_back", lambda: True)
    before = jax.config.jax_compilation_cache_dir
    jax.config.update("jax_compilation_cache_dir", None)
    try:
        experiment.script.as_script(lambda: None)
        assert jax.config.jax_compilation_cache_dir is None
    finally:
        jax.config.update("jax_compilation_cache_dir", before)


def test_a_script_runs_without_the_cache_where_its_processes_would_hang_with_it(monkeypatch):
    monkeypatch.setenv("XLA_FLAGS", os.environ["XLA_FLAGS"])  # put back what `cli` adds
    monkeypatch.setattr(sys, "argv", ["script.py"])
    monkeypatch.setattr(jax.distributed, "is_initialized", lambda: True)
    before, enabled = jax.config.jax_enable_compilation_cache, []
    jax.config.update("jax_enable_compilation_cache", True)
    try:
        experiment.cli(lambda _: enabled.append(jax.config.jax_enable_compilation_cache), experiment.Options, smoke={})
    finally:
        jax.config.update("jax_enable_compilation_cache", before)
        compilation_cache.reset_cache()
    assert enabled == [False]


def test_a_private_run_records_its_epsilon_if_clients_are_drawn_independently(tmp_path, monkeypatch):
    monkeypatch.setattr(privacy, "epsilon", lambda **given: given)
    monkeypatch.setattr(report, "log", lambda run, row: None)
    method, everyone = reporting(lambda cohort: {"noise": jnp.float32(1.5)}), sampling.full(steps=WORK.steps)
    given = {"noise": 1.5, "rate": everyone, "delta": 1e-5, "clients": 12}
    for sampler, expected in ((everyone, [given | {"rounds": rounds} for rounds in (2, 4)]), (SAMPLER, [None, None])):
        opened = report.open_run(tmp_path / sampler.__qualname__.split(".")[0], {})
        rows = experiment.record(opened, method, sampler, POPULATION, PARAMS, KEY, rounds=4, every=2)
        assert [row.get("epsilon") for row, _ in rows] == expected


def test_a_run_says_so_if_it_drops_all_clients(tmp_path):
    method = reporting(lambda cohort: {"loss": jnp.float32(np.nan), "dropped": jnp.int32(5)})
    with pytest.raises(ValueError, match="all clients were dropped .* Count labels from 0"):
        list(experiment.record(report.open_run(tmp_path, {}), method, SAMPLER, POPULATION, PARAMS, KEY, rounds=1))


def test_a_private_method_says_how_much_noise_it_adds():
    method = fedavg(WORK, client_map=vectorised(), summed_as=privacy.gaussian(clip=0.1, noise=1.5, clients=4))
    state = jax.eval_shape(method.init, PARAMS)
    _, metrics = jax.eval_shape(method.round, state, problem.cohort_of([0, 1], WORK), KEY)
    assert metrics["noise"].shape == ()


def test_an_experiment_keeps_a_setting_of_its_own_that_is_called_track(tmp_path):
    @dataclasses.dataclass(frozen=True)
    class Own(experiment.Options):
        track: int = 3

    whole, _ = experiment.over_seeds("own", Own(out=tmp_path), lambda run, key: {"has": run.checkpoints.is_dir()})
    assert whole.config["track"] == 3 and whole.track is None and whole.summary == {"has": True}
