"""Paths in the buckets of Google Cloud Storage and S3, through TensorStore, which Orbax brings.

A bucket holds whole objects by name. It has no folders, links, locks or renaming, and writing an object is atomic.
"""

import atexit
import contextlib
import dataclasses
import errno
import fnmatch
import functools
import io
import os
import threading
import time
from collections.abc import Iterator
from pathlib import PurePosixPath
from types import SimpleNamespace
from typing import Any

SCHEMES = {"gs": "gcs", "s3": "s3"}
"""TensorStore's driver for each."""

_PAUSE = 5.0  # seconds between two appends that are sent; Google allows one write a second to an object
_RETRIES = {"max_retries": 8, "initial_delay": "1s", "max_delay": "32s"}  # about two minutes
_FIRST_ANSWER = 20.0  # seconds, after which a bucket counts as unreachable
_SILENT, _LAST_ANSWER = 30.0, 1800.0  # seconds after which a later request is named, and then given up
_SLOWEST = 1e6  # bytes that an upload sends in a second


@dataclasses.dataclass(frozen=True, order=True)
class BucketPath:
    """An object in a bucket, or the folder of all objects below a name; its methods are those of `pathlib.Path`."""

    scheme: str
    bucket: str
    key: PurePosixPath

    def __str__(self) -> str:
        return "/".join([f"{self.scheme}://{self.bucket}", *self.key.parts])

    def __repr__(self) -> str:
        return f"BucketPath({str(self)!r})"

    def __fspath__(self) -> str:
        raise ValueError(
            f"{self} is in a cloud bucket, so it cannot be used as a local path. Use its methods read_bytes(), "
            "write_bytes() or open()."
        )

    def __truediv__(self, name: str | PurePosixPath) -> "BucketPath":
        return dataclasses.replace(self, key=self.key / name)

    name = property(lambda self: self.key.name)
    stem = property(lambda self: self.key.stem)
    suffix = property(lambda self: self.key.suffix)
    parent = property(lambda self: dataclasses.replace(self, key=self.key.parent))

    def with_name(self, name: str) -> "BucketPath":
        """Another object in the same folder."""
        return self.parent / name

    def relative_to(self, folder: "BucketPath") -> PurePosixPath:
        """The path from a folder on."""
        return self.key.relative_to(folder.key)

    def absolute(self) -> "BucketPath":
        """The same path."""
        return self

    resolve = absolute

    def is_symlink(self) -> bool:
        """False."""
        return False

    def is_file(self) -> bool:
        """Whether there is an object of this name."""
        return bool(self.key.parts) and bool(self._listed(str(self.key), f"{self.key}\x01"))

    def is_dir(self) -> bool:
        """Whether there are objects below this name."""
        return bool(self._below())

    def exists(self) -> bool:
        """Whether either is true."""
        return self.is_file() or self.is_dir()

    def stat(self) -> SimpleNamespace:
        """The `st_size` of an object, which this reads."""
        return SimpleNamespace(st_size=len(self.read_bytes()))

    def iterdir(self) -> Iterator["BucketPath"]:
        """The objects and folders in this folder."""
        return self.glob("*")

    def glob(self, pattern: str) -> Iterator["BucketPath"]:
        """The objects and folders below this one that match a pattern, which may start with `**/`."""
        wanted = pattern.removeprefix("**/").split("/")
        for path in sorted({path for file in self._below() for path in (file, *file.parents)}):
            parts = path.parts[-len(wanted) :] if pattern.startswith("**/") else path.parts
            if len(parts) == len(wanted) and all(map(fnmatch.fnmatchcase, parts, wanted)):
                yield self / path

    def rglob(self, pattern: str) -> Iterator["BucketPath"]:
        """Like `glob`, at any depth."""
        return self.glob(f"**/{pattern}")

    def read_bytes(self, start: int = 0, stop: int | None = None) -> bytes:
        """The content of an object, or a range of it."""
        part = {} if stop is None else {"byte_range": slice(start, stop)}
        found = self._asked("read", str(self.key), **part)
        if found.state != "value":
            raise FileNotFoundError(errno.ENOENT, os.strerror(errno.ENOENT), str(self))
        return found.value

    def write_bytes(self, content: Any) -> None:
        """Replaces an object, in one step."""
        self._asked("write", str(self.key), bytes(content))
        if (self.scheme, self.bucket) not in _listable:
            _require_listing(self, self.is_file())
            _listable.add((self.scheme, self.bucket))

    def read_text(self, encoding: str = "utf-8") -> str:
        """The content as text."""
        return self.read_bytes().decode(encoding)

    def write_text(self, text: str, encoding: str = "utf-8") -> None:
        """Replaces an object by a text."""
        self.write_bytes(text.encode(encoding))

    def open(self, mode: str = "r", encoding: str = "utf-8", newline: str | None = None) -> Any:
        """A file in memory; one for writing is sent when it is closed."""
        if mode not in ("r", "rb", "w", "wb"):
            raise ValueError(
                f"{self}: a file in a cloud bucket cannot be opened in the mode {mode!r}. Use 'r', 'rb', 'w' or 'wb', "
                "which read or write the whole file."
            )
        file: Any = _Upload(self) if "w" in mode else io.BufferedReader(io.BytesIO(self.read_bytes()))
        return file if "b" in mode else io.TextIOWrapper(file, encoding, newline=newline)

    def append(self, content: bytes) -> None:
        """Appends to an object. That may wait in memory, but never past this process's next request to a bucket."""
        _appended.add(self, content)

    def mkdir(self, parents: bool = False, exist_ok: bool = False) -> None:
        """Does nothing, since a folder exists by its objects."""

    def rmdir(self) -> None:
        """Does nothing, for the same reason."""

    def unlink(self, missing_ok: bool = False) -> None:
        """Deletes an object."""
        if not missing_ok and not self.is_file():
            raise FileNotFoundError(errno.ENOENT, os.strerror(errno.ENOENT), str(self))
        self._asked("write", str(self.key), None)

    def rmtree(self) -> None:
        """Deletes all objects below this name."""
        self._asked("delete_range", _key_range(*self._bounds()))

    def replace(self, target: "BucketPath") -> None:
        """Moves an object or a folder, by copying and deleting one object after another."""
        for name in self._below() or [PurePosixPath()]:
            (target / name).write_bytes((self / name).read_bytes())
            (self / name).unlink(missing_ok=True)

    def _bounds(self) -> tuple[str, str]:
        return (f"{self.key}/", f"{self.key}0") if self.key.parts else ("", "")  # "0" follows "/"

    def _below(self) -> list[PurePosixPath]:
        # Names that no file could have are left out, such as the "folder/" of a cloud console.
        names = (name for name in self._listed(*self._bounds()) if not {"", ".."} & set(name.split("/")))
        return [PurePosixPath(name).relative_to(self.key) for name in names]

    def _listed(self, first: str, end: str) -> list[str]:
        return [name.decode() for name in self._asked("list", _key_range(first, end))]

    def _asked(self, method: str, *args: Any, **kwargs: Any) -> Any:
        _appended.send()
        store = _store(self)
        try:
            size = sum(len(x) for x in args if isinstance(x, bytes | bytearray))
            return self._answer(getattr(store, method)(*args, **kwargs), size)
        except ValueError as error:  # TensorStore's type for all failures
            raise OSError(errno.EIO, _reason(error), str(self)) from error

    def _answer(self, request: Any, size: int) -> Any:
        """Waits for a request that sends so many bytes. A short outage must not end a long run, nor pass unseen."""
        with contextlib.suppress(TimeoutError):
            return request.result(_SILENT)
        limit = _LAST_ANSWER + size / _SLOWEST
        from jfed import messages  # which imports JAX, as `jfed --help` must not

        messages.note(f"{self} has not answered in {_SILENT:g} s. jfed waits for up to {limit / 60:.0f} more minutes.")
        try:
            return request.result(limit)
        except TimeoutError:
            request.cancel()
            raise OSError(errno.ETIMEDOUT, "the bucket does not answer", str(self)) from None


