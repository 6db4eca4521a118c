"""Measures of a topology: how fast peers reach consensus, and how far apart they are.

The consensus distance of models x is the norm of x - mean(x); rounds of gossip shrink it. For a sequence, all measures
count from the first round of its period.

Above 1000 peers, eigenvalues are found from the edges: by Lanczos iterations or, for graphs that mix slowly, such as
rings and chains, from sparse factors of W.

Notation: n peers, P rounds of the period, W mixing matrix, J = 11^T / n, Pi = W_(P-1) ... W_0 the whole period.
"""

import bisect
import math
from collections.abc import Callable
from typing import Any

import numpy as np

from jfed._base import _validate
from jfed.gossip.topology import graph
from jfed.gossip.topology.graph import LARGE, Topology, matrices, peers, period, reaches_all

ROUNDING = 1e-12
"""A distance shrunk to less than this fraction counts as 0: the mean is exact."""

_ASIDE = 1e-6  # from a shift to the eigenvalues, so that factors of W - shift exist


def spectral_gap(topology: Topology) -> float:
    """Spectral gap: how fast a topology reaches consensus, 1 - |lambda_2|; for a sequence 1 - `contraction`.

    For one W it is 1 minus the second largest modulus of its eigenvalues. Over many rounds, each shrinks the consensus
    distance by the factor 1 - gap; if W is symmetric, from the first round on. It is 1 if one round (one period) gives
    the exact mean, and for a single peer; 0 if peers never agree.

    >>> from jfed.gossip import topology
    >>> print(round(spectral_gap(topology.hypercube(8)), 6), spectral_gap(topology.one_peer_exponential(8)))
    0.5 1.0
    """
    _check_values("spectral_gap", topology)
    if peers(topology) == 1:
        return 1.0
    if period(topology) > 1:
        graph.check_rows("spectral_gap", topology)
        return 1 - contraction(topology)
    w = _matrix(topology, 0)
    if peers(topology) <= LARGE:
        eigenvalues = np.linalg.eigvalsh(w) if _symmetric(w) else np.linalg.eigvals(w)
        second = np.sort(np.abs(eigenvalues))[-2]
    elif _normal(w):
        return 1 - contraction(topology)
    else:
        from scipy.sparse import linalg

        apart = linalg.LinearOperator(w.shape, lambda x: _apart(w @ _apart(x)), dtype=float)
        second = np.abs(linalg.eigs(apart, k=1)[0][0])
    return float(1 - min(second, 1)) if second > ROUNDING else 1.0


def contraction(topology: Topology) -> float:
    """The worst-case factor by which a round shrinks the consensus distance: the spectral norm of W - J.

    For a sequence it is the P-th root of the norm of Pi - J. If columns do not add up to 1, the mean moves, and the
    norm is that of Pi - J Pi. 0 if the mean is exact, 1 if some models get no closer.

    >>> from jfed.gossip import topology
    >>> print(round(contraction(topology.ring(3)), 6), round(contraction(topology.ring(4)), 6))
    0.0 0.333333
    """
    _check_values("contraction", topology)
    graph.check_rows("contraction", topology)
    if peers(topology) > LARGE:
        return _contraction_by_edges(topology)
    x, logarithm = np.eye(peers(topology)) - 1 / peers(topology), 0.0
    for t in range(period(topology)):
        x = _mixed(topology, t, x)
        x -= x.mean(0)
        scale = np.linalg.norm(x)
        if scale < ROUNDING:
            return 0.0
        # Rescaled, or the product of a thousand rounds would underflow.
        x, logarithm = x / scale, logarithm + np.log(scale)
    return float(np.exp((logarithm + np.log(_norm(x))) / period(topology)))


