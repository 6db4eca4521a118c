"""Inner products, distances and cosines of all pairs of messages, from one Gram matrix.

A second Gram matrix is computed only if the rounding errors of the first are too large. That takes a loop which
ends on a computed value, so a GPU waits for its host in each turn.

Notation: C slots, m clients present.
"""

import jax
import jax.numpy as jnp

from jfed import tree
from jfed._base import _axis
from jfed.aggregate._columns import Operation, apply
from jfed.aggregate._rows import origin
from jfed.core import Tree

FAR = 1e30
"""The squared distance of messages whose squares overflow; the sum of a million of them is still finite."""

_BLURRED = 1e-2  # of a row's squared distance from the centre; smaller squared distances lose two digits or more


def gram(stack: Tree, centre: jax.Array | None = None) -> jax.Array:
    """The inner products of all rows, [C, C], in float32 or better; with `centre`, of their differences to that row."""
    row = origin(stack) if centre is None else tree.wide(tree.take(stack, centre))
    products = apply(Operation(_products, "gram", is_sum=True, takes_message=True), stack, row)
    return (products + jnp.transpose(products)) / 2


def _products(x: jax.Array, centre: jax.Array) -> jax.Array:
    rows = (x - centre[None]).reshape(x.shape[0], -1)
    return jnp.matmul(rows, rows.T, precision=jax.lax.Precision.HIGHEST)


def squared_distances(stack: Tree, present: jax.Array, products: jax.Array | None = None) -> jax.Array:
    """The squared distances of all rows, [C, C]; `products` is their `gram`, if the caller has it.

    Rounding blurs distances that are small beside the norms, as those between the models of peers are. Only then is the
    Gram matrix computed again, around the most central client. A mean would not do, since an outlier drags it away.
    """
    middle = jnp.sum(present, dtype=jnp.int32) // 2

    def most_central(products: jax.Array) -> tuple[jax.Array, jax.Array]:
        """The client that is nearest to a majority, and whether its distances are blurred."""
        squares = jnp.where(present[None], _squares(products), jnp.inf)
        radius = jnp.where(present, jnp.sort(squares, axis=1)[:, middle], jnp.inf)
        client = jnp.argmin(radius)
        return client, (middle > 0) & (radius[client] < _BLURRED * products[client, client])

    def recentred(found: tuple) -> tuple:
        _, client, _, looks = found
        products = gram(stack, client)
        return products, *most_central(products), looks + 1

    products = gram(stack) if products is None else products
    first = _axis.typed_like((products, *most_central(products), jnp.int32(0)), (products, present))
    products, *_ = jax.lax.while_loop(lambda found: found[2] & (found[3] < middle), recentred, first)
    return _squares(products)


def _squares(products: jax.Array) -> jax.Array:
    norms = jnp.diagonal(products)
    squares = (norms[:, None] + norms[None]) - 2 * products
    squares = jnp.where(jnp.isfinite(squares), jnp.clip(squares, 0.0, FAR), FAR)
    return jnp.where(jnp.eye(norms.size, dtype=bool), 0.0, squares)


def cosines(products: jax.Array) -> jax.Array:
    """The cosines of all pairs from their inner products, [C, C]; 0 if a norm is 0 or overflows."""
    norms = jnp.sqrt(jnp.diagonal(products))
    lengths = norms[:, None] * norms[None]
    found = tree.ratio(products, lengths)
    return jnp.where((lengths > 0) & jnp.isfinite(found), jnp.clip(found, -1.0, 1.0), 0.0)


def others(present: jax.Array) -> jax.Array:
    """The pairs of different clients that are both present, [C, C] bool."""
    return present[:, None] & present[None] & ~jnp.eye(present.size, dtype=bool)


def krum_scores(squares: jax.Array, present: jax.Array, byzantine: int | jax.Array) -> jax.Array:
    """Each client's sum of squared distances to its m - byzantine - 2 nearest others, and at least to one; [C]."""
    neighbours = jnp.maximum(jnp.sum(present, dtype=jnp.int32) - byzantine - 2, 1)
    nearest = jnp.sort(jnp.where(others(present), squares, jnp.inf), axis=1)
    counts = jnp.arange(present.size)[None] < neighbours
    return jnp.sum(jnp.where(counts, nearest, 0.0), axis=1)
