"""Federated learning on graphs: nodes of one graph cut among clients, and whole graphs as examples.

    readers       `read`, `from_arrays`, `cora` and others return a `Graph`
    preparing     `split`, `largest_component`, `normalised`, `standardised`
    partition     `metis`, `louvain`, `dirichlet_capped`, and the edges that they `cut`
    clients       `subgraphs` and `examples` make what methods train on
    classifiers   `gcn`, `graphsage`, `gat`, `gin`, of the `layers` with these names
    networks      `network` adapts a flax module that computes on a `Block`

FED-PUB, FedGTA, FedGCN and GCFL+ are in `jfed.algorithms`. The graphs over which peers talk are `gossip.topology`.
"""

from jfed._training._linked import InGraph
from jfed.graphs import layers
from jfed.graphs.block import Block, Edges
from jfed.graphs.classifiers import gat, gcn, gin, graphsage
from jfed.graphs.clients import Subgraphs, examples, subgraphs, uncut, with_neighbour_sums
from jfed.graphs.graph import Graph
from jfed.graphs.networks import network, sample_block
from jfed.graphs.partition import Cut, cut, dirichlet_capped, louvain, metis
from jfed.graphs.preparing import largest_component, normalised, split, standardised
from jfed.graphs.readers import (
    citeseer,
    cora,
    from_arrays,
    from_networkx,
    from_pyg,
    mutag,
    ogbn_arxiv,
    pubmed,
    read,
    read_npz,
    read_ogb,
    read_planetoid,
    read_tables,
    read_tu,
    tu,
)

__all__ = [
    "Block",
    "Cut",
    "Edges",
    "Graph",
    "InGraph",
    "Subgraphs",
    "citeseer",
    "cora",
    "cut",
    "dirichlet_capped",
    "examples",
    "from_arrays",
    "from_networkx",
    "from_pyg",
    "gat",
    "gcn",
    "gin",
    "graphsage",
    "largest_component",
    "layers",
    "louvain",
    "metis",
    "mutag",
    "network",
    "normalised",
    "ogbn_arxiv",
    "pubmed",
    "read",
    "read_npz",
    "read_ogb",
    "read_planetoid",
    "read_tables",
    "read_tu",
    "sample_block",
    "split",
    "standardised",
    "subgraphs",
    "tu",
    "uncut",
    "with_neighbour_sums",
]