class _Upload(io.BytesIO):
    def __init__(self, path: BucketPath):
        super().__init__()
        self._path = path

    def __exit__(self, kind: Any, *_: Any) -> None:
        if kind is None:
            self.close()
        super().close()  # after an error nothing is sent

    def close(self) -> None:
        if not self.closed:
            content = self.getvalue()
            super().close()
            self._path.write_bytes(content)


class _Appended:
    """Bytes that wait to be appended."""

    def __init__(self) -> None:
        self._lock = threading.RLock()
        self._waiting: dict[BucketPath, bytes] = {}
        self._next = 0.0

    def add(self, path: BucketPath, content: bytes) -> None:
        with self._lock:
            self._waiting[path] = self._waiting.get(path, b"") + content
            if time.monotonic() >= self._next:
                self.send()

    def send(self) -> None:
        with self._lock:
            waiting, self._waiting = self._waiting, {}
            try:
                for path in list(waiting):
                    path.write_bytes(_content_or_nothing(path) + waiting[path])
                    del waiting[path]
                    self._next = time.monotonic() + _PAUSE
            finally:
                self._waiting = waiting


_appended = _Appended()
_stores: dict[tuple[str, str], Any] = {}
_listable: set[tuple[str, str]] = set()  # the buckets whose listing has shown an object that this process wrote


