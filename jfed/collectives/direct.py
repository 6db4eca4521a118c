"""Direct all-reduces, in one or two rounds: every device sends to every other, or all send to a few servers.

    one shot    each device sends its vector to all others, which add up all n: k n (n - 1) bytes in all
    two shots   each device adds up one chunk, and sends the sum to all others: 2 k (n - 1) bytes in all

A server may be a worker too, or a device without data. With s servers each adds up one chunk of the vector: a worker
sends and receives k bytes, a server k n / s (Li et al. 2014, Scaling Distributed Machine Learning with the Parameter
Server, OSDI).

Notation: n devices or workers, s servers, k bytes of the vector.
"""

import functools

import jax
import jax.numpy as jnp
from jax import lax

from jfed._base._axis import among, cut, joined, permute, uncut, vary
from jfed.collectives._call import Axis, Send, collective, gather, of_workers, over_vectors
from jfed.collectives.ring import plainly, rows_of, whole_ring
from jfed.core import Tree


@collective
def direct_reduce_scatter(x: Tree, axis_name: Axis, *, send: Send = plainly) -> Tree:
    """Gives device i the sum of the i-th rows, which all others send to it in one round.

    Each device sends (n - 1) / n of the bytes of `x`. Arguments and result are those of `ring_reduce_scatter`.
    """
    n = rows_of("direct_reduce_scatter", x, axis_name)
    me = lax.axis_index(axis_name)

    def one(rows):
        def row(distance):
            return lax.dynamic_index_in_dim(rows, (me + distance) % n, keepdims=False)

        came = [send(row(d), axis_name, whole_ring(n).neighbours(d), d) for d in range(1, n)]
        return sum(came, row(0))

    return joined(one, vary(x, axis_name), lead=1)


@gather
def direct_all_gather(x: Tree, axis_name: Axis) -> Tree:
    """Gives every device the arrays of all devices, which send them to all others in one round.

    Each device sends n - 1 times the bytes of `x`. Arguments and result are those of `ring_all_gather`.
    """
    n, me = lax.axis_size(axis_name), lax.axis_index(axis_name)

    def one(part):
        whole = vary(jnp.zeros_like(part, shape=(n, *part.shape)), axis_name)
        for d in range(n):
            came = permute(part, axis_name, whole_ring(n).neighbours(d)) if d else part
            whole = lax.dynamic_update_index_in_dim(whole, came, (me - d) % n, 0)
        return whole

    return joined(one, vary(x, axis_name))


@collective
def one_shot_all_reduce(x: Tree, axis_name: Axis) -> Tree:
    """Sums over devices in one round: each sends its vector to all others, and adds up the n vectors.

    Each device sends k (n - 1) bytes and holds n vectors in memory.
    """

    def sum_vector(v, n):
        whole = direct_all_gather(v, axis_name)
        # All devices add in the same order, for the same bits. XLA:CPU takes many times as long to sum over an axis.
        return functools.reduce(jnp.add, (whole[i] for i in range(n)))

    return over_vectors(sum_vector, x, axis_name)


@collective
def two_shot_all_reduce(x: Tree, axis_name: Axis) -> Tree:
    """Sums over devices in two rounds: each adds up one chunk, and sends the sum to all others.

    Each device sends 2 k (n - 1) / n bytes. This is `sharded_servers_all_reduce` with n servers.
    """

    def sum_vector(v, n):
        return uncut(direct_all_gather(direct_reduce_scatter(cut(v, n), axis_name), axis_name), v.size)

    return over_vectors(sum_vector, x, axis_name)


@collective
def parameter_server_all_reduce(x: Tree, axis_name: Axis) -> Tree:
    """Sums over devices at the first device, the server, which sends the sum to all others.

    A worker sends k bytes, the server k (n - 1), in 2 rounds.
    """
    return over_vectors(lambda v, n: _served(v, axis_name, _among_workers(n, 1), 1), x, axis_name)


