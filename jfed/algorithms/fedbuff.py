"""FedBuff: buffered asynchronous aggregation (Nguyen et al. 2022, arXiv:2106.06639, Algorithm 1).

A fixed number of clients trains at any moment. The server steps when a few of them have finished; an update counts
less, the more steps the server has made since its client started.

Time is simulated, inside the compiled program: a round is one step of the server. Another client of the round's cohort,
in random order, takes a place as soon as it is free. Clients start and finish by the clock alone, whatever they learn,
so an event queue finds all events of a round first. All clients that start in the round are then trained, from one
model, by any client map, and their messages are kept until they are due.

Notation: M places for clients in flight (concurrency), K messages a step (buffer), C clients in a cohort.
"""

import dataclasses
from collections.abc import Callable
from typing import Any, NamedTuple

import jax
import jax.numpy as jnp
import optax

from jfed import availability, declare, messages, tree
from jfed._base import _marks, _validate
from jfed._distributed import _varying
from jfed._training import _clock, _declaration, _keys, _optimizer
from jfed._training._summands import protection_of
from jfed.algorithms._round.buffered import Buffered, Returns, Schedule
from jfed.algorithms._round.encoded import uplink_for
from jfed.algorithms._work import specialised
from jfed.algorithms.federated import FederatedState
from jfed.availability import Duration
from jfed.availability.stragglers import only, present
from jfed.core import Algorithm, ClientWork, Cohort, Summation, Tree


class Places(NamedTuple):
    """The clients in flight."""

    due: jax.Array  # [M] float32, seconds from now until the client finishes; of a free place, since when it is free
    taken: jax.Array  # [M] bool
    turn: jax.Array  # [M] int32, order of starting; settles ties
    left: jax.Array  # [M] int32, steps of the server before the client started


class _Events(NamedTuple):
    """The events before the next step of the server."""

    places: Places  # after the events
    returns: Returns
    awaited: jax.Array  # [] bool, whether the server waited for the returns: not while places are being filled
    elapsed: jax.Array  # [] float32, seconds
    gone: jax.Array  # [] int32, clients that started
    out: jax.Array  # [C] bool, whether a client of the cohort starts
    place: jax.Array  # [C] int32, the place a client of the cohort is in at the end; M for none


class AsynchronousState(NamedTuple):
    """State between two steps of the server."""

    model: FederatedState  # the aggregator's state holds the messages in flight
    places: Places
    turn: jax.Array  # [] int32, clients started so far
    steps: jax.Array  # [] int32, steps of the server


EXPONENTIAL = declare.Derived(lambda: availability.exponential(1.0), "exponential")
"""The usual `duration` of an asynchronous method."""


def _warn_if_synchronous(concurrency: int, buffer: int, cohort: int | None, num_clients: int) -> None:
    """Warns if the places are full just when the cohort is used up, and the server then waits for all of them."""
    if buffer == concurrency and concurrency % (cohort or num_clients) == 0:
        messages.warn(
            messages.DoubtfulTraining,
            f"fedbuff(concurrency={concurrency}, buffer={buffer}): with {cohort or num_clients} clients in a round, "
            "the server waits for all running clients and no update is ever stale, so this is FedAvg",
            f"Write fedbuff:concurrency={2 * buffer} to make it asynchronous",
        )


@declare.method(
    "FedBuff",
    paper="Nguyen et al. 2022, arXiv:2106.06639",
    usual={"concurrency": 10, "buffer": 10, "duration": EXPONENTIAL},
    check=_warn_if_synchronous,
)
def fedbuff(
    work: ClientWork,
    *,
    concurrency: int,
    buffer: int,
    duration: Duration,
    server: optax.GradientTransformation | None = None,
    staleness: Callable[[jax.Array], jax.Array] = lambda age: 1.0 / jnp.sqrt(1.0 + age),
    **options,
) -> Algorithm:
    """FedBuff: the server averages every K updates that arrive, each scaled by its staleness.

    The mean is by the cohort's weights; the paper weighs clients alike: `sampling.equally_weighted`.

    With `concurrency = buffer` = the cohort's size and equal durations it is FedAvg. A run begins by filling the M
    places: until a round's cohort fills them, its clients start and the server does not step. Later, a
    cohort of 2 K fills every place as it becomes free; clients without a free place do not start, and with
    fewer clients places stay free until a later round fills all of them. A client may be sampled while it is
    in flight. A round in which no client reports changes nothing, the clock included.

    Metrics are those of `federated` over the clients that start, and `"seconds"`, simulated, since the
    previous step; `"staleness"`, the mean of the K.

    Args:
      work: usually `local.sgd(...)`.
      concurrency: M.
      buffer: K, at most M; the paper uses 10.
      duration: seconds each client takes.
      server: the server optimizer; by default `optax.sgd(1.0)`.
      staleness: weight of a change whose model is so many of the server's steps old.
      **options: `uplink`, `client_map` and `num_clients` of `federated`, and `privacy.secure_aggregation` as
        `summed_as`. A client then scales its update by its staleness before it masks it.
    """
    return asynchronous("fedbuff", work, concurrency, buffer, duration, server, staleness, options)


