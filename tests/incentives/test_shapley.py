"""Contributions of clients, against closed forms and by symmetry."""

import functools
import itertools
import math

import jax
import jax.numpy as jnp
import numpy as np
import optax
import problem
import pytest
from helpers.cases import cases

from jfed import algorithms, data, incentives, local, run, sampling
from jfed.clients import vectorised

KEY = jax.random.key(0)


def values_of(n, worth):
    return [worth(np.flatnonzero(mask)) for mask in incentives.coalitions(n)]


def test_closed_forms():
    gloves = values_of(3, lambda s: float(2 in s and len(s) > 1))
    np.testing.assert_allclose(incentives.shapley(gloves), [1 / 6, 1 / 6, 2 / 3])
    runway = np.array([1.0, 3.0, 6.0, 10.0])
    airport = values_of(4, lambda s: runway[s].max(initial=0))
    np.testing.assert_allclose(incentives.shapley(airport), [0.25, 11 / 12, 29 / 12, 77 / 12])
    np.testing.assert_allclose(incentives.leave_one_out(airport), [0, 0, 0, 4])


def trained(population, test):
    """The values of all coalitions of clients with patients' data, minus the loss on all test patients."""

    def loss(params, batch, key=None):
        scores = batch["x"] @ params["w"] + params["b"][None]
        return optax.softmax_cross_entropy_with_integer_labels(scores, batch["y"])

    work = local.full_batch(loss, optax.sgd(0.5), epochs=2, chunk_size=256)
    method, sampler = algorithms.fedavg(work, client_map=vectorised()), sampling.full(steps=work.steps)
    state, n = method.init({"w": jnp.zeros((32, 2)), "b": jnp.zeros(2)}), len(population.size)
    value = incentives.value_by_training(
        lambda members: method.params(run.scan_rounds(method, members, population, state, KEY, rounds=10)[0]),
        sampler,
        lambda params: -jnp.mean(loss(params, test.examples)),
        num_clients=n,
        at_once=min(2**n, 64),
    )
    return value(incentives.coalitions(n))


@functools.cache
def hospitals(copy=False):
    train, test, _ = data.heart()
    rows = [data.client(train, i) for i in range(4)]
    if copy:
        rows[2] = rows[0]
    return trained(data.from_clients([jax.tree.map(np.asarray, one) for one in rows]), test)


@functools.cache
def ten_clients(alpha):
    """Patients of all hospitals, assigned to ten clients; with a small alpha most have patients of one kind."""
    train, test, _ = data.heart()
    rows = jax.tree.map(np.asarray, train.examples)
    owner = data.partition.dirichlet(jax.random.key(3), rows["y"], num_clients=10, alpha=alpha, min_size=5)
    return trained(data.by_owner(rows, owner), test)


@pytest.mark.slow
def test_values_sum_to_the_gain_of_all_and_are_equal_for_twins():
    values = hospitals()
    np.testing.assert_allclose(incentives.shapley(values).sum(), values[-1] - values[0], atol=1e-6)
    twins = incentives.shapley(hospitals(copy=True))
    assert twins[0] == pytest.approx(twins[2], abs=1e-7)


def test_a_coalition_is_worth_what_its_members_train():
    """Members in a mask that is no multiple of those trained side by side; the population is 1, 2, 4."""
    population = data.population({"x": np.array([1.0, 2.0, 4.0], np.float32)}, [1, 1, 1])

    def train(sampler):
        cohort = sampler(population, KEY, 0)
        return jnp.sum(population.examples["x"][cohort.ids] * ((cohort.weight > 0) | (cohort.steps > 0)))

    value = incentives.value_by_training(
        train, sampling.full(steps=lambda size: size), jnp.sqrt, num_clients=3, at_once=3
    )
    np.testing.assert_allclose(value(incentives.coalitions(3)), np.sqrt(np.arange(8)), rtol=1e-6)
    with pytest.raises(ValueError, match=r"of shape \[coalitions, 3\]"):
        value(np.ones((2, 4), bool))


def saturating(masks):
    """Ten clients whose examples are worth less the more there are, as in learning."""
    sizes = np.random.default_rng(3).lognormal(4, 1, 10)
    return 1 - 1 / np.sqrt(1 + masks @ sizes / 50)


def value_of(values):
    """A game whose coalitions have these values, and a list of how many were asked for."""
    asked = []

    def value(masks):
        asked.append(len(masks))
        return np.asarray(values)[masks @ 2 ** np.arange(10)]

    return value, asked


def error(found, values):
    exact = incentives.shapley(values)
    np.testing.assert_allclose(found.sum(), exact.sum())
    return np.abs(found - exact).sum() / np.abs(exact).sum()


@pytest.mark.parametrize("seed", range(3))
@pytest.mark.parametrize("game", cases("saturating", further=["trained"]))
def test_a_tenth_of_the_trainings_comes_within_five_per_cent(game, seed):
    values = saturating(incentives.coalitions(10)) if game == "saturating" else ten_clients(100.0)
    value, asked = value_of(values)
    found = incentives.sampled_shapley(value, 10, trainings=102, seed=seed)
    assert sum(asked) <= 102 and error(found, values) < 0.05


