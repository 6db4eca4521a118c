"""Named graphs, such as ring, torus and star, and random graphs, drawn until they are connected.

Arguments are the same everywhere: `n` is the number of peers; `weights` computes the mixing matrix [n, n] from the
adjacency matrix [n, n], by default as `metropolis` does, so that a peer of d neighbours among others of d gives each
1 / (d + 1). Random graphs are undirected and drawn from `numpy.random.default_rng(seed)`: the same seed gives the same
graph.

Above 1000 peers, graphs with the weights `metropolis`, `uniform` or `push` take memory for their edges only; your own
function `weights` still receives [n, n].

A graph has as few slots as its busiest peer has neighbours. On symmetric graphs such as rings and tori, a slot is one
shift (or one flipped bit) of all peers; the others are split by `graph.permutations_of`.

Notation: n peers, d neighbours of each, W mixing matrix.
"""

from collections.abc import Callable, Sequence
from typing import Any

import numpy as np

from jfed._base import _validate
from jfed._user_code._values import has_value
from jfed.gossip.topology import graph
from jfed.gossip.topology.graph import LARGE, Topology, metropolis, push, uniform

Weights = Callable[[np.ndarray], np.ndarray]
"""`adjacency [n, n] bool -> W [n, n] float64`; entry [i, j] tells whether i receives from j."""

_EDGES = "the edges of the graph, which are drawn before compilation"
_ONE_GRAPH = "Give a Python number, and build a separate graph for each value that you want to try"

ATTEMPTS = 100
"""The number of graphs drawn before the search for a connected one ends in an error."""


def from_graph(heard: Any, *, weights: Weights = metropolis, name: str = "graph") -> Topology:
    """A topology from the adjacency matrix of any graph.

    `heard`, [n, n] of 0 and 1, is 1 at [i, j] if i receives from j; the diagonal is ignored. For large graphs with few
    edges, give a sparse array of scipy. `weights` returns the mixing matrix for it, which may be traced.

    >>> print(from_graph([[0, 1, 1], [1, 0, 1], [1, 1, 0]]).own)
    [[0.33333333 0.33333333 0.33333333]]
    """
    if hasattr(heard, "tocoo") and heard.shape[0] == heard.shape[1] and np.isin(heard.tocoo().data, (0, 1)).all():
        return _of_edges(name, heard.shape[0], *heard.nonzero(), weights)
    linked = graph.adjacency("from_graph", heard)
    matrix = weights(linked)
    if not _validate.is_concrete(matrix):
        return graph.of_weights(name, graph.permutations_of(linked), matrix)
    return graph.from_matrix(matrix, name=name)


def ring(n: int, *, weights: Weights = metropolis) -> Topology:
    """Ring: each peer has two neighbours, the one before and the one after it; two slots.

    Spectral gap 1 - (1 + 2 cos(2 pi / n)) / 3 for n of at least 3, diameter n // 2. Two peers have one edge, one has
    none.

    >>> print(ring(4).source[0])
    [[1 2 3 0]
     [3 0 1 2]]
    """
    return _of_shifts("ring", n, [1, -1], weights)


def directed_ring(n: int, *, weights: Weights = uniform) -> Topology:
    """Directed ring: each peer receives from the next one, but does not send to it; one slot, weights 1/2.

    >>> print(directed_ring(4).source[0], directed_ring(4).own[0])
    [[1 2 3 0]] [0.5 0.5 0.5 0.5]
    """
    return _of_shifts("directed_ring", n, [1], weights)


def chain(n: int, *, weights: Weights = metropolis) -> Topology:
    """Chain, or path: a ring without one edge.

    Spectral gap (2 - 2 cos(pi / n)) / 3 for n of at least 3, diameter n - 1.

    >>> print(chain(4).source[0])
    [[1 2 3 3]
     [0 0 1 2]]
    """
    _whole("chain", n=n)
    return _undirected("chain", n, np.arange(n - 1), np.arange(1, n), weights)


