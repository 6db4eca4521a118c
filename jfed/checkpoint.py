"""Saves and restores any pytree bit for bit, and detects damaged checkpoints.

`save` lets Orbax write the arrays under a temporary name, adds a manifest (path, shape and dtype of
every leaf, SHA-256 of every file), and renames the folder at the end, so that a killed process never
leaves an incomplete checkpoint under a final name. `restore` checks every file before it reads any. It
writes and deletes nothing, so that a damaged or foreign folder stays unchanged.

    folder/step_00000020/jfed.json      the manifest
    folder/step_00000020/arrays/        an Orbax checkpoint
    folder/step_00000020/clients/       the states of clients, if they are offloaded or those of a large recorded run
    folder/step_00000010/               the step before, in case the newest is damaged

The manifest's entry for a leaf also describes the array that is stored for it, which differs for typed keys.
"""

import contextlib
import errno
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
import jax.numpy as jnp
import numpy as np
from jax.sharding import NamedSharding

from jfed import _files, _offload, _validate
from jfed._offload import saving
from jfed.core import Tree

_FORMAT = 1
_WITH_CLIENTS = 2  # the format of steps that have a folder `clients`
_NUMBERS = bool | int | float | complex
_STEP = re.compile(r"step_(\d{8,})")
_SUMS = re.compile(r"\.(server|memory)\b")  # of servers and peers, which older runs kept in the dtype of the model
_LORA_ON_LORA = re.compile(r"\.params\.a\[.*\['a'\]$")  # which older runs trained without being asked
# A killed `save` may leave such folders behind: steps that were being written or deleted.
_LEFTOVER = re.compile(r"step_\d{8,}\.(saving|deleting)")


class _Damaged(ValueError):
    """A step whose files differ from its manifest; the message completes 'step 7 ...'."""


def save(folder: str | os.PathLike, step: int, tree: Tree, *, keep: int = 2) -> None:
    """Writes `tree` as a step of `folder`, and returns when it is on disk.

    Guarantees:
      * The step appears by one rename: it is complete or absent.
      * Steps are never overwritten. Steps before the latest `keep` are removed, except folders without
        a manifest of jfed.

    `folder` is created if it does not exist. `step`, usually the rounds completed, must be above every step in it, and
    `keep` at least 1. Leaves are JAX arrays (typed keys included), numpy arrays or Python numbers.

    Raises:
      ValueError: if `folder` cannot be written, or holds other files or a step that is not earlier.
    """
    from orbax.checkpoint import v1 as ocp

    folder = _files.located(folder).absolute()
    _validate.at_least_one("save", "keep", keep, "2 leaves one in reserve")
    newest = latest(folder)
    cure = f"nothing in {folder} is overwritten, so restore the newest step first, or choose another folder"
    _validate.whole_number("save", "step", step, cure, low=0 if newest is None else newest + 1)
    leaves, arrays = _pack(tree)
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
        context = ocp.Context()
        # Orbax finds the parts of its usual format by a pattern, in which brackets of the path would not match.
        context.array.saving.use_ocdbt = "[" not in str(folder)
        with _quiet(), context, _named_full_disk(folder, arrays):
            ocp.save(partial / "arrays", arrays | {"step": np.asarray(step, np.int64)})
        if writer:
            body = {"format": _FORMAT, "step": int(step), "leaves": leaves} | _finished(partial, tree)
            _files.write(partial / "jfed.json", json.dumps({"manifest": body, "sha256": _digest(body)}))
            partial.rename(path)
            for old in _steps(os.listdir(folder))[:-keep]:
                _remove(folder, old)
    except OSError as error:
        if writer:
            shutil.rmtree(partial, ignore_errors=True)  # which would keep a full disk full
        cure = "choose another folder" + (", or make room" if error.errno in (errno.ENOSPC, errno.EDQUOT) else "")
        raise ValueError(f"save({folder}): cannot be written ({error.strerror}); {cure}.") from error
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


def is_intact(folder: str | os.PathLike, step: int) -> bool:
    """Whether the files of a step are those that its manifest lists."""
    try:
        _verified(_files.located(folder).absolute(), step)
    except _Damaged:
        return False
    return True


