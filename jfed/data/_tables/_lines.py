"""Reads the lines of text files, and refuses a line that is too long before a reader splits it.

A cell takes up to twenty times the memory of its characters, so both the characters and the cells of a line are
limited. A reader that splits whole lines passes a `Splitting`, by which their cells are counted first.
"""

import itertools
import re
from collections.abc import Iterator
from typing import Any, NamedTuple, TextIO

from jfed.data._tables import _limits

_LINE = re.compile(r"([^\r\n]*+)(?:\r\n?|\n|$)")
_FIX = "put each row on its own line, or download the file again if it is damaged"


class Splitting(NamedTuple):
    """How a reader splits lines."""

    separator: str  # a regular expression for what lies between two cells
    most: int = _limits.COLUMNS  # cells


def numbered(where: Any, file: TextIO, splitting: Splitting | None = None) -> Iterator[tuple[int, str]]:
    """Yields the number of each line, from 1, and the line with its line break."""
    short = _surely_short(splitting)
    for number, line in enumerate(iter(lambda: _rest_of_line(file), ""), 1):
        if len(line) > short:
            check(where, line, splitting, number)
        yield number, line


def blocks(where: Any, file: TextIO, splitting: Splitting | None = None) -> Iterator[tuple[int, str]]:
    """Yields the number of a first line and a block of whole lines, which is faster than `numbered`."""
    start = 1
    while block := file.read(_limits.BLOCK):
        block += _rest_of_line(file)
        check(where, block, splitting, start)
        yield start, block
        start += block.count("\n") + block.count("\r") - block.count("\r\n")


def check(where: Any, text: str, splitting: Splitting | None = None, start: int = 1) -> None:
    """Refuses a text with an overlong line, without copying any line; `start` is the number of the first."""
    short = _surely_short(splitting)
    if len(text) <= short:
        return
    for number, line in enumerate(_LINE.finditer(text), start):
        first, last = line.span(1)
        if last - first <= short:
            continue
        _limits.check(f"{where}, line {number}", last - first, _limits.CHARACTERS, "characters", _FIX)
        if splitting is not None:
            ends = itertools.islice(re.compile(splitting.separator).finditer(text, first, last), splitting.most)
            _limits.check(f"{where}, line {number}", 1 + sum(1 for _ in ends), splitting.most, "cells", _FIX)


def _rest_of_line(file: TextIO) -> str:
    return file.readline(_limits.CHARACTERS + len("\r\n"))


def _surely_short(splitting: Splitting | None) -> int:
    return _limits.CHARACTERS if splitting is None else min(_limits.CHARACTERS, splitting.most - 1)
