"""Reads the folders of the TU collection and of the Open Graph Benchmark, which have a text file for each array."""

import itertools
import os
from pathlib import Path
from typing import Any

import numpy as np

from jfed._storage import _files
from jfed.data._tables import _limits
from jfed.graphs.graph import Graph
from jfed.graphs.readers import _common, arrays

TU_FILE = "[!.]*_graph_indicator.txt"  # macOS adds hidden files with the same ending
OGB_FILE = "num-node-list.csv*"


def read_tu(folder: str | os.PathLike) -> Graph:
    """Reads a set of the TU collection, such as MUTAG, whose examples are whole graphs.

    The features are the node attributes, followed by the one-hot node labels. Graph labels become classes in ascending
    order. A set without them has its graph attribute as a regression target.
    """
    folder = _files.located(folder)
    found = _common.raw_files(folder, TU_FILE)
    if len(found) != 1:
        raise ValueError(
            f"{folder}: it has {len(found)} files NAME_graph_indicator.txt; give the folder of one TU set."
        )
    [indicator] = found

    def file(part: str) -> Path:
        return indicator.with_name(indicator.name.replace("graph_indicator", part))

    classes: list[str] = []
    if file("graph_attributes").exists() and not file("graph_labels").exists():
        y = numbers(file("graph_attributes"), np.float32, columns=1)
    else:
        labels = numbers(file("graph_labels"), np.float64, columns=1)[:, 0]
        y, classes = _common.numbered(labels, ~np.isnan(labels))
    graph_of = _common.indices(folder, indicator.name, numbers(indicator, np.int64, columns=1), len(y), first=1)
    nodes = len(graph_of)
    edges = _common.indices(folder, file("A").name, numbers(file("A"), np.int32, columns=2), nodes, first=1)
    blocks = []
    if file("node_attributes").exists():
        blocks.append(numbers(file("node_attributes"), np.float32, rows=nodes))
    if file("node_labels").exists():
        for column in numbers(file("node_labels"), np.int64, rows=nodes).T:
            _common.check_features(folder, nodes, sum(block.shape[1] for block in blocks) + np.ptp(column) + 1)
            blocks.append(_common.one_hot(folder, column - column.min()))
    _common.note_unused(folder, [file(part).name for part in ("edge_labels", "edge_attributes") if file(part).exists()])
    return arrays.build(folder, np.hstack(blocks) if blocks else None, y, edges, graph_of=graph_of, classes=classes)


def read_ogb(folder: str | os.PathLike) -> Graph:
    """Reads a node classification set of the Open Graph Benchmark, such as ogbn-arxiv, with its split.

    The folder holds `raw/*.csv.gz` and `split/NAME/*.csv.gz`, or all of these files side by side.
    """
    folder = _files.located(folder)
    found = _common.raw_files(folder, OGB_FILE)
    if not found or not _csv(found[0].parent, "node-label").exists():
        fix = "give the folder of a set like ogbn-arxiv, or load the set by ogb and use from_pyg"
        raise ValueError(f"{folder}: it lacks raw/num-node-list.csv.gz or raw/node-label.csv.gz; {fix}.")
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


def numbers(path: Path, dtype: Any, *, rows: int | None = None, columns: int | None = None) -> np.ndarray:
    """Reads a matrix of comma-separated numbers, and checks the sizes that are given.

    Args:
      path: a text file, which may be compressed.
      dtype: of the numbers.
      rows: how many it must have.
      columns: how many each row must have.

    Returns:
      The matrix.
    """
    from jfed.data._tables import _encodings

    if not path.is_file():
        raise ValueError(f"{path}: the file is missing; fetch the set again.")
    _check_size(path)
    with _encodings.opened(path, _encodings.detect(path, None)) as file:
        lines = filter(str.strip, file)
        first = next(lines, None)
        matrix: np.ndarray = np.zeros((0, columns or 1), dtype)
        try:
            if first is not None:
                matrix = np.loadtxt(itertools.chain([first], lines), dtype, delimiter=",", ndmin=2)
        except ValueError as error:
            raise ValueError(f"{path}: it is no matrix of numbers ({error!s:.70}); fetch the set again.") from error
    if rows not in (None, len(matrix)):
        raise ValueError(f"{path}: it has {len(matrix):,} rows, and needs {rows:,}; fetch the set again.")
    if columns not in (None, matrix.shape[1]):
        raise ValueError(f"{path}: it has {matrix.shape[1]} columns; save it with {columns}.")
    return matrix


def _check_size(path: Path) -> None:
    size = lines = commas = 0
    with _files.opened(path) as file:
        while block := file.read(_limits.BLOCK):
            size, lines, commas = size + len(block), lines + block.count(b"\n"), commas + block.count(b",")
            _limits.check(path, size, _files.MOST_UNPACKED, "bytes", "take a subgraph")
            _limits.check(path, lines, _common.EDGES, "lines", "take a subgraph")
            _limits.check(path, lines + commas, _common.VALUES, "numbers", "take a subgraph")


def _csv(folder: Path, name: str) -> Path:
    unpacked = folder / f"{name}.csv"
    return unpacked if unpacked.exists() else folder / f"{name}.csv.gz"


def _ogb_split(raw: Path) -> dict[str, np.ndarray]:
    found = list(raw.glob("train.csv*")) or raw.resolve().parent.glob("split/*/train.csv*")
    folders = sorted({path.parent for path in found})
    if not folders:
        return {}
    if len(folders) > 1:
        raise ValueError(f"{folders[0].parent}: it has {len(folders)} splits; move all but one out of it.")
    files = {"train": "train", "validation": "valid", "test": "test"}
    return {part: numbers(_csv(folders[0], name), np.int64, columns=1) for part, name in files.items()}
