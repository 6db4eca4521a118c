"""Finds and opens the files that users name, as people keep them: below `~`, compressed, or with a byte-order mark.

Every function that takes a path asks `located`. Readers of data and run folders open their files here, and `write`
replaces one so that a kill leaves the old file or the new one.
"""

import contextlib
import errno
import importlib
import io
import json
import os
import tempfile
import zlib
from collections.abc import Iterator
from pathlib import Path
from typing import Any

MOST_UNPACKED = 4 * 2**30
"""Bytes to which a compressed file may unpack."""

MISFIT = (ValueError, KeyError, IndexError, TypeError, AttributeError, RecursionError)
"""Errors of code that reads JSON whose content is not what it expects."""

_BLOCK = 1 << 20
_COMPRESSED = {b"\x1f\x8b": "gzip", b"BZh": "bz2", b"\xfd7zXZ": "lzma", b"]\0\0": "lzma"}  # by modules
_ARCHIVES = {
    b"PK\3\4": "a ZIP archive",
    b"7z\xbc\xaf": "a 7z archive",
    b"Rar!": "a RAR archive",
    b"\x28\xb5\x2f\xfd": "compressed by Zstandard",
}


def located(path: str | os.PathLike) -> Path:
    """The path that a user names: `~` is the home folder, also in `--out=~/runs`, where the shell leaves it.

    >>> located("~/runs") == Path.home() / "runs"
    True
    """
    return Path(os.path.expanduser(path))


@contextlib.contextmanager
def opened(path: Path) -> Iterator[Any]:
    """Opens a file, and decompresses gzip, bzip2, xz and lzma, which are recognised by their first bytes.

    Yields a binary file; an `io.BufferedReader` if it is not compressed.

    Raises:
      OSError: if the file cannot be opened.
      ValueError: if the compressed data are damaged, or the file is an archive.
    """
    with open(path, "rb") as raw:
        name = _known(raw.peek(), _COMPRESSED)
        if name is None:
            _refuse_archive(path, raw)
            yield raw
            return
        module = importlib.import_module(name)  # some builds of Python lack one
        try:
            with module.open(raw) as file:
                _refuse_archive(path, file)
                yield file
        except (EOFError, OSError, zlib.error, getattr(module, "LZMAError", EOFError)) as error:
            if getattr(error, "errno", None):  # of the caller, such as a full disk
                raise
            raise ValueError(
                f"{path}: the compressed data are cut short or damaged ({error}); fetch the file again."
            ) from error


def content(path: Path) -> bytes:
    """Returns the bytes of a file, decompressed; errors are those of `opened`, and of too large a file."""
    with opened(path) as file:
        return file.read() if isinstance(file, io.BufferedReader) else b"".join(_blocks(path, file, MOST_UNPACKED))


@contextlib.contextmanager
def unpacked(path: Path, most: int = MOST_UNPACKED, cure: str = "unpack it yourself") -> Iterator[Path]:
    """Yields the path of a file or, if it is compressed, of a temporary file with its content.

    Errors are those of `opened`, and a `ValueError` with `cure` for a content of more than `most` bytes.
    """
    with contextlib.ExitStack() as stack:
        with opened(path) as file:
            if not isinstance(file, io.BufferedReader):
                folder = stack.enter_context(tempfile.TemporaryDirectory())
                blocks, path = _blocks(path, file, most, cure), Path(folder, "unpacked")
                with open(path, "wb") as copy:
                    copy.writelines(blocks)
        yield path


def read_json(path: Path) -> Any:
    """Reads a JSON file in UTF-8 or UTF-16, with or without a mark.

    Raises:
      OSError: if the file cannot be opened.
      ValueError: if it is damaged or nested too deeply.
    """
    text = content(path)
    try:
        return json.loads(text)
    except (ValueError, RecursionError) as error:
        cure = "save it in UTF-8" if isinstance(error, UnicodeDecodeError) else "fetch or write it again"
        raise ValueError(f"{path}: is not JSON ({error if text.strip() else 'it is empty'}); {cure}.") from error


def write(path: Path, text: str) -> None:
    """Replaces the file at `path` by `text`, in one step and through to the disk; a link keeps pointing to it."""
    path = Path(os.path.realpath(path))
    if path.is_dir():
        raise IsADirectoryError(errno.EISDIR, os.strerror(errno.EISDIR), str(path))
    partial = path.with_name(path.name + ".tmp")
    with open(partial, "w", encoding="utf-8", newline="") as file:
        file.write(text)
        file.flush()
        os.fsync(file.fileno())
    partial.replace(path)


def _blocks(path: Path, file: Any, most: int, cure: str = "unpack it yourself") -> Iterator[bytes]:
    left = most
    while block := file.read(_BLOCK):
        left -= len(block)
        if left < 0:
            raise ValueError(f"{path}: it unpacks to more than {most} bytes; {cure} if you trust the file.")
        yield block


def _refuse_archive(path: Path, file: Any) -> None:
    start = file.peek(262)
    if kind := "a tar archive" if start[257:262] == b"ustar" else _known(start, _ARCHIVES):
        raise ValueError(f"{path}: is {kind}; unpack it, and name the file that you need.")


def _known(start: bytes, marks: dict[bytes, str]) -> str | None:
    """The value of the mark with which a file starts, if it has one."""
    return next((value for mark, value in marks.items() if start.startswith(mark)), None)
