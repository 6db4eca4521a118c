"""Writes the arrays of a message to bytes, reads them back, and predicts their number inside a compiled program.

`through` visits the arrays and asks a `Coder` for each kind of them. `writer` and `reader` are mirror images: every
array that one writes, the other reads by the same rules. `estimator` counts the bytes that `writer` would write.
"""

import dataclasses
import io
import math
from collections.abc import Callable
from typing import Any, NamedTuple

import jax
import jax.numpy as jnp
import numpy as np
from jax import lax

from jfed.compress import _groups, sparse
from jfed.compress._groups import Codes, Places
from jfed.compress.lossless import _codes
from jfed.compress.lossless._codes import lengthen, take
from jfed.compress.message import Encoded, is_encoded
from jfed.core import Tree


class Coder(NamedTuple):
    """Functions for each kind of array; `live` marks the elements that are not in empty slots, or is None for all."""

    plain: Callable  # (array, live) -> array
    packed: Callable  # (array, Codes, live) -> array
    places: Callable  # (array, Places) -> array, live


def through(message: Tree, coder: Coder) -> Tree:
    """Applies a coder to every array of a message, to positions before their values."""

    def one(node: Any, live: Any = None) -> Any:
        if not is_encoded(node):
            return coder.plain(node, live)
        packings, rest = _packings(node), {}
        for name in sorted(node.rest):
            array, packing = node.rest[name], packings.get(name)
            if isinstance(packing, Places):
                rest[name], live = coder.places(array, packing)
            elif packing is not None:
                rest[name] = coder.packed(array, packing, live)
            else:
                rest[name] = coder.plain(array, live)
        payload = jax.tree.map(lambda x: one(x, live), node.payload, is_leaf=is_encoded)
        return dataclasses.replace(node, payload=payload, rest=rest)

    return jax.tree.map(one, message, is_leaf=is_encoded)


def _packings(node: Encoded) -> dict[str, Codes | Places]:
    """Returns the layouts of a node's packed arrays by name, without those that `vmap` has batched."""
    return {name: packing for name, packing in node.decoder.packed if node.rest[name].size == _nbytes(packing)}


