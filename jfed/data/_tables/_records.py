"""Finds the rows in JSON, in JSON Lines, and in Python's lists and dicts.

| shape | pandas' `orient` |
|---|---|
| `[{column: cell}]`, or one such object a line | records |
| `{column: {row: cell}}`, `{column: [cell]}` | columns |
| `{row: {column: cell}}` | index |
| `{"columns": [column], "data": [[cell]]}` | split |
| `[[cell]]` | values |
| any of these under a key | table |
"""

import itertools
import json
import re
from collections.abc import Mapping, Sequence
from pathlib import Path
from typing import Any

from jfed._base import _validate
from jfed.data._tables import _cells, _encodings, _limits, _lines
from jfed.data._tables._cells import Asked, Cells, Format
from jfed.data._texts import _messages

_LINES = {".jsonl", ".ndjson"}
_NO_SPACE = re.compile(r"[^\s\ufeff]")  # files that were joined keep their byte-order marks
_KEYS = 4  # levels of keys under which rows are looked for


def is_json(path: Path, start: str) -> bool:
    """Whether a file is JSON, by its last known suffix or else by its first characters."""
    known = [suffix for suffix in map(str.lower, path.suffixes) if suffix in {".json", ".csv", ".tsv", *_LINES}]
    if not re.match(r"\s*[\[{]", start) and re.match(r"[^\n<{]*[,;\t|]", start):  # a table under another name
        return False
    return known[-1] not in (".csv", ".tsv") if known else bool(re.match(r'[\s\[]*\{\s*"', start))


def read_file(path: Path, encoding: str, asked: Asked, form: Format) -> Cells:
    """Reads a file with one JSON value, or with one for each row."""
    values, lines = _parse(path, encoding)
    if len(values) == 1:
        [value] = values
        if not (_has_lines(path) and isinstance(value, dict) and asked.count(value)):
            return read(path, value, asked, form)
    return _of_rows(path, values, lines, "line", asked, form)


def read(where: Any, value: Any, asked: Asked, form: Format) -> Cells:
    """Reads a list of rows, or an object that holds them."""
    if isinstance(value, Mapping) and isinstance(form.sheet, str):
        if form.sheet not in value:
            raise ValueError(
                f"{where}: there is no key sheet={form.sheet!r} in this object. Give one of the keys "
                f"{list(value)!r:.300} as sheet=."
            )
        value = value[form.sheet]
    if isinstance(value, Mapping):
        rows = _rows_in(where, value, asked, _KEYS) or _longest_list(value, asked)
    elif not isinstance(value, list) or (_messages.is_conversation(value) and not asked.count(value[0])):
        rows = [value]
    else:
        rows = value
    return _of_rows(where, rows, range(1, len(rows) + 1), "row", asked, form)


def _has_lines(path: Path) -> bool:
    return bool(_LINES & {*map(str.lower, path.suffixes)})


def _parse(path: Path, encoding: str) -> tuple[list[Any], list[int]]:
    """Returns the values in a file, and the line in which each starts."""
    _limits.check_text_file(path, _limits.TEXTS)  # also of a table, since its cells become Python objects
    with _encodings.opened(path, encoding) as file:
        text = file.read()
    if _has_lines(path) and text.find("\n", 0, -1) >= 0:  # a single line may be a whole table
        _lines.check(path, text)
    objects = text.count("{") + text.count("[")
    _limits.check_unpacked(path, _limits.TEXTS, len(text), objects, _limits.UNPACK, "lists and objects")
    _limits.check_unpacked(path, _limits.JSON_VALUES, len(text), text.count(","), _limits.UNPACK, "commas")
    decoder = json.JSONDecoder()
    values, lines = [], []
    line, start, end = 1, 0, 0
    while found := _NO_SPACE.search(text, end):
        line += text.count("\n", start, found.start())
        start = found.start()
        try:
            value, end = decoder.raw_decode(text, start)
        except json.JSONDecodeError as error:
            raise _syntax_error(path, error, line) from error
        except RecursionError as error:
            raise ValueError(f"{path}, line {line}: it {_messages.TOO_DEEP}.") from error
        except ValueError as error:
            raise ValueError(
                f"{path}, line {line}: a number has too many digits to be read. Put it in double quotes, as a string."
            ) from error
        values.append(value)
        lines.append(line)
        if len(values) % _limits.BLOCK == 0:  # they may all stand in one line
            _limits.check_unpacked(path, _limits.TEXTS, end, len(values), _limits.UNPACK)
    return values, lines


def _syntax_error(path: Path, error: json.JSONDecodeError, first_line: int) -> ValueError:
    near = error.doc[max(error.pos - 10, 0) : error.pos + 20]
    cause = f"{error.msg}, near {near!r}"
    if error.lineno != first_line:
        cause += f", in the value that starts in line {first_line}"
    fix = (
        "remove comments, code fences and trailing commas, and use double quotes. If the file is cut "
        "short, download it again"
    )
    return ValueError(f"{path}, line {error.lineno}: this is not JSON ({cause}); {fix}.")


