"""Rules for pools of any rank: a reduction over a view whose further axes run within each window, and its gradient."""

import math
from collections.abc import Callable, Sequence
from typing import Any

import jax

from jfed._cpu import elementwise, jobs, maps
from jfed._cpu.jobs import Job
from jfed._cpu.lazy import Lazy, of_view
from jfed._cpu.schedule import Schedule, order_of
from jfed._cpu.views import Shape, View

_UNROLLED = 9  # entries of a window that are written out as elementwise operations
_IDENTITIES = {"sum": 0.0, "max": -math.inf, "min": math.inf}


def _windows(x: View, window: Shape, strides: Shape, dilation: Sequence[int]) -> View:
    """The view [*positions of a window, *positions within it]."""
    sizes = zip(x.shape, window, strides, dilation, strict=True)
    counts = [(size - (taps - 1) * gap - 1) // step + 1 for size, taps, step, gap in sizes]
    steps = [stride * step for stride, step in zip(x.strides * 2, (*strides, *dilation), strict=True)]
    return x.with_axes(zip((*counts, *window), steps, strict=True))


def _pool(role: str) -> Callable[..., Lazy]:
    def rule(schedule: Schedule, x: Lazy, **of: Any) -> Lazy:
        edges = [(*edge, gap - 1) for edge, gap in zip(of["padding"], of["base_dilation"], strict=True)]
        whole = elementwise.padded(schedule, x, schedule.filled(_IDENTITIES[role], ()), edges)
        windows = _windows(whole, of["window_dimensions"], of["window_strides"], of["window_dilation"])
        within = range(len(x.shape), 2 * len(x.shape))
        return elementwise.reduced(schedule, of_view(windows), role=role, axes=within, most_unrolled=_UNROLLED)

    return rule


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
