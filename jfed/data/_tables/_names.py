"""How tables and texts spell the names of classes and clients, and which names are probably mistakes."""

import re
from collections import Counter
from collections.abc import Collection, Iterable, Sequence
from typing import Any

import numpy as np

from jfed import messages
from jfed._training import _labels
from jfed.data._tables import _cells

MARKS = ("?", "NA", "N/A", "NaN", "null", "#N/A")  # for a missing value
DASHES = ("-", "--", "\u2013", "\u2014")

_ALL_MARKS = {mark.casefold() for mark in (*MARKS, *DASHES, "<NA>", r"\N")}
MOST_WORDS = 1000  # different ones in a column; more are names or texts
FEW = 12  # different amounts or dates, which may be categories
_MONTH = (
    "jan(uary?)?|feb(ruary?)?|mar(ch)?|apr(il)?|may|june?|july?|aug(ust)?|sep(t|tember)?|oct(ober)?|(nov|dec)(ember)?"
)
_WEEKDAY = "(mon|tues?|wed(nes)?|thu(rs)?|fri|sat(ur)?|sun)(day)?"
_CURRENCY = (
    r"USD|EUR|GBP|JPY|CNY|RMB|CHF|CAD|AUD|NZD|HKD|SGD|INR|KRW|BRL|MXN|RUB|SEK|NOK|DKK|PLN|ZAR|Rs|kr|[A-Z]{1,2}\$"
)
_DAY = rf"({_MONTH})(\W++\d|(\d\d)?(19|20)\d\d$)"
_DAY_OF_ANY_YEAR = re.compile(rf"(({_WEEKDAY})\W++)?({_MONTH})\W++\d\d?(st|nd|rd|th)?", re.IGNORECASE)
_NO_WORD = re.compile(  # an amount, a date or a number with separated thousands
    rf"\W*+(\d|{_DAY}|({_WEEKDAY})\W++({_DAY}|\d++(\w*\W*({_MONTH})|[-./]\d++[-./]\d))"
    rf"|({_CURRENCY})(\.?\s\W*+|\.|(?<=\$)|(?<=USD|EUR|GBP)|(?=\d++[.,]\d))\d).*",
    re.IGNORECASE,
)
_MAYBE_NO_WORD = re.compile(  # also codes that only start like one, such as rs1234, SEPT9 and CAD-7
    rf"\W*+(({_WEEKDAY})\W++)?(({_MONTH}|{_CURRENCY})\W*+)?\d.*|[^\W\d]++\.? \d\d?,? (19|20)\d\d", re.IGNORECASE
)
_AMOUNT = re.compile(r"[-+\u2013\u2212(]?[$€£¥]?\s?\d+([.,' \u00a0\u202f]\d{3})*([.,]\d+)?\s?[%$€£¥]?[-)]?")


def word(cell: Any) -> str:
    """A cell as people write it; "" for a missing value.

    >>> word(101.0), word(b"101"), word(" good "), word(None)
    ('101', '101', 'good', '')
    """
    return "" if _labels.is_gap(cell) else str(_cells.trimmed(_labels.spelt(cell)))


def words(cells: _cells.Cells, name: str) -> list[str]:
    """The word in each row of a column of labels or clients."""
    fix = "write one value in each row of this column"
    place, found = _cells.distinct(cells, name, fix)
    if tuples := [i for i, cell in enumerate(found) if _cells.is_nested(cell)]:
        raise cells.error(name, np.isin(place, tuples), f", but a single value is needed there; {fix}.")
    spelled = [word(cell).strip() for cell in [*found, None]]
    return [spelled[i] for i in place]


def is_mark(name: str) -> bool:
    """Whether a name often stands for a missing value."""
    return name.casefold() in _ALL_MARKS


def in_any_case(missing: Iterable[Any]) -> list[str]:
    """The cells that mean a missing value: the empty one, and each mark as given and in lower and upper case."""
    return ["", *(one for mark in map(str, missing) for one in (mark, mark.lower(), mark.upper()))]


