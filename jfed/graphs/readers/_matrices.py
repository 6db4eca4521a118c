"""Reads text files that hold a matrix of numbers."""

import contextlib
import itertools
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import numpy as np

from jfed._storage import _files
from jfed.data._tables import _encodings, _limits, _lines
from jfed.graphs.readers import _common

_NUMBERS = _lines.Splitting(r",\s*|\s+")


class NoMatrix(ValueError):
    """A file has rows of different lengths, or cells that are no numbers of the type."""


def numbers(path: Path, dtype: Any, *, rows: int | None = None, columns: int | None = None) -> np.ndarray:
    """Reads a matrix of numbers between commas or spaces, and checks the sizes that are given.

    Args:
      path: a text file, which may be compressed.
      dtype: of the numbers.
      rows: how many it must have.
      columns: how many each row must have.

    Returns:
      The matrix.
    """
    try:
        matrix = _matrix(path, dtype, columns or 1)
    except NoMatrix:
        matrix = _matrix(path, np.float64, columns or 1)  # np.savetxt writes integers as floats
        with np.errstate(invalid="ignore"):
            if (matrix.astype(dtype) != matrix).any():
                raise
        matrix = matrix.astype(dtype)
    if rows not in (None, len(matrix)):
        raise ValueError(
            f"{path}: it has {len(matrix):,} rows, but should have {rows:,}. Correct the file, or download the data "
            "set again."
        )
    if columns not in (None, matrix.shape[1]):
        fix = (
            "Keep only the column to predict, since jfed supports one label for each node"
            if path.name.startswith("node-label")
            else "Correct the file, or download the data set again"
        )
        raise ValueError(f"{path}: it has {matrix.shape[1]} columns, but this format needs {columns}. {fix}.")
    return matrix


@contextlib.contextmanager
def lines_of(path: Path) -> Iterator[Iterator[str]]:
    """Opens a file of numbers, and gives its lines that are not empty."""
    if not path.is_file():
        raise ValueError(f"{path}: the file is missing. Download the data set again.")
    _check_size(path)
    with _encodings.opened(path, _encodings.detect(path, None)) as file:
        blocks = (block.splitlines() for _, block in _lines.blocks(path, file, _NUMBERS))
        yield filter(str.strip, itertools.chain.from_iterable(blocks))


def _matrix(path: Path, dtype: Any, columns_if_empty: int) -> np.ndarray:
    with lines_of(path) as lines:
        first = next(lines, None)
        if first is None:
            return np.zeros((0, columns_if_empty), dtype)
        lines = itertools.chain([first], lines)
        if first.rstrip().endswith(","):
            lines = (line.rstrip().removesuffix(",") for line in lines)
        try:
            return np.loadtxt(lines, dtype, delimiter="," if "," in first else None, ndmin=2)
        except (_files.Unusable, UnicodeDecodeError):
            raise
        except ValueError as error:
            raise NoMatrix(
                f"{path}: it is not a matrix of numbers ({error!s:.70}). Correct the file, or download the data set "
                "again."
            ) from error


def _check_size(path: Path) -> None:
    size = lines = commas = 0
    with _files.opened(path) as file:
        while block := file.read(_limits.BLOCK):
            size, lines, commas = size + len(block), lines + block.count(b"\n"), commas + block.count(b",")
            _limits.check(path, size, _files.MOST_UNPACKED, "bytes", "use a smaller subgraph")
            _limits.check(path, lines, _common.EDGES, "lines", "use a smaller subgraph")
            _limits.check(path, lines + commas, _common.VALUES, "numbers", "use a smaller subgraph")