def restore(folder: str | os.PathLike, like: Tree, *, step: int | None = None) -> tuple[int, Tree]:
    """Restores a step, checked against its manifest, with the structure of `like`.

    Leaves have the values that were saved; 16-bit sums of servers and peers become float32. If a leaf of `like`
    is committed to devices, or is a `ShapeDtypeStruct` with a sharding, the restored leaf gets the same sharding. Other
    arrays are uncommitted on the default device, like new ones. Numpy arrays and Python numbers keep their types. The
    sharding, the mesh and the number of processes at the time of saving do not matter. A sharded leaf is read in parts,
    and each process needs memory only for its own parts.

    `like` is a pytree of arrays or of `ShapeDtypeStruct`s, as from `jax.eval_shape`. Returns `(step, tree)`, by default
    of the newest step.

    Raises:
      ValueError: if there is no such step, it is damaged, or its leaves are not those of `like`. It never
        falls back to an older step; the message names the newest intact one.

    >>> import tempfile
    >>> tree = {"w": jnp.arange(3.0), "key": jax.random.key(0)}
    >>> with tempfile.TemporaryDirectory() as folder:
    ...     save(folder, 3, tree)
    ...     print(latest(folder))
    ...     step, tree = restore(folder, jax.eval_shape(lambda: tree))
    3
    >>> print(step, tree["w"], jax.random.key_data(tree["key"]))
    3 [0. 1. 2.] [0 0]
    """
    folder = _files.located(folder).absolute()
    newest = latest(folder)
    if newest is None:
        raise ValueError(f"restore({folder}): holds no checkpoint; check the path, or start afresh.")
    step = newest if step is None else step
    steps = _steps(os.listdir(folder))
    if step not in steps:
        raise ValueError(f"restore(step={step!r}): {folder} holds steps {steps}; choose one of them.")
    try:
        body = _verified(folder, step)
    except _Damaged as error:
        cure = "no other step is intact; choose a new folder to start afresh."
        for spare in sorted(set(steps) - {step}, reverse=True):
            with contextlib.suppress(ValueError):
                _verified(folder, spare)
                cure = f"step {spare} is intact: use step={spare}, or move {_path(folder, step).name} away."
                break
        raise ValueError(f"restore({folder}): step {step} {error}; {cure}") from error
    leaves = body["leaves"]
    single = {name for name, leaf in _named(like) if _kind(leaf)["dtype"] == "float32" and _SUMS.search(name)}
    for entry in leaves:
        if "stored" in entry and entry["path"] in single and entry["dtype"] in ("bfloat16", "float16"):
            entry["dtype"] = entry["stored"]["dtype"] = "float32"
    if difference := _difference(leaves, like):
        cure = "restore with the model and method it was saved with, or choose another folder."
        if any(_LORA_ON_LORA.search(entry["path"]) for entry in leaves):
            cure = "its method made new LoRA matrices for those of the model, so give that method whole_model=True."
        raise ValueError(f"restore({folder}): step {step} {difference}; {cure}")
    return int(step), _load(_path(folder, step), leaves, body.get("clients", []), like)


def _finished(path: Path, tree: Tree) -> dict[str, Any]:
    """Writes the offloaded client states of a tree, and returns what the manifest says of them and of all files."""
    entries, known = [], {}
    for number, store in enumerate(_offload.stores(tree)):
        entry, digests = saving.save(store, path / "clients" / str(number))
        entries.append(entry)
        known |= digests
    return {"files": _digests(path, known)} | ({"format": _WITH_CLIENTS, "clients": entries} if entries else {})


def _pack(tree: Tree) -> tuple[list[dict[str, Any]], dict[str, Any]]:
    """Returns the manifest's entry for each leaf, and the arrays to write by their entry's index.

    Sharded arrays are written part by part, others as numpy. Orbax refuses empty arrays, which only have an entry.
    """
    entries, arrays, stores = [], {}, _offload.stores(tree)
    for index, (name, leaf) in enumerate(_named(tree)):
        if isinstance(leaf, _offload.Offloaded):
            entries.append({"path": name, "clients": stores.index(leaf.store), "column": leaf.column} | _kind(leaf))
            continue
        if not isinstance(leaf, jax.Array | np.ndarray | np.generic | _NUMBERS):
            raise ValueError(f"save: leaf {name or 'tree'} is a {type(leaf).__name__}; save arrays and numbers only.")
        entry = {"path": name} | _kind(leaf)
        if isinstance(leaf, jax.Array) and jnp.issubdtype(leaf.dtype, jax.dtypes.prng_key):
            entry["impl"] = str(jax.random.key_impl(leaf))
            leaf = jax.random.key_data(leaf)
        if not isinstance(leaf, jax.Array) or leaf.is_fully_replicated:
            leaf = np.asarray(leaf)
        entries.append(entry | {"stored": _kind(leaf)})
        if leaf.size:
            arrays[str(index)] = leaf
    return entries, arrays


def _difference(entries: list[dict[str, Any]], like: Tree) -> str:
    """Names the first leaf that differs between the entries and `like`; '' if there is none.

    >>> entries, _ = _pack({"w": np.zeros(3, np.float32)})
    >>> _difference(entries, {"w": np.zeros(4, np.float32)})
    "has ['w'] as float32[3], the tree to restore has it as float32[4]"
    """
    wanted = {name: _kind(leaf) for name, leaf in _named(like)}
    held = {entry["path"]: entry for entry in entries}
    for name in [*wanted, *held]:
        if name not in held:
            return f"has no leaf {name or 'tree'}, which the tree to restore has"
        if name not in wanted:
            return f"has a leaf {name or 'tree'}, which the tree to restore has not"
        have, want = (f"{kind['dtype']}{kind['shape']}" for kind in (held[name], wanted[name]))
        if have != want:
            return f"has {name or 'tree'} as {have}, the tree to restore has it as {want}"
    return ""


