"""Finds the table in a file, whatever saved it: a program, a spreadsheet or a person. pandas reads the cells."""

import csv
import functools
import io
import re
import unicodedata
import warnings
import zipfile
from collections.abc import Callable, Collection, Iterable, Iterator, Sequence
from decimal import Decimal
from itertools import islice, zip_longest
from pathlib import Path
from typing import Any, NamedTuple

import numpy as np

from jfed import _files, _machine
from jfed._labels import is_gap

_TOP = 100  # rows that tell the header, the decimal sign and the columns of numbers
_THOUSANDS = re.compile(r"[-+\u2212]?[1-9]\d{0,2}[.,]\d{3}")
LARGEST = float(np.finfo(np.float32).max)  # beyond, the arrays would hold an infinity
_NUMBER = {
    ".": re.compile(r"[-+\u2212]?(\d+\.?\d*|\.\d+)([eE][+-]?\d+)?"),
    ",": re.compile(r"[-+\u2212]?(\d+,?\d*|,\d+)([eE][+-]?\d+)?"),
}


class Cells(NamedTuple):
    """A table before its columns are interpreted."""

    where: Any  # the file, for errors
    frame: Any  # pandas.DataFrame: text as it is written, or the types of the file; without empty rows
    decimal: str
    line: Callable[[int], int] = int  # from the index of the frame to the line in the file, from 1

    def error(self, name: str, wrong: np.ndarray, text: str) -> ValueError:
        """Describes the first wrong cell of a column."""
        one = self.frame[name][wrong].head(1)
        [cell] = one.tolist()
        found = "missing" if is_gap(cell) else f"{cell!r:.60}"
        return ValueError(f"{self.where}, line {self.line(one.index[0])}: {name!r} is {found}{text}")


class Asked(NamedTuple):
    """What the caller knows of the table."""

    names: Sequence[str]  # of columns
    some: bool  # whether some of them may be absent
    leave_out: Sequence[str]
    words: Sequence[str]  # columns to read as they are written
    gaps: Sequence[str]  # words that mean a gap
    decimal: str | None
    others: bool = True  # whether columns beyond `names` are used

    def score(self, rows: Sequence[Sequence[Any]]) -> tuple[int, bool, int]:
        """The names in the best row, whether it is more than a title, and its place, counted down."""
        wanted = set(map(folded, self.names))
        found = (({*map(folded, row)} & wanted, sum(cell != "" for cell in row) > 1) for row in rows)
        return max(((len(names), wide, -i) for i, (names, wide) in enumerate(found)), default=(0, False, 0))

    def header(self, where: Any, rows: Sequence[Sequence[Any]], cure: str) -> int:
        """The place of the header, above which titles may stand."""
        found, _, top = self.score(rows)
        header = [cell for cell in (rows[-top] if rows else []) if cell != ""]
        absent = [name for name in self.names if folded(name) not in {*map(folded, header)}]
        if absent and not (self.some and found):
            lacking, there = (", ".join(map(repr, one)) for one in (absent, header))
            raise ValueError(f"{where}: there is no column {lacking:.300} among {there:.300}; check the names{cure}.")
        return -top

    def table(self, where: Any, frame: Any, header: Sequence[Any]) -> Any:
        """Names the columns; leaves out empty rows, and columns without a name that are empty or number the rows."""
        frame = frame.iloc[:, : len(header)]
        empty = np.ones(len(frame), bool)
        for i in range(len(header)):
            empty = empty & is_empty(frame.iloc[:, i]) if empty.any() else empty
        frame = frame[~empty] if empty.any() else frame
        if not len(frame):
            raise ValueError(f"{where}: there are no rows below the header; export the table again.")
        spelled = {folded(name): name for name in self.names}
        places: dict[str, int] = {}
        for i, cell in enumerate(header):
            name = spelled.get(folded(cell), re.sub(r"^Unnamed: \d+$", "", str(cell)))  # as pandas calls it
            if name in places:
                raise ValueError(f"{where}: {name!r} names two columns; give each a name of its own.")
            if name:
                places[name] = i
            elif not is_empty(frame.iloc[:, i]).all():
                try:
                    first = np.unique(frame.iloc[:, i].astype(np.float64) - np.arange(len(frame))).tolist()
                except (TypeError, ValueError):
                    first = []
                if first not in ([0], [1]):
                    cure = "give it one in the header, and add it to leave_out= if it only numbers the rows"
                    raise ValueError(f"{where}: column {i + 1} has no name; {cure}.")
        kept = {name: i for name, i in places.items() if name not in self.leave_out}
        return frame.iloc[:, list(kept.values())].set_axis(list(kept), axis=1)