def torus(rows: int, columns: int, *, weights: Weights = metropolis) -> Topology:
    """Torus: a grid that wraps around, so that each peer has four neighbours.

    Peer `r columns + c` is in row r, column c. Two rows (or columns) are joined once, not twice; a single one gives a
    ring. Spectral gap, if both are at least 3, (2 - 2 cos(2 pi / max(rows, columns))) / 5; diameter
    rows // 2 + columns // 2.

    >>> print(torus(3, 3).source[0, :, 0], torus(2, 2).source[0, :, 0])
    [3 6 1 2] [2 1]
    """
    _whole("torus", rows=rows, columns=columns)
    place = np.arange(rows * columns).reshape(rows, columns)
    sources = [np.roll(place, -step, axis).ravel() for axis in (0, 1) for step in (1, -1)]
    return _of_sources("torus", f"torus {rows}x{columns}", sources, weights)


def grid(rows: int, columns: int, *, weights: Weights = metropolis) -> Topology:
    """Grid: the neighbours are beside, above and below; peer `r columns + c` is in row r, column c.

    Diameter rows + columns - 2.

    >>> print(np.sort(grid(3, 3).source[0, :, 4]))
    [1 3 5 7]
    """
    _whole("grid", rows=rows, columns=columns)
    place = np.arange(rows * columns).reshape(rows, columns)
    one = np.concatenate([place[1:].ravel(), place[:, 1:].ravel()])
    other = np.concatenate([place[:-1].ravel(), place[:, :-1].ravel()])
    return _undirected(f"grid {rows}x{columns}", rows * columns, one, other, weights)


def hypercube(n: int, *, weights: Weights = metropolis) -> Topology:
    """Hypercube, for n a power of 2: the neighbours are those whose number differs in one bit; log2 n slots.

    Spectral gap 2 / (1 + log2 n), diameter log2 n.

    >>> print(hypercube(4).source[0])
    [[1 0 3 2]
     [2 3 0 1]]
    """
    _whole("hypercube", n=n)
    bits = int(n).bit_length() - 1
    if n != 1 << bits:
        raise ValueError(
            f"hypercube(n={n}): n must be a power of 2. Use n={1 << bits}, or use exponential({n}), a similar graph "
            "for any number of peers."
        )
    sources = [np.arange(n) ^ (1 << bit) for bit in range(bits)]
    return _of_sources("hypercube", "hypercube", sources, weights)


def complete(n: int) -> Topology:
    """Complete graph: all peers are neighbours, W = 11^T / n, so one round gives the exact mean; n - 1 slots.

    >>> print(complete(3).source[0], complete(4).own[0])
    [[1 2 0]
     [2 0 1]] [0.25 0.25 0.25 0.25]
    """
    _whole("complete", n=n)
    sources = (np.arange(n) + np.arange(1, n)[:, None]) % n
    return graph.of_slots("complete", np.full((1, n), 1 / n), [sources], [1 / n])


def star(n: int, *, weights: Weights = metropolis) -> Topology:
    """Star: peer 0 is the neighbour of all others; n - 1 slots, since it takes part in every edge.

    Spectral gap 1 / n for n of at least 3, diameter 2.

    >>> print(star(3).source[0])
    [[2 0 2]
     [1 1 0]]
    """
    _whole("star", n=n)
    return _undirected("star", n, np.zeros(n - 1, int), np.arange(1, n), weights)


