"""The rule for matrix products, and the jobs of `contract.h` and `thin.h` that convolutions share with it."""

import math
from collections.abc import Sequence
from typing import Any, NamedTuple

from jfed._cpu._rewriting import elementwise, jobs
from jfed._cpu._rewriting.jobs import Job
from jfed._cpu._rewriting.lazy import Lazy, of_view, operation
from jfed._cpu._rewriting.schedule import Schedule
from jfed._cpu._rewriting.views import Shape, View, merged

_FEW_ROWS = 32
_LANES = 16  # numbers in the widest vector
_CLEARLY = 0.7  # of the estimated time, below which other axes become the columns


def contraction(
    a: View, b: View, c: View, *, columns: Sequence[int], by_channel: bool = False, may_be_banded: bool = False
) -> Job:
    """The job that sums a b over the axes along which c is broadcast.

    Args:
      a: an operand; all three views have one shape.
      b: the other operand.
      c: the result.
      columns: axes along which c is contiguous, and a broadcast. Others take their place if these are few.
      by_channel: whether instead all three are contiguous along the one axis in `columns`.
      may_be_banded: whether to look for zeros at the ends of a's rows, and skip them.

    Returns:
      The job.
    """
    plan = _plan(a, b, c, columns)
    if not by_channel and not may_be_banded:
        others = [_plan(x, y, c, _only_of(y, x, c)) for x, y in ((a, b), (b, a))]
        best = min(others, key=_cycles)
        plan = best if _cycles(best) < _CLEARLY * _cycles(plan) else plan
        thin = min((*_thin_plans(a, b, c), *_thin_plans(b, a, c)), key=_thin_cycles, default=None)
        if thin is not None and _thin_cycles(thin) < _CLEARLY * _cycles(plan):
            return Job("thin", [thin.a, thin.b, c, *_sizes([thin.lanes], thin.outputs, thin.depth)])
    sizes = _sizes(plan.batch, plan.rows, plan.columns, plan.depth)
    return Job("contract", [plan.a, plan.b, c, by_channel, may_be_banded, *sizes])


def _sizes(*groups: Sequence[Shape]) -> list[int]:
    return [number for group in groups for number in jobs.axes(group)]


class _Plan(NamedTuple):
    """The roles of the axes of a contraction; each has its length, and its strides in a, b and c."""

    a: View
    b: View
    batch: list[Shape]
    rows: list[Shape]
    columns: list[Shape]
    depth: list[Shape]


def _plan(a: View, b: View, c: View, columns: Sequence[int]) -> _Plan:
    axes = list(zip(a.shape, a.strides, b.strides, c.strides, strict=True))
    others = [axis for axis in a.order if axis not in columns]
    depth = [axes[axis] for axis in others if c.strides[axis] == 0]
    rows = [axes[axis] for axis in others if c.strides[axis] != 0 and b.strides[axis] == 0]
    batch = [axes[axis] for axis in others if c.strides[axis] != 0 and b.strides[axis] != 0]
    return _Plan(a, b, *map(merged, (batch, rows, [axes[axis] for axis in columns], depth)))


def _only_of(b: View, a: View, c: View) -> list[int]:
    """All axes that can be columns."""
    return [axis for axis in c.order if c.strides[axis] != 0 and a.strides[axis] == 0]


def _cycles(plan: _Plan) -> float:
    """Estimates the time of the kernel, which fills its vectors along the columns, and first copies b to panels."""
    batch, rows, columns, depth = (math.prod(axis[0] for axis in group) for group in plan[2:])
    (run, _, across, _), (_, _, down, _) = ((group or [(1, 0, 0, 0)])[-1] for group in (plan.columns, plan.depth))
    vectors, blocks = -(-columns // _LANES), -(-depth // 256)
    tiled_rows = 3 if rows <= 2 and vectors >= 4 else 6 * -(-rows // 6)
    multiplying = tiled_rows * (0.5 * vectors + 0.4) * depth
    of_entry = 0.15 if across == 1 and run >= _LANES else 0.6 if down == 1 else 1.2
    packing = (of_entry * columns + 10) * depth * -(-rows // 768)
    has_runs = [stride for _, stride in merged((size, of_c) for size, _, _, of_c in plan.columns)] in ([], [1])
    storing = rows * blocks * (3 * vectors + 10) + (0 if has_runs else 3 * rows * columns)
    return batch * (multiplying + packing + storing + 200 * blocks)


class _Thin(NamedTuple):
    """The roles of the axes of a thin contraction, whose vectors lie along `lanes`."""

    a: View
    b: View
    lanes: Shape
    outputs: list[Shape]
    depth: list[Shape]


def _thin_plans(a: View, b: View, c: View) -> list[_Thin]:
    """A plan for each axis along which b is contiguous, and a either broadcast, or contiguous and summed."""
    axes = list(zip(a.shape, a.strides, b.strides, c.strides, strict=True))
    outputs = merged(axes[axis] for axis in c.order if c.strides[axis] != 0)
    depth = merged(axes[axis] for axis in b.order if c.strides[axis] == 0)
    plans = []
    for lanes in (*outputs, *depth):
        _, of_a, of_b, of_c = lanes
        if of_b == 1 and (of_a == 1 if of_c == 0 else of_a == 0 and of_c > 0):
            plans.append(_Thin(a, b, lanes, *([x for x in group if x is not lanes] for group in (outputs, depth))))
    return plans


def _thin_cycles(plan: _Thin) -> float:
    """Estimates the time of the kernel, which loads both factors of each multiplication, for four sums at once."""
    (lanes, _, _, of_c), vectors = plan.lanes, -(-plan.lanes[0] // _LANES)
    outputs, depth = (math.prod(axis[0] for axis in group) for group in (plan.outputs, plan.depth))
    if of_c == 0:
        return max(outputs, 4) * (3 * vectors * depth + 30)
    return max(outputs * vectors, 4) * (2.5 * depth + 20) + (0 if of_c == 1 else 1.5 * outputs * lanes)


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
