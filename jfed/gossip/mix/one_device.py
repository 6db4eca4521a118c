"""Mixing on one device, as a matrix product or by gathering rows.

Notation: n peers.
"""

import functools
from collections.abc import Callable

import jax
import jax.numpy as jnp
from jax import lax

from jfed.core import Tree
from jfed.gossip.mix.weights import Mixer, Mixing, Weights, column, decoded, senders
from jfed.gossip.topology.graph import Topology, peers

_UNROLLED = 16  # slots; more of them run in a loop, so that programs stay small


def dense() -> Mixing:
    """Mixing as a product with the mixing matrix, for graphs in which most peers are neighbours. On one device.

    A number that is not finite spreads to all peers if its peer sends to any, since 0 times it is not 0.
    """
    return functools.partial(_mixer, _by_product)


def sparse() -> Mixing:
    """Mixing slot by slot, by gathering the rows received, for graphs with few neighbours. On one device."""
    return functools.partial(_mixer, _by_slots)


def automatic() -> Mixing:
    """Mixing by `dense` if peers have more neighbours than an eighth of all peers, else by `sparse`. On one device."""
    return lambda topology: (dense() if topology.source.shape[1] * 8 > peers(topology) else sparse())(topology)


def _mixer(weighted_sum: Callable, topology: Topology) -> Mixer:
    def combine(own: Tree, sent: Tree, weights: Weights, key: jax.Array) -> Tree:
        return weighted_sum(own, sent, weights, senders(topology, weights.round))

    def hear(tree: Tree, slot: int, round: jax.Array) -> Tree:
        return jax.tree.map(lambda x: jnp.take(x, senders(topology, round)[slot], axis=0), tree)

    return Mixer(topology, combine, hear)


def _by_product(own: Tree, sent: Tree, weights: Weights, source: jax.Array) -> Tree:
    n = source.shape[1]
    me = jnp.broadcast_to(jnp.arange(n)[None], source.shape)
    matrix = jnp.zeros((n, n)).at[me, source].add(weights.heard)
    sends = jnp.any(matrix != 0, axis=0)  # [n], whether any peer receives from this one
    receives = jnp.any(matrix != 0, axis=1)

    def product(y):
        y = jnp.where(column(sends, y), y, 0)
        return jnp.matmul(matrix, y.reshape(n, -1), precision=lax.Precision.HIGHEST).reshape(y.shape)

    def one(x, y):
        if sent is not own:
            return (column(weights.own, x) * x + product(y)).astype(x.dtype)
        z = x - jnp.take(x, jnp.argmax(sends), axis=0)[None]  # 0 if all models equal this sender's
        given_up = jnp.where(column(receives, x), column(jnp.sum(weights.heard, 0), x) * z, 0)
        return (column(weights.total, x) * x - given_up + product(z)).astype(x.dtype)

    return jax.tree.map(one, own, decoded(sent))


def _by_slots(own: Tree, sent: Tree, weights: Weights, source: jax.Array) -> Tree:
    def one(x, y):
        def add(s, mixed):
            weight = column(weights.heard[s], y)
            return mixed + jnp.where(weight != 0, weight * (jnp.take(y, source[s], axis=0) - x), 0)

        mixed = column(weights.total, x) * x
        if len(source) > _UNROLLED:
            return lax.fori_loop(0, len(source), add, mixed).astype(x.dtype)
        for s in range(len(source)):
            mixed = add(s, mixed)
        return mixed.astype(x.dtype)

    return jax.tree.map(one, own, decoded(sent))
