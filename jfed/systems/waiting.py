"""Simulates the waiting of workers of unequal speed that train one model, and the cost of a lost worker.

Notation: n workers, T rounds of H local steps.
"""

from collections.abc import Sequence
from typing import Any, NamedTuple

import numpy as np

from jfed._base import _validate
from jfed.analysis.overlap import Transfer
from jfed.systems.fleet import Fleet


class Timeline(NamedTuple):
    """The simulated time of a run."""

    seconds: np.ndarray  # [T], from the start until the last worker has finished each round
    waited: np.ndarray  # [T, n], seconds in which a worker could not train
    slowest: (
        np.ndarray
    )  # [T, n] int, the worker whose lateness or slow link it waited for longest; -1 if it did not wait


def timeline(
    fleet: Fleet,
    transfers: Sequence[Transfer],
    completed: Any,
    *,
    steps: int,
    batch_size: int,
    partners: Any = None,
    latency: float = 0.0,
    timeout: float = 0.0,
) -> Timeline:
    """Simulates the rounds of `parallel.diloco`, its variants or `data_parallel` on a fleet.

    A transfer starts when all its workers have reached it and their links are free. It runs at the rate of the slowest
    link among them. A worker trains on until it needs the result, and then waits. A worker that comes back starts when
    the first of its group does; fetching the model is not counted.

    Args:
      fleet: the workers' `seconds` for an example, and links `up` and `down`; rates are constant, whatever `varies`.
      transfers: of one round, from `analysis.overlap.transfers`.
      completed: [T, n], the local steps of each worker in each round, spread evenly over it; 0: it is absent.
      steps: H; 1 for `data_parallel`.
      batch_size: examples of a worker in a step.
      partners: [T, n] from `parallel.partners` if workers exchange in pairs; by default all take part in a transfer.
      latency: seconds that each transfer takes besides its bytes.
      timeout: seconds that workers wait for one that was there in the round before, until they go on without it.

    Returns:
      A `Timeline` with the time at which each round ends, how long each worker waited, and for whom.

    >>> from jfed.systems import devices
    >>> fleet = devices(seconds=[1.0, 2.0], up=100.0)
    >>> found = timeline(fleet, [Transfer(300, 10, 10)], [[10, 10]], steps=10, batch_size=1)
    >>> print(found.seconds, found.waited[0], found.slowest[0])
    [23.] [13.  3.] [1 1]
    """
    for name, value in {"steps": steps, "batch_size": batch_size}.items():
        _validate.at_least_one("timeline", name, value, "use the same value as the training method")
    for name, seconds in {"latency": latency, "timeout": timeout}.items():
        _validate.at_least_zero("timeline", name, seconds, "it is in seconds")
    completed = np.asarray(completed)
    if completed.ndim != 2:
        raise ValueError(
            f"timeline(completed of shape {completed.shape}): it must have one row for each round and one column for "
            "each worker. Pass the local steps of each worker in each round in that shape."
        )
    if others := {np.size(x) for x in (fleet.seconds, fleet.up, fleet.down)} - {1, completed.shape[1]}:
        raise ValueError(
            f"timeline(completed of shape {completed.shape}): it has columns for {completed.shape[1]} workers, but the "
            f"fleet has {max(others)} devices. Give one column for each device, or a fleet of {completed.shape[1]} "
            "devices."
        )
    if any(one.needed_after > steps for one in transfers):
        raise ValueError(
            f"timeline(steps={steps}): the transfers belong to a round with more than {steps} local steps. Pass the "
            "number of steps for which the transfers were computed."
        )
    n = completed.shape[1]
    rate = np.broadcast_to(np.minimum(fleet.up, fleet.down), n)
    clock, free, before, rows = np.zeros(n), np.zeros(n), completed[0] > 0, []
    for t, own_steps in enumerate(completed):
        present, together = own_steps > 0, np.ones((n, n), bool)
        if partners is not None:
            together = np.eye(n, dtype=bool) | (np.asarray(partners[t])[:, None] == np.arange(n))
        group = together & present
        one = _Round(
            pace=np.asarray(fleet.seconds, float) * batch_size * np.minimum(own_steps, steps) / steps,
            group=group & present[:, None],
            lost=np.where(together & before & ~present & present[:, None], timeout, -np.inf),
            rates=np.where(group, rate, np.inf),
        )
        first = np.where(together & before, clock, clock.max()).min(1)
        clock = np.where(present & ~before, np.maximum(clock, first), clock)
        clock, free, waited = _played(one, transfers, steps, latency, clock, free)
        rows.append((clock.max(), waited.sum(1), np.where(waited.any(1), waited.argmax(1), -1)))
        before = present
    return Timeline(*map(np.array, zip(*rows, strict=True)))


class _Round(NamedTuple):
    """The workers of one round."""

    pace: np.ndarray  # [n], seconds from one of the H steps to the next
    group: np.ndarray  # [n, n] bool, whether i and j are present and share their transfers
    lost: np.ndarray  # [n, n], seconds for which i waits in vain for j; -inf if it does not
    rates: np.ndarray  # [n, n], bytes a second of j's link if it is in i's group, else infinite


def _played(
    one: _Round, transfers: Sequence[Transfer], steps: int, latency: float, clock: np.ndarray, free: np.ndarray
) -> tuple[np.ndarray, np.ndarray, np.ndarray]:
    """When each worker and its link are done with a round, [n] each, and how long i waited for j, [n, n]."""
    n, at, lost = len(clock), 0, one.lost
    waited = np.zeros((n, n))
    arrivals: dict[int, list[tuple]] = {}  # start and end of each transfer, each with the worker that decides it
    moments = [(step, i, needed) for i, (_, *two) in enumerate(transfers) for needed, step in enumerate(two)]
    for step, i, needed in sorted(moments):
        clock, at = clock + (step - at) * one.pace, step
        if needed:
            for until, cause in arrivals[i]:
                waited[np.arange(n), cause] += np.maximum(until - clock, 0)
                clock = np.maximum(clock, until)
        else:
            ready = np.where(one.group, np.maximum(clock, free), clock[:, None] + lost)
            rate = one.rates.min(1)
            free = ready.max(1) + (one.group.sum(1) > 1) * (latency + transfers[i].bytes / rate)
            narrowest = np.where(one.rates == rate[:, None], ready, -np.inf).argmax(1)
            arrivals[i], lost = [(ready.max(1), ready.argmax(1)), (free, narrowest)], np.full_like(lost, -np.inf)
    return clock + (steps - at) * one.pace, free, waited


def steps_by_speed(fleet: Fleet, steps: int) -> np.ndarray:
    """The local steps [n] that each worker completes while the fastest takes `steps`, so that none waits for another.

    Source: dynamic local updates (Liu et al. 2024, arXiv:2401.09135). Pass `completed=lambda round: these` to a method.

    >>> from jfed.systems import devices
    >>> print(steps_by_speed(devices(seconds=[1.0, 2.0, 3.0]), 30))
    [30 15 10]
    """
    _validate.at_least_one("steps_by_speed", "steps", steps, "it is the method's number of local steps in a round")
    seconds = np.asarray(fleet.seconds, float)
    if seconds.ndim != 1 or seconds.min() <= 0:
        raise ValueError(
            "steps_by_speed(fleet): the fleet needs one value of `seconds` above 0 for each worker. Make it as in "
            "devices(seconds=[1.0, 2.0])."
        )
    return np.maximum(steps * seconds.min() / seconds + 1e-4, 1).astype(np.int32)
