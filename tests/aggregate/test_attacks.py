"""Attacks write what their papers say into the rows of malicious clients, and nothing else."""

import functools

import jax
import jax.numpy as jnp
import numpy as np
import optax
import pytest
from helpers import plain_defences as plain
from helpers.cases import cases
from problem import close
from scipy import stats

from jfed import aggregate, algorithms, core, data, local

IDS = np.array([4, 0, 12, 7, 2, 11, 5, 1])
WEIGHTS = np.array([3.0, 1.0, 0.0, 2.0, 5.0, 0.0, 1.0, 4.0])  # slots 2 and 5 are not there
LIARS = np.array([1, 4, 7])  # ids 0, 2 and 1
HONEST = np.array([0, 3, 6])  # ids 4, 7 and 5
X = np.random.default_rng(0).normal(size=(8, 3, 2))
X[[2, 5]] = 3e38


def seen_by_aggregator(attack, is_malicious=lambda ids: ids < 4, weights=WEIGHTS, dtype=jnp.float32):
    """The stack as it reaches the aggregator."""
    watch = optax.GradientTransformationExtraArgs(
        lambda params: optax.EmptyState(), lambda stack, state, params=None, **given: (stack, state)
    )
    agg = aggregate.attacked(watch, attack, is_malicious)
    stack = {"w": jnp.asarray(X, dtype), "b": jnp.asarray(X[:, 0], dtype)}
    given = {"weights": jnp.asarray(weights, jnp.float32), "ids": jnp.asarray(IDS), "key": jax.random.key(0)}
    got, _ = agg.update(stack, agg.init(()), **given)
    np.testing.assert_allclose(got["w"][:, 0], got["b"], rtol=1e-6)  # how a message is cut into leaves does not matter
    return np.asarray(got["w"])


ATTACKS = {
    "sign flip": (aggregate.sign_flip(), -X[LIARS]),
    "sign flip, scaled": (aggregate.sign_flip(4.0), -4 * X[LIARS]),
    "ipm": (aggregate.ipm(0.3), np.stack([-0.3 * X[HONEST].mean(0)] * 3)),
    "alie": (aggregate.alie(1.5), np.stack([X[HONEST].mean(0) - 1.5 * X[HONEST].std(0)] * 3)),
    "mimic": (aggregate.mimic(), np.stack([X[0]] * 3)),  # id 4 is the lowest honest one
    "mimic 7": (aggregate.mimic(7), np.stack([X[3]] * 3)),
    "mimic somebody absent": (aggregate.mimic(11), np.stack([X[0]] * 3)),
    "mimic a liar": (aggregate.mimic(2), np.stack([X[0]] * 3)),
}
attacks = pytest.mark.parametrize("name", ATTACKS)


@attacks
def test_malicious_clients_send_what_the_paper_says_and_all_other_rows_stay(name):
    attack, expected = ATTACKS[name]
    got, others = seen_by_aggregator(attack), np.setdiff1d(np.arange(8), LIARS)
    close(got[LIARS], expected.astype(np.float32))
    np.testing.assert_array_equal(got[others], X.astype(np.float32)[others])


@attacks
def test_an_absent_client_does_not_attack(name):
    got = seen_by_aggregator(ATTACKS[name][0], is_malicious=lambda ids: ids == 11)
    np.testing.assert_array_equal(got, X.astype(np.float32))


@pytest.mark.slow
@attacks
def test_an_attack_keeps_the_dtype(name):
    assert seen_by_aggregator(ATTACKS[name][0], dtype=jnp.bfloat16).dtype == jnp.bfloat16


@pytest.mark.parametrize("name", ["ipm", "alie", "mimic", "mimic 7"])
def test_without_an_honest_client_zeros_are_sent(name):
    got = seen_by_aggregator(ATTACKS[name][0], is_malicious=lambda ids: ids >= 0)
    assert not np.any(got[np.union1d(LIARS, HONEST)])


@pytest.mark.slow
def test_with_nobody_malicious_an_attacked_aggregator_is_the_aggregator():
    x, weights = jnp.asarray(X[:, 0, 0], jnp.float32), jnp.asarray(WEIGHTS, jnp.float32)
    inner = aggregate.median()
    agg = aggregate.attacked(inner, aggregate.sign_flip(), lambda ids: ids < 0)
    close(agg.update(x, agg.init(0.0), weights=weights)[0], inner.update(x, inner.init(0.0), weights=weights)[0])


