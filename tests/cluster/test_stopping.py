"""At SIGTERM a run saves its round and stops, and then resumes to the same bits."""

import signal
import threading

import jax
import numpy as np
import pytest
from helpers import cluster_processes
from helpers.cases import cases
from helpers.cluster_processes import COMPARE, ended, has_rows, process, results, tasks, until

from jfed import checkpoint, mesh, report
from jfed._host import _machine
from jfed.experiment.training._saver import Saver


@pytest.fixture
def saved(monkeypatch):
    """The step, the thread and the value of each checkpoint."""
    found, before = [], signal.signal(signal.SIGTERM, signal.SIG_DFL)
    monkeypatch.setattr(checkpoint, "save", lambda _, step, tree: found.append((step, threading.get_ident(), tree)))
    yield found
    signal.signal(signal.SIGTERM, before)


@pytest.mark.parametrize(("between_rows", "last"), [(False, 4), (True, 3)])
def test_the_round_that_runs_is_saved_and_one_whose_caller_runs_is_saved_at_once(between_rows, last, saved, tmp_path):
    with pytest.raises(SystemExit) as stop, Saver(tmp_path, 100) as saver:
        for step in range(1, 9):
            saver.show(step, {})
            (saver.pauses if between_rows else saver.goes_on)()
            for _ in range(2 * (step == 3)):
                signal.getsignal(signal.SIGTERM)()
    assert stop.value.code == 143 and [step for step, *_ in saved] == [1, last]


def test_the_handler_of_the_user_stays_and_the_default_comes_back(saved, tmp_path):
    with Saver(tmp_path, 1):
        assert callable(signal.getsignal(signal.SIGTERM))
    assert signal.signal(signal.SIGTERM, print) is signal.SIG_DFL
    with Saver(tmp_path, 1):
        assert signal.getsignal(signal.SIGTERM) is print


@pytest.mark.parametrize("has_room", [True, False])
def test_a_split_and_donated_state_is_written_beside_the_rounds_if_a_copy_fits(has_room, saved, tmp_path, monkeypatch):
    monkeypatch.setattr(_machine, "host_memory", lambda: 1000 if has_room else 100)
    x = jax.device_put(np.arange(8.0), jax.NamedSharding(mesh.make(), jax.P("clients")))
    with Saver(tmp_path, 1, donated=True) as saver:
        saver.show(1, x)
        saver.show(2, x)
        x.delete()
    _, thread, copy = saved[1]
    assert (thread != threading.get_ident()) == has_room
    assert not has_room or copy.tolist() == list(range(8))


INHERITED = """
import faulthandler, multiprocessing, signal, time
from jfed._distributed import _sigterm
faulthandler.register(signal.SIGTERM)  # a handler in C, like that of JAX
with _sigterm.handled(print):
    child = multiprocessing.get_context("fork").Process(target=signal.raise_signal, args=[signal.SIGTERM])
    child.start()
    child.join()
assert child.exitcode == -signal.SIGTERM
signal.raise_signal(signal.SIGTERM)
"""


def test_a_forked_child_ends_at_the_signal_and_a_handler_in_c_comes_back():
    ended(process("-c", INHERITED))


STARTS = {
    "alone": lambda folder: [process(cluster_processes.__file__, folder)],
    "one_of_two_tasks": lambda folder: tasks(cluster_processes.__file__, folder, OWN_CHECKPOINT="1"),
    "launcher": lambda folder: [process("-m", "jfed.launch", "-n", 2, cluster_processes.__file__, folder)],
}


@pytest.mark.parametrize("name", cases("one_of_two_tasks", further=["alone", "launcher"]))
def test_all_processes_save_the_last_row_and_resume_to_the_same_bits(name, tmp_path):
    cut, whole = tmp_path / "cut", tmp_path / "whole"
    running = STARTS[name](cut)
    until(lambda: has_rows(cut, 27))
    running[-1].terminate()
    assert "--resume continues it" in ended(*running, code=143)[0][1]
    assert checkpoint.latest(cut / "checkpoints") == report.rows(cut)[-1]["round"] < 60
    ended(*STARTS[name](cut), *STARTS[name](whole))
    assert results(cut) == results(whole)
    assert (cut / "summary.json").read_text() == (whole / "summary.json").read_text()


@pytest.mark.slow
def test_processes_with_runs_of_their_own_all_save_them_if_one_is_stopped(tmp_path):
    running = tasks(*COMPARE[:-4], "--seeds", 2, "--rounds", 10**6, "--every", 5, "--out", tmp_path)
    seeds = [tmp_path / "fedavg" / f"seed_{seed}" for seed in range(2)]
    until(lambda: all(has_rows(seed, 3) for seed in seeds))
    running[0].terminate()
    ended(*running, code=143)
    assert all(checkpoint.latest(seed / "checkpoints") == report.rows(seed)[-1]["round"] for seed in seeds)
