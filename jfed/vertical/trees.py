"""Boosted trees over the columns of several parties (SecureBoost, Cheng et al. 2019, arXiv:1901.08755).

Each party adds up gradients and second derivatives by node, column and bin, and names the best split of its own
columns. The label holder takes the best of these. That is the split which a tree over all columns in one place would
take, so that both are equal.

In the paper parties see the sums under encryption. Here the arithmetic is the same, in the clear: without encryption
the gradients give the labels away.

Notation: E examples, F_p columns of party p, K bins, D depth, T trees.
"""

from collections.abc import Mapping
from typing import Any, NamedTuple

import jax
import jax.numpy as jnp
import numpy as np
from jax import lax

from jfed._base import _validate
from jfed._training import _labels


class Trees(NamedTuple):
    """Boosted trees. Node i of depth d has the children 2 i and 2 i + 1 of depth d + 1."""

    party: tuple[jax.Array, ...]  # for each depth d, [T, 2^d] int32: whose column splits a node, in alphabetical order
    column: tuple[jax.Array, ...]  # [T, 2^d] int32, that party's column
    bin: tuple[jax.Array, ...]  # [T, 2^d] int32: examples of a higher bin go to the right
    value: jax.Array  # [T, 2^D] float32, what a leaf adds to the logit


def edges(x: np.ndarray, *, bins: int = 64) -> np.ndarray:
    """Limits between the bins of each column, [F, K - 1], at equal shares of its values, or at each if they are few."""
    _validate.at_least_one("edges", "bins", bins, "64 is usual")
    _validate.within("edges", "bins", bins, 2, 256, "64 is usual")
    x = _filled("edges", x)
    limits = np.quantile(x, np.arange(1, bins) / bins, axis=0, method="lower").T.astype(float)
    for limit, column in zip(limits, np.transpose(x), strict=True):
        if len(values := np.unique(column)) <= bins:
            limit[:] = np.inf
            limit[: len(values) - 1] = values[:-1]
    return limits


def binned(x: np.ndarray, limits: np.ndarray) -> np.ndarray:
    """The bin of each value, [E, F] uint8: the number of limits below it."""
    columns = zip(limits, np.transpose(_filled("binned", x)), strict=True)
    return np.stack([np.searchsorted(limit, column, side="left") for limit, column in columns], axis=1).astype(np.uint8)


def _filled(where: str, x: np.ndarray) -> np.ndarray:
    if (gaps := _labels.gaps(x)).any():
        raise ValueError(
            f"{where}(x): a value is missing, first in row {np.argwhere(gaps)[0][0]} (counted from 0), and these trees "
            "cannot handle missing values. Fill them in, and add a column that marks which were missing."
        )
    return np.asarray(x)


def boost(
    parties: Mapping[str, Any],
    y: jax.Array,
    *,
    trees: int = 40,
    depth: int = 6,
    learning_rate: float = 0.1,
    regularisation: float = 1.0,
    least_weight: float = 1.0,
) -> Trees:
    """Fits boosted trees to two classes by the logistic loss. Compile it with `jax.jit`, the settings fixed.

    Args:
      parties: each party's features as bins, [E, F_p] uint8, by its name; see `binned`.
      y: the labels, [E], which are 0 or 1, or -100 for no label. With any other label the trees are NaN.
      trees: the number of trees.
      depth: the depth of each tree.
      learning_rate: the shrinkage, by which each tree's leaf values are multiplied.
      regularisation: lambda, the L2 penalty on leaf values.
      least_weight: the minimum child weight, which is the smallest sum of second derivatives in a child.

    Returns:
      The fitted `Trees`.
    """
    for name, value in (("trees", trees), ("depth", depth)):
        _validate.at_least_one("boost", name, value, "40 trees of depth 6 are usual")
    _validate.positive("boost", "learning_rate", learning_rate, "0.1 is usual")
    _validate.at_least_zero("boost", "regularisation", regularisation, "1 is usual")

    y, missing = _labels.two("boost", y)
    ordered = [parties[name] for name in sorted(parties)]  # as `jax.jit` hands on a dict

    def tree(logits: jax.Array, _: None) -> tuple[jax.Array, tuple]:
        p = jax.nn.sigmoid(logits)
        slope = jnp.stack([p - y, p * (1 - p)], axis=1)  # first and second derivatives
        slope = jnp.where(missing[:, None], 0.0, slope)
        node, chosen = jnp.zeros(len(y), jnp.int32), []
        for level in range(depth):
            best = [_best(x, node, slope, 2**level, regularisation, least_weight) for x in ordered]
            gain, columns, limits = map(jnp.stack, zip(*best, strict=True))
            party = jnp.argmax(gain, axis=0).astype(jnp.int32)  # the first party, if equal
            column, limit = (jnp.take_along_axis(x, party[None], 0)[0] for x in (columns, limits))
            chosen.append((party, column, limit))
            node = 2 * node + _right(parties, node, party, column, limit)
        sums = jax.ops.segment_sum(slope, node, 2**depth)
        value = -learning_rate * sums[:, 0] / _curvature(sums, regularisation)
        return logits + value[node], (*zip(*chosen, strict=True), value)

    _, found = lax.scan(tree, jnp.zeros(len(y)), length=trees)
    return Trees(*found)


