"""Mixers: on one device as a matrix product or by gathering rows, and between devices by collective permutes.

On a mesh each device has one peer or a block of peers. It receives each row once, however many of its peers need it.
The transfers are split into permutations of devices, each carrying as many rows as its busiest pair needs.

Notation: n peers, S slots, m devices, b = n / m peers of each.
"""

import functools
from collections.abc import Callable
from typing import NamedTuple

import jax
import jax.numpy as jnp
import numpy as np
from jax import lax
from jax.sharding import Mesh, NamedSharding, PartitionSpec

from jfed import mesh as meshes
from jfed._base import _axis, _origins
from jfed._distributed import _explicit
from jfed.core import Tree
from jfed.gossip.mix.weights import Mixer, Mixing, Weights, column, decoded, senders
from jfed.gossip.topology.graph import Topology, peers, permutations_of
from jfed.tree import total

_UNROLLED = 16  # slots; more of them run in a loop, so that programs stay small


@_origins.recorded
def dense() -> Mixing:
    """Mixing as a product with the mixing matrix, for graphs in which most peers are neighbours. On one device.

    A number that is not finite spreads to all peers if its peer sends to any, since 0 times it is not 0.
    """
    return functools.partial(_mixer, _by_product)


@_origins.recorded
def sparse() -> Mixing:
    """Mixing slot by slot, by gathering the rows received, for graphs with few neighbours. On one device."""
    return functools.partial(_mixer, _by_slots)


@_origins.recorded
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


@_origins.recorded
def on_mesh(mesh: Mesh, *, axis: str = "peers") -> Mixing:
    """Mixing by collective permutes between the devices along one mesh axis, each with a block of n / m peers.

    A device receives each row once, however many of its peers need it; with one peer a device, a slot is one permute.
    Messages of `jfed.compress` are sent packed and decoded at the receiver. For a topology that changes, the program
    contains the permutes of all its rounds, and one branch of them runs. The mesh may span processes.
    """
    m = meshes.devices_along("on_mesh", mesh, axis)
    if mesh.explicit_axes:
        return functools.partial(_mixer_on_any_axes, mesh, axis)

    def mixing(topology: Topology) -> Mixer:
        n = peers(topology)
        if n % m:
            raise ValueError(
                f"on_mesh(mesh of {m} devices): {n} peers cannot be split evenly over {m} devices. Use a multiple of "
                f"{m} peers, such as {-(-n // m) * m}."
            )
        rounds = [blocks_of(source, m) for source in topology.source]
        split, alike = PartitionSpec(axis), PartitionSpec()

        def combine(own: Tree, sent: Tree, weights: Weights, key: jax.Array) -> Tree:
            del key

            @meshes.shard_map(
                mesh=mesh, in_specs=(split, split, split, PartitionSpec(None, axis), alike), out_specs=split
            )
            def on_each(own, sent, whole, received, t):
                return _branch(t, rounds, lambda blocks, sent: _mixed(blocks, own, sent, whole, received, axis), sent)

            return on_each(own, sent, weights.total, weights.heard, weights.round)

        def hear(tree: Tree, slot: int, round: jax.Array) -> Tree:
            @meshes.shard_map(mesh=mesh, in_specs=(split, alike), out_specs=split)
            def on_each(tree, t):
                def receive(blocks, tree):
                    return _at(_table(blocks, tree, axis), _mine(blocks.place, axis)[0])

                return _branch(t, [blocks_of(source[slot : slot + 1], m) for source in topology.source], receive, tree)

            return on_each(tree, round)

        def place(tree: Tree) -> Tree:
            def one(x):
                if isinstance(x, jax.core.Tracer):
                    return apart(x) if x.ndim and x.shape[0] == n else everywhere(x)
                spec = split if jnp.ndim(x) and jnp.shape(x)[0] == n else alike
                x, sharding = np.asarray(x), NamedSharding(mesh, spec)
                return jax.make_array_from_callback(x.shape, sharding, lambda index: x[index])

            return jax.tree.map(one, tree)

        def constrained(spec: PartitionSpec, tree: Tree) -> Tree:
            _explicit.check_free("on_mesh", mesh, [axis])
            return lax.with_sharding_constraint(tree, NamedSharding(_explicit.here(mesh), spec))

        def everywhere(tree: Tree) -> Tree:
            return constrained(alike, tree)

        def apart(tree: Tree) -> Tree:
            return constrained(split, tree)

        @meshes.shard_map(mesh=mesh, in_specs=split, out_specs=alike)
        def average(tree: Tree) -> Tree:
            sums = lax.psum(total(tree), axis)
            return jax.tree.map(lambda x, s: (s / n).astype(x.dtype), tree, sums)

        return Mixer(topology, combine, hear, place, everywhere, apart, average=average)

    return mixing


