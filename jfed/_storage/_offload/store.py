"""The states of all clients, off the device: a row of bytes for each client that has taken part.

Rows are replaced and never changed, so an earlier state keeps its values, as an array of JAX does.

Notation: N clients, K of them that are read or written, B bytes of one client.
"""

import dataclasses
import math
from collections.abc import Iterator, Sequence
from typing import Any

import jax
import jax.numpy as jnp
import numpy as np

from jfed import tree
from jfed._base import _validate
from jfed._distributed import _closures, _explicit
from jfed._storage._offload.files import File, Folder
from jfed.core import Tree

CHUNK = 2**27
"""Bytes of client states that a pass over all clients holds at once."""


@dataclasses.dataclass(eq=False, repr=False)
class Store:
    """The rows of N clients; a row has the client's arrays one after another."""

    columns: Sequence[jax.ShapeDtypeStruct]  # the arrays of one client
    first: np.ndarray  # [B] uint8, the row of all clients that have none of their own
    folder: Folder | None  # None on the host
    count: int  # N
    _rows: dict[int, np.ndarray | File] | None  # None once they are donated
    shardings: dict[int, Any] = dataclasses.field(default_factory=dict, kw_only=True)  # of a split model, by column

    @property
    def rows(self) -> dict[int, np.ndarray | File]:
        """The clients' own rows, by their ids."""
        if self._rows is None:
            raise ValueError(
                "client_state: this state was donated to a later round, which has deleted its client states. Use the "
                "state that the round returned, or run with donate=False to keep the old one."
            )
        return self._rows

    def __deepcopy__(self, memo: dict) -> "Store":
        return dataclasses.replace(self, _rows=dict(self.rows))  # rows never change, so copies share them

    def __getstate__(self) -> dict[str, Any]:
        """A pickle holds the rows themselves, since their files end with this store."""
        return vars(self) | {"shardings": {}, "_rows": {i: self.content(row) for i, row in self.own_rows()}}

    def __setstate__(self, state: dict[str, Any]) -> None:
        vars(self).update(state, shardings={})
        self._rows = {i: self.kept(self.content(row)) for i, row in self.own_rows()}

    def content(self, row: np.ndarray | File) -> np.ndarray:
        """The bytes [B] of a row."""
        if not isinstance(row, File):
            return row
        found = np.empty_like(self.first)
        row.read_into(found)
        return found

    def own_rows(self) -> Iterator[tuple[int, np.ndarray | File]]:
        """The ids and rows of the clients that have taken part."""
        return iter(self.rows.items())

    def leaves(self) -> list["Offloaded"]:
        """A leaf [N, ...] for each column."""
        return [Offloaded(self, column) for column in range(len(self.columns))]

    def chunks(self) -> Iterator[np.ndarray]:
        """The ids of all clients, in runs of which only the last may be shorter."""
        size = min(max(CHUNK // self.first.size, 1), self.count)
        return (np.arange(start, min(start + size, self.count)) for start in range(0, self.count, size))

    def read(self, ids: np.ndarray, column: int | None = None) -> list[np.ndarray]:
        """The arrays [K, ...] of some clients in all columns, or in one; an id past the last reads `first`."""
        columns = self.columns if column is None else [self.columns[column]]
        start = tree.nbytes(self.columns[: column or 0])
        block = np.empty((len(ids), tree.nbytes(columns)), np.uint8)
        for target, i in zip(block, ids.tolist(), strict=True):
            row = self.rows.get(i, self.first)
            if isinstance(row, File):
                row.read_into(target, start)
            else:
                target[:] = row[start : start + target.size]
        parts = np.split(block, np.cumsum([tree.nbytes(one) for one in columns])[:-1], axis=1)
        return [part.view(one.dtype).reshape(len(ids), *one.shape) for part, one in zip(parts, columns, strict=True)]

    def on_devices(self, ids: np.ndarray) -> list[jax.Array]:
        """Like `read`, as arrays that a round may donate."""
        return [
            jax.device_put(x, self.shardings[column], may_alias=False) if column in self.shardings else jnp.array(x)
            for column, x in enumerate(self.read(ids))
        ]

    def written(self, ids: np.ndarray, arrays: Sequence[Any], *, donate: bool = False) -> "Store":
        """A store with new arrays [K, ...] of some clients; an id past the last writes nothing.

        With `donate` this store is deleted, so that the rows which are replaced are freed at once.
        """
        rows = self.rows if donate else dict(self.rows)
        if donate:
            self._rows = None
        parts = [as_bytes(x) for x in arrays]
        for slot in np.flatnonzero(ids < self.count):
            rows[int(ids[slot])] = self.kept(np.concatenate([part[slot] for part in parts]))
        return dataclasses.replace(self, _rows=rows)

    def kept(self, row: np.ndarray) -> np.ndarray | File:
        """A row [B] as this store keeps it."""
        return row if self.folder is None else self.folder.write(row)


@dataclasses.dataclass(frozen=True, eq=False, repr=False)
class Offloaded(tree.OffDevice):
    """An array [N, ...] of a state that is on the host or on disk.

    `x[ids]` reads the rows of some clients, and `np.asarray(x)` all of them.
    """

    store: Store
    column: int

    @property
    def shape(self) -> tuple[int, ...]:
        """(N, ...)."""
        return self.store.count, *self.store.columns[self.column].shape

    @property
    def dtype(self) -> np.dtype:
        """Of its numbers."""
        return self.store.columns[self.column].dtype

    @property
    def ndim(self) -> int:
        """The number of axes."""
        return len(self.shape)

    @property
    def size(self) -> int:
        """The number of elements."""
        return math.prod(self.shape)

    def __len__(self) -> int:
        return self.store.count

    def __repr__(self) -> str:
        place = "the host" if self.store.folder is None else "disk"
        return f"Offloaded({self.dtype}{list(self.shape)} on {place})"

    def __getitem__(self, clients: Any) -> np.ndarray:
        if isinstance(clients, tuple):
            raise ValueError(
                f"{self}[i, j]: client states on the host or on disk can be indexed only by client. Select the clients "
                "first, as in x[i][j]."
            )
        ids = np.arange(len(self))[clients]
        (rows,) = self.store.read(ids.reshape(-1), self.column)
        return rows.reshape(*ids.shape, *self.shape[1:])

    def __array__(self, dtype: Any = None, copy: bool | None = None) -> np.ndarray:
        return np.asarray(self[:], dtype)

    def mean(self, axis: int) -> jax.Array:
        """The mean over the clients, which must be the `axis`."""
        if axis != 0:
            raise ValueError(
                f"{self}.mean({axis}): client states on the host or on disk support only the mean over clients, axis "
                "0. For another axis, load them first with np.asarray(x)."
            )
        total = sum(self[ids].sum(0, dtype=np.float64) for ids in self.store.chunks())
        return jnp.asarray(total / len(self), jnp.result_type(self.dtype, float))


def offloaded(arrays: Sequence[Any], count: int, folder: Folder | None) -> Store:
    """Makes a store of some arrays.

    Args:
      arrays: [N, ...] each, or [1, ...] if all clients have the same row. They are read a few clients at a time.
      count: N.
      folder: for the files; None keeps the rows on the host.

    Returns:
      The store.
    """
    check_not_traced(arrays)
    columns = [jax.ShapeDtypeStruct(x.shape[1:], x.dtype) for x in arrays]
    store = Store(columns, np.concatenate([as_bytes(x[:1])[0] for x in arrays]), folder, count, {})
    if all(len(x) == 1 for x in arrays):
        store.shardings = {
            column: jax.NamedSharding(_explicit.automatic(x.sharding.mesh), x.sharding.spec)
            for column, x in enumerate(arrays)
            if _closures.is_split(x)
        }
        return store
    for ids in store.chunks():
        store = store.written(ids, [x[ids % len(x)] for x in arrays], donate=True)
    return store


def check_not_traced(rows: Tree) -> None:
    """Refuses rows of a transformed function, which cannot leave the device."""
    if not _validate.is_concrete(rows):
        raise ValueError(
            "client_state: client states on the host or on disk cannot pass through jax.jit, vmap or grad. Use "
            "client_state='device' or 'sharded'."
        )


def stores(state: Tree) -> list[Store]:
    """The stores of a tree, in the order of its leaves."""
    return list(dict.fromkeys(x.store for x in jax.tree.leaves(state) if isinstance(x, Offloaded)))


def holds(state: Tree) -> bool:
    """Whether a tree has client states on the host or on disk."""
    return bool(stores(state))


def as_shapes(state: Tree) -> Tree:
    """A tree with shapes in place of its offloaded leaves, for tracing."""
    return jax.tree.map(lambda x: jax.ShapeDtypeStruct(x.shape, x.dtype) if isinstance(x, Offloaded) else x, state)


def as_bytes(array: Any) -> np.ndarray:
    """An array [K, ...] as [K, bytes]."""
    return np.ascontiguousarray(array).reshape(len(array), -1).view(np.uint8)
