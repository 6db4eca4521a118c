"""Client states in a checkpoint, which are written and read a few clients at a time.

rows    the row that all clients start with, and then those that were on the host or on a device
rows.N  in a bucket, which takes whole files, further rows; `rows_a_file` of the manifest says how many each has
ID      the row of a client on disk: a hard link, which costs neither time nor space until the client trains again
"""

import dataclasses
import hashlib
import itertools
import sys
from collections.abc import Iterator, Sequence
from pathlib import Path
from typing import Any

import jax
import jax.numpy as jnp
import numpy as np

from jfed import tree
from jfed._storage import _files
from jfed._storage._offload.files import File, fetched, link
from jfed._storage._offload.store import CHUNK, Offloaded, Store, as_bytes, offloaded, stores
from jfed.core import Tree


@dataclasses.dataclass(eq=False, repr=False)
class Fetched(Store):
    """Arrays on a device as a store that can only be saved: it fetches a chunk of clients at a time."""

    arrays: Sequence[jax.Array]  # [N, ...]

    @classmethod
    def of(cls, arrays: Sequence[jax.Array]) -> "Fetched":
        """Makes one."""
        plain = offloaded([x[:1] for x in arrays], len(arrays[0]), None)
        return cls(plain.columns, plain.first, None, plain.count, None, arrays)

    def own_rows(self) -> Iterator[tuple[int, np.ndarray | File]]:
        """The ids and rows of all clients."""
        for ids in self.chunks():
            parts = [as_bytes(x) for x in _take(self.arrays, ids)]
            for slot, i in enumerate(ids.tolist()):
                yield i, np.concatenate([part[slot] for part in parts])


_take = jax.jit(tree.take)
_put = jax.jit(tree.put, donate_argnums=0)


def on_device(leaf: Offloaded, sharding: Any) -> jax.Array:
    """Loads a whole leaf, a chunk of clients at a time; a `sharding` of None takes the default device."""
    whole = jnp.zeros(leaf.shape, leaf.dtype, device=sharding)
    for ids in leaf.store.chunks():
        whole = jax.block_until_ready(_put(whole, ids, leaf[ids]))
    return whole if sharding is None else jax.device_put(whole, sharding)


def save(store: Store, folder: Path) -> tuple[dict[str, Any], dict[Path, str]]:
    """Writes a store to a new folder; returns its entry for the manifest, and the SHA-256 of its files."""
    folder.mkdir(parents=True)
    together: list[int] = []
    alone: list[int] = []
    digests = {}
    columns = [{"shape": list(one.shape), "dtype": str(one.dtype)} for one in store.columns]
    entry: dict[str, Any] = {"clients": store.count, "columns": columns, "together": together, "alone": alone}
    own = store.own_rows()
    if _files.in_bucket(folder):
        entry["rows_a_file"] = max(CHUNK // store.first.size, 1)
        own = iter(sorted(own, key=lambda pair: pair[0]))  # so that a pass over the clients fetches each file once

    def unlinked() -> Iterator[np.ndarray]:
        yield store.first
        for i, row in own:
            if isinstance(row, File) and not _files.in_bucket(folder):
                link(row.path, folder / str(i))
                digests[folder / str(i)] = row.sha256
                alone.append(i)
            else:
                together.append(i)
                yield store.content(row)

    for name, rows in itertools.groupby(enumerate(unlinked()), lambda pair: _place(entry, pair[0])[0]):
        digest = hashlib.sha256()
        with (folder / name).open("wb") as stream:
            for _, row in rows:
                stream.write(row.data)
                digest.update(row.data)
        digests[folder / name] = digest.hexdigest()
    return entry, digests


def opened(entry: dict[str, Any], folder: Path) -> Store:
    """The store that `save` wrote; it reads the checkpoint's own files."""
    fetched.cache_clear()  # another checkpoint may have had this path
    columns = [jax.ShapeDtypeStruct(one["shape"], jnp.dtype(one["dtype"])) for one in entry["columns"]]
    size = tree.nbytes(columns)
    rows: dict[int, np.ndarray | File] = {i: File(folder / str(i)) for i in entry["alone"]}
    for number, i in enumerate(entry["together"], 1):
        name, place = _place(entry, number)
        rows[i] = File(folder / name, place * size)
    return Store(columns, np.frombuffer(_files.part(folder / "rows", 0, size), np.uint8), None, entry["clients"], rows)


def _place(entry: dict[str, Any], number: int) -> tuple[str, int]:
    """The file that has the row of a number, and the rows before it there."""
    file, place = divmod(number, entry.get("rows_a_file", sys.maxsize))
    return f"rows.{file}" if file else "rows", place


def placed(saved: list[Any], like: Tree) -> list[Any]:
    """Offloads those of the leaves of a checkpoint that `like` has offloaded, to the same place."""
    found, wanted = list(saved), jax.tree.leaves(like)
    for store in stores(like):
        places = [i for i, x in enumerate(wanted) if isinstance(x, Offloaded) and x.store is store]
        for i, leaf in zip(places, _moved([saved[i] for i in places], store), strict=True):
            found[i] = leaf
            if wanted[i].column in store.shardings:
                leaf.store.shardings[leaf.column] = store.shardings[wanted[i].column]
    return found


def _moved(leaves: list[Any], like: Store) -> list[Offloaded]:
    if len(stores(leaves)) != 1 or not all(isinstance(x, Offloaded) for x in leaves):
        return offloaded(leaves, like.count, like.folder).leaves()
    (saved,) = stores(leaves)
    store = Store(saved.columns, saved.first, like.folder, saved.count, {})
    for i, file in saved.rows.items():
        assert isinstance(file, File)
        if like.folder is not None and file.offset is None and not _files.in_bucket(file.path):
            store.rows[i] = like.folder.link(file.path)
        else:
            store.rows[i] = store.kept(saved.content(file))
    return [Offloaded(store, x.column) for x in leaves]
