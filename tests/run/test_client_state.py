"""Results do not depend on where the states of clients are, and a device holds only what it needs."""

import functools
import os
import shutil

import chex
import jax
import jax.numpy as jnp
import killed
import methods
import numpy as np
import optax
import problem
import pytest
from helpers.cases import cases
from problem import CLIENTS, PARAMS, POPULATION, close

from jfed import algorithms, checkpoint, clients, data, mesh, run, sampling, tree
from jfed._host import _machine
from jfed._storage._offload import store

KEY, METHOD = killed.KEY, killed.METHOD
SAMPLER = sampling.uniform(4, steps=killed.WORK.steps)


@pytest.fixture(autouse=True)
def small_chunks_in_a_folder_of_the_test(monkeypatch, tmp_path):
    monkeypatch.setenv("JFED_CACHE", str(tmp_path / "cache"))
    monkeypatch.setattr(store, "CHUNK", 5 * tree.nbytes(PARAMS))  # 5, 5 and 2 clients


def whole(state):
    return jax.tree.map(lambda x: np.asarray(x) if isinstance(x, tree.OffDevice) else x, state)


def trained(place, method=METHOD, rounds=3, **options):
    state = run.init(method, PARAMS, client_state=place)
    return run.scan_rounds(method, SAMPLER, POPULATION, state, KEY, rounds=rounds, **options)


def files(folder):
    return [path for path in folder.rglob("*") if path.name.isdecimal() and path.is_file()]


@pytest.mark.parametrize("name", cases("fedper", further=sorted(methods.METHODS.keys() - {"fedper", "fedmatch"})))
def test_a_method_computes_the_same_with_its_client_states_on_the_host(name):
    method = methods.make(name, clients.vectorised())
    state = run.init(method, PARAMS, client_state="host")
    chex.assert_trees_all_equal(whole(state), method.init(PARAMS))
    if run.client_state.of_clients(state):
        found, metrics = methods.two_rounds(functools.partial(run.step, method), name, state)
        wanted = methods.two_rounds(jax.jit(method.round), name, method.init(PARAMS))
        close((whole(found), metrics), wanted)
        close(method.params(found), method.params(wanted[0]))
        if method.personal is not None:
            close(method.personal(found, 3), method.personal(wanted[0], 3))


@pytest.mark.parametrize("place", ["host", "disk", "sharded"])
def test_rounds_do_not_depend_on_the_place(place):
    close(whole(trained(place)), trained("device"), 1e-6)


@pytest.mark.slow
def test_reports_and_evaluations_do_not_depend_on_the_place():
    def reported(place):
        rows, options = {}, {"metrics": problem.metrics, "examples": POPULATION.examples, "every": 2, "start": 3}
        _, log = jax.block_until_ready(trained(place, rounds=4, report=rows.__setitem__, **options))
        return rows, log

    close(reported("host"), reported("device"))


def test_a_streamed_run_takes_offloaded_states():
    source, state = data.on_host(POPULATION.examples, POPULATION.size), run.init(METHOD, PARAMS, client_state="disk")
    *_, last = run.stream(METHOD, SAMPLER, source, state, KEY, rounds=3, donate=True)
    close(whole(last.state), trained("device")[0], 1e-6)


def test_each_device_keeps_its_share_from_round_to_round():
    devices = mesh.make((4,))
    client_map = clients.sharded(devices, clients.lanes(1))
    method = algorithms.federated(killed.WORK, uplink=optax.trace(0.5), num_clients=CLIENTS, client_map=client_map)
    state = run.init(method, mesh.replicate(PARAMS, devices), client_state="sharded")
    for moment in run.iterate(method, SAMPLER, POPULATION, state, KEY, rounds=2):
        assert {len(x.addressable_data(0)) for x in jax.tree.leaves(moment.state.uplink)} == {3}


def test_the_program_of_a_round_has_rows_for_the_cohort_alone():
    method = algorithms.federated(killed.WORK, uplink=optax.trace(0.5), num_clients=10**6)
    state = run.init(method, jnp.zeros(10**6), client_state="host")  # 4 TB
    function, arguments = run.client_state.on_device(method, SAMPLER, POPULATION, state)
    assert max(x.size for x in jax.tree.leaves((arguments, jax.eval_shape(function, *arguments)))) == 4 * 10**6


