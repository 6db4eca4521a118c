"""The type `Topology`: the mixing matrix of each round, split into partial permutations of the peers; and weights.

In round t a peer i replaces its model by `sum_j W[i, j] x_j`, W the mixing matrix of the round. A `Topology` stores W
as slots. In one slot each peer receives from at most one other, and sends to at most one. A slot is thus a partial
permutation of peers, and one collective permute between devices. A matrix is split into as many slots as its busiest
peer has neighbours, the fewest possible (König 1916).

Weights are computed from an adjacency matrix, [n, n] of 0 and 1, with a 1 at [i, j] if i receives from j; its diagonal
is ignored. `metropolis` makes rows and columns add up to 1, and needs an undirected graph. On directed graphs only one
of the two is possible in general: rows (`uniform`), with which all peers agree on one model, but not on the mean; or
columns (`push`), which keep the sum, so that push-sum finds the mean.

Weights may be traced, as under `jax.grad`, if the edges are not: in `lazy`, and as the result of the function `weights`
of any graph. They are then not checked.

Notation: n peers, d_i the neighbours of peer i, P rounds until the sequence repeats, S slots of a round, W mixing
matrix.
"""

from collections.abc import Callable, Iterator, Sequence
from typing import Any, NamedTuple

import jax.numpy as jnp
import numpy as np

from jfed._base import _validate
from jfed._user_code._values import has_value

TOLERANCE = 1e-6
"""How far a sum of weights may be from 1."""

LARGE = 1000
"""Above so many peers, weights and measures of a graph are computed from its edges, without matrices [n, n]."""

Entries = tuple[np.ndarray, np.ndarray, np.ndarray]
"""Rows, columns and values of the entries of a matrix that are not 0, [E] each."""


class Topology(NamedTuple):
    """A graph of peers and its mixing matrix, or a sequence of P; round t uses the one of `t mod P`.

    Attributes:
      name: what errors and tables call it.
      own: [P, n] float64, the weight a peer gives to its own model.
      source: [P, S, n] int32, the peer from which each peer receives in a slot; itself if there is none.
      weight: [P, S, n] float64, the weight it gives to that message; 0 if there is none.
    """

    name: str
    own: np.ndarray
    source: np.ndarray
    weight: np.ndarray


def peers(topology: Topology) -> int:
    """The number of peers, n."""
    return topology.own.shape[1]


def period(topology: Topology) -> int:
    """The number of rounds until the sequence repeats, P; 1 if the topology does not change."""
    return topology.own.shape[0]


def is_traced(topology: Topology) -> bool:
    """Whether its weights have no values yet."""
    return not _validate.is_concrete(topology)


def matrices(topology: Topology) -> np.ndarray:
    """The mixing matrices, [P, n, n] float64; entry [t, i, j] is the weight that i gives to the model of j.

    >>> print(matrices(from_matrix([[0.5, 0.5], [0.25, 0.75]]))[0])
    [[0.5  0.5 ]
     [0.25 0.75]]
    """
    rounds, n = topology.own.shape
    dense = topology.own[:, :, None] * np.eye(n)[None]
    places = np.arange(rounds)[:, None, None], np.arange(n), topology.source
    if is_traced(topology):
        return jnp.asarray(dense).at[places].add(topology.weight)  # type: ignore[return-value]
    np.add.at(dense, places, topology.weight)
    return dense