def binary_tree(n: int, *, weights: Weights = metropolis) -> Topology:
    """Binary tree: peer i is the parent of peers 2 i + 1 and 2 i + 2, if they exist; 2^depth - 1 fill all levels.

    >>> print(binary_tree(3).source[0])
    [[2 0 2]
     [1 1 0]]
    """
    _whole("binary_tree", n=n)
    child = np.arange(1, n)
    return _undirected("binary tree", n, (child - 1) // 2, child, weights)


def exponential(n: int, *, weights: Weights = uniform) -> Topology:
    """Static exponential graph: i receives from i + 1, i + 2, i + 4, ... (mod n); directed, ceil(log2 n) slots.

    All peers have equally many senders and receivers, so rows and columns add up to 1. Spectral gap
    2 / (1 + ceil(log2 n)) for even n, more for odd. Source: Ying et al. 2021 (arXiv:2110.13363).

    >>> print(exponential(5).source[0])
    [[1 2 3 4 0]
     [2 3 4 0 1]
     [4 0 1 2 3]]
    """
    _whole("exponential", n=n)
    return _of_shifts("exponential", n, [1 << k for k in range(int(n - 1).bit_length())], weights)


def erdos_renyi(n: int, probability: float, *, seed: int, weights: Weights = metropolis) -> Topology:
    """Erdős-Rényi graph: each pair of peers has an edge with the same probability (Gilbert 1959).

    Above a probability of ln(n) / n most graphs are connected. Source: doi:10.1214/aoms/1177706098.

    >>> print(erdos_renyi(6, 0.4, seed=0).source.shape)
    (1, 4, 6)
    """
    _whole("erdos_renyi", n=n)
    has_value("erdos_renyi", "probability", probability, _ONE_GRAPH, decides=_EDGES)
    _validate.within("erdos_renyi", "probability", probability, 0, 1, "a good start is 2 ln(n) / n")

    def draw(rng: np.random.Generator) -> np.ndarray:
        return _pairs(n, lambda rows: rng.random((len(rows), n)) < probability)

    given = f"erdos_renyi(n={n}, probability={probability})"
    pairs = _connected(given, n, seed, draw, f"Use a probability above {2 * np.log(n) / n:.2g}")
    return _undirected("Erdos-Renyi", n, *pairs, weights)


def random_regular(n: int, degree: int, *, seed: int, weights: Weights = metropolis) -> Topology:
    """Random regular graph: every peer has the same number of neighbours, `degree`, drawn at random; n d must be even.

    With 3 or more neighbours it is almost surely an expander. The ends of edges are paired at random; pairs that would
    join a peer to itself, or two peers twice, are split and paired again. A graph with more than half of all edges is
    drawn as the complement of a sparser one. Source: Steger and Wormald 1999, Generating random regular graphs quickly,
    Combinatorics, Probability and Computing 8.

    >>> graph = random_regular(10, 3, seed=0)
    >>> print(graph.own[0, 0], (graph.weight[0] > 0).sum(0))
    0.25 [3 3 3 3 3 3 3 3 3 3]
    """
    _whole("random_regular", n=n, degree=degree)
    if degree >= n:
        raise ValueError(
            f"random_regular(n={n}, degree={degree}): degree must be below n, since a peer has at most n - 1 "
            "neighbours. Lower degree, or use more peers."
        )
    if n * degree % 2:
        raise ValueError(
            f"random_regular(n={n}, degree={degree}): n * degree must be even, since each edge has two ends. Use an "
            "even degree or an even n."
        )
    fewer = min(degree, n - 1 - degree)

    def draw(rng: np.random.Generator) -> np.ndarray:
        one, other = _regular(rng, n, fewer)
        if fewer == degree:
            return np.stack([one, other])
        return _pairs(n, lambda rows: ~np.isin(rows[:, None] * n + np.arange(n), one * n + other))

    given = f"random_regular(n={n}, degree={degree})"
    pairs = _connected(given, n, seed, draw, "Use a degree of at least 3")
    return _undirected(f"random {degree}-regular", n, *pairs, weights)


def small_world(n: int, neighbours: int, rewire: float, *, seed: int, weights: Weights = metropolis) -> Topology:
    """Small world: a ring with neighbours up to a distance, and some edges rewired at random (Watts and Strogatz 1998).

    Each peer first has `neighbours`, an even number, half of them on either side. Each edge keeps its far end with
    probability 1 - `rewire`; otherwise it goes to a random peer that is not a neighbour yet, if there is one. Source:
    doi:10.1038/30918.

    >>> print(len(small_world(12, 4, 0.0, seed=0).source[0]))
    4
    """
    _whole("small_world", n=n, neighbours=neighbours)
    has_value("small_world", "rewire", rewire, _ONE_GRAPH, decides=_EDGES)
    _validate.within("small_world", "rewire", rewire, 0, 1, "a good start is 0.1")
    if neighbours >= n or neighbours % 2:
        raise ValueError(
            f"small_world(n={n}, neighbours={neighbours}): neighbours must be even and below n. Use for example "
            "neighbours=4 with at least 5 peers."
        )

    def draw(rng: np.random.Generator) -> np.ndarray:
        steps = np.arange(1, neighbours // 2 + 1)
        here, there = np.repeat(np.arange(n), len(steps)), (np.arange(n)[:, None] + steps).ravel() % n
        for e in np.flatnonzero(rng.random(len(here)) < rewire):
            i = here[e]
            free = np.delete(np.arange(n), [i, *there[here == i], *here[there == i]])
            if free.size:
                there[e] = rng.choice(free)
        return np.stack([here, there])

    given = f"small_world(n={n}, neighbours={neighbours}, rewire={rewire})"
    pairs = _connected(given, n, seed, draw, "Raise neighbours, or lower rewire")
    return _undirected("small world", n, *pairs, weights)


def geometric(n: int, radius: float, *, seed: int, weights: Weights = metropolis) -> Topology:
    """Random geometric graph: peers at random points of a unit square, with edges up to a radius, as between radios.

    Above a radius of sqrt(ln(n) / (pi n)) most graphs are connected. `geometric_positions` gives the points. Source:
    Gilbert 1961, doi:10.1137/0109045.

    >>> print(geometric(6, 0.6, seed=0).source.shape)
    (1, 4, 6)
    """
    return _undirected("geometric", n, *_near(geometric_positions(n, radius, seed=seed), radius), weights)


def geometric_positions(n: int, radius: float, *, seed: int) -> np.ndarray:
    """The positions of the peers of `geometric` for the same arguments, [n, 2] float64 in the unit square.

    >>> print(geometric_positions(2, 1.5, seed=0).round(2))
    [[0.64 0.27]
     [0.04 0.02]]
    """
    _whole("geometric", n=n)
    has_value("geometric", "radius", radius, _ONE_GRAPH, decides=_EDGES)
    _validate.positive("geometric", "radius", radius, "a good start is 0.3")
    given, enough = f"geometric(n={n}, radius={radius})", np.sqrt(2 * np.log(n) / (np.pi * n))
    return _connected(
        given,
        n,
        seed,
        lambda rng: rng.random((n, 2)),
        f"Use a radius of about {enough:.2g} or more",
        lambda drawn: _near(drawn, radius),
    )


def _whole(where: str, **counts: int) -> None:
    for name, value in counts.items():
        _validate.at_least_one(where, name, value, "give a Python integer, such as 4")


def _of_shifts(where: str, n: int, steps: Sequence[int], weights: Weights) -> Topology:
    """The graph in which each peer receives from those so many places further on."""
    _whole(where, n=n)
    return _of_sources(where, where.replace("_", " "), [(np.arange(n) + step) % n for step in steps], weights)


def _undirected(name: str, n: int, one: np.ndarray, other: np.ndarray, weights: Weights) -> Topology:
    """The graph with an edge between `one[e]` and `other[e]`, for each e."""
    return _of_edges(name, n, np.concatenate([one, other]), np.concatenate([other, one]), weights)


def _of_edges(name: str, n: int, receiver: np.ndarray, sender: np.ndarray, weights: Weights) -> Topology:
    """The graph in which `receiver[e]` receives from `sender[e]`, for each e."""
    if not _from_degrees(n, weights):
        heard = np.zeros((n, n), bool)
        heard[receiver, sender] = True
        return from_graph(heard, weights=weights, name=name)
    edges = np.unique(receiver.astype(np.int64) * n + sender)
    receiver, sender = np.divmod(edges[edges // n != edges % n], n)
    return graph.by_degree(name, graph.slots_of(n, receiver, sender), weights)


def _from_degrees(n: int, weights: Weights) -> bool:
    """Whether the weights of a large graph follow from the numbers of neighbours, without a matrix [n, n]."""
    return n > LARGE and weights in (metropolis, uniform, push)


def _of_sources(where: str, name: str, sources: Sequence[np.ndarray], weights: Weights) -> Topology:
    """The graph with one slot for each permutation in `sources` that adds edges."""
    n = len(sources[0]) if len(sources) else 1
    slots = [np.arange(n)]
    for source in sources:
        if not any((source == other).any() for other in slots):
            slots.append(source)
    source = np.array(slots[1:], np.int32).reshape(-1, n)
    if _from_degrees(n, weights):
        return graph.by_degree(name, source, weights)
    adjacent = np.zeros((n, n), bool)
    adjacent[np.arange(n), source] = True
    w = weights(adjacent)
    topology = graph.of_weights(name, source, np.asarray(w, np.float64) if _validate.is_concrete(w) else w)
    try:
        graph.check_columns(where, topology)
    except ValueError:
        if row := graph._wrong_sum(topology.own + topology.weight.sum(1)):
            raise ValueError(
                f"{where}(weights=...): in the matrix that this function returns, row {row}, and the columns do not "
                "add up to 1 either. Divide each row by its sum, or use weights=topology.uniform."
            ) from None
    return topology


def _pairs(n: int, joined: Callable[[np.ndarray], np.ndarray]) -> np.ndarray:
    """The pairs i < j, [2, E], for which `joined(rows)`, [rows, n] bool, is True; it is given a few rows at a time."""
    found = []
    for rows in np.array_split(np.arange(n), -(-n * n // 2**22)):
        i, j = np.nonzero(joined(rows))
        found.append(np.stack([rows[i], j])[:, rows[i] < j])
    return np.concatenate(found, axis=1)


def _near(positions: np.ndarray, radius: float) -> np.ndarray:
    """The pairs of peers up to a radius apart, [2, E]."""
    from scipy import spatial

    one, other = spatial.KDTree(positions).query_pairs(1.001 * radius, output_type="ndarray").T
    near = np.linalg.norm(positions[one] - positions[other], axis=1) <= radius
    return np.stack([one[near], other[near]])


def _regular(rng: np.random.Generator, n: int, degree: int) -> tuple[np.ndarray, np.ndarray]:
    """The pairs i < j of a regular graph, [E] each; starts again if the remaining ends cannot be paired."""
    while True:
        joined, ends = np.zeros(0, int), np.repeat(np.arange(n), degree)  # a pair is i n + j
        while ends.size:
            here, there = np.sort(rng.permutation(ends).reshape(-1, 2), axis=1).T
            pair = here * n + there
            _, first = np.unique(pair, return_index=True)
            fit = np.isin(np.arange(len(here)), first) & (here != there) & ~np.isin(pair, joined)
            joined = np.concatenate([joined, pair[fit]])
            ends = np.concatenate([here[~fit], there[~fit]])
            left = np.unique(ends)
            if 2 * np.sum(np.isin(joined // n, left) & np.isin(joined % n, left)) == len(left) * (len(left) - 1):
                break
        if not ends.size:
            return np.divmod(joined, n)


def generator(given: str, seed: int) -> np.random.Generator:
    """The random generator for a seed, a whole number of at least 0."""
    if not _validate.is_whole(seed):
        raise ValueError(f"{given[:-1]}, seed={seed!r}): seed must be a whole number of at least 0; a good start is 0.")
    return np.random.default_rng(seed)


def _connected(
    given: str, n: int, seed: int, draw: Callable, cure: str, pairs_of: Callable = lambda drawn: drawn
) -> np.ndarray:
    """The first draw whose graph is connected."""
    rng = generator(given, seed)
    for _ in range(ATTEMPTS):
        drawn = draw(rng)
        one, other = pairs_of(drawn)
        if graph.reaches_all(n, np.concatenate([one, other]), np.concatenate([other, one])):
            return drawn
    raise ValueError(f"{given}: {ATTEMPTS} random graphs were drawn, and none of them is connected. {cure}.")
