"""Finds the two ends of each edge in a table, which may have comments, spaces as separators, and no header."""

import contextlib
import itertools
import os
import re
import tempfile
from collections.abc import Iterator, Sequence
from pathlib import Path
from typing import Any

from jfed import messages
from jfed._storage import _files
from jfed.data._tables import _cells, _encodings, _frames, _limits, _lines, _names, _records
from jfed.graphs.readers import _common, _ids

ENDS = ("source", "target")
_USUAL = (
    ENDS,
    ("src", "dst"),
    ("src", "dest"),
    ("source", "destination"),
    ("from", "to"),
    ("u", "v"),
    ("head", "tail"),
    ("citing", "cited"),
    ("start", "end"),  # last, since they may be the times of an edge
)
_BINARY = (b"PAR1", b"PK\3\4", b"\xd0\xcf\x11\xe0", b"\xff\xff\xff\xff", b"ARRO")
_SPREADSHEET_ERROR = r"#(N/A|NV|[A-Z/0]+[!?]|#*[,;])"  # such as #REF!, whose row is a damaged edge and no comment
_AT_SPACES = _lines.Splitting(r'\s+|"(?=\S)')
_FIX = "name the two columns of node ids with ends="


def read(table: Any, given: Sequence[str], ids: set[str], form: _cells.Format) -> _cells.Cells:
    """Reads the columns `ENDS`; `given` has their names in the table, if any, and `ids` are the nodes' plain ids."""
    headers: list[list[str]] = []

    class Asked(_cells.Asked):
        """Chooses the columns once the table's first rows are known."""

        def header(self, where: Any, rows: Any, columns: Any, fix: str = "") -> tuple[list[Any], int]:
            return _header(where, [[_names.word(cell) for cell in row] for row in rows], given, ids)

        def places(self, where: Any, header: Sequence[Any]) -> dict[int, str]:
            headers.append([re.sub(r"^(Unnamed: \d+|__index_level_\d+__)$", "", _names.word(cell)) for cell in header])
            return dict(zip(_places(where, headers[-1], given), ENDS, strict=True))

    with _as_table(table, ids, form) as (source, form):
        cells = _frames.read(source, Asked("read_tables", [], ENDS, [""], others=True), form)
    if source is not table:
        cells = cells._replace(where=table)
    _common.check_edges(cells.where, len(cells.frame))
    header = headers[0]
    first, second = (header[i] for i in _places(cells.where, header, given))
    unused = {*header} - {first, second, ""}
    if not given:
        others = [name for name in header if name in unused and _cells.folded(name) not in _USUAL[-1]]
        if places := _named_places(others, ()):
            found = f"{cells.where}: the columns {[others[i] for i in places]} may be the two ends of the edges"
            raise ValueError(f"{found}, as may the columns {[first, second]}; {_FIX}.")
        has_header = first != "column 1"
        if unused and not has_header:
            _refuse_row_numbers(cells)
        remark = "" if has_header else ". The file has no header, so the first row is read as an edge"
        if not has_header and cells.separator == "," and [*map(_names.word, cells.frame.iloc[0])] == ["0", "1"]:
            remark += " (if its first row 0,1 is a header that pandas wrote, give ends=['0', '1'])"
        messages.note(
            f"{cells.where}: the two ends of each edge are read from the columns {first!r} and {second!r}{remark}."
        )
    _common.note_unused(cells.where, unused)
    return cells


def _named_places(row: list[str], given: Sequence[str]) -> list[int]:
    """The places of the given names in a row, or else of a usual pair such as FromNodeId and ToNodeId, or none."""
    names = [_cells.folded(cell) for cell in row]
    if not given:
        names = [re.sub(r"[\W_]|node|id$", "", name) for name in names]
    for pair in [[*map(_cells.folded, given)]] if given else _USUAL:
        if all(names.count(name) == 1 for name in pair):
            return sorted(map(names.index, pair))
    return []


def _places(where: Any, header: list[str], given: Sequence[str]) -> list[int]:
    if places := _named_places(header, given):
        return places
    named = [i for i, name in enumerate(header) if name]
    if len(named) < 2:
        raise ValueError(
            f"{where}: the two ends of each edge need two columns, but the table has only the named columns "
            f"{[header[i] for i in named]!r:.200}. Give a table with the ids of two nodes in each row, or its "
            "separator as separator=."
        )
    if given:
        raise ValueError(
            f"{where}: ends={list(given)} does not match two columns of the table. Give two of the columns "
            f"{header!r:.200} as ends=."
        )
    if len(named) > 2 and header[named[0]] != "column 1":
        raise ValueError(
            f"{where}: the two ends of the edges were not found among the columns {header!r:.200}; {_FIX}."
        )
    return named[:2]


