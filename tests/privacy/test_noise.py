"""Differential privacy: what is clipped, how much noise is added, and what that guarantees."""

import functools

import jax
import jax.numpy as jnp
import numpy as np
import optax
import problem
import pytest
from helpers.cases import cases
from helpers.message_sums import summed

from jfed import algorithms, availability, local, privacy, sampling
from jfed.clients import lanes
from jfed.local.gradients import Batch, mean_of
from jfed.privacy import discrete
from jfed.statistics import Running

KEY = jax.random.key(3)
WORK = local.sgd(problem.loss, optax.sgd(0.2), batch_size=4, epochs=2)
MANY = 40_000  # numbers: their standard deviation is then known to .4 %
NOTHING = np.zeros((4, MANY), np.float32)
ALL = np.ones(4, np.float32)


AT_CLIENTS = privacy.discrete_gaussian(clip=0.3, noise=0.02, fewest=4, clients=4)


def spread(x):
    return np.asarray(x).std()


def deviation(summation, messages=NOTHING, weight=ALL):
    return float(spread(summed(summation, messages, weight, KEY)[0]))


def test_clients_weigh_alike_and_none_moves_the_sum_by_more_than_the_clip():
    messages = jnp.array([[3.0, 4.0], [0.3, 0.4], [0.0, 1.0], [7.0, 7.0]])
    summation = privacy.gaussian(clip=1.0, noise=0.0, clients=10)
    total, _, _ = summed(summation, messages, jnp.array([5.0, 1.0, 0.1, 0.0]), KEY)
    np.testing.assert_allclose(total, [0.6 + 0.3, 0.8 + 0.4 + 1.0], rtol=1e-5)
    assert summation.normalise_by == 10  # and not by the clients that reported


def test_a_client_moves_the_model_by_the_clip_over_the_expected_clients_and_each_round_has_its_own_noise():
    work = local.gradient(problem.loss, chunk_size=16)

    @jax.jit
    def moved(noise, key):
        method = algorithms.fedavg(
            work, summed_as=privacy.gaussian(clip=0.01, noise=noise, clients=4), client_map=lanes(1)
        )
        state, _ = method.round(method.init(problem.PARAMS), problem.cohort_of([3], work), key)
        return jax.tree.map(jnp.subtract, state.params, problem.PARAMS)

    np.testing.assert_allclose(optax.tree.norm(moved(0.0, KEY)), 0.01 / 4, rtol=1e-4)
    one, other = (moved(1.0, jax.random.fold_in(KEY, t)) for t in (0, 1))
    assert optax.tree.norm(jax.tree.map(jnp.subtract, one, other)) > 2 * 0.01 / 4


NOISES = {  # each adds noise of standard deviation 0.6
    "gaussian": lambda z: privacy.gaussian(clip=0.3, noise=z, clients=4),
    "adaptive": lambda z: privacy.gaussian(
        clip=privacy.AdaptiveClip(start=0.3, share_noise=2.0), noise=(z**-2 + 4.0**-2) ** -0.5, clients=4
    ),
    "correlated": lambda z: privacy.correlated(clip=0.3, noise=z, clients=4, rounds=8, apart=8, bands=1),
    "correlated, four times a client": lambda z: privacy.correlated(
        clip=0.15, noise=z, clients=4, rounds=16, apart=4, bands=1
    ),
}


@pytest.mark.parametrize(
    "name", cases("gaussian", "correlated, four times a client", further=["adaptive", "correlated"])
)
def test_noise_has_the_deviation_asked_for(name):
    """The noise is traced, as in a sweep."""
    total = jax.jit(lambda z: summed(NOISES[name](z), NOTHING, ALL, KEY)[0])(2.0)
    np.testing.assert_allclose(spread(total), 0.6, rtol=0.02)


def test_a_sweep_may_trace_the_noise_beside_an_adaptive_clip():
    messages = np.linspace(0.0, 1.0, 8, dtype=np.float32).reshape(4, 2)

    def total(noise):
        return summed(privacy.gaussian(clip=privacy.AdaptiveClip(), noise=noise, clients=20), messages, ALL, KEY)[0]

    noises = [0.0, 1.0]
    traced, concrete = jax.jit(lambda xs: (jax.vmap(total)(xs), [total(x) for x in noises]))(np.array(noises))
    np.testing.assert_allclose(traced, concrete, rtol=1e-5)


@pytest.mark.parametrize(
    ("z", "clients", "expected"), cases((1.0, 20, 1.154701), further=[(1.0, 100, 1.005038), (0.5, 10, 0.577350)])
)
def test_the_share_that_is_not_clipped_costs_the_noise_of_the_paper(z, clients, expected):
    """The updates' own noise multiplier, by Andrew et al. 2021, section 2."""
    found = deviation(privacy.gaussian(clip=privacy.AdaptiveClip(start=1.0), noise=z, clients=clients))
    np.testing.assert_allclose(found, expected, rtol=0.02)


