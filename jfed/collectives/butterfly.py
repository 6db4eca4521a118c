"""Butterfly and tree all-reduces, in log2 n rounds.

In a butterfly, pairs of devices exchange data at a distance that doubles or halves each round:

    halving and doubling   a reduce-scatter of ever smaller halves, then an all-gather: 2 k (n - 1) / n bytes
    doubling               whole vectors are exchanged and added: k log2 n bytes in half the rounds

If n is not a power of two, each device with an index from m on first sends its vector to a partner among the first m,
and receives the sum at the end (Thakur, Rabenseifner and Gropp 2005, Int. J. High Perform. Comput. Appl. 19(1),
pp. 49-66).

In a tree, partial sums go to its root, which broadcasts the total: in round t device i sends to device i - 2^t if i is
an odd multiple of 2^t.

Notation: n devices, m the largest power of two up to n, k bytes of the vector.
"""

import jax
import jax.numpy as jnp
from jax import lax

from jfed._base._axis import among, cut, joined, permute, uncut, vary
from jfed.collectives._call import Axis, Send, collective, gather, over_vectors
from jfed.collectives.ring import plainly, rows_of
from jfed.core import Tree


@collective
def halving_reduce_scatter(x: Tree, axis_name: Axis, *, send: Send = plainly) -> Tree:
    """Gives device i the sum of the i-th rows by recursive halving, in log2 n rounds.

    Each device sends (n - 1) / n of the bytes of `x`. Arguments and result are those of `ring_reduce_scatter`, and n
    must be a power of two.
    """
    n = _power_of_two("halving_reduce_scatter", axis_name)
    rows_of("halving_reduce_scatter", x, axis_name)
    return joined(lambda rows: _halved(rows, axis_name, n, send), vary(x, axis_name), lead=1)


@gather
def doubling_all_gather(x: Tree, axis_name: Axis) -> Tree:
    """Gives every device the arrays of all devices by recursive doubling, in log2 n rounds.

    Each device sends n - 1 times the bytes of `x`. Arguments and result are those of `ring_all_gather`, and n must be a
    power of two.
    """
    n = _power_of_two("doubling_all_gather", axis_name)
    return joined(lambda part: _doubled(part, axis_name, n), vary(x, axis_name))


@collective
def halving_doubling_all_reduce(x: Tree, axis_name: Axis) -> Tree:
    """Sums over devices by recursive halving and doubling (Rabenseifner's algorithm): few bytes in few rounds.

    Each device sends 2 k (n - 1) / n bytes, in 2 log2 n rounds, if n is a power of two. Otherwise m devices send
    2 k (m - 1) / m bytes, 2 (n - m) devices send k bytes more, and there are two more rounds.
    """

    def sum_vector(v, m):
        return uncut(_doubled(_halved(cut(v, m), axis_name, m, plainly), axis_name, m), v.size)

    return over_vectors(lambda v, n: _folded(v, n, sum_vector, axis_name), x, axis_name)


@collective
def doubling_all_reduce(x: Tree, axis_name: Axis) -> Tree:
    """Sums over devices by recursive doubling, in log2 n rounds, for small vectors.

    Each device sends k log2 n bytes if n is a power of two. Otherwise m devices send k log2 m bytes, 2 (n - m) devices
    send k bytes more, and there are two more rounds.
    """

    def sum_vector(v, m):
        for distance in _distances(m):
            v = v + permute(v, axis_name, _partners(m, distance))
        return v

    return over_vectors(lambda v, n: _folded(v, n, sum_vector, axis_name), x, axis_name)


def _folded(v, n, sum_vector, axis_name):
    """Applies `sum_vector(v, m)` on the first m devices, after adding the vectors of the others."""
    m = 1 << (n.bit_length() - 1)
    if m == n:
        return sum_vector(v, n)
    outside = [(m + i, i) for i in range(n - m)]
    total = sum_vector(v + permute(v, axis_name, outside), m)
    came = permute(total, axis_name, [(i, j) for j, i in outside])
    return jnp.where(among(range(m, n), axis_name), came, total)


def _halved(rows: jax.Array, axis_name: Axis, m: int, send: Send) -> jax.Array:
    me = lax.axis_index(axis_name)
    for number, distance in enumerate(reversed(_distances(m))):
        halves = rows.reshape(2, distance, *rows.shape[1:])
        mine = (me // distance) % 2
        other = lax.dynamic_index_in_dim(halves, 1 - mine, keepdims=False)
        rows = lax.dynamic_index_in_dim(halves, mine, keepdims=False)
        rows = rows + send(other, axis_name, _partners(m, distance), number)
    return rows[0]


def _doubled(part: jax.Array, axis_name: Axis, m: int) -> jax.Array:
    me = lax.axis_index(axis_name) % m  # devices from m on get any index, since their result is replaced
    whole = vary(jnp.zeros_like(part, shape=(m, *part.shape)), axis_name)
    whole = lax.dynamic_update_index_in_dim(whole, part, me, 0)
    for distance in _distances(m):
        start = me // distance * distance
        block = lax.dynamic_slice_in_dim(whole, start, distance)
        came = permute(block, axis_name, _partners(m, distance))
        whole = lax.dynamic_update_slice_in_dim(whole, came, start ^ distance, 0)
    return whole


def _distances(m: int) -> list[int]:
    return [1 << i for i in range((m - 1).bit_length())]


def _partners(m: int, distance: int) -> list[tuple[int, int]]:
    return [(i, i ^ distance) for i in range(m)]


def _power_of_two(where: str, axis_name: Axis) -> int:
    n = lax.axis_size(axis_name)
    if n & (n - 1):
        raise ValueError(
            f"{where}(axis_name={axis_name!r}): the axis has {n} devices, but this algorithm needs a power of two. Use "
            f"the ring version, ring_{where.partition('_')[2]}, which works for any number of devices."
        )
    return n


@collective
def tree_all_reduce(x: Tree, axis_name: Axis) -> Tree:
    """Sums over devices by a reduction along a binomial tree to the first device, and a broadcast from it.

    All devices together send 2 k (n - 1) bytes, the root k ceil(log2 n), in 2 ceil(log2 n) rounds.
    """

    def sum_vector(v, n):
        rounds = [[(i, i - step) for i in range(step, n, 2 * step)] for step in _distances(n)]
        for pairs in rounds:
            v = v + permute(v, axis_name, pairs)
        for pairs in reversed(rounds):
            came = permute(v, axis_name, [(parent, child) for child, parent in pairs])
            v = jnp.where(among([child for child, _ in pairs], axis_name), came, v)
        return v

    return over_vectors(sum_vector, x, axis_name)
