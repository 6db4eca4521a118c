"""Limits on tables and texts, which refuse a damaged file before it fills the memory; docs/limits.md lists them."""

import io
from pathlib import Path
from typing import Any, NamedTuple

import numpy as np

from jfed._host import _machine
from jfed._storage import _files

CHARACTERS = 2**26  # of a cell, and of a row in a CSV file
LINES = 1_000_000  # of a row in a CSV file
COLUMNS = 1_000_000
ROWS = 100_000_000
OBJECTS = 50_000_000  # rows times columns of JSON and Excel files, whose cells are Python objects
VALUES = 2**32  # in the array that a reader returns
SPARSE_INDEX = 2**28  # of a feature in a LIBSVM file; a linear model of that size takes 1 GiB
SPARSE_VALUES = 2**31 - 1  # that a LIBSVM file stores, which int32 must count
NESTING = 100  # levels of lists and objects in a cell


class Unpacked(NamedTuple):
    """What a compressed file may unpack to, however small it is."""

    size: int  # bytes
    rows: int


TABLE = Unpacked(2**29, 2**24)  # sparse and sorted columns compress very well, and pandas reads them fast
TEXTS = Unpacked(2**28, 2**21)  # every row may repeat a long prompt
DOCUMENT = Unpacked(2**26, 2**21)  # a workbook, a single text, or the empty rows of a table
JSON_VALUES = Unpacked(2**28, 2**25)  # counted by their commas, before they are parsed
UNPACKED_CELLS = 2**27
BYTES_PER_BYTE, ROWS_PER_BYTE = 200, 10  # beyond these sizes, for each byte that the file stores

BLOCK = 2**18  # bytes that are read at once
UNPACK = "unpack it yourself if you trust the file"


def check(
    where: Any, count: int, limit: int, what: str, fix: str = "use a smaller file", *, subject: str = "it"
) -> None:
    """Raises a `ValueError` if there are more than `limit` of `what`."""
    if count > limit:
        raise _files.Unusable(f"{where}: {subject} has more than {limit:,} {what}, which is the limit; {fix}.")


def check_unpacked(path: Path, allowed: Unpacked, size: int, rows: int, fix: str, unit: str = "rows") -> None:
    """Refuses a compressed file whose `size` in bytes or whose `rows` are out of proportion to what it stores."""
    stored = path.stat().st_size
    check(path, size, max(allowed.size, BYTES_PER_BYTE * stored), "bytes when unpacked", fix)
    check(path, rows, max(allowed.rows, ROWS_PER_BYTE * stored), f"{unit} when unpacked", fix)


def check_unpacked_cells(path: Path, cells: int, fix: str) -> None:
    """Refuses a compressed file with too many cells, each of which takes more memory than its bytes in the file."""
    check(path, cells, max(UNPACKED_CELLS, BYTES_PER_BYTE * path.stat().st_size), "cells when unpacked", fix)


def check_one_text(path: Path) -> None:
    """Refuses a file that is one text, if its characters and tokens would not fit in memory."""
    check(path, path.stat().st_size, int(_machine.host_memory() // 16), "bytes")


def check_compressed_json(path: Path) -> None:
    """Counts the bytes, lists and objects of a compressed JSON file of arrays, a block at a time."""
    size = objects = 0
    most_objects = int(_machine.host_memory() // 64)  # the bytes of an empty list, and of its place in another
    with _files.opened(path) as file:
        while not isinstance(file, io.BufferedReader) and (block := file.read(BLOCK)):
            codes = np.frombuffer(block, np.uint8)
            size += len(block)
            objects += sum(int(np.count_nonzero(codes == bracket)) for bracket in b"[{")
            check(path, size, _files.MOST_UNPACKED, "bytes when unpacked", UNPACK)
            check(path, objects, most_objects, "lists and objects")


def check_text_file(path: Path, allowed: Unpacked) -> None:
    """Counts the bytes, lines and cells of a file, which may be compressed, a block at a time."""
    size = lines = cells = 0
    with _files.opened(path) as file:
        is_compressed = not isinstance(file, io.BufferedReader)
        if not is_compressed and path.stat().st_size <= ROWS:
            return
        while block := file.read(BLOCK):
            codes = np.frombuffer(block, np.uint8)
            size += len(block)
            lines += max(int(np.count_nonzero(codes == end)) for end in b"\n\r")
            check(path, lines, ROWS, "lines")
            if is_compressed:
                check_unpacked(path, allowed, size, lines, UNPACK)
                cells += max(int(np.count_nonzero(codes == separator)) for separator in b",;\t|")
                check_unpacked_cells(path, cells, UNPACK)