def mixing_time(topology: Topology, epsilon: float = 1e-3) -> int | float:
    """Mixing time: the rounds after which the consensus distance is at most epsilon times the first, for any models.

    It is 0 for a single peer, and `math.inf` if the distance never becomes so small. `epsilon` is in [1e-12, 1]. The
    topology's rows and columns must add up to 1; one that changes takes several matrices [n, n], however large n is.

    >>> from jfed.gossip import topology
    >>> print(mixing_time(topology.ring(16)), mixing_time(topology.one_peer_exponential(16)))
    133 4
    """
    _validate.within("mixing_time", "epsilon", epsilon, 1e-12, 1, "a good start is 1e-3")
    _check_values("mixing_time", topology)
    graph.check_rows("mixing_time", topology)
    graph.check_columns("mixing_time", topology)
    n, rounds = peers(topology), period(topology)
    if n == 1 or epsilon == 1:
        return 0
    if rounds == 1 and _normal(_matrix(topology, 0)):
        return _rounds_of(contraction(topology), epsilon)

    def mixed(x, until):
        for t in range(until):
            x = _mixed(topology, t, x)
        return x

    start = np.eye(n) - 1 / n
    powers = [mixed(start, rounds)]
    while _norm(powers[-1]) > epsilon:
        # If n periods have not shrunk the distance, no number of periods will.
        if 2 ** (len(powers) - 1) >= n and _norm(powers[-1]) > 1 - 1e-9:
            return math.inf
        powers.append(powers[-1] @ powers[-1])
    whole = 0
    for doublings in reversed(range(len(powers) - 1)):
        further = powers[doublings] @ start
        if _norm(further) > epsilon:
            start, whole = further, whole + 2**doublings
    rest = bisect.bisect_left(range(rounds), True, key=lambda t: _norm(mixed(start, t + 1)) <= epsilon)
    return whole * rounds + rest + 1


