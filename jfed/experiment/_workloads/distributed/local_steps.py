"""Runs the rounds of the DiLoCo family one local step at a time, each on a batch that is read for it alone.

At the end of a round the state is that of the method, which rows and their checkpoints hold. Else it is a `Midround`.
Beside the former, a checkpoint counts the method's rounds as its calls, and beside the latter the steps.

Notation: n workers, H local steps between two outer steps, b examples a worker and step.
"""

import functools
import statistics
from collections.abc import Callable
from typing import Any

import jax
import jax.numpy as jnp
import numpy as np

from jfed import mesh
from jfed._cpu import _cores
from jfed._programs import _executables
from jfed._training import _declaration
from jfed.core import Algorithm, Tree
from jfed.experiment._workloads.distributed import costs
from jfed.experiment.training._stepwise import Place, Stepwise
from jfed.parallel.replicated._local import Midround
from jfed.parallel.replicated._rounds import LocalRound
from jfed.run.rounds import keys_of_round, pinned


def local_round_of(step: Algorithm, steps: int) -> LocalRound | None:
    """The pieces of a strategy's round, if it has so many steps and is not wrapped."""
    pieces = _declaration.of(step).local_round
    return pieces if pieces is not None and pieces.whole is step.round and pieces.local.steps == steps else None


class LocalSteps(Stepwise):
    """A call is one step, with the messages that follow it. Its `executable` is the piece that needs most memory."""

    def __init__(self, step: Algorithm, pieces: LocalRound, *, calls: int, tokens: int, rate_at: Callable | None):
        """Takes the strategy, its pieces, the steps of a comparison's round, and the tokens of a step."""
        super().__init__(step, calls=calls, steps=1, tokens=tokens, rate_at=rate_at)
        self._pieces, self._length = pieces, pieces.local.steps
        self._at_end: Tree = None  # the types and shardings of the method's state

    def seconds(self) -> float | None:
        """The time of H steps and their messages, from the median time of each step of a round."""
        durations, length = list(self._durations), self._length
        if not durations:
            return None
        medians = [statistics.median(durations[i::length]) for i in range(min(length, len(durations)))]
        return sum(medians) + (length - len(medians)) * statistics.median(durations)

    def within_round(self, state: Tree) -> Tree:
        """The types and shardings of a `Midround`."""
        self._at_end = jax.tree.map(_executables.shape_of, state)
        return self._pieces.midround_like(state, jax.random.key(0))

    def resumed(self, stored: Place, state: Tree) -> Place:
        """The inverse of `_stored`."""
        return stored if isinstance(state, Midround) else stored._replace(call=stored.call * self._length)

    def _stored(self, place: Place) -> Place:
        return place if place.call % self._length else place._replace(call=place.call // self._length)

    def _metrics(self, total: jax.Array, rounds: int, rates: dict[str, float]) -> dict[str, Any]:
        """The total is a sum of mean losses of H steps."""
        return super()._metrics(total * self._length, rounds, rates)

    def _in_calls(self, rows: np.ndarray) -> np.ndarray:
        """A round's batch holds the examples worker by worker, and for each step by step."""
        by_worker = rows.reshape(self._calls // self._length, self._pieces.local.team.count, self._length, -1)
        return by_worker.swapaxes(1, 2).reshape(self._calls, -1)

    def _compiled(self, given: tuple, donate: bool) -> Callable:
        state, batch, key, number, total = given
        midround = self.within_round(self._at_end if isinstance(state, Midround) else state)
        pieces, frozen, executables = self._pieces, self._pieces.frozen(), []

        def compiled(piece: Callable, before: Tree, after: Tree, *others: Any) -> Callable:
            """Compiles `piece(state, key of its round, number, *others) -> (state, metrics)`."""
            shardings = None if mesh.of(state) is None else tuple(x.sharding for x in jax.tree.leaves(after))

            def program(state: Tree, key: jax.Array, number: jax.Array, *others: Any) -> tuple[Tree, dict]:
                t, call = jnp.divmod(number, self._calls)
                own_key = jax.random.split(keys_of_round(key, t)[1], self._calls // self._length)[call // self._length]
                return pinned(shardings, *_cores.entered(piece)(state, own_key, call, *others))

            jitted, count = jax.jit(program, donate_argnums=(0,) if donate else ()), len(jax.tree.leaves(before))
            run, executable = _executables.compiled(jitted, before, key, number, *others, donated=range(count * donate))
            executables.append(executable)
            return run

        def exchange(after: int, now: Midround, key: jax.Array, call: jax.Array) -> tuple[Midround, dict]:
            return pieces.exchange(after, now, key), {}

        begin = compiled(lambda state, key, call: (pieces.begin(state, key), {}), self._at_end, midround)
        step = compiled(self._one_step, midround, midround, frozen, batch, total)
        following = {after: compiled(functools.partial(exchange, after), midround, midround) for after in pieces.stops}
        following[self._length] = compiled(lambda now, key, call: (pieces.end(now, key)[0], {}), midround, self._at_end)
        self.executable = max(executables, key=costs.device_bytes)

        def one_call(state: Tree, batch: Tree, key: jax.Array, number: np.int32, total: jax.Array) -> tuple:
            t = int(number) % self._length
            if not isinstance(state, Midround):
                state, _ = begin(state, key, number)
            state, measured = step(state, key, number, frozen, batch, total)
            if t + 1 in following:
                state, _ = following[t + 1](state, key, number)
            total = measured.pop("total")
            return state, measured, total

        return one_call

    def _one_step(
        self, now: Midround, key: jax.Array, call: jax.Array, frozen: Tree, batch: Tree, total: jax.Array
    ) -> tuple[Midround, dict]:
        local = self._pieces.local
        shares = jax.tree.map(lambda x: jnp.int32(x).reshape(local.team.count, -1, *x.shape[1:]), batch)
        now, of_workers = self._pieces.step(now, frozen, shares, key, call % self._length)
        turn = local.turn_of(0, key, now.rest.round)
        of_round = {name: jnp.mean(local.share(turn, x)).astype(total.dtype) for name, x in of_workers.items()}
        means = {name: x * self._length for name, x in of_round.items()}
        return now, means | {"total": jnp.where(call == 0, 0, total) + of_round["loss"]}
