"""Client states in a checkpoint, which are written and read a few clients at a time.

rows    the row that all clients start with, and then those that were on the host or on a device
ID      the row of a client on disk: a hard link, which costs neither time nor space until the client trains again
"""

import dataclasses
from collections.abc import Iterator, Sequence
from pathlib import Path
from typing import Any

import jax
import jax.numpy as jnp
import numpy as np

from jfed import tree
from jfed._offload.files import File, link
from jfed._offload.store import Offloaded, Store, as_bytes, offloaded, stores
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
    """Writes a store to a new folder; returns its entry for the manifest, and the SHA-256 of the linked files."""
    folder.mkdir(parents=True)
    together, alone, digests = [], [], {}
    with open(folder / "rows", "wb") as stream:
        stream.write(store.first.data)
        for i, row in store.own_rows():
            if isinstance(row, File):
                link(row.path, folder / str(i))
                digests[folder / str(i)] = row.sha256
                alone.append(i)
            else:
                stream.write(row.data)
                together.append(i)
    columns = [{"shape": list(one.shape), "dtype": str(one.dtype)} for one in store.columns]
    return {"clients": store.count, "columns": columns, "together": together, "alone": alone}, digests


def opened(entry: dict[str, Any], folder: Path) -> Store:
    """The store that `save` wrote; it reads the checkpoint's own files."""
    columns = [jax.ShapeDtypeStruct(one["shape"], jnp.dtype(one["dtype"])) for one in entry["columns"]]
    size = tree.nbytes(columns)
    rows: dict[int, np.ndarray | File] = {i: File(folder / str(i)) for i in entry["alone"]}
    rows |= {i: File(folder / "rows", place * size) for place, i in enumerate(entry["together"], 1)}
    return Store(columns, np.fromfile(folder / "rows", np.uint8, size), None, entry["clients"], rows)


def placed(saved: list[Any], like: Tree) -> list[Any]:
    """Offloads those of the leaves of a checkpoint that `like` has offloaded, to the same place."""
    found, wanted = list(saved), jax.tree.leaves(like)
    for store in stores(like):
        places = [i for i, x in enumerate(wanted) if isinstance(x, Offloaded) and x.store is store]
        for i, leaf in zip(places, _moved([saved[i] for i in places], store), strict=True):
            found[i] = leaf
    return found


def _moved(leaves: list[Any], like: Store) -> list[Offloaded]:
    if len(stores(leaves)) != 1 or not all(isinstance(x, Offloaded) for x in leaves):
        return offloaded(leaves, like.count, like.folder).leaves()
    (saved,) = stores(leaves)
    store = Store(saved.columns, saved.first, like.folder, saved.count, {})
    for i, file in saved.rows.items():
        assert isinstance(file, File)
        if like.folder is not None and file.offset is None:
            store.rows[i] = like.folder.link(file.path)
        else:
            row = np.empty_like(saved.first)
            file.read_into(row)
            store.rows[i] = store.kept(row)
    return [Offloaded(store, x.column) for x in leaves]