def _nbytes(packing: Codes | Places) -> int:
    """Returns the bytes of an array with this layout."""
    if isinstance(packing, Places):
        _, b, k = packing
        each = -(-b // 8) if sparse.as_bitmap(b, k) else _groups.nbytes(k, sparse.width(b))
        return packing.blocks * each
    return _groups.nbytes(packing.count, packing.width)


def unpacked(array: Any, packing: Codes, xp: Any) -> Any:
    """Unpacks bytes to codes [count], in the order of the numbers; `xp` is numpy or jax.numpy."""
    array = array.reshape(-1)
    cut = packing.main * packing.width // 8
    parts = [_groups.unpack(part, packing.width, xp) for part in (array[:cut], array[cut:]) if part.size]
    return xp.concatenate(parts)[: packing.count]


def repacked(codes: np.ndarray, packing: Codes) -> np.ndarray:
    """Inverts `unpacked`: returns [bytes]."""
    parts = (codes[: packing.main], codes[packing.main :])
    return np.concatenate([_groups.pack(part, packing.width, np) for part in parts if part.size])


def unpacked_places(array: Any, places: Places, xp: Any) -> Any:
    """Unpacks positions within blocks, [blocks, k], b in empty slots; or the flags [blocks, b] of a bitmap."""
    n, b, k = places
    rows = array.reshape(n, -1)
    if not sparse.as_bitmap(b, k):
        return _groups.unpack(rows, sparse.width(b), xp)[:, :k].astype(np.int32)
    return ((rows[:, :, None] >> np.arange(8, dtype=np.uint8)[None, None]) & 1).reshape(n, -1)[:, :b].astype(bool)


def placed(positions: np.ndarray, places: Places) -> tuple[np.ndarray, np.ndarray]:
    """Packs positions in the concatenated blocks; returns the bytes, and flags [blocks k] of slots in use."""
    n, b, k = places
    live = np.arange(k) < np.bincount(positions // b, minlength=n)[:, None]
    if sparse.as_bitmap(b, k):
        marks = np.zeros(n * b, np.uint8)
        marks[positions] = 1
        packed = np.packbits(marks.reshape(n, b), axis=1, bitorder="little")
    else:
        slots = np.full((n, k), b, np.uint32)
        slots[live] = positions % b
        packed = _groups.pack(slots, sparse.width(b), np)
    return packed, live.reshape(-1)


def by_byte(x: Any) -> bool:
    """Returns whether an array has codes of 8 or 16 bits, which are written byte by byte."""
    return np.dtype(x.dtype) in (np.uint8, np.uint16)


_UNCHANGED = 4  # first byte of packed codes that are written unchanged; `_codes.shorten` begins with less


def writer(out: list[bytes], elias: bool) -> Coder:
    """Returns a coder that appends the bytes of each array to `out`.

    With `elias`, levels of QSGD are written in Elias codes, not entropy-coded.
    """

    def without_empty(rows: np.ndarray, live: np.ndarray | None) -> np.ndarray:
        """Removes the rows of empty slots if these are equal, and writes their value once."""
        if live is None or live.size != len(rows) or live.all():
            return rows
        empty = rows[~live]
        equal = bool((empty == empty[0]).all())
        out.append(bytes([equal]) + (empty[0].tobytes() if equal else b""))
        return rows[live] if equal else rows

    def plain(x: Any, live: np.ndarray | None) -> np.ndarray:
        x = np.asarray(x)
        if x.size:
            rows = without_empty(np.frombuffer(x.tobytes(), np.uint8).reshape(x.size, -1), live)
            out.extend([_codes.shorten(column, 8) for column in rows.T] if by_byte(x) else [rows.tobytes()])
        return x

    def packed(x: Any, packing: Codes, live: np.ndarray | None) -> np.ndarray:
        x = np.asarray(x)
        codes = unpacked(x, packing, np)
        if not np.array_equal(repacked(codes, packing), x.reshape(-1)):
            out.append(bytes([_UNCHANGED]) + x.tobytes())
            return x
        codes = without_empty(codes, live)
        if elias and packing.levels:
            out.append(_codes.shorten_levels(codes, packing.levels))
        else:
            out.append(_codes.shorten(codes, packing.width))
        return x

    def places(x: Any, places: Places) -> tuple[np.ndarray, np.ndarray | None]:
        x, (n, b, k) = np.asarray(x), places
        slots = unpacked_places(x, places, np)
        if slots.dtype == bool:
            positions = np.flatnonzero(slots)
        else:
            positions = (slots + b * np.arange(n)[:, None])[slots < b]
        if (np.diff(positions) > 0).all() and positions.size <= n * k:
            again, live = placed(positions, places)
            if live.sum() == positions.size and np.array_equal(again.reshape(x.shape), x):
                out.append(_codes.varint(1 + n * k - positions.size) + _codes.golomb(positions, n * b))
                return x, live
        out.append(_codes.varint(0) + x.tobytes())
        return x, None

    return Coder(plain, packed, places)


def reader(stream: io.BytesIO) -> Coder:
    """Returns a coder that reads each array from the bytes of `writer`; it is given arrays of the same shapes."""

    def with_empty(size: int, itemsize: int, live: np.ndarray | None, read: Callable[[int], np.ndarray]) -> np.ndarray:
        """Returns rows [size, itemsize]; `read(count)` reads those that `without_empty` has left."""
        if live is None or live.size != size or live.all() or not stream.read(1)[0]:
            return read(size)
        rows = np.tile(take(stream, itemsize), (size, 1))
        rows[live] = read(int(live.sum()))
        return rows

    def plain(x: Any, live: np.ndarray | None) -> Any:
        dtype, size = np.dtype(x.dtype), math.prod(x.shape)
        if not size:
            return _array(np.zeros(x.shape, dtype))

        def read(count: int) -> np.ndarray:
            if by_byte(x):
                return np.stack([lengthen(stream, count, 8) for _ in range(dtype.itemsize)], 1)
            return take(stream, count * dtype.itemsize).reshape(count, dtype.itemsize)

        rows = with_empty(size, dtype.itemsize, live, read)
        return _array(np.frombuffer(rows.tobytes(), dtype).reshape(x.shape))

    def packed(x: Any, packing: Codes, live: np.ndarray | None) -> Any:
        if stream.read(1)[0] == _UNCHANGED:
            return _array(take(stream, math.prod(x.shape)).reshape(x.shape))
        stream.seek(-1, io.SEEK_CUR)
        count, width, levels = packing.count, packing.width, packing.levels
        codes = with_empty(count, 1, live, lambda n: lengthen(stream, n, width, levels)[:, None])
        return _array(repacked(codes[:, 0], packing).reshape(x.shape))

    def places(x: Any, places: Places) -> tuple[Any, np.ndarray | None]:
        n, b, k = places
        empty = _codes.read_varint(stream)
        if not empty:
            return _array(take(stream, math.prod(x.shape)).reshape(x.shape)), None
        again, live = placed(_codes.read_golomb(stream, n * k + 1 - empty, n * b), places)
        return _array(again.reshape(x.shape)), live

    return Coder(plain, packed, places)


def _array(x: np.ndarray) -> Any:
    """Returns a jax array, or the numpy array if jax has no such dtype."""
    return jnp.array(x) if jax.dtypes.canonicalize_dtype(x.dtype) == x.dtype else x


def estimator(sizes: list[Any]) -> Coder:
    """Returns a coder that appends to `sizes` the number of bytes that `writer` would write."""

    def kept(rows: jax.Array, live: jax.Array | None) -> jax.Array | None:
        """Returns flags of the rows [n, bytes] that are written, or None for all."""
        if live is None or live.size != len(rows):
            return None
        alike = jnp.all(jnp.where(live[:, None], True, rows == rows[jnp.argmin(live)][None]))
        sizes.append(jnp.where(jnp.all(live), 0, 1 + jnp.where(alike, rows.shape[1], 0)))
        return live | ~alike

    def plain(x: Any, live: jax.Array | None) -> Any:
        itemsize = np.dtype(x.dtype).itemsize
        if live is None and not by_byte(x):
            sizes.append(math.prod(x.shape) * itemsize)
        elif x.size:
            rows = lax.bitcast_convert_type(jnp.asarray(x).reshape(-1), jnp.uint8).reshape(x.size, itemsize)
            mask = kept(rows, live)
            if by_byte(x):
                sizes.extend(_shortened(column, 8, mask) for column in rows.T)
            else:
                sizes.append(itemsize * (x.size if mask is None else jnp.sum(mask)))
        return x

    def packed(x: Any, packing: Codes, live: jax.Array | None) -> Any:
        codes = unpacked(jnp.asarray(x), packing, jnp)
        sizes.append(_shortened(codes, packing.width, kept(codes[:, None], live)))
        return x

    def places(x: Any, places: Places) -> tuple[Any, jax.Array]:
        n, b, k = places
        slots = unpacked_places(jnp.asarray(x), places, jnp)
        if slots.dtype == bool:
            held = slots.reshape(-1)
            live = (jnp.arange(k)[None] < jnp.sum(slots, axis=1, keepdims=True)).reshape(-1)
            positions = jnp.arange(n * b)
        else:
            held = live = (slots < b).reshape(-1)
            positions = (slots + b * jnp.arange(n)[:, None]).reshape(-1)
        empty = n * k - jnp.sum(held)
        sizes.append(_varint(1 + empty) + _golomb(positions, held, n * b))
        return x, live

    return Coder(plain, packed, places)


def _shortened(codes: jax.Array, width: int, mask: jax.Array | None) -> jax.Array:
    """Returns the bytes of `_codes.shorten` for the codes where `mask` is True."""
    mask = jnp.ones(codes.shape, bool) if mask is None else mask
    counts = jnp.zeros(2**width, jnp.int32).at[codes].add(mask.astype(jnp.int32))
    n, usual = jnp.sum(counts), jnp.argmax(counts)

    def either(counts: jax.Array) -> jax.Array:
        return 1 + jnp.minimum(_groups.nbytes(jnp.sum(counts), width), _codes.entropy_nbytes(counts, jnp))

    others = mask & (codes != usual)
    k = jnp.sum(others)
    place = jnp.cumsum(mask) - 1
    split = 2 + _varint(k) + _golomb(place, others, n) + either(counts.at[usual].set(0))
    raw = 1 + _groups.nbytes(n, width)
    return jnp.where(counts[usual] > 15 / 16 * n, jnp.minimum(split, raw), either(counts))


def _golomb(positions: jax.Array, held: jax.Array, d: Any) -> jax.Array:
    """Returns the bytes of Golomb codes for those ascending positions where `held` is True."""
    last = lax.cummax(jnp.where(held, positions, -1))
    gaps = positions - jnp.concatenate([jnp.full(1, -1), last[:-1]]) - 1
    count = jnp.sum(held)
    b = _codes.golomb_parameter(count / jnp.maximum(d, 1), jnp).astype(jnp.int32)
    return jnp.ceil((jnp.sum(jnp.where(held, gaps >> b, 0)) + count * (b + 1.0)) / 8)


def _varint(n: jax.Array) -> jax.Array:
    """Returns the bytes of `_codes.varint`."""
    return 1 + (n >= 2**7) + (n >= 2**14) + (n >= 2**21) + (n >= 2**28)
