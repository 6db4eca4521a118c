"""Pairs of LoRA matrices in a tree of parameters.

A pair is `{"a": [m, r], "b": [r, n]}`, and perhaps `"added"`, the matrix to which their product is added.
"""

from collections.abc import Callable
from typing import Any, NamedTuple

import jax
import jax.numpy as jnp
import numpy as np

from jfed.core import Tree

Pair = dict[str, jax.Array]


def is_pair(node: Any) -> bool:
    """Whether a node of a tree is a layer with LoRA matrices."""
    if not isinstance(node, dict) or any(getattr(node.get(name), "ndim", 0) != 2 for name in "ab"):
        return False
    return np.shape(node["a"])[1] == np.shape(node["b"])[0]


def _map_layers(of_pairs: Callable, params: Tree, *rest: Tree, others: Callable = lambda *arrays: arrays[-1]) -> Tree:
    def one(*nodes: Tree) -> Tree:
        if not is_pair(nodes[0]):
            return others(*nodes)
        beside = sorted(nodes[0].keys() - {"a", "b", "added"})  # such as the layer's bias
        pairs = [{name: x for name, x in node.items() if name not in beside} for node in nodes]
        arrays = [{name: node[name] for name in beside} for node in nodes]
        return of_pairs(*pairs) | _map_layers(of_pairs, *arrays, others=others)

    return jax.tree.map(one, params, *rest, is_leaf=is_pair)


class Layout(NamedTuple):
    """Where the parameters of a method's state have their pairs; by default as in `models.lora`.

    Attributes:
      map: `(of_pairs, params, *trees, others=) -> tree` maps the pairs by one function, and other arrays by `others`,
        which by default takes those of the last tree. The further trees are results of `map`.
      stored: `(params, tree of their next pairs, key) -> params`.
    """

    map: Callable = _map_layers
    stored: Callable = lambda params, pairs, key: pairs

    def pairs(self, params: Tree) -> list[Pair]:
        """Lists the pairs."""
        found = []

        def note(pair: Pair) -> Pair:
            found.append(pair)
            return pair

        self.map(note, params)
        return found

    def only(self, names: tuple[str, ...], params: Tree, *trees: Tree) -> Tree:
        """The last tree with only these entries of each pair, and all other arrays."""
        return self.map(lambda *pairs: {name: pairs[-1][name] for name in names}, params, *trees)


BY_LAYER = Layout()


def product(a: jax.Array, b: jax.Array) -> jax.Array:
    """A B in full precision; by default accelerators round the operands by more than a round changes them."""
    return jnp.matmul(a, b, precision="highest")


def norm_of_product(a: jax.Array, b: jax.Array) -> jax.Array:
    """The Frobenius norm of A B, without forming it."""
    return jnp.sqrt(jnp.maximum(jnp.sum(product(a.T, a) * product(b, b.T)), 0))


def plus(x: jax.Array, change: jax.Array) -> jax.Array:
    """An array plus a change of it as a matrix."""
    return (x + change.reshape(x.shape)).astype(x.dtype)


def columns(has: jax.Array, pair: Pair, otherwise: Pair | None = None) -> Pair:
    """The columns `has` [r] of a pair, and for the others those of `otherwise`, or 0."""
    a, b = (0, 0) if otherwise is None else (otherwise["a"], otherwise["b"])
    return {"a": jnp.where(has[None], pair["a"], a), "b": jnp.where(has[:, None], pair["b"], b)}


def first(rank: jax.Array | None, pair: Pair, otherwise: Pair | None = None) -> Pair:
    """The first `rank` columns of a pair, as in `columns`; None stands for all."""
    return pair if rank is None else columns(jnp.arange(len(pair["b"])) < rank, pair, otherwise)
