"""Clients that train nothing."""

import jax
import jax.numpy as jnp
import numpy as np
import optax
import problem
import pytest
from helpers.cases import cases

from jfed import aggregate, algorithms, incentives, local
from jfed.clients import vectorised

WORK = local.sgd(problem.loss, optax.sgd(0.3), batch_size=4)


def trained(aggregator, ids=(3, 5, 7, 9, 11), rounds=12):
    method = algorithms.federated(WORK, aggregator=aggregator, client_map=vectorised())
    state = method.init(problem.PARAMS)
    for t in range(rounds):
        state, _ = method.round(state, problem.cohort_of(ids, WORK), jax.random.fold_in(jax.random.key(0), t))
    return state


@pytest.mark.slow
@pytest.mark.parametrize(("sends", "noise"), [("last", 0.0), ("last", 1e-3), ("random", 2.0)])
def test_free_riders_are_found_and_left_out(sends, noise):
    riding = incentives.without_free_riders(aggregate.mean(), num_clients=12)
    attack = incentives.free_riding(riding, lambda ids: ids == 7, sends=sends, noise=noise)
    state = trained(attack)
    times = np.asarray(state.aggregator[0].times)
    assert times[7] >= 10 and times.sum() - times[7] <= 6


@pytest.mark.parametrize(("sends", "noise"), cases(("last", 1e-3), ("random", 2.0), further=[("last", 0.0)]))
def test_honest_clients_with_similar_data_are_kept(sends, noise):
    """Their updates have a cosine of about .98 with the last aggregate; client 3 has more data and goes further."""
    rule = incentives.free_riding(
        incentives.without_free_riders(aggregate.mean(), num_clients=20), lambda ids: ids == 7, sends=sends, noise=noise
    )
    more = np.where(np.arange(20) == 3, 6, 1).astype(np.float32)
    stacks = (0.2 + 0.04 * np.random.default_rng(0).standard_normal((20, 20, 30), np.float32)) * more[:, None]
    update, state = jax.jit(rule.update), jax.jit(rule.init)(stacks[0, 0])
    for t, stack in enumerate(stacks):
        _, state = update(stack, state, weights=more, key=jax.random.key(t))
    times = np.asarray(state[0].times)
    assert times[7] == 20 and times.sum() == 20


def test_updates_that_repeat_the_last_aggregate_or_have_an_odd_length_are_left_out():
    rule = incentives.without_free_riders(aggregate.mean(), num_clients=9)
    stack = jnp.array([[1.0, 0.0], [0.0, 1.0], [0.7, 0.7], [0.0, 99.0], [50.0, 50.0]])
    weights, ids, update = jnp.array([1.0, 1, 1, 1, 0]), jnp.array([8, 2, 4, 6, 1]), jax.jit(rule.update)
    mean, state = update(stack, rule.init(jnp.zeros(2)), weights=weights, ids=ids)  # no aggregate yet
    np.testing.assert_allclose(mean, stack[:3].mean(0), rtol=1e-6)
    mean, state = update(stack, state, weights=weights, ids=ids)  # the third repeats the direction of the mean
    np.testing.assert_allclose(mean, [0.5, 0.5], rtol=1e-6)
    assert state.times.tolist() == [0, 0, 0, 0, 1, 0, 2, 0, 0]


def test_a_free_rider_sends_the_last_aggregate():
    rule = incentives.free_riding(aggregate.mean(), lambda ids: ids == 1)
    first, state = rule.update(jnp.array([4.0, 9.0]), rule.init(jnp.array(0.0)), weights=jnp.ones(2))
    second, _ = rule.update(jnp.array([6.0, 9.0]), state, weights=jnp.ones(2))
    assert (float(first), float(second)) == (2.0, 4.0)
    with pytest.raises(ValueError, match="noise must be above 0"):
        incentives.free_riding(aggregate.mean(), lambda ids: ids == 0, sends="random")
