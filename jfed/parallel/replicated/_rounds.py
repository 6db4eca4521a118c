"""A round of DiLoCo or of a successor, as one program, and in pieces between which a run can save and stop.

A method says only what its workers exchange after which step. `begin`, H times `step` with each `exchange` in its
place, and `end` compute what `whole` does.

Notation: n workers, H local steps a round, b examples a worker and step.
"""

import functools
import itertools
from collections.abc import Callable, Sequence
from typing import Any, NamedTuple

import jax
import jax.numpy as jnp
import optax
from jax import lax
from jax.extend.core import Jaxpr

from jfed import _reverse, tree
from jfed._jax import dataflow
from jfed._training import _declaration, _keys
from jfed._training._declaration import Declaration
from jfed.analysis.overlap import LOCAL_STEPS
from jfed.core import Tree
from jfed.parallel.replicated import _workers
from jfed.parallel.replicated._local import Local, Midround, Turn


class Exchange(NamedTuple):
    """What a worker sends or receives within a round."""

    after: int  # local steps
    action: Callable[[Midround, Turn], Midround]


class LocalRound:
    """The round of a method. Its public functions take the arrays of all workers, and the key of the round.

    Attributes:
      local: the method's workers and their steps.
      stops: the numbers of steps between 1 and H - 1 that an `exchange` follows.
      whole: the `round` of the algorithm.
    """

    def __init__(
        self,
        local: Local,
        kind: Any,
        *,
        own: Sequence[str],
        end: Callable[[Midround, Turn], tuple[Any, jax.Array]],
        exchanges: Sequence[Exchange] = (),
        kept_model: str | None = None,
        has_delay: bool = False,
        averages_loss: bool = False,
    ):
        """Puts a round together.

        Args:
          local: the method's workers and their steps.
          kind: the class of its state, which has the fields `params`, `inner` and `round`.
          own: the fields that differ between workers.
          end: returns the `rest` of a worker's state after the round, and its `share` of the loss.
          exchanges: in their order.
          kept_model: the field with the model that a worker goes on training; else it starts from `params`.
          has_delay: whether means are in flight during steps.
          averages_loss: whether `end` returns the mean loss of all workers in place of a share.
        """
        self.local, self._planned = local, local.team.planned
        self._finish, self._exchanges, self._kept_model = end, exchanges, kept_model
        self._has_delay, self._is_loss_own = has_delay, not averages_loss
        self._of_state = kind._make(name in own for name in kind._fields)
        self._of_midround = Midround(self._of_state, model=True, inner=True, losses=True, in_flight=False)  # type: ignore[arg-type]
        self.stops = sorted({one.after for one in exchanges} - {0, local.steps})
        own_flags, result_flags = (self._of_state, True, False), (self._of_state, self._is_loss_own)
        on_workers = _workers.each(local.team, self._on_worker, own=own_flags, results=result_flags)

        @_reverse.calling
        def round_fn(state: Tree, batch: Tree, key: jax.Array) -> tuple[Tree, dict]:
            parts = _workers.split_batch(local.where, local.team, batch, local.steps, "steps")
            state, loss = (self._in_pieces if self._planned else on_workers)(state, parts, _keys.portable(key))
            return state, {"loss": jnp.mean(loss)}

        self.whole = _declaration.mark(round_fn, Declaration(local.where, steps=local.steps, local_round=self))

    def begin(self, state: Tree, key: jax.Array) -> Midround:
        """The state before the first step of a round."""

        def begun(state: Tree, key: jax.Array) -> Midround:
            return self._begun(state, self.local.turn(key, state.round))

        like = self._split(state, losses=jnp.zeros(self.local.team.count))
        if not getattr(self._of_state, self._kept_model or "params"):
            like = like._replace(model=jax.eval_shape(lambda x: _for_all(x, self.local.team.count), like.model))
        now = self._each(begun, self._of_state, self._of_midround, like)(state, key)
        if self._planned is None:
            return now
        return now._replace(model=self._planned.model.packed(now.model), inner=self._planned.inner.packed(now.inner))

    def frozen(self) -> Tree:
        """The frozen weights that `step` needs beside the state."""
        return None if self._planned is None else self._planned.frozen()

    def step(self, now: Midround, frozen: Tree, batch: Tree, key: jax.Array, t: jax.Array) -> tuple[Midround, dict]:
        """Takes step t on a batch [n, b, ...]; also returns "loss" and "gradient_norm" of each worker."""

        def stepped(now: Midround, batch: Tree, key: jax.Array, t: jax.Array) -> tuple[Midround, dict]:
            return self.local.step(self.local.turn(key, now.rest.round), now, t, batch)

        if self._planned is None:
            own, results = (self._of_midround, True, False, False), (self._of_midround, True)
            now, metrics = _workers.each(self.local.team, stepped, own=own, results=results)(now, batch, key, t)
        else:
            turns = jax.vmap(lambda i: self.local.turn_of(i, key, now.rest.round))(jnp.arange(self.local.team.count))
            own_keys = jax.vmap(jax.random.fold_in, (0, None))(turns.own_key, t)
            model, inner, metrics = self._planned.step(now.model, now.inner, frozen, batch, own_keys)
            now = now._replace(model=model, inner=inner)
        return now._replace(losses=now.losses + metrics["loss"]), metrics

    def exchange(self, after: int, now: Midround, key: jax.Array) -> Midround:
        """Sends and receives what follows so many steps."""

        def exchanged(now: Midround, key: jax.Array) -> Midround:
            return self._exchanged(after, now, self.local.turn(key, now.rest.round))

        if self._planned is None:
            return self._each(exchanged, self._of_midround, self._of_midround, now)(now, key)
        spread = now._replace(model=now.model.unpacked(), inner=None)
        spread = self._each(exchanged, self._of_midround, self._of_midround, spread)(spread, key)
        return spread._replace(model=self._planned.model.packed(spread.model), inner=now.inner)

    def end(self, now: Midround, key: jax.Array) -> tuple[Tree, jax.Array]:
        """The state after the round, and numbers whose mean is its loss."""

        def ended(now: Midround, key: jax.Array) -> tuple[Tree, jax.Array]:
            return self._ended(now, self.local.turn(key, now.rest.round))

        now = tree.unpacked(now)
        like = self._joined(now, now.rest), now.losses if self._is_loss_own else now.rest.round
        return self._each(ended, self._of_midround, (self._of_state, self._is_loss_own), like)(now, key)

    def without_steps(self, state: Tree) -> Jaxpr:
        """The program of a round without its local steps, for the count of its messages and its memory."""

        def round_fn(state: Tree, key: jax.Array) -> tuple[Tree, jax.Array]:
            now = self.begin(state, key)
            for after in self.stops:
                now = self.exchange(after, now, key)
            return self.end(now, key)

        return dataflow.without_unused(jax.make_jaxpr(round_fn)(state, jax.random.key(0))).jaxpr

    def midround_like(self, state: Tree, key: jax.Array) -> Midround:
        """The types and shardings of what `begin` returns."""
        shapes, team = jax.eval_shape(self.begin, state, key), self.local.team
        if team.mesh is None:
            return shapes
        specs = _workers.specs(team, shapes, self._of_midround)
        if self._planned is not None:
            specs = specs._replace(model=self._planned.model.specs, inner=self._planned.inner.specs)
        return jax.tree.map(lambda x, spec: x.update(sharding=jax.NamedSharding(team.mesh, spec)), shapes, specs)

    def _each(self, f: Callable, own: Tree, results: Tree, like: Tree) -> Callable:
        """Runs `f(state, key)` on all workers; on the shards of planned ones, for results with the shapes of `like`."""
        return _workers.each(self.local.team, f, own=(own, False), results=results, like=self._planned and like)

    def _in_pieces(self, state: Tree, parts: Tree, key: jax.Array) -> tuple[Tree, jax.Array]:
        """The round of workers whose steps have a `shard_map` of their own; the parts are [n, H, b, ...]."""
        frozen, by_step = self.frozen(), jax.tree.map(lambda x: x.swapaxes(0, 1), parts)

        def step(now: Midround, t: jax.Array, batch: Tree) -> tuple[Midround, dict]:
            return self.step(now, frozen, batch, key, t)

        now = self.begin(state, key)
        for first, last in itertools.pairwise([0, *self.stops, self.local.steps]):
            now = self.exchange(first, now, key) if first else now
            now, _ = _scanned(step, now, by_step, first, last)
        return self.end(now, key)

    def _on_worker(self, state: Tree, parts: Tree, key: jax.Array) -> tuple[Tree, jax.Array]:
        """A worker's whole round; the parts are [H, b, ...]."""
        turn = self.local.turn(key, state.round)
        now, step = self._begun(state, turn), functools.partial(self.local.step, turn)
        for first, last in itertools.pairwise([0, *self.stops, self.local.steps]):
            now = self._exchanged(first, now, turn) if first else now
            # A loop that carried a mean in flight would wait for it.
            trained, metrics = _scanned(step, Midround(None, now.model, now.inner, None), parts, first, last)  # type: ignore[arg-type]
            now = now._replace(model=trained.model, inner=trained.inner, losses=now.losses + jnp.sum(metrics["loss"]))
        return self._ended(now, turn)

    def _split(self, state: Any, losses: jax.Array) -> Midround:
        """Takes what a worker trains out of a state."""
        model, rest = getattr(state, self._kept_model or "params"), state._replace(inner=None)
        rest = rest._replace(**{self._kept_model: None}) if self._kept_model else rest
        return Midround(rest, model, state.inner, losses, state.params if self._has_delay else None)

    def _joined(self, now: Midround, rest: Any) -> Tree:
        """The inverse of `_split`."""
        return rest._replace(inner=now.inner, **{self._kept_model: now.model} if self._kept_model else {})

    def _begun(self, state: Any, turn: Turn) -> Midround:
        now = self._split(state, losses=jnp.zeros(()))
        inner, nothing = _keys.with_own_keys(now.inner, turn.own_key), optax.tree.zeros_like(now.in_flight)
        return self._exchanged(0, now._replace(inner=inner, in_flight=nothing), turn)

    def _exchanged(self, after: int, now: Midround, turn: Turn) -> Midround:
        for exchange in self._exchanges:
            now = exchange.action(now, turn) if exchange.after == after else now
        return now

    def _ended(self, now: Midround, turn: Turn) -> tuple[Tree, jax.Array]:
        now = self._exchanged(self.local.steps, now, turn)
        rest, loss = self._finish(now, turn)
        return self._joined(now, rest._replace(round=turn.round + 1)), loss


def _for_all(arrays: Tree, count: int) -> Tree:
    return jax.tree.map(lambda x: lax.broadcast(x, [count]), arrays)


def _scanned(step: Callable, now: Midround, batches: Tree, first: int, last: int) -> tuple[Midround, dict]:
    """Takes the steps from `first` to before `last`, on batches [H, ...]."""
    given = jnp.arange(first, last), jax.tree.map(lambda x: x[first:last], batches)
    with jax.named_scope(LOCAL_STEPS):
        return lax.scan(lambda now, one: step(now, *one), now, given)
