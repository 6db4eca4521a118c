"""Reads the Planetoid files of Cora, Citeseer and PubMed, without running the code that a pickle may hold.

`allx` and `ally` describe the first nodes, of which those in `y` are for training and the next 500 for validation.
Row i of `tx` and `ty` describes the node in line i of `test.index`. `graph` has the neighbours of each node.
"""

import os
from collections.abc import Callable
from pathlib import Path
from typing import Any

import numpy as np

from jfed import messages
from jfed._storage import _files
from jfed.data._images import _pickles
from jfed.graphs.graph import Graph
from jfed.graphs.readers import _common, arrays, npz, text_folders

FILE = "ind.*.graph"
PARTS = ("y", "tx", "ty", "allx", "ally", "test.index", "graph")  # "x" only repeats the first rows of "allx"
_VALIDATION = 500
_STAND_INS = {
    ("scipy.sparse.csr", "csr_matrix"): _pickles.Described,
    ("scipy.sparse._csr", "csr_matrix"): _pickles.Described,
    ("collections", "defaultdict"): lambda factory: {},
    ("__builtin__", "list"): None,
    ("builtins", "list"): None,
}


def read_planetoid(folder: str | os.PathLike, name: str | None = None) -> Graph:
    """Reads the files `ind.NAME.*` with their public split; `name` is needed if the folder has several sets.

    Nodes that the files do not describe, as 15 of Citeseer, have zero features and the label -1.
    PyG gives these nodes class 0.
    """
    stem = _stem(_files.located(folder), name)
    y, tx, ty, allx, ally = (_load(Path(f"{stem}.{part}"), _matrix) for part in ("y", "tx", "ty", "allx", "ally"))
    edges, listed = _load(Path(f"{stem}.graph"), _edges)
    test = text_folders.numbers(Path(f"{stem}.test.index"), np.int32, rows=len(tx), columns=1)[:, 0]
    sizes_fit = (len(allx), len(tx), allx.shape[1], ally.shape[1]) == (len(ally), len(ty), tx.shape[1], ty.shape[1])
    if not sizes_fit or (test < len(allx)).any():
        raise ValueError(
            f"{stem}: the Planetoid files with this name have sizes or node indices that do not match each other. "
            "Download the data set again."
        )
    nodes = max(listed, len(allx), int(test.max(initial=0)) + 1)
    _common.check_features(stem, nodes, allx.shape[1])
    x, labels = np.zeros((nodes, allx.shape[1]), np.float32), np.full(nodes, -1)
    for rows, features, one_hot in ((np.arange(len(allx)), allx, ally), (test, tx, ty)):
        if (np.count_nonzero(one_hot, axis=1) > 1).any():
            raise ValueError(
                f"{stem}: a node has several labels, but jfed supports only one for each node. Load the arrays "
                "yourself, keep one label for each node, and pass them to graphs.from_arrays."
            )
        x[rows] = features
        labels[rows] = np.where(one_hot.any(axis=1), one_hot.argmax(axis=1), -1)
    if absent := nodes - len(allx) - len(tx):
        messages.note(
            f"{stem}: {absent:,} nodes have neither features nor a label in the files. They are kept as unlabelled "
            "nodes whose features are 0."
        )
    first = np.arange(len(allx))
    split = {"train": first[: len(y)], "validation": first[len(y) : len(y) + _VALIDATION], "test": test}
    return arrays.build(stem, x, labels, edges, split=split)


def _stem(folder: Path, name: str | None) -> Path:
    """The path of a set's files without their endings."""
    stems = {path.stem.removeprefix("ind.").lower(): path.with_suffix("") for path in _common.raw_files(folder, FILE)}
    if not stems:
        raise ValueError(
            f"{folder}: it has no file named like ind.cora.graph. Give the folder that contains the Planetoid files."
        )
    if name is None and len(stems) == 1:
        [name] = stems
    if name is None or name.lower() not in stems:
        found = f"it contains the data sets {list(stems)}" + ("" if name is None else f", but not {name!r}")
        raise ValueError(f"{folder}: {found}. Choose one of them with name=.")
    return stems[name.lower()]


def _load(path: Path, convert: Callable[[Any], Any]) -> Any:
    try:
        return convert(_pickles.load(_files.content(path), _STAND_INS))
    except Exception as error:  # a damaged pickle can raise any
        raise ValueError(f"{path}: it cannot be read ({error!s:.150}). Download the file again.") from error


def _matrix(described: _pickles.Described) -> np.ndarray:
    if not isinstance(described.state, dict):
        dense = _pickles.numbers(described)
        return dense.reshape(len(dense), dense.shape[1])
    state = {os.fsdecode(key): value for key, value in described.state.items()}
    _common.check_features("in its matrix", *state["_shape"])
    data, indices, indptr = (_pickles.numbers(state[key]) for key in ("data", "indices", "indptr"))
    return npz.csr(data, indices, indptr, state["_shape"]).toarray()


def _edges(neighbours: dict[int, list[int]]) -> tuple[np.ndarray, int]:
    """The edges [E, 2], and the number of nodes that have a list of neighbours."""
    _common.check_edges("in its lists of neighbours", sum(map(len, neighbours.values())))
    pairs = ((node, other) for node, others in neighbours.items() for other in others)
    return np.fromiter(pairs, np.dtype((np.int32, 2))), len(neighbours)