def _content_or_nothing(path: BucketPath) -> bytes:
    try:
        return path.read_bytes()
    except FileNotFoundError:
        return b""


def _require_listing(path: BucketPath, is_listed: bool) -> None:
    """Refuses a bucket that hides an object which exists. TensorStore takes a listing that Google refuses for empty."""
    if not is_listed:
        raise ValueError(
            f"{path}: the objects in this bucket cannot be listed, so a run could not resume from it. Get the "
            "permission to list them, which is storage.objects.list on Google Cloud and s3:ListBucket on S3."
        )


def _store(path: BucketPath) -> Any:
    """TensorStore's client for a bucket, once that has answered."""
    if (path.scheme, path.bucket) not in _stores:
        driver = SCHEMES[path.scheme]
        spec = {"driver": driver, "bucket": path.bucket, f"{driver}_request_retries": _RETRIES}
        spec |= _of_s3() if driver == "s3" else {}
        probe = str(path.key / "config.json")  # below the path, since the user may have no right to list others
        try:
            store = _tensorstore().KvStore.open(spec).result(_FIRST_ANSWER)
            exists = store.read(probe).result(_FIRST_ANSWER).state == "value"
            is_listed = bool(store.list(_key_range(probe, f"{probe}\x01")).result(_FIRST_ANSWER))
        except (ValueError, TimeoutError) as error:
            reason = _reason(error) or f"no answer in {_FIRST_ANSWER:g} seconds"
            raise ValueError(
                f"{path}: the bucket cannot be read ({reason}). Check the bucket's name, the network and your "
                "credentials."
            ) from error
        if exists:
            _require_listing(path, is_listed)
        _stores[path.scheme, path.bucket] = store
    return _stores[path.scheme, path.bucket]


def _of_s3() -> dict[str, Any]:
    """The server, the region and the keys that the variables of Amazon's own tools name."""
    endpoint = os.environ.get("AWS_ENDPOINT_URL_S3") or os.environ.get("AWS_ENDPOINT_URL")
    region = os.environ.get("AWS_REGION") or os.environ.get("AWS_DEFAULT_REGION") or "us-east-1"
    found: dict[str, Any] = {"endpoint": endpoint.rstrip("/"), "aws_region": region} if endpoint else {}
    return found | ({"aws_credentials": {"type": "environment"}} if os.environ.get("AWS_ACCESS_KEY_ID") else {})


@functools.cache
def _tensorstore() -> Any:
    import tensorstore

    atexit.register(_appended.send)  # after the import, so that it runs before TensorStore ends
    return tensorstore


def _key_range(first: str, end: str) -> Any:
    return _tensorstore().KvStore.KeyRange(first, end)


def _reason(error: Exception) -> str:
    """TensorStore's message on one line, without the places in its source."""
    return " ".join(str(error).partition(" [")[0].split())[:300]