def from_matrix(matrix: Any, *, name: str = "matrix") -> Topology:
    """A topology from any mixing matrix, or from one matrix for each round.

    `matrix` is [n, n] or [P, n, n]; rows or columns must add up to 1, within 1e-6. For large graphs with few edges,
    give a sparse array of scipy, or a list of P.
    """
    cure = (
        "To trace the weights, give the edges separately as a fixed adjacency matrix, as in from_graph(adjacency, "
        "weights=lambda adjacency: matrix)"
    )
    has_value("from_matrix", "matrix", matrix, cure, decides="which edges the graph has")
    if hasattr(matrix, "tocoo"):
        rounds = [matrix]
    elif isinstance(matrix, list | tuple) and all(hasattr(one, "tocoo") for one in matrix):
        rounds = list(matrix)
    else:
        w = np.asarray(matrix, np.float64)
        rounds = list(w[None] if w.ndim == 2 else w) if w.ndim in (2, 3) else []
    n = rounds[0].shape[0] if rounds else 0
    if not n or any(one.shape != (n, n) for one in rounds):
        raise ValueError(
            f"from_matrix(matrix of shape {np.shape(matrix)}): a mixing matrix must be square. Give an array of shape "
            "[peers, peers], or [rounds, peers, peers] for one matrix per round."
        )
    entries = [_entries(one) for one in rounds]
    for t, (i, j, weight) in enumerate(entries):
        bad = np.flatnonzero(~(np.isfinite(weight) & (weight >= 0)))
        if bad.size:
            raise ValueError(
                f"from_matrix(matrix): row {i[bad[0]]}{_when(rounds, t)} gives peer {j[bad[0]]} the weight "
                f"{weight[bad[0]]}. Make all mixing weights finite and at least 0."
            )
    rows, columns = (np.stack([np.bincount(one[end], one[2], n) for one in entries]) for end in (0, 1))
    if (row := _wrong_sum(rows)) and _wrong_sum(columns):
        raise ValueError(
            f"from_matrix(matrix): either all rows or all columns of a mixing matrix must add up to 1, but row {row}, "
            "and the columns fail too. Divide each row by its sum."
        )
    return of_entries(name, n, entries)


def of_entries(name: str, n: int, rounds: Sequence[Entries]) -> Topology:
    """A topology from the entries of the mixing matrix of each round, row by row."""
    own, source, weights = np.zeros((len(rounds), n)), [], []
    for t, (i, j, weight) in enumerate(rounds):
        own[t, i[i == j]] = weight[i == j]
        i, j, weight = (x[i != j] for x in (i, j, weight))
        source.append(slots_of(n, i, j))
        place = np.searchsorted(i * n + j, np.arange(n) * n + source[t])  # any, where a peer receives from none
        weights.append(np.append(weight, [0.0])[place])
    return of_slots(name, own, source, weights)


def _entries(matrix: Any) -> Entries:
    if not hasattr(matrix, "tocoo"):
        i, j = np.nonzero(matrix)
        return i, j, matrix[i, j]
    matrix = matrix.tocoo().tocsr().tocoo()  # each entry once, in order
    kept = matrix.data != 0
    return matrix.row[kept].astype(np.int64), matrix.col[kept].astype(np.int64), matrix.data[kept].astype(np.float64)


def of_slots(
    name: str, own: np.ndarray, source: Sequence[np.ndarray], weight: Sequence[np.ndarray | float]
) -> Topology:
    """A topology from slots; rounds with fewer slots are padded with empty ones.

    `own` is [P, n]. `source` and `weight` have an array [S_t, n] for each round, as in `Topology`; weights are
    broadcast, and ignored where a peer receives from none.
    """
    xp: Any = np if _validate.is_concrete((own, weight)) else jnp
    own = xp.asarray(own, float)
    rounds, n = own.shape
    slots = max(len(one) for one in source)
    sources = np.broadcast_to(np.arange(n, dtype=np.int32), (rounds, slots, n)).copy()
    weights = []
    for t in range(rounds):
        count = len(source[t])
        used = np.zeros((0, n))
        if count:
            sources[t, :count] = source[t]
            used = xp.where(sources[t, :count] == np.arange(n), 0.0, weight[t])
        weights.append(xp.concatenate([used, np.zeros((slots - count, n))]))
    return Topology(name, own, sources, xp.stack(weights))


def of_weights(name: str, source: np.ndarray, matrix: Any) -> Topology:
    """A topology from the slots of a graph, [S, n], with the entries of a mixing matrix [n, n] at its edges."""
    me = np.arange(source.shape[1])
    if matrix.shape != (me.size, me.size):
        raise ValueError(
            f"{name} graph: the function given as weights= returned the shape {matrix.shape}. Let it return a mixing "
            f"matrix of shape [{me.size}, {me.size}]."
        )
    return of_slots(name, matrix[me, me][None], [source], [matrix[me[None], source]])


