"""Opens text files in their encoding, and names the line of a byte that does not fit it."""

import codecs
import contextlib
import io
from collections.abc import Iterator
from pathlib import Path
from typing import TextIO

from jfed._storage import _files
from jfed.data._tables import _limits


def detect(path: Path, given: str | None) -> str:
    """Returns the encoding that is given, or that of the file's byte-order mark, or UTF-8."""
    if given is not None:
        return given
    with _files.opened(path) as file:
        start = file.read(1000)
    if start.startswith((codecs.BOM_UTF32_LE, codecs.BOM_UTF32_BE)):
        return "utf-32"
    if start.startswith((codecs.BOM_UTF16_LE, codecs.BOM_UTF16_BE)):
        return "utf-16"
    if b"\0" in start.partition(b"\n")[0]:
        fix = (
            "remove these bytes, or give encoding='utf-16-le' or 'utf-16-be' if the file is UTF-16 without "
            "a byte-order mark"
        )
        raise ValueError(f"{path}: it has NUL bytes, which cannot be part of a text; {fix}.")
    return "utf-8"


@contextlib.contextmanager
def opened(path: Path, encoding: str) -> Iterator[TextIO]:
    """Opens a text file behind its byte-order mark; line ends stay as they are."""
    try:
        with _files.opened(path) as raw, io.TextIOWrapper(raw, encoding, newline="") as file:
            if file.read(1) != "\ufeff":
                file.seek(0)
            yield file
    except UnicodeDecodeError as error:
        raise ValueError(
            f"{path}, line {_undecodable_line(path, encoding)}: byte 0x{error.object[error.start]:02x} is not "
            f"{encoding.upper()}; save the file as UTF-8, or give its encoding, such as "
            f"encoding={_western_encoding(path)!r} for Western Europe."
        ) from error


def _western_encoding(path: Path) -> str:
    """An encoding that reads the file: that of Windows, unless the file has one of the five bytes that it lacks."""
    return "latin-1" if _undecodable_line(path, "cp1252") else "cp1252"


def _undecodable_line(path: Path, encoding: str) -> int | None:
    """The line of the first byte that does not fit, whatever the line ends; None if all bytes fit."""
    decoder = codecs.getincrementaldecoder(encoding)()
    line_ends = io.IncrementalNewlineDecoder(None, translate=True)
    line = 1
    with _files.opened(path) as file:
        try:
            while block := file.read(_limits.BLOCK):
                line += line_ends.decode(decoder.decode(block)).count("\n")
            decoder.decode(b"", final=True)
        except UnicodeDecodeError as error:
            before = error.object[: error.start].decode(encoding, "replace")
            return line + line_ends.decode(before, final=True).count("\n")
    return None
