"""Samplers: select the clients of each round. A sampler is a pure function `(population, key, t) -> Cohort`.

All samplers run inside a compiled program; `t` is the number of rounds completed. `steps` is usually
`work.steps`, which computes the local steps of a client from its size. Weights are the numbers of examples
n_k, as in FedAvg, except if clients are drawn in proportion to them; `equally_weighted` makes all weights
equal. Wrappers of samplers, for stragglers and availability, are in `jfed.availability`.

Notation: N clients in the population, C clients in a cohort, T rounds of a schedule.
"""

import functools
import math
from collections.abc import Callable

import jax
import jax.numpy as jnp
import numpy as np

from jfed import shuffle
from jfed._base import _origins, _sizes, _validate
from jfed._programs import _nan
from jfed.core import Cohort, Drawn, Population, Sampler, make_cohort

_MANY = 2**11  # clients; for fewer, a permutation of all is as fast
_TWICE = "this sampler can draw a client twice in one round", "use sampling.poisson or sampling.uniform"

Steps = Callable[[jax.Array], jax.Array]


@_origins.recorded
def uniform(cohort_size: int, *, steps: Steps) -> Sampler:
    """Samples C different clients uniformly, without replacement (McMahan et al. 2017, arXiv:1602.05629)."""
    _validate.at_least_one("uniform", "cohort_size", cohort_size, "a good start is a tenth of the clients")

    def sample(population: Population, key: jax.Array, t: jax.Array) -> Cohort:
        n = _clients_for("uniform", cohort_size, population)
        ids = _distinct(key, n, cohort_size)
        return _noted(make_cohort(population, ids, steps=steps), Drawn(apart=1))

    return sample


@_origins.recorded
def with_replacement(cohort_size: int, *, steps: Steps) -> Sampler:
    """Samples C clients uniformly with replacement; a client drawn twice counts twice, with the same local training.

    It takes part once in methods whose server keeps a sum or a mixture over all clients: SCAFFOLD, FedDyn, AFL, EF21.
    """
    _validate.at_least_one("with_replacement", "cohort_size", cohort_size, "a good start is a tenth of the clients")

    def sample(population: Population, key: jax.Array, t: jax.Array) -> Cohort:
        _validate.parts("with_replacement", population=population)
        ids = jax.random.randint(key, (cohort_size,), 0, population.size.shape[0])
        return _noted(make_cohort(population, ids, steps=steps), Drawn(*_TWICE, by_sampler=True))

    return sample


@_origins.recorded
def by_size(cohort_size: int, *, steps: Steps) -> Sampler:
    """Samples C clients with replacement, client k with probability n_k / n, and averages them with equal weights.

    The average is then unbiased for the mean over all examples (Li et al. 2020, arXiv:1907.02189,
    scheme I). A client drawn twice counts twice. In a population of 2^31 rows or more, which is possible only in
    streams, weights are NaN: a round counts these clients under `"dropped"`.
    """
    _validate.at_least_one("by_size", "cohort_size", cohort_size, "a good start is a tenth of the clients")

    def sample(population: Population, key: jax.Array, t: jax.Array) -> Cohort:
        _validate.parts("by_size", population=population)
        # Integer cumulative sizes: float32 probabilities of a million clients would not add up.
        last_row = jnp.cumsum(population.size)
        row = jax.random.randint(key, (cohort_size,), 0, last_row[-1])
        countable = jnp.all(last_row[1:] >= last_row[:-1])  # sums that overflow int32 decrease
        ids = jnp.where(countable, jnp.searchsorted(last_row, row, side="right"), 0)
        cohort = make_cohort(population, ids, steps=steps, weight=jnp.ones(cohort_size))
        why = "by_size(...): the size of one client decides how often others are drawn"
        cohort = cohort._replace(weight=_nan.where(countable, cohort.weight, jnp.nan))
        return _noted(cohort, Drawn(why, _TWICE[1], by_sampler=True))

    return sample


