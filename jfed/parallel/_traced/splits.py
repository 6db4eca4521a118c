"""How an array lies on the n devices of one axis, and the collectives that change this.

An array is whole on every device (None), split along a dimension (`Split`), or the sum of what the devices hold
(`PARTIAL`).
"""

import enum
from typing import Any, NamedTuple

import jax
import jax.numpy as jnp
from jax import lax

from jfed.tree import nbytes

_MOST_PADDED = 1.125  # times the length of a dimension


class Split(NamedTuple):
    """Dimension `dim` consists of runs of `period` entries, and each run is divided evenly among the devices.

    Usually there is one run. A fused matrix for queries, keys and values has three, and so a device gets whole heads.
    A single run that the devices do not divide is padded at its end, with entries that may hold anything.
    """

    dim: int
    period: int


class Partial(enum.Enum):
    """Each device holds a term of the array's sum."""

    PARTIAL = enum.auto()


PARTIAL = Partial.PARTIAL
Placement = Split | Partial | None


class Axis(NamedTuple):
    """An axis of a mesh."""

    name: str
    size: int


def local_shape(shape: tuple[int, ...], placement: Placement, size: int) -> tuple[int, ...]:
    """The shape of a device's part of an array, on an axis of `size` devices."""
    if not isinstance(placement, Split):
        return tuple(shape)
    return replaced(shape, placement.dim, share(shape[placement.dim], size))


def share(length: int, size: int) -> int:
    """The entries that each of `size` devices gets of so many, with padding."""
    return -(-length // size)


def is_padded(placement: Placement, size: int) -> bool:
    """Whether a placement is a split that `size` devices do not divide."""
    return isinstance(placement, Split) and placement.period % size > 0


def can_split(length: int, size: int) -> bool:
    """Whether `size` devices can share a dimension with little padding or none."""
    return 0 < share(length, size) * size <= _MOST_PADDED * length


def padded(x: jax.Array, shape: tuple[int, ...]) -> jax.Array:
    """An array with zeros at the ends of its dimensions, up to a shape; or without what goes beyond that."""
    if x.shape == shape:
        return x
    return lax.pad(x, lax.full((), 0, x.dtype), [(0, new - old, 0) for old, new in zip(x.shape, shape, strict=True)])


def masked(x: jax.Array, placement: Placement, axis: Axis, fill: Any = 0) -> jax.Array:
    """A device's part of an array with `fill` in its padding."""
    if not is_padded(placement, axis.size):
        return x
    assert isinstance(placement, Split)
    rows = x.shape[placement.dim]
    is_real = lax.axis_index(axis.name) * rows + lax.iota("int32", rows) < placement.period
    return lax.select(lax.broadcast_in_dim(is_real, x.shape, [placement.dim]), x, lax.full_like(x, fill))


def local(x: Any, placement: Placement, size: int) -> jax.ShapeDtypeStruct:
    """The type of a device's part of an array."""
    shape = local_shape(x.shape, placement, size)
    return jax.ShapeDtypeStruct(shape, x.dtype, weak_type=getattr(x, "weak_type", False))


def bytes_to_change(x: Any, old: Placement, new: Placement) -> int:
    """The bytes that a device sends to change the placement of an array of the type `x`, times n / (n - 1)."""
    if old == new or old is None:
        return 0
    return nbytes(x) * (2 if old is PARTIAL and new is None else 1)


def changed(x: jax.Array, old: Placement, new: Placement, axis: Axis) -> jax.Array:
    """A device's part of an array in another placement."""
    if old == new:
        return x
    if isinstance(old, Split):
        return changed(_gathered(x, old, axis), None, new, axis)
    if old is PARTIAL and x.dtype == bool:  # whose sum is whether any is true
        return changed(lax.convert_element_type(x, "int32"), old, new, axis) != 0
    if new is None:
        return lax.psum(x, axis.name)
    if new is PARTIAL:
        return lax.select(lax.axis_index(axis.name) == 0, x, lax.full_like(x, 0))
    assert isinstance(new, Split)
    if is_padded(new, axis.size):
        new = new._replace(period=share(new.period, axis.size) * axis.size)
        x = padded(x, replaced(x.shape, new.dim, new.period))
    runs = lax.reshape(x, replaced(x.shape, new.dim, -1, axis.size, new.period // axis.size))
    if old is PARTIAL:
        own = lax.psum_scatter(runs, axis.name, scatter_dimension=new.dim + 1, tiled=True)
    else:
        own = lax.dynamic_slice_in_dim(runs, lax.axis_index(axis.name), 1, new.dim + 1)
    return lax.reshape(own, local_shape(x.shape, new, axis.size))


def stacked(x: jax.Array, split: Split, size: int) -> jax.Array:
    """The parts of all devices, [n, ...], of an array that is split in one run."""
    rows = share(split.period, size)
    whole = padded(x, replaced(x.shape, split.dim, size * rows))
    return jnp.moveaxis(lax.reshape(whole, replaced(x.shape, split.dim, size, rows)), split.dim, 0)


def joined(parts: jax.Array, split: Split) -> jax.Array:
    """The inverse of `stacked`."""
    whole = lax.collapse(jnp.moveaxis(parts, 0, split.dim), split.dim, split.dim + 2)
    return lax.slice_in_dim(whole, 0, split.period, axis=split.dim)


def _gathered(x: jax.Array, split: Split, axis: Axis) -> jax.Array:
    if is_padded(split, axis.size):
        whole = lax.all_gather(x, axis.name, axis=split.dim, tiled=True)
        return lax.slice_in_dim(whole, 0, split.period, axis=split.dim)
    runs = lax.reshape(x, replaced(x.shape, split.dim, -1, 1, split.period // axis.size))
    whole = lax.all_gather(runs, axis.name, axis=split.dim + 1, tiled=True)
    return lax.reshape(whole, replaced(x.shape, split.dim, x.shape[split.dim] * axis.size))


def replaced(shape: tuple[int, ...], dim: int, *lengths: int) -> tuple[int, ...]:
    """The shape with several lengths in place of one; the first may be -1, for what the others leave."""
    first, *others = lengths
    if first == -1:
        first = shape[dim] // (others[0] * others[1])
    return (*shape[:dim], first, *others, *shape[dim + 1 :])
