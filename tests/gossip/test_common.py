"""What holds for every method without a server. A new one joins by one row of `peer_methods.METHODS`."""

import functools

import jax
import jax.numpy as jnp
import numpy as np
import peer_methods
import problem
import pytest
import together
from helpers.cases import cases
from peer_methods import KEY, METHODS, MIXES, TRAINS, WORK, N

from jfed import checkpoint, mesh, run, sampling, tree
from jfed._cpu import _cores
from jfed.clients import lanes, on_cores, vectorised
from jfed.gossip import mix

ON_EIGHT = "a device for two"
HOW = {
    "as it comes": lambda: {},
    "at once": lambda: {"client_map": vectorised()},
    "dense": lambda: {"mixing": mix.dense(), "client_map": vectorised()},
    "on 3 cores": lambda: {"client_map": on_cores(lanes(1), 3)},
    ON_EIGHT: lambda: peer_methods.on(mesh.make((8,), ("peers",))),
    "a device for four": lambda: peer_methods.on(mesh.make((4,), ("peers",))),
}
ALWAYS = "gradient_tracking"  # it has memory, an optimizer and two trees to mix; test_rough.py runs all methods


def over(names):
    """A case for each; one worker runs all tests of a method, so that it compiles each program once."""
    cases = []
    for method in (m for m in METHODS if m in names):
        marks = [pytest.mark.xdist_group(f"peers {method}"), *([] if method == ALWAYS else [pytest.mark.slow])]
        cases.append(pytest.param(method, marks=marks))
    return pytest.mark.parametrize("method", cases)


@functools.lru_cache(maxsize=4)
def compiled(method, how):
    """The algorithm, its compiled round, and the list of its traces."""
    algorithm, traces = peer_methods.make(method, **HOW[how]()), []

    def one_round(state, cohort, key):
        traces.append(method)
        return algorithm.round(state, cohort, key)

    return algorithm, _cores.jit(one_round), traces


@functools.lru_cache(maxsize=1)
def reference(method):
    algorithm, one_round, _ = compiled(method, "as it comes")
    return jax.device_get(peer_methods.rounds(algorithm, one_round))


@pytest.mark.parametrize("how", cases(ON_EIGHT, further=[how for how in list(HOW)[1:] if how != ON_EIGHT]))
@over(MIXES)
def test_every_way_to_mix_gives_the_same_state_and_metrics_from_one_program(method, how):
    algorithm, one_round, traces = compiled(method, how)
    problem.close(jax.device_get(peer_methods.rounds(algorithm, one_round)), reference(method))
    assert len(traces) == one_round._cache_size() == 1


rough = jax.jit(peer_methods.sampler)


def cohort(t, order=range(N)):
    """The clients of rough round t in an order, then two empty slots; None is a round in which nothing goes wrong."""
    whole = jax.device_get(rough(t or 0))
    if t is None:
        size = peer_methods.population().size
        whole = whole._replace(
            steps=np.asarray(WORK.steps(size)), weight=np.ones(N, np.float32), state=whole.state | True
        )
    some = jax.tree.map(lambda x: x[np.r_[order, order[:2]]], whole._replace(examples=()))
    some.ids[N:], some.weight[N:] = N, 9.0
    return some._replace(examples=whole.examples)


@over(METHODS)
def test_the_order_of_clients_and_empty_slots_do_not_matter(method):
    algorithm, one_round, _ = compiled(method, "at once")
    state, order = peer_methods.begun(algorithm), np.random.default_rng(0).permutation(N)
    problem.close(*jax.device_get([one_round(state, c, KEY) for c in (cohort(0), cohort(0, order))]))


@over(METHODS)
def test_who_is_away_keeps_all_that_it_has(method):
    algorithm, one_round, _ = compiled(method, "at once")
    state, _ = one_round(peer_methods.begun(algorithm), cohort(5), KEY)
    after, metrics = one_round(state, cohort(0), KEY)  # peer 3 is away
    for name in set(state._fields) - {"round", "due"}:
        before, now = (jax.tree.map(lambda x: x[3], jax.device_get(getattr(s, name))) for s in (state, after))
        jax.tree.map(np.testing.assert_array_equal, before, now)
    assert int(metrics["reports"]) == N - 1
    assert not metrics["traffic"].up[3] and not metrics["traffic"].down[3]


