"""Reads LIBSVM (svmlight) files, and loads the LIBSVM data sets of optimisation papers by name.

A line is `label index:value index:value`, and a feature that it leaves out is 0. Rows stay sparse.

Source: Chang and Lin 2011, "LIBSVM: a library for support vector machines".

Notation: E examples, D features.
"""

import os
import re
from pathlib import Path
from typing import NamedTuple

import numpy as np
from scipy import sparse

from jfed import messages
from jfed._base import _validate
from jfed._host import _machine
from jfed._storage import _files
from jfed.data import _copies
from jfed.data import download as _download
from jfed.data._tables import _limits, _sparse


class SparseTable(NamedTuple):
    """The rows of a LIBSVM file."""

    x: sparse.csr_array  # float64 [E, D], with sorted int32 indices
    y: np.ndarray  # float64 [E], the labels as they are in the file
    first_index: int  # the index that column 0 has in the file, 0 or 1


class _Set(NamedTuple):
    features: int
    rows: dict[str, int]  # by file name: the training file, and then the test file if the set has one
    task: str = "binary"  # the folder on the server


_URL = "https://www.csie.ntu.edu.tw/~cjlin/libsvmtools/datasets"
# The numbers of training rows; the test file of each has the remaining rows of a9a or w8a.
_ADULT = {"a1a": 1605, "a2a": 2265, "a3a": 3185, "a4a": 4781, "a5a": 6414, "a6a": 11220, "a7a": 16100, "a8a": 22696}
_WEB = {"w1a": 2477, "w2a": 3470, "w3a": 4912, "w4a": 7366, "w5a": 9888, "w6a": 17188, "w7a": 24692}
_SETS = {
    **{name: _Set(123, {name: rows, f"{name}.t": 32_561 - rows}) for name, rows in _ADULT.items()},
    "a9a": _Set(123, {"a9a": 32_561, "a9a.t": 16_281}),
    **{name: _Set(300, {name: rows, f"{name}.t": 49_749 - rows}) for name, rows in _WEB.items()},
    "w8a": _Set(300, {"w8a": 49_749, "w8a.t": 14_951}),
    "mushrooms": _Set(112, {"mushrooms": 8124}),
    "phishing": _Set(68, {"phishing": 11_055}),
    "madelon": _Set(500, {"madelon": 2000, "madelon.t": 600}),
    "gisette": _Set(5000, {"gisette_scale.bz2": 6000, "gisette_scale.t.bz2": 1000}),
    "ijcnn1": _Set(22, {"ijcnn1.bz2": 49_990, "ijcnn1.t.bz2": 91_701}),
    "covtype": _Set(54, {"covtype.libsvm.binary.bz2": 581_012}),
    "covtype_scale": _Set(54, {"covtype.libsvm.binary.scale.bz2": 581_012}),
    "real_sim": _Set(20_958, {"real-sim.bz2": 72_309}),
    "rcv1": _Set(47_236, {"rcv1_train.binary.bz2": 20_242, "rcv1_test.binary.bz2": 677_399}),
    "news20": _Set(1_355_191, {"news20.binary.bz2": 19_996}),
    **{name: _Set(13, {name: 506}, "regression") for name in ("housing", "housing_scale")},
    **{name: _Set(8, {name: 4177}, "regression") for name in ("abalone", "abalone_scale")},
}

NAMES = tuple(_SETS)
"""The data sets that `libsvm` loads."""

REGRESSIONS = tuple(name for name, known in _SETS.items() if known.task == "regression")
"""Those among them whose labels are amounts."""

_PEEK = 2**16  # characters that `is_libsvm` reads
_ROW = re.compile(r"[+-]?\.?[0-9][0-9.]*([eE][+-]?[0-9]+)?( [0-9]+:[\w.:+-]*)*+( [0-9]+)?")  # its end may be cut off


def read_libsvm(
    path: str | os.PathLike,
    *,
    num_features: int | None = None,
    first_index: int | None = None,
    like: SparseTable | None = None,
) -> SparseTable:
    """Reads a LIBSVM (svmlight) file into a sparse matrix.

    Comments, blank lines and `qid:` are skipped, and indices may be unsorted. It needs `pip install "jfed[libsvm]"`.

    Args:
      path: a text file, which may be compressed by gzip, bzip2 or xz.
      num_features: the number of columns; by default the highest index of the file is the last column.
      first_index: the index of the first column, 0 or 1; by default 1, unless the file has an index 0.
      like: the table of a training file, which sets both of these; features beyond its columns are dropped.

    Returns:
      A `SparseTable` of `x` [E, D], `y` [E] and `first_index`.

    Raises:
      ValueError: if the file is damaged, multilabel or beyond the limits, or has NaN or a repeated index.
    """
    _check_arguments(num_features, first_index, like)
    path = _files.located(path)
    bounds = _sparse.Bounds(0, _limits.SPARSE_INDEX, "give first_index=0", "number the features consecutively")
    if like is not None:
        num_features, first_index = like.x.shape[1], like.first_index
        bounds = bounds._replace(fix_below="read the training file with first_index=0")
    bounds = bounds._replace(lowest=first_index or 0)
    x, y = _sparse.read(path, bounds)

    if first_index is None:
        first_index = int(x.indices.min(initial=1))
        if first_index == 0:
            messages.note(f"{path}: the file has a feature index 0, so its indices are taken to count from 0.")
    x.indices -= first_index
    needed = int(x.indices.max(initial=-1)) + 1
    width = num_features or needed
    if not width:
        raise ValueError(
            f"{path}: no row has an index:value pair, so the number of features is unknown. If the file is a table, "
            "use data.read_table; otherwise give num_features."
        )
    if needed > width and like is None:
        # The bound depends on the first index, so only a second pass can raise the error with its line.
        fix = f"give num_features={needed} or more"
        _sparse.read(path, bounds._replace(highest=width - 1 + first_index, fix_above=fix))
    if needed > width:
        dropped = np.count_nonzero(x.indices >= width)
        messages.note(
            f"{path}: features beyond the training file's {width:,} columns are dropped, {dropped:,} of this file's "
            "values in all."
        )
        x = x[:, :width]
    x = sparse.csr_array((x.data, x.indices, x.indptr), (len(y), int(width)))
    return SparseTable(x, y, int(first_index))


