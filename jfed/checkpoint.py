"""Saves and restores any pytree bit for bit, and detects damaged checkpoints.

`save` writes the arrays into a draft, adds a manifest (path, shape and dtype of every leaf,
SHA-256 of every file), and makes the draft a step at the end, so that a killed process never
leaves an incomplete checkpoint under a final name. `restore` checks every file before it reads any. It
writes and deletes nothing, so that a damaged or foreign folder stays unchanged.

    folder/step_00000020/jfed.json      the manifest
    folder/step_00000020/arrays/        an Orbax checkpoint; in a bucket or from several processes, files of shards
    folder/step_00000020/clients/       the states of clients, if they are offloaded or those of a large recorded run
    folder/step_00000010/               the step before, in case the newest is damaged

The manifest's entry for a leaf also describes the array that is stored for it, which differs for typed keys. The state
of a round in Python, whose structure changes, is one leaf of bytes.
"""

import contextlib
import errno
import functools
import math
import os
import re
from pathlib import Path
from typing import Any

import jax
import jax.numpy as jnp
import numpy as np
from jax.sharding import NamedSharding

from jfed import tree as trees
from jfed._base import _validate
from jfed._distributed import _processes
from jfed._storage import _files, _offload, _snapshots
from jfed._storage._checkpoints import additions, by_orbax, shards, steps, workers
from jfed._storage._offload import saving
from jfed._training import _chacha20
from jfed.core import Tree

_FORMAT = 1
_WITH_CLIENTS = 2  # the format of steps that have a folder `clients`
_IN_SHARDS = 3  # the format of steps whose arrays Orbax has not written
_NUMBERS = bool | int | float | complex
_SUMS = re.compile(r"\.(server|memory)\b")  # of servers and peers, which older runs kept in the dtype of the model
_LORA_ON_LORA = re.compile(r"\.params\.a\[.*\['a'\]$")  # which older runs trained without being asked


def save(folder: str | os.PathLike, step: int, tree: Tree, *, keep: int = 2) -> None:
    """Writes `tree` as a step of `folder`, and returns when it is on disk.

    Guarantees:
      * The step appears at once: it is complete or absent.
      * Steps are never overwritten. Steps before the latest `keep` are removed, except folders without
        a manifest of jfed.
      * Threads of one process may save and restore at the same time, each in a folder of its own.

    `folder` is created if it does not exist. `step`, usually the rounds completed, must be above every step in it, and
    `keep` at least 1. Leaves are JAX arrays (typed keys included), numpy arrays or Python numbers.

    `folder` may be in a bucket, as `gs://bucket/path` or `s3://bucket/path`. With several processes, all must call
    `save` with a folder that they share, and each writes its own shards. A leaf that is no global array may
    differ between them, such as a position in their data; each then restores its own.

    Raises:
      ValueError: if `folder` cannot be written, or holds other files or a step that is not earlier.
    """
    folder = _files.stored(folder).absolute()
    _validate.at_least_one(
        "save", "keep", keep, "it is the number of checkpoints to keep, and 2 leaves a spare if the newest is damaged"
    )
    tree = trees.map_packed(lambda node: node._viewed(), tree)
    tree = jax.tree.map(_stored, tree, is_leaf=_snapshots.is_snapshot)
    leaves, arrays = _pack(tree)

    def begin() -> None:
        newest = latest(folder)
        cure = (
            f"saved steps in {folder} are never overwritten, so continue from the newest step, or choose another folder"
        )
        if newest is None:
            cure = "give the number of completed rounds"
        _validate.whole_number("save", "step", step, cure, low=0 if newest is None else newest + 1)
        steps.begin(folder, step)

    def commit(body: dict[str, Any]) -> None:
        steps.commit(folder, step, _with_clients(body, steps.draft_of(folder, step), tree))
        for old in steps.listed(folder)[0][:-keep]:
            if (steps.path_of(folder, old) / steps.MANIFEST).is_file():
                steps.remove(folder, old)

    try:
        _processes.by_first("save", begin)
        body = {"step": int(step), "leaves": leaves} | _written(steps.draft_of(folder, step), step, arrays)
        _processes.by_first("save", lambda: commit(body))
    except OSError as error:
        if not _files.in_bucket(folder):
            _files.remove_folder(steps.draft_of(folder, step))  # which would keep a full disk full
        cure = "choose another folder" + (
            ", or make room on the disk" if error.errno in (errno.ENOSPC, errno.EDQUOT) else ""
        )
        raise ValueError(f"save({folder}): the checkpoint cannot be written ({error.strerror}); {cure}.") from error