@over(TRAINS)
def test_a_peer_whose_gradient_is_not_finite_goes_on_with_the_others(method):
    algorithm, one_round, _ = compiled(method, "at once")
    fair = cohort(None)
    x = np.array(fair.examples["x"])
    x[fair.start[2] : fair.start[2] + fair.size[2]] = np.nan
    bad = fair._replace(examples=fair.examples | {"x": x})
    state, metrics = one_round(peer_methods.begun(algorithm), bad, KEY)
    assert int(metrics["dropped"]) >= 1 and np.isfinite(metrics["loss"])
    assert all(np.isfinite(leaf).all() for leaf in jax.tree.leaves(jax.device_get(state.params)))


@over(TRAINS)
def test_a_method_does_train(method):
    algorithm, one_round, traces = compiled(method, "at once")
    state, losses = algorithm.init(problem.PARAMS), []
    for t in range(8):
        state, metrics = one_round(state, cohort(None), jax.random.fold_in(KEY, t))
        losses.append(float(metrics["loss"]))
    assert losses[-1] < losses[0] - 0.02
    own = algorithm.personal(state, jnp.int32(4))
    assert jax.tree.map(jnp.shape, own) == jax.tree.map(jnp.shape, problem.PARAMS)


@over(METHODS)
def test_a_run_saved_and_restored_goes_on_in_the_same_bits(method, tmp_path):
    algorithm, one_round, _ = compiled(method, "at once")
    state, _ = one_round(peer_methods.begun(algorithm), cohort(0), KEY)
    checkpoint.save(tmp_path, 1, state)
    _, restored = checkpoint.restore(tmp_path, algorithm.init(problem.PARAMS))
    for a, b in zip(*(jax.tree.leaves(one_round(s, cohort(1), KEY)) for s in (state, restored)), strict=True):
        np.testing.assert_array_equal(a, b)


@pytest.mark.slow
@over(METHODS)
def test_a_state_may_be_given_away(method):
    algorithm, _, _ = compiled(method, "at once")
    leaves = jax.tree.leaves(algorithm.init(problem.PARAMS))
    assert len({x.unsafe_buffer_pointer() for x in leaves if x.size}) == len([x for x in leaves if x.size])


@pytest.mark.slow
@over(["dpsgd", "relay", "epidemic", "ad_psgd"])
def test_seeds_run_side_by_side_as_they_run_alone(method):
    algorithm = METHODS[method]()
    sampler = sampling.full(steps=WORK.steps)

    def whole_run(key):
        state = algorithm.init(problem.PARAMS)
        return run.scan_rounds(algorithm, sampler, peer_methods.population(), state, key, rounds=2)

    keys = jax.random.split(KEY, 2)
    together = jax.vmap(whole_run)(keys)
    problem.close(tree.take(together, 1), whole_run(keys[1]))


@pytest.fixture(scope="module")
def of_processes(request, tmp_path_factory):
    """What two processes of four devices end with, all methods after one another."""
    folder = tmp_path_factory.mktemp("peers")
    methods = together.chosen(request, "method")
    together.two_processes(peer_methods.__file__, folder, *methods, devices_per_process=4, timeout=900)
    return folder


@pytest.mark.slow
@pytest.mark.xdist_group("peers of processes")
@pytest.mark.parametrize("method", peer_methods.APART)
def test_two_processes_of_four_devices_end_as_one_device_does(method, of_processes):
    state, metrics = reference(method)
    for process in range(2):
        found = np.load(of_processes / f"{method}.{process}.npz")
        assert found["programs"] == 1
        problem.close(found["loss"], metrics["loss"])
        problem.close(found["consensus"], metrics["consensus"])
        rows = 0
        for i, leaf in enumerate(jax.tree.leaves(state.params)):
            for name in found.files:
                if name.startswith(f"{i}."):
                    part, first = found[name], int(name.split(".")[1])
                    problem.close(part, leaf[first : first + len(part)])
                    rows += len(part)
        assert rows == 8 * len(jax.tree.leaves(state.params))
