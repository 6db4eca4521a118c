"""What all formats of tables share: the caller's request, the header, the cells that are read, and their numbers."""

import re
import unicodedata
from collections.abc import Iterable, Mapping, Sequence
from decimal import Decimal
from typing import Any, NamedTuple

import numpy as np

from jfed._host import _machine
from jfed._training._labels import is_gap
from jfed.data._tables import _limits

TOP = 100  # rows among which the header is looked for
_LONGEST_NAME = 10_000  # characters; longer cells are not compared with the names of columns
_THOUSANDS = re.compile(r"[-+\u2212]?[1-9]\d{0,2}[.,]\d{3}")
LARGEST = float(np.finfo(np.float32).max)  # beyond, the arrays would hold an infinity
_NUMBER = {
    ".": re.compile(r"[-+\u2212]?(\d++\.?\d*+|\.\d+)([eE][+-]?\d+)?"),
    ",": re.compile(r"[-+\u2212]?(\d++,?\d*+|,\d+)([eE][+-]?\d+)?"),
}
_BETWEEN = {".": "[,' \u00a0\u202f]", ",": "[.' \u00a0\u202f]"}  # thousands, by the decimal sign
_AMOUNT = {  # its sign, a unit, its digits, a unit
    sign: re.compile(
        rf"([-+\u2212]?)([$€£¥]?)\s?((?:[1-9]\d{{0,2}}(?:{between}\d{{3}})+|\d+)(?:[{sign}]\d+)?)\s?([%$€£¥]?)"
    )
    for sign, between in _BETWEEN.items()
}
_PANDAS_INDEX = re.compile(r"__index_level_\d+__")  # as Arrow stores one without a name


class Cells(NamedTuple):
    """The columns that are read, before they are interpreted."""

    where: Any  # the file, for errors
    frame: Any  # pandas.DataFrame: text as it is written, or the types of the file; its index numbers the `unit`
    unit: str = "line"
    separator: str = ","
    decimal: str = "."
    parsed: Sequence[Sequence[str]] = ()  # the first cells, as written, of columns that are numbers by now
    class_names: Mapping[str, list[str]] = {}  # of each `ClassLabel` column of Hugging Face's datasets
    from_arrow: bool = False  # then each object in a column has the keys of all, filled with None

    def place(self, row: int) -> str:
        """Says where people find a row of the frame, which is counted from 0."""
        if self.frame.index.nlevels > 1:  # of several files
            file_and_unit, number = self.frame.index[row]
            return f"{file_and_unit} {number}"
        return f"{self.where}, {self.unit} {self.frame.index[row]}"

    def describe(self, name: str, wrong: Any) -> str:
        """Describes the first cell of a column that is `wrong`, bool [E], and counts the others."""
        first, *others = np.flatnonzero(wrong).tolist()
        [cell] = self.frame[name].iloc[[first]].tolist()
        if is_nested(cell):
            found = "an object" if isinstance(cell, Mapping) else "a list"
        else:
            found = "missing" if is_gap(cell) else f"{cell!r:.60}"
        count = f" (the first of {len(others) + 1} such rows)" if others else ""
        return f"{self.place(first)}: {name!r} is {found}{count}"

    def error(self, name: str, wrong: Any, text: str) -> ValueError:
        """Makes an error of `describe` and a text that follows it."""
        return ValueError(self.describe(name, wrong) + text)


class Format(NamedTuple):
    """How a file is written: the options that `read_table` and `read_texts` share."""

    encoding: str | None
    separator: str | None
    decimal: str | None
    sheet: int | str
    column_names: Sequence[str] | None
    quoted: bool | None


def format_of(options: Mapping[str, Any]) -> Format:
    """The format that some options of `read_table` give, with its defaults for the others."""
    return Format(None, None, None, 0, None, None)._replace(**{x: options[x] for x in Format._fields if x in options})