@_origins.recorded
def distinct_by_size(cohort_size: int, *, steps: Steps) -> Sampler:
    """Samples C different clients, one after another by size, and averages them with equal weights.

    These are the candidates of `systems.power_of_choice` (Cho et al. 2020, arXiv:2010.01243). A client without examples
    fills a slot only if no others are left.
    """
    _validate.at_least_one("distinct_by_size", "cohort_size", cohort_size, "a good start is a tenth of the clients")

    def sample(population: Population, key: jax.Array, t: jax.Array) -> Cohort:
        n = _clients_for("distinct_by_size", cohort_size, population)
        # The highest values of log n_k plus Gumbel noise, in order, are successive draws without replacement.
        _, ids = jax.lax.top_k(jnp.log(population.size) + jax.random.gumbel(key, (n,)), cohort_size)
        why = "distinct_by_size(...): the size of one client decides which others are drawn"
        cohort = make_cohort(population, ids, steps=steps, weight=jnp.ones(cohort_size))
        return _noted(cohort, Drawn(why, _TWICE[1], by_sampler=True))

    return sample


@_origins.recorded
def poisson(rate: float, *, capacity: int, steps: Steps) -> Sampler:
    """Poisson sampling: each client takes part independently with probability `rate`, so the cohort's size varies.

    The cohort's shape does not: unused slots are empty. If more than `capacity` clients are drawn, a random
    `capacity` of them stay; choose it a few standard deviations above `rate * N`.
    """
    _validate.within("poisson", "rate", rate, 0.0, 1.0, "it is the probability that a client takes part")
    _validate.at_least_one(
        "poisson",
        "capacity",
        capacity,
        "it is the largest cohort size, and a good start is 1.5 * rate * the number of clients",
    )

    def sample(population: Population, key: jax.Array, t: jax.Array) -> Cohort:
        n = _clients_for("poisson", capacity, population, name="capacity")
        # The lowest draws are a uniform choice among those below the rate.
        lowest, ids = jax.lax.top_k(-jax.random.uniform(key, (n,)), capacity)
        drawn = Drawn(apart=1, usual_clients=_seldom_exceeded(rate, n))
        return _noted(make_cohort(population, jnp.where(-lowest < rate, ids, n), steps=steps), drawn)

    return _independent(sample, rate, capacity)