def logits(fitted: Trees, parties: Mapping[str, Any]) -> jax.Array:
    """The logits of examples, [E], given each party's bins."""
    count = len(next(iter(parties.values())))

    def add(total: jax.Array, tree: Trees) -> tuple[jax.Array, None]:
        node = jnp.zeros(count, jnp.int32)
        for party, column, limit in zip(tree.party, tree.column, tree.bin, strict=True):
            node = 2 * node + _right(parties, node, party, column, limit)
        return total + tree.value[node], None

    return lax.scan(add, jnp.zeros(count), fitted)[0]


def _curvature(sums: jax.Array, regularisation: float) -> jax.Array:
    """The divisor of a Newton step; infinite, for no step, in a node that is empty or sure of all its examples."""
    total = sums[..., 1] + regularisation
    return jnp.where(total <= 0, jnp.inf, total)


def _best(
    x: jax.Array, node: jax.Array, slope: jax.Array, nodes: int, regularisation: float, least_weight: float
) -> tuple[jax.Array, jax.Array, jax.Array]:
    """A party's best split of each node, from sums over its own columns: gain, column and bin, [nodes] each."""

    def sums_of(column: jax.Array) -> jax.Array:
        return jax.ops.segment_sum(slope, node * 256 + column, nodes * 256).reshape(nodes, 256, 2)

    left = jnp.cumsum(lax.map(sums_of, x.T.astype(jnp.int32)), axis=2)  # [F, nodes, bins, 2], up to each bin
    whole = left[:, :, -1:]

    def score(sums: jax.Array) -> jax.Array:
        return jnp.square(sums[..., 0]) / _curvature(sums, regularisation)

    right = whole - left
    gain = score(left) + score(right) - score(whole)
    allowed = (left[..., 1] >= least_weight) & (right[..., 1] >= least_weight)
    gain = jnp.where(allowed & (gain > 0), gain, 0.0)
    flat = jnp.moveaxis(gain, 1, 0).reshape(nodes, -1)  # by column, then by bin
    place = jnp.argmax(flat, axis=1)
    gain = jnp.max(flat, axis=1)
    return gain, place // 256, jnp.where(gain > 0, place % 256, 255)  # 255: all examples stay on the left


def _right(
    parties: Mapping[str, Any], node: jax.Array, party: jax.Array, column: jax.Array, limit: jax.Array
) -> jax.Array:
    """Whether each example goes to the right, [E] int32: each party answers for the nodes that it splits."""
    answers = [
        jnp.take_along_axis(x, column[node][:, None], axis=1)[:, 0].astype(jnp.int32) > limit[node]
        for _, x in sorted(parties.items())
    ]
    return jnp.take_along_axis(jnp.stack(answers), party[node][None], 0)[0].astype(jnp.int32)