def read(source: Any, asked: Asked, encoding: str | None, separator: str | None, sheet: int | str) -> Cells:
    """Reads a `pandas.DataFrame`, or a text, Excel or Parquet file, which its first bytes tell apart.

    Raises:
      ValueError: if there is no such table; the message names the line and the cure.
    """
    pandas = _machine.optional("pandas", "tables")
    if isinstance(source, pandas.DataFrame):
        return _typed("read_table(a frame)", source, asked)
    path = _files.located(source)
    with open(path, "rb") as file:
        start = file.read(4)
    if start == b"PAR1":
        _machine.optional("pyarrow", "tables")
        return _typed(path, pandas.read_parquet(path, engine="pyarrow", dtype_backend="numpy_nullable"), asked)
    if start == b"PK\x03\x04":
        return _sheet(path, asked, sheet)
    if start == b"\xd0\xcf\x11\xe0":
        raise ValueError(f"{path}: this is an old or locked workbook; save it as .xlsx or .csv, without a password.")
    with _files.opened(path) as file:
        start = file.read(1000)
    if not start.strip(b"\xef\xbb\xbf\xff\xfe \t\r\n"):  # marks of encodings are no content
        raise ValueError(f"{path}: the file is empty; export the table again.")
    marked = start.startswith((b"\xff\xfe", b"\xfe\xff"))
    if b"\0" in start and not marked and encoding is None:
        cure = "remove them, or if it is UTF-16 without a mark, give encoding='utf-16-le' or -be"
        raise ValueError(f"{path}: it has NUL bytes, which are no text; {cure}.")
    encoding = encoding or ("utf-16" if marked else "utf-8")
    try:
        return _text(path, asked, encoding, separator)
    except UnicodeDecodeError as error:
        raw = _files.content(path)
        line = raw[: raw.find(error.object) + error.start].count(b"\n") + 1
        raise ValueError(
            f"{path}, line {line}: byte 0x{error.object[error.start]:02x} is not {encoding.upper()}; save the file as "
            "UTF-8, or give its encoding, such as encoding='cp1252' for Western Europe."
        ) from error


def _typed(where: Any, frame: Any, asked: Asked) -> Cells:
    if any(name is not None and folded(name) in map(folded, asked.names) for name in frame.index.names):
        frame = frame.reset_index()  # otherwise it numbers the rows
    header = [trimmed(name) for name in frame.columns]
    asked.header(where, [header], "")
    frame = asked.table(where, frame.set_axis(range(1, len(frame) + 1)), header)
    return Cells(where, frame, asked.decimal or _decimal(where, frame.head(_TOP).to_numpy(object).T))


def _text(path: Path, asked: Asked, encoding: str, given: str | None) -> Cells:
    """Python's `csv` finds the separator, the header and the line of an error; pandas reads the rows, faster."""
    pandas = _machine.optional("pandas", "tables")
    rows = functools.partial(_rows, path, encoding)
    note = "".join(next(rows(",", False))[1][:1])
    given = given or note.startswith("sep=") * note[4:5] or ",;\t|"  # Excel may note it there
    tried = {one: [[*map(trimmed, row)] for _, row in islice(rows(one, False), _TOP)] for one in given}
    separator = max(tried, key=lambda one: asked.score(tried[one])[:2])
    sample = tried[separator]
    top = asked.header(path, sample, ", or give separator= if it is none of comma, semicolon, tab and bar")
    header, body, width = sample[top], [row for row in sample[top + 1 :] if any(row)], max(map(len, sample))
    if {*map(len, body)} == {len(header) + 1} and any(row[-1] for row in body):
        header = ["", *header]  # R gives the names of rows no name
    while not header[-1]:
        header.pop()
    decimal = asked.decimal or _decimal(path, zip_longest(*body, fillvalue=""), separator)
    # pandas cannot skip rows with odd quotation marks: then it reads the header too, and all columns as text.
    skipped = 0 if any('"' in cell for row in sample[: top + 1] for cell in row) else top + 1
    how: dict[str, Any] = {
        "sep": separator,
        "encoding": encoding,
        "decimal": decimal,
        "skiprows": skipped,
        "names": range(width),
    }
    numbers = _numbers(header, body, asked, decimal) if skipped else {}  # and whether they are whole so far
    try:
        frame = _frame(path, asked, numbers, **how)
        # Words far below numbers, and 1.554 far below 258, which may be a thousand, are read as they are written.
        odd = {i for i in numbers if frame[i].dtype.kind not in "iuf"}
        if (decimal, separator) != (".", ","):
            odd |= {i for i in numbers.keys() - odd if numbers[i] and (frame[i] % 1 > 0).any()}
        if odd:
            frame = _frame(path, asked, numbers.keys() - odd, **how)
            text = (frame[i] for i in frame if frame[i].dtype.kind in "OU")
            decimal = asked.decimal or _decimal(path, text, separator)
    except pandas.errors.ParserError as error:
        _check_widths(path, islice(rows(separator), top + 1, None), len(header))
        raise ValueError(f"{path}: {error}") from error
    frame = frame.set_axis(range(skipped, skipped + len(frame))).iloc[top + 1 - skipped :]
    wrong = not all(is_empty(frame[i]).all() for i in range(len(header), width))
    if is_empty(frame[len(header) - 1]).any():  # pandas fills short rows up
        raw, signs = _files.content(path), sum(len(row) - 1 for row in sample[: top + 1] if row)
        wrong |= b'"' in raw or raw.count(separator.encode()) != signs + len(frame) * (len(header) - 1)
    if wrong:
        _check_widths(path, islice(rows(separator), top + 1, None), len(header))
    frame = asked.table(path, frame, header)
    return Cells(path, frame, decimal, lambda row: next(islice(rows(separator), int(row), None))[0])