def _statistics_by_value(params: Tree, change: Tree) -> Tree:
    """For running statistics alone, turns a change of `params` into the value it leads to, and such a value back.

    Scaled changes of old models can make a variance negative; a mean of values cannot.
    """
    return tree.with_running(change, jax.tree.map(jnp.subtract, params, change))


def asynchronous(
    where: str,
    work: ClientWork,
    concurrency: int,
    buffer: int,
    duration: Duration,
    server: optax.GradientTransformation | None,
    staleness: Callable[[jax.Array], jax.Array],
    options: dict[str, Any],
    kept: Callable[[Tree, Tree], Tree] = _statistics_by_value,
    recalled: Callable[[Tree, Tree], Tree] = _statistics_by_value,
) -> Algorithm:
    """Builds an asynchronous method whose server steps after every `buffer` messages.

    `kept` makes of the model a change was made on, and of that change, what is kept of it; `recalled`, of the
    model of today and of what was kept, a change again.
    """
    _validate.at_least_one(where, "concurrency", concurrency, "100 is usual")
    _validate.at_least_one(where, "buffer", buffer, "10 is usual")
    if buffer > concurrency:
        raise ValueError(
            f"{where}(buffer={buffer}): no more than concurrency={concurrency} clients train at once, and the buffer "
            "must not be larger. Lower buffer, or raise concurrency."
        )

    secure = _secure_sum(where, buffer, options)
    if secure is not None:
        options = {name: value for name, value in options.items() if name != "summed_as"}
        if options.get("uplink") is not None:
            options["uplink"] = uplink_for(secure, _optimizer.transform_of(where, "uplink", options["uplink"]))
    inner = specialised(
        where,
        work,
        options,
        server=server,
        aggregator=Buffered(concurrency, buffer, staleness, kept, recalled, secure),
        summed_as=None,  # messages wait one by one until they are due
        normalise_by=None,
    )

    def init_fn(params: Tree) -> AsynchronousState:
        zero, zeros = jnp.zeros((), jnp.int32), jnp.zeros(concurrency, jnp.int32)
        free = Places(jnp.zeros(concurrency), jnp.zeros(concurrency, bool), zeros, zeros)
        return _optimizer.unshared(AsynchronousState(inner.init(params), free, zero, zero))

    @_varying.on_any_types
    def round_fn(state: AsynchronousState, cohort: Cohort, key: jax.Array) -> tuple[AsynchronousState, dict]:
        timed = cohort.state if isinstance(cohort.state, _clock.Timed) else None
        cohort = cohort if timed is None else cohort._replace(state=timed.state)

        def seconds(draw: jax.Array, cohort: Cohort) -> jax.Array:
            if timed is None:
                return duration(draw, cohort._replace(steps=_declaration.of(inner).gradient_steps(cohort, key)))
            return jnp.zeros(cohort.ids.shape) if timed.seconds is None else timed.seconds

        now = _events(state, cohort, key, seconds, buffer, loses=timed is not None)
        if timed is not None and timed.seconds is None:
            now = now._replace(out=present(cohort))
        starting = only(cohort, now.out)._replace(size=jnp.where(now.out, cohort.size, 0))
        if timed is not None:  # lost clients need not train
            starting = only(starting, starting.weight != 0)
        happens = None if timed is None else jnp.any(now.out)
        scheduled = state.model.aggregator | {"schedule": Schedule(now.returns, now.awaited, now.place, happens)}
        model, metrics = inner.round(state.model._replace(aggregator=scheduled), starting, key)
        happened = metrics["reports"] > 0 if happens is None else happens
        if timed is not None:
            metrics["started"] = now.out
        after = AsynchronousState(model, now.places, state.turn + now.gone, state.steps + metrics.pop("has_stepped"))
        after = tree.select(happened, after, state._replace(model=model))
        return after, metrics | {
            "seconds": jnp.where(happened, now.elapsed, 0.0),
            "staleness": jnp.where(now.awaited & happened, jnp.mean(now.returns.staleness), 0.0),
        }

    method = inner._replace(init=init_fn, round=round_fn, params=lambda state: inner.params(state.model))
    declaration = _declaration.of(inner)
    parts = declaration.parts._replace(summed_as=secure)
    return _declaration.marked(method, dataclasses.replace(declaration, is_asynchronous=True, parts=parts))


