"""The event queue of asynchronous federated methods: which clients start and finish, and when, in simulated time.

Another client of the round's cohort, in random order, takes a place as soon as it is free. Clients start and finish by
the clock alone, whatever they learn, so all events of a round are known before any client that starts in it is
trained.

Notation: M places for clients that train concurrently, K messages until the server steps, C clients in a cohort.
"""

from typing import NamedTuple

import jax
import jax.numpy as jnp

from jfed import _clock, _keys, tree
from jfed.availability import Duration, stragglers
from jfed.core import Cohort


class Places(NamedTuple):
    """The clients in flight."""

    due: jax.Array  # [M] float32, seconds from now until the client finishes; of a free place, since when it is free
    taken: jax.Array  # [M] bool
    turn: jax.Array  # [M] int32, order of starting; settles ties
    left: jax.Array  # [M] int32, steps of the server before the client started


class Returns(NamedTuple):
    """The clients that finish before the next step of the server, in order."""

    place: jax.Array  # [K] int32
    row: jax.Array  # [K] int32, in this round's cohort; -1 for those that started in an earlier round
    staleness: jax.Array  # [K] float32, steps of the server since they started


class Events(NamedTuple):
    """The events before the next step of the server."""

    places: Places  # after the events
    returns: Returns
    awaited: jax.Array  # [] bool, whether the server waited for the returns: not while places are being filled
    elapsed: jax.Array  # [] float32, seconds
    gone: jax.Array  # [] int32, clients that started
    out: jax.Array  # [C] bool, whether a client of the cohort starts
    place: jax.Array  # [C] int32, the place a client of the cohort is in at the end; M for none


def no_places(concurrency: int) -> Places:
    """Free places."""
    zeros = jnp.zeros(concurrency, jnp.int32)
    return Places(jnp.zeros(concurrency), jnp.zeros(concurrency, bool), zeros, zeros)


def events(
    places: Places, cohort: Cohort, key: jax.Array, duration: Duration, buffer: int, turn: jax.Array, steps: jax.Array
) -> Events:
    """Lets time pass until `buffer` clients have finished; so far `turn` have started, and the server took `steps`."""
    count, concurrency = cohort.ids.shape[0], places.due.shape[0]
    clock = jax.random.fold_in(_keys.portable(key), _keys.CLOCK)
    present = stragglers.present(cohort)
    available = jnp.sum(present, dtype=jnp.int32)
    chance = _keys.of_each(jax.random.uniform, clock, cohort.ids)
    queue = jnp.argsort(jnp.where(present, chance, 2.0)).astype(jnp.int32)  # in random order; empty slots last
    away = duration(jax.random.fold_in(clock, 2**31 - 1), cohort)
    away = jnp.where(away > 0, away, 0.0)

    def fill(loop, free):
        """The next of the cohort take the free places, from when those fell free."""
        now, row, gone = loop
        rank = gone + jnp.cumsum(free, dtype=jnp.int32) - 1
        free &= rank < available
        client = queue[jnp.minimum(rank, count - 1)]
        now = Places(
            due=jnp.where(free, now.due + away[client], now.due),
            taken=now.taken | free,
            turn=jnp.where(free, turn + rank, now.turn),
            left=jnp.where(free, steps, now.left),
        )
        return now, jnp.where(free, client, row), gone + jnp.sum(free, dtype=jnp.int32)

    def next_return(loop, _):
        # These became free without a step of the server since, so clients that take them have the current model.
        _, soonest = _clock.next_to_finish(loop[0].due, loop[0].taken)
        now, row, gone = fill(loop, ~loop[0].taken & (loop[0].due < soonest))
        place, _ = _clock.next_to_finish(now.due, now.taken, now.turn)
        event = Returns(place, row[place], (steps - now.left[place]).astype(float))
        return (now._replace(taken=now.taken.at[place].set(False)), row, gone), (event, now.due[place])

    no_row = jnp.full(concurrency, -1, jnp.int32)  # [M], the row in the cohort of those that start this round
    # A place that stayed free for want of clients is taken now, not when it became free.
    places = places._replace(due=jnp.where(places.taken, places.due, 0.0))
    ready = fill((places, no_row, jnp.zeros((), jnp.int32)), ~places.taken)
    awaited = jnp.all(ready[0].taken)
    loop, (returns, times) = jax.lax.scan(next_return, ready, length=buffer)
    places, row, gone = tree.select(awaited, loop, ready)
    elapsed = jnp.where(awaited, times[-1], 0.0)
    here = jnp.where(places.taken & (row >= 0), row, count)
    nowhere = jnp.full(count, concurrency, jnp.int32)
    return Events(
        places=places._replace(due=places.due - elapsed),
        returns=returns,
        awaited=awaited,
        elapsed=elapsed,
        gone=gone,
        out=jnp.zeros(count, bool).at[queue].set(jnp.arange(count) < gone),
        place=nowhere.at[here].set(jnp.arange(concurrency, dtype=jnp.int32), mode="drop"),
    )
