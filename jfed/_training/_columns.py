"""The names of the columns and classes that the arrays of a table stand for, by which machines compare their data."""

import json
import weakref
import zlib
from collections.abc import Mapping, Sequence
from typing import Any

import jax

Columns = dict[str, list[str]]
"""The names of the columns of each leaf, and under `CLASSES` those of the labels 0, 1, ..."""

CLASSES = "y"
MOST_BYTES = 2**18
"""Of all names as JSON; a wider table is known by their checksum."""

_of_arrays: dict[int, Columns] = {}  # by the id of an array, while it lives


def tie(examples: Any, names: Mapping[str, Sequence[str]]) -> None:
    """Lets the arrays of these examples remember their `Columns`; arrays that are computed from them do not."""
    columns = {leaf: list(map(str, own)) for leaf, own in names.items()}
    if len(json.dumps(columns)) > MOST_BYTES:
        columns = {leaf: _shortened(own) for leaf, own in columns.items()}
    for array in jax.tree.leaves(examples) if columns else ():
        _of_arrays[id(array)] = columns
        weakref.finalize(array, _of_arrays.pop, id(array), None)


def of(examples: Any) -> Columns:
    """The names that the arrays of these examples remember; empty unless all of them are of one table."""
    first, *others = [_of_arrays.get(id(array), {}) for array in jax.tree.leaves(examples)] or [{}]
    return first if all(other is first for other in others) else {}


def difference(one: Columns, other: Columns, places: tuple[str, str]) -> str:
    """Names the first column or class that differs, such as "column 1 is 'age' there and 'sex' here"; else ""."""
    for leaf in sorted(one.keys() & other.keys()):
        for place in range(max(len(one[leaf]), len(other[leaf]))):
            first, second = (
                repr(names[leaf][place]) if place < len(names[leaf]) else "missing" for names in (one, other)
            )
            if first != second:
                what = f"class {place}" if leaf == CLASSES else f"column {place + 1}"
                return f"{what} is {first} {places[0]} and {second} {places[1]}"
    return ""


def _shortened(names: list[str]) -> list[str]:
    return [f"one of {len(names)} with the checksum {zlib.crc32(json.dumps(names).encode()):08x}"] if names else []
