"""Packs the positions of the slots of a sparse message, as indices or as a bitmap.

Notation: d numbers, k slots; the position d marks an empty one.
"""

from collections.abc import Callable
from typing import Any

import jax
import jax.numpy as jnp
from jax import lax

from jfed.compress import _groups, _select


def packed(positions: jax.Array, d: int) -> jax.Array:
    """The bytes of ascending positions [k]."""
    if as_bitmap(d, len(positions)):
        # A bitmap from a sample may have more than k positions; only those sent are marked.
        marks = jnp.zeros(d, bool).at[positions].set(True, mode="drop", unique_indices=True, indices_are_sorted=True)
        return lax.bitcast_convert_type(_select.bitmap(marks), jnp.uint8).reshape(-1)[: -(-d // 8)]
    return _groups.pack(positions.astype(jnp.uint32), width(d))


def unpacked(packed: jax.Array, d: int, k: int) -> jax.Array:
    """Undoes `packed`: [k] int32."""
    if as_bitmap(d, k):
        words = lax.bitcast_convert_type(jnp.pad(packed, (0, -packed.shape[0] % 4)).reshape(-1, 4), jnp.uint32)
        return _select.positions(words, k, d)
    return _groups.unpack(packed, width(d))[:k].astype(jnp.int32)


def by_row(f: Callable, *arrays: jax.Array) -> Any:
    """Applies a function of vectors along the last axis."""
    for _ in range(arrays[0].ndim - 1):
        f = jax.vmap(f)
    return f(*arrays)


def width(d: int) -> int:
    """Returns the bits of an index from 0 to d, where d marks an empty slot."""
    return d.bit_length()


def as_bitmap(d: int, k: int) -> bool:
    """Returns whether a bitmap of k positions below d takes no more bytes than indices."""
    return -(-d // 8) <= _groups.nbytes(k, width(d))
