"""Saves and restores any pytree bit for bit, and detects damaged checkpoints.

`save` lets Orbax write the arrays under a temporary name, adds a manifest (path, shape and dtype of
every leaf, SHA-256 of every file), and renames the folder at the end, so that a killed process never
leaves an incomplete checkpoint under a final name. `restore` checks every file before it reads any. It
writes and deletes nothing, so that a damaged or foreign folder stays unchanged.

    folder/step_00000020/jfed.json      the manifest
    folder/step_00000020/arrays/        an Orbax checkpoint
    folder/step_00000010/               the step before, in case the newest is damaged
"""

import contextlib
import hashlib
import json
import logging
import os
import re
import shutil
import threading
import warnings
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import jax
import numpy as np

from jfed import _files, _leaves, _validate
from jfed.core import Tree

_FORMAT = 1
_STEP = re.compile(r"step_(\d{8,})")
# A killed `save` may leave such folders behind: steps that were being written or deleted.
_LEFTOVER = re.compile(r"step_\d{8,}\.(saving|deleting)")


class _Unfit(Exception):
    """A step that is readable but does not fit; the message completes 'step 7 ...'."""


class _Damaged(_Unfit):
    """A step whose files differ from its manifest."""


def save(folder: str | os.PathLike, step: int, tree: Tree, *, keep: int = 2) -> None:
    """Writes `tree` as a step of `folder`, and returns when it is on disk.

    Guarantees:
      * The step appears by one rename: it is complete or absent.
      * Steps are never overwritten. Steps before the latest `keep` are removed, except folders without
        a manifest of jfed.

    Args:
      folder: created if it does not exist.
      step: usually the rounds completed; must be above every step in the folder.
      tree: leaves are JAX arrays (typed keys included), numpy arrays or Python numbers.
      keep: number of steps to keep, at least 1.

    Raises:
      ValueError: if `folder` cannot be written, or holds other files or a step that is not earlier.
    """
    from orbax.checkpoint import v1 as ocp

    folder = _files.located(folder).absolute()
    _validate.at_least_one("save", "keep", keep, "2 leaves one in reserve")
    newest = latest(folder)
    floor = 0 if newest is None else newest + 1
    if not _validate.is_whole(step, floor):
        raise ValueError(
            f"save(step={step!r}): step must be a whole number of at least {floor} in {folder}, where nothing is "
            "overwritten; restore the newest step first, or choose another folder."
        )
    leaves, arrays = _leaves.pack(tree)
    path = _path(folder, step)
    partial = path.with_name(path.name + ".saving")
    writer = jax.process_index() == 0
    try:
        folder.mkdir(parents=True, exist_ok=True)
        if writer:
            for name in filter(_LEFTOVER.fullmatch, os.listdir(folder)):
                shutil.rmtree(folder / name, ignore_errors=True)  # a network file system may still hold a file
            partial.mkdir()
        # The step itself is an array too, because Orbax refuses an empty tree.
        with _quiet():
            ocp.save(partial / "arrays", arrays | {"step": np.asarray(step, np.int64)})
        if writer:
            body = {"format": _FORMAT, "step": int(step), "leaves": leaves, "files": _digests(partial)}
            _files.write(partial / "jfed.json", json.dumps({"manifest": body, "sha256": _digest(body)}))
            partial.rename(path)
            for old in _steps(os.listdir(folder))[:-keep]:
                _remove(folder, old)
    except OSError as error:
        raise ValueError(f"save({folder}): cannot be written ({error.strerror}); choose another folder.") from error
    if jax.process_count() > 1:
        from jax.experimental import multihost_utils

        multihost_utils.sync_global_devices(f"jfed.checkpoint.save {path.name}")


def latest(folder: str | os.PathLike) -> int | None:
    """Returns the newest step in `folder`, or None if there is no checkpoint yet; it reads only names.

    Raises:
      ValueError: if `folder` is a file, or holds other files and no checkpoint.
    """
    folder = _files.located(folder).absolute()
    if folder.exists() and not folder.is_dir():
        raise ValueError(f"{folder}: is a file, not a folder of checkpoints; choose another folder.")
    names = sorted(path.name for path in folder.iterdir()) if folder.exists() else []
    if steps := _steps(names):
        return steps[-1]
    # Hidden files are those of the system, such as .DS_Store and .nfs0001.
    if others := [name for name in names if not _LEFTOVER.fullmatch(name) and not name.startswith(".")]:
        raise ValueError(
            f"{folder}: holds no jfed checkpoint but other files ({', '.join(others[:3])}); "
            "choose a new or empty folder."
        )
    return None


