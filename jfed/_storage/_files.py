"""Finds and opens the files that users name, as people keep them: below `~`, compressed, or with a byte-order mark.

Every function that takes a path asks `located`, or `stored` if the path may be in a bucket. Readers of data and run
folders open their files here, and `write` replaces one so that a kill leaves the old file or the new one.
"""

import contextlib
import errno
import hashlib
import importlib
import io
import json
import os
import re
import shutil
import tempfile
import time
import zlib
from collections.abc import Iterator
from pathlib import Path, PurePosixPath
from typing import Any, cast

from jfed._storage._buckets import SCHEMES, BucketPath

MOST_UNPACKED = 4 * 2**30
"""Bytes to which a compressed file may unpack."""

MISFIT = (ValueError, KeyError, IndexError, TypeError, AttributeError, RecursionError)
"""Errors of code that reads JSON whose content is not what it expects."""

_BLOCK = 1 << 20
_URL = re.compile(r"([a-zA-Z][a-zA-Z0-9+]+):(/+)([^/]*)/*(.*)", re.DOTALL)  # a `Path` keeps one of the two slashes
_STALE = 70.0  # seconds; by default NFS remembers the names in a folder for up to a minute
_COMPRESSED = {b"\x1f\x8b": "gzip", b"BZh": "bz2", b"\xfd7zXZ": "lzma", b"]\0\0": "lzma"}  # by modules
_ARCHIVES = {
    b"PK\3\4": "a ZIP archive",
    b"7z\xbc\xaf": "a 7z archive",
    b"Rar!": "a RAR archive",
    b"\x28\xb5\x2f\xfd": "compressed by Zstandard",
}


class Unusable(ValueError):
    """A file is beyond a limit, or does not have what was asked for, so another copy of it would not help."""


def located(path: str | os.PathLike) -> Path:
    """The path that a user names: `~` is the home folder, also in `--out=~/runs`, where the shell leaves it.

    >>> located("~/runs") == Path.home() / "runs"
    True
    """
    if _url(path):
        raise ValueError(
            f"{path}: this is a URL, but jfed needs a local disk here. Give a local path, and download or upload the "
            "files yourself."
        )
    return Path(os.path.expanduser(path))


def stored(path: str | os.PathLike) -> Path:
    """Like `located`, for run folders and what is in them, which may also be in a bucket.

    >>> print(stored("gs://bucket/runs/") / "first")
    gs://bucket/runs/first
    """
    url = _url(path)
    if url is None:
        return located(path)
    scheme, _, bucket, key = url.groups()
    if scheme.lower() not in SCHEMES or not bucket or ".." in key.split("/"):
        fix = "give a local folder, gs://BUCKET/PATH or s3://BUCKET/PATH"
        if scheme.lower() in SCHEMES and bucket:
            fix = "write the path in the bucket without '..'"
        raise ValueError(f"{path}: jfed cannot read or write files at this URL; {fix}.")
    return cast(Path, BucketPath(scheme.lower(), bucket, PurePosixPath(key)))


def is_url(path: Any) -> bool:
    """Whether a path starts with a scheme, such as `gs://` or `https://`."""
    return _url(path) is not None


def _url(path: Any) -> re.Match[str] | None:
    url = _URL.fullmatch(str(path))
    is_local = url and url[2] == "/" and url[1] not in SCHEMES and os.path.exists(path)
    return None if is_local else url


def in_bucket(path: Path) -> bool:
    """Whether a path from `stored` is in a bucket."""
    return isinstance(path, BucketPath)


def require_disk(folder: Path, what: str, cure: str) -> None:
    """Raises a `ValueError` with a `cure` if `what` is to use a folder in a bucket."""
    if in_bucket(folder):
        fix = cure[:1].upper() + cure[1:]
        raise ValueError(f"{what}: this option needs a file system, but {folder} is in a cloud bucket. {fix}.")


def is_writable(folder: Path) -> bool:
    """Whether this user may write to a folder; a bucket only tells when it is written."""
    return in_bucket(folder) or os.access(folder, os.W_OK)


def appears(folder: Path) -> bool:
    """Waits for a folder that a process on another machine has just made, and says whether it has come."""
    deadline = time.monotonic() + _STALE
    while not (in_bucket(folder) or folder.is_dir()):
        if time.monotonic() > deadline:
            return False
        with contextlib.suppress(OSError):
            os.listdir(folder.parent)  # which makes NFS ask its server again
        time.sleep(0.1)
    return True


def remove_folder(folder: Path) -> None:
    """Removes a folder with all in it, except what a network file system still holds."""
    if isinstance(folder, BucketPath):
        folder.rmtree()
    else:
        shutil.rmtree(folder, ignore_errors=True)