@pytest.mark.slow
def test_with_unlike_clients_it_errs_half_as_much_as_random_orders():
    values, errors = ten_clients(0.5), []
    for seed in range(3):
        value, _ = value_of(values)
        rng, gains = np.random.default_rng(seed), np.zeros(10)
        for _ in range(10):  # of eleven coalitions each
            order = rng.permutation(10)
            gains[order] += np.diff(value(np.tril(np.ones((11, 10), bool), -1)[:, np.argsort(order)])) / 10
        errors.append(
            (error(incentives.sampled_shapley(value, 10, trainings=102, seed=seed), values), error(gains, values))
        )
    ours, orders = np.mean(errors, 0)
    assert ours < orders / 2


def value(params):
    return -jnp.sum((params - jnp.array([1.0, 2.0])) ** 2)


def credits_of(weights, ids=None, **options):
    """The state after one round of clients with these weights, and their updates."""
    credit = incentives.shapley_by_round(value, num_clients=12, **options)
    stack = np.random.default_rng(0).normal(size=(8, 2)).astype(np.float32)[: len(weights)]
    update = jax.jit(
        lambda stack: credit.update(stack, credit.init(None), jnp.zeros(2), weights=weights, ids=ids, key=KEY)
    )
    mean, state = update(stack)
    np.testing.assert_allclose(mean, weights @ stack / weights.sum(), rtol=1e-5)
    return state, stack


def test_credits_are_shapley_values_of_the_mean_update():
    """An absent client in the middle, and ids in another order than the slots."""
    weights, ids = np.array([1.0, 3.0, 0.0, 2.0], np.float32), jnp.array([7, 3, 9, 5])
    state, stack = credits_of(jnp.asarray(weights), ids)

    def worth(members):
        return float(value(-weights[members] @ stack[members] / weights[members].sum()))

    expected, none = np.zeros(12), float(value(jnp.zeros(2)))
    for order in itertools.permutations((0, 1, 3)):
        for k, i in enumerate(order):
            before = worth([*order[:k]]) if k else none
            expected[ids[i]] += (worth([*order[: k + 1]]) - before) / math.factorial(3)
    np.testing.assert_allclose(state.values, expected, atol=1e-5)
    assert state.evaluations == 2 + 2**4


def test_leaves_that_are_not_trained_stay_in_the_model_that_is_valued():
    credit = incentives.shapley_by_round(lambda params: params["head"] + params["body"], num_clients=2)
    updates = {"head": jnp.array([1.0, 3.0]), "body": None}
    params = {"head": jnp.float32(5.0), "body": jnp.float32(7.0)}
    _, state = credit.update(updates, credit.init(None), params, weights=jnp.ones(2), key=KEY)
    np.testing.assert_allclose(state.values, [0.0, -2.0])


@pytest.mark.slow
def test_sampled_credits_are_near_and_thresholds_save_evaluations():
    weights = jnp.ones(8)
    exact, _ = credits_of(weights)
    sampled, _ = credits_of(weights, permutations=400, tolerance=0.0)
    assert np.abs(sampled.values - exact.values).sum() < 0.05 * np.abs(exact.values).sum()
    quick, _ = credits_of(weights, permutations=400, tolerance=0.0, truncate=0.1)
    assert quick.evaluations < sampled.evaluations
    skipped, _ = credits_of(weights, skip=100.0)
    assert not skipped.values.any() and skipped.evaluations == 2


@pytest.mark.slow
def test_credits_by_round_sum_to_the_gain_of_the_run():
    work = local.full_batch(problem.loss, optax.sgd(0.5), epochs=1)

    def gain(params):
        return -jnp.mean(problem.loss(params, problem.POPULATION.examples, None))

    credit = incentives.shapley_by_round(gain, num_clients=12)
    method = algorithms.federated(work, aggregator=credit, client_map=vectorised())
    state = method.init(problem.PARAMS)
    for t in range(2):
        state, _ = method.round(state, problem.cohort_of((3, 5, 7), work), jax.random.fold_in(KEY, t))
    credits = np.asarray(state.aggregator.values)
    np.testing.assert_allclose(credits.sum(), gain(state.params) - gain(problem.PARAMS), atol=1e-5)
    assert set(np.flatnonzero(credits)) == {3, 5, 7}


def test_a_round_without_a_value_is_not_worth_0():
    credited = incentives.shapley_by_round(lambda params: jnp.nan * params, num_clients=1)
    _, state = credited.update(jnp.ones(1), credited.init(0.0), jnp.float32(0), weights=jnp.ones(1))
    assert np.isnan(state.values[0])


def test_impossible_requests_are_refused():
    with pytest.raises(ValueError, match="trainings=22 or more"):
        incentives.sampled_shapley(saturating, 10, trainings=5)
    with pytest.raises(ValueError, match="2\\^30"):
        incentives.coalitions(30)
    with pytest.raises(ValueError, match="give permutations"):
        credits_of(jnp.ones(12))


def test_more_clients_than_can_be_listed_are_sampled_too():
    worth = np.random.default_rng(0).uniform(size=20)
    found = incentives.sampled_shapley(lambda masks: np.sqrt(masks @ worth), 20, trainings=200)
    assert found.sum() == pytest.approx(np.sqrt(worth.sum())) and np.corrcoef(found, worth)[0, 1] > 0.97


def test_credits_by_round_refuse_messages_that_are_no_updates():
    credit, params = incentives.shapley_by_round(np.sum, num_clients=2), np.zeros(3)
    with pytest.raises(ValueError, match="value_by_training"):
        credit.update({"direction": np.ones((2, 3))}, credit.init(params), params, weights=np.ones(2))
