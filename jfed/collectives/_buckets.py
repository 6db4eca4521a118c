"""Sends a large gradient around a ring in buckets, each as soon as the backward pass has made it.

A bucket enters the ring a few hops after the one before, and all buckets on their way share each hop's message. So a
hop depends on no later gradient, and a compiler can hide it behind their computation. Rings of their own would take a
message for each bucket and hop, and XLA schedules those after the backward pass.

The order of the gradients is read from the traced backward pass.

Source: Li et al. 2020 (arXiv:2006.15704), the buckets of PyTorch's DistributedDataParallel.

Notation: n devices.
"""

import functools
import itertools
from collections.abc import Callable, Generator, Sequence
from typing import Any, NamedTuple

import jax
import jax.numpy as jnp
import numpy as np
from jax import lax
from jax.extend.core import ClosedJaxpr, Literal

from jfed._base import _marks
from jfed._base._axis import cut, on_devices, shifted, uncut, vary
from jfed._host import _machine
from jfed.collectives import ring
from jfed.collectives._call import Axis
from jfed.compress._wire import moved
from jfed.compress.message import decode
from jfed.core import Tree
from jfed.tree import nbytes

_SMALLEST = 32e6  # bytes of a bucket, below which the latency of its further hops costs more than is hidden
_MOST, _MOST_COMPRESSED = 8, 4  # buckets; a compressor is compiled for each bucket and hop
_MOST_DEVICES = 16  # since hops are unrolled
_LARGE_LEAF = 2**18  # numbers; smaller ones are copied into one vector

Buckets = Sequence[Sequence[int]]
"""For each bucket, the places of its arrays among the leaves of a tree."""

Journey = Generator[Tree, Tree, Tree]
"""A bucket's way around the ring: it yields each message, is sent the neighbour's, and returns its result."""


