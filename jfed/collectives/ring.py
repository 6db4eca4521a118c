"""Ring all-reduces: every device sends to the next one only, in one ring or within the rows and columns of a grid.

The vector is cut into n chunks. In the reduce-scatter, partial sums of chunks travel around the ring and each device
adds its part; after n - 1 hops each device holds the sum of one chunk. In the all-gather these sums travel around the
ring once more. Each device sends 2 (n - 1) / n of the vector. No all-reduce needs fewer bytes from its busiest device
(Patarasuk and Yuan 2009, J. Parallel Distrib. Comput. 69, pp. 117-124).

    hierarchical   reduce-scatter within a group, all-reduce of a chunk across groups, all-gather within the group: each
                   slow link between groups of g devices carries 1 / g of the vector. With the rows of a torus as
                   groups, this is the 2D-Torus all-reduce of Mikami et al. 2018 (arXiv:1811.05233); Jia et al. 2018
                   (arXiv:1807.11205) reduce to one leader of each group instead
    torus          the same steps on both halves of the vector at once, one half along rows first and the other along
                   columns first, so that links of both directions are always busy

On TPU v5e slices of more than 16 chips, the compiler may keep a ring's permutes from overlapping with computation;
`python benchmarks/collectives.py --parts tpu` shows which ones overlap.

Notation: n devices, in a grid a rows of b; d numbers, c numbers a chunk, k bytes of the vector.
"""

import math
from collections.abc import Sequence
from typing import NamedTuple

import jax
import jax.numpy as jnp
from jax import lax

from jfed._base._axis import cut, joined, permute, uncut, vary
from jfed.collectives._call import Axis, Send, collective, divisor, gather, over_vectors
from jfed.core import Tree


