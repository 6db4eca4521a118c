"""Reads a sheet of an Excel workbook, and names the cells whose value the file does not hold."""

import contextlib
import re
import zipfile
import zlib
from collections.abc import Iterator, Mapping
from pathlib import Path
from typing import Any
from xml.etree import ElementTree

import numpy as np

from jfed._host import _machine
from jfed._storage import _files
from jfed.data._tables import _cells, _limits
from jfed.data._tables._cells import Asked, Cells, Format

_ROWS = 2**20  # Excel's own limit
_ERRORS = ("#NULL!", "#DIV/0!", "#VALUE!", "#REF!", "#NAME?", "#NUM!", "#N/A", "#SPILL!", "#CALC!")
_DAMAGE = (OSError, EOFError, RuntimeError, zipfile.BadZipFile, zlib.error, ElementTree.ParseError, *_files.MISFIT)
_CONTROL = re.compile(r"_x(00[01][0-9A-F])_")  # how Excel stores a carriage return and other control characters
_AS_CSV = "save only the sheet that you need as a .csv file"


def read(path: Path, asked: Asked, form: Format) -> Cells:
    """Reads the columns that are asked for."""
    openpyxl = _machine.optional("openpyxl", "tables")
    size = tags = 0
    for block in _unpacked(path):
        size += len(block)
        tags += block.count(b"<")
        _limits.check_unpacked(path, _limits.DOCUMENT, size, tags, _AS_CSV, "XML tags")
    with open(path, "rb") as file:
        with _undamaged(path):
            book = openpyxl.load_workbook(file, read_only=True, data_only=True, keep_links=False)
        titles = [sheet.title for sheet in book.worksheets]
        fix = f". The workbook has the sheets {', '.join(map(repr, titles))}, so choose the right one with sheet="
        title = titles[int(form.sheet)] if form.sheet in range(-len(titles), len(titles)) else form.sheet
        if title not in titles:
            numbering = "" if isinstance(title, str) else " (sheet numbers count from 0)"
            raise ValueError(f"{path}: there is no sheet {title!r}{numbering}{fix}.")
        lines, rows = _filled_rows(path, book[title])
        filled = {i for row in rows for i in row}
        width = max(filled, default=-1) + 1
        sample = [[row.get(i, "") for i in range(max(row) + 1)] for row in rows[: _cells.TOP]]
        header, below = asked.header(path, sample, form.column_names, fix)
        if form.column_names is not None and len(header) < width:
            raise ValueError(
                f"{path}: it has {width} columns, but column_names= has only {len(header)} names. Give a name for "
                "every column."
            )
        places = asked.places(path, header + [""] * (width - len(header)))
        places = {i: name for i, name in places.items() if name or i in filled}
        lines, rows = lines[below:], rows[below:]
        _limits.check(path, len(rows) * len(places), _limits.OBJECTS, "cells", _AS_CSV)
        columns = [[row.get(i, "") for row in rows] for i in places]
        cells = Cells(path, _cells.named(path, _cells.frame_of(columns, lines), places))
        needed = {i: name for i, name in places.items() if name and name not in asked.optional}
        _check_errors(cells, needed, asked)
        _check_missing(cells, needed, book[title])
    texts = {name: np.array([*map(_text, cells.frame[name])], object) for name in asked.texts}
    return cells._replace(frame=cells.frame.assign(**texts))


@contextlib.contextmanager
def _undamaged(path: Path) -> Iterator[None]:
    try:
        yield
    except _DAMAGE as error:
        raise ValueError(
            f"{path}: this is a ZIP archive or a damaged Excel workbook. Unpack it if it is an archive, or else save "
            "it as .xlsx or .csv again."
        ) from error


def _unpacked(path: Path) -> Iterator[bytes]:
    with _undamaged(path), zipfile.ZipFile(path) as archive:
        for member in archive.infolist():
            with archive.open(member) as file:
                while block := file.read(_limits.BLOCK):
                    yield block


def _values(path: Path, sheet: Any) -> Iterator[tuple[Any, ...]]:
    sheet.reset_dimensions()  # some programs note a wrong size
    with _undamaged(path):
        yield from sheet.values


def _filled_rows(path: Path, sheet: Any) -> tuple[list[int], list[dict[int, Any]]]:
    """Returns the numbers of the rows that are not empty, and their values by place."""
    lines, rows, count = [], [], 0
    for line, values in enumerate(_values(path, sheet), 1):
        count += len(values)
        _limits.check(path, line, _ROWS, "rows", _AS_CSV)
        _limits.check(path, count, _limits.OBJECTS, "cells", _AS_CSV)
        if row := {i: value for i, value in enumerate(values) if value is not None and value != ""}:
            lines.append(line)
            rows.append(row)
    return lines, rows


def _text(cell: Any) -> Any:
    if cell in _ERRORS:
        return ""
    return _CONTROL.sub(lambda match: chr(int(match[1], 16)), cell) if isinstance(cell, str) else cell


def _check_errors(cells: Cells, places: Mapping[int, str], asked: Asked) -> None:
    errors = [error for error in _ERRORS if error not in asked.missing]
    for name in places.values():
        fix = "delete its row" if asked.texts or name in asked.names else "add this error value to missing="
        for row in np.flatnonzero(cells.frame[name].isin(errors)):
            cause = f"since Excel shows {cells.frame[name].iloc[row]} there. Correct the cell, or {fix}"
            raise ValueError(f"{cells.place(int(row))}: {name!r} is missing, {cause}.")


def _check_missing(cells: Cells, places: Mapping[int, str], sheet: Any) -> None:
    """Raises a `ValueError` for a cell that is empty in the file, though people see a value in it."""
    missing = {i: cells.frame.index[_cells.is_empty(cells.frame[name])] for i, name in places.items()}
    missing = {i: lines for i, lines in missing.items() if len(lines)}
    if not missing:
        return
    for (left, top, right, bottom), is_merged in _hidden_ranges(sheet):
        for i in (i for i in missing if left <= i + 1 <= right):
            first = top + 1 if is_merged and i + 1 == left else top  # the corner holds the value of merged cells
            for line in missing[i][missing[i].slice_indexer(first, bottom)]:
                cause = (
                    "since the cell has a formula without its value. Open the file in Excel and save it, so that "
                    "the value is stored"
                )
                if is_merged:
                    cause = "since cells are merged. Unmerge the cells, and write the value in each row"
                raise ValueError(f"{cells.where}, line {line}: {places[i]!r} is missing, {cause}.")


def _hidden_ranges(sheet: Any) -> Iterator[tuple[tuple[int, int, int, int], bool]]:
    """Yields the bounds of merged cells, with True, and of formulas that were never calculated, with False."""
    bounds = _machine.optional("openpyxl.utils", "tables").range_boundaries
    # openpyxl's public way to merged ranges makes an object for each of their cells, of which there may be billions.
    with sheet._get_source() as source:
        for _, element in ElementTree.iterparse(source):
            tag = element.tag.rpartition("}")[2]
            if tag == "mergeCell":
                yield bounds(element.get("ref")), True
            elif tag == "c" and element.get("t", "n") == "n" and element.get("r"):  # one that gives "" has type "str"
                if element.find("{*}f") is not None and not element.findtext("{*}v"):
                    yield bounds(element.get("r")), False
            elif tag == "row":
                element.clear()
