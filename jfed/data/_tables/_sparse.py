"""Parses LIBSVM files a block of lines at a time.

scikit-learn parses each block. Its errors name no line, so a block that it refuses is examined line by line: that
either finds the fault, or rewrites the block in the strict form that scikit-learn reads.
"""

import contextlib
import io
import json
import math
import re
from collections.abc import Callable, Iterator
from pathlib import Path
from typing import Any, NamedTuple, TextIO

import numpy as np
from scipy import sparse

from jfed import messages
from jfed._base._validate import shown
from jfed._host import _machine
from jfed._storage import _files
from jfed.data._tables import _limits, _lines

_LARGEST = float(np.finfo(np.float32).max)
_PAIRS = _lines.Splitting(r":\s*+[^\s:]*+\s*+|\s+", 2**23)  # the longest line has no room for more different indices
_PAIR = re.compile(r"([+-]?[0-9]{1,100}):([^:]*)")
_WITH_COMMAS = re.compile(r"[+-]?[0-9.]+(,[0-9.eE+-]+)++")
_FORM = "write each row as `label index:value index:value`"

Rows = tuple[sparse.csr_array, np.ndarray]  # features, whose columns are the indices of the file, and labels


class Bounds(NamedTuple):
    """The indices that a file may have, and the fixes for one that is too low or too high."""

    lowest: int
    highest: int
    fix_below: str
    fix_above: str


def parser() -> Callable[..., Any]:
    """Imports scikit-learn's parser."""
    return _machine.optional("sklearn.datasets", "libsvm").load_svmlight_file


@contextlib.contextmanager
def opened(path: Path) -> Iterator[TextIO]:
    """Opens a text file with any line ends; a comment may hold bytes of any encoding."""
    with _files.opened(path) as raw:
        encoding = json.detect_encoding(raw.peek(4)[:4])  # like JSON, the format starts with an ASCII character
        with io.TextIOWrapper(raw, encoding, errors="replace") as file:
            yield file


def fields(line: str) -> list[str]:
    """The label and the pairs of a line, without its comment and its query id."""
    row = line.partition("#")[0].lstrip("\ufeff")  # files that were joined keep their byte-order marks
    row = ":".join(map(str.strip, row.split(":")))  # columns of fixed width give `63: .50`
    return [field for field in row.split() if not field.startswith("qid:") or field.count(":") > 1]


def read(path: Path, bounds: Bounds) -> Rows:
    """Reads all rows of a file, which may be compressed."""
    parser()
    most_bytes = max(_limits.TABLE.size, _limits.BYTES_PER_BYTE * path.stat().st_size)
    if not path.is_file():
        raise ValueError(f"{path}: this is a folder or a pipe, not a regular file. Give the path of one LIBSVM file.")
    with _files.unpacked(path, most_bytes) as plain:  # once for both passes, since bzip2 is as slow as parsing
        _check_size(path, plain)
        with opened(plain) as file:
            parts = [_parse(path, start, block, bounds) for start, block in _blocks(path, file)]
    if not any(len(y) for _, y in parts):
        raise ValueError(
            f"{path}: it has no rows. Download the file again, or give a LIBSVM file with at least one row."
        )
    return sparse.vstack([x for x, _ in parts], format="csr"), np.concatenate([y for _, y in parts])


def _check_size(path: Path, plain: Path) -> None:
    """Counts the lines and values of the unpacked file `plain`, which is far quicker than parsing them."""
    most_values = int(min(_limits.SPARSE_VALUES, _machine.host_memory() / 32))
    lines = values = 0
    with _files.opened(plain) as file:
        if not isinstance(file, io.BufferedReader):
            raise ValueError(f"{path}: it is compressed twice; {_limits.UNPACK}.")
        while block := file.read(_limits.BLOCK):
            codes = np.frombuffer(block, np.uint8)
            lines += max(int(np.count_nonzero(codes == end)) for end in b"\n\r")
            values += int(np.count_nonzero(codes == ord(":")))
            _limits.check(path, lines, _limits.ROWS, "lines")
            _limits.check(path, values, most_values, "values")
            if plain != path:
                _limits.check_unpacked(path, _limits.TABLE, file.tell(), lines, _limits.UNPACK)
                _limits.check_unpacked_cells(path, values, _limits.UNPACK)


def _blocks(path: Path, file: TextIO) -> Iterator[tuple[int, str]]:
    """Yields blocks of whole lines, each after the number of its first line."""
    for start, block in _lines.blocks(path, file, _PAIRS):
        yield start, block
        if not block.endswith("\n"):
            last = start + block.count("\n")
            messages.note(
                f"{path}: line {last} does not end with a line break, so the file may be cut short. If it is, download "
                "it again."
            )


