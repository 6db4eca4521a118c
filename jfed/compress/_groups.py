"""Codes numbers in a few bits each, and packs the codes into bytes, inside the compiled program.

`encode` takes statistics of the whole array, of each row, or of each block. It splits the array into pieces: as many
numbers as can be packed without padding as [g, ..., B], where g codes form a group of bytes; then the remaining whole
blocks [m, B], and a part of one [1, r]. If there is no remainder, the array's axes are kept, since XLA vectorises loops
over rows and columns, but not the divisions that find them from a flat index.

A group of codes fills whole bytes: 8 codes of 1, 3, 5 or 7 bits, 4 of 2 or 6, 2 of 4, 1 of 8. The codes of a group lie
far apart, one in each of the rows [group, n], so that a row is packed by the same few operations on whole arrays:
a byte of column j holds the codes of column j. `pack` and `unpack` also run in numpy, on the host.

Notation: d numbers, B of a block, b bits.
"""

import functools
import math
import operator
from collections.abc import Callable, Sequence
from typing import Any, NamedTuple

import jax
import jax.numpy as jnp
import numpy as np

from jfed._base import _validate


class Codes(NamedTuple):
    """The layout of an array of packed codes."""

    width: int  # bits of a code
    main: int  # number of codes in the first part, which fill whole groups; the others follow, packed separately
    count: int  # number of all codes
    levels: int = 0  # number of levels above 0, for codes with a sign


class Places(NamedTuple):
    """The layout of an array of packed positions."""

    blocks: int  # number of blocks
    b: int  # numbers in a block
    k: int  # slots in a block; the last ones may be empty


class Unpacked(NamedTuple):
    """Codes in the shape of their array, and so with its sharding."""

    codes: jax.Array

    def packed(self, layout: Codes | None) -> jax.Array:
        """The bytes that `encode` makes of them, as a vector; without a layout, codes are sent as they are."""
        if layout is None:
            return self.codes
        return _joined([pack(part, layout.width) for part in jnp.split(self.codes.ravel(), [layout.main]) if part.size])


def group(width: int) -> int:
    """Returns the number of codes of `width` bits that fill whole bytes."""
    return 8 // math.gcd(8, width)