def test_an_earlier_state_keeps_its_values_unless_it_is_donated():
    state, _ = trained("disk")
    before = whole(state)
    run.scan_rounds(METHOD, SAMPLER, POPULATION, state, KEY, rounds=3)
    chex.assert_trees_all_equal(whole(state), before)
    run.scan_rounds(METHOD, SAMPLER, POPULATION, state, KEY, rounds=3, donate=True)
    with pytest.raises(ValueError, match="donate=False"):
        whole(state)


def test_a_client_has_one_file_from_its_first_round_until_the_state_is_gone(tmp_path):
    state, log = trained(f"disk:{tmp_path}")
    assert len(files(tmp_path)) == len(np.unique(log["traffic"].ids)) < 12
    del state
    assert not list(tmp_path.iterdir())


def test_the_files_of_a_killed_run_are_removed_and_those_of_a_running_one_stay(tmp_path):
    state, _ = trained(f"disk:{tmp_path}")
    (own,) = tmp_path.iterdir()
    left = shutil.copytree(own, own.with_name(own.name + "-killed"))
    run.init(METHOD, PARAMS, client_state=f"disk:{tmp_path}")
    assert not left.exists()
    close(whole(state), trained("device")[0], 1e-6)
    files(own)[0].write_bytes(b"short")
    with pytest.raises(ValueError, match="cut short"):
        whole(state)


def test_clients_that_start_with_different_states_keep_them():
    own = {"half": jnp.arange(24, dtype=jnp.bfloat16).reshape(12, 2), "flag": np.eye(12, 3, dtype=bool)}
    method = METHOD._replace(init=lambda params: METHOD.init(params)._replace(memory=own))
    chex.assert_trees_all_equal(whole(run.init(method, PARAMS, client_state="disk")), method.init(PARAMS))


def counting(change):
    """A method whose round is `change` of the clients' states."""
    return METHOD._replace(round=lambda state, cohort, key: (state._replace(uplink=change(state.uplink, cohort)), {}))


def test_rows_may_be_added_to_twice_and_changes_be_taken_back():
    def change(rows, cohort):
        added = jax.tree.map(lambda x: x.at[jnp.tile(cohort.ids, 2)].add(1.0), rows)
        return tree.select(jnp.arange(12) % 2 == 0, added, rows)

    chex.assert_trees_all_equal(whole(trained("host", counting(change))), trained("device", counting(change)))


@pytest.mark.parametrize(
    ("change", "words"),
    [
        (lambda rows, cohort: optax.tree.scale(0.9, rows), "operation mul to the states of all"),
        (lambda rows, cohort: tree.put(rows, (cohort.ids + 1) % 12, tree.take(rows, cohort.ids)), "outside its cohort"),
    ],
)
def test_a_method_that_needs_other_clients_is_refused(change, words):
    with pytest.raises(ValueError, match=f"{words}.*client_state='device'"):
        trained("host", counting(change))


@pytest.mark.parametrize("adapts", cases(False, further=[True]))
def test_personal_models_are_evaluated_a_chunk_at_a_time(adapts):
    def losses(place):
        state, options = trained(place)[0], {"personal": lambda state, i: tree.take(state.uplink.trace, i)}
        if adapts:
            return run.evaluate_adapted(problem.metrics, methods.SGD, state, POPULATION, POPULATION, KEY, **options)
        return run.evaluate_clients(problem.metrics, state, POPULATION, client_map=clients.lanes(1), **options)

    close(losses("disk")["loss"], losses("device")["loss"])


@pytest.mark.parametrize("saved", ["device", "host", "disk"])
def test_a_checkpoint_is_restored_to_any_place(saved, tmp_path):
    state, _ = trained(saved)
    checkpoint.save(tmp_path / "saved", 3, state)
    params = mesh.replicate(PARAMS, mesh.make((4,)))
    likes = [run.init(METHOD, params, client_state=place) for place in ("device", "sharded", "host", "disk")]
    restored = [checkpoint.restore(tmp_path / "saved", like)[1] for like in likes]
    shutil.rmtree(tmp_path / "saved")
    for found, like in zip(restored, likes, strict=True):
        chex.assert_trees_all_equal(whole(found), whole(state))
        assert len({str(getattr(one.uplink.trace["w"], "sharding", one.uplink)) for one in (found, like)}) == 1