def libsvm(name: str, *, download: bool = False) -> tuple[SparseTable, SparseTable | None]:
    """Loads a data set of the LIBSVM collection, such as a9a, w8a or mushrooms.

    covtype, rcv1 and news20 are the binary versions, and gisette is `gisette_scale`; housing and abalone are for
    regression. A copy must have the set's number of rows and no index beyond its features; no checksum is compared.

    Args:
      name: one of `svmlight.NAMES`.
      download: whether to download the set if it is neither in `$JFED_DATA` nor in jfed's cache.

    Returns:
      `(train, test)`; `test` is None if the set has no test file. Labels are as in the files, such as -1 and 1 in
      a9a, but 1 and 2 in mushrooms.

    Raises:
      FileNotFoundError: if there is no good copy; the message lists the places searched.
    """
    if name not in NAMES:
        choices = f"name must be one of {', '.join(NAMES)}"
        raise ValueError(f"libsvm(name={_validate.shown(name)}): {choices}; read other files with read_libsvm.")
    _sparse.parser()  # or a missing package would count as a damaged copy
    known = _SETS[name]

    def fetch(folder: Path) -> None:
        if folder.is_file():  # `$JFED_DATA/a9a` may be the user's own file, which must stay
            folder = _machine.cache_folder() / name
        for file in known.rows:
            _download.fetch(_download.Source(f"{_URL}/{known.task}/{file}", "sha256", None), folder / file)

    files, places = " and ".join(known.rows), _copies.own_places(name, "")
    return _copies.first_good(name, files, places, lambda folder: _read_set(known, folder), fetch if download else None)


def is_libsvm(path: str | os.PathLike) -> bool:
    """Whether the first lines of a file, which may be compressed, are LIBSVM rows; False if it cannot be read.

    A file that is also a table counts as a table: one with the same number of tabs in each row, or with tabs and a
    name such as `a.tsv`. Its cells may be times or scores, such as 12:30.
    """
    try:
        path = _files.located(path)
        if not path.is_file():
            return False
        with _sparse.opened(path) as file:
            text = file.read(_PEEK)
    except (OSError, ValueError, TypeError, ImportError):
        return False
    lines = text.split("\n")
    whole = [line for line in lines[:-1] if _sparse.fields(line)] or lines[-1:]
    tabs = {line.count("\t") for line in whole}
    if any(tabs) and (len(tabs) == 1 or {".csv", ".tsv"} & {suffix.lower() for suffix in path.suffixes}):
        return False
    # Rows after the first with a pair are left to `read_libsvm`, whose errors name their faults.
    for row in filter(None, map(_sparse.fields, lines)):
        if not _ROW.fullmatch(" ".join(row)):
            return False
        if len(row) > 1:
            return ":" in row[1]
    return False


def _check_arguments(num_features: int | None, first_index: int | None, like: SparseTable | None) -> None:
    if num_features is not None:
        fix = "leave it out to count the features of the file"
        _validate.at_least_one("read_libsvm", "num_features", num_features, fix)
        _validate.within("read_libsvm", "num_features", num_features, 1, _limits.SPARSE_INDEX + 1, fix)
    if first_index is not None and not (_validate.is_whole(first_index) and first_index <= 1):
        raise ValueError(f"read_libsvm(first_index={_validate.shown(first_index)}): first_index must be 0, 1 or None.")
    if like is not None and not isinstance(like, SparseTable):
        raise ValueError(f"read_libsvm(like={_validate.shown(like)}): like must be a table that read_libsvm returned.")
    if like is not None and (num_features, first_index) != (None, None):
        raise ValueError(
            "read_libsvm(like=...): like already sets num_features and first_index. Leave out these two arguments."
        )


def _read_set(known: _Set, folder: Path) -> tuple[SparseTable, SparseTable | None] | None:
    paths = {file: _find(folder, file) for file in known.rows}
    if not any(paths.values()):
        return None
    tables = []
    for file, path in paths.items():
        if path is None:
            raise ValueError(f"{file} is missing (to read one file alone, use data.read_libsvm)")
        # The last features need not occur: the highest index of a1a is 119, of 123.
        x, y = _sparse.read(
            path, _sparse.Bounds(1, known.features, "download the file again", "download the file again")
        )
        if len(y) != known.rows[file]:
            raise ValueError(f"{path.name} has {len(y):,} rows, while the complete data set has {known.rows[file]:,}")
        tables.append(SparseTable(x[:, 1:], y, 1))
    train, *tests = tables
    return train, tests[0] if tests else None


def _find(folder: Path, file: str) -> Path | None:
    """Finds a file as it is published, unpacked, compressed anew, or with the suffix that a browser adds."""
    names = [file, *(file.removesuffix(".bz2") + suffix for suffix in ("", ".txt", ".bz2", ".gz", ".xz"))]
    return next((folder / name for name in names if (folder / name).is_file()), None)
