"""The arrays of formats 1 and 2, which Orbax writes for one process on a disk."""

import contextlib
import errno
import logging
import os
import shutil
import threading
import warnings
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import jax
import numpy as np

from jfed._distributed import _processes
from jfed._storage import _files

# Orbax keeps the id of the current save or load in one variable of the process, and by that id the writers of a save
# wait for its folder. If another thread advances it, they write too early. It is reentrant for handlers of signals.
_ONE_OPERATION = threading.RLock()


def save(path: Path, step: int, arrays: dict[str, Any]) -> dict[str, str]:
    """Writes arrays below a step's folder, and returns the SHA-256 of each file."""
    from orbax.checkpoint import v1 as ocp

    context = ocp.Context()
    # Orbax finds the parts of its usual format by a pattern, in which brackets of the path would not match.
    context.array.saving.use_ocdbt = "[" not in str(path)
    with _ONE_OPERATION, _quiet(), context, _named_full_disk(path, arrays):
        # The step itself is an array too, because Orbax refuses an empty tree.
        ocp.save(path / "arrays", arrays | {"step": np.asarray(step, np.int64)})
    files = sorted(file for file in (path / "arrays").rglob("*") if file.is_file())
    return {file.relative_to(path).as_posix(): _files.sha256(file) for file in files}


def load(path: Path, wanted: dict[str, Any]) -> dict[str, Any]:
    """Reads arrays like those that are `wanted`; of a step that was uploaded to a bucket, from a temporary copy."""
    from orbax.checkpoint import v1 as ocp

    context = ocp.Context()
    if _processes.is_apart():
        context.multiprocessing.primary_host = jax.process_index()
        context.multiprocessing.active_processes = {jax.process_index()}
    with _files.on_disk(path / "arrays") as arrays, _ONE_OPERATION, _quiet(), context:
        return ocp.load(arrays, wanted | {"step": np.empty((), np.int64)})


@contextlib.contextmanager
def _named_full_disk(folder: Path, arrays: dict[str, Any]) -> Iterator[None]:
    """Raises an `OSError` in place of the `ValueError` by which Orbax reports that the arrays have no room."""
    try:
        yield
    except ValueError as error:
        if shutil.disk_usage(folder).free > sum(x.nbytes for x in arrays.values()):
            raise
        raise OSError(errno.ENOSPC, os.strerror(errno.ENOSPC)) from error


@contextlib.contextmanager
def _quiet() -> Iterator[None]:
    """Hides Orbax's log lines and warnings, which are meant for its developers."""

    def drop(record: logging.LogRecord) -> bool:  # a filter for each call: a thread may save while another reads
        return False

    logger = logging.getLogger("absl")
    logger.addFilter(drop)
    # Warning filters hold for all threads, so only the main thread may change them for a while.
    main = threading.current_thread() is threading.main_thread()
    try:
        with warnings.catch_warnings(action="ignore") if main else contextlib.nullcontext():
            yield
    finally:
        logger.removeFilter(drop)
