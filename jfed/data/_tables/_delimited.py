"""Reads CSV and TSV files, whatever saved them: a program, a spreadsheet or a person.

pandas converts the cells. It fills short rows and joins rows at a stray quotation mark without a word, so it reads the
file itself only if each line is a whole row. Of any other file it reads a checked copy of the wanted columns.
"""

import array
import contextlib
import csv
import io
import itertools
import re
import warnings
from collections.abc import Callable, Collection, Mapping, Sequence
from pathlib import Path
from typing import Any

import numpy as np

from jfed import messages
from jfed._host import _machine
from jfed._storage import _files
from jfed.data._tables import _cells, _encodings, _limits, _quoting
from jfed.data._tables._cells import Asked, Cells, Format
from jfed.data._tables._quoting import Row, TextFile

_SEPARATORS = ",;\t|"

# (places of the columns of numbers, decimal sign) -> a frame, with places as columns and lines as index
Parse = Callable[[Collection[int], str], Any]


def read(path: Path, encoding: str, asked: Asked, form: Format) -> Cells:
    """Reads the columns that are asked for."""
    file, header = _layout(path, encoding, asked, form)
    places = asked.places(path, header)
    if not asked.texts and _is_regular(file, len(header)):
        parse = _parser_of_file(file, len(header), places, asked.missing)
    else:
        if form.quoted is None:
            file = file._replace(quoted=_quoting.is_quoted(file, _named_width(header)))
        parse = _parser_of_copy(file, header, places, asked)

    numbers = _number_columns(file.sample(), places, asked)
    has_commas = any("," in cell for cells in numbers.values() for cell in cells)
    decimal = form.decimal or ("," if has_commas else ".")
    frame = parse(numbers, decimal)
    # Words far below numbers, and 1.554 far below 258, which may be a thousand, are read as they are written.
    dtypes = frame.dtypes.to_dict()
    odd = {i for i in numbers if dtypes[i].kind not in "iuf"}
    if (decimal, file.separator) != (".", ",") and form.decimal is None:
        odd |= {i for i in numbers if dtypes[i].kind == "f" and all(map(_cells.may_be_whole, numbers[i]))}
    if odd:
        frame = parse(numbers.keys() - odd, decimal)
    parsed = [cells for i, cells in numbers.items() if i not in odd]
    return Cells(path, _cells.named(path, frame, places), separator=file.separator, parsed=parsed)


def _layout(path: Path, encoding: str, asked: Asked, form: Format) -> tuple[TextFile, list[str]]:
    """Finds the separator and the header; the file that is returned starts below the header."""
    file = TextFile(path, encoding, ",", quoted=form.quoted is not False)
    _, first_line = next(file.lines())
    separators = "\t,;|" if {".tsv", ".tab", ".txt"} & {*map(str.lower, path.suffixes)} else _SEPARATORS
    if note := re.match(r'"?sep=(.)', first_line):  # for Excel
        file, separators = file._replace(start=2), note[1]
    if form.column_names is not None and len(form.column_names) == 1:
        separators = separators[0]  # one that is absent from the file would always fit
    candidates = [file._replace(separator=one) for one in form.separator or separators]
    file = max(candidates, key=lambda one: _fit(one.sample(), asked, form.column_names))

    sample = file.sample()
    fix = ", or give separator= if the separator is not a comma, semicolon, tab or vertical bar"
    header, below = asked.header(path, [row.cells for row in sample], form.column_names, fix)
    last = sample[-1]  # a row that is too wide ends the sample
    _limits.check(
        f"{path}, line {last.line}", len(last.cells), _limits.COLUMNS, "cells", "check that each row is on its own line"
    )
    padded = not asked.texts
    if below:
        top = sample[below - 1]
        _, *names = file.split(top.lines[0])
        padded |= bool(names) and all(name.startswith(" ") for name in names)
        file = file._replace(start=top.line + len(top.lines))
    file = file._replace(padded=padded or _is_padded(file, header, asked))
    body = file.sample()
    if not body:
        raise ValueError(f"{path}: there are no rows below the header. Give a table with at least one row of data.")
    if below and _has_row_names(body, len(header)):
        header = ["", *header]
    return file, header


def _is_padded(file: TextFile, header: Sequence[str], asked: Asked) -> bool:
    """Whether a space follows every separator in the first rows, also before a column that is no text."""
    texts = {*map(_cells.folded, asked.texts)}
    if texts.issuperset(map(_cells.folded, header[1:])):
        return False
    cells = [cell for row in file.sample() for cell in row.cells[1:]]
    return bool(cells) and all(cell.startswith(" ") for cell in cells)


