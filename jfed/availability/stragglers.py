"""Stragglers and durations: clients that drop out, finish late, or complete only part of their work.

A straggler is a client that would not finish in time. FedAvg does not wait for it and drops it; FedProx uses
the work that it has completed by then (Li et al. 2020, arXiv:1812.06127, section 5.2). `drop` and
`partial_work` select the same stragglers, so that the two rules can be compared.

A duration is a function `(key, cohort) -> [C]` of simulated seconds from the start of a client to the arrival of its
result, for asynchronous methods and for the length of rounds. Its scale, in seconds, is one number for all clients or
[N]; a client with an id of N or above takes NaN.

Notation: C clients in a cohort, N in the population, E epochs.
"""

import functools
from collections.abc import Callable
from typing import Any

import jax
import jax.numpy as jnp
import numpy as np

from jfed._base import _marks, _origins, _sizes, _validate
from jfed._training import _declaration, _exchanges, _keys, _undeclared
from jfed.availability.conditions import check_each, of_client
from jfed.core import Algorithm, Cohort, Drawn, Population, Sampler, Traffic, Tree


@_origins.recorded
def per_client(draw: Callable[[jax.Array], jax.Array]) -> Callable[[jax.Array, Cohort], jax.Array]:
    """Makes a random draw independent for each client: `draw(key) -> []` becomes `(key, cohort) -> [C]`.

    Client i draws from `fold_in(key, i)`.

    >>> from jfed import core
    >>> population = core.Population((), jnp.array([0, 2]), jnp.array([2, 3]))
    >>> cohort = core.make_cohort(population, jnp.array([1, 0, 1]), steps=lambda size: size)
    >>> first, second, again = per_client(jax.random.uniform)(jax.random.key(0), cohort)
    >>> bool(first == again), bool(first == second)
    (True, False)
    """
    return lambda key, cohort: _keys.of_each(draw, key, cohort.ids)


@_origins.recorded
def dropout(sampler: Sampler, rate: float) -> Sampler:
    """Each sampled client drops out with probability `rate`, independently of the others.

    It is then absent: its weight is 0, it does no work, and its memory stays. It still counts as having received the
    model, since the server did not know.

    >>> from jfed import core, sampling
    >>> population = core.Population((), jnp.arange(1000), jnp.ones(1000, int))
    >>> half = dropout(sampling.full(steps=lambda size: size), 0.5)
    >>> cohort = jax.jit(half)(population, jax.random.key(0), 0)
    >>> bool(450 < jnp.sum(cohort.weight > 0) < 550)
    True
    """
    _validate.within("dropout", "rate", rate, 0.0, 1.0, "it is the probability that a client drops out")
    return _one_by_one(sampler, lambda key, cohort: only(cohort, per_client(jax.random.uniform)(key, cohort) >= rate))


@_origins.recorded
def drop(sampler: Sampler, fraction: float) -> Sampler:
    """FedAvg's rule for stragglers: a random `fraction` of the clients present is dropped.

    Guarantees:
      * Of P different clients present, the whole number nearest to `(1 - fraction) P` stay, as in the paper's
        published code: 10, 5 and 1 of 10 at 0, 50 and 90 %.
      * With the same key and fraction, the stragglers are those of `partial_work`; a larger fraction adds
        further ones.

    >>> from jfed import core, sampling
    >>> population = core.Population((), jnp.arange(10), jnp.ones(10, int))
    >>> full = sampling.full(steps=lambda size: 20 * size)
    >>> print(jnp.sum(jax.jit(drop(full, 0.9))(population, jax.random.key(0), 0).weight))
    1.0
    """
    _validate.within(
        "drop",
        "fraction",
        fraction,
        0.0,
        1.0,
        "it is the fraction of stragglers, which is 0, 0.5 or 0.9 in the FedProx paper",
    )

    def change(key: jax.Array, cohort: Cohort) -> Cohort:
        cohort, late, _ = _stragglers("drop", key, cohort, fraction)
        return only(cohort, ~late)

    return _wrapped(sampler, change)


