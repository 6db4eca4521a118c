"""Parts of a message that are averaged with weights of their own: prototypes, sub-models, edges and clusters."""

import math
from collections.abc import Callable
from typing import Any, NamedTuple

import jax
import jax.numpy as jnp

from jfed import tree
from jfed._programs import _nan
from jfed.compress._encoded import is_encoded
from jfed.core import Tree

_ROUNDING = 1e-6  # a weight that is meant to be 0, such as 1 - cosine, may lie so far below it


class Share(NamedTuple):
    """A part of a message that is averaged by row or by coordinate, over the clients that have a weight there.

    The weight multiplies that of the client. The server gets a `Share` of the mean value and the mean weight, both 0
    where no client has any. Only entries with a weight count as sent, besides the weights; booleans cost a bit each.

    Attributes:
      value: any tree.
      weight: at least 0. One array, whose axes are the first axes of each array of `value`, or a tree of such arrays
        like `value`. An axis of length 1 is repeated, also in `value`. A client with a negative weight is left out of
        the mean, and counted under `"dropped"`.
    """

    value: Tree
    weight: Tree


class Apart(NamedTuple):
    """A message whose values pass through the uplink, while the weights of its shares arrive as they were sent."""

    values: Tree  # the message, with each share's value in its place
    weights: Tree  # `Share(None, weight)` in the place of each share, and None elsewhere


def is_share(node: Any) -> bool:
    """Whether a node of a message is a `Share`."""
    return isinstance(node, Share)


def has_shares(message: Tree) -> bool:
    """Whether a message holds a `Share`."""
    return any(map(is_share, jax.tree.leaves(message, is_leaf=is_share)))


def apart(message: Tree) -> Tree:
    """Separates values from weights; a message without shares stays as it is."""
    if not has_shares(message):
        return message
    values = _each(lambda share: share.value, message)
    weights = jax.tree.map(lambda x: Share(None, x.weight) if is_share(x) else None, message, is_leaf=_is_whole)
    return Apart(values, weights)


def joined(message: Tree) -> Tree:
    """Undoes `apart`."""
    if not isinstance(message, Apart):
        return message

    def one(share: Share | None, value: Tree) -> Tree:
        return value if share is None else Share(value, share.weight)

    return jax.tree.map(one, message.weights, message.values, is_leaf=lambda node: node is None or is_share(node))


def weighted(message: Tree) -> Tree:
    """Multiplies each share by its weights, so that messages can be added."""

    def one(share: Share) -> Share:
        value = _by_array(lambda x, w: jnp.where(w > 0, x * w.astype(x.dtype), 0), share)
        return Share(value, jax.tree.map(_summable, share.weight))

    return _each(one, message)


def _summable(weight: jax.Array) -> jax.Array:
    """Weights as floats; negative ones become NaN, for which the round drops their client."""
    if jnp.result_type(weight) == jnp.bool_:
        return jnp.asarray(weight, float)
    return _nan.where(weight < -_ROUNDING, jnp.nan, jnp.asarray(weight, float))


def averaged(mean: Tree) -> Tree:
    """Divides each share of a mean of `weighted` messages by its mean weights."""

    def one(share: Share) -> Share:
        return Share(_by_array(lambda x, w: tree.ratio(x, w).astype(x.dtype), share), share.weight)

    return _each(one, mean)


def nbytes(message: Tree) -> jax.Array:
    """The bytes of a message, [], without the entries of shares that have no weight."""
    dtype = tree.number_of_bytes(tree.nbytes(message)).dtype

    def of_entries(x: jax.Array, w: jax.Array) -> jax.Array:
        repeats = math.prod(jnp.broadcast_shapes(x.shape, w.shape)) // max(w.size, 1)
        return jnp.minimum(jnp.sum(w > 0, dtype=dtype) * repeats, x.size) * x.dtype.itemsize

    def of_weights(w: jax.Array) -> int:
        return -(-w.size // 8) if w.dtype == bool else tree.nbytes(w)

    total = jnp.zeros((), dtype)
    for node in jax.tree.leaves(message, is_leaf=is_share):
        if is_share(node):
            total += sum(jax.tree.leaves(_by_array(of_entries, node)))
            total += dtype.type(sum(of_weights(jnp.asarray(w)) for w in jax.tree.leaves(node.weight)))
        else:
            total += dtype.type(tree.nbytes(jnp.asarray(node)))
    return total


def _each(change: Callable[[Share], Tree], message: Tree) -> Tree:
    return jax.tree.map(lambda node: change(node) if is_share(node) else node, message, is_leaf=_is_whole)


def _is_whole(node: Any) -> bool:
    """A compressed array that is taken apart loses its derivative."""
    return is_share(node) or is_encoded(node)


def _by_array(function: Callable[[jax.Array, jax.Array], Any], share: Share) -> Tree:
    """Calls a function with each array of a share and its weights, which have as many axes."""

    def one(x: jax.Array, w: jax.Array) -> Any:
        fits = all(a == b or 1 in (a, b) for a, b in zip(x.shape, w.shape, strict=False))
        if w.ndim > x.ndim or not fits:
            raise ValueError(
                f"Share(value of shape {x.shape}, weight of shape {w.shape}): the shape of the weight must match the "
                "leading axes of the value. Give one weight for each row of the value, or one for each entry."
            )
        return function(x, w.reshape(w.shape + (1,) * (x.ndim - w.ndim)))

    return jax.tree.map(lambda w, part: jax.tree.map(lambda x: one(x, jnp.asarray(w)), part), share.weight, share.value)