def permutations_of(heard: np.ndarray) -> np.ndarray:
    """The slots of a graph [n, n] bool; `heard[i, j]` tells whether i receives from j, and the diagonal is ignored."""
    return slots_of(len(heard), *np.nonzero(np.asarray(heard, bool) & ~np.eye(len(heard), dtype=bool)))


def slots_of(n: int, receiver: np.ndarray, sender: np.ndarray) -> np.ndarray:
    """Splits a graph into the smallest number of partial permutations, by edge colouring.

    Each edge takes the first slot that is free at both of its ends. If there is none, a path of edges that alternate
    between a slot free at one end and a slot free at the other is flipped.

    `receiver` and `sender` are [E] int; the order of edges decides which slots they take. The result is one round of
    `Topology.source`, [S, n] int32, with S the largest number of senders or receivers of any peer.
    """
    slots = int(max(np.bincount(ends, minlength=n).max() for ends in (receiver, sender)))
    source, target = (np.full((n, slots), -1) for _ in range(2))  # of receivers by slot, of senders by slot
    for i, j in zip(receiver.tolist(), sender.tolist(), strict=True):
        here, there = (int(np.argmax(row == -1)) for row in (source[i], target[j]))
        if source[i, there] != -1:
            # Along a path from i, `there` and `here` are swapped; it never reaches j, whose `there` is free.
            path, receiver, slot, other = [], i, there, here
            while receiver != -1 and source[receiver, slot] != -1:
                sender = source[receiver, slot]
                path.append((receiver, sender, slot))
                receiver = target[sender, other]
                if receiver != -1:
                    path.append((receiver, sender, other))
            for receiver, sender, slot in path:
                source[receiver, slot] = target[sender, slot] = -1
            for receiver, sender, slot in path:
                slot = here + there - slot
                source[receiver, slot], target[sender, slot] = sender, receiver
        source[i, there], target[j, there] = j, i
    return np.where(source == -1, np.arange(n)[:, None], source).T.astype(np.int32)


def metropolis(heard: np.ndarray | Sequence) -> np.ndarray:
    """Metropolis-Hastings weights: 1 / (1 + max(d_i, d_j)) for an edge between i and j; a peer keeps the rest.

    Symmetric, so rows and columns add up to 1; a peer needs to know only its neighbours' degrees. Source: Xiao,
    Boyd and Lall 2005 (doi:10.1109/IPSN.2005.1440896).

    >>> print(metropolis([[0, 1, 0], [1, 0, 1], [0, 1, 0]]) * 3)
    [[2. 1. 0.]
     [1. 1. 1.]
     [0. 1. 2.]]
    """
    linked = adjacency("metropolis", heard)
    bad = np.argwhere(linked & ~linked.T)
    if bad.size:
        i, j = bad[0]
        raise ValueError(
            f"metropolis(heard): Metropolis weights need an undirected graph, but peer {i} receives from peer {j}, "
            "which does not receive from it. Make the graph undirected, or use weights=topology.uniform or "
            "weights=topology.push."
        )
    degree = linked.sum(1)
    w = linked / (1 + np.maximum(degree[:, None], degree))
    return w + np.diag(1 - w.sum(1))


def uniform(heard: np.ndarray | Sequence) -> np.ndarray:
    """Uniform weights for directed graphs: equal for a peer itself and all that it receives from.

    Each weight is 1 / (1 + the number of senders). Rows add up to 1; columns do, too, if all peers have equally many
    senders and receivers.

    >>> print(uniform([[0, 1], [0, 0]]))
    [[0.5 0.5]
     [0.  1. ]]
    """
    kept = adjacency("uniform", heard) | np.eye(len(heard), dtype=bool)
    return kept / kept.sum(1, keepdims=True)


def push(heard: np.ndarray | Sequence) -> np.ndarray:
    """Push weights for directed graphs: a peer divides its model equally among itself and all its receivers.

    Each share is 1 / (1 + the number of receivers). Columns add up to 1, as push-sum needs; a peer needs to know only
    the number of its receivers. Source: Nedić and Olshevsky 2013 (arXiv:1303.2289).

    >>> print(push([[0, 1], [0, 0]]))
    [[1.  0.5]
     [0.  0.5]]
    """
    kept = adjacency("push", heard) | np.eye(len(heard), dtype=bool)
    return kept / kept.sum(0)


