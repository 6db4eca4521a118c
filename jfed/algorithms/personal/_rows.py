"""Linear algebra on trees whose leaves have a row for each client, for servers that compare or mix clients' models.

Notation: R rows.
"""

import jax
import jax.numpy as jnp

from jfed import tree
from jfed.core import Tree


def repeated(params: Tree, rows: int) -> Tree:
    """Copies of a tree, leaves [R, ...]."""
    return jax.tree.map(lambda x: jnp.repeat(x[None], rows, 0), params)


def mixed(weights: jax.Array, rows: Tree) -> Tree:
    """The sums of the rows by weights [..., R], in the dtypes of the rows."""
    return jax.tree.map(lambda x: jnp.tensordot(weights, tree.wide(x), 1, precision="highest").astype(x.dtype), rows)


def members(cluster_of: jax.Array, clusters: int, weights: jax.Array) -> jax.Array:
    """Whether each row is in each cluster and has a weight, [clusters, R] of 0 and 1."""
    return jax.nn.one_hot(cluster_of, clusters, axis=0) * (weights > 0)[None]


def means(weights: jax.Array, rows: Tree) -> Tree:
    """The means of the rows by weights [M, R], leaves [M, ...]; zeros where all weights are 0."""
    return mixed(tree.ratio(weights, jnp.sum(weights, 1, keepdims=True)), rows)


def products(rows: Tree) -> jax.Array:
    """The inner products of all pairs of rows, [R, R], without running statistics."""
    return jnp.sum(jnp.stack([jnp.matmul(x, x.T, precision="highest") for x in _matrices(rows)]), 0)


def cosines(rows: Tree) -> jax.Array:
    """The cosines of all pairs of rows, [R, R], without running statistics; 0 for a row of zeros."""
    inner = products(rows)
    lengths = jnp.sqrt(jnp.diag(inner))
    return tree.ratio(inner, jnp.outer(lengths, lengths))


def norms(rows: Tree) -> jax.Array:
    """The Euclidean norm of each row, [R], without running statistics."""
    return jnp.sqrt(sum(jnp.sum(x**2, 1) for x in _matrices(rows)))


def _matrices(rows: Tree) -> list[jax.Array]:
    return [x.reshape(len(x), -1) for x in jax.tree.leaves(tree.wide(tree.without_running(rows)))]
