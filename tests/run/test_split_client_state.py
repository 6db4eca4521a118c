"""Client states beside a split model, beside copies of themselves, and beside other jobs."""

import copy
import functools
import gc
import pickle
import shutil

import jax
import jax.numpy as jnp
import numpy as np
import optax
import pytest
from helpers import mesh_axes
from helpers.cases import cases

from jfed import algorithms, checkpoint, clients, data, local, mesh, parallel, report, run, sampling
from jfed.experiment.training import _beginning

X = np.random.default_rng(0).normal(size=(16, 4)).astype(np.float32)
PARAMS, SPECS = {"w": X[:4] / 4, "b": X[5]}, {"w": jax.P(None, "model"), "b": jax.P()}
WORK = local.full_batch(lambda p, x, key: jnp.sum((x @ p["w"] - p["b"][None]) ** 2, 1), optax.sgd(0.05))
POPULATION, SAMPLER = data.population(X, [4] * 4), sampling.uniform(2, steps=WORK.steps)
PLAIN = algorithms.scaffold(WORK, num_clients=4, client_map=clients.lanes(1))


def split(num_clients=4):
    devices = mesh.make((2, 2), ("clients", "model"))
    method = algorithms.scaffold(WORK, num_clients=num_clients, client_map=clients.sharded(devices, clients.lanes(1)))
    return parallel.split_model(method, mesh=devices, specs=SPECS)


def trained(method, state, seed=0, **options):
    *_, last = run.iterate(method, SAMPLER, POPULATION, state, jax.random.key(seed), **{"rounds": 3} | options)
    return last.state


def whole(state):
    return jax.tree.map(np.array, state)


expected = functools.cache(lambda: whole(trained(PLAIN, run.init(PLAIN, PARAMS, client_state="host"))))


@pytest.mark.parametrize("place", cases("host", further=["sharded", "disk", "auto"]))
def test_a_split_model_trains_and_resumes_with_its_client_states_anywhere(place, tmp_path):
    method = split()
    first = run.init(method, PARAMS, client_state=f"disk:{tmp_path}" if place == "disk" else place)
    checkpoint.save(tmp_path / "saved", 1, trained(method, first, rounds=1))
    state = trained(method, checkpoint.restore(tmp_path / "saved", first)[1], start=1)
    mesh_axes.assert_close(whole(state), expected())
    memory = state.memory["w"]
    if place in ("host", "disk"):
        memory = memory.store.on_devices(np.arange(4))[memory.column]
    assert state.params["w"].addressable_shards[0].data.shape == (4, 2)
    assert memory.addressable_shards[0].data.shape == (2 if place == "sharded" else 4, 4, 2)


def test_offloaded_states_of_a_split_model_are_never_made_whole():
    assert not run.init(split(1000), PARAMS, client_state="host").memory["w"].store.rows


@pytest.mark.parametrize("copied", cases(copy.deepcopy, further=[lambda state: pickle.loads(pickle.dumps(state))]))
@pytest.mark.slow
def test_a_copy_of_a_state_on_disk_is_a_branch_of_its_own(copied, tmp_path):
    state = trained(PLAIN, run.init(PLAIN, PARAMS, client_state=f"disk:{tmp_path}"), rounds=1)
    other = copied(state)
    first = trained(PLAIN, state, seed=1, donate=True)
    before, other = whole(first), trained(PLAIN, other, start=1)
    mesh_axes.assert_close(whole(first), before)
    del state, first
    gc.collect()
    mesh_axes.assert_close(whole(other), expected())


def test_the_files_of_a_job_on_another_machine_stay_even_if_its_lock_is_not_seen(tmp_path, monkeypatch):
    state = run.init(PLAIN, PARAMS, client_state=f"disk:{tmp_path}")
    own = state.memory["w"].store.folder.path
    unlocked = shutil.copytree(own, own.with_name(own.name + "-copy"))
    monkeypatch.setattr("socket.gethostname", lambda: "another")
    run.init(PLAIN, PARAMS, client_state=f"disk:{tmp_path}")
    assert unlocked.exists()
    _beginning.begun(report.Run(tmp_path, {}, True), PLAIN, PARAMS, jax.random.key(0), {}, "device")
    assert own.exists() and not unlocked.exists()  # in the folder of a run, they are those of its killed job
