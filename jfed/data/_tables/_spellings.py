"""Matches the words of a table with those of the first, whose format or library may write the same values otherwise.

A workbook has times where a CSV file has dates, and pandas has True for TRUE. Hugging Face's `ClassLabel` has numbers
in its cells, and their names in the file's schema.
"""

import re
from collections import Counter
from collections.abc import Mapping, Sequence
from typing import Any

from jfed._host import _machine
from jfed.data._tables import _cells

_MIDNIGHT = re.compile(r"(\d{4}-\d\d-\d\d)[ T]00:00(:00(\.0+)?)?")


class Numbered(list):
    """The names of classes whose numbers the first table declares, so that a second may hold only these numbers."""


def normal(word: str) -> str:
    """A form of a date or a truth value that is the same in all formats; any other word stays as it is.

    >>> normal("2024-03-01 00:00:00"), normal("TRUE"), normal("Red")
    ('2024-03-01', 'true', 'Red')
    """
    if date := _MIDNIGHT.fullmatch(word):
        return date[1]
    return word.lower() if word.lower() in ("true", "false") else word


def as_known(words: Sequence[str], known: Sequence[str]) -> list[str]:
    """Some words, each as the first table writes it, also if that is in another letter case."""
    forms = Counter(_cells.folded(normal(word)) for word in known)
    by_form = {form: word for word in known if forms[form := _cells.folded(normal(word))] == 1} | {"": ""}
    exact = {*known}
    return [word if word in exact else by_form.get(_cells.folded(normal(word)), word) for word in words]


def declared_classes(cells: _cells.Cells, label: str) -> Numbered:
    """The names of a `ClassLabel` column; none unless each row has one, and they say more than their numbers."""
    names = cells.class_names.get(label, [])
    are_names = len({*names}) == len(names) and names != [*map(str, range(len(names)))]
    return Numbered(names if are_names and _are_numbers(cells.frame[label], names) else [])


def named_classes(cells: _cells.Cells, label: str, known: Mapping[str, Any]) -> dict[str, Any]:
    """The names in those columns whose cells are the numbers of classes, where the first table has names."""
    names_of = {
        column: names
        for column, names in cells.class_names.items()
        if column in cells.frame and isinstance(known.get(column), list) and {*names} & {*known[column]}
    }
    classes = known.get(label)
    if isinstance(classes, Numbered) and label in cells.frame and _are_numbers(cells.frame[label], classes):
        names_of.setdefault(label, classes)
    return {column: _numbers(cells.frame[column]).map(dict(enumerate(names))) for column, names in names_of.items()}


def _are_numbers(column: Any, classes: Sequence[str]) -> bool:
    return bool(_numbers(column).isin(range(len(classes))).all())


def _numbers(column: Any) -> Any:
    """The cells as numbers, also if they were read as text; NaN for any other."""
    return _machine.optional("pandas", "tables").to_numeric(column.astype(object), errors="coerce")
