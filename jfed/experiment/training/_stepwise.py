"""Runs the rounds of a strategy one call at a time, so that a run can log, save and stop between any two steps.

The keys and batches are those of the whole round, of which the checks, tuning and `--debug` trace the program.

Notation: a round has m calls of the strategy's own round, and a call takes one or more optimizer steps.
"""

import collections
import functools
import statistics
import time
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from typing import Any, NamedTuple

import jax
import jax.numpy as jnp
import numpy as np

from jfed import mesh
from jfed._base import _marks
from jfed._cpu import _cores
from jfed._host import _machine
from jfed._programs import _executables
from jfed.core import Algorithm, Sampler, Tree
from jfed.data.source import Source
from jfed.experiment.training._step_log import StepLog
from jfed.run.rounds import Moment, check_run, keys_of_round, pinned, unshared

_LOGGED = ("loss", "gradient_norm")  # of the metrics of a call
_TIMED = 101  # of the last calls, whose median is the time of one


class Place(NamedTuple):
    """How far a run has come."""

    round: int  # rounds completed
    call: int = 0  # calls completed of the next
    loss: Any = np.float32(0)  # the sum of theirs, or after a whole round that of its m calls


class Between(NamedTuple):
    """A run between two of its rows."""

    place: Place
    steps: int  # of the optimizer, completed
    state: Tree
    shown: dict[str, float]  # for the progress bar


class Stepwise:
    """The rounds of one strategy, whose program all seeds share.

    Attributes:
      executable: of a call, once a run has begun.
    """

    def __init__(self, step: Algorithm, *, calls: int, steps: int, tokens: int, rate_at: Callable | None):
        """Takes the strategy, m, the steps and the tokens of a call, and `steps completed -> learning rate`."""
        self._step, self._calls, self._steps, self._tokens, self._rate_at = step, calls, steps, tokens, rate_at
        self._program: Callable | None = None
        self._durations: collections.deque[float] = collections.deque(maxlen=_TIMED)
        self.executable: Any = None

    def seconds(self) -> float | None:
        """The time of a call in the last run; None if that has made none."""
        return statistics.median(self._durations) if self._durations else None

    def steps_at(self, place: Place) -> int:
        """The optimizer steps that a run has completed."""
        return (place.round * self._calls + place.call) * self._steps

    def within_round(self, state: Tree) -> Tree:
        """The types of the state between two calls, if they are not those of this one, which a round begins with."""
        return None

    def resumed(self, stored: Place, state: Tree) -> Place:
        """Where a run goes on, from what its checkpoint between two rows holds."""
        return stored

    def moments(
        self,
        sampler: Sampler,
        source: Source,
        state: Tree,
        key: jax.Array,
        log: StepLog,
        *,
        rounds: int,
        start: int,
        place: Place,
        every: int,
        donate: bool,
    ) -> Iterator[Moment | Between]:
        """Trains, and yields after each call, which may still be running.

        Args:
          sampler: of the rows of a whole round.
          source: which reads them.
          state: at `place`.
          key: the run's key.
          log: gets the loss and the gradient's norm of each call.
          rounds: of the whole run.
          start: the round of the last row.
          place: where the run goes on.
          every: rounds between rows.
          donate: whether a call reuses the memory of the state.

        Yields:
          A `Moment` for each row, with the metrics "loss", "trained_tokens" and "rates"; else a `Between`.
        """
        check_run("stream", key, rounds, place.round + (place.call > 0), every)
        state, key, total = mesh.onto((unshared(state, key) if donate else state, key, place.loss), mesh.of(state))
        first, last = place.round * self._calls + min(place.call, self._calls - 1), rounds * self._calls
        if first == last:  # of a run that has been shortened to end here
            yield Moment(rounds, state, self._metrics(total, rounds - start, {}))
        clock = _Clock(self._durations, log, self._rate_at)
        for number, batch in enumerate(_ahead(self._reader(sampler, source), range(first, last)), first):
            given = state, batch, key, np.int32(number), total
            self._program = self._program or self._compiled(given, donate)
            began = time.perf_counter()
            state, measured, total = self._program(*given)
            del given, batch
            clock.started(began, (number + 1) * self._steps, measured)
            done, call = divmod(number + 1, self._calls)
            if call or (done % every and done < rounds):
                shown = {} if log.loss is None else {"train_loss": log.loss}
                yield Between(self._stored(Place(done, call, total)), (number + 1) * self._steps, state, shown)
                continue
            yield Moment(done, state, self._metrics(total, done - start, clock.rates(self._tokens)))
            start = done

    def _stored(self, place: Place) -> Place:
        """A place as checkpoints hold it."""
        return place

    def _metrics(self, total: jax.Array, rounds: int, rates: dict[str, float]) -> dict[str, Any]:
        tokens = np.full(rounds, float(self._calls * self._tokens))
        return {"loss": np.asarray(total)[None] / np.float32(self._calls), "trained_tokens": tokens, "rates": rates}

    def _compiled(self, given: tuple, donate: bool) -> Callable:
        arrays = jax.tree.leaves(given[0])
        shardings = None if mesh.of(arrays) is None else tuple(x.sharding for x in arrays)

        def one_call(state: Tree, batch: Tree, key: jax.Array, number: jax.Array, total: jax.Array) -> tuple:
            t, call = jnp.divmod(number, self._calls)
            own_key = jax.random.split(keys_of_round(key, t)[1], self._calls)[call]
            state, metrics = _cores.entered(self._step.round)(state, jax.tree.map(jnp.int32, batch), own_key)
            measured = {name: jnp.mean(metrics[name]).astype(total.dtype) for name in _LOGGED if name in metrics}
            total = jnp.where(call == 0, 0, total) + measured["loss"]
            state, measured = pinned(shardings, state, measured | {"total": total})
            total = measured.pop("total")
            return state, measured, total

        jitted = jax.jit(one_call, donate_argnums=(0,) if donate else ())
        program, self.executable = _executables.compiled(jitted, *given, donated=range(len(arrays) * donate))
        return program

    def _reader(self, sampler: Sampler, source: Source) -> Callable[[int], Tree]:
        """`number of a call -> its batch`, on the host."""
        rows: Any = _marks.of(sampler).reads.rows
        read: Any = source.read
        draw = jax.jit(functools.partial(rows, int(np.sum(source.size, dtype=np.int64))))

        @functools.lru_cache(1)
        def of_round(t: int) -> np.ndarray:
            return self._in_calls(np.asarray(draw(jax.device_put(np.int32(t), _machine.cpu()))))

        def batch_of(number: int) -> Tree:
            t, call = divmod(number, self._calls)
            return jax.tree.map(lambda x: x.astype(np.int32), read(of_round(t)[call]))

        return batch_of

    def _in_calls(self, rows: np.ndarray) -> np.ndarray:
        """The rows of a round's batch, [m, rows of a call]."""
        return rows.reshape(self._calls, -1)