def nbytes(count: Any, width: int) -> Any:
    """Returns the bytes of `count` packed codes, which may be traced; the last group is padded.

    >>> nbytes(800, 1), nbytes(9, 3)
    (100, 6)
    """
    return -(-count // group(width)) * (group(width) * width // 8)


def pack_rows(rows: Sequence[Any], width: int) -> list[Any]:
    """Packs the rows of a group, each [...] of unsigned codes below 2^width, into its bytes, each [...] uint8."""
    out = []
    for byte in range(group(width) * width // 8):
        parts = []
        for i, row in enumerate(rows):
            shift = i * width - 8 * byte  # where the code's lowest bit lies in this byte
            if -width < shift < 8:
                parts.append((row << shift if shift >= 0 else row >> -shift).astype(jnp.uint8))
        out.append(functools.reduce(operator.or_, parts))
    return out


def unpack_rows(packed: Sequence[Any], width: int) -> list[Any]:
    """Inverts `pack_rows`: returns rows of uint8, or of uint32 above 8 bits."""
    dtype = np.uint8 if width <= 8 else np.uint32
    rows = []
    for i in range(group(width)):
        parts = []
        for byte, row in enumerate(packed):
            shift = i * width - 8 * byte
            if -width < shift < 8:
                part = row.astype(dtype)
                parts.append(part >> shift if shift >= 0 else part << -shift)
        rows.append(functools.reduce(operator.or_, parts) & dtype(2**width - 1))
    return rows


def pack(codes: Any, width: int, xp: Any = jnp) -> Any:
    """Packs codes [..., n] into [..., nbytes(n, width)] uint8; `xp` is jax.numpy or numpy.

    >>> pack(jnp.array([1, 0, 1, 1, 0, 0, 0, 1], jnp.uint8), 1).tolist()
    [141]
    """
    lead, short = codes.shape[:-1], -codes.shape[-1] % group(width)
    if short:
        codes = xp.concatenate([codes, xp.zeros((*lead, short), codes.dtype)], -1)
    rows = codes.reshape(*lead, group(width), -1)
    return xp.concatenate(pack_rows([rows[..., i, :] for i in range(group(width))], width), -1)


def unpack(packed: Any, width: int, xp: Any = jnp) -> Any:
    """Inverts `pack`: returns codes [..., n], including the padding of the last group."""
    rows = packed.reshape(*packed.shape[:-1], group(width) * width // 8, -1)
    return xp.concatenate(unpack_rows([rows[..., i, :] for i in range(rows.shape[-2])], width), -1)


Per = int | str | None
Statistics = dict[str, jax.Array]


def check(where: str, per: Per) -> None:
    """Raises a `ValueError` unless `per` is None, "row" or the length of a block."""
    if per not in (None, "row"):
        _validate.at_least_one(
            where,
            "per",
            per,
            "give a block length such as 256, or 'row' to scale each row separately, or None for one scale per array",
        )


def size(x: Any, per: Per) -> int:
    """Returns the largest number of elements that share statistics."""
    d = math.prod(x.shape)
    if per is None:
        return d
    return min(d, x.shape[-1] if per == "row" and x.ndim else 1 if per == "row" else per)


def in_groups(x: jax.Array, per: Per) -> tuple[jax.Array, tuple[int, ...]] | None:
    """Reshapes an array so that its last axes are a group, and returns these too; None if groups differ in size.

    It cuts one axis in two if that is enough, since merged axes lose their sharding.

    >>> y, axes = in_groups(jnp.zeros((6, 4)), 8)
    >>> y.shape, axes
    ((3, 2, 4), (1, 2))
    """
    b = size(x, per)
    if b == x.size:
        return x, tuple(range(x.ndim))
    for axis in reversed(range(x.ndim)):
        length, rest = divmod(b, math.prod(x.shape[axis + 1 :]))
        if not rest and x.shape[axis] % length == 0:
            return x.reshape(*x.shape[:axis], -1, length, *x.shape[axis + 1 :]), tuple(range(axis + 1, x.ndim + 1))
    return None if x.size % b else (x.reshape(-1, b), (1,))


def in_blocks(x: jax.Array, b: int) -> jax.Array:
    """Cuts an array into two or more whole blocks [..., B], and keeps as many of its axes as it can."""
    y, axes = in_groups(x, b)
    return y.reshape(*y.shape[: axes[0]], b)


def encode(
    x: jax.Array,
    per: Per,
    width: int,
    statistics: Callable[[jax.Array, Any], Statistics],
    code: Callable[[jax.Array, Statistics, Any], jax.Array],
    noise: Callable[..., jax.Array] | None = None,
    *,
    keeps_axes: bool = False,
) -> dict[str, jax.Array]:
    """Codes an array: returns packed codes under `"codes"`, uint8, and its statistics, each [groups] float32.

    `x` has any shape. A group shares statistics: `per` is None for the array, "row", or the length of a block.
    `statistics(numbers, axis)` reduces over the axis or axes of a group, and keeps them with length 1.
    `code(numbers, statistics, noise)` returns uint8 codes of `width` bits. `noise(shape, first)` returns uniform
    numbers in [0, 1), from number `first` on; it is None if `code` uses none. With `keeps_axes` the codes are
    `Unpacked`, if all groups have one size.
    """
    if keeps_axes and (grouped := in_groups(x.astype(jnp.float32), per)):
        y, axes = grouped
        s = statistics(y, axes)
        return {"codes": Unpacked(code(y, s, None if noise is None else noise(y.shape)).reshape(x.shape))} | s
    flat, g = x.reshape(-1).astype(jnp.float32), group(width)
    whole = statistics(flat[None], -1) if per is None else None
    codes, found = [], []
    for first, shape in _pieces(x.shape, per, g):
        y = flat[first : first + math.prod(shape)].reshape(shape)
        s = statistics(y, -1) if whole is None else {name: v.reshape((1,) * y.ndim) for name, v in whole.items()}
        found.append(s)
        codes.append(code(y, s, None if noise is None else noise(shape, first=first)))
    packed = []
    if codes[0].ndim > 2:
        packed.append(jnp.stack(pack_rows(list(codes.pop(0)), width)))
    if codes:
        packed.append(pack(_joined(codes), width))
    stats = whole if whole is not None else {n: _joined([f[n] for f in found]) for n in found[0]}
    # XLA would compute the bytes of several rows one by one if they were reshaped to one vector.
    together = packed[0] if len(packed) == 1 and math.prod(packed[0].shape[:-1]) > 1 else _joined(packed)
    return {"codes": together} | {name: s.reshape(-1) for name, s in stats.items()}


def decode(
    coded: dict[str, jax.Array],
    value: Callable[[jax.Array, Statistics], jax.Array],
    shape: tuple[int, ...],
    dtype: str,
    per: Per,
    width: int,
) -> jax.Array:
    """Restores an array; `value` maps codes [..., B] and statistics [..., 1] to float32."""
    stats = {name: s for name, s in coded.items() if name != "codes"}
    if isinstance(coded["codes"], Unpacked):
        return value(in_groups(coded["codes"].codes, per)[0], stats).reshape(shape).astype(dtype)
    g, codes = group(width), coded["codes"].reshape(-1)
    parts, begun = [], 0  # decoded numbers, and groups decoded so far
    pieces = _pieces(shape, per, g)

    def of(groups):
        nonlocal begun
        if per is None:
            return {name: s.reshape((1,) * (len(groups) + 1)) for name, s in stats.items()}
        first, begun = begun, begun + math.prod(groups)
        return {name: s[first:begun].reshape(*groups, 1) for name, s in stats.items()}

    if len(pieces[0][1]) > 2:
        _, main = pieces.pop(0)
        axes = (g * width // 8, *main[1:])
        nbytes = math.prod(axes)
        here = coded["codes"].reshape(axes) if not pieces else codes[:nbytes].reshape(axes)
        rows = [value(row, of(main[1:-1])) for row in unpack_rows(here, width)]
        if not pieces and g <= 2:
            return jnp.stack(rows).reshape(shape).astype(dtype)
        # With more than two codes in a byte, XLA computes it again for each of them if the program also encodes.
        codes, parts = codes[nbytes:], [row.reshape(-1) for row in rows]
    if pieces:
        flat, first = unpack(codes, width), 0
        for _, piece in pieces:
            here = flat[first : first + math.prod(piece)].reshape(piece)
            parts.append(value(here, of(piece[:-1])).reshape(-1))
            first += math.prod(piece)
    return _joined(parts).reshape(shape).astype(dtype)


def packed(x: Any, per: Per, width: int, levels: int = 0) -> tuple[tuple[str, Codes]]:
    """Returns the layout of the codes that `encode` makes, for `Decoder.packed`."""
    shape = _pieces(x.shape, per, group(width))[0][1]
    return (("codes", Codes(width, math.prod(shape) if len(shape) > 2 else 0, math.prod(x.shape), levels)),)


def _pieces(shape: tuple[int, ...], per: Per, g: int) -> list[tuple[int, tuple[int, ...]]]:
    """Returns the first index and shape of each piece; pieces of more than two axes are packed without padding."""
    d, rows, length = math.prod(shape), math.prod(shape[:-1]), shape[-1] if shape else 1
    b = size(jax.ShapeDtypeStruct(shape, jnp.float32), per)
    if rows % g == 0 and (per is None or length == b):
        pieces = [(0, (g, rows // g, length))]
    elif rows % g == 0 and length % b == 0:
        pieces = [(0, (g, rows // g, length // b, b))]
    elif per is None:
        main = d // g
        pieces = [(0, (g, 1, main)), (g * main, (1, d - g * main))]
    else:
        n, m = d // (g * b), d // b % g
        pieces = [(0, (g, n, b)), (g * n * b, (m, b)), ((g * n + m) * b, (1, d % b))]
    return [(first, piece) for first, piece in pieces if math.prod(piece)]


def _joined(parts: list[jax.Array]) -> jax.Array:
    return jnp.concatenate([p.reshape(-1) for p in parts])