def by_degree(name: str, source: np.ndarray, weights: Callable) -> Topology:
    """A topology from the slots of a graph, [S, n], with the weights `metropolis`, `uniform` or `push`."""
    receives = source != np.arange(source.shape[1])
    senders, receivers = receives.sum(0), np.bincount(source[receives], minlength=source.shape[1])
    if weights is metropolis:
        weight = np.where(receives, 1 / (1 + np.maximum(senders, senders[source])), 0)
        topology = of_slots(name, 1 - weight.sum(0)[None], [source], [weight])
        check_symmetric("metropolis", topology)
        return topology
    own = 1 / (1 + (senders if weights is uniform else receivers))
    return of_slots(name, own[None], [source], [own if weights is uniform else own[source]])


def lazy(topology: Topology, share: float = 0.5) -> Topology:
    """Lazy gossip: peers move only part of the way to the weighted mean, (1 - share) I + share W.

    `share` lies in (0, 1]. With 0.5, no eigenvalue of a symmetric W is below 0; `d2` needs them above -1/3.

    >>> print(matrices(lazy(from_matrix([[0.0, 1.0], [1.0, 0.0]])))[0])
    [[0.5 0.5]
     [0.5 0.5]]
    """
    fix = "use 0.5, which makes all eigenvalues of a symmetric mixing matrix non-negative"
    _validate.positive("lazy", "share", share, fix)
    _validate.within("lazy", "share", share, 0, 1, fix)
    return topology._replace(
        name=f"lazy {topology.name}", own=1 - share + share * topology.own, weight=share * topology.weight
    )


def adjacency(where: str, heard: np.ndarray | Sequence) -> np.ndarray:
    """The adjacency matrix without its diagonal, [n, n] bool."""
    linked = np.asarray(heard)
    if linked.ndim != 2 or linked.shape[0] != linked.shape[1] or not linked.size or not np.isin(linked, (0, 1)).all():
        raise ValueError(
            f"{where}(heard of shape {linked.shape}): this is not an adjacency matrix. Give a square array of 0 and 1, "
            "in which heard[i, j] is 1 if peer i receives from peer j."
        )
    return linked.astype(bool) & ~np.eye(len(linked), dtype=bool)


def edges(topology: Topology) -> Iterator[tuple[int, int, int, float]]:
    """All edges as `(t, from, to, weight)`, round by round.

    >>> print(*edges(from_matrix([[0.5, 0.5], [0.0, 1.0]])))
    (0, 1, 0, 0.5)
    """
    for t, s, i in zip(*np.nonzero(topology.source != np.arange(peers(topology))), strict=True):
        yield int(t), int(topology.source[t, s, i]), int(i), float(topology.weight[t, s, i])


def pairs(topology: Topology, t: int = 0) -> list[list[tuple[int, int]]]:
    """The edges of a round as partial permutations: a list of `(from, to)` for each slot.

    >>> print(pairs(from_matrix([[0.5, 0.5], [0.5, 0.5]])))
    [[(1, 0), (0, 1)]]
    """
    rows = topology.source[t % period(topology)]
    return [[(int(j), i) for i, j in enumerate(row) if i != j] for row in rows]


def reaches_all(n: int, receiver: np.ndarray, sender: np.ndarray) -> bool:
    """Whether messages from peer 0 can reach all others over edges, [E] each."""
    reached = np.arange(n) == 0
    while (further := receiver[reached[sender] & ~reached[receiver]]).size:
        reached[further] = True
    return bool(reached.all())


def check(where: str, topology: Topology) -> None:
    """Raises an error if the argument is not a `Topology`, but for example a bare matrix."""
    if not isinstance(topology, Topology):
        raise ValueError(
            f"{where}(topology of {type(topology).__name__}): this is not a Topology. Make one with "
            "jfed.gossip.topology, such as ring(16), or wrap a mixing matrix in from_matrix(matrix)."
        )


