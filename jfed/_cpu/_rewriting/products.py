"""The rule for matrix products, and the job of `jfed/_cpu/_kernels/contract.h` that convolutions share with it."""

import math
from collections.abc import Sequence
from typing import Any

from jfed._cpu._rewriting import elementwise, jobs
from jfed._cpu._rewriting.jobs import Job
from jfed._cpu._rewriting.lazy import Lazy, of_view, operation
from jfed._cpu._rewriting.schedule import Schedule
from jfed._cpu._rewriting.views import Shape, View

_FEW_ROWS = 32


def contraction(
    a: View, b: View, c: View, *, columns: Sequence[int], by_channel: bool = False, may_be_banded: bool = False
) -> Job:
    """The job that sums a b over the axes along which c is broadcast.

    Args:
      a: an operand; all three views have one shape.
      b: the other operand.
      c: the result.
      columns: axes along which c is contiguous, and a broadcast.
      by_channel: whether instead all three are contiguous along the one axis in `columns`.
      may_be_banded: whether to look for zeros at the ends of a's rows, and skip them.

    Returns:
      The job.
    """
    axes = list(zip(a.shape, a.strides, b.strides, c.strides, strict=True))
    others = [axis for axis in a.order if axis not in columns]
    depth = [axes[axis] for axis in others if c.strides[axis] == 0]
    rows = [axes[axis] for axis in others if c.strides[axis] != 0 and b.strides[axis] == 0]
    batch = [axes[axis] for axis in others if c.strides[axis] != 0 and b.strides[axis] != 0]
    groups = batch, rows, [axes[axis] for axis in columns], depth
    return Job(
        "contract", [a, b, c, by_channel, may_be_banded, *(number for group in groups for number in jobs.axes(group))]
    )


def _is_cheaper_transposed(a: View, b: View, of_a: range, of_b: range) -> bool:
    """Whether transposing the result copies less than transposing b, as for a large layer's input in a small batch."""
    rows, columns = (math.prod(a.shape[axis] for axis in axes) for axes in (of_a, of_b))
    return 4 <= rows <= _FEW_ROWS and 16 * rows <= columns and all(b.strides[axis] != 1 for axis in of_b)


def dot_general(
    schedule: Schedule, x: Lazy, y: Lazy, *, order: Shape, are_fixed: Sequence[bool], dimension_numbers: Any, **_: Any
) -> Lazy:
    """Computes a product whose result is best laid out in `order`.

    Operands that `are_fixed` depend on no input of the program, as the weights of `jax.image.resize`.
    """
    (x_summed, y_summed), (x_batch, y_batch) = dimension_numbers
    x_free = [axis for axis in range(len(x.shape)) if axis not in (*x_summed, *x_batch)]
    y_free = [axis for axis in range(len(y.shape)) if axis not in (*y_summed, *y_batch)]
    shape = (*(x.shape[axis] for axis in (*x_batch, *x_free)), *(y.shape[axis] for axis in y_free))
    whole = (*shape, *(x.shape[axis] for axis in x_summed))
    batch, summed = range(len(x_batch)), range(len(shape), len(whole))
    of_x, of_y = range(len(batch), len(batch) + len(x_free)), range(len(batch) + len(x_free), len(shape))
    a = schedule.stored(x).transposed((*x_batch, *x_free, *x_summed)).broadcast(whole, (*batch, *of_x, *summed))
    b = schedule.stored(y).transposed((*y_batch, *y_free, *y_summed)).broadcast(whole, (*batch, *of_y, *summed))
    if 1 in (math.prod(whole[axis] for axis in axes) for axes in (of_x, of_y, summed)):  # no entry is read twice
        terms = Lazy(operation("mul", a, b), whole, x.dtype)
        return elementwise.reduced(schedule, terms, role="sum", axes=summed)

    if [axis for axis in order if shape[axis] > 1][-1] in batch:
        order = tuple(range(len(shape)))
    if _is_cheaper_transposed(a, b, of_x, of_y):
        order = (*batch, *of_y, *of_x)
    long = [axis for axis in order if shape[axis] > 1]
    if long[-1] in of_x:
        a, b, of_y, are_fixed = b, a, of_x, are_fixed[::-1]
    before = max(place for place, axis in enumerate(long) if axis not in of_y)

    def jobs_for(c: View) -> list[Job]:
        c = c.broadcast(whole, range(len(shape)))
        return [contraction(a, b, c, columns=long[before + 1 :], may_be_banded=are_fixed[0])]

    return of_view(schedule.by_jobs(shape, order, jobs_for))