class Asked(NamedTuple):
    """What the caller wants of the table."""

    caller: str
    names: Sequence[str]  # of columns
    words: Sequence[str]  # columns to read as they are written
    missing: Sequence[str]  # words that mean a missing value
    some: bool = False  # whether some of the names may be absent
    leave_out: Sequence[str] = ()
    others: bool = False  # whether columns beyond `names` are read
    optional: Sequence[str] = ()  # columns that are read if the table has them
    texts: Sequence[str] = ()  # columns in which spaces count; rows without names belong to the first
    index_name: str = ""  # if given, the index of a frame is a column, with this name unless it has one

    @property
    def allowed(self) -> _limits.Unpacked:
        """What a compressed file may unpack to."""
        return _limits.TEXTS if self.texts else _limits.TABLE

    def count(self, row: Iterable[Any]) -> int:
        """How many of the names a row has."""
        cells = {str(cell) for cell in row if not isinstance(cell, list | dict)}
        candidates = (cell for cell in cells if len(cell) <= _LONGEST_NAME or cell in self.names)
        return len({*map(folded, self.names)} & {*map(folded, candidates)})

    def best_row(self, rows: Sequence[Sequence[Any]]) -> int:
        """The place of the first row with the most names; a row of several cells wins over a title."""
        scores = []
        for row in rows:
            scores.append((self.count(row), sum(not is_blank(cell) for cell in row) > 1))
            if scores[-1] == (len(self.names), True):
                break
        return scores.index(max(scores))

    def require(self, where: Any, header: Sequence[Any], fix: str = "") -> None:
        """Raises a `ValueError` unless a header has the names."""
        _limits.check(
            where,
            len(header),
            _limits.COLUMNS,
            "columns",
            "put each row on its own line, or keep fewer columns",
            subject="the header",
        )
        found = self.count(header)
        if found < len({*map(folded, self.names)}) and not (self.some and found):
            present = {*map(folded, header)}
            absent = ", ".join(repr(name) for name in self.names if folded(name) not in present)
            there = ", ".join(f"{cell!r:.60}" for cell in header[:TOP] if not is_blank(cell))
            raise ValueError(
                f"{where}: there is no column {absent:.300} in [{there:.300}]; check the names for typos{fix}."
            )

    def header(
        self, where: Any, rows: Sequence[Sequence[Any]], columns: Sequence[str] | None, fix: str = ""
    ) -> tuple[list[Any], int]:
        """Returns the header, above which titles may stand, and the place of the first row below it."""
        if not rows:
            raise ValueError(f"{where}: it has no rows. Give a table that has a header and at least one row{fix}.")
        if columns is not None:
            self.require(where, columns, " in column_names=")
            has_header = [*map(folded, rows[0])] == [*map(folded, columns)]
            return list(columns), int(has_header)
        top = self.best_row(rows)
        header = [trimmed(cell) for cell in rows[top]]
        fix = f", or list all columns in column_names= if the file has no header{fix}"
        if self.caller == "corpus":  # which has no options for the format of a table
            fix = ", or give the column of texts as text="
        self.require(where, header, fix)
        return header, top + 1

    def places(self, where: Any, header: Sequence[Any]) -> dict[int, str]:
        """The name of each column that is read, by its place; "" for one without a name.

        A column that is written exactly as it is asked for comes before those that differ in spaces or accents.
        """
        written = [re.sub(r"^Unnamed: \d+$", "", str(trimmed(cell))) for cell in header]  # as pandas calls it
        wanted = {*self.names, *(name for name in self.optional if written.count(name) == 1)}
        spelled = {folded(name): name for name in sorted({*self.names} - {*written}, key=str)}
        exact = {i: cell for i, cell in enumerate(header) if isinstance(cell, str) and cell in wanted}
        places, taken = {}, set()
        for i, cell in enumerate(written):
            name = exact.get(i, cell if cell in wanted else spelled.get(folded(header[i]), cell))
            if name in self.leave_out or not (self.others or name in wanted):
                continue
            if _PANDAS_INDEX.fullmatch(str(name)) and name not in wanted and not self.index_name:
                continue
            if not self.others and i not in exact and name in exact.values():
                continue
            if name and name in taken:
                raise ValueError(f"{where}: {name!r} names two columns. Give each column a different name.")
            places[i] = name
            taken.add(name)
        return places


