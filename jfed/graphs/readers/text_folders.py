"""Reads the folders of the TU collection and of the Open Graph Benchmark, which have a text file for each array."""

import os
from pathlib import Path

import numpy as np

from jfed._storage import _files
from jfed.graphs.graph import Graph
from jfed.graphs.readers import _common, _tu, arrays
from jfed.graphs.readers._matrices import numbers

TU_FILE = "[!.]*_graph_indicator.txt"  # macOS adds hidden files with the same ending
OGB_FILE = "num-node-list.csv*"


def read_tu(folder: str | os.PathLike, *, label: int | str | None = None) -> Graph:
    """Reads a set of the TU collection, such as MUTAG, whose examples are whole graphs.

    The features are the node attributes, followed by the one-hot node labels. In a temporal set, a node has its first
    and its last label, and times are not used. Graph labels become classes in ascending order. A set without them has
    its graph attribute as a regression target. Graphs without nodes are left out.

    Unlike in PyG, node attributes are always features, as with its `use_node_attr=True`, and graph labels take
    precedence over graph attributes.

    Args:
      folder: has the files `NAME_*.txt` of one set, or a folder `raw` with them.
      label: the column to predict, counted from 0, in a set with several targets, such as QM9.

    Returns:
      The graphs.
    """
    folder = _files.located(folder)
    found = _common.raw_files(folder, TU_FILE)
    if len(found) != 1:
        raise ValueError(
            f"{folder}: it has {len(found)} files named NAME_graph_indicator.txt, but exactly one is needed. Give the "
            "folder of a single TU data set."
        )
    return _tu.read(found[0], label)


def read_ogb(folder: str | os.PathLike) -> Graph:
    """Reads a node classification set of the Open Graph Benchmark, such as ogbn-arxiv, with its split.

    The folder holds `raw/*.csv.gz` and `split/NAME/*.csv.gz`, or all of these files side by side.
    """
    folder = _files.located(folder)
    found = _common.raw_files(folder, OGB_FILE)
    if not found or not _csv(found[0].parent, "node-label").exists():
        fix = (
            "Give the folder of a node classification set such as ogbn-arxiv, or load the data with the "
            "package ogb and use graphs.from_pyg"
        )
        raise ValueError(f"{folder}: it lacks raw/num-node-list.csv.gz or raw/node-label.csv.gz. {fix}.")
    raw = found[0].parent
    nodes, count = (
        numbers(_csv(raw, f"num-{what}-list"), np.int64, rows=1, columns=1).item() for what in ("node", "edge")
    )
    _common.check_edges(folder, count)
    split = _ogb_split(raw)
    labels = numbers(_csv(raw, "node-label"), np.float64, rows=nodes, columns=1)
    y = np.nan_to_num(labels, nan=-1)
    y = y.astype(np.int64) if (y % 1 == 0).all() else labels
    edges = numbers(_csv(raw, "edge"), np.int32, rows=count, columns=2)
    features = _csv(raw, "node-feat")
    x = numbers(features, np.float32, rows=nodes) if features.exists() else None
    _common.note_unused(folder, [path.name for path in raw.glob("edge[-_]*")])
    return arrays.build(folder, x, y, edges, split=split)


def _csv(folder: Path, name: str) -> Path:
    unpacked = folder / f"{name}.csv"
    return unpacked if unpacked.exists() else folder / f"{name}.csv.gz"


def _ogb_split(raw: Path) -> dict[str, np.ndarray]:
    found = list(raw.glob("train.csv*")) or raw.resolve().parent.glob("split/*/train.csv*")
    folders = sorted({path.parent for path in found})
    if not folders:
        return {}
    if len(folders) > 1:
        raise ValueError(
            f"{folders[0].parent}: it has {len(folders)} subfolders with different train/test splits. Keep the one "
            "that you want, and move the others out of this folder."
        )
    files = {"train": "train", "validation": "valid", "test": "test"}
    return {part: numbers(_csv(folders[0], name), np.int64, columns=1) for part, name in files.items()}
