"""Gradient accumulation for any training, as a change of its loss."""

from collections.abc import Callable

import jax
import jax.numpy as jnp

from jfed._base import _marks, _validate
from jfed.core import Tree


def in_microbatches(loss: Callable, count: int) -> Callable:
    """The same loss, whose gradient holds the activations of one microbatch at a time, and computes them twice.

    A batch that `count` does not divide gets the next larger number of microbatches that does.
    """

    def of_real_fn(params: Tree, batch: Tree, key: jax.Array | None = None, real: jax.Array | None = None) -> Tree:
        size = len(jax.tree.leaves(batch)[0])
        parts = dividing(count, size)
        batches, masks = jax.tree.map(lambda x: x.reshape(parts, -1, *x.shape[1:]), (batch, real))

        @jax.checkpoint
        def of_microbatch(given: tuple) -> Tree:
            examples, own_key, mask = given
            return loss(params, examples, own_key, **({} if mask is None else {"real": mask}))

        losses = jax.lax.map(of_microbatch, (batches, None if key is None else jax.random.split(key, parts), masks))
        return jax.tree.map(lambda x: x.reshape(size, *x.shape[2:]) if x.ndim > 1 else jnp.mean(x), losses)

    def loss_fn(params: Tree, batch: Tree, key: jax.Array | None = None) -> Tree:
        return of_real_fn(params, batch, key)

    if count == 1:
        return loss
    return _marks.carry(loss, of_real_fn if _validate.takes(loss, "real") else loss_fn, "independent")


def dividing(count: int, size: int) -> int:
    """The microbatches of so many examples: `count`, or the next larger number that divides them."""
    return next(n for n in range(min(count, size), size + 1) if size % n == 0)