class Ring(NamedTuple):
    """One ring of devices, or several rings of equal size side by side."""

    size: int  # devices in one ring
    stride: int  # difference between the indices of neighbours
    devices: int  # in all rings

    def place(self, axis_name: Axis) -> jax.Array:
        """Returns this device's position in its ring, [] int32."""
        return (lax.axis_index(axis_name) // self.stride) % self.size

    def neighbours(self, step: int) -> list[tuple[int, int]]:
        """Returns the pairs `(source, destination)` if each device sends to the one `step` positions ahead."""

        def to(i):
            place = (i // self.stride) % self.size
            return i + ((place + step) % self.size - place) * self.stride

        return [(i, to(i)) for i in range(self.devices)]


def plainly(x: jax.Array, axis_name: Axis, pairs, hop) -> jax.Array:
    """Sends a partial sum uncompressed, as the default of `send`."""
    del hop
    return permute(x, axis_name, pairs)


def scattered(
    parts: Sequence[jax.Array], axis_name: Axis, ring: Ring, *, send: Send = plainly, unroll: bool = False
) -> list[jax.Array]:
    """Reduce-scatters one or two vectors of chunks, [size, ...] each, on a ring, the second in reverse direction.

    Returns for each vector the sum of the chunk whose index is this device's position, [...].
    """
    place = ring.place(axis_name)

    def chunk(i, number):
        return lax.dynamic_index_in_dim(parts[i], (place - _ways(i) * number) % ring.size, keepdims=False)

    def hop(totals, number):
        came = [send(t, axis_name, ring.neighbours(_ways(i)), number) for i, t in enumerate(totals)]
        return [t + chunk(i, number + 2) for i, t in enumerate(came)], None

    totals = [chunk(i, 1) for i in range(len(parts))]
    return lax.scan(hop, totals, jnp.arange(ring.size - 1), unroll=unroll)[0]


def gathered(
    chunks: Sequence[Tree], axis_name: Axis, ring: Ring, *, send: Send = plainly, unroll: bool = False
) -> list[Tree]:
    """All-gathers one or two trees, leaves [...] to [size, ...], on a ring, the second in reverse direction."""
    place = ring.place(axis_name)

    def put(whole, part, at):
        return jax.tree.map(lambda w, p: lax.dynamic_update_index_in_dim(w, p, at, 0), whole, part)

    def hop(carry, number):
        latest, wholes = carry
        came = [
            jax.tree.map(lambda x, i=i: send(x, axis_name, ring.neighbours(_ways(i)), number), part)
            for i, part in enumerate(latest)
        ]
        sender = [(place - _ways(i) * (number + 1)) % ring.size for i in range(len(came))]
        return (came, [put(w, p, at) for w, p, at in zip(wholes, came, sender, strict=True)]), None

    chunks = [vary(chunk, axis_name) for chunk in chunks]
    empty = [jax.tree.map(lambda x: jnp.zeros_like(x, shape=(ring.size, *x.shape)), chunk) for chunk in chunks]
    wholes = [put(vary(e, axis_name), chunk, place) for e, chunk in zip(empty, chunks, strict=True)]
    return lax.scan(hop, (chunks, wholes), jnp.arange(ring.size - 1), unroll=unroll)[0][1]


@collective
def ring_reduce_scatter(x: Tree, axis_name: Axis, *, send: Send = plainly) -> Tree:
    """Gives device i the sum of the i-th rows, as `lax.psum_scatter`, in n - 1 hops around a ring.

    Leaves [n, ...] become [...]. Each device sends (n - 1) / n of the bytes of `x`. `send` takes a partial sum to the
    next device; `compressed.in_halves` passes one that compresses.

    >>> jax.vmap(lambda x: ring_reduce_scatter(x, "devices"), axis_name="devices")(jnp.array([[1, 2], [30, 40]]))
    Array([31, 42], dtype=int32)
    """
    n = rows_of("ring_reduce_scatter", x, axis_name)

    def one(rows):
        return scattered([rows], axis_name, whole_ring(n), send=send)[0] if n > 1 else rows[0]

    return joined(one, vary(x, axis_name), lead=1)


@gather
def ring_all_gather(x: Tree, axis_name: Axis, *, send: Send = plainly) -> Tree:
    """Gives every device the arrays of all devices, as `lax.all_gather`, in n - 1 hops around a ring.

    Leaves [...] become [n, ...]. Each device sends n - 1 times the bytes of `x`. `send` takes an array to the next
    device, and may for example record it.

    >>> jax.vmap(lambda x: ring_all_gather(x, "devices"), axis_name="devices")(jnp.array([1, 2]))
    Array([[1, 2],
           [1, 2]], dtype=int32)
    """
    n = lax.axis_size(axis_name)

    def one(part):
        return gathered([part], axis_name, whole_ring(n), send=send)[0] if n > 1 else part[None]

    return joined(one, vary(x, axis_name))


@collective
def ring_all_reduce(x: Tree, axis_name: Axis) -> Tree:
    """Sums over devices by a reduce-scatter and an all-gather on a ring: fewest bytes from the busiest device.

    Each device sends 2 k (n - 1) / n bytes, in 2 (n - 1) rounds.

    `x` is a tree of any shapes and dtypes; leaves of one dtype are sent as one vector. The result has the same shapes
    and dtypes, and the same bits on all devices. Sums of bools are int32.

    >>> jax.vmap(lambda x: ring_all_reduce(x, "devices"), axis_name="devices")(jnp.array([1, 2, 4]))
    Array([7, 7, 7], dtype=int32)
    """
    return over_vectors(lambda v, n: uncut(around([cut(v, n)], axis_name, whole_ring(n))[0], v.size), x, axis_name)


@collective
def bidirectional_ring_all_reduce(x: Tree, axis_name: Axis) -> Tree:
    """Sums over devices on a ring in both directions at once: half the time of a ring on full-duplex links.

    Each device sends 2 k (n - 1) / n bytes, half of them to either neighbour, in 2 (n - 1) rounds.
    """

    def sum_vector(v, n):
        chunks = cut(v, n)
        halves = around(jnp.split(chunks, [(chunks.shape[1] + 1) // 2], axis=1), axis_name, whole_ring(n))
        return uncut(jnp.concatenate(halves, axis=1), v.size)

    return over_vectors(sum_vector, x, axis_name)


def around(parts: Sequence[jax.Array], axis_name: Axis, *rings: Ring, unroll: bool = False) -> Sequence[jax.Array]:
    """Sums one or two vectors of chunks, [*sizes, ...] each: reduce-scatters on each ring, then all-gathers back."""
    for ring in rings:
        parts = scattered(parts, axis_name, ring, unroll=unroll)
    for ring in reversed(rings):
        parts = gathered(parts, axis_name, ring, unroll=unroll)
    return parts


def whole_ring(n: int) -> Ring:
    """Returns one ring of all devices of an axis."""
    return Ring(n, 1, n)


def rows_of(where: str, x: Tree, axis_name: Axis) -> int:
    """Returns n, the size of the axis, after checking that each leaf has n rows."""
    n = lax.axis_size(axis_name)
    for leaf in jax.tree.leaves(x):
        if jnp.ndim(leaf) < 1 or leaf.shape[0] != n:
            raise ValueError(
                f"{where}(x with a leaf of shape {jnp.shape(leaf)}): the axis {axis_name!r} has {n} devices, and every "
                f"array of x needs one row for each device. Give arrays whose first dimension is {n}."
            )
    return n


def _ways(i: int) -> int:
    """Returns the direction in which the i-th part travels, 1 or -1."""
    return 1 - 2 * i


@collective
def hierarchical_all_reduce(x: Tree, axis_name: Axis, *, group: int | None = None) -> Tree:
    """Sums over devices in groups, such as hosts, so that most bytes stay within a group.

    Each device sends 2 k (n - 1) / n bytes, 2 k (n / g - 1) / n of them to other groups, in 2 (g - 1) + 2 (n / g - 1)
    rounds.

    Devices are numbered group by group. `group`, g, must divide n; by default it is the size of the last of several
    axes, or the larger factor of the most nearly square a x b = n.
    """
    _, columns = _grid(axis_name)
    group = columns if group is None else group

    def sum_vector(v, n):
        within, across = _rings(n // group, group)
        chunks = cut(v, n).reshape(group, n // group, -1)
        return uncut(around([chunks], axis_name, within, across)[0].reshape(n, -1), v.size)

    divisor("hierarchical_all_reduce", "group", group, lax.axis_size(axis_name))
    return over_vectors(sum_vector, x, axis_name)


@gather
def hierarchical_all_gather(x: Tree, axis_name: Axis, *, group: int | None = None) -> Tree:
    """Gives every device the arrays of all devices, across groups first, so that each array enters a group once.

    Each device sends n - 1 times the bytes of `x`, n / g - 1 times to other groups. `group` is as in
    `hierarchical_all_reduce`, and the result as in `ring_all_gather`.
    """
    n = lax.axis_size(axis_name)
    group = divisor("hierarchical_all_gather", "group", _grid(axis_name)[1] if group is None else group, n)
    within, across = _rings(n // group, group)

    def one(part: jax.Array) -> jax.Array:
        (by_place_and_group,) = gathered(gathered([part], axis_name, across), axis_name, within)
        return by_place_and_group.swapaxes(0, 1).reshape(n, -1)

    return joined(one, vary(x, axis_name))


@collective
def torus_all_reduce(x: Tree, axis_name: Axis, *, rows: int | None = None) -> Tree:
    """Sums over the devices of a 2-D torus along rows and columns at once, each with half of the vector.

    Each device sends 2 k (n - 1) / n bytes, in 2 (a - 1) + 2 (b - 1) rounds.

    Devices are numbered row by row. `rows`, a, must divide n; by default it is the size of all except the last of
    several axes, or the smaller factor of the most nearly square a x b = n.
    """
    a, _ = _grid(axis_name)
    rows = a if rows is None else rows

    def half(chunks, first, second):
        # Unrolled, so that the compiler sees that the halves are independent.
        parts = [chunks.reshape(first.size, second.size, -1)]
        return around(parts, axis_name, first, second, unroll=True)[0].reshape(chunks.shape)

    def sum_vector(v, n):
        along_row, along_column = _rings(rows, n // rows)
        chunks = cut(v, n)
        one, other = jnp.split(chunks, [(chunks.shape[1] + 1) // 2], axis=1)
        halves = half(one, along_row, along_column), half(other, along_column, along_row)
        return uncut(jnp.concatenate(halves, axis=1), v.size)

    divisor("torus_all_reduce", "rows", rows, lax.axis_size(axis_name))
    return over_vectors(sum_vector, x, axis_name)


def nearly_square(n: int) -> tuple[int, int]:
    """Returns the factors a x b = n, a <= b, that are nearest to each other.

    >>> nearly_square(8), nearly_square(7)
    ((2, 4), (1, 7))
    """
    a = max(a for a in range(1, math.isqrt(n) + 1) if n % a == 0)
    return a, n // a


def _grid(axis_name: Axis) -> tuple[int, int]:
    """Returns the default numbers of rows and columns."""
    if isinstance(axis_name, tuple) and len(axis_name) > 1:
        return lax.axis_size(axis_name[:-1]), lax.axis_size(axis_name[-1])
    return nearly_square(lax.axis_size(axis_name))


def _rings(rows: int, columns: int) -> tuple[Ring, Ring]:
    """Returns the ring within a row and the ring within a column."""
    return Ring(columns, 1, rows * columns), Ring(rows, columns, rows * columns)
