"""Rules for pools of any rank: a reduction over a view whose further axes run within each window, and its gradient."""

import itertools
import math
from collections.abc import Callable, Sequence
from typing import Any

import jax

from jfed._cpu._rewriting import elementwise, geometry, jobs, maps
from jfed._cpu._rewriting.jobs import Job
from jfed._cpu._rewriting.lazy import Lazy, of_view
from jfed._cpu._rewriting.schedule import Schedule, broadcast, order_of
from jfed._cpu._rewriting.views import Shape, View

_UNROLLED = 9  # entries of a window that are written out as elementwise operations
_MOST_PHASES = 256
_FEWEST_CHANNELS = 8  # that are worth a vector
_TRANSPOSING = 4  # takes as long as reading each number so many times, one at a time
_FEW_WINDOWS = 16  # of an entry of the batch, which take less time than finding it
_IDENTITIES = {"sum": 0.0, "max": -math.inf, "min": math.inf}


def _windows(x: View, window: Shape, strides: Shape, dilation: Sequence[int]) -> View:
    """The view [*positions of a window, *positions within it]."""
    sizes = zip(x.shape, window, strides, dilation, strict=True)
    counts = [(size - (taps - 1) * gap - 1) // step + 1 for size, taps, step, gap in sizes]
    steps = [stride * step for stride, step in zip(x.strides * 2, (*strides, *dilation), strict=True)]
    return x.with_axes(zip((*counts, *window), steps, strict=True))


def _reduced(schedule: Schedule, x: View, role: str, window: Shape, strides: Shape, dilation: Shape) -> Lazy:
    windows, within = of_view(_windows(x, window, strides, dilation)), range(len(x.shape), 2 * len(x.shape))
    return elementwise.reduced(schedule, windows, role=role, axes=within, most_unrolled=_UNROLLED)


def _pool(role: str) -> Callable[..., Lazy]:
    def rule(schedule: Schedule, x: Lazy, **of: Any) -> Lazy:
        edges = [(*edge, gap - 1) for edge, gap in zip(of["padding"], of["base_dilation"], strict=True)]
        channel = _channel(x, of["window_dimensions"], of["window_strides"], edges)
        whole = elementwise.padded(schedule, x, schedule.filled(_IDENTITIES[role], ()), edges, last=channel)
        return _reduced(schedule, whole, role, of["window_dimensions"], of["window_strides"], of["window_dilation"])

    return rule


def sum_of_spread(schedule: Schedule, x: Lazy, edges: Sequence[Shape], *, shape: Shape, **of: Any) -> Lazy | None:
    """Sums the windows of `lax.pad(x, 0, edges)` phase by phase, as in the gradient of a strided average pool."""
    steps = of["window_strides"], [edge[:2] for edge in edges], [edge[2] + 1 for edge in edges], of["window_dilation"]
    phases = list(map(geometry.phases_along, x.shape, of["window_dimensions"], shape, *steps))
    # As a convolution, all of whose axes are spatial, and whose taps are all 1.
    phases = [[phase._replace(taps=range(len(phase.taps))) for phase in along] for along in phases]
    sizes = geometry.Geometry(phases, x.shape, of["window_dimensions"], shape, groups=1, batch=1, channels=(1, 1))
    sizes = sizes.joined()
    is_plain = not any(map(any, of["padding"])) and set(of["base_dilation"]) == {1}
    if not is_plain or not 0 < sizes.choices <= _MOST_PHASES:
        return None
    whole = elementwise.padded(schedule, x, schedule.filled(0, ()), [(*edge, 0) for edge in sizes.padding])
    sums = [_summed(schedule, whole, chosen, sizes.padding) for chosen in itertools.product(*sizes.phases)]
    order = order_of(x)
    with_copies = [2 * axis + i for axis in order for i in range(2)]

    def jobs_for(result: View) -> list[Job]:
        found = [] if sizes.is_complete else [maps.job([maps.Output(schedule.constant(0), result)], order)]
        for chosen, total in zip(itertools.product(*sizes.phases), sums, strict=True):
            steps = [(phase.outputs.step, phase.shift.output) for phase in chosen]
            where = _by_phases(result, total.shape, steps, [phase.outputs[0] for phase in chosen])
            found.append(maps.job([maps.Output(total.expression, where)], tuple(with_copies)))
        return found

    return of_view(schedule.by_jobs(shape, order, jobs_for))


def _summed(schedule: Schedule, x: View, phases: Sequence[geometry.Phase], padding: Sequence[Shape]) -> Lazy:
    """The sums of one phase along each axis, with two axes for each: its outputs, and its copies."""
    shape = [
        size
        for phase in phases
        for size in (len(phase.outputs), phase.copies if phase.shift.input else 1, len(phase.taps))
    ]
    steps = [(phase.stride, phase.shift.input, phase.dilation) for phase in phases]
    firsts = [phase.first + before for phase, (before, _) in zip(phases, padding, strict=True)]
    windows, within = of_view(_by_phases(x, shape, steps, firsts)), range(2, len(shape), 3)
    total = elementwise.reduced(schedule, windows, role="sum", axes=within, most_unrolled=_UNROLLED)
    whole = tuple(size for phase in phases for size in (len(phase.outputs), phase.copies))
    return broadcast(total, whole, range(len(whole)))


def _by_phases(x: View, shape: Sequence[int], steps: Sequence[Shape], firsts: Sequence[int]) -> View:
    """The view in which each axis becomes several, which go along it in these steps from a first position."""
    strides = [step * stride for along, stride in zip(steps, x.strides, strict=True) for step in along]
    moved = sum(first * stride for first, stride in zip(firsts, x.strides, strict=True))
    return x.with_axes(zip(shape, strides, strict=True), moved)


def _channel(x: Lazy, window: Shape, strides: Shape, edges: Sequence[Shape]) -> int | None:
    """The axis along which a pool fills vectors; None if transposing for that would not pay."""
    order = [axis for axis in order_of(x) if x.shape[axis] > 1]
    unpooled = [axis for axis in order if (window[axis], strides[axis], *edges[axis]) == (1, 1, 0, 0, 0)]
    long = [axis for axis in unpooled if x.shape[axis] >= _FEWEST_CHANNELS]
    overlaps = math.prod(window) > _TRANSPOSING * math.prod(strides)
    return long[-1] if long and (long[-1] == order[-1] or overlaps) else None


def _max_pool_gradient(schedule: Schedule, dy: Lazy, x: Lazy, **of: Any) -> Lazy | None:
    window, strides, padding = of["window_dimensions"], of["window_strides"], of["padding"]
    if of["select_prim"] is not jax.lax.ge_p or any(min(edge) < 0 for edge in padding):
        return None
    edges = [(*edge, 0) for edge in padding]
    channel = _channel(x, window, strides, edges)
    whole = elementwise.padded(schedule, x, schedule.filled(-math.inf, ()), edges, last=channel)
    gradients = schedule.stored(dy, last=channel)
    rank, order = len(x.shape), order_of(x, channel)

    def jobs_for(dx: View) -> list[Job]:
        read, written = (_windows(view, window, strides, [1] * rank) for view in (whole, dx))
        axes = list(zip(read.shape, read.strides, gradients.strides + (0,) * rank, written.strides, strict=True))
        others = [axis for axis in order if axis != channel]
        apart = list(itertools.takewhile(lambda axis: window[axis] == 1, others))
        while apart and math.prod(read.shape[axis] for axis in others[len(apart) :]) < _FEW_WINDOWS:
            apart.pop()
        batch, windows = [axes[axis] for axis in apart], [axes[axis] for axis in others[len(apart) :]]
        settings = [whole, gradients, dx, 1 if channel is None else x.shape[channel]]
        settings += [*jobs.axes(batch), *jobs.axes(windows), *jobs.axes(axes[rank:])]
        return [maps.job([maps.Output(schedule.constant(0), dx)], order), Job("pool_gradient", settings)]  # type: ignore[arg-type]

    dx = schedule.by_jobs(whole.shape, order, jobs_for)
    return of_view(dx.taken([range(low, low + size) for size, (low, _) in zip(x.shape, padding, strict=True)]))


RULES: dict[str, Callable[..., Lazy | None]] = {
    "reduce_window_max": _pool("max"),
    "reduce_window_min": _pool("min"),
    "reduce_window_sum": _pool("sum"),
    "select_and_scatter_add": _max_pool_gradient,
}