def _header(where: Any, rows: list[list[str]], given: Sequence[str], ids: set[str]) -> tuple[list[str], int]:
    """The names of the columns, and the place of the first edge. A row that may be an edge is no guessed header."""
    for i, row in enumerate(rows):
        has_node = any(_ids.plain(cell) in ids for cell in row if cell)
        if _named_places(row, given) and (given or not has_node):
            return row, i + 1
        if has_node and sum(map(bool, row)) > 1:
            break
    top = next((i for i, row in enumerate(rows) if any(row)), None)
    if top is None:
        raise ValueError(f"{where}: it has no edges. Give a table with the ids of two nodes in each row.")
    row = rows[top]
    filled = [cell for cell in row if cell]
    if row[:3] == ["", "0", "1"] and all(below and below[0] for below in rows[top + 1 :]):  # pandas' default names
        return row, top + 1
    if any(_ids.plain(cell) in ids or _cells.is_number(cell) for cell in filled):
        is_used = [any(column) for column in itertools.zip_longest(*rows)]
        numbers = itertools.count(1)
        return [f"column {next(numbers)}" if used else "" for used in is_used], top
    if not all(map(_cells.is_number, ids)):
        fix = (
            f"If that row is the header, {_FIX}. Otherwise add its nodes to the table of nodes, or use a "
            "separator that occurs in no id"
        )
        raise ValueError(f"{where}: its first row {filled!r:.200} names no known node. {fix}.")
    return row, top + 1


def _refuse_row_numbers(cells: _cells.Cells) -> None:
    start = [*map(_names.word, cells.frame["source"].iloc[: _cells.TOP])]
    counted = [*map(str, range(len(start) + 1))]
    if len(start) > 2 and start in (counted[:-1], counted[1:]):
        raise ValueError(
            f"{cells.where}: its first column seems to number the rows instead of naming nodes; {_FIX}, such as "
            "ends=['column 2', 'column 3']."
        )


@contextlib.contextmanager
def _as_table(table: Any, ids: set[str], form: _cells.Format) -> Iterator[tuple[Any, _cells.Format]]:
    """Yields a table as it is, or a copy with blank lines for comments and tabs for the spaces between cells."""
    if not _is_text(table):
        yield table, form
        return
    path = _files.located(table)
    _limits.check_text_file(path, _limits.TABLE)
    encoding = _encodings.detect(path, form.encoding)
    initials = {word[:1] for word in ids}
    marks = "|".join(rf"{mark}(\s|$)" if mark in initials else mark for mark in "#%")  # hashtags may be ids
    is_comment = re.compile(f"(?!{_SPREADSHEET_ERROR})({marks})").match
    with _encodings.opened(path, encoding) as text:
        start = text.read(_limits.BLOCK)
    if start.startswith("%%MatrixMarket"):
        raise ValueError(
            f"{path}: this is a Matrix Market file, not a table of edges. Read it with scipy.io.mmread(path), and pass "
            "the result as the edges of graphs.from_arrays."
        )
    lines = [line for line in start.splitlines() if line.strip()]
    rows = [_without_dict(line) for line in lines if not is_comment(line)]
    if not any(sign in row for sign in form.separator or "" for row in rows):  # it may be that of the nodes alone
        form = form._replace(separator=_separator(rows[: _cells.TOP], ids))
    is_spaced = form.separator == " "
    if _records.is_json(path, start) or not is_spaced and len(rows) == len(lines):
        yield table, form
        return
    with tempfile.TemporaryDirectory() as folder:
        copy = Path(folder, "edges.txt")
        with _encodings.opened(path, encoding) as text, open(copy, "w", encoding="utf-8", newline="") as file:
            for _, line in _lines.numbered(path, text, _AT_SPACES if is_spaced else None):
                if is_comment(line):
                    file.write("\n")
                else:
                    file.write(_with_tabs(line) if is_spaced else line)
        try:
            yield copy, form._replace(encoding=None, separator="\t" if is_spaced else form.separator)
        except ValueError as error:
            raise ValueError(str(error).replace(str(copy), str(path))) from error


def _separator(rows: list[str], ids: set[str]) -> str | None:
    """The separator that gives the most known ids; None leaves the choice to the reader of tables."""
    known = {
        sign: sum(_ids.plain(cell.strip(' "')) in ids for row in rows for cell in row.split(sign)) for sign in "\t,;| "
    }
    best = max(known, key=known.__getitem__)
    return best if known[best] else None


def _is_text(table: Any) -> bool:
    if not isinstance(table, str | os.PathLike) or not _files.located(table).is_file():
        return False
    return _files.part(_files.located(table), 0, 4) not in _BINARY


def _without_dict(line: str) -> str:
    """Empties the attributes that networkx writes behind an edge, whose spaces and commas separate no cells."""
    edge, brace, _ = line.partition(" {")
    return edge + " {}" if brace else line


def _with_tabs(line: str) -> str:
    line = _without_dict(line)
    return "\t".join(re.findall(r'"[^"]*"|\S+', line) if '"' in line else line.split()) + "\n"