def _rows(path: Path, encoding: str, separator: str, strict: bool = True) -> Iterator[tuple[int, list[str]]]:
    """The rows of a text file, each with its last line."""
    with _files.opened(path) as raw, io.TextIOWrapper(raw, encoding, newline="") as file:
        if file.read(1) != "\ufeff":
            file.seek(0)
        reader = csv.reader(file, delimiter=separator, skipinitialspace=True, strict=strict)
        try:
            for row in reader:
                yield reader.line_num, row
        except csv.Error as error:
            raise ValueError(f"{path}, line {reader.line_num}: {error}; is a quotation mark missing?") from error


def _check_widths(path: Path, rows: Iterable[tuple[int, list[str]]], width: int) -> None:
    """Raises a `ValueError` for a row with more or fewer cells than the header."""
    for line, row in rows:
        if any(row) and (len(row) < width or any(row[width:])):
            sizes = f"it has {len(row)} cells, and the header {width}"
            raise ValueError(f"{path}, line {line}: {sizes}; quote words with separators, or delete the line.")


def _numbers(header: list[str], body: list[list[str]], asked: Asked, decimal: str) -> dict[int, bool]:
    """The places of columns that have numbers in the first rows, and whether these are whole."""
    numbers, words = {}, set(map(folded, asked.words))
    for i, (name, *column) in enumerate(zip_longest(header, *body, fillvalue="")):
        cells = {*column} - {*asked.gaps}
        if cells and folded(name) not in words and all(number(cell, decimal) is not None for cell in cells):
            numbers[i] = all(map(str.isdigit, cells))
    return numbers


def _frame(path: Path, asked: Asked, numbers: Collection[int], names: Collection[int], **how: Any) -> Any:
    """Reads the columns in `numbers` as such, the others as text."""
    pandas = _machine.optional("pandas", "tables")
    try:
        text = pandas.ArrowDtype(_machine.optional("pyarrow", "tables").large_string())
    except ValueError:  # Python's own strings are slower, and need no extra
        text = object
    how |= {"names": list(names), "dtype": {i: text for i in names if i not in numbers}, "header": None}
    how |= {"index_col": False, "keep_default_na": False, "na_values": {i: list(asked.gaps) for i in numbers}}
    how |= {"skipinitialspace": True, "skip_blank_lines": False, "compression": None}
    with _files.opened(path) as file, warnings.catch_warnings():
        warnings.simplefilter("ignore", pandas.errors.DtypeWarning)
        return pandas.read_csv(path if isinstance(file, io.BufferedReader) else file, **how)  # a path in parallel


