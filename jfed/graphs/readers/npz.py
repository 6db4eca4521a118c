"""Reads a graph from numpy's `.npz` archive: plain arrays, or the CSR arrays of the Amazon and Coauthor graphs."""

import contextlib
import math
import os
import zipfile
import zlib
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import numpy as np

from jfed._storage import _files
from jfed.data._tables import _limits
from jfed.graphs.graph import Graph
from jfed.graphs.readers import _common, arrays

EDGE_KEYS = ("edges", "edge_index", "adj_indptr", "adj_matrix.indptr")
_FEATURE_KEYS = ("x", "X", "features", "node_features", "node_feat", "attr_matrix", "attr_indptr", "attr_matrix.indptr")
_LABEL_KEYS = ("y", "Y", "labels", "label", "node_labels", "target")


def read_npz(path: str | os.PathLike) -> Graph:
    """Reads arrays that are named like the arguments of `from_arrays`, or as in PyG; pickled arrays are never loaded.

    It also reads the layout of the Amazon and Coauthor graphs: `adj_*`, `attr_*` and `labels`. A note lists the
    arrays that are not used.

    Features in CSR arrays keep their values; PyG sets positive ones to 1.
    """
    path = _files.located(path)
    with _undamaged(path):
        zipped = zipfile.ZipFile(path)
    with zipped:
        archive = _Archive(path, zipped)
        for needed in (EDGE_KEYS, _LABEL_KEYS):
            if archive.unread.isdisjoint(needed):
                found = f"it has no array named {needed[0]!r}, only {sorted(archive.unread)!r:.200}"
                raise ValueError(f"{path}: {found}. Save the graph with np.savez(path, x=x, y=y, edges=edges).")
        by_columns = "edge_index" in archive.unread and "edges" not in archive.unread
        edges, x, y = archive.take(*EDGE_KEYS), archive.take(*_FEATURE_KEYS), archive.take(*_LABEL_KEYS)
        split = {part: archive.take(key) for part, key in _common.split_keys(archive.unread).items()}
        others = {
            key: archive.take(key) for key in archive.unread & {"graph_of", "owner", "classes", "clients", "names"}
        }
    _common.note_unused(path, archive.unread, "some arrays")
    return arrays.build(path, x, y, edges.T if by_columns else edges, split=split, **others)


def keys(zipped: zipfile.ZipFile) -> set[str]:
    """The names of the arrays in an archive."""
    return {name.removesuffix(".npy") for name in zipped.namelist() if name.endswith(".npy")}


def holds_graph(path: Path) -> bool:
    """Whether an archive has edges and labels; a histogram has edges too."""
    with zipfile.ZipFile(path) as zipped:
        return all(keys(zipped).intersection(needed) for needed in (EDGE_KEYS, _LABEL_KEYS))


def csr(data: np.ndarray, indices: np.ndarray, indptr: np.ndarray, shape: Any) -> Any:
    """Makes a sparse matrix and checks its indices, which scipy would trust.

    Args:
      data: the nonzeros.
      indices: their columns.
      indptr: where each row starts.
      shape: rows and columns.

    Returns:
      The matrix in CSR form.
    """
    from scipy import sparse

    matrix = sparse.csr_array((data, indices, indptr), tuple(shape))
    matrix.check_format(full_check=True)
    return matrix


class _Archive:
    """Hands out the arrays of a file, and knows which are left."""

    def __init__(self, path: Path, zipped: zipfile.ZipFile):
        self.path, self.zipped, self.unread = path, zipped, keys(zipped)

    def take(self, *names: str) -> Any:
        """The array or sparse matrix under the first of the names that the file has, or None."""
        key = next((name for name in names if name in self.unread), None)
        if key is None:
            return None
        if not key.endswith("indptr"):
            return self._array(key)
        parts = [self._array(key.replace("indptr", part)) for part in ("data", "indices", "indptr", "shape")]
        with _undamaged(self.path):
            return csr(*parts)

    def _array(self, key: str) -> np.ndarray:
        self.unread.discard(key)
        npy = np.lib.format
        with _undamaged(self.path), self.zipped.open(f"{key}.npy") as file:
            read_header = npy.read_array_header_1_0 if npy.read_magic(file) == (1, 0) else npy.read_array_header_2_0
            shape, _, dtype = read_header(file)
        if dtype.hasobject:
            raise ValueError(
                f"{self.path}: the array {key!r} contains pickled objects, which jfed does not load because they can "
                "run code. Save it as a dense array of numbers or strings."
            )
        size = math.prod(shape) * math.ceil(dtype.itemsize / 8)
        _limits.check(self.path, size, _common.VALUES, f"values in {key!r}", "use a smaller subgraph")
        if key in ("edges", "edge_index"):
            _common.check_edges(self.path, size // 2)
        with _undamaged(self.path), self.zipped.open(f"{key}.npy") as file:
            return npy.read_array(file, allow_pickle=False)


@contextlib.contextmanager
def _undamaged(path: Path) -> Iterator[None]:
    try:
        yield
    except (zipfile.BadZipFile, zlib.error, EOFError, KeyError, TypeError, ValueError) as error:
        raise ValueError(
            f"{path}: it is damaged or is not an .npz file ({error!s:.150}). Download or save the file again."
        ) from error
