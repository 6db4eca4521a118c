"""The files of client states on disk.

A file is written once and never changed, so that checkpoints can share it by a hard link. It is removed when no state
refers to it any more.
"""

import contextlib
import functools
import itertools
import os
import shutil
import socket
import tempfile
import weakref
from pathlib import Path
from typing import Any

import numpy as np

from jfed._storage import _files

_PREFIX = "jfed-client-state-"


class Folder:
    """A new working folder below `parent`, which lasts as long as a state uses it.

    Making one removes those that killed processes of this machine have left in `parent`.
    """

    def __init__(self, parent: Path):
        try:
            parent.mkdir(parents=True, exist_ok=True)
            remove_abandoned(parent)
            self.path = Path(tempfile.mkdtemp(prefix=_PREFIX, dir=parent)).absolute()
        except OSError as error:
            raise _unwritable(parent, error) from error
        self._names = itertools.count()
        lock = _locked(self.path)
        if lock is not None:
            (self.path / _mark()).touch()  # from now on, a free lock shows that this process has ended
        weakref.finalize(self, _remove, self.path, lock, os.getpid())

    def __reduce__(self) -> Any:
        return Folder, (self.path.parent,)  # a new one, whose names and lifetime are its own

    def write(self, row: np.ndarray) -> "File":
        """Writes the bytes of one client to a new file."""
        file = self._new()
        try:
            file.path.write_bytes(row.data)
        except OSError as error:
            raise _unwritable(self.path.parent, error) from error
        return file

    def link(self, source: Path) -> "File":
        """Makes a new file with the content of another."""
        file = self._new()
        try:
            link(source, file.path)
        except OSError as error:
            raise _unwritable(self.path.parent, error) from error
        return file

    def _new(self) -> "File":
        file = File(self.path / str(next(self._names)))
        weakref.finalize(file, _unlink, file.path, self, os.getpid())
        return file


class File:
    """The bytes of one client, which begin at `offset` if the file has those of several."""

    def __init__(self, path: Path, offset: int | None = None):
        self.path, self.offset = path, offset

    def read_into(self, row: np.ndarray, start: int = 0) -> None:
        """Fills `row` with the client's bytes from `start` on."""
        if _files.in_bucket(self.path):
            row[:] = np.frombuffer(fetched(self.path), np.uint8, row.size, (self.offset or 0) + start)
            return
        count = 0
        with contextlib.suppress(FileNotFoundError), open(self.path, "rb") as stream:
            stream.seek((self.offset or 0) + start)
            count = stream.readinto(row.data)
        if count != row.size:
            raise ValueError(
                f"client_state: the file {self.path}, which stores a client's state, was removed or cut short. Resume "
                "the run from its last checkpoint."
            )

    @functools.cached_property
    def sha256(self) -> str:
        """Of the whole file."""
        return _files.sha256(self.path)


@functools.lru_cache(1)
def fetched(path: Path) -> bytes:
    """The content of a file in a bucket; the last one is kept, since its rows are read in order."""
    return path.read_bytes()


def link(source: Path, target: Path) -> None:
    """Gives a file a second name, or copies it where the file system cannot."""
    try:
        os.link(source, target)
    except OSError:
        shutil.copyfile(source, target)


def _unwritable(folder: Path, error: OSError) -> ValueError:
    return ValueError(
        f"client_state: {folder} cannot be written ({error.strerror}); make room on that disk, or give another folder, "
        "as in client_state='disk:FOLDER'."
    )


def _locked(folder: Path) -> Any:
    """Takes the lock of a working folder; None if another has it, or if the file system has no locks."""
    import filelock

    lock = filelock.FileLock(folder / "lock", fallback_to_soft=False, thread_local=False)
    try:
        lock.acquire(blocking=False)
    except (OSError, NotImplementedError):
        return None
    return lock


def remove_abandoned(parent: Path, *, of_any_machine: bool = False) -> None:
    """Removes the working folders that killed processes of this machine have left in `parent`.

    On some shared file systems a lock holds only within one machine, so a free one says nothing about the others.
    `of_any_machine` is for a folder that only one run uses.
    """
    for mark in list(parent.glob(f"{_PREFIX}*/locked*")):
        if (of_any_machine or mark.name == _mark()) and (lock := _locked(mark.parent)) is not None:
            _remove(mark.parent, lock, os.getpid())


def _mark() -> str:
    return f"locked-on-{socket.gethostname()}"


def _remove(folder: Path, lock: Any, owner: int) -> None:
    if os.getpid() != owner:  # a forked process, such as the worker of a data loader
        return
    if lock is not None:
        lock.release()
    shutil.rmtree(folder, ignore_errors=True)


def _unlink(path: Path, folder: Folder, owner: int) -> None:
    del folder  # which stays until its last file is gone
    if os.getpid() == owner:
        path.unlink(missing_ok=True)