def planned(all_reduce: Any, gradient: Tree, axis_name: Any, program: Callable[[], ClosedJaxpr]) -> Buckets | None:
    """Divides a gradient into buckets of about equal size.

    Args:
      all_reduce: what the user has chosen.
      gradient: of this device.
      axis_name: the axis of the devices.
      program: returns the program without calls that computes the gradient's leaves; it is called only if needed.

    Returns:
      The buckets in the order in which they are complete; None if they would not pay, or the all-reduce takes none.
    """
    leaves, is_compressed = jax.tree.leaves(gradient), _marks.of(all_reduce).compresses.in_buckets is not None
    if not _machine.on_accelerator() or not (is_compressed or _is_exact_ring(all_reduce)):
        return None
    count = min(_MOST_COMPRESSED if is_compressed else _MOST, int(nbytes(leaves) // _SMALLEST))
    if count < 2 or not on_devices(axis_name) or not 1 < lax.axis_size(axis_name) <= _MOST_DEVICES:
        return None
    mesh = jax.sharding.get_abstract_mesh()
    are_floats = all(jnp.issubdtype(x.dtype, jnp.floating) and x.size for x in leaves)
    if not are_floats or set(mesh.manual_axes) != set(mesh.axis_names):
        return None
    order = _order_of_results(program())
    sizes = np.array([nbytes(leaves[i]) for i in order])
    numbers = (np.cumsum(sizes) - sizes / 2) * count // sizes.sum()
    return [order[numbers == number].tolist() for number in np.unique(numbers)]


def _is_exact_ring(all_reduce: Any) -> bool:
    return all_reduce is ring.ring_all_reduce or all_reduce is ring.bidirectional_ring_all_reduce


def _order_of_results(program: ClosedJaxpr) -> np.ndarray:
    """Sorts the results by the length of the longest chain of operations that leads to each."""
    depths: dict[Any, int] = {}

    def depth(v: Any) -> int:
        return 0 if isinstance(v, Literal) else depths.get(v, 0)

    for eqn in program.eqns:
        depths |= dict.fromkeys(eqn.outvars, 1 + max(map(depth, eqn.invars), default=0))
    return np.argsort(list(map(depth, program.jaxpr.outvars)), kind="stable")


def all_reduced(all_reduce: Callable, tree: Tree, axis_name: Axis, buckets: Buckets | None, **options: Any) -> Tree:
    """Computes `all_reduce(tree, axis_name, **options)`, in the buckets that were `planned` for it, if any."""
    if buckets is None:
        return all_reduce(tree, axis_name, **options)
    leaves, structure = jax.tree.flatten(tree)
    way = _in_both_directions if all_reduce is ring.bidirectional_ring_all_reduce else summed
    sums = (_marks.of(all_reduce).compresses.in_buckets or way)(leaves, axis_name, buckets, **options)
    return jax.tree.unflatten(structure, sums)


def summed(
    leaves: list[jax.Array],
    axis_name: Axis,
    buckets: Buckets,
    *,
    encode: Callable[[Tree, int], Tree] = lambda chunk, number: chunk,
    direction: int = 1,
) -> list[jax.Array]:
    """Sums arrays over a ring.

    Args:
      leaves: of this device.
      axis_name: the axis of the devices.
      buckets: of these leaves.
      encode: `(partial sums, number) -> message`; no two calls have the same number.
      direction: 1 or -1.

    Returns:
      The sums, with the same bits on all devices.
    """
    n, leaves = lax.axis_size(axis_name), vary(leaves, axis_name)
    behind = _devices_behind(axis_name, direction)

    def journey(number: int, bucket: Sequence[int]) -> Journey:
        chunks = _Chunks({i: leaves[i] for i in bucket}, n)
        total = chunks.at(behind[1])
        for hop in range(n - 1):
            came = yield encode(total, number * n + hop)
            total = jax.tree.map(jnp.add, decode(came), chunks.at(behind[(hop + 2) % n]))
        messages = yield from _gathering(encode(total, number * n + n - 1), axis_name, direction)
        return chunks.leaves_of(jax.vmap(decode)(messages))

    sums = _staggered(list(itertools.starmap(journey, enumerate(buckets))), 2 * (n - 1), axis_name, direction)
    by_place = {i: x for of_bucket in sums for i, x in of_bucket.items()}
    return [by_place[i] for i in range(len(leaves))]


def _in_both_directions(leaves: list[jax.Array], axis_name: Axis, buckets: Buckets) -> list[jax.Array]:
    halves = [cut(x.ravel(), 2) for x in leaves]
    onward = summed([x[0] for x in halves], axis_name, buckets)
    back = summed([x[1] for x in halves], axis_name, buckets, direction=-1)
    return [uncut(jnp.stack(pair), x.size).reshape(x.shape) for x, *pair in zip(leaves, onward, back, strict=True)]


def gathered(messages: Sequence[Tree], axis_name: Axis) -> list[Tree]:
    """All-gathers the message of each bucket over a ring: leaves [...] become [n, ...]."""
    journeys = [_gathering(message, axis_name, 1) for message in vary(list(messages), axis_name)]
    return _staggered(journeys, lax.axis_size(axis_name) - 1, axis_name, 1)


def _devices_behind(axis_name: Axis, direction: int) -> jax.Array:
    """The index of the device that lies 0, 1, ... hops before this one, [n]."""
    n = lax.axis_size(axis_name)
    return (lax.axis_index(axis_name) - direction * jnp.arange(n)) % n


def _gathering(own: Tree, axis_name: Axis, direction: int) -> Journey:
    """Passes on what it receives, and returns the messages in the order of their devices."""
    messages, n = [own], lax.axis_size(axis_name)
    for _ in range(n - 1):
        messages.append((yield messages[-1]))
    hops = direction * (lax.axis_index(axis_name) - jnp.arange(n)) % n
    return jax.tree.map(lambda *each: jnp.stack(each)[hops], *messages)


def _staggered(journeys: Sequence[Journey], hops: int, axis_name: Axis, direction: int) -> list[Tree]:
    """The results of journeys of so many hops, of which the last starts about when the first ends."""
    send = functools.partial(shifted, axis_name=axis_name, by=direction)
    spacing = -(-hops // len(journeys))
    received: dict[int, Tree] = {}
    results = []
    for tick in range(spacing * (len(journeys) - 1) + hops + 1):
        if tick % spacing == 0 and tick // spacing < len(journeys):
            received[tick // spacing] = None
        messages = {}
        for number, message in received.items():
            try:
                messages[number] = journeys[number].send(message)
            except StopIteration as end:
                results.append(end.value)
        received = moved(send, messages, axis_name)  # type: ignore[arg-type]
    return results


class _Piece(NamedTuple):
    """Some leaves as one vector."""

    places: list[int]
    rows: jax.Array  # [n, ...], its chunks


class _Chunks:
    """The n chunks of a bucket, as a vector for each dtype. Each has a part of every large leaf, read in place."""

    def __init__(self, leaves: dict[int, jax.Array], n: int):
        self._leaves = leaves
        groups: dict[tuple[str, int | None], list[int]] = {}
        for i, x in leaves.items():
            groups.setdefault((x.dtype.name, i if x.size >= _LARGE_LEAF else None), []).append(i)
        self._pieces: dict[str, list[_Piece]] = {}
        for (dtype, _), places in groups.items():
            vector = jnp.concatenate([leaves[i].ravel() for i in places])
            self._pieces.setdefault(dtype, []).append(_Piece(places, cut(vector, n)))

    def at(self, index: jax.Array) -> dict[str, jax.Array]:
        """One chunk."""
        row = functools.partial(lax.dynamic_index_in_dim, index=index, keepdims=False, allow_negative_indices=False)
        return {dtype: jnp.concatenate([row(x.rows) for x in pieces]) for dtype, pieces in self._pieces.items()}

    def leaves_of(self, chunks: dict[str, jax.Array]) -> dict[int, jax.Array]:
        """The leaves that have these n chunks."""
        leaves = {}
        for dtype, pieces in self._pieces.items():
            of_pieces = lax.split(chunks[dtype], [x.rows.shape[1] for x in pieces], 1)
            for piece, rows in zip(pieces, of_pieces, strict=True):
                sizes = [self._leaves[i].size for i in piece.places]
                for i, x in zip(piece.places, lax.split(uncut(rows, sum(sizes)), sizes), strict=True):
                    leaves[i] = x.reshape(self._leaves[i].shape)
        return leaves