def distinct(cells: Cells, name: str, fix: str) -> tuple[np.ndarray, list[Any]]:
    """Returns the place [E] of each cell among the different ones of its column, or -1 for a null, and these cells."""
    column = cells.frame[name]
    try:
        place, found = column.factorize()
    except (TypeError, NotImplementedError) as error:
        nested = [is_nested(cell) for cell in column.tolist()]
        raise cells.error(name, nested, f", but a single value is needed there; {fix}.") from error
    return place, [cell.item() if isinstance(cell, np.number | np.bool_) else cell for cell in found.tolist()]


def named(where: Any, frame: Any, places: Mapping[int, str]) -> Any:
    """Names the columns that were read from `places`, and drops nameless ones that are empty or number the rows."""
    if not len(frame):
        raise ValueError(f"{where}: there are no rows below the header. Give a table with at least one row of data.")
    kept = {}
    for i, (place, name) in enumerate(places.items()):
        if name != "":
            kept[name] = i
        elif not is_empty(frame.iloc[:, i]).all() and not _numbers_the_rows(frame.iloc[:, i]):
            fix = "Name it in the header. If it only numbers the rows, also add that name to leave_out="
            raise ValueError(f"{where}: column {place + 1} has no name. {fix}.")
    return frame.iloc[:, list(kept.values())].set_axis(list(kept), axis=1)


def _numbers_the_rows(column: Any) -> bool:
    """Whether a column counts from 0 or 1, in any order."""
    try:
        offsets = np.sort(column.astype(np.float64)) - np.arange(len(column))
    except (TypeError, ValueError):
        return False
    return np.unique(offsets).tolist() in ([0], [1])


def frame_of(columns: Sequence[Iterable[Any]], index: Sequence[Any]) -> Any:
    """Makes a frame whose cells stay the Python objects that they are."""
    cells = np.empty((len(columns), len(index)), object)
    for i, column in enumerate(columns):
        cells[i] = np.fromiter(column, object, len(index))
    return _machine.optional("pandas", "tables").DataFrame(cells.T, index=index, dtype=object)


def empty_rows(frame: Any) -> np.ndarray:
    """Where all cells of a row are empty, bool [E]."""
    empty = np.ones(len(frame), bool)
    for _, column in frame.items():
        empty &= is_empty(column)
        if not empty.any():
            break
    return empty


def is_empty(column: Any) -> np.ndarray:
    """Where a column has no cell or an empty one, bool [E]."""
    if column.dtype.kind in "OU" and column.dtype.type not in (list, dict):
        return np.array(column.isna() | column.isin([""]), bool)
    return np.array(column.isna(), bool)


def is_nested(cell: Any) -> bool:
    """Whether a cell holds several values."""
    return not isinstance(cell, str) and isinstance(cell, list | tuple | set | np.ndarray | Mapping)


def is_blank(cell: Any) -> bool:
    """Whether a cell is a missing value, or a list without entries."""
    return not len(cell) if is_nested(cell) else is_gap(cell)


def folded(cell: Any) -> str:
    """A word without what people vary by accident: case, width, line breaks, and a full stop at its end."""
    return " ".join(unicodedata.normalize("NFKC", str(cell)).casefold().split()).strip(" .")


def trimmed(cell: Any) -> Any:
    """Text without spaces around it, its accents composed; other cells as they are."""
    return unicodedata.normalize("NFC", cell).strip(" \t\u00a0\ufeff") if isinstance(cell, str) else cell