def diameter(topology: Topology) -> int | float:
    """Diameter: the largest number of edges on a shortest path between two peers, over the edges of all rounds.

    It is 0 for a single peer, and `math.inf` if some peer cannot reach another.

    >>> from jfed.gossip import topology
    >>> print(diameter(topology.ring(9)), diameter(topology.star(9)), diameter(topology.directed_ring(9)))
    4 2 8
    """
    n = peers(topology)
    sources = topology.source.reshape(-1, n)
    sources = np.unique(sources, axis=0) if len(sources) else sources
    longest = 0
    for some in np.array_split(np.arange(n), -(-n // LARGE)):  # a few senders at a time, for memory
        reached_from = np.packbits(np.arange(n)[:, None] == some, axis=1)
        all_of_them = np.packbits(np.ones(len(some), bool))
        edges = 0
        while (reached_from != all_of_them).any():
            further = reached_from.copy()
            for source in sources:
                further |= reached_from[source]
            if (further == reached_from).all():
                return math.inf
            reached_from, edges = further, edges + 1
        longest = max(longest, edges)
    return longest


def is_connected(topology: Topology) -> bool:
    """Whether every peer of a topology can reach every other, over the edges of all rounds.

    >>> from jfed.gossip import topology
    >>> print(is_connected(topology.ring(4)), is_connected(topology.from_matrix([[1.0, 0.0], [0.0, 1.0]])))
    True False
    """
    t, s, i = np.nonzero(topology.source != np.arange(peers(topology)))
    j = topology.source[t, s, i]
    return reaches_all(peers(topology), i, j) and reaches_all(peers(topology), j, i)


def smallest_eigenvalue(topology: Topology) -> float:
    """The smallest eigenvalue of a symmetric W; `d2` needs one above -1/3, which `lazy` ensures.

    >>> from jfed.gossip import topology
    >>> graph = topology.from_matrix([[0.0, 1.0], [1.0, 0.0]])
    >>> print(smallest_eigenvalue(graph), smallest_eigenvalue(topology.lazy(graph, 0.25)))
    -1.0 0.5
    """
    _check_values("smallest_eigenvalue", topology)
    graph.check_static("smallest_eigenvalue", topology)
    graph.check_symmetric("smallest_eigenvalue", topology)
    w = _matrix(topology, 0)
    if peers(topology) <= LARGE:
        return float(np.linalg.eigvalsh(w)[0])
    bound = (2 * w.diagonal() - w.sum(1)).min()  # no eigenvalue is below it (Gershgorin)
    return _extreme(w.__matmul__, peers(topology), "SA", lambda: (w, bound - _ASIDE, 1))


def _check_values(where: str, topology: Topology) -> None:
    if graph.is_traced(topology):
        raise ValueError(
            f"{where}(topology={topology.name!r}): its weights are traced by jit, vmap or grad, but this function "
            "computes with numpy and needs concrete values. Call it outside the transformation, or apply "
            "jax.numpy.linalg to gossip.topology.matrices(topology)."
        )


def _matrix(topology: Topology, t: int) -> Any:
    """W_t, as a sparse array if it is large."""
    own, source, weight = (rounds[t] for rounds in topology[1:])
    if len(own) <= LARGE:
        return matrices(Topology(topology.name, own[None], source[None], weight[None]))[0]
    from scipy import sparse

    here = np.arange(len(own))
    rows, columns = np.tile(here, 1 + len(source)), np.concatenate([here, source.ravel()])
    return sparse.coo_array((np.concatenate([own, weight.ravel()]), (rows, columns)), shape=(len(own),) * 2).tocsr()


def _extreme(product: Callable, n: int, which: str, slow: Callable | None) -> float:
    """The largest ("LA") or smallest ("SA") eigenvalue of a symmetric matrix [n, n], by its product with a vector.

    If Lanczos iterations take long, it is the last of the k eigenvalues nearest to a shift, `(W, shift, k) = slow()`.
    """
    from scipy.sparse import linalg

    matrix = linalg.LinearOperator((n, n), product, dtype=float)
    options = {"v0": np.random.default_rng(0).random(n), "return_eigenvectors": False}
    try:
        return float(linalg.eigsh(matrix, k=1, which=which, maxiter=100 if slow else None, **options)[0])
    except linalg.ArpackNoConvergence:
        if slow is None:
            raise
        w, shift, k = slow()
        found = linalg.eigsh(w.tocsc(), k=k, sigma=shift, **options)
        return float(found[np.argmax(np.abs(found - shift))])


def _apart(x: np.ndarray) -> np.ndarray:
    """Models [n] without their mean."""
    return x - x.mean()


def _contraction_by_edges(topology: Topology) -> float:
    rounds = [_matrix(topology, t) for t in range(period(topology))]
    x, logarithm = _apart(np.random.default_rng(0).random(peers(topology))), 0.0
    for w in rounds:
        x = _apart(w @ (x / np.linalg.norm(x)))
        if np.linalg.norm(x) < ROUNDING:
            return 0.0
        logarithm += np.log(np.linalg.norm(x)) / len(rounds)
    typical = np.exp(logarithm)  # products of many rounds are rescaled by it, or they would underflow

    def squared(x: np.ndarray) -> np.ndarray:
        for w in rounds:
            x = _apart(w @ x) / typical
        for w in rounds[::-1]:
            x = w.T @ _apart(x) / typical
        return _apart(x)

    def slow() -> tuple[Any, float, int]:
        return w.T @ w / typical**2, (1 + _ASIDE) / typical**2, 2  # whose largest eigenvalue is that of the mean

    keeps_mean = len(rounds) == 1 and np.abs(w.sum(0) - 1).max() < ROUNDING
    largest = _extreme(squared, peers(topology), "LA", slow if keeps_mean else None)
    return float(typical * np.sqrt(largest) ** (1 / len(rounds)))


def _mixed(topology: Topology, t: int, x: np.ndarray) -> np.ndarray:
    """W_t x, for x [n, n]; by slots if there are few, since a slot takes n^2 operations and a product n^3."""
    one = Topology(topology.name, *(rounds[t : t + 1] for rounds in topology[1:]))
    if one.source.shape[1] > 8:
        return matrices(one)[0] @ x
    slots = zip(one.source[0], one.weight[0, :, :, None], strict=True)
    return sum((weight * x[source] for source, weight in slots), one.own[0, :, None] * x)


def _rounds_of(factor: float, epsilon: float) -> int | float:
    """Rounds until `factor ** rounds` is at most epsilon; a factor within rounding of 1 counts as 1."""
    if factor <= epsilon:
        return 1
    return math.ceil(math.log(epsilon) / math.log(factor) - 1e-9) if factor < 1 - ROUNDING else math.inf


def _norm(x: np.ndarray) -> float:
    """The spectral norm, by eigenvalues, which is three times faster than `np.linalg.norm`."""
    return float(np.sqrt(max(np.linalg.eigvalsh(x.T @ x)[-1], 0)))


def _symmetric(w: Any) -> bool:
    return bool(abs(w - w.T).max() < ROUNDING)


def _normal(w: Any) -> bool:
    """Whether powers of W shrink the consensus distance as its eigenvalues do; true of undirected graphs and shifts."""
    return _symmetric(w) or bool(abs(w @ w.T - w.T @ w).max() < ROUNDING)
