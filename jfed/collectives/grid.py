"""Hierarchical and torus all-reduces: rings within the rows and columns of a grid of devices.

    hierarchical   reduce-scatter within a group, all-reduce of a chunk across groups, all-gather within the group: each
                   slow link between groups of g devices carries 1 / g of the vector. With the rows of a torus as
                   groups, this is the 2D-Torus all-reduce of Mikami et al. 2018 (arXiv:1811.05233); Jia et al. 2018
                   (arXiv:1807.11205) reduce to one leader of each group instead
    torus          the same steps on both halves of the vector at once, one half along rows first and the other along
                   columns first, so that links of both directions are always busy

Notation: n devices, k bytes of the vector; a rows of b devices.
"""

import math

import jax.numpy as jnp
from jax import lax

from jfed._axis import cut, uncut
from jfed.collectives._call import Axis, collective, divisor, over_vectors
from jfed.collectives.ring import Ring, around
from jfed.core import Tree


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