def _rows_in(where: Any, value: Any, asked: Asked, depth: int) -> list[Any]:
    """The rows in a value that have a column which is asked for; none if there are no such rows."""
    if isinstance(value, list):
        return value if asked.count(_keys(value)) else []
    if not isinstance(value, Mapping) or not depth:
        return []
    if isinstance(value.get("data"), list):
        if isinstance(value.get("columns"), list) and all(isinstance(row, list) for row in value["data"]):
            return _with_names(where, value["columns"], value["data"], asked)
        if isinstance(value.get("schema"), Mapping) and value["schema"].get("primaryKey") == ["index"]:
            return [_without_index(row, asked) for row in value["data"]]
    if asked.count(value) and (rows := _of_columns(where, value, asked)):
        return rows
    lists = [key for key, one in value.items() if _lists_rows(one, asked)]
    if asked.count(value.keys() - lists) == len(asked.names):
        if lists and depth == _KEYS:
            raise ValueError(
                f"{where}: the whole object may be one row, but its key {lists[0]!r} contains a list of rows too. Give "
                f"sheet={lists[0]!r} to read that list, or put the object into a list to read it as one row."
            )
        return [value]
    found = {key: rows for key, one in value.items() if (rows := _rows_in(where, one, asked, depth - 1))}
    tables = {key: rows for key, rows in found.items() if rows[0] is not value[key]}
    if len(tables) > 1:
        raise ValueError(
            f"{where}: it has rows under each of the keys {list(tables)!r:.300}; give one as sheet=, such as "
            f"sheet={next(iter(tables))!r:.60}."
        )
    if tables:
        return next(iter(tables.values()))
    is_by_index = all(isinstance(one, Mapping) for one in value.values())
    return _rows_in(where, list(value.values()), asked, depth) if is_by_index else []


def _lists_rows(value: Any, asked: Asked) -> bool:
    return isinstance(value, list) and asked.count(_keys(value)) == len(asked.names)


def _longest_list(value: Mapping[Any, Any], asked: Asked) -> list[Any]:
    """What are probably the rows of an object that lacks the columns, so that the error lists those which it has."""
    lists = [one for one in value.values() if isinstance(one, list) and _keys(one)]
    lists = [one for one in lists if not _messages.is_conversation(one)]
    return max(lists, key=len) if lists and not asked.count(value) else [value]


def _without_index(row: Any, asked: Asked) -> Any:
    if not isinstance(row, Mapping) or "index" in asked.names:
        return row
    return {key: cell for key, cell in row.items() if key != "index"}


def _of_columns(where: Any, value: Mapping[Any, Any], asked: Asked) -> list[Any]:
    """The rows of an object whose entries are columns; none if they are the cells of one row."""
    keys = list(value)
    columns = {keys[i]: value[keys[i]] for i in asked.places(where, keys)}
    for column in columns.values():
        if not _cells.is_nested(column) or _messages.is_conversation(column) or _lists_rows(column, asked):
            return []
    columns = {key: one if isinstance(one, Mapping) else dict(enumerate(one)) for key, one in columns.items()}
    index = _keys(list(columns.values()))
    for key, column in columns.items():
        if len(column) < len(index) and key not in asked.optional:
            raise ValueError(
                f"{where}: the column {key!r} has {len(column)} of {len(index)} rows. Give all columns the same number "
                "of rows."
            )
    rows = [{key: column.get(i) for key, column in columns.items()} for i in index]
    return [dict.fromkeys(keys) | row for row in rows[:1]] + rows[1:]  # the first names the unread columns too


def _keys(rows: Sequence[Any]) -> list[Any]:
    """The keys of all rows, in the order in which they first occur."""
    return list(dict.fromkeys(itertools.chain.from_iterable(row for row in rows if isinstance(row, Mapping))))


def _with_names(where: Any, header: Sequence[Any], rows: Sequence[Any], asked: Asked) -> list[Any]:
    asked.places(where, header)  # refuses a name that occurs twice, of which a dict would keep one
    for number, row in enumerate(rows, 1):
        if len(row) != len(header):
            raise ValueError(
                f"{where}, row {number}: it has {len(row)} values, but there are {len(header)} columns. Give the row "
                "one value for each column."
            )
    return [dict(zip(map(str, header), row, strict=True)) for row in rows]


def _of_rows(where: Any, rows: list[Any], numbers: Sequence[int], unit: str, asked: Asked, form: Format) -> Cells:
    if not rows:
        what = "text" if asked.texts else "row"
        raise ValueError(f"{where}: there are no {what}s to read. Give data with at least one {what}.")
    if all(isinstance(row, list | tuple) and not _messages.is_conversation(row) for row in rows):
        header, below = asked.header(where, rows[:1], form.column_names)
        rows, numbers = _with_names(where, header, rows, asked)[below:], numbers[below:]
    elif form.column_names is not None:
        raise ValueError(
            f"{where}: column_names= applies only if each row is a list of values, and these rows are not. Remove "
            "column_names=."
        )
    if asked.texts:
        rows = [row if isinstance(row, Mapping) else {asked.texts[0]: row} for row in rows]
    for number, row in zip(numbers, rows, strict=True):
        if not isinstance(row, Mapping):
            raise ValueError(
                f"{where}, {unit} {number}: {_validate.shown(row)} is not a row. Write each row as a dict or JSON "
                "object that maps column names to values."
            )
    keys = _keys(rows)
    if rows:
        fix = ", or flatten nested objects with pandas.json_normalize" * any(map(_cells.is_nested, rows[0].values()))
        if fix and len(rows) == 1:
            fix += ", or give the key that contains the rows as sheet="
        asked.require(f"{where}, {unit} {numbers[0]}", keys, fix)
    places = asked.places(where, keys)
    _limits.check(where, len(rows) * len(places), _limits.OBJECTS, "cells", "save it as Parquet", subject="the table")
    columns = [[row.get(keys[i]) for row in rows] for i in places]
    return Cells(where, _cells.named(where, _cells.frame_of(columns, numbers), places), unit)