@pytest.mark.parametrize("start", cases(20.0, further=[0.05]))
def test_an_adaptive_clip_comes_to_its_quantile(start):
    summation = privacy.gaussian(clip=privacy.AdaptiveClip(start=start, quantile=0.7), noise=0.5, clients=100)

    def one_round(state, t):
        key = jax.random.fold_in(KEY, t)
        norms = jnp.exp(jax.random.normal(key, (100, 1)))  # median 1
        _, state, _ = summed(summation, norms, jnp.ones(100), key, state)
        return state, state

    _, norms = jax.lax.scan(one_round, summation.init(jnp.zeros(1)), jnp.arange(200))
    np.testing.assert_allclose(norms[-50:].mean(), np.exp(0.5244), rtol=0.1)  # the .7 quantile


@pytest.mark.parametrize(("sigma", "variance"), cases((0.5, 0.2150), further=[(1.0, 0.99999979), (64.0, 4096.0)]))
def test_discrete_noise_has_the_variance_of_its_distribution(sigma, variance):
    drawn = np.asarray(jax.jit(lambda key: discrete.draw(key, (400_000,), sigma=sigma))(KEY), float)
    np.testing.assert_allclose(drawn.var(), variance, rtol=0.01)
    assert abs(drawn.mean()) < 5 * sigma / np.sqrt(drawn.size)


WITH_ABSENT = 0.002 * np.random.default_rng(0).standard_normal((5, MANY), np.float32)  # of norm 0.4


def test_noise_at_the_clients_adds_up_to_that_of_a_server():
    """An absent client adds neither its update nor its noise."""
    total, _, metrics = summed(AT_CLIENTS, WITH_ABSENT, jnp.array([1.0, 5.0, 2.0, 3.0, 0.0]), KEY)
    clipped = WITH_ABSENT * np.minimum(1, 0.3 / np.linalg.norm(WITH_ABSENT, axis=1, keepdims=True))
    added = np.asarray(total) - clipped[:4].sum(0)
    assert 1 <= spread(added) / (0.02 * 0.3) < 1.05  # rounding takes a little, a fifth client's noise 12 %
    assert abs(added.mean()) < 5 * 0.006 / np.sqrt(MANY)
    assert metrics["too_few"] == 0


def test_too_few_clients_for_the_noise_change_nothing():
    total, _, metrics = summed(AT_CLIENTS, WITH_ABSENT, jnp.array([1.0, 0.0, 1.0, 1.0, 0.0]), KEY)
    assert not np.any(total) and metrics["too_few"] == 1


def test_correlated_noise_cancels_over_rounds():
    """After 16 rounds independent noise has deviation 4; the best correlated one 1.94 (Fichtenberger et al. 2023)."""
    summation = privacy.correlated(clip=1.0, noise=1.0, clients=4, rounds=16, apart=16, bands=16)

    def one_round(carry, t):
        total, state, _ = summed(summation, NOTHING, ALL, jax.random.fold_in(KEY, t), carry[1])
        return (carry[0] + total, state), None

    (total, _), _ = jax.lax.scan(one_round, (jnp.zeros(MANY), summation.init(jnp.zeros(MANY))), jnp.arange(16))
    assert 1.8 < spread(total) < 2.2


@functools.partial(jax.jit, static_argnames=("loss", "clip", "noise"))
def private_gradient(rows, real, loss=lambda w, x, key: x @ w, **private):
    """The mean gradient of x @ w over a batch, as local training would use it."""
    work = local.sgd(loss, optax.sgd(1.0), batch_size=2)
    found = []
    privacy.private_examples(work, batch_size=2, **private).remake(lambda *both: found.append(both[0]) or both)
    batch = Batch(rows, jnp.array(real), KEY)
    return mean_of(found[0](None, None, jnp.zeros(rows.shape[1]), lambda ahead: batch))


def test_private_examples_are_clipped_one_by_one_and_noise_is_added_once_a_step():
    rows = jnp.array([[3.0, 0], [0, 0.5]])
    np.testing.assert_allclose(private_gradient(rows, (True, True), clip=1.0, noise=0.0), [0.5, 0.25])
    short = private_gradient(rows, (False, True), clip=1.0, noise=0.0)  # divided by 2 as well
    np.testing.assert_allclose(short, [0.0, 0.25])
    for real in ((True, True), (False, False)):  # whether an example counts may depend on it
        noisy = private_gradient(jnp.zeros((2, MANY)), real, clip=0.5, noise=2.0)
        np.testing.assert_allclose(spread(noisy), 2.0 * 0.5 / 2, rtol=0.02)


