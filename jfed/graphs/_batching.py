"""Lays the parts that a batch touches into the smallest `Block` that holds them.

Shapes are fixed, so a program has a branch for each of a few sizes, and a batch takes one. The largest holds any batch,
also one with the nodes of several clients. A program reserves the memory of its largest branch, so in training, where a
batch usually lies at one client, such a batch takes its parts one after another instead.

Notation: B examples; P parts in the store, U slots for parts in a block.
"""

import functools
import math
from collections.abc import Callable
from typing import Any, NamedTuple

import jax
import jax.numpy as jnp
import numpy as np

from jfed import _reverse, tree
from jfed._base import _axis
from jfed._cpu._kernels import sparse
from jfed._training._linked import InGraph
from jfed.core import Tree
from jfed.graphs._store import Store
from jfed.graphs.block import Block

_MOST_SIZES = 5  # each is compiled
_FEW_NODES = 100  # that a second size must save; each further one must save more


class Room(NamedTuple):
    """The size of a block."""

    nodes: int
    edges: int


class _Layout(NamedTuple):
    first: jax.Array  # [U], the first row in the store of each slot's part
    nodes: jax.Array  # [U]; 0 for an unused slot
    edges: jax.Array  # [U]
    places: jax.Array  # [B], of each example among the block's nodes or graphs


def on_block(
    function: Callable[[Block, jax.Array, Tree, Tree], Tree],
    x: InGraph,
    params: Tree,
    rest: Tree,
    *,
    by_parts: bool = False,
) -> Tree:
    """Calls a function with the block of a batch.

    Args:
      function: `(block, places [B], params, rest) -> tree`, whose shapes must not depend on the block's size.
      x: the inputs of the batch.
      params: what the result can be differentiated by.
      rest: other traced arguments, such as a key.
      by_parts: whether the function returns rows [B, ...] that it may compute for one part at a time.

    Returns:
      What the function returns.
    """
    layout, sizes = _layout(x), rooms(x.store, len(x))

    def within(room: Room, params: Tree, layout: _Layout, rest: Tree) -> Tree:
        return function(_block(x.store, layout, room), layout.places, params, rest)

    if len(sizes) == 1:
        return within(sizes[0], params, layout, rest)
    nodes, edges = np.array(sizes, np.int32).T
    too_small = jnp.sum((nodes < jnp.sum(layout.nodes)) | (edges < jnp.sum(layout.edges)))
    params = jax.tree.map(lambda leaf: _axis.vary_alike(jnp.asarray(leaf), too_small)[0], params)
    branches = [functools.partial(within, room) for room in sizes]
    each = x.store.on_host
    if by_parts and x.store.of_nodes and sizes[-2].nodes >= each.nodes.max() and sizes[-2].edges >= each.edges.max():
        branches[-1] = functools.partial(_part_by_part, branches[-2])
    branch = _largest_of_lanes(too_small)
    return _reverse.in_both_modes(lambda: _switch(tuple(branches), branch, params, (layout, rest)))


def whole(store: Store) -> Block:
    """The block of all parts of a store."""
    index = store.on_host
    graph_of = np.repeat(np.arange(store.parts, dtype=np.int32), index.nodes)
    rows = jnp.arange(len(graph_of), dtype=jnp.int32)
    return Block(rows, jnp.asarray(graph_of), store, max(int(index.edges.sum()), 1), store.parts)


