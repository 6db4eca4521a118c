# Written by `python tests/stubs.py`; do not edit.
from collections.abc import Sequence
from jfed.graphs.graph import Graph
from jfed.graphs.readers.arrays import from_arrays as from_arrays
from jfed.graphs.readers.formats import is_graph as is_graph
from jfed.graphs.readers.libraries import from_networkx as from_networkx
from jfed.graphs.readers.libraries import from_pyg as from_pyg
from jfed.graphs.readers.npz import read_npz as read_npz
from jfed.graphs.readers.planetoid import read_planetoid as read_planetoid
from jfed.graphs.readers.sets import citeseer as citeseer
from jfed.graphs.readers.sets import cora as cora
from jfed.graphs.readers.sets import mutag as mutag
from jfed.graphs.readers.sets import ogbn_arxiv as ogbn_arxiv
from jfed.graphs.readers.sets import pubmed as pubmed
from jfed.graphs.readers.sets import tu as tu
from jfed.graphs.readers.text_folders import read_ogb as read_ogb
from jfed.graphs.readers.text_folders import read_tu as read_tu
from typing import Any

__all__ = [
    "citeseer", "cora", "from_arrays", "from_networkx", "from_pyg", "is_graph", "mutag", "ogbn_arxiv", "pubmed", "read",
    "read_npz", "read_ogb", "read_planetoid", "read_tables", "read_tu", "tu",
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