@pytest.mark.slow
def test_a_large_ipm_turns_the_mean_round_and_a_small_one_the_median():
    x = jnp.asarray(np.random.default_rng(0).normal(0.1, 1.0, (25, 400)), jnp.float32)

    def towards(inner, epsilon):
        agg = aggregate.attacked(inner, aggregate.ipm(epsilon), lambda ids: ids < 11)
        return float(agg.update(x, agg.init(x[0]), weights=jnp.ones(25))[0] @ x[11:].mean(0))

    assert towards(aggregate.mean(), 0.1) > 0 > towards(aggregate.mean(), 2.0)
    assert towards(aggregate.krum(11), 0.1) < 0


@pytest.mark.parametrize(("clients", "byzantine"), [(25, 5), (50, 24), (51, 12), (10, 1)])
def test_alie_z_is_the_papers(clients, byzantine):
    s = np.floor(clients / 2 + 1) - byzantine
    expected = stats.norm.ppf((clients - byzantine - s) / (clients - byzantine))
    assert aggregate.alie_z(clients, byzantine) == pytest.approx(expected, abs=1e-9)


ROUNDS = plain.make_rounds()
OPTIMISED = {
    "min_max std": aggregate.min_max(),
    "min_max sign": aggregate.min_max("sign"),
    "min_max unit": aggregate.min_max("unit"),
    "min_sum std": aggregate.min_sum(),
    "min_sum sign": aggregate.min_sum("sign"),
    "min_sum unit": aggregate.min_sum("unit"),
    "fang_trimmed_mean": aggregate.fang_trimmed_mean(),
    "fang_krum": aggregate.fang_krum(),
}


@functools.cache
def program(name):
    return jax.jit(lambda x, *others: OPTIMISED[name](plain.as_tree(x), *others))


def sent_and_honest(name, x, weights, ids, attackers=3, key=plain.KEY):
    """The rows of the attackers, who have the lowest ids, and of honest clients; no other row may change."""
    here = plain.slots_by_id(weights, ids)
    malicious = np.isin(np.arange(plain.SLOTS), here[:attackers])
    found = plain.as_rows(program(name)(x, malicious, (weights > 0) & ~malicious, ids, key))
    np.testing.assert_array_equal(found[~malicious], x[~malicious])
    return found[here[:attackers]], x[here[attackers:]].astype(float)


@pytest.mark.parametrize(
    "name",
    cases("min_max std", "min_sum sign", further=["min_max sign", "min_max unit", "min_sum std", "min_sum unit"]),
)
def test_the_farthest_message_is_the_one_that_bisection_finds(name):
    attack, direction = name.split()
    for round in zip(*ROUNDS, strict=True):
        sent, honest = sent_and_honest(name, *round)
        expected = plain.farthest(honest, direction, np.max if attack == "min_max" else np.sum)
        np.testing.assert_allclose(sent, [expected] * 3, atol=2e-6)


def test_fang_krum_halves_the_bound_until_krum_chooses_it():
    halvings = set()
    for x, weights, ids in zip(*ROUNDS, strict=True):
        for attackers, shift in [(1, 0.0), (2, 0.0), (2, 0.05), (2, 1.0)]:  # far from the origin the search fails
            sent, honest = sent_and_honest("fang_krum", x + np.float32(shift), weights, ids, attackers)
            expected, halved = plain.fang_krum(honest, attackers)
            np.testing.assert_allclose(sent, [expected] * attackers, rtol=1e-5)
            halvings.add(halved)
    assert min(halvings) < 4 and max(halvings) > 15


@pytest.mark.slow
def test_fang_trimmed_mean_goes_beyond_the_honest_values_by_uniform_factors():
    x, weights, ids = (array[2] for array in ROUNDS)
    x = x + np.tile(np.float32([2.0, -2.0, 0.0]), 5)  # so the extreme value has either sign, on either side
    factors = []
    for key in jax.random.split(plain.KEY, 100):
        sent, honest = sent_and_honest("fang_trimmed_mean", x, weights, ids, key=key)
        sign = np.sign(honest.sum(0))
        extreme = np.where(sign > 0, honest.min(0), honest.max(0))
        factors.append(np.where(sign * extreme > 0, extreme / sent, sent / extreme).ravel())
    assert len(set(zip(sign, np.sign(extreme), strict=True))) == 4
    assert np.min(factors) > 1 - 1e-6 and np.max(factors) < 2 + 1e-6
    assert stats.kstest(np.ravel(factors), stats.uniform(1, 1).cdf).pvalue > 1e-3
    assert np.abs(np.corrcoef(np.transpose(factors)) - np.eye(45)).max() < 0.5  # of clients and of coordinates