def can_be_checked(where: str, topology: Topology) -> bool:
    """Checks the type of a topology, and returns whether its weights have values."""
    check(where, topology)
    return not is_traced(topology)


def check_rows(where: str, topology: Topology) -> None:
    """Raises an error unless every row adds up to 1, so that a peer's new model is a weighted mean."""
    if not can_be_checked(where, topology):
        return
    sums = topology.own + topology.weight.sum(1)
    _check_sums(where, topology, "row", sums, "On a directed graph, use weights=topology.uniform")


def check_columns(where: str, topology: Topology) -> None:
    """Raises an error unless every column adds up to 1, so that a peer divides exactly its own model."""
    if not can_be_checked(where, topology):
        return
    sums = topology.own.copy()
    for t, slots in enumerate(topology.source):
        np.add.at(sums[t], slots, topology.weight[t])
    _check_sums(where, topology, "column", sums, "For push-sum, weights=topology.push works on any graph")


def check_keeps(where: str, topology: Topology) -> None:
    """Raises an error if a peer gives its own model no weight."""
    if not can_be_checked(where, topology):
        return
    bad = np.argwhere(topology.own <= 0)
    if bad.size:
        t, i = bad[0]
        raise ValueError(
            f"{where}(topology={topology.name!r}): peer {i}{_when(topology.own, t)} gives its own model no weight, but "
            "this method needs a positive weight there. Build the graph with weights=topology.push, or wrap it in "
            "topology.lazy(...)."
        )


def check_symmetric(where: str, topology: Topology) -> None:
    """Raises an error unless all mixing matrices are symmetric."""
    if not can_be_checked(where, topology):
        return
    n = peers(topology)
    t, s, i = np.nonzero(topology.source != np.arange(n))
    j, weight = topology.source[t, s, i].astype(np.int64), topology.weight[t, s, i]
    joined, place = np.unique((t * n + np.minimum(i, j)) * n + np.maximum(i, j), return_inverse=True)
    there, back = (np.bincount(place, weight * forth, len(joined)) for forth in (i < j, i > j))
    bad = np.flatnonzero(np.abs(there - back) > TOLERANCE)
    if bad.size:
        t, i, j = np.unravel_index(joined[bad[0]], (period(topology), n, n))
        raise ValueError(
            f"{where}(topology={topology.name!r}): the mixing matrix must be symmetric, but row "
            f"{i}{_when(topology.own, t)} gives peer {j} the weight {there[bad[0]]:.6g}, and row {j} gives peer {i} "
            f"the weight {back[bad[0]]:.6g}. Use an undirected graph with weights=topology.metropolis."
        )


def check_static(where: str, topology: Topology) -> None:
    """Raises an error if the topology changes from round to round."""
    check(where, topology)
    if period(topology) > 1:
        raise ValueError(
            f"{where}(topology={topology.name!r}): this graph changes, with a period of {period(topology)} rounds, but "
            f"{where} needs the same neighbours in every round. Use a static graph, such as topology.chain."
        )


def _check_sums(where: str, topology: Topology, what: str, sums: np.ndarray, cure: str) -> None:
    if wrong := _wrong_sum(sums):
        needs_both = where in ("gradient_tracking", "mixing_time", "d2", "choco", "choco_gossip")
        lines, other = ("rows and columns", "") if needs_both else (f"{what}s", f" {cure}.")
        raise ValueError(
            f"{where}(topology={topology.name!r}): in the mixing matrix, {what} {wrong}. Use weights whose {lines} add "
            f"up to 1, such as weights=topology.metropolis on an undirected graph.{other}"
        )


def _wrong_sum(sums: np.ndarray) -> str:
    """Describes the first of sums [P, n] that is not 1; "" if all are."""
    bad = np.argwhere(np.abs(sums - 1) > TOLERANCE)
    if not bad.size:
        return ""
    t, i = bad[0]
    return f"{i}{_when(sums, t)} adds up to {sums[t, i]:.6g}, not 1"


def _when(rounds: Sequence | np.ndarray, t: int) -> str:
    return f" of round {t}" if len(rounds) > 1 else ""