@_origins.recorded
def in_turns(cohort_size: int, *, steps: Steps, seed: int = 0) -> Sampler:
    """Takes clients in turns, in one random order that repeats: each takes part once in ceil(N / C) rounds.

    The order depends on `seed`, not on the key.
    """
    _validate.at_least_one("in_turns", "cohort_size", cohort_size, "a good start is a tenth of the clients")

    def sample(population: Population, key: jax.Array, t: jax.Array) -> Cohort:
        n = _clients_for("in_turns", cohort_size, population)
        turn = t % -(-n // cohort_size) * cohort_size + jnp.arange(cohort_size)
        ids = shuffle.position(shuffle.draw(jax.random.key(seed)), jnp.minimum(turn, n - 1), n, epoch=0)
        cohort = make_cohort(population, jnp.where(turn < n, ids, n), steps=steps)
        return _noted(cohort, Drawn(apart=-(-n // cohort_size)))

    return sample


@_origins.recorded
def full(*, steps: Steps) -> Sampler:
    """Full participation: every client takes part in every round."""

    def sample(population: Population, key: jax.Array, t: jax.Array) -> Cohort:
        _validate.parts("full", population=population)
        return _noted(make_cohort(population, jnp.arange(population.size.shape[0]), steps=steps), Drawn(apart=1))

    return _independent(sample, 1.0)


@_origins.recorded
def schedule(ids: np.ndarray, *, steps: Steps) -> Sampler:
    """Replays given cohorts: row `t` in round `t`, starting again after the last.

    `ids` are integers [T, C]; a number outside [0, N), such as -1, leaves its slot empty.
    """
    ids = np.asarray(ids)
    if ids.ndim != 2 or ids.size == 0 or not np.issubdtype(ids.dtype, np.integer):
        raise ValueError(
            f"schedule(ids of shape {ids.shape} and dtype {ids.dtype}): ids must be a non-empty integer array of "
            "shape [rounds, cohort size], with one row of client numbers per round. Pad shorter rows with -1."
        )

    def sample(population: Population, key: jax.Array, t: jax.Array) -> Cohort:
        _validate.parts("schedule", population=population)
        ordered, n = np.sort(ids, 1), population.size.shape[0]
        twice = (ordered[:, 1:] == ordered[:, :-1]) & (ordered[:, 1:] >= 0) & (ordered[:, 1:] < n)
        cohort = make_cohort(population, jnp.asarray(ids)[t % ids.shape[0]], steps=steps)
        return _noted(cohort, Drawn(*_TWICE, by_sampler=True)) if np.any(twice) else cohort

    return sample


@_origins.recorded
def equally_weighted(sampler: Sampler) -> Sampler:
    """Gives all clients of another sampler the same weight, 1.

    The mean is then over clients, whatever their sizes. Empty slots keep a weight of 0, and NaN weights stay NaN. The
    sampler gets the whole key.

    >>> population = Population((), jnp.array([0, 2, 5]), jnp.array([2, 3, 0]))
    >>> print(equally_weighted(full(steps=lambda size: size))(population, jax.random.key(0), 0).weight)
    [1. 1. 0.]
    """

    @functools.wraps(sampler)  # keeps its rate
    def sample(population: Population, key: jax.Array, t: jax.Array) -> Cohort:
        cohort = sampler(population, key, t)
        return cohort._replace(weight=jnp.where(cohort.weight > 0, 1.0, cohort.weight))

    return sample


def _seldom_exceeded(rate: float, clients: int) -> int:
    """The size of a Poisson cohort, 1.5 standard deviations above its mean; 0 for a traced rate."""
    if not _validate.is_concrete(rate):
        return 0
    mean = float(rate) * clients
    return math.ceil(mean + 1.5 * math.sqrt(mean * (1 - float(rate))))


def _noted(cohort: Cohort, drawn: Drawn) -> Cohort:
    """The cohort with a note of how it was drawn."""
    return cohort._replace(drawn=_sizes.kept(drawn, cohort.drawn))


def _independent(sampler: Sampler, rate: float, capacity: int | None = None) -> Sampler:
    """Notes the probability with which each client is drawn, and how many take part at most, for `jfed.privacy`."""
    sampler.rate, sampler.capacity = rate, capacity
    return sampler


def _clients_for(where: str, wanted: int, population: Population, name: str = "cohort_size") -> int:
    _validate.parts(where, population=population)
    n = population.size.shape[0]
    if wanted > n:
        raise ValueError(
            f"{where}({name}={wanted}): the population has {n} clients, which is fewer than you ask for. Set {name} "
            f"to at most {n}."
        )
    return n


def _distinct(key: jax.Array, n: int, count: int) -> jax.Array:
    """Draws `count` different numbers below `n`, every ordered choice equally likely: [count] int32."""

    def by_permutation(key):
        return jax.random.choice(key, n, (count,), replace=False).astype(jnp.int32)

    if n < _MANY or n < 4 * count:
        return by_permutation(key)
    # Sorting a million clients would cost more than training a cohort of small ones. The first `count`
    # different values among independent draws have the same distribution. (Under `vmap` both branches are computed.)
    draw_key, rare_key = jax.random.split(key)
    drawn = jax.random.randint(draw_key, (2 * count,), 0, n, jnp.int32)
    turn = jnp.arange(2 * count)
    new = jnp.full(n, 2 * count).at[drawn].min(turn)[drawn] == turn  # the first draw of this value
    return jax.lax.cond(
        jnp.sum(new) >= count,
        lambda: drawn[jnp.nonzero(new, size=count)[0]],
        lambda: by_permutation(rare_key),
    )