def _secure_sum(where: str, buffer: int, options: dict[str, Any]) -> Summation | None:
    """The secure sum among the options of an asynchronous method, if there is one; any other summation is refused."""
    summed_as = options.get("summed_as")
    protection = protection_of(summed_as)
    if protection.scale is not None:
        raise ValueError(
            f"{where}: the server adds updates in the order of their arrival, so one buffer may contain two updates of "
            "the same client, which DP noise on the sum does not cover. Use a synchronous method, such as fedavg."
        )
    if not protection.fewest:
        return None
    if _marks.of(options.get("client_map")).nodes is not None:
        raise ValueError(
            f"{where}(summed_as=...): deployed nodes would send their updates without masks, so the server would see "
            "each of them. For secure aggregation deploy a synchronous method, such as fedavg, or leave out summed_as."
        )
    if protection.fewest > buffer:
        prefix = where if where == "fedasync" else f"{where}(buffer={buffer})"  # FedAsync has no such argument
        raise ValueError(
            f"{prefix}: the secure sum needs at least {protection.fewest} updates, but each server step uses only "
            f"{buffer}, so all updates would be discarded. Use fedbuff with buffer={protection.fewest} and a "
            "concurrency above that, or turn the secure sum off with secure_sum=none."
        )
    return summed_as


def _events(
    state: AsynchronousState, cohort: Cohort, key: jax.Array, duration: Duration, buffer: int, *, loses: bool
) -> _Events:
    """Lets time pass until `buffer` clients have finished; if it `loses` any, those without a weight do not count."""
    places, turn, steps = state.places, state.turn, state.steps
    count, concurrency = cohort.ids.shape[0], places.due.shape[0]
    clock = jax.random.fold_in(_keys.portable(key), _keys.CLOCK)
    here = present(cohort)
    available = jnp.sum(here, dtype=jnp.int32)
    chance = _keys.of_each(jax.random.uniform, clock, cohort.ids)
    queue = jnp.argsort(jnp.where(here, chance, 2.0)).astype(jnp.int32)  # in random order; empty slots last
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

    def is_open(search):
        (now, _, gone), _, _, returned = search
        return (returned < buffer) & (jnp.any(now.taken) | (gone < available))

    def next_return(search):
        loop, returns, _, returned = search
        # These became free without a step of the server since, so clients that take them have the current model.
        _, soonest = _clock.next_to_finish(loop[0].due, loop[0].taken)
        now, row, gone = fill(loop, ~loop[0].taken & (loop[0].due < soonest))
        place, _ = _clock.next_to_finish(now.due, now.taken, now.turn)
        event = Returns(place, row[place], (steps - now.left[place]).astype(float), jnp.asarray(True))
        weight = jnp.where(row[place] >= 0, cohort.weight[row[place]], state.model.aggregator["weights"][place])
        counts = weight != 0 if loses else True
        returns = tree.put(returns, jnp.where(counts, returned, buffer), event)
        return (
            (now._replace(taken=now.taken.at[place].set(False)), row, gone),
            returns,
            now.due[place],
            returned + counts,
        )

    no_row = jnp.full(concurrency, -1, jnp.int32)  # [M], the row in the cohort of those that start this round
    # A place that stayed free for want of clients is taken now, not when it became free.
    places = places._replace(due=jnp.where(places.taken, places.due, 0.0))
    ready = fill((places, no_row, jnp.zeros((), jnp.int32)), ~places.taken)
    awaited = jnp.all(ready[0].taken)
    nothing = Returns(*jnp.zeros((2, buffer), jnp.int32), jnp.zeros(buffer), jnp.zeros(buffer, bool))
    loop, returns, last, _ = jax.lax.while_loop(is_open, next_return, (ready, nothing, jnp.zeros(()), jnp.int32(0)))
    places, row, gone = tree.select(awaited, loop, ready)
    elapsed = jnp.where(awaited, last, 0.0)
    in_flight = jnp.where(places.taken & (row >= 0), row, count)
    nowhere = jnp.full(count, concurrency, jnp.int32)
    return _Events(
        places=places._replace(due=places.due - elapsed),
        returns=returns,
        awaited=awaited,
        elapsed=elapsed,
        gone=gone,
        out=jnp.zeros(count, bool).at[queue].set(jnp.arange(count) < gone),
        place=nowhere.at[in_flight].set(jnp.arange(concurrency, dtype=jnp.int32), mode="drop"),
    )
