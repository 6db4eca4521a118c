"""Operations on the rows of a stack, leaves [C, ...], one message for each slot.

Notation: C slots, m clients present.
"""

from collections.abc import Callable

import jax
import jax.numpy as jnp
import numpy as np
import optax

from jfed import _validate
from jfed.core import Tree
from jfed.tree import wide


def stateless(rule: Callable[..., Tree]) -> optax.GradientTransformationExtraArgs:
    """The aggregator without state that applies `rule(stack, weights, ids) -> aggregate`, cast like the stack."""

    def update_fn(stack, state, params=None, *, weights, ids=None, **extra_args):
        return optax.tree.cast_like(rule(stack, weights, slots(weights) if ids is None else ids), stack), state

    return optax.GradientTransformationExtraArgs(lambda params: optax.EmptyState(), update_fn)


def slots(weights: jax.Array) -> jax.Array:
    """Slot numbers as ids for clients that have none, [C] int32."""
    return jnp.arange(weights.shape[0], dtype=jnp.int32)


def shares(amounts: jax.Array) -> jax.Array:
    """Amounts [C] of at least 0, divided by their sum; all 0 if the sum is 0.

    >>> print(shares(jnp.array([1.0, 3.0])), shares(jnp.array([0.0, 0.0])))
    [0.25 0.75] [0. 0.]
    """
    total = jnp.sum(amounts)
    return jnp.where(total > 0, amounts / jnp.where(total > 0, total, 1.0), 0.0)


def alike(weights: jax.Array) -> jax.Array:
    """Equal shares for all clients present, [C] float32.

    >>> print(alike(jnp.array([7.0, 0.0, 1.0])))
    [0.5 0.  0.5]
    """
    return shares((weights > 0).astype(float))


def combine(stack: Tree, factors: jax.Array) -> Tree:
    """The sum of the rows, each times its factor in `factors` [C], in float32 or better."""

    def one(x: jax.Array) -> jax.Array:
        return jnp.tensordot(factors.astype(x.dtype), x, axes=1, precision=jax.lax.Precision.HIGHEST)

    return jax.tree.map(one, wide(stack))


def distances(stack: Tree, centre: Tree) -> jax.Array:
    """Euclidean distance of each row to one message in float32 or better, over the whole tree: [C]."""

    def one(x: jax.Array, c: jax.Array) -> jax.Array:
        return jnp.sum(jnp.square(x - c[None]), axis=tuple(range(1, x.ndim)))

    return jnp.sqrt(sum(jax.tree.leaves(jax.tree.map(one, wide(stack), centre))))


def check_number(where: str, name: str, value: float, cure: str) -> None:
    """Raises a `ValueError` unless `value` is traced or a finite number."""
    if _validate.is_concrete(value) and not (np.ndim(value) == 0 and np.isfinite(value)):
        raise ValueError(f"{where}({name}={_validate.shown(value)}): {name} must be a finite number; {cure}.")