def _fit(sample: Sequence[Row], asked: Asked, columns: Sequence[str] | None) -> tuple[float, ...]:
    """How well the first rows fit the request; the best separator has the largest result."""
    rows = [row.cells for row in sample] or [[]]
    mostly_split = 2 * sum(len(row) > 1 for row in rows) > len(rows)
    if columns is not None:
        return sum(len(row) == len(columns) for row in rows) / len(rows), mostly_split
    header, *body = rows[asked.best_row(rows) :]
    is_table = len(header) > 1 and mostly_split and 2 * sum(len(row) >= len(header) for row in body) > len(body)
    return asked.count(header), is_table


def _has_row_names(body: Sequence[Row], width: int) -> bool:
    """Whether each row starts with a number or a quoted name for which the header has no cell, as R writes it."""
    if any(len(row.cells) != width + 1 for row in body) or not any(row.cells[-1] for row in body):
        return False
    if len({row.cells[0] for row in body}) < len(body):
        return False
    return all(row.cells[0].strip().isdigit() or row.lines[0].startswith('"') for row in body)


def _named_width(header: Sequence[str]) -> int:
    """The number of columns up to the last that has a name."""
    return max(i for i, name in enumerate(header, 1) if name)


def _number_columns(sample: Sequence[Row], places: Mapping[int, str], asked: Asked) -> dict[int, list[str]]:
    """The first cells of each column that starts with numbers, by its place."""
    numbers, words, missing = {}, {*asked.words}, {*asked.missing}
    for i, name in places.items():
        written = dict.fromkeys(row.cells[i].strip() for row in sample if i < len(row.cells))
        cells = [cell for cell in written if cell not in missing]
        if cells and name not in words and all(map(_cells.is_number, cells)):
            numbers[i] = cells
    return numbers


