"""Clients that train the lower part of a network, and a server with the upper part."""

import functools

import jax
import numpy as np
import optax
import pytest
from problem import close

from jfed import algorithms, core, data, local, models, vertical
from jfed.clients import vectorised

KEY = jax.random.key(1)
NET = vertical.split({"phone": models.mlp(4, 6)}, models.mlp(6, 2))
RNG = np.random.default_rng(0)
ROWS = {"phone": RNG.normal(size=(60, 4)).astype(np.float32), "y": RNG.integers(0, 2, 60).astype(np.int32)}
POPULATION = data.population(ROWS, [10, 20, 30])
OPTIMIZER = optax.sgd(0.2, momentum=0.5)
WORK = local.sgd(NET.loss, OPTIMIZER, batch_size=6, epochs=2)


@functools.cache
def start():
    return jax.tree.map(lambda x: RNG.standard_normal(x.shape, np.float32) / 2, jax.eval_shape(NET.init, KEY))


@functools.cache
def method_of(make):
    options = {"client_map": vectorised()} if make is algorithms.splitfed_v1 else {}
    method = make(NET, OPTIMIZER, batch_size=6, epochs=2, **options)
    return method, jax.jit(method.round)


def after(make, ids, weight=None, examples=None):
    """The model and metrics after a round of four slots; 3 is an empty one."""
    method, one_round = method_of(make)
    ids = np.array([*ids, 3, 3, 3][:4])
    weight = POPULATION.size[np.minimum(ids, 2)] * (ids < 3) if weight is None else weight
    cohort = core.make_cohort(POPULATION, ids, steps=WORK.steps, weight=np.asarray(weight, np.float32))
    cohort = cohort if examples is None else cohort._replace(examples=examples)
    state, metrics = one_round(method.init(start()), cohort, KEY)
    return method.params(state), metrics


@pytest.mark.slow
def test_version_1_is_fedavg_of_the_whole_network():
    method = algorithms.fedavg(WORK, client_map=vectorised())
    cohort = core.make_cohort(POPULATION, np.arange(4), steps=WORK.steps)
    state, _ = jax.jit(method.round)(method.init(start()), cohort, KEY)
    close(after(algorithms.splitfed_v1, [0, 1, 2])[0], method.params(state))


@pytest.mark.slow
def test_both_versions_are_the_same_for_a_single_client():
    one, other = (after(make, [1, 3]) for make in (algorithms.splitfed_v1, algorithms.splitfed_v2))
    close(one[0], other[0])
    np.testing.assert_allclose(one[1]["loss"], other[1]["loss"], rtol=1e-5)


def test_in_version_2_the_order_of_clients_does_not_matter():
    one, other = (after(algorithms.splitfed_v2, ids)[0] for ids in ([0, 1, 2], [2, 3, 0, 1]))
    close(one, other)
    apart = after(algorithms.splitfed_v1, [0, 1, 2])[0]
    assert float(abs(one["head"]["dense_0"]["kernel"] - apart["head"]["dense_0"]["kernel"]).max()) > 0.01


def test_activations_labels_and_the_lower_part_are_counted():
    lower, up, down = 4 * (4 * 6 + 6), 4 * 6 + 4, 4 * 6  # bytes; the latter two for each example
    for make in (algorithms.splitfed_v1, algorithms.splitfed_v2):
        traffic = after(make, [0, 2, 3])[1]["traffic"]
        assert traffic.up.tolist() == [lower + 2 * 10 * up, lower + 2 * 30 * up, 0, 0]
        assert traffic.down.tolist() == [lower + 2 * 10 * down, lower + 2 * 30 * down, 0, 0]


def test_a_client_whose_examples_are_not_finite_is_dropped():
    broken = {name: np.array(x) for name, x in ROWS.items()}
    broken["phone"][:10] = np.nan  # client 0
    found, metrics = after(algorithms.splitfed_v2, [0, 1, 2], examples=broken)
    assert int(metrics["dropped"]) == 1 and int(metrics["reports"]) == 2 and np.isfinite(metrics["loss"])
    assert all(np.all(np.isfinite(x)) for x in jax.tree.leaves(found))


def test_a_client_without_weight_stays_away_from_the_server():
    found, metrics = after(algorithms.splitfed_v2, [0, 1, 2], weight=[10, 0, 30, 0])
    close(found, after(algorithms.splitfed_v2, [0, 2])[0])
    assert metrics["traffic"].up[1] == 0


def test_clients_hold_one_lower_part():
    two = vertical.split({"a": models.mlp(4, 3), "b": models.mlp(4, 3)}, models.mlp(6, 2))
    rows = {"a": ROWS["phone"], "b": ROWS["phone"], "y": ROWS["y"]}
    method = algorithms.splitfed_v2(two, OPTIMIZER, batch_size=6)
    cohort = core.make_cohort(data.population(rows, [60]), np.arange(1), steps=WORK.steps)
    with pytest.raises(ValueError, match="all clients share one client-side network"):
        jax.eval_shape(method.round, jax.eval_shape(lambda: method.init(two.init(KEY))), cohort, KEY)
