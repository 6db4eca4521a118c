"""Tells graphs from other data, and chooses their reader."""

import inspect
import os
import re
from collections.abc import Callable
from pathlib import Path
from typing import Any

from jfed._storage import _files
from jfed.graphs.graph import Graph
from jfed.graphs.readers import _common, libraries, npz, planetoid, tables, text_folders

_TABLE_ENDING = r"\.(csv|tsv|tab|txt|edgelist|xlsx|parquet|pq|jsonl?)(\.(gz|bz2|xz))?"


def is_graph(source: Any) -> bool:
    """Whether `read` knows a source's format, by its type or by the names of its files; it never raises."""
    try:
        return _reader(source) is not None
    except Exception:  # what cannot be looked at is left to the reader of other data, which says why
        return False


def read(source: Any, /, **options: Any) -> Graph:
    """Reads a graph in any format that jfed knows.

    Args:
      source: a `Graph`, an object of PyG or networkx or a list of them, an `.npz` file, a Planetoid, TU or OGB folder,
        or a folder with the tables `nodes.*` and `edges.*`. With the option `edges`, it is the table of nodes.
      **options: those of the format's reader; any other is an error.

    Returns:
      The graph.
    """
    if "edges" in options:
        return _of_tables(source, **options)
    is_npz = isinstance(source, str | os.PathLike) and Path(source).suffix.lower() == ".npz"
    reader = npz.read_npz if is_npz else _reader(source)
    if reader is None:
        fix = (
            "Give a PyG or networkx graph, an .npz file, a Planetoid, TU or OGB folder, or a table of nodes together "
            "with a table of edges as edges="
        )
        what = source if isinstance(source, str | os.PathLike) else f"read(a {type(source).__name__})"
        raise ValueError(f"{what}: no graph was found there. {fix}.")
    _, *known = inspect.signature(reader).parameters
    unknown = sorted(options.keys() - known)
    if unknown and reader is not _of_folder:
        takes = ", ".join(known) or "no options"
        raise ValueError(
            f"{unknown[0]}= does not apply to this graph, since the reader of its format accepts {takes}. Remove "
            f"{unknown[0]}=."
        )
    return reader(source, **options)


def _reader(source: Any) -> Callable[..., Graph] | None:
    if isinstance(source, Graph):
        return lambda graph: graph
    if libraries.is_pyg(source):
        return libraries.from_pyg
    if libraries.is_networkx(source):
        return libraries.from_networkx
    if not isinstance(source, str | os.PathLike):
        return None
    path = _files.located(source)
    if not path.is_dir():
        return npz.read_npz if path.suffix.lower() == ".npz" and path.is_file() and npz.holds_graph(path) else None
    if _common.raw_files(path, planetoid.FILE):
        return planetoid.read_planetoid
    if _common.raw_files(path, text_folders.TU_FILE):
        return text_folders.read_tu
    if _common.raw_files(path, text_folders.OGB_FILE):
        return text_folders.read_ogb
    return _of_folder if _tables(path, "nodes") and _tables(path, "edges") else None


def _tables(folder: Path, name: str) -> list[Path]:
    return [folder / file for file in sorted(os.listdir(folder)) if re.fullmatch(name + _TABLE_ENDING, file.lower())]


def _of_folder(folder: str | os.PathLike, /, **options: Any) -> Graph:
    found = [path for name in ("nodes", "edges") for path in _tables(_files.located(folder), name)]
    if len(found) > 2:
        raise ValueError(
            f"{folder}: it has several tables of nodes or of edges, {[path.name for path in found]}. Give the path of "
            "one table of nodes instead of the folder, and one table of edges as edges=."
        )
    nodes, edges = found
    return _of_tables(nodes, edges, **options)


def _of_tables(nodes: Any, /, edges: Any, label: str | None = None, **options: Any) -> Graph:
    if is_graph(nodes):
        raise ValueError(
            "edges= applies only to a table of nodes, but this source already contains its edges. Remove edges=."
        )
    if label is None:
        raise ValueError(
            "read_tables(label=None): the column to predict is not named. Give label= with a column of the table of "
            "nodes."
        )
    return tables.read_tables(nodes, edges, label=label, **options)
