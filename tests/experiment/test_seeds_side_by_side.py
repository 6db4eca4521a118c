"""On several accelerators, each seed of a small run trains on its own, and all at once."""

import json
import signal
import threading
import types

import jax
import numpy as np
import pytest
from helpers import python_rounds
from helpers.small_comparisons import cells_of

from jfed import checkpoint, clients, messages, report, run
from jfed._distributed import _sigterm
from jfed.experiment import recording
from jfed.experiment.training import _checks, _seeds
from jfed.report._cells import seed_folder

Y = np.arange(80) % 2
ROWS = {"x": (np.random.default_rng(0).normal(size=(80, 6)) + Y[:, None]).astype("f4"), "y": Y}


@pytest.fixture(autouse=True)
def accelerators(monkeypatch):
    two = types.SimpleNamespace(count=lambda: 1, devices=lambda: jax.devices()[:2], device_count=lambda: 2)
    monkeypatch.setattr(_seeds, "_machine", types.SimpleNamespace(on_accelerator=lambda: True))
    monkeypatch.setattr(_seeds, "_processes", two)


def compared(out, **options):
    options = {"num_clients": 4, "rounds": 4, "every": 1, "seeds": 2} | options
    return run.compare(["scaffold"], "logistic_regression", ROWS, ROWS, out=out, **options)["scaffold"]["loss"]


def watching(monkeypatch, before_rounds):
    """Calls a function before each stretch of rounds; returns the devices of each run, as they become known."""
    iterate, devices = recording.iterate, []

    def watched(algorithm, sampler, population, *arguments, **options):
        devices.append(sorted(device.id for device in population.size.devices()))
        for number, moment in enumerate(iterate(algorithm, sampler, population, *arguments, **options)):
            before_rounds(number)
            yield moment

    monkeypatch.setattr(recording, "iterate", watched)
    return devices


def test_seeds_train_at_once_on_their_devices_and_as_they_do_alone(tmp_path, monkeypatch):
    alone = compared(tmp_path / "alone", client_map=clients.lanes(4))
    both = threading.Barrier(2, timeout=60)
    devices = watching(monkeypatch, lambda number: both.wait())
    np.testing.assert_allclose(compared(tmp_path / "both"), alone, rtol=1e-5)
    assert sorted(devices) == [[0], [1]] and not np.allclose(*alone)


@pytest.mark.slow
def test_the_runs_of_several_methods_take_the_next_free_device(tmp_path, monkeypatch, pretended_gpu):
    def losses(out, **options):
        options |= {"num_clients": 4, "rounds": 2, "every": 1, "seeds": 3, "out": out}
        result = run.compare(["fedavg", "scaffold"], "logistic_regression", ROWS, ROWS, **options)
        return [result[name]["loss"] for name in ("fedavg", "scaffold")]

    alone = losses(tmp_path / "alone", client_map=clients.lanes(4))
    both = threading.Barrier(2, timeout=120)  # which the third seed of a method would wait for in vain
    devices = watching(monkeypatch, lambda number: both.wait())
    np.testing.assert_allclose(losses(tmp_path / "both"), alone, rtol=1e-5)
    assert sorted(devices) == [[0]] * 3 + [[1]] * 3


@pytest.mark.slow
def test_a_warning_stays_with_its_method_while_others_train_beside_it(tmp_path, monkeypatch, pretended_gpu):
    log = report.log

    def warning(seed, row):
        if seed.folder.parent.name == "scaffold" and row["round"]:
            messages.warn(messages.DoubtfulTraining, "of scaffold", "Ignore it")
        log(seed, row)

    monkeypatch.setattr(report, "log", warning)
    options = {"num_clients": 4, "rounds": 2, "every": 1, "seeds": 3, "out": tmp_path}
    with pytest.warns(messages.DoubtfulTraining, match="of scaffold"):
        run.compare(["fedavg", "scaffold"], "logistic_regression", ROWS, ROWS, **options)
    warned = {path.relative_to(tmp_path).parts[0] for path in tmp_path.glob("*/**/jfed_warnings.json")}
    assert warned == {"scaffold"}