def test_private_examples_weigh_alike_however_many_tokens_they_have():
    def loss(w, x, key):
        return 4.0 * (x @ w), jnp.full(x.shape[0], 4.0)  # sums over four tokens, and how many there are

    rows = jnp.array([[3.0, 0], [0, 0.5]])
    np.testing.assert_allclose(private_gradient(rows, (True, True), loss=loss, clip=1.0, noise=0.0), [0.5, 0.25])


def test_the_optimizer_of_private_examples_is_not_told_the_loss():
    """Its steps would depend on the loss, which has no noise."""
    told = []

    def update_fn(updates, state, params=None, **extra_args):
        told.append(extra_args)
        return updates, state

    optimizer = optax.GradientTransformationExtraArgs(lambda params: (), update_fn)
    work = local.sgd(problem.loss, optimizer, batch_size=4)
    for private in (False, True):
        one = privacy.private_examples(work, clip=1.0, noise=1.0, batch_size=4) if private else work
        method = algorithms.fedavg(one, client_map=lanes(1))
        jax.eval_shape(method.round, method.init(problem.PARAMS), problem.cohort_of([3], one), KEY)
        assert ("value" in told[-1]) != private


TABLE = [  # z, q, rounds, delta, epsilon by Renyi divergences and by the privacy loss, from dp-accounting alone
    (1, 1, 1, 1e-5, 4.728507, 4.377178),
    (10, 1, 100, 1e-5, 4.728507, 4.377178),
    (4, 0.01, 10_000, 1e-5, 1.035490, 0.946999),
    (0.5, 0.01, 100, 1e-5, 8.034120, 6.476210),
    (1, 0.001, 10_000, 1e-6, 0.979542, 0.555392),
    (1, 100 / 3400, 1500, 3400**-1.1, 7.070588, 6.350059),
]


@pytest.mark.parametrize(
    ("noise", "rate", "rounds", "delta", "rdp", "pld"),
    cases(TABLE[0], further=TABLE[1:]),
)
def test_epsilons_are_those_of_the_table(noise, rate, rounds, delta, rdp, pld):
    epsilon = functools.partial(privacy.epsilon, noise=noise, rate=rate, rounds=rounds, delta=delta)
    np.testing.assert_allclose([epsilon(accountant="rdp"), epsilon()], [rdp, pld], atol=2e-6)


def test_the_noise_for_an_epsilon_guarantees_it_and_no_more():
    given = {"rate": 0.01, "rounds": 100, "delta": 1e-5, "accountant": "rdp"}
    np.testing.assert_allclose(privacy.noise_for(privacy.epsilon(noise=0.8, **given), **given), 0.8, rtol=1e-4)


def test_clients_that_a_full_cohort_leaves_out_cost_epsilon():
    """By dp-accounting's event for truncated sampling; without a capacity it would be 1.48."""
    sampler = sampling.poisson(0.02, capacity=15, steps=WORK.steps)
    found = privacy.epsilon(noise=1.0, rounds=200, delta=1e-4, rate=sampler, clients=500)
    np.testing.assert_allclose(found, 4.7175, atol=0.001)


def test_only_samplers_that_the_accountant_assumes_are_accepted():
    poisson = sampling.equally_weighted(sampling.poisson(0.01, capacity=10, steps=WORK.steps))
    given = {"noise": 1.0, "rounds": 10, "delta": 1e-5, "accountant": "rdp"}
    assert privacy.epsilon(rate=poisson, clients=10, **given) == privacy.epsilon(rate=0.01, **given)
    with pytest.raises(ValueError, match="at most 10 clients, and .* Give clients=N"):
        privacy.epsilon(rate=poisson, **given)
    with pytest.raises(ValueError, match="Use accountant='pld'"):
        privacy.epsilon(rate=poisson, clients=11, **given)
    fewer = availability.distributed_steps(
        availability.dropout(poisson, 0.1), availability.per_client(jax.random.uniform)
    )
    fewer = availability.over_time(fewer, availability.growing(1, 1))
    assert privacy.epsilon(rate=fewer, clients=10, **given) == privacy.epsilon(rate=0.01, **given)
    uniform = sampling.uniform(10, steps=WORK.steps)
    for other in (
        availability.dropout(uniform, 0.1),
        availability.drop(poisson, 0.1),
        sampling.in_turns(10, steps=WORK.steps),
    ):
        with pytest.raises(ValueError, match=r"epsilon\(rate=.*Use sampling.poisson or sampling.full"):
            privacy.epsilon(rate=other, **given)