@_explicit.takes_mesh
def _mixer_on_any_axes(mesh: Mesh, axis: str, topology: Topology) -> Mixer:
    return on_mesh(mesh, axis=axis)(topology)


def _branch(t: jax.Array, rounds: list["Blocks"], f: Callable, x: Tree) -> Tree:
    """`f(blocks, x)` for round t; all devices take the same branch, so that the permutes in it match."""
    return lax.switch(t % len(rounds), [functools.partial(f, blocks) for blocks in rounds], x)


def _mine(table: np.ndarray, axis: str) -> jax.Array:
    """A device's row of a table [m, ...]."""
    # Not by a dynamic_slice: XLA:CPU of jax 0.12.1 confuses one with the slices that it adds itself, by their names.
    return jnp.take(jnp.asarray(table), lax.axis_index(axis), axis=0, mode="clip")


def _table(blocks: "Blocks", tree: Tree, axis: str) -> list[Tree]:
    """A device's own rows, followed by those that it receives in each transfer."""
    (b,) = {x.shape[0] for x in jax.tree.leaves(tree)}
    parts = [tree]
    for transfer in blocks.transfers:
        rows = tree if b == 1 else _at([tree], _mine(transfer.rows, axis))
        parts.append(_axis.joined(lambda x, pairs=transfer.pairs: _axis.permute(x, axis, pairs), rows, lead=1))
    return parts


def _at(parts: list[Tree], index: jax.Array) -> Tree:
    """Rows of the concatenated parts."""
    return jax.tree.map(lambda *x: jnp.take(jnp.concatenate(x) if len(x) > 1 else x[0], index, axis=0), *parts)


def _mixed(blocks: "Blocks", own: Tree, sent: Tree, whole: jax.Array, received: jax.Array, axis: str) -> Tree:
    """A device's rows [b, ...] after mixing."""
    parts = [decoded(part) for part in _table(blocks, sent, axis)]
    place = _mine(blocks.place, axis)  # [S, b]

    def one(x, *parts):
        mixed = column(whole, x) * x
        rows = parts[1:] if x.shape[0] == 1 else jnp.concatenate(parts)
        for s in range(received.shape[0]):
            row = rows[s] if x.shape[0] == 1 else jnp.take(rows, place[s], axis=0)
            weight = column(received[s], x)
            mixed = mixed + jnp.where(weight != 0, weight * (row - x), 0)
        return mixed.astype(x.dtype)

    return jax.tree.map(one, own, *parts)


class Transfer(NamedTuple):
    """One permutation of devices."""

    pairs: tuple[tuple[int, int], ...]  # (from, to)
    rows: np.ndarray  # [m, k] int32, which of its rows a device sends


class Blocks(NamedTuple):
    """The transfers of a round, and where each peer finds the rows that it receives."""

    transfers: tuple[Transfer, ...]
    place: np.ndarray  # [m, S, b] int32, index of the row a peer receives: own rows first, then those of each transfer


def blocks_of(source: np.ndarray, devices: int) -> Blocks:
    """The transfers of one round, from its `Topology.source` [S, n]; the number of devices must divide n.

    >>> ring = (np.arange(6)[None] + np.array([[1], [-1]])) % 6
    >>> [transfer.pairs for transfer in blocks_of(ring, 3).transfers]
    [((2, 0), (0, 1), (1, 2)), ((1, 0), (2, 1), (0, 2))]
    """
    slots, n = source.shape
    b = n // devices
    if b == 1:  # each slot is one transfer
        receives = source != np.arange(n)
        transfers = tuple(
            Transfer(tuple((int(a), d) for d, a in enumerate(row) if a != d), np.zeros((n, 1), np.int32))
            for row in source
        )
        return Blocks(transfers, np.where(receives, 1 + np.arange(slots)[:, None], 0).T[..., None].astype(np.int32))
    wanted = source.reshape(slots, devices, b).swapaxes(0, 1)  # [m, S, b], the peers that each device receives from
    owner, place = np.divmod(wanted, b)
    needs = np.zeros((devices, devices), bool)
    needs[np.arange(devices)[:, None, None], owner] = True
    transfers, first = [], b
    for sources in permutations_of(needs):
        pairs = tuple((int(a), d) for d, a in enumerate(sources) if a != d)
        rows, count = np.zeros((devices, b), np.int32), 0
        for a, d in pairs:
            sent, index = np.unique(wanted[d][owner[d] == a] % b, return_inverse=True)
            rows[a, : len(sent)], count = sent, max(count, len(sent))
            place[d][owner[d] == a] = first + index
        transfers.append(Transfer(pairs, rows[:, :count]))
        first += count
    return Blocks(tuple(transfers), place.astype(np.int32))
