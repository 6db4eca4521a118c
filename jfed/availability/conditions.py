"""Devices that can train only at certain times, such as while charging and on WiFi.

A condition is a function `(key, ids [K], t) -> [K] bool` that tells which clients are available in round t.
Habits of a client, such as its hours, depend on its id or on an array [N]; chance depends on the key, and is
new in each round. `available` samples from the clients available. Days and time zones make the clients of a
round similar, which biases training (Eichner et al. 2019, arXiv:1904.10120); to study that, choose phases that
depend on the data.

Notation: N clients in the population, K ids, C clients in a cohort.
"""

from collections.abc import Callable
from typing import Any

import jax
import jax.numpy as jnp
import numpy as np

from jfed._base import _origins, _sizes, _validate
from jfed._training import _keys
from jfed.core import Cohort, Drawn, Population, Sampler, make_cohort

Condition = Callable[[jax.Array, jax.Array, jax.Array], jax.Array]
"""`(key, ids [K], t) -> [K] bool`, whether each client is available in round t."""

_GOLDEN = np.uint32(0x9E3779B9)  # 2**32 over the golden ratio


@_origins.recorded
def available(cohort_size: int, is_available: Condition, *, steps: Callable[[jax.Array], jax.Array]) -> Sampler:
    """Samples C different clients uniformly among those available; if there are fewer, the other slots are empty.

    A client without examples is not available. If no client is available in a round, none reports. `steps` is
    usually `work.steps`.

    >>> from jfed import core
    >>> population = core.Population((), jnp.arange(10), jnp.ones(10, int))
    >>> charging_on_wifi = all_of(periodic(24, 0.4, phase=[0] * 5 + [12] * 5), bernoulli(0.8))
    >>> sample = jax.jit(available(3, charging_on_wifi, steps=lambda size: size))
    >>> by_day, by_night = (sample(population, jax.random.key(0), t).ids for t in (0, 12))
    >>> bool(jnp.all(by_day < 5)), bool(jnp.all(by_night >= 5))
    (True, True)
    """
    _validate.at_least_one("available", "cohort_size", cohort_size, "a good start is a tenth of the clients")

    def sample(population: Population, key: jax.Array, t: jax.Array) -> Cohort:
        n = population.size.shape[0]
        if cohort_size > n:
            raise ValueError(
                f"available(cohort_size={cohort_size}): the population has {n} clients. Use a cohort_size of at most "
                f"{n}."
            )
        choice_key, condition_key = jax.random.split(key)
        ready = is_available(condition_key, jnp.arange(n, dtype=jnp.int32), t)
        if jnp.shape(ready) != (n,) or ready.dtype != bool:
            raise ValueError(
                f"available(is_available): it returned an array of shape {jnp.shape(ready)} and dtype "
                f"{getattr(ready, 'dtype', type(ready).__name__)} for {n} clients. Return a boolean array of shape "
                f"({n},), with one entry for each client."
            )
        ready &= population.size > 0
        # The lowest draws are a uniform choice.
        lowest, ids = jax.lax.top_k(jnp.where(ready, -jax.random.uniform(choice_key, (n,)), -2.0), cohort_size)
        cohort = make_cohort(population, jnp.where(lowest > -2.0, ids, n), steps=steps)
        why = "available(...): when one client has no examples, another is sampled in its place"
        drawn = Drawn(
            why, "use availability.dropout(sampling.poisson(...), rate) as the sampler instead", by_sampler=True
        )
        return cohort._replace(drawn=_sizes.kept(drawn, cohort.drawn))

    return sample


@_origins.recorded
def bernoulli(probability: Any) -> Condition:
    """Each client is available with its own probability, drawn in every round.

    `probability` is one for all clients, or [N].

    >>> print(bernoulli([0.0, 1.0])(jax.random.key(0), jnp.arange(2), 0))
    [False  True]
    """
    check_each("bernoulli", "probability", probability, "1 means that a client is always available", low=0, high=1)

    def condition(key: jax.Array, ids: jax.Array, t: jax.Array) -> jax.Array:
        return _uniform(key, ids) < _of_each("bernoulli", "probability", probability, ids)

    return condition


@_origins.recorded
def periodic(period: int, share: Any, *, phase: Any = None) -> Condition:
    """Each client is available at fixed hours of every period, for a share of it.

    Client i is available in round t if `(t + phase_i) mod period < share_i * period`. `period` is in rounds, such as
    those of a day. `share`, in [0, 1], and `phase` are one number for all clients or [N].

    `phase` is the whole number of rounds, at least 0, that a client's day is ahead. By default phases are spread over
    the period by the golden ratio, so that at all times about the same share of clients is available, also among
    clients with consecutive ids.

    >>> print(periodic(4, 0.5, phase=[0, 1])(jax.random.key(0), jnp.arange(2), 1))
    [ True False]
    """
    hour = _hour("periodic", period, phase)
    check_each(
        "periodic",
        "share",
        share,
        "it is the fraction of the period in which a client is available, such as 0.3",
        low=0,
        high=1,
    )

    def condition(key: jax.Array, ids: jax.Array, t: jax.Array) -> jax.Array:
        # 0.6 of 25 hours are 15, though a float32 product is more.
        return hour(ids, t) < _of_each("periodic", "share", share, ids) * period - 1e-4

    return condition


