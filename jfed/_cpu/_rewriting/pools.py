"""Rules for pools of any rank: a reduction over a view whose further axes run within each window, and its gradient."""

import itertools
import math
from collections.abc import Callable, Sequence
from typing import Any

import jax

from jfed._cpu._rewriting import elementwise, geometry, jobs, maps
from jfed._cpu._rewriting.jobs import Job
from jfed._cpu._rewriting.lazy import Lazy, of_view
from jfed._cpu._rewriting.schedule import Schedule, order_of
from jfed._cpu._rewriting.views import Shape, View

_UNROLLED = 9  # entries of a window that are written out as elementwise operations
_MOST_PHASES = 64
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
        whole = elementwise.padded(schedule, x, schedule.filled(_IDENTITIES[role], ()), edges)
        return _reduced(schedule, whole, role, of["window_dimensions"], of["window_strides"], of["window_dilation"])

    return rule


def sum_of_spread(schedule: Schedule, x: Lazy, edges: Sequence[Shape], *, shape: Shape, **of: Any) -> Lazy | None:
    """Sums the windows of `lax.pad(x, 0, edges)` phase by phase, as in the gradient of a strided average pool."""
    steps = of["window_strides"], [edge[:2] for edge in edges], [edge[2] + 1 for edge in edges], of["window_dilation"]
    phases = list(map(geometry.phases_along, x.shape, of["window_dimensions"], shape, *steps))
    # As a convolution, all of whose axes are spatial.
    sizes = geometry.Geometry(phases, x.shape, of["window_dimensions"], shape, groups=1, batch=1, channels=(1, 1))
    is_plain = not any(map(any, of["padding"])) and set(of["base_dilation"]) == {1}
    if not is_plain or not 0 < sizes.choices <= _MOST_PHASES:
        return None
    whole = elementwise.padded(schedule, x, schedule.filled(0, ()), [(*edge, 0) for edge in sizes.padding])
    pieces = [] if sizes.is_complete else [([range(size) for size in shape], schedule.filled(0, shape))]
    for chosen in itertools.product(*phases):
        pairs = zip(chosen, sizes.padding, strict=True)
        read = whole.taken([range(phase.first + before, phase.last + before + 1) for phase, (before, _) in pairs])
        taps, strides, dilation = zip(
            *((len(phase.taps), phase.stride, phase.dilation) for phase in chosen), strict=True
        )
        pieces.append(([phase.outputs for phase in chosen], _reduced(schedule, read, "sum", taps, strides, dilation)))
    return of_view(schedule.assembled(pieces, shape, order_of(x)))


def _max_pool_gradient(schedule: Schedule, dy: Lazy, x: Lazy, **of: Any) -> Lazy | None:
    window, strides, padding = of["window_dimensions"], of["window_strides"], of["padding"]
    if of["select_prim"] is not jax.lax.ge_p or any(min(edge) < 0 for edge in padding):
        return None
    order = order_of(x)
    unpooled = [axis for axis in order if (window[axis], strides[axis], *padding[axis]) == (1, 1, 0, 0)]
    channel = next((axis for axis in reversed(unpooled) if x.shape[axis] > 1), None)
    edges = [(*edge, 0) for edge in padding]
    whole = elementwise.padded(schedule, x, schedule.filled(-math.inf, ()), edges, last=channel)
    gradients = schedule.stored(dy, last=channel)
    rank, order = len(x.shape), order_of(x, channel)

    def jobs_for(dx: View) -> list[Job]:
        read, written = (_windows(view, window, strides, [1] * rank) for view in (whole, dx))
        axes = list(zip(read.shape, read.strides, gradients.strides + (0,) * rank, written.strides, strict=True))
        batch = [axes[axis] for axis in order if window[axis] == 1 and axis != channel]
        windows = [axes[axis] for axis in order if window[axis] > 1]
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
