"""Recognises the arrays in a program, and reads their bytes without keeping a copy on the host."""

import math
import zlib
from collections.abc import Iterator
from typing import Any

import jax
import numpy as np
from jax.experimental import multihost_utils

_PIECE = 2**22  # numbers of an array that a checksum holds on the host at once


def is_array(value: Any) -> bool:
    """Whether a value in a program is an array; some versions of JAX have a type of their own for literals."""
    return not isinstance(value, type) and all(hasattr(value, name) for name in ("shape", "dtype", "__array__"))


def checksum(array: Any) -> str:
    """The shape of an array, and a checksum of its bytes; keys of `jax.random` are arrays too."""
    is_key = jax.dtypes.issubdtype(array.dtype, jax.dtypes.extended)
    numbers, crc = jax.random.key_data(array) if is_key else array, 0
    for piece in pieces(numbers):
        crc = zlib.crc32(piece, crc)
    return f"{list(np.shape(numbers))} {crc:08x}"


def fetched(array: Any) -> np.ndarray:
    """An array of this process on the host, of which JAX keeps no copy there."""
    if isinstance(array, jax.Array) and array.is_fully_replicated:  # other processes may hold copies too
        array = array.addressable_data(0)
    if not isinstance(array, jax.Array) or [device.platform for device in array.devices()] == ["cpu"]:
        return np.asarray(array)
    return np.asarray(jax.device_put(array, may_alias=False))


def pieces(array: Any) -> Iterator[bytes]:
    """The bytes of an array, some rows at a time.

    JAX keeps what numpy has fetched from an accelerator for as long as the array lives, so this fetches copies.
    If other processes hold parts of the array, all must call this.
    """
    devices = array.devices() if isinstance(array, jax.Array) else set()
    if len(devices) > 1 and not array.is_fully_replicated:  # each slice would gather it anew
        is_spread = not array.is_fully_addressable
        with jax.ensure_compile_time_eval():
            array = np.asarray(multihost_utils.process_allgather(array, tiled=True) if is_spread else array.copy())
    if [device.platform for device in devices] in ([], ["cpu"]) or array.size <= 1:
        array = np.atleast_1d(np.asarray(array))
    rows = max(_PIECE // max(math.prod(array.shape[1:]), 1), 1)
    for start in range(0, len(array), rows):
        with jax.ensure_compile_time_eval():
            piece = array[start : start + rows].copy()
        yield np.asarray(piece).tobytes()