def in_one_case(words: Sequence[str], counts: Iterable[int]) -> list[str]:
    """Each word in its most frequent letter case. Codes of one or two letters stay, since Aa and AA are two genotypes.

    >>> in_one_case(["ICU", "icu", "Aa", "AA"], [1, 2, 1, 1])
    ['icu', 'icu', 'Aa', 'AA']
    """
    totals: Counter[str] = Counter()
    for name, count in zip(words, counts, strict=True):
        totals[name] += count
    usual = {name.casefold(): name for name in sorted(totals, key=lambda name: (totals[name], name)) if len(name) > 2}
    return [usual.get(name.casefold(), name) for name in words]


def two_spellings(where: Any, column: str, names: Iterable[str]) -> str:
    """A message about the first two names that differ only as `_cells.folded` allows; "" if there are none."""
    spelled: dict[str, str] = {}
    for name in sorted(names):
        other = spelled.setdefault(_cells.folded(name), name)
        if other != name:
            both = f"{other!r:.60} and {name!r:.60}"
            return (
                f"{where}: the column {column!r} has both {both}, which differ only in case, spacing or punctuation. "
                "Use one spelling if they mean the same, or else clearly different names"
            )
    return ""


def check_count(where: Any, column: str, names: Collection[str]) -> None:
    """Refuses a feature with too many different words."""
    if len(names) > MOST_WORDS:
        raise ValueError(
            f"{where}: the column {column!r} has {len(names)} different text values, but at most {MOST_WORDS} can be "
            "one-hot encoded. Name the column in leave_out=."
        )


def no_plain_numbers(where: Any, column: str, names: Collection[str]) -> str:
    """A message if the names are amounts, or if nearly all of many are amounts or dates; else ""."""
    amounts = sorted(filter(_MAYBE_NO_WORD.fullmatch, names))
    if not amounts or len(amounts) <= max(FEW, 0.9 * len(names)) and not all(map(_AMOUNT.fullmatch, names)):
        return ""
    return (
        f"{where}: the column {column!r} has values like {min(amounts, key=_cells.is_number)!r:.60}, which look like "
        "amounts or dates but are not plain numbers"
    )


def are_no_categories(names: Collection[str], rows: int) -> bool:
    """Whether the different values in so many rows are surely amounts or dates.

    Those that start with a word may be categories if they repeat, as prices of plans do, or have no year, as "May 1".
    """
    if len(names) <= FEW or not all(map(_NO_WORD.fullmatch, names)):
        return False
    if all(re.match(r"\W*+\d", name) for name in names):
        return True
    return 2 * len(names) > rows and not all(map(_DAY_OF_ANY_YEAR.fullmatch, names))


def refuse_marks(where: Any, column: str, classes: Collection[str], fix: str) -> None:
    """Refuses a class whose name probably stands for a missing label."""
    if marks := _marks_among(classes):
        raise ValueError(f"{where}: the column {column!r} has {min(marks)!r}, which may mean a missing value. {fix}.")


def warn_of_marks(where: Any, column: str, names: Collection[str], fix: str) -> None:
    """Warns of a client or a split whose name probably stands for a missing value."""
    if marks := _marks_among(names):
        found = f"{where}: the column {column!r} has {min(marks)!r}, which may mean a missing value"
        messages.warn(messages.DoubtfulData, f"{found} but is read as an ordinary one", fix)


def _marks_among(names: Collection[str]) -> set[str]:
    """The names that probably stand for a missing value.

    A dash is a name beside "+" or as one of two, and so is -1 on a scale such as -1, 0, 1.
    """
    marks = {name for name in names if is_mark(name)}
    if "+" in names or len(names) == 2:
        marks -= {*DASHES}
    if "-1" in names and "-2" not in names and (len(names) == 1 or not {*names} <= {"-1", "0", "1", "+1"}):
        marks.add("-1")
    return marks