def test_no_attempt_at_rounding_derives_keys_from_one_that_was_drawn_from(monkeypatch):
    drawn = []

    def uniform(key, shape):
        drawn.append(key)
        return np.full(shape, 0.9 if len(drawn) <= 2 else 0.1)  # the first attempt is too long

    monkeypatch.setattr(jax.random, "uniform", uniform)
    with jax.disable_jit():
        discrete._rounded([np.float32(0.5)] * 2, KEY, 1.0)
    assert len(drawn) == 4
    assert not any(jax.random.fold_in(key, 0) == drawn[2] for key in drawn[:2])


def test_a_clipped_message_fits_despite_the_error_of_float32():
    longest = 8e7  # noise of 1e-7 from four clients
    assert discrete._steps(longest, 15) * (1 + 16 * 2**-23) < longest


def test_only_running_statistics_that_are_sent_prevent_clipping():
    """FedBN and `fine_tune` send None in their place."""
    update = functools.partial(privacy.local_gaussian(clip=1.0, noise=1.0).update, state=(), key=KEY)
    jax.eval_shape(update, {"w": ALL, "mean": Running(None)})
    with pytest.raises(ValueError, match="keeps running statistics"):
        jax.eval_shape(update, {"w": ALL, "mean": Running(ALL)})


@pytest.mark.parametrize(
    "sigma", [4.0, *(pytest.param(s, marks=pytest.mark.slow) for s in (0.05, 0.2, 0.5, 40.0, 4096.0))]
)
def test_discrete_noise_inverts_its_table_exactly_on_both_sides_of_every_entry(sigma):
    high, low = (x.astype(np.uint64) for x in discrete._distribution(sigma))
    table = high << 32 | low
    numbers = np.concatenate([table - 1, table, table + 1])
    found = jax.jit(discrete._inverse, static_argnums=1)(np.uint32([numbers >> 32, numbers % 2**32]), sigma)
    np.testing.assert_array_equal(found, np.searchsorted(table, numbers, "right") - len(table) // 2)


def test_clients_take_part_in_turns():
    sampler = jax.jit(sampling.in_turns(5, steps=WORK.steps))
    rounds = [np.asarray(sampler(problem.POPULATION, KEY, t).ids) for t in range(6)]
    assert sorted(np.concatenate(rounds[:3]).tolist()) == [*range(12), 12, 12, 12]  # three empty slots
    np.testing.assert_array_equal(rounds[:3], rounds[3:])


@pytest.mark.parametrize(
    ("make", "message"),
    [
        (lambda: privacy.gaussian(clip=0.0, noise=1.0, clients=4), "clip=0.0.*above 0"),
        (lambda: privacy.gaussian(clip=1.0, noise=-1.0, clients=4), "noise=-1.0"),
        (lambda: privacy.gaussian(clip=privacy.AdaptiveClip(), noise=1.0, clients=10), "must be above half"),
        (lambda: privacy.epsilon(noise=1.0, rounds=0, delta=1e-5), "rounds=0"),
        (lambda: privacy.epsilon(noise=1.0, rounds=1, delta=1e-5, rate=1.5), "rate=1.5"),
        (lambda: privacy.noise_for(0.0, rounds=1, delta=1e-5), "epsilon=0.0"),
        (lambda: privacy.noise_for(1.0, rounds=1, delta=1e-5, rate=0.0), "give a rate above 0"),
        (lambda: privacy.noise_for(1.0, rounds=1, delta=1), "must be below 1,"),
        (lambda: privacy.noise_for(1.0, rounds=1, delta=0.01, rate=0.01), "must be below 0.01,"),
        (lambda: privacy.noise_for(1.0, rounds=1, delta=1e-16), "cannot handle a delta below 1e-14"),
        (
            lambda: privacy.local_gaussian(clip=1.0, noise=1.0).update(jnp.zeros(2, jnp.int8), (), key=KEY),
            "before the compressor",
        ),
        (lambda: deviation(privacy.discrete_gaussian(clip=1.0, noise=50.0, fewest=1, clients=1)), "too much noise"),
        (lambda: deviation(privacy.discrete_gaussian(clip=1.0, noise=1.0, fewest=5, clients=5)), "at most 4 clients"),
        (lambda: algorithms.fedavg(WORK, normalise_by=2.0, summed_as=AT_CLIENTS), "leave out normalise_by"),
        (lambda: algorithms.scaffold(WORK, num_clients=12, summed_as=privacy.gaussian(clip=1.0, noise=1.0, clients=4)),
         "scaffold.summed_as=.*needs their mean"),
    ],
)  # fmt: skip
def test_bad_settings_are_refused_by_name(make, message):
    with pytest.raises(ValueError, match=message):
        make()
