"""The local steps and the averages that DiLoCo and its successors are made of.

Notation: n workers, H local steps a round, b examples a worker and step.
"""

from collections.abc import Callable
from typing import Any, NamedTuple

import jax
import jax.numpy as jnp
import optax
from jax.sharding import Mesh

from jfed import tree
from jfed._base import _running, _validate
from jfed._storage._checkpoints.workers import has_rows_for_workers
from jfed._training import _keys, _optimizer
from jfed.core import Tree
from jfed.parallel.replicated import _losses, _workers
from jfed.parallel.replicated.data import squared_length

Completed = Callable[[jax.Array], Any]
"""`round -> [n]`, the local steps that each worker completes in it; 0: the worker is absent."""


class Turn(NamedTuple):
    """A worker's inputs of one round."""

    own_key: jax.Array
    wire_key: jax.Array  # the same on all workers
    round: jax.Array  # [] int32
    completed: jax.Array | None  # [n] int32; None: all complete H steps


@has_rows_for_workers("losses")
class Midround(NamedTuple):
    """The state of a method between two local steps."""

    rest: Any  # its state between rounds, without the next two fields
    model: Tree  # the worker's
    inner: Tree
    losses: jax.Array  # [], the sum over the worker's steps of this round
    in_flight: Tree = None  # means that have been sent and have not arrived


class Local(NamedTuple):
    """The checked arguments that all these methods have, and what a worker does with them."""

    where: str
    team: _workers.Workers
    gradient_of: Callable
    inner: optax.GradientTransformationExtraArgs
    outer: optax.GradientTransformationExtraArgs
    steps: int  # H
    completed: Completed | None

    def turn(self, key: jax.Array, round: jax.Array) -> Turn:
        """Within `_workers.each`, the turn of this worker."""
        return self.turn_of(self.team.number(), key, round)

    def turn_of(self, worker: jax.Array | int, key: jax.Array, round: jax.Array) -> Turn:
        """Makes a worker's keys, and finds the steps that each worker completes."""
        loss_key, wire_key = jax.random.split(key)
        own_key, steps = jax.random.fold_in(loss_key, worker), None
        if self.completed is not None:
            steps = jnp.asarray(self.completed(round))
            if steps.shape != (self.team.count,) or not jnp.issubdtype(steps.dtype, jnp.integer):
                raise ValueError(
                    f"{self.where}(completed=...): the function returned {steps.dtype}{list(steps.shape)}. It must "
                    f"return an integer array with the number of completed steps for each of the {self.team.count} "
                    "workers."
                )
            steps = steps.clip(0, self.steps)
        return Turn(own_key, wire_key, round, steps)

    def step(self, turn: Turn, now: Midround, t: jax.Array, batch: Tree) -> tuple[Midround, dict]:
        """Takes local step t on a batch [b, ...]. Its metrics have the loss, which is not added to `now.losses`."""
        value, gradient = self.gradient_of(now.model, batch, jax.random.fold_in(turn.own_key, t))
        own_key = _keys.for_seeded(now.inner, lambda: jax.random.fold_in(turn.own_key, t))
        updates, state = self.inner.update(gradient, now.inner, now.model, value=value, **own_key)
        model = _optimizer.stepped(now.model, updates)
        metrics = {"loss": value, "gradient_norm": jnp.sqrt(squared_length(gradient))}
        if turn.completed is not None:
            own = self.own(turn.completed)  # a slow worker's steps are spread evenly over the round
            is_taken = (t + 1) * own // self.steps > t * own // self.steps
            before = now.model, now.inner, tree.zeros(metrics)
            model, state, metrics = tree.select(is_taken, (model, state, metrics), before)
        return now._replace(model=model, inner=state), metrics

    def share(self, turn: Turn, losses: jax.Array) -> jax.Array:
        """A number whose mean over all workers is the mean loss of all steps; NaN if there were none."""
        return losses / (self.steps if turn.completed is None else jnp.mean(turn.completed))

    def own(self, each: jax.Array) -> jax.Array:
        """This worker's entry of an array [n]."""
        return each[self.team.number()]

    def averaged(
        self, turn: Turn, mean: _workers.Mean, change: Tree, number: Any, link: Tree, params: Tree
    ) -> tuple[Tree, Any, Tree]:
        """`mean.update`, whose tree is the mean over the workers that are present; the others keep their `link`."""
        given = {"key": turn.wire_key, "round": turn.round}
        mean = mean if self.team.planned is None else self.team.planned.of_shards(mean)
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
    _validate.at_least_one(where, "steps", steps, "give the number of local steps per round (H in the DiLoCo paper)")
    if completed is not None and not callable(completed):
        raise ValueError(
            f"{where}(completed={_validate.shown(completed)}): it must be a function. Give one that takes the round "
            "number and returns an integer array with the steps that each worker completes."
        )
    outer = optax.sgd(0.7, momentum=0.9, nesterov=True) if outer is None else outer
    checked_inner, checked_outer = (
        _running.beside_statistics(_optimizer.transform_of(where, name, given))
        for name, given in (("inner", inner), ("outer", outer))
    )
    return Local(where, team, _gradient_of(where, loss, team), checked_inner, checked_outer, steps, completed)


def _gradient_of(where: str, loss: Callable, team: _workers.Workers) -> Callable:
    """`loss_and_gradient`, added up over the microbatches of a worker; number i gets key i of `jax.random.split`."""
    microbatches = team.microbatches
    if microbatches is None:
        return _losses.loss_and_gradient(where, loss)
    of_microbatch = _losses.total_and_gradient(where, loss)

    def gradient_fn(params: Tree, batch: Tree, key: jax.Array) -> tuple[jax.Array, Tree]:
        count = microbatches(len(jax.tree.leaves(batch)[0]))
        rows = jax.tree.map(lambda x: x.reshape(count, -1, *x.shape[1:]), batch), jax.random.split(key, count)
        total, gradient = _workers.added_up(lambda row: of_microbatch(params, *row), rows)
        return _losses.over_count(total._replace(count=count) if total.count is None else total, gradient, params)

    return gradient_fn