def latest(folder: str | os.PathLike) -> int | None:
    """Returns the newest step in `folder`, or None if there is no checkpoint yet; it reads only names.

    Raises:
      ValueError: if `folder` is a file, or holds other files and no checkpoint.
    """
    folder = _files.stored(folder).absolute()
    if folder.is_file():
        raise ValueError(f"{folder}: is a file, not a folder of checkpoints; choose another folder.")
    found, others = steps.listed(folder)
    if found:
        return found[-1]
    if others:
        examples = ", ".join(others[:3]) + (", ..." if len(others) > 3 else "")
        raise ValueError(
            f"{folder}: this folder contains no jfed checkpoint, but has other files ({examples}). Choose "
            "a new or empty folder to save to, or, to restore, the folder that contains the step_... folders."
        )
    return None


def is_intact(folder: str | os.PathLike, step: int) -> bool:
    """Whether the files of a step are those that its manifest lists."""
    try:
        _verified(_files.stored(folder).absolute(), step)
    except steps.Damaged:
        return False
    return True


def restore(folder: str | os.PathLike, like: Tree, *, step: int | None = None) -> tuple[int, Tree]:
    """Restores a step, checked against its manifest, with the structure of `like`.

    Leaves have the values that were saved; 16-bit sums of servers and peers become float32. If a leaf of `like`
    is committed to devices, or is a `ShapeDtypeStruct` with a sharding, the restored leaf gets the same sharding. Other
    arrays are uncommitted on the default device, like new ones. Numpy arrays and Python numbers keep their types. The
    sharding, the mesh and the number of processes at the time of saving do not matter, unless processes or
    workers had states of their own; that of ZeRO is divided anew. A sharded leaf is read in parts,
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
    folder = _files.stored(folder).absolute()
    newest = latest(folder)
    if newest is None:
        raise ValueError(
            f"restore({folder}): this folder contains no checkpoint. Check the path, or start a new run instead of "
            "restoring."
        )
    step = newest if step is None else step
    held = steps.listed(folder)[0]
    if step not in held:
        raise ValueError(
            f"restore(step={step!r}): {folder} has checkpoints only for the steps {held}. Choose one of these steps."
        )
    try:
        body = _verified(folder, step, together=True)
    except steps.Damaged as error:
        cure = "no other step is intact. Choose a new folder to start the run again."
        for spare in sorted(set(held) - {step}, reverse=True):
            with contextlib.suppress(ValueError):
                _verified(folder, spare)
                cure = (
                    f"step {spare} is intact. Give step={spare}, or move {steps.path_of(folder, step).name} out of "
                    "the folder."
                )
                break
        raise ValueError(f"restore({folder}): step {step} {error}; {cure}") from error
    leaves, packed = body["leaves"], like
    with_snapshots = trees.map_packed(lambda node: node.shapes(), packed)
    like = additions.left_out(_with_bytes(with_snapshots, leaves), {entry["path"] for entry in leaves})
    single = {name for name, leaf in _named(like) if _kind(leaf)["dtype"] == "float32" and _SUMS.search(name)}
    for entry in leaves:
        if "stored" in entry and entry["path"] in single and entry["dtype"] in ("bfloat16", "float16", "int32"):
            entry["dtype"], entry["widened"] = "float32", True
    changed = workers.changes(like, {entry["path"]: entry["shape"] for entry in leaves})
    for change in changed:
        if change.regroup is None:
            raise ValueError(f"restore({folder}): step {step} {change.refusal()}")
    wanted, like = like, workers.replaced(like, changed, functools.partial(_as_stored, leaves))
    if difference := _difference(leaves, like):
        cure = "restore with the model and method it was saved with, or choose another folder."
        if any(_LORA_ON_LORA.search(entry["path"]) for entry in leaves):
            cure = (
                "the saved run trained new LoRA matrices on top of the model's own. To resume it, give its "
                "method whole_model=True."
            )
        raise ValueError(f"restore({folder}): step {step} {difference}; {cure}")
    loaded = _load(steps.path_of(folder, step), body, like)
    loaded = workers.replaced(loaded, changed, functools.partial(_regrouped, f"restore({folder}): step {step}"), wanted)
    loaded = additions.filled_in(with_snapshots, loaded, _zeros_like)
    loaded = jax.tree.map(_restored, with_snapshots, loaded, is_leaf=_snapshots.is_snapshot)
    return int(step), trees.map_packed(lambda node, values: node._taking(values), packed, loaded)


def _as_stored(entries: list[dict[str, Any]], change: workers.Change, state: Tree) -> Tree:
    """A state in numpy, with the shapes that it has for the stored workers."""
    shapes = {entry["path"]: entry["shape"] for entry in entries}

    def one(path: tuple, leaf: Any) -> np.ndarray:
        is_by_worker = path[0].name in change.fields
        return np.empty(
            shapes.get(change.path + jax.tree_util.keystr(path), ()) if is_by_worker else leaf.shape, leaf.dtype
        )

    return jax.tree.map_with_path(one, state)


def _regrouped(where: str, change: workers.Change, stored: Tree, like: Tree) -> Tree:
    state = change.regroup and change.regroup(stored, like)
    if state is None:
        raise ValueError(f"{where} {change.refusal()}")
    return jax.tree.map(lambda x, leaf: _place(x, None, leaf), state, like)


def _zeros_like(leaf: Any) -> Any:
    if jax.dtypes.issubdtype(leaf.dtype, jax.dtypes.prng_key):
        return jax.device_put(jnp.zeros(leaf.shape, leaf.dtype), leaf.sharding)
    return _place(np.zeros(leaf.shape, leaf.dtype), None, leaf)


def _stored(leaf: Any) -> Any:
    return _snapshots.to_bytes(leaf) if _snapshots.is_snapshot(leaf) else leaf


def _restored(like: Any, leaf: Any) -> Any:
    return _snapshots.from_bytes(leaf) if _snapshots.is_snapshot(like) else leaf


def _with_bytes(like: Tree, entries: list[dict[str, Any]]) -> Tree:
    """The tree to restore, with as many bytes in place of each snapshot as were stored there."""
    shapes = {entry["path"]: entry["shape"] for entry in entries}

    def one(path: tuple, leaf: Any) -> Any:
        shape = shapes.get(jax.tree_util.keystr(path), ())
        return np.empty(shape, np.uint8) if _snapshots.is_snapshot(leaf) else leaf

    return jax.tree.map_with_path(one, like, is_leaf=_snapshots.is_snapshot)


def _written(draft: Path, step: int, arrays: dict[str, Any]) -> dict[str, Any]:
    """Writes the arrays of all processes, and returns what the manifest says of them."""
    if _processes.joined() == 1 and not _files.in_bucket(draft) and not shards.is_split_and_large([*arrays.values()]):
        return {"format": _FORMAT, "files": by_orbax.save(draft, step, arrays)}

    def own() -> tuple:
        if not _files.appears(draft):
            cure = "Give a folder on a file system that all processes share, or in a cloud bucket"
            raise ValueError(f"save({draft.parent}): process {_processes.index()} does not see this folder. {cure}.")
        return shards.save(draft, arrays | shards.of_this_process(arrays, differing))

    differing = shards.differing(arrays)
    parts = _processes.by_each("save", own)
    pieces = [shards.Piece(*piece) for some, _ in parts for piece in some]
    if sum(math.prod(piece.shape) for piece in pieces if piece.array in arrays) != sum(x.size for x in arrays.values()):
        cure = "Save the same tree in every process, sharded on a mesh that has the devices of all processes"
        raise ValueError(
            f"save({draft.parent}): the shards that the processes wrote do not add up to the complete arrays. {cure}."
        )
    return {
        "format": _IN_SHARDS,
        "pieces": pieces,
        "files": {name: digest for _, digests in parts for name, digest in digests.items()},
        "bytes": sum(x.size * x.dtype.itemsize for x in arrays.values()),
    } | ({"by_process": {"processes": _processes.count(), "arrays": differing}} if differing else {})


def _with_clients(body: dict[str, Any], draft: Path, tree: Tree) -> dict[str, Any]:
    """Writes the offloaded client states of a tree, and adds them to a manifest."""
    entries, files, size = [], dict(body["files"]), 0
    for number, store in enumerate(_offload.stores(tree)):
        entry, digests = saving.save(store, draft / "clients" / str(number))
        entries.append(entry)
        files |= {path.relative_to(draft).as_posix(): digest for path, digest in digests.items()}
        size += store.first.size * len(entry["together"])
    if not entries:
        return body
    own = {"bytes": body["bytes"] + size} if body["format"] == _IN_SHARDS else {"format": _WITH_CLIENTS}
    return body | own | {"clients": entries, "files": files}


def _pack(tree: Tree) -> tuple[list[dict[str, Any]], dict[str, Any]]:
    """Returns the manifest's entry for each leaf, and the arrays to write by their entry's index.

    Sharded arrays are written part by part, others as numpy. Orbax refuses empty arrays, which only have an entry.
    """
    entries, arrays, stores = [], {}, _offload.stores(tree)
    for index, (name, leaf) in enumerate(_named(tree)):
        if isinstance(leaf, _offload.Offloaded):
            entries.append({"path": name, "clients": stores.index(leaf.store), "column": leaf.column} | _kind(leaf))
            continue
        if not isinstance(leaf, jax.Array | np.ndarray | np.generic | shards.Share | _NUMBERS):
            raise ValueError(
                f"save: leaf {name or 'tree'} is a {type(leaf).__name__}; save arrays and numbers only, since a "
                "checkpoint cannot store other objects."
            )
        entry = {"path": name} | _kind(leaf)
        if isinstance(leaf, jax.Array) and jnp.issubdtype(leaf.dtype, jax.dtypes.prng_key):
            entry["impl"] = str(jax.random.key_impl(leaf))
            leaf = jax.random.key_data(leaf)
        if not isinstance(leaf, shards.Share) and getattr(leaf, "is_fully_replicated", True):
            leaf = np.asarray(leaf)
        entries.append(entry | {"stored": _kind(leaf)})
        if leaf.size:
            arrays[str(index)] = leaf
    return entries, arrays


def _difference(entries: list[dict[str, Any]], like: Tree) -> str:
    """Names the first leaf that differs between the entries and `like`; '' if there is none.

    >>> entries, _ = _pack({"w": np.zeros(3, np.float32)})
    >>> _difference(entries, {"w": np.zeros(4, np.float32)})
    "has ['w'] as float32[3], but the tree to restore has it as float32[4]"
    """
    wanted = {name: _kind(leaf) for name, leaf in _named(like)}
    held = {entry["path"]: entry for entry in entries}
    for name in [*wanted, *held]:
        if name not in held:
            return f"has no leaf {name or 'tree'}, which the tree to restore has"
        if name not in wanted:
            return f"has a leaf {name or 'tree'}, which the tree to restore lacks"
        have, want = (f"{kind['dtype']}{kind['shape']}" for kind in (held[name], wanted[name]))
        if have != want:
            return f"has {name or 'tree'} as {have}, but the tree to restore has it as {want}"
    return ""


def _load(path: Path, body: dict[str, Any], like: Tree) -> Tree:
    """Reads a tree like `like`, of the same kinds of leaves on the same devices; matched by path, not order.

    Arrays are read as numpy unless `like` has them in parts; then each process reads only its devices' parts.
    """
    entries, clients = body["leaves"], body.get("clients", [])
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
    stored = {index: array for index, array in wanted.items() if array.size}
    read = shards.load(path, _own_pieces(body), stored) if body["format"] == _IN_SHARDS else by_orbax.load(path, stored)
    arrays = wanted | offloaded | read
    arrays |= {str(i): arrays[str(i)].astype(np.float32) for i, entry in enumerate(entries) if "widened" in entry}
    held = {entry["path"]: (arrays[str(index)], entry.get("impl")) for index, entry in enumerate(entries)}
    found = [_place(*held[name], leaf) for name, leaf in _named(like)]
    return jax.tree.structure(like).unflatten(saving.placed(found, like))


def _own_pieces(body: dict[str, Any]) -> list[shards.Piece]:
    """The pieces of a step, with those of this process for the arrays that differed between processes."""
    pieces, by_process = list(map(shards.Piece._make, body["pieces"])), body.get("by_process")
    if by_process is None:
        return pieces
    if by_process["processes"] == _processes.count():
        return shards.for_this_process(pieces, by_process["arrays"])
    name = body["leaves"][int(by_process["arrays"][0])]["path"] or "the tree"
    raise ValueError(
        f"restore: {name} differed between the {by_process['processes']} processes that saved it, but the number of "
        f"processes has changed. Restore it with {by_process['processes']} processes, which each get their own value."
    )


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
    return array if impl is None else jax.random.wrap_key_data(array, impl=_chacha20.generator_named(impl))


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


def _verified(folder: Path, step: int, *, together: bool = False) -> dict[str, Any]:
    """Returns a step's manifest, once all files listed there are intact; `together`, each process checks some.

    This runs before Orbax reads anything: on damaged files Orbax raises many kinds of errors, some in its own threads.
    """
    body, path = steps.manifest(folder, step), steps.path_of(folder, step)
    if body["format"] not in (_FORMAT, _WITH_CLIENTS, _IN_SHARDS):
        cure = (
            f"but this version of jfed reads only formats {_FORMAT} to {_IN_SHARDS}. Use the version of jfed "
            "that wrote the checkpoint."
        )
        raise ValueError(f"restore({folder}): step {step} has format {body['format']}, {cure}")
    if together:
        own = dict(list(body["files"].items())[_processes.index() :: _processes.count()])
        damage = max(_processes.by_each("restore", lambda: steps.damage(path, own)))
    else:
        damage = steps.damage(path, body["files"])
    if damage:
        raise steps.Damaged(damage)
    return body