@pytest.mark.slow
@pytest.mark.parametrize(("first", "then", "count"), [(1, 2, 1), (2, 1, 2)])
def test_a_seed_keeps_or_lacks_a_device_of_its_own_when_the_seeds_change(
    first, then, count, tmp_path, monkeypatch, pretended_gpu
):
    compared(tmp_path, seeds=first, rounds=1)
    noted = json.loads((seed_folder(tmp_path / "scaffold", 0) / "jfed_choices.json").read_text())
    assert (noted["seeds"], noted.get("own_device", False)) == (1, first > 1)
    counts, own_devices = [], _seeds.own_devices
    monkeypatch.setattr(_seeds, "own_devices", lambda *given: counts.append(given[2]) or own_devices(*given))
    compared(tmp_path, seeds=then, rounds=2, resume=True)
    assert counts[0] == count


def test_an_interruption_saves_every_seed_and_they_resume_to_the_same_bits(tmp_path, monkeypatch):
    whole, log = compared(tmp_path / "whole", seeds=3), report.log

    def interrupting(seed, row):
        if row["round"] == 3:
            raise KeyboardInterrupt
        log(seed, row)

    with monkeypatch.context() as patch, pytest.raises(KeyboardInterrupt):
        patch.setattr(report, "log", interrupting)
        compared(tmp_path / "parts", seeds=3)
    assert [checkpoint.latest(folder) for folder in (tmp_path / "parts").rglob("checkpoints")] == [2, 2]
    np.testing.assert_array_equal(compared(tmp_path / "parts", seeds=3, resume=True), whole)


def test_sigterm_saves_the_runs_that_are_left_when_the_first_has_ended():
    saved = []

    def rows(name, count):
        with _sigterm.handled(lambda: None):
            try:
                for row in range(count):
                    if row == 3:
                        assert signal.getsignal(signal.SIGTERM) is not signal.SIG_DFL
                        signal.raise_signal(signal.SIGTERM)
                    yield
            except GeneratorExit:
                saved.append((name, row))

    runs = [rows("short", 1), rows("long", 9), rows("longer", 10)]  # kept, since freeing them would close them
    with pytest.raises(SystemExit, match="143"):
        _seeds.in_turns(runs)
    assert sorted(saved) == [("long", 3), ("longer", 3)]


@pytest.mark.slow
def test_a_job_takes_the_device_of_its_seed(tmp_path, monkeypatch):
    devices = watching(monkeypatch, lambda number: None)
    compared(tmp_path, job={"seed": 0})
    compared(tmp_path, job={"seed": 1}, resume=True)
    assert devices == [[0], [1]]


@pytest.mark.slow
@pytest.mark.parametrize(("small", "seeds"), [(100, 2), (_seeds._SMALL, 1)])
def test_a_large_run_or_a_single_seed_takes_all_devices(small, seeds, tmp_path, monkeypatch):
    monkeypatch.setattr(_seeds, "_SMALL", small)
    devices = watching(monkeypatch, lambda number: None)
    compared(tmp_path, seeds=seeds)
    assert list(map(len, devices)) == [jax.device_count()] * seeds


def test_the_seeds_of_a_round_in_python_get_no_devices_of_their_own():
    compiled, in_python = cells_of({"compiled": "fedavg", "in Python": python_rounds.fedavg})
    assert len(_seeds.own_devices(compiled, _checks.traced(compiled, "accuracy", 1), 2, "auto")) == 2
    assert not _seeds.own_devices(in_python, _checks.traced(in_python, "accuracy", 1), 2, "auto")


@pytest.mark.slow
def test_settings_of_the_calling_thread_hold_for_all_seeds(tmp_path, monkeypatch):
    seen = []
    watching(monkeypatch, lambda number: seen.append(jax.config.jax_default_matmul_precision))
    with jax.default_matmul_precision("bfloat16"):
        compared(tmp_path)
    assert seen == ["bfloat16"] * 8
