"""Times a round of a user's job in several waves and lanes."""

import functools
import time
from collections.abc import Callable
from typing import Any, NamedTuple

import jax
import numpy as np

from jfed import messages
from jfed._base import _sizes
from jfed._training import _choices, _declaration
from jfed._training._choices import Choice
from jfed.clients._choice import schedules
from jfed.clients._modelled_time import Schedule
from jfed.clients.lanes import map_of
from jfed.core import ClientWork, Cohort, Tree
from jfed.experiment import _by_name
from jfed.experiment.cell import Cell, initial
from jfed.run.rounds import sampled_round

_CLEARLY = 0.95  # of the default's time, below which another way wins
_FEWER = 4  # times as many clients at once in each trial as in the next
_HOPELESS = 1.5  # times the best time so far, from which only one client at a time is still tried


class Trial(NamedTuple):
    """A way to train, and what it took."""

    choice: Choice
    schedule: Schedule
    seconds: float | None  # None if it failed
    error: str = ""


def seconds_of(call: Callable[[], Tree]) -> float:
    """The least time of three to twenty calls, after one that compiles."""
    jax.block_until_ready(call())
    times: list[float] = []
    while len(times) < 3 or (len(times) < 20 and sum(times) < 0.2):
        began = time.perf_counter()
        jax.block_until_ready(call())
        times.append(time.perf_counter() - began)
    return min(times)


def in_one_line(error: Exception) -> str:
    """An error as the cell of a table."""
    return f"{type(error).__name__}: {' '.join(str(error).split())[:200]}"


class Job:
    """The first round of a cell on one device."""

    def __init__(self, cell: Cell):
        """Traces it, and refuses a method whose clients no choice would reach."""
        is_free = "client_map" in _by_name.takes(cell.method) - cell.values.keys()
        if not is_free or _declaration.of(cell.made().algorithm).in_python:
            if "client_map" in cell.values:
                raise ValueError(
                    "check(client_map=...): the check tunes the default client map, so it cannot use yours. Leave out "
                    "client_map."
                )
            raise ValueError(
                f"check(method=...): {cell.label} cannot be tuned, since it does not train its clients by a "
                "`client_map` in a compiled round. Leave out `method`; the schedule found for FedAvg applies to all "
                "methods with this model and batch size."
            )
        self._made = cell.with_values({"client_map": self._client_map}).made()
        self._seen: list[tuple[Choice, list[Schedule]]] = []
        params, key = initial(cell, 0)
        self._arguments = self._made.algorithm.init(params), cell.clients.of_seed(0)[0], key, np.int32(0)
        self._spread = _sizes.of_run(self._arguments[1])
        with _choices.using(()), _sizes.using(self._spread):
            self._round().trace(*self._arguments)

    def trials(self) -> list[Trial]:
        """The default first, then the other of waves and lanes at its best modelled width, and narrower ones."""
        default, (usual, *others) = self._seen[0]
        trials = [self._tried(default)]
        latest = trials[0]

        def tried(schedule: Schedule) -> Trial:
            return self._tried(default._replace(**schedule._asdict(), in_place_of=trials[0].schedule.width))

        trials += map(tried, [other for other in others if other.in_lanes != usual.in_lanes][:1])
        while latest.schedule.width > 1:
            fastest = min((trial.seconds for trial in trials if trial.seconds), default=np.inf)
            is_hopeless = latest.seconds is not None and latest.seconds > _HOPELESS * fastest
            fewer = 1 if is_hopeless else max(latest.schedule.width // _FEWER, 1)
            latest = tried(Schedule(fewer, usual.in_lanes and fewer > 1))
            trials.append(latest)
        return trials

    def _client_map(self, work: ClientWork, shared: Tree, cohort: Cohort) -> tuple[Tree, Tree]:
        self._seen.append((_choices.default(work, shared), schedules(work, shared, cohort)))
        return map_of(self._seen[-1][1][0])(work, shared, cohort)

    def _round(self) -> Any:
        return jax.jit(functools.partial(sampled_round, self._made.algorithm, self._made.sampler))

    def _tried(self, choice: Choice) -> Trial:
        chosen = None if choice.width is None else Schedule(choice.width, choice.in_lanes)
        messages.note(f"timing {chosen or 'the default client map'}")
        seconds, error, before = None, "", len(self._seen)
        try:
            with _choices.using((choice,)), _sizes.using(self._spread):
                seconds = seconds_of(functools.partial(self._round(), *self._arguments))
        except jax.errors.JaxRuntimeError as failure:  # as when the device is out of memory
            error = in_one_line(failure)
        return Trial(choice, chosen or self._seen[min(before, len(self._seen) - 1)][1][0], seconds, error)


def winner(trials: list[Trial]) -> Trial | None:
    """The fastest trial, or the first unless another is clearly faster; None if all have failed."""
    best = min(trials, key=lambda trial: (trial.seconds or np.inf) * (_CLEARLY if trial is trials[0] else 1))
    return None if best.seconds is None else best