def _sheet(path: Path, asked: Asked, sheet: int | str) -> Cells:
    pandas, openpyxl = (_machine.optional(name, "tables") for name in ("pandas", "openpyxl"))
    try:
        book = pandas.ExcelFile(path, engine="openpyxl")
    except (KeyError, OSError, ValueError, zipfile.BadZipFile) as error:
        raise ValueError(f"{path}: this is no whole workbook; unpack it, or save it as .xlsx or .csv.") from error
    with book:
        sheets = book.sheet_names
        cure = f"the workbook has the sheets {', '.join(map(repr, sheets))}: give one as sheet="
        if sheet in range(-len(sheets), len(sheets)):
            sheet = sheets[int(sheet)]
        if sheet not in sheets:
            raise ValueError(f"{path}: there is no sheet {sheet!r}; {cure}.")
        frame = pandas.read_excel(book, sheet_name=sheet, header=None, dtype=object, na_filter=False)
    frame = frame.set_axis(range(1, len(frame) + 1))
    rows = [[trimmed(cell) for cell in row] for row in frame.head(_TOP).to_numpy(object).tolist()]
    top = asked.header(path, rows, f"; {cure}")
    frame = asked.table(path, frame.iloc[top + 1 :], rows[top])
    cells = Cells(path, frame, asked.decimal or _decimal(path, zip(*rows[top + 1 :], strict=True)))
    used = [name for name in cells.frame if asked.others or name in asked.names]
    gaps = {name: gap for name in used if (gap := is_empty(cells.frame[name])).any()}
    if gaps:
        with open(path, "rb") as file:
            pages = [openpyxl.load_workbook(file, data_only=calculated)[sheet] for calculated in (False, True)]
        place = {folded(cell): i for i, cell in enumerate(rows[top], 1)}
        for name, gap in gaps.items():
            for row in cells.frame.index[gap]:
                written, calculated = (page.cell(row, place[folded(name)]) for page in pages)
                if cause := _hidden(written, calculated, asked.gaps):
                    raise ValueError(f"{path}, line {row}: {name!r} is missing, {cause}.")
    return cells


def _hidden(written: Any, calculated: Any, gaps: Sequence[str]) -> str:
    """Why pandas found no value in a cell of a workbook, and the cure; nothing if the cell is a gap."""
    if type(written).__name__ == "MergedCell":
        return "since cells are merged; give each row its value"
    if written.data_type == "f" and calculated.data_type == "n":  # one that gives "" has the type of text
        return "a formula without its value; open the file in Excel and save it"
    if calculated.data_type == "e" and calculated.value not in gaps:
        return f"since Excel shows {calculated.value}; mend the cell, or add this to missing="
    return ""


def is_empty(column: Any) -> np.ndarray:
    """Where a column has no cell or an empty one, bool [E]."""
    return np.array(column.isna() | column.isin([""]) if column.dtype.kind in "OU" else column.isna(), bool)


def folded(cell: Any) -> str:
    """A word without what people vary by accident: case, width, line breaks, and a full stop at its end."""
    return " ".join(unicodedata.normalize("NFKC", str(cell)).casefold().split()).strip(" .")


def trimmed(cell: Any) -> Any:
    """Text without spaces around it, its accents composed; other cells as they are."""
    return unicodedata.normalize("NFC", cell).strip(" \t\u00a0\ufeff") if isinstance(cell, str) else cell


def _decimal(where: Any, columns: Iterable[Iterable[Any]], separator: str = ",") -> str:
    """The sign before decimals."""
    found: dict[str, list[tuple[bool, list[str]]]] = {".": [], ",": []}  # whether a column has whole numbers too
    for column in columns:
        text = [cell.strip() for cell in column if isinstance(cell, str)]
        for sign, pattern in _NUMBER.items():
            if cells := [cell for cell in text if sign in cell and pattern.fullmatch(cell)]:
                found[sign].append((any(map(str.isdigit, text)), cells))
    if found["."] and found[","]:
        both = " and like ".join(found[sign][0][1][0] for sign in ".,")
        cure = "give decimal='.' or ',', and save the file without separators between thousands"
        raise ValueError(f"{where}: it has numbers like {both}; {cure}.")
    sign = "," if found[","] else "."
    doubtful = [(mixed, cells) for mixed, cells in found[sign] if all(map(_THOUSANDS.fullmatch, cells))]
    for mixed, [cell, *_] in doubtful if sign == "," or separator != "," else ():
        if mixed or len(doubtful) == len(found[sign]):
            meanings = f"{cell[:-4]}.{cell[-3:]} or {cell[:-4]}{cell[-3:]}"
            raise ValueError(f"{where}: {cell} may mean {meanings}; give decimal=.")
    return sign


def number(cell: Any, decimal: str) -> float | None:
    """The value of a cell; None if it is no number that the arrays can hold."""
    if isinstance(cell, bool) or not isinstance(cell, str | int | float | Decimal):
        return None
    if isinstance(cell, str) and not _NUMBER[decimal].fullmatch(cell.strip()):
        return None
    value = float(cell.replace(",", ".").replace("\u2212", "-") if isinstance(cell, str) else cell)
    return value if abs(value) <= LARGEST else None