@contextlib.contextmanager
def on_disk(folder: Path) -> Iterator[Path]:
    """Yields a local folder as it is, and a temporary copy of one in a bucket."""
    if not in_bucket(folder):
        yield folder
        return
    with tempfile.TemporaryDirectory() as name:
        copy_files(folder, Path(name) / folder.name)
        yield Path(name) / folder.name


def copy_files(source: Path, target: Path, *, links: bool = False) -> None:
    """Copies a file, or those below a folder, between disks and buckets; with `links`, as hard links where it can."""
    for file in (path for path in (source, *source.rglob("*")) if path.is_file()):
        copy = target / file.relative_to(source)
        copy.parent.mkdir(parents=True, exist_ok=True)
        if links and not in_bucket(file) and not in_bucket(copy):
            with contextlib.suppress(OSError):  # on another file system, or one without links
                os.link(file, copy)
                continue
        copy.write_bytes(file.read_bytes())


def move_folder(source: Path, target: Path) -> None:
    """Moves a run folder. A bucket cannot do so at once, and keeps the config as long as any other file."""
    if not in_bucket(source):
        source.replace(target)
        return
    copy_files(source, target)
    for path in sorted(source.iterdir(), key=lambda path: path.name == "config.json"):
        if path.is_dir():
            remove_folder(path)
        else:
            path.unlink()


def sha256(path: Path) -> str:
    """The SHA-256 of a file."""
    with path.open("rb") as stream:
        return hashlib.file_digest(stream, "sha256").hexdigest()


def part(path: Path, start: int, size: int) -> bytes:
    """Reads `size` bytes of a file from `start` on."""
    if isinstance(path, BucketPath):
        return path.read_bytes(start, start + size)
    with open(path, "rb") as stream:
        stream.seek(start)
        return stream.read(size)


@contextlib.contextmanager
def opened(path: Path) -> Iterator[Any]:
    """Opens a file, and decompresses gzip, bzip2, xz and lzma, which are recognised by their first bytes.

    Yields a binary file; an `io.BufferedReader` if it is not compressed.

    Raises:
      OSError: if the file cannot be opened.
      ValueError: if the compressed data are damaged, or the file is an archive.
    """
    with path.open("rb") if in_bucket(path) else open(path, "rb") as raw:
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
                f"{path}: the compressed data are cut short or damaged ({error}); download the file again."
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
        cure = "save it in UTF-8" if isinstance(error, UnicodeDecodeError) else "correct the file, or download it again"
        raise ValueError(f"{path}: is not JSON ({error if text.strip() else 'it is empty'}); {cure}.") from error


def write(path: Path, text: str | bytes | bytearray) -> None:
    """Replaces the file at `path` by `text`, in one step and through to the disk; a link keeps pointing to it."""
    with replacing(path) as file:
        file.write(text.encode() if isinstance(text, str) else text)


@contextlib.contextmanager
def replacing(path: Path) -> Iterator[Any]:
    """Yields a binary file whose content replaces that at `path` in the end, as in `write`."""
    if in_bucket(path):
        with path.open("wb") as file:
            yield file
        return
    path = Path(os.path.realpath(path))
    if path.is_dir():
        raise IsADirectoryError(errno.EISDIR, os.strerror(errno.EISDIR), str(path))
    partial = path.with_name(path.name + ".tmp")
    with open(partial, "wb") as file:
        yield file
        file.flush()
        os.fsync(file.fileno())
    partial.replace(path)


def append(path: Path, text: str) -> None:
    """Appends to a file, through to the disk; in a bucket, before anything else that is written there."""
    if isinstance(path, BucketPath):
        path.append(text.encode())
        return
    with open(path, "ab") as file:
        file.write(text.encode())
        file.flush()
        os.fsync(file.fileno())


def _blocks(path: Path, file: Any, most: int, cure: str = "unpack it yourself") -> Iterator[bytes]:
    left = most
    while block := file.read(_BLOCK):
        left -= len(block)
        if left < 0:
            raise ValueError(
                f"{path}: it unpacks to more than {most} bytes, which is the limit for a compressed file; {cure} if "
                "you trust the file."
            )
        yield block


def _refuse_archive(path: Path, file: Any) -> None:
    start = file.peek(262)
    if kind := "a tar archive" if start[257:262] == b"ustar" else _known(start, _ARCHIVES):
        raise ValueError(f"{path}: this file is {kind}. Unpack it, and give the path of the unpacked data.")


def _known(start: bytes, marks: dict[bytes, str]) -> str | None:
    """The value of the mark with which a file starts, if it has one."""
    return next((value for mark, value in marks.items() if start.startswith(mark)), None)
