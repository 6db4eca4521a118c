"""The arrays of format 3, for buckets, several processes and large split states: each process writes its shards.

A shard is cut into *pieces*, boxes of the whole array in C order. A file `arrays/PROCESS.NUMBER` has pieces one after
another, and the manifest says where each lies. Unlike Orbax, this needs no other process, and no file is read back.
"""

import dataclasses
import hashlib
import math
from collections.abc import Iterator, Mapping, Sequence
from pathlib import Path
from typing import Any, NamedTuple

import jax
import numpy as np

from jfed._distributed import _processes
from jfed._jax.equality.arrays import checksum, fetched
from jfed._storage import _files

_FILE = 2**26  # bytes of a file and of a piece, at most


class Piece(NamedTuple):
    """Where a box of an array is stored."""

    array: str  # the number of its leaf
    start: Sequence[int]
    shape: Sequence[int]
    file: str
    offset: int


@dataclasses.dataclass(frozen=True)
class Share:
    """A copy on the host of the shards that this process writes of an array, each with its first index."""

    shape: tuple[int, ...]
    dtype: np.dtype
    shards: list[tuple[list[int], np.ndarray]]

    @property
    def size(self) -> int:
        """The number of elements of the whole array."""
        return math.prod(self.shape)


def on_host(x: Any) -> np.ndarray | Share:
    """Copies what this process writes of an array, so that rounds may reuse its memory."""
    if not _spans_processes(x):
        return np.array(x)
    return Share(x.shape, x.dtype, [(start, np.array(shard)) for start, shard in _own(x)])


def own_bytes(x: Any) -> int:
    """The size of that copy."""
    if isinstance(x, jax.Array) and jax.dtypes.issubdtype(x.dtype, jax.dtypes.extended):
        return 0  # keys stay on their devices
    return sum(shard.nbytes for _, shard in _own(x)) if _spans_processes(x) else getattr(x, "nbytes", 0)


def is_split_and_large(arrays: Sequence[Any]) -> bool:
    """Whether a copy of some arrays on the host would undo what splitting them over devices has gained."""
    split = [x for x in arrays if isinstance(x, jax.Array) and not x.is_fully_replicated]
    return sum(x.size * x.dtype.itemsize for x in split) > _FILE


def save(step: Path, arrays: Mapping[str, Any]) -> tuple[list[Piece], dict[str, str]]:
    """Writes this process's shards below a step's folder; returns their pieces, and the SHA-256 of each file."""
    pieces: list[Piece] = []
    digests: dict[str, str] = {}
    content = bytearray()

    def name() -> str:
        return f"arrays/{_processes.index()}.{len(digests)}"

    def write() -> None:
        (step / "arrays").mkdir(exist_ok=True)
        _files.write(step / name(), content)
        digests[name()] = hashlib.sha256(content).hexdigest()
        content.clear()

    for array, x in arrays.items():
        for start, box in (box for first, shard in _own(x) for box in _boxes(first, fetched(shard))):
            if len(content) + box.nbytes > _FILE:
                write()
            pieces.append(Piece(array, start, box.shape, name(), len(content)))
            content += box.tobytes()
    if content:
        write()
    return pieces, digests


def differing(arrays: Mapping[str, Any]) -> list[str]:
    """The arrays that each process holds whole, and not all with the same values. All processes must ask."""
    if _processes.count() == 1:
        return []
    whole = {name: x for name, x in arrays.items() if not isinstance(x, Share) and not _spans_processes(x)}
    own = {name: [f"{x.dtype}{x.shape}", checksum(x)] for name, x in whole.items()}
    first, *others = _processes.by_each("save", lambda: own)
    pairs = [(name, first[name], other[name]) for other in others for name in first.keys() & other.keys()]
    if any(ours[0] != theirs[0] for _, ours, theirs in pairs):
        raise ValueError(
            "save: a leaf of the tree has different shapes or dtypes in different processes. Save a tree with the same "
            "shapes and dtypes in every process."
        )
    return sorted({name for name, ours, theirs in pairs if ours != theirs}, key=int)


def of_this_process(arrays: Mapping[str, Any], names: Sequence[str]) -> dict[str, Share]:
    """Some arrays under names of this process's own; process 0 writes them under their usual ones."""
    whole = {name: np.asarray(arrays[name]) for name in names if _processes.index() and name in arrays}
    return {_own_name(name): Share(x.shape, x.dtype, [([0] * x.ndim, x)]) for name, x in whole.items()}


def for_this_process(pieces: Sequence[Piece], names: Sequence[str]) -> list[Piece]:
    """The pieces, with those of `of_this_process` in place of those of process 0."""
    usual = {_own_name(name): name for name in names}
    own = [piece._replace(array=usual[piece.array]) for piece in pieces if piece.array in usual]
    replaced = {piece.array for piece in own}
    return [*own, *(piece for piece in pieces if piece.array not in replaced)]


def _own_name(name: str) -> str:
    return f"{name} of process {_processes.index()}"


def load(step: Path, pieces: Sequence[Sequence], wanted: Mapping[str, Any]) -> dict[str, Any]:
    """Reads arrays as numpy; of a `ShapeDtypeStruct` with a sharding, only the shards of this process's devices."""
    by_array: dict[str, list[Piece]] = {}
    for piece in map(Piece._make, pieces):
        by_array.setdefault(piece.array, []).append(piece)

    def loaded(array: str, like: Any) -> Any:
        if isinstance(like, np.ndarray):
            return _read(step, by_array[array], like, (slice(None),) * like.ndim)
        return jax.make_array_from_callback(like.shape, like.sharding, lambda i: _read(step, by_array[array], like, i))

    return {array: loaded(array, like) for array, like in wanted.items()}


def _spans_processes(x: Any) -> bool:
    return isinstance(x, jax.Array) and not x.is_fully_addressable


def _own(x: Any) -> list[tuple[list[int], Any]]:
    """The shards that this process writes: one replica of each, and in process 0 the arrays that all hold whole."""
    if isinstance(x, Share):
        return x.shards
    if not _spans_processes(x) and _processes.index():
        return []
    if not isinstance(x, jax.Array):
        return [([0] * x.ndim, x)]
    return [([i.start or 0 for i in one.index], one.data) for one in x.addressable_shards if one.replica_id == 0]


def _boxes(start: list[int], x: np.ndarray) -> Iterator[tuple[list[int], np.ndarray]]:
    """Halves an array until each part fits a file."""
    if x.nbytes <= _FILE:
        yield start, x
        return
    axis = next(axis for axis, size in enumerate(x.shape) if size > 1)
    first, second = np.array_split(x, 2, axis)
    yield from _boxes(start, first)
    yield from _boxes([at + first.shape[axis] * (i == axis) for i, at in enumerate(start)], second)


def _read(step: Path, pieces: Sequence[Piece], like: Any, index: Any) -> np.ndarray:
    """A box of an array, from the pieces that overlap it."""
    bounds = [part.indices(size)[:2] for part, size in zip(index, like.shape, strict=True)]
    low, high = np.array(bounds, int).reshape(-1, 2).T
    box = np.empty(high - low, like.dtype)
    for piece in pieces:
        start = np.array(piece.start, int)
        first, end = np.maximum(low, start), np.minimum(high, start + piece.shape)
        if np.all(first < end):
            content = _files.part(step / piece.file, piece.offset, math.prod(piece.shape) * box.itemsize)
            values = np.frombuffer(content, like.dtype).reshape(piece.shape)
            box[tuple(map(slice, first - low, end - low))] = values[tuple(map(slice, first - start, end - start))]
    return box
