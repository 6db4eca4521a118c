"""The local steps and the averages that DiLoCo and its successors are made of.

Notation: n workers, H local steps a round, b examples a worker and step.
"""

from collections.abc import Callable
from typing import Any, NamedTuple

import jax
import jax.numpy as jnp
import optax
from jax import lax
from jax.sharding import Mesh

from jfed import _marks, _reverse, _validate, statistics, tree
from jfed._training import _keys, _optimizer
from jfed._training._declaration import Declaration
from jfed.analysis.overlap import LOCAL_STEPS
from jfed.core import Tree
from jfed.parallel.replicated import _losses, _workers

Completed = Callable[[jax.Array], Any]
"""`round -> [n]`, the local steps that each worker completes in it; 0: the worker is absent."""


class Turn(NamedTuple):
    """A worker's inputs of one round."""

    parts: Tree  # leaves [H, b, ...]
    own_key: jax.Array
    wire_key: jax.Array  # the same on all workers
    round: jax.Array  # [] int32
    completed: jax.Array | None  # [n] int32; None: all complete H steps


class Local(NamedTuple):
    """The checked arguments that all these methods have, and what a worker does with them."""

    where: str
    team: _workers.Workers
    gradient_of: Callable
    inner: optax.GradientTransformationExtraArgs
    outer: optax.GradientTransformationExtraArgs
    steps: int  # H
    completed: Completed | None

    def turn(self, parts: Tree, key: jax.Array, round: jax.Array) -> Turn:
        """Makes a worker's keys, and finds the steps that each worker completes."""
        loss_key, wire_key = jax.random.split(key)
        own_key, steps = jax.random.fold_in(loss_key, lax.axis_index(self.team.axis_name)), None
        if self.completed is not None:
            steps = jnp.asarray(self.completed(round))
            if steps.shape != (self.team.count,) or not jnp.issubdtype(steps.dtype, jnp.integer):
                raise ValueError(
                    f"{self.where}(completed=...): it returned {steps.dtype}{list(steps.shape)}; return a whole number "
                    f"of steps for each of the {self.team.count} workers."
                )
            steps = steps.clip(0, self.steps)
        return Turn(parts, own_key, wire_key, round, steps)

    def train(
        self, turn: Turn, params: Tree, state: Tree, first: int = 0, last: int | None = None
    ) -> tuple[Tree, Tree, jax.Array]:
        """Takes the steps from `first` to before `last`; returns model, optimizer's state and summed loss."""
        last = self.steps if last is None else last
        if first == last:
            return params, state, jnp.zeros(())

        def one_step(carry: tuple[Tree, Tree], part: tuple[jax.Array, Tree]) -> tuple[tuple[Tree, Tree], jax.Array]:
            (local, state), (t, batch) = carry, part
            value, gradient = self.gradient_of(local, batch, jax.random.fold_in(turn.own_key, t))
            own_key = _keys.for_seeded(state, lambda: jax.random.fold_in(turn.own_key, t))
            updates, state = self.inner.update(gradient, state, local, value=value, **own_key)
            after = (_optimizer.stepped(local, updates), state), value
            if turn.completed is None:
                return after
            own = self.own(turn.completed)  # a slow worker's steps are spread evenly over the round
            return tree.select(
                (t + 1) * own // self.steps > t * own // self.steps, after, (carry, jnp.zeros_like(value))
            )

        state = state if first else _keys.with_own_keys(state, turn.own_key)
        parts = jnp.arange(first, last), jax.tree.map(lambda x: x[first:last], turn.parts)
        with jax.named_scope(LOCAL_STEPS):
            (params, state), values = lax.scan(one_step, (params, state), parts)
        return params, state, jnp.sum(values)

    def share(self, turn: Turn, losses: jax.Array) -> jax.Array:
        """A number whose mean over all workers is the mean loss of all steps; NaN if there were none."""
        return losses / (self.steps if turn.completed is None else jnp.mean(turn.completed))

    def own(self, each: jax.Array) -> jax.Array:
        """This worker's entry of an array [n]."""
        return each[lax.axis_index(self.team.axis_name)]

    def averaged(
        self, turn: Turn, mean: _workers.Mean, change: Tree, number: Any, link: Tree, params: Tree
    ) -> tuple[Tree, Any, Tree]:
        """`mean.update`, whose tree is the mean over the workers that are present; the others keep their `link`."""
        given = {"key": turn.wire_key, "round": turn.round}
        if turn.completed is None:
            return mean.update(change, number, link, params, **given)
        present = turn.completed > 0
        change, state = tree.select(
            self.own(present), (change, link), (optax.tree.zeros_like(change), mean.init(params))
        )
        change, number, state = mean.update(change, number, state, params, present=present, **given)
        return change, number, tree.select(self.own(present), state, link)

    def outer_step(self, turn: Turn, change: Tree, state: Tree, params: Tree, **extra: Any) -> tuple[Tree, Tree]:
        """Returns the model and the outer optimizer's state after its step; both stay if no worker is present."""
        updates, after = self.outer.update(change, state, params, **extra)
        stepped = _optimizer.stepped(params, updates), after
        return stepped if turn.completed is None else tree.select(jnp.any(turn.completed > 0), stepped, (params, state))

    def round_of(self, spread: Callable) -> Callable:
        """The `round` of an algorithm, from a function of all workers `(state, parts [n, H, b, ...], key)`."""

        @_reverse.calling
        def round_fn(state: Tree, batch: Tree, key: jax.Array) -> tuple[Tree, dict]:
            parts = _workers.split_batch(self.where, self.team, batch, self.steps, "steps")
            return spread(state, parts, _keys.portable(key))

        return _marks.add(round_fn, declaration=Declaration(self.where, steps=self.steps))

    def apart(self, step: Callable, kind: Any, *own: str) -> Callable:
        """The `round` of `step(state, turn) -> (state, sum of losses)`, which averages no loss itself."""

        def on_worker(state: Tree, parts: Tree, key: jax.Array) -> tuple[Tree, jax.Array]:
            turn = self.turn(parts, key, state.round)
            state, losses = step(state, turn)
            return state._replace(round=turn.round + 1), self.share(turn, losses)

        flags = kind._make(name in own for name in kind._fields)
        spread = _workers.each(self.team, on_worker, own=(flags, True, False), results=(flags, True))

        def with_loss(*given: Tree) -> tuple[Tree, dict]:
            state, shares = spread(*given)
            return state, {"loss": jnp.mean(shares)}

        return self.round_of(with_loss)


def checked(
    where: str,
    loss: Callable,
    inner: optax.GradientTransformation,
    outer: optax.GradientTransformation | None,
    workers: Mesh | int | _workers.Workers,
    steps: int,
    completed: Completed | None,
) -> Local:
    """Checks the arguments; the outer optimizer is by default that of DiLoCo's paper."""
    team = _workers.of(where, workers)
    _validate.at_least_one(where, "steps", steps, "it is the number of local steps, H")
    if completed is not None and not callable(completed):
        raise ValueError(f"{where}(completed={_validate.shown(completed)}): give a function, lambda round: steps [n].")
    outer = optax.sgd(0.7, momentum=0.9, nesterov=True) if outer is None else outer
    checked_inner, checked_outer = (
        statistics.beside(_optimizer.transform_of(where, name, given))
        for name, given in (("inner", inner), ("outer", outer))
    )
    return Local(where, team, _losses.loss_and_gradient(where, loss), checked_inner, checked_outer, steps, completed)
