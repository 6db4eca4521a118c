"""Splits the lines of CSV and TSV files into cells, and finds out whether quotation marks enclose cells.

Spreadsheets and pandas enclose cells, as in RFC 4180. In GLUE's files a quotation mark is a character like any other.
Python's `csv` does not tell which marks were out of place, and its limit on cells is a setting of the whole process.
"""

import itertools
import re
from collections.abc import Iterable, Iterator, Sequence
from pathlib import Path
from typing import NamedTuple

from jfed.data._tables import _cells, _encodings, _limits, _lines

FIX = "add the missing quotation mark, or give quoted=False if quotation marks are ordinary characters in this file"

_INSIDE = r'[^"]*+(?:""[^"]*+)*+'  # what two quotation marks enclose


class Row(NamedTuple):
    """A row of a text file, which may span several lines."""

    line: int  # its first, from 1
    lines: list[str]  # as they are written
    cells: list[str]
    stray: Sequence[int] = ()  # the places of cells that go on behind their closing mark, and are kept as written
    has_bare_mark: bool = False  # in a cell that is not enclosed, or has spaces around its marks
    is_broken: bool = False  # a quotation runs over the end of a line, and is not closed at the end of a cell


class TextFile(NamedTuple):
    """A file, and one way to read it."""

    path: Path
    encoding: str
    separator: str
    quoted: bool = True
    start: int = 1  # the first line that is read
    padded: bool = False  # whether spaces before a cell are only layout

    def lines(self) -> Iterator[tuple[int, str]]:
        """Yields the lines with their numbers."""
        with _encodings.opened(self.path, self.encoding) as file:
            yield from itertools.islice(_lines.numbered(self.path, file), self.start - 1, None)

    def rows(self) -> Iterator[Row]:
        """Yields the rows that are not empty."""
        sign = re.escape(self.separator)
        cell = rf'(?: *+("{_INSIDE}")|(?! *+"))([^{sign}]*+)'
        cells = re.compile(rf"{sign}{'++' if self.separator == ' ' else ''}{cell}")
        closed = rf'(?: *+"{_INSIDE}"|(?! *+"))[^{sign}]*+{sign}'
        ends_open = re.compile(rf'(?:{closed})*+ *+"{_INSIDE}')
        lines = self.lines()
        empty_rows = empty_size = 0
        for number, line in lines:
            if not self.quoted or '"' not in line:
                row = Row(number, [line], self.split(line))
            elif not ends_open.fullmatch(line):
                row = self._unquoted(number, [line], cells)
            elif rest := _rest_of_row(lines, ends_open):
                row = self._unquoted(number, [line, *rest], cells)
            else:
                row = Row(number, [line], self.split(line), is_broken=True)
            if any(map(str.strip, row.cells)):
                yield row
                continue
            empty_rows += 1
            empty_size += sum(map(len, row.lines))
            if empty_rows > _limits.DOCUMENT.rows or empty_size > _limits.DOCUMENT.size:
                _limits.check_unpacked(self.path, _limits.DOCUMENT, empty_size, empty_rows, "delete its empty rows")

    def sample(self) -> list[Row]:
        """Returns the first rows; fewer if they are very long."""
        rows, cells, characters = [], 0, 0
        for row in itertools.islice(self.rows(), _cells.TOP):
            rows.append(row)
            cells += len(row.cells)
            characters += sum(map(len, row.lines))
            if cells > _limits.COLUMNS or characters > _limits.CHARACTERS // 8:
                break
        return rows

    def split(self, line: str) -> list[str]:
        """Splits a line at every separator."""
        cells = line.rstrip("\r\n").split(self.separator, _limits.COLUMNS)
        if self.separator == " ":
            return [cell for cell in cells if cell]
        return [cell.lstrip(" ") for cell in cells] if self.padded and " " in line else cells

    def _unquoted(self, number: int, lines: list[str], pattern: re.Pattern[str]) -> Row:
        text = self.separator + "".join(lines).rstrip("\r\n")
        cells, stray, has_bare_mark = [], [], False
        for i, match in enumerate(itertools.islice(pattern.finditer(text), _limits.COLUMNS + 1)):
            enclosed, rest = match.groups()
            if not enclosed:
                cells.append(rest.lstrip(" ") if self.padded else rest)
                has_bare_mark |= '"' in rest
            elif rest.strip():
                cells.append(enclosed + rest)
                stray.append(i)
            else:
                cells.append(enclosed[1:-1].replace('""', '"'))
                has_bare_mark |= not self.padded and match[0] != self.separator + enclosed
        is_broken = any("\n" in cells[i] or "\r" in cells[i] for i in stray)
        return Row(number, lines, cells, stray, has_bare_mark, is_broken)


def _rest_of_row(lines: Iterator[tuple[int, str]], ends_open: re.Pattern[str]) -> list[str]:
    """Takes lines until an open quotation is closed; returns none if that does not happen within the limit."""
    rest, characters = [], 0
    for _, line in lines:
        rest.append(line)
        characters += len(line)
        if characters > _limits.CHARACTERS or len(rest) >= _limits.LINES:
            break
        if '"' in line and not ends_open.fullmatch('"' + line):
            return rest
    return []


def is_quoted(file: TextFile, width: int) -> bool:
    """Whether quotation marks enclose cells, judged by all rows of a table of `width` columns."""
    plain = file._replace(quoted=False)
    if not any('"' in line for _, line in file.lines()):
        return True
    if not _all_fit(plain.sample(), width):
        return True
    has_tabs = file.separator == "\t"
    columns = zip(*(row.cells for row in plain.sample()), strict=False)
    has_enclosed_column = any(all(re.fullmatch(f'"{_INSIDE}"', cell) for cell in column) for column in columns)
    doubtful = None
    for row in file.rows():
        misfits = row.is_broken or row.stray or row.has_bare_mark or len(row.cells) < width
        if has_tabs and misfits and not has_enclosed_column:
            return not _all_fit(plain.rows(), width)
        if row.is_broken:
            return True  # reading it names the line
        if len(row.lines) > 1 and width > 1:
            doubtful = doubtful or row
    if doubtful is None or not _all_fit(plain.rows(), width):
        return True
    if has_tabs or _joins_rows(file, doubtful):
        raise ValueError(
            f"{file.path}, line {doubtful.line}: quotation marks join {len(doubtful.lines)} lines, each of which "
            "may also be a row. Give quoted=False if each line is a row, or quoted=True if the lines form one "
            "row."
        )
    return True


def _all_fit(rows: Iterable[Row], width: int) -> bool:
    return all(len(row.cells) >= width and not any(row.cells[width:]) for row in rows)


def _joins_rows(file: TextFile, row: Row) -> bool:
    """Whether all lines of a row have, in the same column, a number or a word that other rows have there."""
    known = {(i, cell) for other in [row, *file.sample()] for i, cell in enumerate(other.cells) if cell}
    columns = zip(*(file.split(line) for line in row.lines if line.strip()), strict=False)
    return any(all((i, cell) in known or _cells.is_number(cell) for cell in cells) for i, cells in enumerate(columns))
