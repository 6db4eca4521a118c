"""Topologies: graphs of peers with their mixing matrices, fixed or changing from round to round.

    graph        the type `Topology`, from any mixing matrix; weights: Metropolis-Hastings, uniform, push, lazy
    kinds        ring, torus, hypercube and other named graphs, random graphs, and any graph from an adjacency matrix
    sequences    graphs that change: exact means with one neighbour at a time, matchings, concatenations
    measures     spectral gap, contraction, mixing time, diameter

    topology              slots          diameter                    spectral gap (n of at least 3)
    ring                  2              n // 2                      1 - (1 + 2 cos(2 pi / n)) / 3
    chain                 2              n - 1                       (2 - 2 cos(pi / n)) / 3
    star                  n - 1          2                           1 / n
    torus, r x c          4              r // 2 + c // 2             (2 - 2 cos(2 pi / max(r, c))) / 5
    hypercube             log2 n         log2 n                      2 / (1 + log2 n)
    exponential           ceil(log2 n)   at most ceil(log2 n)        2 / (1 + ceil(log2 n)), n even
    complete              n - 1          1                           1
    one_peer_exponential  1              at most ceil(log2 n)        1, n a power of 2
    base_graph            k              at most 2 log_(k+1) n + 2   1

A slot is a set of edges in which each peer sends at most one message and receives at most one. It takes 12 bytes for
each peer, so a ring of 20,000 peers is small, and a star of as many takes 5 GB. Everything is numpy in float64, and
computed once before anything compiles.
"""

from jfed.gossip.topology.graph import (
    Topology,
    edges,
    from_matrix,
    lazy,
    matrices,
    metropolis,
    pairs,
    peers,
    period,
    push,
    uniform,
)
from jfed.gossip.topology.kinds import (
    binary_tree,
    chain,
    complete,
    directed_ring,
    erdos_renyi,
    exponential,
    from_graph,
    geometric,
    geometric_positions,
    grid,
    hypercube,
    random_regular,
    ring,
    small_world,
    star,
    torus,
)
from jfed.gossip.topology.measures import (
    contraction,
    diameter,
    is_connected,
    mixing_time,
    smallest_eigenvalue,
    spectral_gap,
)
from jfed.gossip.topology.sequences import base_graph, one_peer_exponential, random_matchings, sequence

__all__ = [
    "Topology",
    "base_graph",
    "binary_tree",
    "chain",
    "complete",
    "contraction",
    "diameter",
    "directed_ring",
    "edges",
    "erdos_renyi",
    "exponential",
    "from_graph",
    "from_matrix",
    "geometric",
    "geometric_positions",
    "grid",
    "hypercube",
    "is_connected",
    "lazy",
    "matrices",
    "metropolis",
    "mixing_time",
    "one_peer_exponential",
    "pairs",
    "peers",
    "period",
    "push",
    "random_matchings",
    "random_regular",
    "ring",
    "sequence",
    "small_world",
    "smallest_eigenvalue",
    "spectral_gap",
    "star",
    "torus",
    "uniform",
]
