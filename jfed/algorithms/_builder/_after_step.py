"""Calls a method's `after_step` after each step of the client optimizer.

It is a part of the optimizer, and the context a part of that one's state. So it runs once for each update, also where a
local step makes none, as in `local.full_batch`, or several, as for an attacker.
"""

from collections.abc import Callable
from typing import Any, NamedTuple

import jax
import jax.numpy as jnp
import optax

from jfed._training import _optimizer
from jfed.algorithms._work import remade
from jfed.core import ClientWork, Cohort, Shared, Tree
from jfed.local.gradients import Batch, Gradient, Sums

Hook = Callable[[Batch | None, Tree, Tree, Tree], tuple[Tree, Tree]]
"""`(batch, params before, params after, context) -> (params, context)`; DP-SGD hides the batch."""


class _WithContext(NamedTuple):
    optimizer: Tree
    context: Tree


def hooked(where: str, work: ClientWork, first_context: Tree, hook: Hook) -> ClientWork:
    """Makes a work that calls a hook. It holds traced values, so make it anew for each call of its functions.

    Args:
      where: the method's name.
      work: the local training.
      first_context: the context with which `start` begins.
      hook: changes the parameters and the context.

    Returns:
      The work, from whose carry `context_in` reads.
    """
    batches: list[Batch | None] = [None]

    def noting_batch(gradient: Gradient, shared: Shared, client: Cohort, params: Tree, batch: Callable) -> Sums:
        batches.append(batch(0))
        return gradient(shared, client, params, batch)

    def with_hook(optimizer: optax.GradientTransformation) -> optax.GradientTransformationExtraArgs:
        def init_fn(params: Tree) -> _WithContext:
            return _WithContext(optimizer.init(params), _optimizer.strongly_typed(first_context))

        def update_fn(gradient: Tree, held: _WithContext, params: Tree, **extra_args: Any) -> tuple[Tree, Tree]:
            updates, state = optimizer.update(gradient, held.optimizer, params, **extra_args)
            stepped = optax.apply_updates(params, updates)
            wanted, context = hook(batches[-1], params, stepped, held.context)
            return jax.tree.map(_update_to, wanted, params, stepped, updates), _WithContext(state, context)

        return optax.GradientTransformationExtraArgs(init_fn, update_fn)

    return remade(where, work, gradient=None if work.by_example else noting_batch, optimizer=with_hook)


def context_in(carry: Tree) -> Tree:
    """The context after the steps so far."""
    return _optimizer.nodes(carry, _WithContext)[0].context


def _update_to(wanted: jax.Array, before: jax.Array, stepped: jax.Array, update: jax.Array) -> jax.Array:
    """The optimizer's own update where the hook has changed nothing, since a difference would be rounded."""
    return jnp.where(wanted == stepped, update, wanted - before)