@collective
def sharded_servers_all_reduce(x: Tree, axis_name: Axis, *, servers: int | None = None) -> Tree:
    """Sums over devices at the first s devices; each adds up one chunk of the vector.

    A worker that is no server sends k bytes, one that is sends k (n + s - 2) / s, in 2 rounds.

    `servers`, s, is at most n, and by default 2, or 1 on a single device; with s = n this is `two_shot_all_reduce`.
    """
    n = lax.axis_size(axis_name)
    servers = min(2, n) if servers is None else servers
    at_most("sharded_servers_all_reduce", servers, n, f"the axis has only {n} devices")
    return over_vectors(lambda v, n: _served(v, axis_name, _among_workers(n, servers), servers), x, axis_name)


@of_workers
def dedicated_servers_all_reduce(x: Tree, axis_name: Axis, *, servers: int = 1) -> Tree:
    """Sums over workers at the last s devices of the axis, which are servers without data.

    A worker sends k bytes, a server k n / s, in 2 rounds.

    `servers`, s, is at most half of the axis, whose n workers come first. The arrays of servers are ignored, and they
    receive zeros.

    >>> jax.vmap(lambda x: dedicated_servers_all_reduce(x, "all"), axis_name="all")(jnp.array([1, 2, 4]))
    Array([3, 3, 0], dtype=int32)
    """
    devices = lax.axis_size(axis_name)
    at_most(
        "dedicated_servers_all_reduce", servers, devices // 2, f"at most half of the {devices} devices can be servers"
    )
    workers = devices - servers

    def sum_vector(v, n):
        # In each turn every server communicates with a different worker.
        turns = [{(j + d) % workers: (j, workers + j) for j in range(servers)} for d in range(workers)]
        working = among(range(workers), axis_name)
        v = jnp.where(working, v, jnp.zeros_like(v))
        return jnp.where(working, _served(v, axis_name, turns, servers), jnp.zeros_like(v))

    return over_vectors(sum_vector, x, axis_name)


def _among_workers(n: int, servers: int) -> list[dict[int, tuple[int, int]]]:
    """Returns turns for `_served` in which device j is server j."""
    return [{(j - d) % n: (j, j) for j in range(servers)} for d in range(n)]


def _served(v: jax.Array, axis_name: Axis, turns: list[dict[int, tuple[int, int]]], servers: int) -> jax.Array:
    """Sends each chunk of all workers to its server, and the sums back.

    `v` is [d]. Each turn maps workers to `(chunk, device of its server)`; a server may be a worker.
    """
    me, chunks = lax.axis_index(axis_name), cut(v, servers)
    total, whole = jnp.zeros_like(chunks[0]), jnp.zeros_like(v, shape=(servers + 1, chunks.shape[1]))
    total, whole = vary(total, axis_name), vary(whole, axis_name)
    chunk_of = []
    for turn in turns:
        number = [turn.get(i, (servers, i))[0] for i in range(lax.axis_size(axis_name))]  # s: no chunk in this turn
        chunk_of.append(jnp.asarray(number)[me])
        own = lax.dynamic_index_in_dim(chunks, jnp.minimum(chunk_of[-1], servers - 1), keepdims=False)
        total = total + _moved(own, axis_name, [(worker, device) for worker, (_, device) in turn.items()])
    for number, turn in zip(chunk_of, turns, strict=True):
        came = _moved(total, axis_name, [(device, worker) for worker, (_, device) in turn.items()])
        whole = lax.dynamic_update_index_in_dim(whole, came, number, 0)
    return uncut(whole[:servers], v.size)


def _moved(x: jax.Array, axis_name: Axis, pairs: list[tuple[int, int]]) -> jax.Array:
    """Permutes arrays between devices; a device paired with itself keeps its array."""
    kept = [a for a, b in pairs if a == b]
    came = permute(x, axis_name, [(a, b) for a, b in pairs if a != b])
    return jnp.where(among(kept, axis_name), x, came) if kept else came


def at_most(where: str, servers: int, most: int, why: str) -> None:
    """Raises a `ValueError` if there are more than `most` servers."""
    if servers > most:
        fix = f"Use at most {most} servers" if most else "Use at least 2 devices"
        raise ValueError(f"{where}(servers={servers}): {why}. {fix}.")
