"""Which of the clients offered take part."""

import functools

import jax
import jax.numpy as jnp
import numpy as np
import optax
import problem
import pytest
from scipy import stats

from jfed import local, systems
from jfed.systems import Offer

KEY = jax.random.key(5)
WORK = local.sgd(problem.loss, optax.sgd(0.2), batch_size=4, epochs=2)
LOSSES = systems.losses_of(WORK)
EVERYONE = np.ones(12, bool)


@functools.cache
def all_clients():
    return jax.jit(lambda: problem.cohort_of(range(12), WORK))()


def offer(seconds=0.0, key=KEY, there=EVERYONE, params=problem.PARAMS, trip=()):
    """An offer of all twelve clients."""
    seconds = np.broadcast_to(np.float32(seconds), 12)
    return Offer(all_clients(), there, seconds, params, (), key, trip)


def chosen(selection, seconds, rounds=1, **others):
    """The ids that are chosen in each round among all clients."""
    choose = jax.jit(selection.choose)
    memory, found = jax.tree.map(np.asarray, selection.init()), []  # weak types would need a second program
    for t in range(rounds):
        taken, memory = choose(memory, offer(seconds, jax.random.fold_in(KEY, t), **others))
        found.append(set(np.flatnonzero(taken).tolist()))
    return found


def often(selection, memory, seconds, draws=4000, **others):
    """How often each client is chosen, over many keys."""
    offered = offer(seconds, **others)
    choose = jax.vmap(lambda key: selection.choose(memory, offered._replace(key=key))[0])
    return np.asarray(jax.jit(choose)(jax.random.split(KEY, draws))).sum(0)


