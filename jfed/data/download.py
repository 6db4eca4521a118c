"""Downloads public files and verifies their checksums.

Nothing is downloaded unless the user asks for it. A download goes to a temporary file in the target folder, and is
renamed only once its checksum is right, so that an interrupted run leaves no partial file. Lines on stderr report
progress. Members of an archive appear once all of them are unpacked.
"""

import hashlib
import http.client
import shutil
import sys
import tarfile
import tempfile
import time
import urllib.error
import urllib.request
import zipfile
import zlib
from collections.abc import Callable, Iterable, Iterator
from pathlib import Path
from typing import Any, NamedTuple, TypeVar

SECONDS_BETWEEN_LINES = 10.0  # between two lines of progress
_BLOCK = 1 << 16
_BY_HAND = "Try again later, or get the data set by hand; a call without download=True says where to put its files"

Item = TypeVar("Item")


class Source(NamedTuple):
    """The address and the checksum of a public file."""

    url: str
    algorithm: str  # "sha256" or "md5"
    checksum: str | None  # in hexadecimal; None if none is known, and the caller checks the content
    unpacked: bool = False  # whether the checksum is that of the gzip file's content
    others: tuple[str, ...] = ()  # addresses of the same file, tried in turn if `url` fails


def fetch(source: Source, target: Path) -> None:
    """Downloads a file and verifies its checksum; `target` appears complete or not at all.

    Raises:
      ValueError: if the checksum is wrong.
      OSError: if the address cannot be reached or the folder cannot be written.
    """
    target.parent.mkdir(parents=True, exist_ok=True)
    *others, last = source.url, *source.others
    for url in others:
        try:
            return _fetch(url, source, target)
        except (ConnectionError, ValueError) as error:
            print(f"{error} Trying the next address.", file=sys.stderr)
    _fetch(last, source, target)


def _fetch(url: str, source: Source, target: Path) -> None:
    digest = hashlib.new(source.algorithm, usedforsecurity=False)
    inflate = zlib.decompressobj(wbits=31) if source.unpacked else None
    # In the same folder, so that the last step is a rename, which is atomic.
    with tempfile.TemporaryDirectory(prefix=".fetch-", dir=target.parent) as temporary:
        partial = Path(temporary, target.name)
        try:
            with open(partial, "wb") as file:
                for block in _blocks(url):
                    file.write(block)
                    digest.update(inflate.decompress(block) if inflate else block)
        except zlib.error as error:
            raise ValueError(f"{url}: the download is not a gzip file ({error}). Try again later.") from error
        if source.checksum is not None and digest.hexdigest() != source.checksum:
            raise ValueError(
                f"{url}: the {source.algorithm} of the download is {digest.hexdigest()}, not {source.checksum}, so "
                f"nothing was kept. {_BY_HAND}."
            )
        partial.chmod(0o644)
        partial.replace(target)


def _blocks(url: str) -> Iterator[bytes]:
    """Yields the content of an address block by block, and reports progress on stderr."""
    try:
        with urllib.request.urlopen(url, timeout=60) as reply:
            total = int(reply.headers.get("Content-Length") or 0)
            print(f"Fetching {url}" + (f", {total / 1e6:.1f} MB" if total else ""), file=sys.stderr, flush=True)
            done, start = 0, time.monotonic()
            reported = start
            while block := reply.read(_BLOCK):
                yield block
                done, now = done + len(block), time.monotonic()
                if now - reported >= SECONDS_BETWEEN_LINES:
                    reported, left = now, (total - done) * (now - start) / done
                    line = f"  {done / 1e6:.1f} MB" + (f", {left:.0f} s left" if total else "")
                    print(line, file=sys.stderr, flush=True)
            if done < total:
                raise ConnectionError(f"it ended after {done} of {total} bytes")
    except (OSError, http.client.HTTPException) as error:  # URLError and timeouts are OSErrors
        if isinstance(error, urllib.error.HTTPError):
            error.close()
        raise ConnectionError(f"{url}: cannot be fetched ({error}). {_BY_HAND}.") from error


def with_progress(items: Iterable[Item], count: int, what: str) -> Iterator[Item]:
    """Reports on stderr how far a long loop has come, as a download does.

    Args:
      items: what the loop goes over.
      count: their number.
      what: the words after the numbers in a line, such as "images decoded".

    Yields:
      The items.
    """
    start = reported = time.monotonic()
    for done, item in enumerate(items, 1):
        yield item
        now = time.monotonic()
        if now - reported >= SECONDS_BETWEEN_LINES:
            reported, left = now, (count - done) * (now - start) / done
            print(f"  {done} of {count} {what}, {left:.0f} s left", file=sys.stderr, flush=True)


def fetch_members(source: Source, folder: Path, wanted: Callable[[str], bool]) -> None:
    """Downloads a tar or zip archive and keeps the wanted members, each under its bare file name.

    No path from inside the archive is used, so that none can lead out of `folder`, which is created with its parents.
    Its other files stay. `wanted(name)` tells whether to keep a member. Errors are those of `fetch`, and a
    `ValueError` for a damaged archive.
    """
    folder.mkdir(parents=True, exist_ok=True)
    with tempfile.TemporaryDirectory(prefix=".fetch-", dir=folder) as temporary:
        archive, unpacked = Path(temporary, "archive"), Path(temporary, "unpacked")
        fetch(source, archive)
        unpacked.mkdir()
        try:
            for name, open_member in _members(archive):
                if wanted(name):
                    with open_member() as member, open(unpacked / name, "wb") as file:
                        shutil.copyfileobj(member, file)
        except (tarfile.TarError, zipfile.BadZipFile, EOFError, zlib.error) as error:
            raise ValueError(
                f"{source.url}: the downloaded archive is damaged ({error}). Try the download again later."
            ) from error
        for path in unpacked.iterdir():
            path.replace(folder / path.name)


def _members(archive: Path) -> Iterator[tuple[str, Callable[[], Any]]]:
    """Yields the bare name of each plain file of an archive, and a function that opens it."""
    if zipfile.is_zipfile(archive):
        with zipfile.ZipFile(archive) as zipped:
            for info in zipped.infolist():
                if not info.is_dir():
                    yield Path(info.filename).name, lambda info=info: zipped.open(info)
        return
    with tarfile.open(archive) as tar:
        for entry in tar:
            if entry.isfile():
                yield Path(entry.name).name, lambda entry=entry: tar.extractfile(entry)
