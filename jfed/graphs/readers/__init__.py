"""Makes a `Graph` of arrays, files, tables, objects of other libraries, or the name of a public data set."""

from jfed.graphs.readers.arrays import from_arrays
from jfed.graphs.readers.formats import is_graph, read
from jfed.graphs.readers.libraries import from_networkx, from_pyg
from jfed.graphs.readers.npz import read_npz
from jfed.graphs.readers.planetoid import read_planetoid
from jfed.graphs.readers.sets import citeseer, cora, mutag, ogbn_arxiv, pubmed, tu
from jfed.graphs.readers.tables import read_tables
from jfed.graphs.readers.text_folders import read_ogb, read_tu

__all__ = [
    "citeseer",
    "cora",
    "from_arrays",
    "from_networkx",
    "from_pyg",
    "is_graph",
    "mutag",
    "ogbn_arxiv",
    "pubmed",
    "read",
    "read_npz",
    "read_ogb",
    "read_planetoid",
    "read_tables",
    "read_tu",
    "tu",
]