def _load(path: Path, entries: list[dict[str, Any]], clients: list[dict[str, Any]], like: Tree) -> Tree:
    """Reads a tree like `like`, of the same kinds of leaves on the same devices; matched by path, not order.

    Arrays are read as numpy unless `like` has them in parts; then each process reads only its devices' parts.
    """
    from orbax.checkpoint import v1 as ocp

    leaves, wanted = dict(_named(like)), {}
    stores = [saving.opened(entry, path / "clients" / str(number)) for number, entry in enumerate(clients)]
    offloaded = {}
    for index, entry in enumerate(entries):
        if "clients" in entry:
            offloaded[str(index)] = _offload.Offloaded(stores[entry["clients"]], entry["column"])
            continue
        shape, dtype = entry["stored"]["shape"], jnp.dtype(entry["stored"]["dtype"])
        sharding = _asked(leaves[entry["path"]])  # a key's is also that of its words
        parts = isinstance(sharding, NamedSharding) and not sharding.is_fully_replicated and all(shape)
        wanted[str(index)] = jax.ShapeDtypeStruct(shape, dtype, sharding=sharding) if parts else np.empty(shape, dtype)
    stored = {index: array for index, array in wanted.items() if array.size} | {"step": np.empty((), np.int64)}
    with _quiet():
        arrays = wanted | offloaded | ocp.load(path / "arrays", stored)
    held = {entry["path"]: (arrays[str(index)], entry.get("impl")) for index, entry in enumerate(entries)}
    found = [_place(*held[name], leaf) for name, leaf in _named(like)]
    return jax.tree.structure(like).unflatten(saving.placed(found, like))


def _place(array: np.ndarray | jax.Array, impl: str | None, like: Any) -> Any:
    """Converts an array to a leaf like `like`; `impl` is the generator of a typed key."""
    if isinstance(like, _offload.Offloaded):  # `saving.placed` moves all leaves of a client together
        return array
    if isinstance(array, _offload.Offloaded):
        is_for_device = isinstance(like, jax.Array | jax.ShapeDtypeStruct)
        array = saving.on_device(array, _asked(like)) if is_for_device else np.asarray(array)
    if not isinstance(like, jax.Array | jax.ShapeDtypeStruct):
        return array.item() if isinstance(like, _NUMBERS) else array if isinstance(like, np.ndarray) else array[()]
    sharding = _asked(like)
    if isinstance(array, jax.Array):  # where it belongs
        return _weak(array, sharding) if impl is None and like.weak_type else _key(array, impl)
    if sharding is not None and not (sharding.is_fully_addressable and sharding.is_fully_replicated):
        return _key(jax.make_array_from_callback(array.shape, sharding, lambda index: array[index]), impl)
    # A copy, lest the buffer of a donated leaf be memory that numpy owns.
    leaf = jnp.array(array)
    leaf = _weak(leaf, None) if impl is None and like.weak_type else _key(leaf, impl)
    return leaf if sharding is None else jax.device_put(leaf, sharding)


def _key(array: jax.Array, impl: str | None) -> jax.Array:
    return array if impl is None else jax.random.wrap_key_data(array, impl=impl)


def _weak(array: jax.Array, sharding: Any) -> jax.Array:
    """Makes an array weakly typed: a weak float32 times bfloat16 is bfloat16, so later bits would differ."""

    def weakly(x):
        weak = jnp.full(x.shape, x.dtype.type(0).item())
        return weak.at[...].set(x) if weak.dtype == x.dtype else x

    return weakly(array) if sharding is None else jax.jit(weakly, out_shardings=sharding)(array)


def _asked(like: Any) -> Any:
    """The sharding that a leaf asks for, or None."""
    committed = isinstance(like, jax.ShapeDtypeStruct) or (isinstance(like, jax.Array) and like.committed)
    return like.sharding if committed else None


def _named(tree: Tree) -> list[tuple[str, Any]]:
    return [(jax.tree_util.keystr(path), leaf) for path, leaf in jax.tree.leaves_with_path(tree)]


def _kind(leaf: Any) -> dict[str, Any]:
    """Shape and dtype as the manifest writes them."""
    dtype = leaf.dtype if hasattr(leaf, "dtype") else np.asarray(leaf).dtype
    return {"shape": list(np.shape(leaf)), "dtype": str(dtype)}


def _verified(folder: Path, step: int) -> dict[str, Any]:
    """Returns a step's manifest, once all files listed there are intact.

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
    if body["format"] not in (_FORMAT, _WITH_CLIENTS):
        cure = f"this jfed reads {_FORMAT} and {_WITH_CLIENTS}; use the jfed that wrote it."
        raise ValueError(f"restore({folder}): step {step} has format {body['format']}, {cure}")
    found = _digests(path)
    for name, digest in body["files"].items():
        if found.get(name) != digest:
            raise _Damaged(f"has {'damaged' if name in found else 'lost'} its file {name}")
    return body


def _digests(path: Path, known: dict[Path, str] | None = None) -> dict[str, str]:
    """Computes the SHA-256 of every file below `path`, except the manifest and those that are `known`."""
    found = {}
    for file in sorted([*(path / "arrays").rglob("*"), *(path / "clients").rglob("*")]):
        if known and file in known:
            found[file.relative_to(path).as_posix()] = known[file]
        elif file.is_file():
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