@pytest.mark.parametrize("has_links", [True, False])
def test_a_checkpoint_shares_the_files_of_clients_and_notices_their_damage(has_links, tmp_path, monkeypatch):
    if not has_links:
        monkeypatch.setattr(os, "link", lambda source, target: os.stat(target))
    state, _ = trained("disk")
    checkpoint.save(tmp_path / "saved", 3, state)
    saved = files(tmp_path / "saved" / "step_00000003" / "clients")
    assert {path.stat().st_nlink for path in saved} == {1 + has_links}
    saved[0].write_bytes(saved[1].read_bytes())
    with pytest.raises(ValueError, match="has a damaged file clients/0"):
        checkpoint.restore(tmp_path / "saved", state)


@pytest.mark.parametrize(
    ("backend", "free", "host", "wanted"),
    [
        ("gpu", 2.0, 1.0, "device"),
        ("gpu", 1.9, 9.0, "sharded"),
        ("gpu", 0.2, 3.0, "host"),
        ("gpu", 0.2, 2.9, "disk"),
        ("cpu", 99.0, 2.9, "disk"),
    ],
)
def test_the_first_place_with_room_is_chosen(backend, free, host, wanted, monkeypatch):
    state = jax.eval_shape(METHOD.init, jnp.zeros(8))
    monkeypatch.setattr(jax, "default_backend", lambda: backend)
    monkeypatch.setattr(_machine, "free_memory", lambda: free * 12 * 8 * 4)
    monkeypatch.setattr(_machine, "host_memory", lambda: host * 12 * 8 * 4)
    assert run.client_state.fitting(state) == wanted


@pytest.mark.parametrize("place", ["cpu", "host:folder", None])
def test_an_unknown_place_is_refused(place):
    with pytest.raises(ValueError, match="one of device, sharded, host, disk"):
        run.init(METHOD, PARAMS, client_state=place)


def test_cpu_devices_share_the_states_only_if_the_model_is_on_them(monkeypatch):
    monkeypatch.setattr(_machine, "host_memory", lambda: 4 * 12 * 8 * 4)
    for params, devices in (jnp.zeros(8), 1), (mesh.replicate(jnp.zeros(8), mesh.make((4,))), 4):
        assert run.init(METHOD, params, client_state="auto").uplink.trace.addressable_data(0).size == 12 * 8 / devices


def test_a_jitted_init_makes_no_row_for_each_client(tmp_path):
    state = run.init(METHOD._replace(init=jax.jit(METHOD.init)), PARAMS, client_state=f"disk:{tmp_path}")
    assert not files(tmp_path)
    chex.assert_trees_all_equal(whole(state), METHOD.init(PARAMS))


@pytest.mark.parametrize("runs", [run.scan_rounds, run.iterate, run.stream])
def test_a_state_may_be_donated_though_it_has_an_array_twice_and_the_key_of_the_run(runs):
    method = METHOD._replace(round=lambda state, cohort, key: ((state[0] + 1, state[1] + 2, key), {}))
    population = data.on_host(POPULATION.examples, POPULATION.size) if runs is run.stream else POPULATION
    zeros, key = jnp.zeros(1), jax.random.key(0)
    found = runs(method, SAMPLER, population, (zeros, zeros, key), key, rounds=2, donate=True)
    state = found[0] if runs is run.scan_rounds else list(found)[-1].state
    assert state[:2] == (2, 4) and zeros.is_deleted() and not key.is_deleted()


def test_a_checkpoint_on_a_full_disk_says_so_and_frees_its_space(tmp_path, monkeypatch):
    def save(path, arrays):
        raise ValueError("RESOURCE_EXHAUSTED: Error writing local file")

    full = shutil.disk_usage(tmp_path)._replace(free=0)
    monkeypatch.setattr("orbax.checkpoint.v1.save", save)
    monkeypatch.setattr(shutil, "disk_usage", lambda folder: full)
    with pytest.raises(ValueError, match="No space left.*make room"):
        checkpoint.save(tmp_path, 1, PARAMS)
    assert not list(tmp_path.iterdir())
