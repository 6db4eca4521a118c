"""Reads the sets of the TU collection (Morris et al. 2020, arXiv:2007.08663), which have a text file for each array.

Notation: V nodes, G graphs.
"""

from pathlib import Path

import numpy as np

from jfed import messages
from jfed._storage import _files
from jfed.data import _classes
from jfed.graphs.graph import Graph
from jfed.graphs.readers import _common, _matrices, arrays
from jfed.graphs.readers._matrices import numbers


def read(indicator: Path, label: int | str | None) -> Graph:
    """Reads the set to which a file `NAME_graph_indicator.txt` belongs."""
    folder, name = indicator.parent, indicator.name.removesuffix("_graph_indicator.txt")

    def file(part: str) -> Path:
        return folder / f"{name}_{part}.txt"

    if file("graph_labels").exists():
        y = _target(file("graph_labels"), label)
    elif file("graph_attributes").exists():
        y = _target(file("graph_attributes"), label)
    else:
        raise ValueError(
            f"{folder}: this data set has no graph labels or targets to predict. Add the file {name}_graph_labels.txt, "
            "with one line for each graph."
        )
    graph_of = _common.indices(
        folder, indicator.name, numbers(indicator, np.int64, columns=1), len(y), first=1, of="graphs"
    )
    y, graph_of = _without_empty_graphs(folder, y, graph_of)
    classes: list[str] = []
    are_amounts = (np.floor(y) < y).any() and len(np.unique(y)) > _classes.MOST
    if file("graph_labels").exists() and not are_amounts:
        y, classes = _common.numbered(y, ~np.isnan(y))

    nodes = len(graph_of)
    edges = _common.indices(folder, file("A").name, numbers(file("A"), np.int32, columns=2), nodes, first=1)
    blocks = []
    if file("node_attributes").exists():
        blocks.append(numbers(file("node_attributes"), np.float32, rows=nodes))
    if file("node_labels").exists():
        for column in _node_labels(file("node_labels"), nodes).T:
            _common.check_features(folder, nodes, sum(block.shape[1] for block in blocks) + int(np.ptp(column)) + 1)
            blocks.append(_common.one_hot(folder, column - column.min()))
    _common.note_unused(folder, [file(part).name for part in ("edge_labels", "edge_attributes") if file(part).exists()])
    return arrays.build(folder, np.hstack(blocks) if blocks else None, y, edges, graph_of=graph_of, classes=classes)


def _target(path: Path, label: int | str | None) -> np.ndarray:
    """The column [G] of a file that `label` chooses."""
    targets = numbers(path, np.float64)
    count = targets.shape[1]
    if label is None and count > 1:
        raise _files.Unusable(
            f"{path}: each graph has {count} targets. Choose one with label=, a column number from 0 to {count - 1}."
        )
    column = "0" if label is None else str(label)
    if not column.isdecimal() or int(column) >= count:
        fix = (
            f"Give a column number from 0 to {count - 1}"
            if count > 1
            else "The file has only one column, so remove label="
        )
        raise _files.Unusable(f"{path}: label={label!r:.40} is not a column of this file. {fix}.")
    return targets[:, int(column)]


def _without_empty_graphs(folder: Path, y: np.ndarray, graph_of: np.ndarray) -> tuple[np.ndarray, np.ndarray]:
    """Drops the graphs that the indicator skips. If it only ends early, it may be cut short, and nothing is dropped."""
    has_nodes = np.bincount(graph_of.ravel(), minlength=len(y)) > 0
    if has_nodes[: graph_of.max(initial=0)].all():
        return y, graph_of
    messages.note(f"{folder}: {np.count_nonzero(~has_nodes):,} graphs have no nodes, and are left out.")
    return y[has_nodes], (np.cumsum(has_nodes) - 1)[graph_of]


def _node_labels(path: Path, nodes: int) -> np.ndarray:
    """The labels [V, columns] of the nodes."""
    try:
        return numbers(path, np.int64, rows=nodes)
    except _matrices.NoMatrix:
        with _matrices.lines_of(path) as lines:
            labels = [_first_and_last(line) for line in lines]
        if len(labels) != nodes or None in labels:
            raise
    messages.note(
        f"{path}: the node labels change over time. The first and the last label of each node are used as its "
        "features, and the times are ignored."
    )
    return np.array(labels, np.int64)


def _first_and_last(line: str) -> tuple[int, int] | None:
    """The labels with which a line "time, label, time, label, ..." starts and ends; None for any other line."""
    cells = line.replace(",", " ").split()
    try:
        times, labels = np.array(cells[::2], float), np.array(cells[1::2], np.int64)
    except (ValueError, OverflowError):
        return None
    is_temporal = len(times) == len(labels) > 0 and (np.diff(times) >= 0).all()
    return (labels[0], labels[-1]) if is_temporal else None
