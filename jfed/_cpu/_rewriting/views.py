"""Arrays as strided views of buffers, as in numpy: transposes, slices and broadcasts copy nothing."""

import dataclasses
import math
from collections.abc import Iterable, Sequence
from typing import Any, NamedTuple

import numpy as np

Shape = tuple[int, ...]


@dataclasses.dataclass(eq=False)
class Buffer:
    """An array of XLA, which lies in memory row by row.

    Attributes:
      atom: its variable in the rewritten program, or a literal.
      step: the number of the step that computes it; -1 for an input.
    """

    atom: Any
    step: int = -1

    @property
    def dtype(self) -> np.dtype:
        return self.atom.aval.dtype

    def has_type_of(self, other: "Buffer") -> bool:
        """Whether both have one shape and dtype."""
        return (self.atom.aval.shape, self.dtype) == (other.atom.aval.shape, other.dtype)


class View(NamedTuple):
    """The entry at `index` is number `offset + index @ strides` of the buffer; an axis of length 1 has the stride 0."""

    buffer: Buffer
    shape: Shape
    strides: Shape
    offset: int = 0

    @property
    def is_broadcast(self) -> bool:
        """Whether an axis repeats entries."""
        return any(size > 1 and stride == 0 for size, stride in zip(self.shape, self.strides, strict=True))

    @property
    def order(self) -> Shape:
        """The axes by falling stride, and those of the stride 0 first."""
        return tuple(sorted(range(len(self.shape)), key=lambda axis: -abs(self.strides[axis]) or -math.inf))

    def with_axes(self, axes: Iterable[tuple[int, int]], moved: int = 0) -> "View":
        """A view of the same buffer with these `(size, stride)`, which starts `moved` numbers later."""
        axes = list(axes)
        strides = tuple(int(stride) if size > 1 else 0 for size, stride in axes)
        return View(self.buffer, tuple(int(size) for size, _ in axes), strides, self.offset + int(moved))

    def transposed(self, axes: Sequence[int]) -> "View":
        """The view whose axes are these of this one; those that are left out must have the length 1."""
        return self.with_axes((self.shape[axis], self.strides[axis]) for axis in axes)

    def broadcast(self, shape: Shape, places: Sequence[int]) -> "View":
        """As `lax.broadcast_in_dim`."""
        strides = dict(zip(places, self.strides, strict=True))
        return self.with_axes((size, strides.get(axis, 0)) for axis, size in enumerate(shape))

    def taken(self, ranges: Sequence[range]) -> "View":
        """The entries at these positions along each axis."""
        pairs = list(zip(ranges, self.strides, strict=True))
        moved = sum(positions.start * stride for positions, stride in pairs)
        return self.with_axes(((len(positions), positions.step * stride) for positions, stride in pairs), moved)

    def reshaped(self, shape: Shape) -> "View | None":
        """As `reshape`; None if strides cannot express it."""
        runs = merged(zip(self.shape, self.strides, strict=True))
        strides, (left, stride) = [], (1, 0)
        for size in reversed(shape):
            if size > 1 and left == 1:
                left, stride = runs.pop()
            if left % size:
                return None
            strides.append(stride)
            left, stride = left // size, stride * size
        return self.with_axes(zip(shape, reversed(strides), strict=True))


def laid_out(buffer: Buffer, shape: Shape, order: Sequence[int] | None = None) -> View:
    """The view of a whole buffer that holds the axes of `shape` in `order`, the last of them fastest."""
    strides, stride = [0] * len(shape), 1
    for axis in reversed(range(len(shape)) if order is None else order):
        strides[axis], stride = stride, stride * shape[axis]
    return View(buffer, (), ()).with_axes(zip(shape, strides, strict=True))


def merged(axes: Iterable[Sequence[int]]) -> list[Shape]:
    """Joins neighbours among axes `(size, *strides)` that every array can take as one, and drops those of length 1.

    >>> merged([(2, 12, 0), (1, 0, 0), (3, 4, 0), (4, 1, 1)])
    [(6, 4, 0), (4, 1, 1)]
    """
    found: list[Shape] = []
    for size, *strides in axes:
        if size == 1:
            continue
        if found and found[-1][1:] == tuple(size * stride for stride in strides):
            size *= found.pop()[0]
        found.append((size, *strides))
    return found
