"""The loss of a part of a batch and its gradient, and checks that the parts add up to the loss of the whole batch.

Notation: B examples in a batch.
"""

from collections.abc import Callable
from typing import NamedTuple

import jax
import jax.numpy as jnp
from jax import lax

from jfed._base import _running, _validate
from jfed._jax.equality.content import outline
from jfed._programs._probe import influence_each_other
from jfed.core import Tree
from jfed.tree import _sum_and_gradient, has_running, wide


def loss_and_gradient(where: str, loss: Callable) -> Callable:
    """Differentiates a mean loss: `(params, batch, key) -> (mean loss, gradient)`, as `total_and_gradient`."""
    one = total_and_gradient(where, loss)
    return lambda params, batch, key: over_count(*one(params, batch, key), like=params)


class Total(NamedTuple):
    """A loss, or a sum of losses and their number."""

    loss: jax.Array  # []
    count: jax.Array | None = None  # type: ignore[assignment]  # [], the divisor of the loss; None: all parts of a batch have equal weight


def total_of(where: str, loss: Callable) -> Callable[..., tuple[jax.Array, jax.Array | None]]:
    """Reduces a loss to the fields of a `Total`: `(params, batch, key) -> (loss, count)`.

    The loss returns losses of single examples, [B], or their mean, []; or a pair of totals and counts, [B] or [] each.
    """

    def total_loss(params: Tree, batch: Tree, key: jax.Array) -> tuple[jax.Array, jax.Array | None]:
        found = unfilled(loss)(params, batch, key)
        length = next((jnp.shape(x)[:1] for x in jax.tree.leaves(batch)), ())
        pair = isinstance(found, tuple) and len(found) == 2
        values = [jnp.asarray(x) for x in (found if pair else [found])]
        if any(x.shape not in ((), length) for x in values):
            raise ValueError(
                f"{where}: the loss returned shape {' and '.join(str(x.shape) for x in values)} for a batch whose "
                f"leading axis has shape {length}. Let it return one value per example, or their mean, or a pair "
                "(total, count)."
            )
        if not pair:
            return jnp.mean(wide(values[0])), None
        total, count = (jnp.sum(wide(x)) for x in values)
        return total, lax.stop_gradient(count).astype(total.dtype)

    return total_loss


def total_and_gradient(where: str, loss: Callable) -> Callable[..., tuple[Total, Tree]]:
    """Differentiates a loss of `total_of`: `(params, batch, key) -> (Total, gradient of its loss)`."""
    total_loss = total_of(where, loss)

    @_running.as_step
    def gradient_fn(params: Tree, batch: Tree, key: jax.Array) -> tuple[Total, Tree]:
        (total, count), gradient = _sum_and_gradient(where, total_loss)(params, batch, key)
        return Total(total, count), gradient

    return gradient_fn


def over_count(total: Total, gradient: Tree, like: Tree) -> tuple[jax.Array, Tree]:
    """Divides loss and gradient by the count; both are 0 if nothing was counted.

    A sum may be in float32 where `like`, and so the mean, is in half precision.
    """
    if total.count is None:
        return total.loss, gradient
    count = jnp.where(total.count == 0, 1, total.count)
    return total.loss / count, jax.tree.map(lambda g, p: (g / count).astype(p.dtype), gradient, like)


def unfilled(loss: Callable) -> Callable:
    """A loss `(params, batch, key)` of full batches, from one that may also take `real`, a mask of rows.

    Losses take `real` for clients whose last batch is padded (`jfed.local`).
    """
    if not _validate.takes(loss, "real"):
        return loss

    def loss_fn(params: Tree, batch: Tree, key: jax.Array) -> Tree:
        return loss(params, batch, key, real=jnp.ones(jax.tree.leaves(batch)[0].shape[0], bool))

    return loss_fn


def check_parts(where: str, loss: Callable, params: Tree, batch: Tree, key: jax.Array, parts: int) -> None:
    """Checks that the mean over parts of a batch is the loss of the batch.

    It is not for a sum, for batch normalisation or for a mean over tokens, which are refused.
    """
    if influence_each_other(loss, params, batch, key):
        raise ValueError(
            f"{where}(loss=...): in this loss the examples influence each other, or it is not a plain mean over them, "
            f"so splitting a batch into {parts} parts changes its gradient. For a mean over tokens, let the loss "
            "return a pair (total, count). For batch normalisation and the like, set separate=True to treat each part "
            "as a batch of its own."
        )
    refuse_sum(where, loss, params, batch, key, parts)


def check_mean(where: str, loss: Callable, params: Tree, batch: Tree, key: jax.Array, parts: int) -> None:
    """Checks a loss whose microbatches are batches of their own: one number must be a plain mean over examples."""
    refuse_sum(where, loss, params, batch, key, parts)
    loss = unfilled(loss)
    returned = jax.eval_shape(loss, params, batch, key)
    is_one_number = isinstance(returned, jax.ShapeDtypeStruct) and returned.shape == ()
    if is_one_number and not has_running(params) and influence_each_other(loss, params, batch, key):
        raise ValueError(
            f"{where}(loss=...): this loss is not a plain mean over its examples, so splitting a batch into {parts} "
            "microbatches changes its gradient. Let the loss return one value per example, or a pair (total, count), "
            "such as the sum over tokens and their number."
        )


def refuse_sum(where: str, loss: Callable, params: Tree, batch: Tree, key: jax.Array, parts: int) -> None:
    """Raises a `ValueError` if a loss returns the sum over its examples, since those of several parts are averaged."""

    def doubled(params: Tree, batch: Tree, key: jax.Array) -> jax.Array:
        """1 if the loss is a mean, whatever the batch: a batch beside its copy has the same."""
        twice = jax.tree.map(lambda x: jnp.concatenate([x, x]), batch)
        return 1 + (loss(params, twice, key) - loss(params, batch, key)) ** 2

    def program(copies: int) -> list:
        """The loss's program for that many copies of the batch, without shapes: that of a mean divides by B."""
        longer = jax.tree.map(lambda x: jax.ShapeDtypeStruct((copies * x.shape[0], *x.shape[1:]), x.dtype), batch)
        return outline(jax.make_jaxpr(loss)(params, longer, key).jaxpr)

    try:
        one_number = jax.eval_shape(loss, params, batch, key).shape == () and program(1) == program(2)
    except Exception:  # it returns a pair, or its own trace says why
        return
    if one_number and influence_each_other(doubled, params, batch, key):
        raise ValueError(
            f"{where}(loss=...): the loss returns a sum over examples, but the losses of {parts} parts of a batch are "
            "averaged, so the gradient would be too small. Let it return one value per example, or their mean."
        )


def check_rows(where: str, name: str, f: Callable, params: Tree, batch: Tree, parts: int) -> None:
    """Refuses several parts if examples influence each other in `f(params, batch)`."""
    if parts > 1 and influence_each_other(f, params, batch):
        raise ValueError(
            f"{where}: in the function {name}, the examples influence each other (as in batch normalisation), so "
            f"splitting a batch into {parts} parts changes its gradient. Compute each example independently of the "
            "others, as layer normalisation does."
        )
