"""Recorded runs hold a large state once, and resume wherever the states of clients are."""

import signal
import socket

import chex
import jax
import jax.numpy as jnp
import killed
import numpy as np
import pytest
from helpers.cases import cases
from helpers.small_comparisons import MODEL, compared
from problem import PARAMS, POPULATION, close

from jfed import checkpoint, experiment, report, sampling
from jfed._host import _machine
from jfed.experiment.training import _beginning

SAMPLER = sampling.uniform(4, steps=killed.WORK.steps)


@pytest.fixture(autouse=True)
def all_states_are_large(monkeypatch):
    monkeypatch.setattr(_beginning, "_LARGE", 0)


def recorded(folder, method=killed.METHOD, rounds=6, params=PARAMS, **options):
    opened = report.open_run(folder, {}, resume=True)
    return experiment.record(opened, method, SAMPLER, POPULATION, params, killed.KEY, rounds=rounds, **options)


def models_of(rows):
    return [params for _, params in rows]


def test_client_states_stay_in_one_buffer_also_after_resuming(tmp_path):
    for rounds in (3, 6):
        buffers = set()
        for _ in recorded(tmp_path, rounds=rounds, params=jnp.zeros(37), save_every=2):
            buffers |= {x.unsafe_buffer_pointer() for x in jax.live_arrays() if x.shape == (12, 37)}
        assert len(buffers) == 1
    assert (tmp_path / "checkpoints/step_00000006/clients/0/rows").stat().st_size == (1 + 12) * 37 * 4


@pytest.mark.slow
def test_the_arrays_of_the_caller_outlast_the_run(tmp_path):
    own = killed.METHOD.init(PARAMS)
    method = killed.METHOD._replace(init=lambda params: own)
    found = models_of(recorded(tmp_path / "donated", method))
    assert not any(x.is_deleted() for x in jax.tree.leaves(own))
    chex.assert_trees_all_equal(found, models_of(recorded(tmp_path / "kept", donate=False)))


@pytest.mark.parametrize("place", ["device", "host", "disk"])
def test_a_run_that_is_interrupted_within_a_row_resumes_to_the_same_bits(place, tmp_path):
    def interrupt(row):
        if row["round"] == 4:
            raise KeyboardInterrupt

    with pytest.raises(KeyboardInterrupt):
        list(recorded(tmp_path / "run", client_state=place, save_every=2, track=interrupt))
    assert checkpoint.latest(tmp_path / "run" / "checkpoints") == 2
    found, wanted = (models_of(recorded(tmp_path / name, client_state=place)) for name in ("run", "whole"))
    chex.assert_trees_all_equal(found, wanted[1:])


def test_the_files_of_a_killed_run_are_removed_though_it_resumes_in_another_place(tmp_path):
    rows, left = recorded(tmp_path, rounds=1, client_state="host"), tmp_path / "jfed-client-state-killed"
    left.mkdir()
    (left / "locked").touch()
    list(rows)
    assert not left.exists()


def test_a_shared_folder_loses_only_the_files_that_were_killed_on_this_machine(tmp_path):
    for name in (socket.gethostname(), "another"):
        (tmp_path / f"jfed-client-state-{name}").mkdir()
        (tmp_path / f"jfed-client-state-{name}" / f"locked-on-{name}").touch()
    _beginning.in_folder("host", tmp_path)
    assert [left.name for left in tmp_path.iterdir()] == ["jfed-client-state-another"]


@pytest.mark.parametrize(("presses", "saved"), [(1, 4), (2, 1)])
def test_ctrl_c_loses_no_row_unless_it_is_pressed_again(presses, saved, tmp_path, request):
    before = signal.signal(signal.SIGINT, signal.default_int_handler)  # a job in the background ignores it
    request.addfinalizer(lambda: signal.signal(signal.SIGINT, before))

    def press(row):
        for _ in range(presses if row["round"] == 4 else 0):
            signal.raise_signal(signal.SIGINT)

    with pytest.raises(KeyboardInterrupt):
        list(recorded(tmp_path, save_every=100, track=press))
    assert checkpoint.latest(tmp_path / "checkpoints") == saved
    assert signal.getsignal(signal.SIGINT) is signal.default_int_handler


GRID = {"grid": {"learning_rate": [0.1, 0.3]}, "seeds": 2}


@pytest.mark.parametrize(
    ("method", "values"),
    cases(
        ("local_only", {"test": 0.2, "keep_models": True}),
        further=[("scaffold", GRID), ("ditto", {"test": 0.2, "client_map": ..., "tune": {"strength": [0.1, 9.0]}})],
    ),
)
@pytest.mark.slow
def test_a_comparison_puts_states_that_do_not_fit_on_disk(method, values, tmp_path, monkeypatch):
    values = values | ({} if "grid" in values else {"summarise": lambda state: {"on_disk": "disk" in str(state)}})
    wanted = compared([method], tmp_path / "device", **values)
    monkeypatch.setattr(_machine, "host_memory", lambda: 100)
    found = compared([method], tmp_path / "disk", **values)
    for name in ("loss", "bytes_up"):
        close(found[method][name], wanted[method][name])
    if "grid" in values:
        close(found.grid(method).curves, wanted.grid(method).curves)
    else:
        assert np.all(found[method]["on_disk"]) and not np.any(wanted[method]["on_disk"])
    if "keep_models" in values:
        close(*(experiment.load_model(one.folder, method, client=4, model=MODEL)[1] for one in (found, wanted)))
    assert not list(tmp_path.rglob("jfed-client-state-*"))