@_origins.recorded
def diurnal(period: int, *, low: Any, high: Any, phase: Any = None) -> Condition:
    """Each client is available with a probability that varies between `low` and `high` over each period.

    It is `low + (high - low) (1 + cos(2 pi (t + phase_i) / period)) / 2`, drawn anew in each round.

    `low` and `high` are in [0, 1], one number for all clients or [N]. `period` and `phase` are those of `periodic`;
    `phase=0` puts all clients into one time zone.

    >>> noon = diurnal(24, low=0.0, high=1.0, phase=[0, 12])
    >>> print(noon(jax.random.key(0), jnp.arange(2), 24))
    [ True False]
    """
    hour = _hour("diurnal", period, phase)
    check_each(
        "diurnal", "low", low, "it is the probability of being available at the worst time of the period", low=0, high=1
    )
    check_each(
        "diurnal",
        "high",
        high,
        "it is the probability of being available at the best time of the period",
        low=0,
        high=1,
    )

    def condition(key: jax.Array, ids: jax.Array, t: jax.Array) -> jax.Array:
        angle = 2 * np.pi / period * hour(ids, t)
        lowest, highest = _of_each("diurnal", "low", low, ids), _of_each("diurnal", "high", high, ids)
        return _uniform(key, ids) < lowest + (highest - lowest) * (1 + jnp.cos(angle)) / 2

    return condition


@_origins.recorded
def all_of(*conditions: Condition) -> Condition:
    """Clients are available if all conditions hold, drawn independently: charging, and on WiFi."""
    if not conditions:
        raise ValueError(
            "all_of(): it got no arguments; give at least one condition, such as availability.bernoulli(0.5)."
        )

    def condition(key: jax.Array, ids: jax.Array, t: jax.Array) -> jax.Array:
        holds = [one(jax.random.fold_in(key, i), ids, t) for i, one in enumerate(conditions)]
        return jnp.all(jnp.stack(holds), 0)

    return condition


def _uniform(key: jax.Array, ids: jax.Array) -> jax.Array:
    return _keys.of_each(lambda own: jax.random.uniform(own, dtype=jnp.float32), key, ids)


def _hour(where: str, period: int, phase: Any) -> Callable[[jax.Array, jax.Array], jax.Array]:
    """`(ids, t) -> [K]` float32 in [0, period), the rounds since each client's day began."""
    _validate.at_least_one(
        where, "period", period, "it is counted in rounds, such as 24 for a day with one round per hour"
    )
    if phase is not None:
        check_each(where, "phase", phase, "leave it out to spread clients over the period", low=0, whole=True)

    def hour(ids: jax.Array, t: jax.Array) -> jax.Array:
        if phase is None:
            ahead = jnp.floor((ids.astype(jnp.uint32) * _GOLDEN).astype(jnp.float32) / 2.0**32 * period)
        else:
            ahead = jnp.broadcast_to(_of_each(where, "phase", phase, ids), ids.shape)
        return (jnp.asarray(t, jnp.int32) % period + ahead) % period

    return hour


def _of_each(where: str, name: str, value: Any, ids: jax.Array) -> jax.Array:
    """The values of clients; a `ValueError` if there are more clients than values."""
    if np.ndim(value) and np.shape(value)[0] < ids.shape[0]:
        raise ValueError(
            f"{where}({name} of shape {np.shape(value)}): there are {ids.shape[0]} clients. Give one number for each "
            "client, or a single number for all."
        )
    return of_client(value, ids)


def check_each(
    where: str,
    name: str,
    value: Any,
    cure: str,
    *,
    low: float,
    high: float = np.inf,
    exclude_low: bool = False,
    whole: bool = False,
) -> None:
    """Raises a `ValueError` unless `value`, a scalar or [N], is traced or finite and within its bounds everywhere."""
    if not _validate.is_concrete(value):
        return
    array = np.asarray(value)
    numbers = array.dtype.kind in ("iu" if whole else "iuf") and array.ndim <= 1 and array.size
    if numbers and np.all(np.isfinite(array)) and np.all(array <= high):
        if np.all(array > low if exclude_low else array >= low):
            return
    kind = "whole number" if whole else "finite number"
    bound = f"above {low:g}" if exclude_low else f"of at least {low:g}"
    if np.isfinite(high):
        bound = f"in [{low:g}, {high:g}]"
    shown = value if array.ndim == 0 else f"{array.dtype}{list(array.shape)}"
    raise ValueError(
        f"{where}({name}={shown}): {name} must be a {kind} {bound}, or one for each client in an array; {cure}."
    )


def of_client(value: Any, ids: jax.Array) -> jax.Array:
    """The values of the clients `ids` [K], float32 [] or [K], from a scalar or [N]; NaN for ids of N and above.

    >>> print(of_client(2.0, jnp.arange(3)), of_client([1.0, 5.0], jnp.array([1, 0, 2])))
    2.0 [ 5.  1. nan]
    """
    value = jnp.asarray(value, jnp.float32)
    return value if value.ndim == 0 else jnp.take(value, ids, mode="fill", fill_value=jnp.nan)