def rooms(store: Store, batch_size: int) -> list[Room]:
    """The sizes for batches of so many examples, ascending."""
    nodes, edges = store.on_host.nodes, store.on_host.edges
    found = [Room(*(max(int(np.sort(each)[-batch_size:].sum()), 1) for each in (nodes, edges)))]
    while len(found) < _MOST_SIZES:
        last = found[-1]
        if store.of_nodes:  # a client's batch has one part
            fits = nodes <= last.nodes * (0.8 if len(found) == 1 else 0.5)
            smaller = Room(int(nodes[fits].max(initial=0)), int(edges[fits].max(initial=1)))
        else:
            smaller = Room(last.nodes // 2, math.ceil(last.edges * 0.6))
        if not smaller.nodes or last.nodes - smaller.nodes < _FEW_NODES * len(found) ** 2:
            break
        found.append(smaller)
    return found[::-1]


def _part_by_part(within: Callable, params: Tree, layout: _Layout, rest: Tree) -> Tree:
    """The rows of a batch with the nodes of several clients, in the memory that one client needs."""
    slots, starts = jnp.arange(len(layout.nodes)), jnp.cumsum(layout.nodes) - layout.nodes

    def with_part(rows: Tree, slot: jax.Array) -> Tree:
        places = layout.places - starts[slot]
        is_here = (places >= 0) & (places < layout.nodes[slot])
        nodes, edges = (jnp.where(slots == slot, x, 0) for x in (layout.nodes, layout.edges))
        alone = layout._replace(nodes=nodes, edges=edges, places=jnp.where(is_here, places, 0))
        return tree.select(is_here, within(params, alone, rest), rows)

    @jax.checkpoint
    def step(rows: Tree, slot: jax.Array) -> tuple[Tree, None]:
        return jax.lax.cond(layout.nodes[slot] > 0, with_part, lambda rows, slot: rows, rows, slot), None

    nothing = tree.zeros(jax.eval_shape(within, params, layout, rest))
    return jax.lax.scan(step, jax.tree.map(lambda x: _axis.vary_alike(x, starts)[0], nothing), slots)[0]


def _layout(x: InGraph) -> _Layout:
    """Gives each part of a batch one slot, however many of its examples lie there."""
    index, count = x.store.index, x.store.parts
    part = index.part[x.ids]
    if count <= len(x):
        in_slots, slot = jnp.arange(count), part
    else:
        in_slots, slot = part, jnp.full(count, len(x)).at[part].min(jnp.arange(len(x)))[part]
    is_used = jnp.zeros(len(in_slots), jnp.int32).at[slot].set(1)
    nodes, edges = is_used * index.nodes[in_slots], is_used * index.edges[in_slots]
    places = (jnp.cumsum(nodes) - nodes)[slot] + index.place[x.ids] if x.store.of_nodes else slot
    return _Layout(index.first[in_slots], nodes, edges, places)


def _block(store: Store, layout: _Layout, room: Room) -> Block:
    slots, padding = len(layout.nodes), len(store.on_host.node) - 1
    nodes = room.nodes + (room.nodes == slots)  # so that its length tells whether an array is of nodes or of graphs
    slot, rows = sparse.ranges(layout.first, layout.nodes, nodes)
    return Block(jnp.where(slot < slots, rows, padding), slot, store, room.edges, slots)


@jax.custom_batching.custom_vmap
def _largest_of_lanes(branch: jax.Array) -> jax.Array:
    """Clients under `vmap` take one branch together; otherwise each would compute all."""
    return branch


@_largest_of_lanes.def_vmap
def _under_vmap(size: int, is_batched: list[bool], branch: jax.Array) -> tuple[jax.Array, bool]:
    return _largest_of_lanes(jnp.max(branch)), False


@functools.partial(jax.custom_vjp, nondiff_argnums=(0,))
def _switch(branches: tuple, branch: jax.Array, params: Tree, rest: tuple) -> Tree:
    """A `lax.switch` whose gradient computes the branch again; JAX's would fill the activations of all with zeros."""
    return jax.lax.switch(branch, branches, params, *rest)


def _forward(branches: tuple, branch: jax.Array, params: Tree, rest: tuple) -> tuple[Tree, tuple]:
    return jax.lax.switch(branch, branches, params, *rest), (branch, params, rest)


def _backward(branches: tuple, inputs: tuple, cotangent: Tree) -> tuple[None, Any, None]:
    branch, params, rest = inputs

    def gradient(function: Callable) -> Tree:
        return jax.vjp(lambda params: function(params, *rest), params)[1](cotangent)[0]

    return None, jax.lax.switch(branch, [functools.partial(gradient, one) for one in branches]), None


_switch.defvjp(_forward, _backward)
