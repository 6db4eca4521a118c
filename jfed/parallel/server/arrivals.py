"""Order and times of gradients at a parameter server: simulated from workers' speeds, or recorded.

Arrivals do not depend on the training, so they are data: `simulated` draws them, with a queue of events inside the
compiled program; `recorded` replays a `Trace` of a simulation or of real processes (`parameter_server`).

Source: bounded staleness, Ho et al. 2013, "More effective distributed ML via a stale synchronous parallel parameter
server" (NeurIPS).

Notation: n workers, T gradients.
"""

from collections.abc import Callable
from typing import NamedTuple

import jax
import jax.numpy as jnp
import numpy as np

from jfed import tree
from jfed._base import _validate
from jfed._programs import _nan
from jfed._training import _clock, _keys
from jfed.availability import Duration
from jfed.core import Cohort, Tree
from jfed.parallel.server import _server


class Event(NamedTuple):
    """The arrival of one gradient."""

    worker: jax.Array  # [] int32, the sender
    fetched: jax.Array  # [n] bool, workers that fetch the model right after
    seconds: jax.Array  # [] float32, since the previous event


class Trace(NamedTuple):
    """All arrivals of a run: the fields of `Event`, and of a run's metrics, with a leading axis.

    Attributes:
      worker: [T] int32, the `worker` of each `Event`.
      fetched: [T, n] bool, its `fetched`.
      seconds: [T] float32, its `seconds`.
    """

    worker: jax.Array
    fetched: jax.Array
    seconds: jax.Array


class Arrivals(NamedTuple):
    """Functions that produce the arrivals of a run, event by event.

    Attributes:
      init: (workers) -> queue.
      next: (queue, sent [n], seed, t) -> (queue, Event); sent: gradients of each worker before this event.
    """

    init: Callable
    next: Callable


class _Queue(NamedTuple):
    due: jax.Array  # [n] float32, seconds from now until the arrival; infinite while a worker waits
    order: jax.Array  # [n] int32, of fetching; settles ties
    waits: jax.Array  # [n] bool


def simulated(duration: Duration, bound: int | None = None) -> Arrivals:
    """Simulates arrivals of workers with random speeds, by an event queue on a simulated clock.

    With a bound, this is stale synchronous parallel: a worker that has sent more than `bound` gradients more than the
    slowest one waits before it fetches. 0 is lockstep. No worker is ever more than `bound + 1` gradients ahead.

    The duration of a worker's i-th gradient does not depend on the order of arrival: with one key, methods with
    different bounds see the same speeds.

    `bound` is s, or None for no bound. `duration` (`jfed.availability`) gives the seconds from a worker's fetch to the
    arrival of its gradient. It is called with a cohort whose ids are the workers' numbers, with one step and one
    example each. Negative values count as 0, and NaN as infinite: the worker never arrives. Once no worker arrives,
    `seconds` are infinite and the model is NaN.

    >>> from jfed import availability
    >>> slow_and_fast = availability.per_step([1.0, 0.25])
    >>> print(trace(simulated(slow_and_fast), workers=2, key=jax.random.key(0), length=6).worker)
    [1 1 1 0 1 1]
    >>> print(trace(simulated(slow_and_fast, bound=1), workers=2, key=jax.random.key(0), length=6).worker)
    [1 1 0 1 0 1]
    """
    if not callable(duration):
        raise ValueError(
            f"simulated(duration={duration!r}): it must be a function (key, cohort) that returns the seconds that each "
            "worker needs. Give one such as jfed.availability.lognormal(1.0, sigma=0.5)."
        )
    _server.check_bound("simulated", bound)

    def durations(sent: jax.Array, seed: jax.Array) -> jax.Array:
        """Durations of each worker's next gradient, [n] float32, after `sent` gradients of each."""
        clock = jax.random.fold_in(_keys.portable(jax.random.key(seed)), _keys.CLOCK)

        def of_one(worker, count):
            one = jnp.ones(1, jnp.int32)
            alone = Cohort(worker[None], jnp.zeros(1, jnp.int32), one, one, jnp.ones(1))
            return duration(jax.random.fold_in(clock, count), alone)[0]

        return jax.vmap(of_one)(jnp.arange(sent.shape[0], dtype=jnp.int32), sent).astype(jnp.float32)

    def init_fn(workers: int) -> _Queue:
        first = durations(jnp.zeros(workers, jnp.int32), jnp.zeros((), jnp.uint32))
        if _validate.is_concrete(first) and not np.all(np.isfinite(first)):
            raise ValueError(
                f"simulated(duration): the function returned {np.asarray(first)} seconds for the {workers} workers, "
                "and some of these are not finite. Let it return a finite number of seconds for every worker."
            )
        nothing = jnp.zeros(workers, jnp.int32)
        return _Queue(jnp.zeros(workers), nothing, nothing.astype(bool))

    def next_fn(queue: _Queue, sent: jax.Array, seed: jax.Array, t: jax.Array) -> tuple[_Queue, Event]:
        def away(sent):
            seconds = durations(sent, seed)
            return jnp.where(jnp.isnan(seconds), jnp.inf, jnp.maximum(seconds, 0.0))

        due = jnp.where(t == 0, away(sent), queue.due)
        worker, elapsed = _clock.next_to_finish(due, ~queue.waits, queue.order)
        sent = sent.at[worker].add(1)
        waits = queue.waits.at[worker].set(True)
        fetched = waits if bound is None else waits & (sent - jnp.min(sent) <= bound)
        waits &= ~fetched
        never = waits | jnp.isinf(due)
        due = jnp.where(fetched, away(sent), jnp.where(never, jnp.inf, due - elapsed))
        return _Queue(due, jnp.where(fetched, t + 1, queue.order), waits), Event(worker, fetched, elapsed)

    return Arrivals(init_fn, next_fn)