def decimal_sign(where: Any, columns: Iterable[Iterable[Any]], separator: str) -> str:
    """Finds the sign before decimals in columns of numbers, or raises a `ValueError` if that needs a guess."""
    sure: dict[str, str] = {}  # for a sign, a cell that is a number only with it
    doubtful: dict[str, list[tuple[bool, str]]] = {".": [], ",": []}  # whether a column has whole numbers, and a cell
    for column in columns:
        text = [cell.strip() for cell in column if isinstance(cell, str)]
        signs = {cell: [sign for sign in _NUMBER if _fits(cell, sign)] for cell in text if "." in cell or "," in cell}
        own = {found[0]: cell for cell, found in reversed(signs.items()) if len(found) == 1}
        sure = own | sure
        for sign in doubtful.keys() - own.keys():
            if cells := [cell for cell, found in signs.items() if len(found) == 2 and sign in cell]:
                doubtful[sign].append((any(map(str.isdigit, text)), cells[0]))
    if len(sure) == 2:
        raise ValueError(
            f"{where}: it has numbers like {sure['.']} and like {sure[',']}, so the decimal sign is unclear. Save the "
            "file with one decimal sign, and give decimal='.' or decimal=','."
        )
    sign = next(iter(sure), "," if doubtful[","] and separator != "," else ".")
    for has_whole, cell in doubtful[sign] if sign == "," or separator != "," else ():
        if has_whole or not sure:
            meanings = f"{cell.replace(sign, '.')} or {cell.replace(sign, '')}"
            raise ValueError(
                f"{where}: the number {cell} may mean {meanings}; give decimal='.' or decimal=',' to say which decimal "
                "sign the table uses."
            )
    return sign


def _fits(cell: str, decimal: str) -> bool:
    return bool(_NUMBER[decimal].fullmatch(cell) or _AMOUNT[decimal].fullmatch(cell))


def is_amount(cell: Any) -> bool:
    """Whether a cell is a number with either decimal sign, also with a unit or with separators between thousands."""
    return is_number(cell) or (isinstance(cell, str) and any(_fits(cell.strip(), sign) for sign in _NUMBER))


def may_be_whole(cell: str) -> bool:
    """Whether a number is whole, if a point or comma before its last three digits separates thousands."""
    return cell.lstrip("+-").isdigit() or bool(_THOUSANDS.fullmatch(cell))


def amounts(
    texts: Sequence[str], decimal: str, *, is_stated: bool, has_units: bool = True
) -> list[float | None] | None:
    """Reads a column whose cells all have one unit, such as "$5" or "10%", or separators between thousands.

    Args:
      texts: the cells; "" is a missing value.
      decimal: the decimal sign.
      is_stated: whether the user gave it; otherwise "$1.200" may be a price of more than a thousand.
      has_units: whether the cells may have a unit.

    Returns:
      The numbers, with 0.1 for "10%" as in a workbook; None if the column is no such one.

    >>> amounts(["$1,200.50", "", "-$3"], ".", is_stated=True), amounts(["$1", "€1"], ".", is_stated=True)
    ([1200.5, None, -3.0], None)
    """
    found: list[float | None] = []
    units = set()
    for text in texts:
        value = None
        if text:
            if not (parts := _AMOUNT[decimal].fullmatch(text)):
                return None
            sign, before, size, after = parts.groups()
            is_price = before + after not in ("", "%")
            if is_price and not is_stated and decimal in size and _THOUSANDS.fullmatch(size):
                return None
            value = number(sign + re.sub(_BETWEEN[decimal], "", size), decimal)
            units.add(before + after)
        found.append(value / 100 if value is not None and "%" in units else value)
    return found if len(units) == 1 and (has_units or units == {""}) else None


def is_number(cell: Any) -> bool:
    """Whether a cell is a number with either decimal sign."""
    return any(number(cell, sign) is not None for sign in _NUMBER)


def number(cell: Any, decimal: str) -> float | None:
    """The value of a cell; None if it is no number that the arrays can hold."""
    if isinstance(cell, bool) or not isinstance(cell, str | int | float | Decimal):
        return None
    if isinstance(cell, str) and not _NUMBER[decimal].fullmatch(cell.strip()):
        return None
    if isinstance(cell, int) and abs(cell) > LARGEST:  # `float` may overflow
        return None
    value = float(cell.replace(",", ".").replace("\u2212", "-") if isinstance(cell, str) else cell)
    return value if abs(value) <= LARGEST else None
