"""Rejects losses that cannot be trained in parts of a batch, since their parts do not average to the whole.

A mean over examples can be. If examples influence each other, as in batch normalisation, or the loss is a sum or a mean
over tokens, the mean of the parts is another number than the loss of the batch.

Notation: B examples in a batch.
"""

import re
from collections.abc import Callable

import jax
import jax.numpy as jnp

from jfed._influence import influence_each_other
from jfed._validate import takes
from jfed.core import Tree
from jfed.parallel.layers.layered import Axes, Layered, Parts


def unfilled(loss: Callable) -> Callable:
    """A loss `(params, batch, key)` of full batches, from one that may also take `real`, a mask of rows.

    Losses take `real` for clients whose last batch is padded (`jfed.local`).
    """
    if not takes(loss, "real"):
        return loss

    def loss_fn(params: Tree, batch: Tree, key: jax.Array) -> Tree:
        return loss(params, batch, key, real=jnp.ones(jax.tree.leaves(batch)[0].shape[0], bool))

    return loss_fn


def check_loss(where: str, loss: Callable, params: Tree, batch: Tree, key: jax.Array, parts: int) -> None:
    """Raises a `ValueError` if there are several parts, and their mean is not the loss of the batch."""
    if parts == 1:
        return
    loss = unfilled(loss)
    if influence_each_other(loss, params, batch, key):
        raise ValueError(
            f"{where}(loss=...): its examples influence each other, or it is no mean over them, so {parts} parts of a "
            "batch do not have the gradient of the whole; return a pair (total, count), such as the sum over tokens "
            "and their number, or set separate=True to make each part a batch of its own."
        )

    def doubled(params: Tree, batch: Tree, key: jax.Array) -> jax.Array:
        """1 if the loss is a mean, whatever the batch: a batch beside its copy has the same."""
        twice = jax.tree.map(lambda x: jnp.concatenate([x, x]), batch)
        return 1 + (loss(params, twice, key) - loss(params, batch, key)) ** 2

    def program(copies: int) -> str:
        """The loss's program for that many copies of the batch, without shapes: that of a mean divides by B."""
        longer = jax.tree.map(lambda x: jax.ShapeDtypeStruct((copies * x.shape[0], *x.shape[1:]), x.dtype), batch)
        return re.sub(r"\[[^\[\]]*\]", "", str(jax.make_jaxpr(loss)(params, longer, key)))

    try:
        one_number = jax.eval_shape(loss, params, batch, key).shape == () and program(1) == program(2)
    except Exception:  # it returns a pair, or its own trace says why
        return
    if one_number and influence_each_other(doubled, params, batch, key):
        raise ValueError(
            f"{where}(loss=...): returns a sum over examples, but {parts} parts of it would be averaged; return one "
            "value an example, or their mean."
        )


def check_rows(where: str, name: str, f: Callable, params: Tree, batch: Tree, parts: int) -> None:
    """Raises a `ValueError` if there are several parts, and examples influence each other in `f(params, batch)`."""
    if parts > 1 and influence_each_other(f, params, batch):
        raise ValueError(
            f"{where}: in its {name} examples influence each other, so {parts} parts of a batch do not have the "
            "gradient of the whole; treat each example by itself, as layer normalisation does."
        )


def check_layered(where: str, model: Layered, shapes: Parts, batch: Tree, parts: int) -> None:
    """Raises a `ValueError` if there are several parts, and examples influence each other in a user's layered model.

    Models of the kit treat examples one by one. `shapes` has blocks [v, n, ...], and the batch leaves [B, ...].
    """
    if parts == 1 or model.functions.__module__.startswith("jfed."):
        return
    functions = model.functions(Axes())
    block = jax.tree.map(lambda x: jax.ShapeDtypeStruct(x.shape[2:], x.dtype), shapes.blocks)
    try:
        h = jax.eval_shape(functions.enter, shapes.enter, batch)
    except Exception:  # the mesh's own trace says why
        return
    check_rows(where, "`enter`", functions.enter, shapes.enter, batch, parts)
    check_rows(where, "`block`", functions.block, block, h, parts)
    check_rows(where, "`leave`", lambda params, given: functions.leave(params, *given), shapes.leave, (h, batch), parts)