def recorded(trace: Trace) -> Arrivals:
    """Replays the arrivals of a simulation (its metrics, or `trace`) or of `run_server`, bit for bit.

    After its end the last event is repeated, and `seconds` and the model are NaN.

    >>> from jfed import availability
    >>> happened = trace(
    ...     simulated(availability.per_step([1.0, 0.25])), workers=2, key=jax.random.key(0), length=6
    ... )
    >>> again = trace(recorded(happened), workers=2, key=jax.random.key(1), length=6)
    >>> print(again.worker, again.seconds)
    [1 1 1 0 1 1] [0.25 0.25 0.25 0.25 0.   0.25]
    """
    worker, fetched, seconds = (np.asarray(x) for x in trace)
    n = fetched.shape[-1]
    if worker.ndim != 1 or not worker.size or fetched.shape != (*worker.shape, n) or seconds.shape != worker.shape:
        raise ValueError(
            f"recorded(trace of shapes {worker.shape}, {fetched.shape}, {seconds.shape}): worker, fetched and seconds "
            "must have the shapes [T], [T, n] and [T], for T >= 1 events and n workers. Use these three fields from "
            "the metrics of one run."
        )
    if worker.min() < 0 or worker.max() >= n:
        raise ValueError(
            f"recorded(trace): trace.worker contains ids from {worker.min()} to {worker.max()}, but trace.fetched has "
            f"columns only for the workers 0 to {n - 1}. Use both fields from the same run."
        )
    for one in range(n):
        sends = np.flatnonzero(worker == one)
        fetches = np.cumsum(np.append([0], fetched[:, one]))[sends]  # before it sends
        again = np.flatnonzero(fetches[1:] == fetches[:-1])
        if again.size:
            raise ValueError(
                f"recorded(trace): worker {one} sends at event {sends[again[0] + 1]} and has not fetched since it sent "
                f"at {sends[again[0]]}, but a worker must fetch the model between two gradients. Give the complete "
                "trace of a single run."
            )
    events = Event(worker.astype(np.int32), fetched.astype(bool), seconds.astype(np.float32))

    def init_fn(workers: int) -> Tree:
        if workers != n:
            raise ValueError(f"asynchronous(workers={workers}): the recorded trace has {n} workers. Use workers={n}.")
        return ()

    def next_fn(queue: Tree, sent: jax.Array, seed: jax.Array, t: jax.Array) -> tuple[Tree, Event]:
        event = Event(*tree.take(jax.tree.map(jnp.asarray, events), t))
        return queue, event._replace(seconds=_nan.where(t < worker.size, event.seconds, jnp.nan))

    return Arrivals(init_fn, next_fn)


def trace(arrivals: Arrivals, *, workers: int, key: jax.Array, length: int) -> Trace:
    """The first `length` arrivals of a run (`jfed.run`) with this key, without training."""
    _validate.at_least_one("trace", "workers", workers, "give the number of workers in the run")
    _validate.at_least_one("trace", "length", length, "give the number of gradients to record")
    queue = arrivals.init(workers)

    @jax.jit
    def all_events(queue, key):
        seed = _server.seed_of(_server.first_key(key))

        def event_fn(now, t):
            queue, sent = now
            queue, event = arrivals.next(queue, sent, seed, t)
            return (queue, sent.at[event.worker].add(1)), event

        steps = jnp.arange(length, dtype=jnp.int32)
        return jax.lax.scan(event_fn, (queue, jnp.zeros(workers, jnp.int32)), steps)[1]

    return Trace(*all_events(queue, key))