def _parse(path: Path, start: int, block: str, bounds: Bounds) -> Rows:
    with contextlib.suppress(ValueError, OverflowError):
        return _parse_strict(block, bounds)
    lines = []
    for number, line in enumerate(block.split("\n"), start):
        try:
            lines.append(_strict_line(line, bounds))
        except ValueError as error:
            raise ValueError(f"{path}, line {number}: {error}.") from None
    return _parse_strict("\n".join(lines), bounds)


def _parse_strict(block: str, bounds: Bounds) -> Rows:
    x, y = parser()(io.BytesIO(block.encode()), zero_based=True, n_features=bounds.highest + 1)
    in_range = all((np.abs(numbers) <= _LARGEST).all() for numbers in (x.data, y))
    if not in_range or (x.indices < bounds.lowest).any():
        raise ValueError("a number is out of range")
    return sparse.csr_array((x.data, x.indices.astype(np.int32), x.indptr.astype(np.int32)), x.shape), y


def _strict_line(line: str, bounds: Bounds) -> str:
    """Rewrites a line with sorted indices, or raises a `ValueError` with the cause and the fix."""
    row = fields(line)
    if not row:
        return ""
    if any("\0" in field or "\ufffd" in field for field in row):
        raise ValueError("it has bytes that are not text. Download the file again, or save it as UTF-8 text")
    label, values = _label(row), {}
    for pair in row[1:]:
        index, value = _pair(pair, bounds)
        if index in values:
            raise ValueError(f"index {index} occurs twice in this row. Keep one of its values, or add them up")
        values[index] = value
    return " ".join([str(label), *(f"{index}:{values[index]}" for index in sorted(values))])


def _label(row: list[str]) -> float:
    label, line = row[0], " ".join(row)
    if label.startswith("<"):
        raise ValueError(f"{shown(line)} is HTML or XML. Download the raw file instead of its web page")
    if ":" not in line and (len(row) > 1 or not _is_number(label)):
        fix = "Delete the line if it is a header or is cut short. If the file is a table such as CSV, use read_table"
        raise ValueError(f"{shown(line)} has no index:value pairs. {fix}")
    if _PAIR.fullmatch(label):
        raise ValueError(f"it starts with {shown(label)} instead of a label; {_FORM}")
    if ":" in label:
        raise ValueError(
            f"{shown(label)} is not a label; {_FORM} with spaces between the entries, or use read_table if the file is "
            "a table"
        )
    if _WITH_COMMAS.fullmatch(label):
        fix = "Keep one label in each row, and write decimals with a point"
        raise ValueError(f"the label {shown(label)} is a multilabel list or has a decimal comma. {fix}")
    return _number(label, "the label", "write each label as a number without quotes, or delete the line")


def _pair(pair: str, bounds: Bounds) -> tuple[int, float]:
    if pair.count(":") > 1:
        raise ValueError(f"{shown(pair)} has several colons; give each index one value, and put a space between pairs")
    match = _PAIR.fullmatch(pair)
    if not match or not match[2]:
        fix = f"{_FORM} with integer indices, or download the file again if it is cut short"
        raise ValueError(f"{shown(pair)} is not an index:value pair; {fix}")
    index, value = int(match[1]), match[2]
    if index < 0:
        raise ValueError(f"the feature index {index} is negative. Number the features from 1")
    if index < bounds.lowest:
        raise ValueError(f"index {index} is below the first index, {bounds.lowest}; {bounds.fix_below}")
    if index > bounds.highest:
        raise ValueError(f"index {index} is above {bounds.highest:,}, which is the limit; {bounds.fix_above}")
    if "," in value:
        raise ValueError(f"{shown(pair)} has a comma; write decimals with a point, and separate pairs by spaces only")
    return index, _number(
        value, f"feature {index}", "write a number, or delete the index:value pair, which makes the feature 0"
    )


def _number(text: str, what: str, fix: str) -> float:
    number = float(text) if _is_number(text) else math.nan
    if not math.isfinite(number):
        raise ValueError(f"{what} is {shown(text)}, which is not a finite number; {fix}")
    if abs(number) > _LARGEST:
        raise ValueError(
            f"{what} is {shown(text)}, which is beyond float32's limit of {_LARGEST:.1e}. Scale the values down"
        )
    return number


def _is_number(text: str) -> bool:
    try:
        float(text)
    except ValueError:
        return False
    return True
