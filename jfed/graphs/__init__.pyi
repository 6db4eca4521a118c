# Written by `python tests/stubs.py`; do not edit.
from collections.abc import Sequence
from jfed._training._linked import InGraph as InGraph
from jfed.graphs import layers as layers
from jfed.graphs.block import Block as Block
from jfed.graphs.block import Edges as Edges
from jfed.graphs.classifiers import gat as gat
from jfed.graphs.classifiers import gcn as gcn
from jfed.graphs.classifiers import gin as gin
from jfed.graphs.classifiers import graphsage as graphsage
from jfed.graphs.clients import Subgraphs as Subgraphs
from jfed.graphs.clients import examples as examples
from jfed.graphs.clients import subgraphs as subgraphs
from jfed.graphs.clients import uncut as uncut
from jfed.graphs.clients import with_neighbour_sums as with_neighbour_sums
from jfed.graphs.graph import Graph as Graph
from jfed.graphs.networks import network as network
from jfed.graphs.networks import sample_block as sample_block
from jfed.graphs.partition import Cut as Cut
from jfed.graphs.partition import cut as cut
from jfed.graphs.partition import dirichlet_capped as dirichlet_capped
from jfed.graphs.partition import louvain as louvain
from jfed.graphs.partition import metis as metis
from jfed.graphs.preparing import largest_component as largest_component
from jfed.graphs.preparing import normalised as normalised
from jfed.graphs.preparing import split as split
from jfed.graphs.preparing import standardised as standardised
from jfed.graphs.readers import citeseer as citeseer
from jfed.graphs.readers import cora as cora
from jfed.graphs.readers import from_arrays as from_arrays
from jfed.graphs.readers import from_networkx as from_networkx
from jfed.graphs.readers import from_pyg as from_pyg
from jfed.graphs.readers import mutag as mutag
from jfed.graphs.readers import ogbn_arxiv as ogbn_arxiv
from jfed.graphs.readers import pubmed as pubmed
from jfed.graphs.readers import read_npz as read_npz
from jfed.graphs.readers import read_ogb as read_ogb
from jfed.graphs.readers import read_planetoid as read_planetoid
from jfed.graphs.readers import read_tu as read_tu
from jfed.graphs.readers import tu as tu
from typing import Any

__all__ = [
    "Block", "Cut", "Edges", "Graph", "InGraph", "Subgraphs", "citeseer", "cora", "cut", "dirichlet_capped", "examples",
    "from_arrays", "from_networkx", "from_pyg", "gat", "gcn", "gin", "graphsage", "largest_component", "layers",
    "louvain", "metis", "mutag", "network", "normalised", "ogbn_arxiv", "pubmed", "read", "read_npz", "read_ogb",
    "read_planetoid", "read_tables", "read_tu", "sample_block", "split", "standardised", "subgraphs", "tu", "uncut",
    "with_neighbour_sums",
]

def read(
    source: Any, /, *, name: Any = ..., label: Any = ..., features: Any = ..., client: Any = ..., edges: Any = ...,
    node: Any = ..., ends: Any = ..., part: Any = ..., task: Any = ..., leave_out: Any = ..., words: Any = ...,
    missing: Any = ..., encoding: Any = ..., separator: Any = ..., decimal: Any = ..., sheet: Any = ...,
    column_names: Any = ..., quoted: Any = ...,
) -> Graph: ...

def read_tables(
    nodes: Any, edges: Any, *, label: str, node: str | None = None, ends: Sequence[str] = ...,
    client: str | None = None, part: str | None = None, task: str | None = None, leave_out: Any = ..., words: Any = ...,
    missing: Any = ..., encoding: Any = ..., separator: Any = ..., decimal: Any = ..., sheet: Any = ...,
    column_names: Any = ..., quoted: Any = ...,
) -> Graph: ...