class _Clock:
    """Times and logs each call once the next has been started, so that the devices never wait for the host."""

    def __init__(self, durations: collections.deque[float], log: StepLog, rate_at: Callable | None):
        durations.clear()
        self._durations, self._log, self._rate_at = durations, log, rate_at
        self._running: tuple[float, int, dict] | None = None  # when it began, the steps after it, and its metrics
        self._norm: float | None = None  # of the last gradient
        self._ended = self._seconds = 0.0
        self._timed = self._steps = 0
        log.before_writing = self._wait

    def started(self, began: float, steps: int, measured: dict[str, jax.Array]) -> None:
        self._wait()
        self._running = began, steps, measured
        self._log.write_if_due()

    def rates(self, tokens: int) -> dict[str, float]:
        """The columns of the calls since the last row, once these have ended."""
        self._wait()
        columns = {"tokens_per_second": tokens * self._timed / self._seconds}
        self._timed, self._seconds = 0, 0.0
        columns |= {} if self._norm is None else {"gradient_norm": self._norm}
        return columns | ({} if self._rate_at is None else {"learning_rate": self._rate_at(self._steps - 1)})

    def _wait(self) -> None:
        if self._running is None:
            return
        began, self._steps, measured = self._running
        values = {name: float(x) for name, x in jax.device_get(measured).items()}
        now, self._norm = time.perf_counter(), values.get("gradient_norm")
        self._durations.append(now - max(began, self._ended))
        self._running, self._ended = None, now
        self._timed, self._seconds = self._timed + 1, self._seconds + self._durations[-1]
        self._log.add(self._steps, values["loss"], self._norm)


def _ahead(make: Callable[[int], Tree], numbers: range) -> Iterator[Tree]:
    """Makes each batch on another thread while the one before trains."""
    with ThreadPoolExecutor(1, "jfed-stream") as thread:
        coming = thread.submit(make, numbers.start) if numbers else None
        for number in numbers:
            assert coming is not None
            batch = coming.result()
            coming = thread.submit(make, number + 1) if number + 1 < numbers.stop else None
            yield batch