optimised = pytest.mark.parametrize(
    "name", cases("min_max std", "min_sum sign", "fang_krum", further=["fang_trimmed_mean"])
)


@optimised
def test_with_no_attacker_nothing_changes_and_with_no_honest_client_zeros_are_sent(name):
    round = [array[2] for array in ROUNDS]
    sent_and_honest(name, *round, attackers=0)
    assert not sent_and_honest(name, *round, attackers=plain.SLOTS)[0].any()


@optimised
def test_one_honest_client_or_equal_ones_leave_no_room_but_no_nan(name):
    x, weights, ids = (array[0] for array in ROUNDS)
    for rows, attackers in [(x, plain.SLOTS - 1), (np.tile(x[0], (plain.SLOTS, 1)), 3), (np.zeros_like(x), 3)]:
        sent, honest = sent_and_honest(name, rows, weights, ids, attackers)
        assert np.abs(sent).max() <= 2 * np.abs(honest).max()
        if name.startswith("min"):
            np.testing.assert_allclose(sent, [honest[0]] * attackers, atol=1e-6)


@optimised
def test_the_attackers_own_updates_do_not_matter(name):
    x, weights, ids = (array[2].copy() for array in ROUNDS)
    before, _ = sent_and_honest(name, x, weights, ids)
    x[plain.slots_by_id(weights, ids)[:3]] = 1e30
    np.testing.assert_allclose(sent_and_honest(name, x, weights, ids)[0], before, rtol=1e-6)


@pytest.mark.parametrize(
    ("make", "said"),
    [
        (lambda: aggregate.min_max("mean"), r"min_max\(direction='mean'\)"),
        (lambda: aggregate.min_sum(None), r"min_sum\(direction=None\)"),
        (lambda: aggregate.fang_trimmed_mean()(X, IDS < 4, IDS >= 4, IDS, None), r"fang_trimmed_mean\(key=None\)"),
        (lambda: seen_by_aggregator(aggregate.sign_flip(), 3), "is_malicious=3: it must be a function"),
        (lambda: seen_by_aggregator(aggregate.sign_flip(), lambda ids, round: ids < round), "round is not known"),
    ],
)
def test_bad_arguments_are_refused_in_one_line(make, said):
    with pytest.raises(ValueError, match=said) as error:
        make()
    assert "\n" not in str(error.value)


def test_an_attack_that_overflows_does_not_spoil_a_rule_that_leaves_it_out():
    agg = aggregate.attacked(aggregate.norm_clipping(9.0), aggregate.sign_flip(1e38), lambda ids: ids == 0)
    assert agg.update(jnp.array([9.0, 2.0, 4.0, 2.0]), agg.init(0.0), weights=jnp.ones(4))[0] == 2


def growing_attack():
    """Sends the round times the sum of all earlier global models."""

    def update(messages, total, params, *, malicious, honest, ids, key, round):
        return jax.tree.map(lambda rows, x: jnp.broadcast_to(round * x, rows.shape), messages, total), total + params

    return optax.GradientTransformationExtraArgs(jnp.zeros_like, update)


@pytest.mark.parametrize("in_python", [False, True])
def test_an_attack_keeps_its_state_from_round_to_round(in_python):
    def one_round(params, state, server):
        return server.mean(server.train_clients(params)), state

    work = local.full_batch(lambda w, x, key: (w - x) ** 2 / 2, optax.sgd(0.5))
    aggregator = aggregate.attacked(aggregate.mean(), growing_attack(), lambda ids: ids == 2)
    make = functools.partial(algorithms.in_python, one_round) if in_python else algorithms.fedavg
    method, population = make(work, aggregator=aggregator), data.population(jnp.array([2.0, 4.0, 9.0]), [1, 1, 1])
    cohort = core.make_cohort(population, jnp.arange(3), steps=work.steps)
    state, w, total = method.init(jnp.float32(1)), 1.0, 0.0
    for t in range(4):
        state, _ = method.round(state, cohort, jax.random.key(t))
        w, total = w - (0.5 * (w - 2) + 0.5 * (w - 4) + t * total) / 3, total + w
        np.testing.assert_allclose(state.params, w, rtol=1e-5)
