"""Keeps what takes long to build, such as compiled programs, for later commands.

An entry is the file `programs/<key>` in jfed's cache folder: a checksum of its key and its content, then the content.
It appears at once under its name, and a key has only one right content, so jobs need no lock. Reading a program runs
its code. So an entry is read only if no other user can change it or a folder above it, and its checksum is right; else
it is built and written again. The entries that were used longest ago go once all take more than `JFED_CACHE_MB`.
"""

import contextlib
import hashlib
import os
import tempfile
import zlib
from pathlib import Path

from jfed._host import _machine

_MEGABYTES = 1000
_CHECKSUM = hashlib.sha256().digest_size


def limit() -> float:
    """The most bytes of all entries together; 0 if none are to be read or written."""
    text = os.environ.get("JFED_CACHE_MB") or str(_MEGABYTES)
    with contextlib.suppress(ValueError):
        if float(text) >= 0:
            return 1e6 * float(text)
    raise ValueError(
        f"JFED_CACHE_MB={text} is not a valid size for the cache of compiled programs. Give a number of megabytes, or "
        "0 to turn the cache off."
    )


def key_of(*parts: object) -> str:
    """The key of an entry that these values decide, each of which `repr` shows whole."""
    return hashlib.sha256(repr(parts).encode()).hexdigest()


def read(key: str) -> bytes | None:
    """The content of an entry, or None if there is none that can be trusted."""
    with contextlib.suppress(OSError, zlib.error):
        path = _folder() / key
        if not _machine.is_private(path) or not path.is_file():
            return None
        stored = path.read_bytes()
        checksum, content = stored[:_CHECKSUM], stored[_CHECKSUM:]
        if checksum == _checksum(key, content):
            with contextlib.suppress(OSError):  # a folder may be read-only
                os.utime(path)
            return zlib.decompress(content)
    return None


def write(key: str, content: bytes) -> None:
    """Keeps an entry if that is possible; a full or foreign folder only costs time."""
    with contextlib.suppress(OSError):
        folder, packed = _folder(), zlib.compress(content, 1)
        if len(packed) + _CHECKSUM > limit():
            return
        descriptor, draft = tempfile.mkstemp(".draft", dir=folder)
        try:
            with open(descriptor, "wb") as file:
                file.write(_checksum(key, packed) + packed)
            os.replace(draft, folder / key)
        finally:
            Path(draft).unlink(missing_ok=True)
        trim(folder)


def trim(folder: Path) -> None:
    """Removes the files that were used longest ago, until the others keep to the limit."""
    files = []
    for path in folder.iterdir() if limit() else ():
        with contextlib.suppress(OSError):  # another job has removed it
            status = path.lstat()
            files.append((status.st_mtime_ns, status.st_size, path))
    total, most = 0, limit()
    for _, size, path in sorted(files, reverse=True):
        total += size
        if total > most:
            with contextlib.suppress(OSError):
                path.unlink()


def _folder() -> Path:
    if not limit() or not hasattr(os, "getuid"):
        raise PermissionError("no programs are kept")
    return _machine.private_folder(_machine.cache_folder() / "programs")


def _checksum(key: str, content: bytes) -> bytes:
    return hashlib.sha256(key.encode() + content).digest()