def restore(folder: str | os.PathLike, like: Tree, *, step: int | None = None) -> tuple[int, Tree]:
    """Restores a step, checked against its manifest, with the structure of `like`.

    Leaves have the bits that were saved. If a leaf of `like` is committed to devices, or is a
    `ShapeDtypeStruct` with a sharding, the restored leaf gets the same sharding. Other arrays are
    uncommitted on the default device, like new ones. Numpy arrays and Python numbers keep their types.
    The sharding, the mesh and the number of processes at the time of saving do not matter. A sharded
    leaf is read in parts, and each process needs memory only for its own parts.

    Args:
      folder: as given to `save`.
      like: a pytree of arrays or of `ShapeDtypeStruct`s, as from `jax.eval_shape`.
      step: the step to restore, which is returned with the tree; by default the newest.

    Raises:
      ValueError: if there is no such step, it is damaged, or its leaves are not those of `like`. It never
        falls back to an older step; the message names the newest intact one.

    >>> import tempfile
    >>> import jax.numpy as jnp
    >>> tree = {"w": jnp.arange(3.0), "key": jax.random.key(0)}
    >>> with tempfile.TemporaryDirectory() as folder:
    ...     save(folder, 3, tree)
    ...     print(latest(folder))
    ...     step, tree = restore(folder, jax.eval_shape(lambda: tree))
    3
    >>> print(step, tree["w"], jax.random.key_data(tree["key"]))
    3 [0. 1. 2.] [0 0]
    """
    from orbax.checkpoint import v1 as ocp

    folder = _files.located(folder).absolute()
    newest = latest(folder)
    if newest is None:
        raise ValueError(f"restore({folder}): holds no checkpoint; check the path, or start afresh.")
    step = newest if step is None else step
    steps = _steps(os.listdir(folder))
    if step not in steps:
        raise ValueError(f"restore(step={step!r}): {folder} holds steps {steps}; choose one of them.")
    try:
        leaves = _verified(folder, step)
        if difference := _leaves.difference(leaves, like):
            cure = "restore with the model and method it was saved with, or choose another folder."
            raise _Unfit(f"{difference}; {cure}")
    except _Damaged as error:
        cure = "no other step is intact; choose a new folder to start afresh."
        for spare in sorted(set(steps) - {step}, reverse=True):
            with contextlib.suppress(_Unfit):
                _verified(folder, spare)
                cure = f"step {spare} is intact: use step={spare}, or move {_path(folder, step).name} away."
                break
        raise ValueError(f"restore({folder}): step {step} {error}; {cure}") from error
    except _Unfit as error:
        raise ValueError(f"restore({folder}): step {step} {error}") from error
    wanted = _leaves.stored(leaves, like)
    with _quiet():
        arrays = ocp.load(_path(folder, step) / "arrays", wanted | {"step": np.empty((), np.int64)})
    return int(step), _leaves.unpack(arrays, leaves, like)


def _verified(folder: Path, step: int) -> list[dict[str, Any]]:
    """Returns the leaves in a step's manifest, once all files listed there are intact.

    This runs before Orbax reads anything: on damaged files Orbax raises many kinds of errors, some in its own threads.
    """
    path = _path(folder, step)
    if not (path / "jfed.json").is_file():
        raise _Damaged("has lost its manifest jfed.json, or is not a jfed checkpoint")
    try:
        manifest = _files.read_json(path / "jfed.json")
        body = manifest["manifest"]
        sound = manifest["sha256"] == _digest(body) and body["step"] == step
    except _files.MISFIT:
        sound = False
    if not sound:
        raise _Damaged("has a damaged manifest jfed.json")
    if body["format"] != _FORMAT:
        raise _Unfit(f"has format {body['format']}, this jfed reads {_FORMAT}; use the jfed that wrote it.")
    found = _digests(path)
    for name, digest in body["files"].items():
        if found.get(name) != digest:
            raise _Damaged(f"has {'damaged' if name in found else 'lost'} its file {name}")
    return body["leaves"]


def _digests(path: Path) -> dict[str, str]:
    """Computes the SHA-256 of every file below `path`, except the manifest."""
    found = {}
    for file in sorted((path / "arrays").rglob("*")):
        if file.is_file():
            with open(file, "rb") as stream:
                found[file.relative_to(path).as_posix()] = hashlib.file_digest(stream, "sha256").hexdigest()
    return found


def _digest(body: dict[str, Any]) -> str:
    """Computes the SHA-256 of a manifest, independent of the order of its keys."""
    return hashlib.sha256(json.dumps(body, sort_keys=True).encode()).hexdigest()


def _remove(folder: Path, step: int) -> None:
    """Deletes a step written by `save`; it is renamed first, so that no partial step keeps its name."""
    path = _path(folder, step)
    if (path / "jfed.json").is_file():
        shutil.rmtree(path.rename(path.with_name(path.name + ".deleting")), ignore_errors=True)


def _path(folder: Path, step: int) -> Path:
    return folder / f"step_{step:08d}"


def _steps(names: list[str]) -> list[int]:
    return sorted(int(match[1]) for name in names if (match := _STEP.fullmatch(name)))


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