def test_clients_are_chosen_by_loss_and_speed():
    every = np.asarray(jax.jit(problem.loss)(problem.PARAMS, problem.POPULATION.examples, None))
    mean = [own.mean() for own in np.split(every, np.cumsum(problem.SIZES)[:-1])]
    time = 2 * problem.SIZES * 0.01
    assert chosen(systems.power_of_choice(4, LOSSES), time) == [set(np.argsort(mean)[-4:].tolist())]
    assert chosen(systems.in_time(0.1), time) == [set(np.flatnonzero(time <= 0.1).tolist())]
    ranks = np.argsort(np.argsort(time, kind="stable"), kind="stable")
    for ids in chosen(systems.tiers(2, speeds=4), time, rounds=6):
        assert len(ids) == 2 and len({int(ranks[i]) // 3 for i in ids}) == 1


def by_tier(params, cohort, key):
    """A loss that rises from tier to tier, if clients are ordered by speed, three a tier."""
    return params * (1.0 + cohort.ids // 3)


@pytest.mark.slow
def test_tifl_keeps_the_tiers_of_the_population_and_prefers_inaccurate_ones_once_the_last_stops_improving():
    tifl, order = systems.tifl(3, by_tier, num_clients=12, speeds=4, credits=9, every=1), np.arange(12)
    choose, memory = jax.jit(tifl.choose), jax.tree.map(np.asarray, tifl.init())
    for loss, shares in ((2.0, [1, 1, 1, 1]), (1.0, [1, 1, 1, 1]), (1.0, [1, 2, 3, 4])):
        _, memory = choose(memory, offer(order, params=loss))
        assert memory.shares.tolist() == shares
    counts = often(tifl, memory, order, params=1.0)[::3]
    assert stats.chisquare(counts, 400 * np.arange(1, 5)).pvalue > 1e-3
    slowest, _ = choose(memory, offer(order, there=order >= 9, params=1.0))
    assert np.flatnonzero(slowest).tolist() == [9, 10, 11]


def test_tifl_chooses_a_tier_no_more_often_than_its_credits():
    tifl = systems.tifl(3, by_tier, num_clients=12, speeds=4, credits=[3, 0, 2, 1])
    rounds = chosen(tifl, np.arange(12), rounds=6, params=1.0)
    assert sorted(min(ids) // 3 for ids in rounds) == [0, 0, 0, 2, 2, 3]


def test_fedcs_adds_clients_that_lengthen_the_round_least_while_they_send_in_turns():
    """Algorithm 3 of the paper, in plain Python."""
    choose, sizes = jax.jit(systems.fedcs(6.0).choose), []
    for seed in range(4):
        receiving, computing, sending = trip = np.random.default_rng(seed).exponential([[0.5], [2.0], [1.0]], (3, 12))
        left, taken, end = set(range(12)), [], 0.0

        def receives(ids, seconds=receiving):
            return max((seconds[i] for i in ids), default=0.0)

        def until(i, end, computing=computing, sending=sending):
            return end + sending[i] + max(0.0, computing[i] - end)

        while left:
            best = min(left, key=lambda i: receives([*taken, i]) - receives(taken) + until(i, end) - end)
            left.remove(best)
            if receives([*taken, best]) + until(best, end) <= 6.0:
                taken, end = [*taken, best], until(best, end)
        found, _ = choose((), offer(trip=tuple(map(jnp.asarray, trip))))
        assert np.flatnonzero(found).tolist() == sorted(taken)
        sizes.append(len(taken))
    assert 1 < min(sizes) and max(sizes) < 12


def two_kinds(params, cohort, key):
    """A utility of 10 for the first six clients, and of 1 for the others."""
    return jnp.where(cohort.ids < 6, 10.0, 1.0) / jnp.maximum(cohort.size, 1)


FIVE = systems.oort(5, two_kinds, num_clients=12)


def test_oort_takes_none_of_low_utility_while_others_have_more():
    rounds = chosen(FIVE, 0.0, rounds=23)[4:]  # three rounds try all clients, and a fourth finds nobody new
    assert {len(ids) for ids in rounds} == {5} and set().union(*rounds) == set(range(6))


def test_oort_draws_unknown_clients_by_size_and_speed_and_a_fifth_of_them_in_the_end():
    oort = systems.oort(1, two_kinds, num_clients=12)
    worth = np.where(np.arange(12) == 3, problem.SIZES / 4, problem.SIZES)  # the largest takes twice as long
    worth = np.where(worth >= np.sort(worth)[-5], worth, 0)
    counts = often(oort, oort.init()._replace(round=jnp.int32(1)), np.where(np.arange(12) == 3, 2.0, 1.0))
    assert np.all((counts > 0) == (worth > 0))
    assert stats.chisquare(counts[worth > 0], 4000 * worth[worth > 0] / worth.sum()).pvalue > 1e-3
    late = oort.init()._replace(utility=np.where(np.arange(12) < 8, 1.0, np.nan), round=jnp.int32(500))
    taken, _ = jax.jit(FIVE.choose)(late, offer())
    assert sum(taken.tolist()) == 5 and sum(taken.tolist()[8:]) == 1


def test_oorts_pacer_takes_the_steps_of_its_authors_code():
    losses = [1] * 8 + [1.05] * 3 + [1.1] * 6 + [1.3] * 3 + [7] * 3 + [50] * 3 + [10] * 3 + [70] * 5
    oort = systems.oort(
        11, lambda loss, cohort, key: loss / jnp.maximum(cohort.size, 1), num_clients=12, speed=0.9, pacer=3
    )
    memory, choose, speeds = oort.init(), jax.jit(oort.choose), []
    for loss in losses:
        _, memory = choose(memory, offer(params=jnp.float32(loss)))
        speeds.append(round(90 + 100 * float(memory.pacer.value.shift)))
    assert speeds[2::3] == [90, 90, 95, 100, 100, 100, 100, 100, 95, 95, 90]  # of SymbioticLab/Oort 05a3aa1


def test_oort_prefers_useful_clients_that_are_fast():
    oort, fast = systems.oort(4, LOSSES, num_clients=12), np.arange(12) % 2 == 0
    rounds = chosen(oort, 2 * problem.SIZES * np.where(fast, 0.1, 10.0), rounds=60)
    assert {len(ids) for ids in rounds} == {4}
    times = np.bincount([i for ids in rounds[10:] for i in ids], minlength=12)
    assert times[fast].sum() > 3 * times[~fast].sum()
    equal = chosen(oort, np.zeros(12), rounds=60)
    times = np.bincount([i for ids in equal[10:] for i in ids], minlength=12)
    large = problem.SIZES > np.median(problem.SIZES)
    assert times[large].sum() > 1.5 * times[~large].sum()  # those with more examples, whose loss counts for more


@pytest.mark.parametrize("credits", [-1, 2.5, [3, 3]])
def test_credits_are_rounds_for_all_tiers_or_for_each(credits):
    with pytest.raises(ValueError, match=r"tifl\(credits=.*one for each of 5 tiers"):
        systems.tifl(3, LOSSES, num_clients=12, credits=credits)
