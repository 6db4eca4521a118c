"""Gradient clipping and weight decay as in PyTorch, for the client optimizer.

They stand before the optimizer in a chain. FedNova and SCAFFOLD send a constant gradient through a copy of that chain
to measure the length of a client's path; `switched_off` makes the copy, in which they change nothing.
"""

import dataclasses
from collections.abc import Callable
from typing import Any

import jax
import jax.numpy as jnp
import optax

from jfed import tree
from jfed.core import Tree

_EPSILON = 1e-6  # PyTorch's


@jax.tree_util.register_static
@dataclasses.dataclass(frozen=True)
class Switch:
    """The state of a regulariser, which holds no array."""

    on: bool


def clip_gradient(max_norm: float | jax.Array) -> optax.GradientTransformation:
    """Scales a gradient down to a global norm of at most `max_norm`, as `torch.nn.utils.clip_grad_norm_` does."""

    def clipped(gradient: Tree, params: Tree) -> Tree:
        norm = jnp.sqrt(sum(jnp.vdot(g, g, precision="highest").real for g in jax.tree.leaves(tree.wide(gradient))))
        factor = jnp.minimum(max_norm / (norm + _EPSILON), 1.0)
        return jax.tree.map(lambda g: (g * factor).astype(g.dtype), gradient)

    return with_switch(clipped)


def decay_weights(strength: float | jax.Array) -> optax.GradientTransformation:
    """Adds `strength * params` to a gradient, as the `weight_decay` of `torch.optim.SGD` does."""

    def decayed(gradient: Tree, params: Tree) -> Tree:
        return jax.tree.map(lambda g, w: (g + strength * w).astype(g.dtype), gradient, params)

    return with_switch(decayed)


def switched_off(optimizer: optax.GradientTransformation) -> optax.GradientTransformation:
    """Returns the same optimizer, in which `clip_gradient` and `decay_weights` change nothing."""

    def is_switch(node: Any) -> bool:
        return isinstance(node, Switch)

    def init_fn(params: Tree) -> Tree:
        state = optimizer.init(params)
        return jax.tree.map(lambda node: Switch(on=False) if is_switch(node) else node, state, is_leaf=is_switch)

    return optimizer._replace(init=init_fn)


def with_switch(change: Callable[[Tree, Tree], Tree]) -> optax.GradientTransformation:
    """Makes a regulariser of `change(gradient, params) -> gradient`."""

    def update_fn(updates: Tree, state: Switch, params: Tree = None) -> tuple[Tree, Switch]:
        return change(updates, params) if state.on else updates, state

    return optax.GradientTransformation(lambda params: Switch(on=True), update_fn)
