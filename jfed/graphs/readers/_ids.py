"""Matches the ids in a table of edges with those in a table of nodes.

Ids are text, so "007" is not "7", "NA" is an id, and long numbers keep their digits. Only "1.0" also finds "1" and the
reverse, because pandas writes integers so once their column has had a missing value.
"""

import re
from typing import NamedTuple

import numpy as np

from jfed.data._tables import _cells, _names

_WHOLE = re.compile(r"(-?\d{1,15})[.,]0{1,2}")  # longer ones may have been rounded, and 1.000 may be a thousand
_SCIENTIFIC = re.compile(r"\d\.\d{18}e\+0\d")  # the default of np.savetxt


class Column(NamedTuple):
    """A column of ids."""

    distinct: list[str]
    place: np.ndarray  # of each row's id in `distinct`


def column(cells: _cells.Cells, name: str) -> Column:
    """Reads a column of ids, and refuses empty cells and floats that have lost digits."""
    place, found = _cells.distinct(cells, name, "write one id in each row of this column")
    exact = 2**24 if getattr(cells.frame[name].dtype, "itemsize", 8) == 4 else 2**53
    if rounded := [i for i, cell in enumerate(found) if isinstance(cell, float) and abs(cell) >= exact]:
        raise cells.error(
            name, np.isin(place, rounded), ", a float so large that it may have lost digits. Store the ids as text."
        )
    distinct = [_names.word(cell) for cell in found]
    is_empty = np.array([not word for word in [*distinct, ""]])[place]
    if is_empty.any():
        raise cells.error(name, is_empty, ". Fill in the id, or delete the row.")
    return Column(distinct, place)


def plain(word: str) -> str:
    """An id without the decimals of a whole number."""
    if _SCIENTIFIC.fullmatch(word):
        return _names.word(float(word))
    whole = _WHOLE.fullmatch(word)
    return whole[1] if whole else word


def rows(ids: list[str], ends: Column) -> np.ndarray:
    """The place of each end of an edge among the nodes' ids, or -1."""
    exact = {word: row for row, word in enumerate(ids)}
    loose = {plain(word): row for word, row in exact.items()}
    if len(loose) < len(exact):  # the nodes tell "1" from "1.0"
        loose = {}
    return np.array([exact.get(word, loose.get(plain(word), -1)) for word in ends.distinct], np.int32)[ends.place]