@_origins.recorded
def partial_work(sampler: Sampler, fraction: float, epochs: int) -> Sampler:
    """FedProx's rule for stragglers: they complete Uniform{1..E} epochs instead of E, and are averaged as usual.

    The range is that of the paper; its published code never draws E. `epochs` is E, as given to the work and counted in
    the sampler's `steps`.

    Guarantees:
      * With the same key and fraction, the stragglers are the clients that `drop` drops.
      * A straggler completes a whole number of epochs, at least one, and keeps its weight; the other clients do not
        change. (If `steps` are not E equal epochs, it completes that share of them, rounded down, but at least one.)

    >>> from jfed import core, sampling
    >>> population = core.Population((), jnp.arange(5), jnp.ones(5, int))
    >>> late = partial_work(sampling.full(steps=lambda size: 20 * size), 1.0, epochs=20)
    >>> cohort = jax.jit(late)(population, jax.random.key(0), 0)
    >>> bool(jnp.all((cohort.steps >= 1) & (cohort.steps <= 20) & (cohort.weight == 1)))
    True
    """
    _validate.within(
        "partial_work",
        "fraction",
        fraction,
        0.0,
        1.0,
        "it is the fraction of stragglers, which is 0, 0.5 or 0.9 in the FedProx paper",
    )
    _validate.at_least_one(
        "partial_work", "epochs", epochs, "it is the number of epochs of a client that finishes in time"
    )

    def change(key: jax.Array, cohort: Cohort) -> Cohort:
        cohort, late, work_key = _stragglers("partial_work", key, cohort, fraction)
        done = per_client(lambda k: jax.random.randint(k, (), 1, epochs + 1, jnp.int32))(work_key, cohort)
        each, over = cohort.steps // epochs, cohort.steps % epochs  # separately, so that no product overflows
        steps = jnp.maximum(done * each + done * over // epochs, 1)
        return cohort._replace(steps=jnp.where(late & (cohort.steps > 0), steps, cohort.steps))

    return _wrapped(sampler, change)


@_origins.recorded
def distributed_steps(sampler: Sampler, draw: Callable[[jax.Array, Cohort], jax.Array]) -> Sampler:
    """Every client completes a share of its steps, drawn from any distribution.

    A share rounds to the nearest whole number of steps, and to at least one; a client whose share is 0, or
    NaN, is absent. Shares outside [0, 1] are taken as the nearest of the two.

    `draw(key, cohort)` returns the shares [C] for the cohort of `sampler`; `per_client` makes one that is independent
    of the cohort's order. A client that occurs twice must have the same share both times.

    >>> from jfed import core, sampling
    >>> population = core.Population((), jnp.arange(3), jnp.array([2, 4, 8]))
    >>> half = distributed_steps(sampling.full(steps=lambda size: size), lambda key, cohort: 0.5 * jnp.ones(3))
    >>> print(jax.jit(half)(population, jax.random.key(0), 0).steps)
    [1 2 4]
    """

    def change(key: jax.Array, cohort: Cohort) -> Cohort:
        share = draw(key, cohort)
        if jnp.shape(share) != cohort.ids.shape:
            raise ValueError(
                f"distributed_steps(draw): it returned shape {jnp.shape(share)} for a cohort of {cohort.ids.shape[0]} "
                "clients. Return one number for each client, the fraction of its steps that it completes, as "
                "availability.per_client does."
            )
        steps = jnp.maximum(jnp.round(jnp.clip(share, 0.0, 1.0) * cohort.steps).astype(jnp.int32), 1)
        fewer = cohort._replace(steps=jnp.where(cohort.steps > 0, steps, 0))
        return only(fewer, share > 0)

    return _one_by_one(sampler, change)


def only(cohort: Cohort, stays: jax.Array) -> Cohort:
    """The cohort with only the clients for which `stays` [C] is True; the others are absent."""
    return cohort._replace(steps=jnp.where(stays, cohort.steps, 0), weight=jnp.where(stays, cohort.weight, 0.0))


def contacting(cohort: Cohort, chosen: jax.Array) -> Cohort:
    """Like `only`, but the other clients are not even sent the model."""
    return only(cohort, chosen)._replace(size=jnp.where(chosen, cohort.size, 0))


def present(cohort: Cohort) -> jax.Array:
    """Which clients take part, [C] bool."""
    return (cohort.weight != 0) | (cohort.steps > 0)


def _wrapped(sampler: Sampler, change: Callable[[jax.Array, Cohort], Cohort]) -> Sampler:
    def sample(population: Population, key: jax.Array, t: jax.Array) -> Cohort:
        sampler_key, own_key = jax.random.split(key)
        return change(own_key, sampler(population, sampler_key, t))

    return _marks.carry(sampler, sample, "view")


def _one_by_one(sampler: Sampler, change: Callable[[jax.Array, Cohort], Cohort]) -> Sampler:
    """`_wrapped`, for a change in which no client decides about another: `privacy.epsilon` finds the sampler's rate."""
    return functools.wraps(sampler)(_wrapped(sampler, change))


def _stragglers(where: str, key: jax.Array, cohort: Cohort, fraction: float) -> tuple[Cohort, jax.Array, jax.Array]:
    """The cohort with a note of how they were drawn, its stragglers [C] bool, and a key for later draws.

    Stragglers are the different clients present with the lowest draws. A client that occurs twice counts once, so that
    it trains in the same way both times.
    """
    choice_key, work_key = jax.random.split(key)
    here = present(cohort)
    turn = per_client(jax.random.uniform)(choice_key, cohort)
    order = jnp.lexsort((cohort.ids, turn, ~here))
    ids, here = cohort.ids[order], here[order]
    first = here & jnp.concatenate([jnp.ones(1, bool), ids[1:] != ids[:-1]])
    count = jnp.sum(first)
    # A table for every count, in double precision if possible, so that halves round as in the published code.
    xp = np if _validate.is_concrete(fraction) else jnp
    staying = jnp.asarray(xp.round(xp.arange(cohort.ids.size + 1) * (1 - fraction)), jnp.int32)[count]
    late = here & (jnp.cumsum(first) <= count - staying)
    if not (_validate.is_concrete(fraction) and fraction in (0, 1)):
        why = f"{where}(...): whether a client straggles depends on how many other clients take part"
        drawn = Drawn(why, "use availability.dropout or availability.distributed_steps instead", by_sampler=True)
        cohort = cohort._replace(drawn=_sizes.kept(drawn, cohort.drawn))
    return cohort, jnp.zeros_like(late).at[order].set(late), work_key


Duration = Callable[[jax.Array, Cohort], jax.Array]
"""`(key, cohort) -> [C] float32`, seconds from start to finish of each client; 0 in an empty slot."""


@_origins.recorded
def per_step(seconds: Any) -> Duration:
    """A duration proportional to a client's local steps.

    >>> from jfed import core
    >>> population = core.Population((), jnp.array([0, 2]), jnp.array([2, 3]))
    >>> cohort = core.make_cohort(population, jnp.array([1, 0, 9]), steps=lambda size: 10 * size)
    >>> print(per_step([0.5, 0.1])(jax.random.key(0), cohort))
    [ 3. 10.  0.]
    """
    check_each("per_step", "seconds", seconds, "give the time of one local step", low=0)
    return _scaled(seconds, lambda key, cohort: cohort.steps.astype(jnp.float32))


@_origins.recorded
def exponential(mean: Any) -> Duration:
    """An exponentially distributed duration, whatever the client's work."""
    check_each("exponential", "mean", mean, "it is the mean duration, such as 1", low=0, exclude_low=True)
    return _scaled(mean, per_client(lambda key: jax.random.exponential(key, dtype=jnp.float32)))


@_origins.recorded
def half_normal(scale: Any) -> Duration:
    """A half-normal duration, `|N(0, scale^2)|`, whatever the client's work (Nguyen et al. 2022, arXiv:2106.06639).

    Its mean is `sqrt(2 / pi) * scale`.
    """
    check_each("half_normal", "scale", scale, "it scales the durations, and 1 is a good start", low=0, exclude_low=True)
    return _scaled(scale, per_client(lambda key: jnp.abs(jax.random.normal(key, dtype=jnp.float32))))


@_origins.recorded
def lognormal(median: Any, sigma: float) -> Duration:
    """A log-normal duration, `median * exp(N(0, sigma^2))`, whatever the client's work: a few clients are very slow."""
    check_each("lognormal", "median", median, "it is the median duration, such as 1", low=0, exclude_low=True)
    _validate.at_least_zero("lognormal", "sigma", sigma, "1 gives heavy-tailed durations")
    return _scaled(median, per_client(lambda key: jnp.exp(sigma * jax.random.normal(key, dtype=jnp.float32))))


@_origins.recorded
def in_turn(*durations: Duration) -> Duration:
    """The sum of durations, one after another: training, then sending.

    >>> slow_line = in_turn(per_step(0.01), lognormal(2.0, sigma=0.5))
    """
    if not durations:
        raise ValueError(
            "in_turn(): it got no arguments; give at least one duration, such as availability.exponential(1.0)."
        )

    def duration(key: jax.Array, cohort: Cohort) -> jax.Array:
        return sum(one(jax.random.fold_in(key, i), cohort) for i, one in enumerate(durations))

    return duration


def timed(algorithm: Algorithm, duration: Duration, *, by_traffic: bool = False) -> Algorithm:
    """Adds the simulated length of a round to the metrics of a synchronous method, as `"seconds"`.

    A round lasts as long as its slowest client, and 0 seconds if no client takes part. Clients dropped by the sampler
    do not prolong the round; one whose update turns out not to be finite does.

    The duration sees one step for each gradient: two for a local step of Ditto or of `local.sam`, and one for each
    batch of a further pass over the examples, as in Mime.

    A round of `algorithms.in_python` lasts as long as its exchanges, one after another.

    Durations are drawn from a stream of the round's key that no client uses. States, models and other metrics stay.

    Args:
      algorithm: the method.
      duration: the seconds of each client.
      by_traffic: whether to leave out clients that neither receive nor send, as those that a method does not
        select, unless none does.

    Returns:
      The method with that metric.

    Raises:
      ValueError: in a round, if the method's metrics already have `"seconds"`, as asynchronous ones do.
    """
    declaration = _declaration.of(algorithm)
    if declaration.in_python:
        return _timed_by_exchange(algorithm, duration)

    def round_fn(state: Tree, cohort: Cohort, key: jax.Array) -> tuple[Tree, dict]:
        state, metrics = algorithm.round(state, cohort, key)
        _validate.no_auction("timed", metrics)
        if "seconds" in metrics:
            raise ValueError(
                "timed(algorithm): the method already simulates time, and reports the metric 'seconds'. Remove "
                "`timed`, and pass the duration to the method itself, as in fedbuff(..., duration=...)."
            )
        steps = declaration.gradient_steps(cohort, key)
        if "gradients_of_each" not in metrics:
            _undeclared.check_time("timed", algorithm)
        if declaration.gradients == 1:  # a user's own round around `build(gradients=)` passes on only its metrics
            steps = steps * metrics.get("gradients_of_each", 1)
        seconds = duration(jax.random.fold_in(_keys.portable(key), _keys.STOPWATCH), cohort._replace(steps=steps))
        waits = present(cohort)
        if by_traffic and "traffic" in metrics:
            ids, up, down = metrics["traffic"][:3]
            is_contacted = (up > 0) | (down > 0)
            waits &= jnp.isin(cohort.ids, jnp.where(is_contacted, ids, -1)) | ~is_contacted.any()
        return state, metrics | {"seconds": jnp.max(jnp.where(waits, seconds, 0.0))}

    return _declaration.wrapped(algorithm, round=round_fn)


def _timed_by_exchange(algorithm: Algorithm, duration: Duration) -> Algorithm:
    declaration = _declaration.of(algorithm)

    @jax.jit
    def seconds_of(cohort: Cohort, key: jax.Array) -> jax.Array:
        working = cohort._replace(steps=declaration.gradient_steps(cohort, key))
        return jnp.where(present(cohort), duration(jax.random.fold_in(key, _keys.STOPWATCH), working), 0.0)

    def round_fn(state: Tree, cohort: Cohort, key: jax.Array) -> tuple[Tree, dict]:
        lengths: list[float] = []

        def exchange(
            cohort: Cohort, traffic: Traffic, key: jax.Array, waiting: _exchanges.Waiting
        ) -> _exchanges.Timing:
            arrivals = np.asarray(seconds_of(cohort, key), float)
            lengths.append(min(float(arrivals.max()), waiting.deadline))
            if not waiting.keeps_late and arrivals.max() > waiting.deadline:
                cohort = only(cohort, jnp.asarray(arrivals <= waiting.deadline))
            return _exchanges.Timing(cohort, arrivals, lengths[-1])

        with _exchanges.under(clock=_exchanges.Clock(exchange, wait=lengths.append)):
            state, metrics = algorithm.round(state, cohort, key)
        _validate.new_metrics("timed", metrics, "seconds")
        return state, metrics | {"seconds": np.float32(sum(lengths))}

    return _declaration.wrapped(algorithm, round=round_fn)


def _scaled(scale: Any, unit: Duration) -> Duration:
    def duration(key: jax.Array, cohort: Cohort) -> jax.Array:
        seconds = of_client(scale, cohort.ids) * unit(key, cohort)
        return jnp.where(cohort.size > 0, seconds, 0.0)

    return duration
