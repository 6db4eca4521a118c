"""Defences inside bucketing, nearest-neighbour mixing and attacks, and the counts of what they leave out."""

import functools

import jax
import jax.numpy as jnp
import numpy as np
import optax
import pytest
from helpers import plain_defences as plain
from helpers.plain_defences import KEY, SLOTS, as_rows, first_round, make_rounds, slots_by_id

from jfed import aggregate

ROUNDS = make_rounds((14, 13, 12))
DEFENCES = {
    "bulyan": (aggregate.bulyan(1), lambda x: plain.bulyan(x, 1)),
    "dnc": (aggregate.dnc(2, coordinates=1.0), lambda x: plain.dnc(x, 2, [np.arange(15)])),
    "flame": (aggregate.flame(noise=0.0), lambda x: plain.flame(x, plain.MODEL)),
    "fltrust": (plain.trusting(), plain.fltrust),
    "foolsgold": (aggregate.foolsgold(history=False), plain.foolsgold),
    "norm_clipping": (aggregate.norm_clipping(), plain.norm_clipping),
    "rlr": (aggregate.rlr(4), lambda x: plain.rlr(x, None, 4)),
}
defences = pytest.mark.parametrize("name", DEFENCES)


@jax.jit
def buckets_of(weights, ids):
    """The share of each slot in each bucket of two, [B, C]."""
    watch = optax.GradientTransformationExtraArgs(lambda params: (), lambda stack, state, params, **given: (stack, ()))
    return aggregate.bucketing(watch, 2).update(jnp.eye(SLOTS), (), weights=weights, ids=ids, key=KEY)[0]


def outcomes(aggregator):
    """For each round: the aggregate, the flags of the slots left out, and the round, whose weights are 0 or 1."""
    run = jax.jit(functools.partial(first_round, aggregator))
    for x, weights, ids in zip(*ROUNDS, strict=True):
        found, left_out = run(x, np.sign(weights), ids)
        yield as_rows(found), np.asarray(left_out), (x.astype(float), weights, ids)


@pytest.mark.slow
@defences
def test_after_bucketing_a_defence_sees_the_means_and_leaves_out_whole_buckets(name):
    aggregator, in_numpy = DEFENCES[name]
    for found, left_out, (x, weights, ids) in outcomes(aggregate.bucketing(aggregator, 2)):
        buckets = np.array([row > 0 for row in np.asarray(buckets_of(weights, ids)) if row.any()])
        expected, kept = in_numpy(np.stack([x[members].mean(0) for members in buckets]))
        np.testing.assert_allclose(found, expected, atol=2e-6)
        np.testing.assert_array_equal(left_out, buckets[~kept].any(0))


@pytest.mark.slow
@defences
def test_after_mixing_a_defence_sees_the_means_of_neighbours(name):
    aggregator, in_numpy = DEFENCES[name]
    for found, _, (x, weights, ids) in outcomes(aggregate.nnm(aggregator, 7)):
        means = plain.nearest_means(x[slots_by_id(weights, ids)], 7)
        np.testing.assert_allclose(found, in_numpy(means)[0], atol=1e-5)


@pytest.mark.slow
@defences
def test_under_attack_a_defence_sees_the_attackers_messages(name):
    aggregator, in_numpy = DEFENCES[name]
    for found, _, (x, weights, ids) in outcomes(aggregate.attacked(aggregator, aggregate.min_max(), lambda i: i < 4)):
        here = slots_by_id(weights, ids)
        rows, malicious = x[here], ids[here] < 4
        rows[malicious] = plain.farthest(rows[~malicious], "std", np.max)
        np.testing.assert_allclose(found, in_numpy(rows)[0], atol=1e-5)


def is_malicious(ids):
    return ids >= 5


def counted(aggregator, *rounds):
    """The last aggregate and state after rounds of one number a client; NaN stands for an absent one."""
    aggregator = aggregate.counting(aggregator, is_malicious)
    update, state = jax.jit(aggregator.update), aggregator.init(0.0)
    for round, values in enumerate(np.array(rounds, np.float32)):
        given = {"weights": np.isfinite(values).astype(np.float32), "key": KEY, "round": round}
        found, state = update(np.nan_to_num(values), state, **given)
    return found, state


def test_counts_add_up_over_rounds_without_the_absent():
    first, second = [0, 1, 3, 40, 9, 2, 90], [np.nan, 1, 3, 2, 4, np.nan, 90]  # Multi-Krum keeps four of each
    found, state = counted(aggregate.multi_krum(2, keep=4), first, second)
    assert found == 2.5
    assert (state.received.tolist(), state.left_out.tolist()) == ([9, 3], [2, 2])
    shares = aggregate.shares_left_out({"aggregator": state})
    assert shares == pytest.approx({"honest_left_out": 2 / 9, "malicious_left_out": 2 / 3})


@pytest.mark.slow
def test_after_mixing_a_client_counts_if_it_is_part_of_a_mean_that_is_kept():
    # The means of three are 1, 1, 1, 11, 11, 11 and 37.67; among the equal scores Krum takes the first.
    found, state = counted(aggregate.nnm(aggregate.krum(3), 4), [0, 1, 2, 10, 11, 12, 90])
    assert found == pytest.approx(1)
    assert (state.received.tolist(), state.left_out.tolist()) == ([5, 2], [2, 2])


@pytest.mark.slow
def test_after_bucketing_an_attacker_takes_its_bucket_with_it():
    _, state = counted(aggregate.bucketing(aggregate.multi_krum(0, keep=2), 2), *[[0, 1, 2, 3, 4, 900]] * 3)
    assert (state.received.tolist(), state.left_out.tolist()) == ([15, 3], [3, 3])


def test_attackers_may_depend_on_the_round():
    aggregator = aggregate.attacked(aggregate.mean(), aggregate.sign_flip(), lambda ids, round: ids == round - 1)
    update = jax.jit(lambda round: aggregator.update(jnp.array([2.0, 6.0]), (), weights=jnp.ones(2), round=round)[0])
    assert [update(round) for round in range(4)] == [4, 2, -2, 4]


def test_without_messages_the_shares_are_not_known():
    state = aggregate.counting(aggregate.krum(1), is_malicious).init(0.0)
    assert np.isnan(list(aggregate.shares_left_out(state).values())).tolist() == [True, True]


@pytest.mark.parametrize(
    ("make", "said"),
    [
        (lambda: aggregate.counting(aggregate.median(), is_malicious), "never rejects a whole message"),
        (lambda: aggregate.counting(aggregate.nnm(aggregate.rlr(2), 1), is_malicious), "never rejects a whole message"),
        (lambda: aggregate.bucketing(aggregate.counting(aggregate.krum(1), is_malicious), 2), "`counting` around"),
        (lambda: aggregate.bucketing(aggregate.nnm(aggregate.foolsgold(4), 1), 2), "history=False"),
        (lambda: aggregate.shares_left_out(optax.EmptyState()), "contains no counts"),
    ],
)
def test_what_cannot_be_composed_is_refused_in_one_line(make, said):
    with pytest.raises(ValueError, match=said) as error:
        make()
    assert "\n" not in str(error.value)
