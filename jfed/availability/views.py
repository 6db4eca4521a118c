"""Views: populations that grow, drift, or gain clients from round to round.

The population holds all rows from the start. A view selects those that exist in round t, by other numbers in
`start` and `size`. Nothing is copied and no shape changes, so one program serves all rounds. The rows of a
client arrive in the order in which they are stored. Each argument of a view is one number for all clients, or [N].
`per_round` is in rows, counted in float32: 0.1 is one row in ten rounds.

Notation: N clients in the population.
"""

import functools
from collections.abc import Callable
from typing import Any

import jax
import jax.numpy as jnp
import numpy as np

from jfed._base import _marks, _origins
from jfed.availability.conditions import check_each
from jfed.core import Cohort, Population, Sampler

View = Callable[[Population, jax.Array], Population]
"""`(population, t) -> population`, with the rows that exist in round t."""


@_origins.recorded
def over_time(sampler: Sampler, view: View) -> Sampler:
    """Applies a view before a sampler, so that it samples from the population of round t.

    Sizes, and with them weights, steps and the probabilities of `sampling.by_size`, count the rows of that round.
    Views combine: `over_time(over_time(sampler, arriving(...)), growing(...))`. The sampler gets the whole key.

    >>> from jfed import core, sampling
    >>> population = core.Population((), jnp.array([0, 9]), jnp.array([9, 3]))
    >>> sample = over_time(sampling.full(steps=lambda size: size), growing(1, 2))
    >>> for t in range(3):
    ...     print(sample(population, jax.random.key(0), t).size)
    [1 1]
    [3 3]
    [5 3]
    """

    @functools.wraps(sampler)  # keeps its rate, for `privacy.epsilon`
    def sample(population: Population, key: jax.Array, t: jax.Array) -> Cohort:
        return sampler(view(population, jnp.asarray(t, jnp.int32)), key, t)

    inner = _marks.of(sampler).view or (lambda population, t: population)
    return _marks.add(sample, view=lambda population, t: inner(view(population, t), t))


@_origins.recorded
def growing(first: Any, per_round: Any) -> View:
    """Growing data: a client has `min(size, first + floor(per_round * t))` of its rows in round t.

    >>> print(growing(0, 0.5)(Population((), jnp.array([0]), jnp.array([9])), 5).size)
    [2]
    """
    check_each(
        "growing",
        "first",
        first,
        "it is the number of examples that a client has in the first round",
        low=0,
        whole=True,
    )
    check_each(
        "growing", "per_round", per_round, "it is the number of examples that a client gains in each round", low=0
    )

    def view(population: Population, t: jax.Array) -> Population:
        old = jnp.minimum(population.size, _of_all("growing", "first", first, population))
        come = _come("growing", per_round, population, t)
        return population._replace(size=old + jnp.minimum(population.size - old, come))

    return view


@_origins.recorded
def sliding(window: Any, per_round: Any) -> View:
    """Sliding window: a client has a window of its rows that moves on, which is drift if rows are stored in order.

    In round t it has the rows `o + [0, min(size, window))`, `o = min(floor(per_round * t), size - window)`, so the
    window stops at the client's last rows.

    >>> seen = sliding(4, 3)(Population(jnp.zeros(12), jnp.array([0, 9]), jnp.array([9, 3])), 1)
    >>> print(seen.start, seen.size)
    [3 9] [4 3]
    """
    check_each(
        "sliding", "window", window, "it is the number of examples that a client has at a time", low=1, whole=True
    )
    check_each(
        "sliding", "per_round", per_round, "it is the number of examples by which the window moves in each round", low=0
    )

    def view(population: Population, t: jax.Array) -> Population:
        seen = jnp.minimum(population.size, _of_all("sliding", "window", window, population))
        offset = jnp.minimum(population.size - seen, _come("sliding", per_round, population, t))
        return population._replace(start=population.start + offset, size=seen)

    return view


@_origins.recorded
def arriving(joined: Any) -> View:
    """Arriving clients: client i joins in round `joined[i]`; before, it has no rows, and a slot that draws it is empty.

    `available` draws only clients that have joined; the other samplers may draw others, and the round is then
    smaller. `joined` holds whole numbers of at least 0.

    >>> print(arriving([0, 5])(Population((), jnp.array([0, 9]), jnp.array([9, 3])), 4).size)
    [9 0]
    """
    check_each(
        "arriving", "joined", joined, "it is the round in which a client joins, counted from 0", low=0, whole=True
    )

    def view(population: Population, t: jax.Array) -> Population:
        present = t >= _of_all("arriving", "joined", joined, population)
        return population._replace(size=jnp.where(present, population.size, 0))

    return view


def _of_all(where: str, name: str, value: Any, population: Population, dtype: Any = None) -> jax.Array:
    """An argument of a view as an array, [] or [N]."""
    if np.shape(value) not in ((), population.size.shape):
        raise ValueError(
            f"{where}({name} of shape {np.shape(value)}): the population has {len(population.size)} clients. Give one "
            "number for each client, or a single number for all."
        )
    return jnp.asarray(value, dtype)


def _come(where: str, per_round: Any, population: Population, t: jax.Array) -> jax.Array:
    """Rows that have arrived by round t, int32 [] or [N]; at most 2^30."""
    rate = _of_all(where, "per_round", per_round, population, jnp.float32)
    return jnp.minimum(jnp.floor(rate * jnp.asarray(t, jnp.float32)), 2.0**30).astype(jnp.int32)