def _is_regular(file: TextFile, width: int) -> bool:
    """Whether every line is a row of `width` cells, with quotation marks only around whole cells."""
    if file.separator not in _SEPARATORS or not file.quoted or width == 1:
        return False
    ends = re.escape(file.separator) + r"\r\n"
    enclosed = re.compile(rf'"(?<![^{ends}]")[^"\r\n\0]*+(?:""[^"\r\n\0]*+)*+"(?![^{ends}])')
    content = bytes({*range(256)} - {*f'{file.separator}"\r\n\0'.encode()})
    row = file.separator.encode() * (width - 1) + b"\n"
    with _encodings.opened(file.path, file.encoding) as text:
        above = "".join(text.readline() for _ in range(file.start - 1))
        if '"' in enclosed.sub("", above) or "\r" in above.replace("\r\n", ""):
            return False
        while block := text.read(_limits.BLOCK):
            rest = text.readline(_limits.CHARACTERS)
            block = block + rest if rest.endswith("\n") else (block + rest).rstrip("\r\n") + "\n"
            if len(block) > _limits.CHARACTERS:
                return False
            block = block.replace("\r\n", "\n") if "\r" in block else block
            block = enclosed.sub("", block) if '"' in block else block
            signs = block.encode().translate(None, content)
            if signs != row * (len(signs) // width):
                return False
    return True


def _parser_of_file(file: TextFile, width: int, places: Collection[int], missing: Sequence[str]) -> Parse:
    """Lets pandas read a regular file."""
    how = {"sep": file.separator, "encoding": file.encoding, "skiprows": file.start - 1, "skipinitialspace": True}

    def parse(numbers: Collection[int], decimal: str) -> Any:
        with _files.opened(file.path) as raw:
            source = file.path if isinstance(raw, io.BufferedReader) else raw  # pandas reads a path in parallel
            frame = _frame(source, range(width), numbers, missing, decimal=decimal, **how)
        frame = frame.set_axis(range(file.start, file.start + len(frame)))
        empty = frame[_cells.empty_rows(frame[list(places)])]
        if len(empty):
            frame = frame.drop(empty.index[(empty.isna() | empty.astype(object).isin(missing)).all(axis=1)])
        return frame[list(places)]

    return parse


def _parser_of_copy(file: TextFile, header: Sequence[str], places: Mapping[int, str], asked: Asked) -> Parse:
    """Checks every row, and lets pandas read a copy of the columns at `places`."""
    lines, stray = array.array("q"), []
    missing, only_missing = set() if asked.texts else {*asked.missing}, []
    least, most = _named_width(header), len(header)
    copy = io.TextIOWrapper(io.BytesIO(), "utf-8", newline="")
    writer = csv.writer(copy, quoting=csv.QUOTE_ALL)
    for row in file.rows():
        _check_row(file, row, least, most)
        filled = row.cells + [""] * (most - len(row.cells))
        cells = [filled[i] for i in places]
        if "\0" in "".join(cells):
            cells = _without_nul(file, row, cells)
        if row.stray and any(places.get(i) in asked.texts for i in row.stray):
            stray.append(row.line)
        writer.writerow(cells)
        lines.append(row.line)
        only_missing.append(missing.issuperset(row.cells))
    if stray:
        messages.warn(
            messages.DoubtfulData,
            f"{file.path}, line {stray[0]}: a text continues after its closing quotation mark, so it is read with all "
            f"its quotation marks ({len(stray)} such rows)",
            'Inside a quoted cell, write each quotation mark twice, as ""',
        )
    content = copy.detach().getvalue()

    def parse(numbers: Collection[int], decimal: str) -> Any:
        frame = _frame(io.BytesIO(content), places, numbers, asked.missing, decimal=decimal).set_axis(np.asarray(lines))
        return frame[~(_cells.empty_rows(frame) & only_missing)]

    return parse


def _check_row(file: TextFile, row: Row, least: int, most: int) -> None:
    """Raises a `ValueError` for an open quotation, and for more or fewer cells than the header has."""
    if row.is_broken:
        limit = f"{_limits.CHARACTERS:,} characters and {_limits.LINES:,} lines"
        cause = f"a quotation is not closed at the end of a cell (the limit for one row is {limit})"
        raise ValueError(f"{file.path}, line {row.line}: {cause}; {_quoting.FIX}.")
    if not least <= len(row.cells) <= _limits.COLUMNS or any(map(str.strip, row.cells[most:])):
        where = f"{file.path}, line {row.line}"
        _limits.check(where, len(row.cells), _limits.COLUMNS, "cells", "check that each row is on its own line")
        fix = "Put quotation marks around values that contain the separator, or delete the line"
        if len(row.cells) < least:
            fix = "Add the missing cells, or delete the line"
        has_header = file.start > 1
        if not has_header:
            fix = "Give all rows the same number of cells, and column_names=, if you use it, one name for each"
        if file.quoted and '"' in row.lines[0]:
            fix += f". If the quotation marks are the cause, {_quoting.FIX}"
        if _is_cut_by_return(file, row):
            fix = (
                "A lone carriage return (\\r, ^M) cuts this row in two, so remove that character or put its "
                "cell in quotation marks"
            )
        start = row.lines[0].strip()[:30].replace("\t", " ")
        expected = f"the header has {least}" if has_header else f"another row or column_names= has {least}"
        raise ValueError(
            f"{where}: it has {len(row.cells)} cells, but {expected} (the row starts with {start!r}). {fix}."
        )


def _is_cut_by_return(file: TextFile, row: Row) -> bool:
    """Whether a row starts or ends at a lone carriage return, in a file whose other lines end with a line feed."""
    lines = itertools.islice(file._replace(start=1).lines(), row.line + len(row.lines))
    ends = "".join(line[-1] for _, line in lines)
    follows_return = ends[: row.line - 1].endswith("\r")
    return "\n" in (ends[0], ends[-1]) and (follows_return or row.lines[-1].endswith("\r"))


def _without_nul(file: TextFile, row: Row, cells: list[str]) -> list[str]:
    """Removes the NULs with which exports fill cells to a fixed width; pandas would cut a cell at any other."""
    cells = [cell.rstrip("\0") for cell in cells]
    if "\0" in "".join(cells):
        raise ValueError(
            f"{file.path}, line {row.line}: it has NUL bytes, which cannot be part of a text; remove these bytes from "
            "the file."
        )
    return cells


def _frame(source: Any, places: Collection[int], numbers: Collection[int], missing: Sequence[str], **how: Any) -> Any:
    """Reads the columns in `numbers` as such, the others as text."""
    pandas = _machine.optional("pandas", "tables")
    text: Any = object  # Python's own strings are slower, and need no extra
    with contextlib.suppress(ValueError):
        text = pandas.ArrowDtype(_machine.optional("pyarrow", "tables").large_string())
    how |= {"header": None, "names": range(len(places)), "index_col": False, "compression": None}
    how["dtype"] = {i: text for i, place in enumerate(places) if place not in numbers}
    how["na_values"] = {i: list(missing) for i, place in enumerate(places) if place in numbers}
    with warnings.catch_warnings():
        warnings.simplefilter("ignore", pandas.errors.DtypeWarning)
        return pandas.read_csv(source, keep_default_na=False, **how).set_axis(list(places), axis=1)
