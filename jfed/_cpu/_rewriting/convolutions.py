"""The rule for every convolution that `lax` can express, by one of three ways.

    in general            a contraction for each phase, over a view of the padded input that holds all patches
    depthwise             the same, with the groups as the axis of vectors
    3 x 3 and 5 x 5       Winograd's algorithm, between many channels and with strides of 1

Most results have their channels last in memory, whatever the order of their axes, and elementwise operations keep that.

Notation: G groups, N entries of the batch, and I input and O output channels in a group; P are the spatial axes of the
output, and T those of the kernel. Operands are viewed as x [G, N, I, ...], kernel [G, O, I, *T] and y [G, N, O, *P].
"""

import itertools
import math
from collections.abc import Sequence
from typing import Any

import numpy as np

from jfed._cpu._rewriting import elementwise, geometry, jobs, maps
from jfed._cpu._rewriting.geometry import Geometry, Phase
from jfed._cpu._rewriting.jobs import Job
from jfed._cpu._rewriting.lazy import Lazy, of_view
from jfed._cpu._rewriting.products import contraction
from jfed._cpu._rewriting.schedule import Schedule
from jfed._cpu._rewriting.views import Shape, View

_VECTOR = 16  # numbers in the widest one, of which depthwise convolutions and tiles need a whole number of channels
_FEWEST_GROUPS = 4  # that are worth a vector
_FEW_JOBS, _MOST_JOBS = 25, 256  # of one convolution
_JOB = 2**16  # multiplications that take as long as a job's start
_SIDE = 6  # of Winograd's tiles


def convolution(schedule: Schedule, x: Lazy, kernel: Lazy, *, shape: Shape, **of: Any) -> Lazy:
    """Computes a `conv_general_dilated` whose result has this shape."""
    sizes = geometry.of_convolution(x.shape, kernel.shape, shape, of)
    if not all(sizes.unpadded().phases):
        return schedule.filled(0, shape)
    of_x, of_kernel, of_y = of["dimension_numbers"]
    grouped = of_x[0] if of["batch_group_count"] > 1 else of_x[1]
    operands = _Operand(x, of_x, grouped), _Operand(kernel, of_kernel, of_kernel[0])
    order = (*(axis for axis in range(len(shape)) if axis != of_y[1]), of_y[1])
    result = _Operand(schedule.filled(0, shape), of_y, of_y[1])
    if _are_tiles_faster(sizes, of):
        return _by_tiles(schedule, *operands, result, order, sizes, of)
    if of_y[0] != 0 and _is_written_as_kernel(sizes):  # the result of a layer has the batch first
        order = tuple(range(len(shape)))
    return _by_contractions(schedule, *operands, result, order, sizes)


def _is_written_as_kernel(sizes: Geometry) -> bool:
    """Whether a kernel's gradient takes the layout of the kernel, which saves its update a transposition.

    That may need a copy of all patches, which pays if they are fewer than the channels.
    """
    inputs, outputs = sizes.channels
    are_few = inputs * math.prod(sizes.taps) <= outputs or math.prod(sizes.outputs) == 1
    return sizes.groups == 1 and are_few


class _Operand:
    """An array of a convolution, its axes in the order of `dimension_numbers`, and the one that holds the groups."""

    def __init__(self, array: Lazy, axes: Sequence[int], grouped: int):
        self.array, self.axes, self.grouped = array, tuple(axes), grouped

    def by_group(self, view: View, groups: int) -> View:
        """Views the array, or a padded copy, with the groups first and then its `axes`."""
        size, stride = self.array.shape[self.grouped] // groups, view.strides[self.grouped]
        rest = [(size if axis == self.grouped else view.shape[axis], view.strides[axis]) for axis in self.axes]
        return view.with_axes([(groups, size * stride), *rest])

    def padded(
        self, schedule: Schedule, padding: Sequence[Shape], groups: int, width: int | None, last: int | None = None
    ) -> View:
        """The array by group, with zeros along its spatial axes; `width` groups or the axis `last` are contiguous."""
        edges: list[Shape] = [(0, 0, 0)] * len(self.axes)
        for axis, edge in zip(self.axes[2:], padding, strict=False):
            edges[axis] = (*edge, 0)
        zero = schedule.filled(0, ())
        if width is None:
            return self.by_group(elementwise.padded(schedule, self.array, zero, edges, last=last), groups)
        shape, at = self.array.shape, self.grouped
        if shape[at] == groups:  # as it is, so that the convolutions of one layer share the copy
            edges[at] = (0, width - groups, 0)
            view = self.by_group(elementwise.padded(schedule, self.array, zero, edges, last=at), groups)
            return view._replace(shape=(width, *view.shape[1:]))
        split = elementwise.reshaped(schedule, self.array, (*shape[:at], groups, shape[at] // groups, *shape[at + 1 :]))
        view = elementwise.padded(schedule, split, zero, [*edges[:at], (0, width - groups, 0), *edges[at:]], last=at)
        return view.transposed([at, *(axis + (axis >= at) for axis in self.axes)])


def _by_contractions(
    schedule: Schedule, x: _Operand, kernel: _Operand, y: _Operand, order: Shape, sizes: Geometry
) -> Lazy:
    by_channel = sizes.channels[1] == 1 and sizes.groups >= _FEWEST_GROUPS
    width = -(-sizes.groups // _VECTOR) * _VECTOR if by_channel else None
    is_copy_dear = by_channel or x.array.size > _FEW_JOBS * kernel.array.size  # each job packs the kernel
    sizes = _in_jobs(sizes, copies=is_copy_dear and x.array.view is not None)
    last = x.axes[-1] if not by_channel and _needs_rows(sizes) else None
    inputs = x.padded(schedule, sizes.padding, sizes.groups, width, last)
    weights = kernel.padded(schedule, (), sizes.groups, width)
    if sizes.channels[1] < _FEWEST_GROUPS and min(weights.strides) < 0 and not by_channel:
        weights = kernel.by_group(schedule.dense(kernel.array), sizes.groups)  # thin jobs read their vectors forwards
    shape = y.array.shape
    held = (*shape[: y.grouped], width or shape[y.grouped], *shape[y.grouped + 1 :])

    def jobs_for(result: View) -> list[Job]:
        outputs = y.by_group(result, sizes.groups)
        found = [] if sizes.is_complete else [maps.job([maps.Output(schedule.constant(0), result)], order)]
        for phases in itertools.product(*sizes.phases):
            views = _patches(inputs, weights, outputs, phases, [before for before, _ in sizes.padding])
            found.append(contraction(*views, columns=[0 if by_channel else 2], by_channel=by_channel))
        return found

    return of_view(schedule.by_jobs(held, order, jobs_for).taken([range(size) for size in shape]))


def _needs_rows(sizes: Geometry) -> bool:
    """Whether vectors must lie along the last spatial axis, and enough taps read the input to repay a transposition.

    That is so with few output channels, as for the input's gradient in the first layer of a network for raw audio.
    """
    if sizes.channels[1] > _FEWEST_GROUPS or sizes.is_gradient or not sizes.phases:
        return False
    longest = max(sizes.phases[-1], key=lambda phase: phase.pairs)
    return longest.stride == 1 and min(len(longest.outputs), len(longest.taps)) >= _VECTOR


def _in_jobs(sizes: Geometry, *, copies: bool) -> Geometry:
    """The phases whose every combination is a job.

    The edges are jobs of their own if at least half of the multiplications are by padding, or if padding `copies` a
    large input, which costs about as much as a depthwise layer. If these are too many, some padding stays.
    """
    unpadded = sizes.unpadded().joined()
    saved = (sizes.pairs - unpadded.pairs) * sizes.groups * sizes.batch * math.prod(sizes.channels)
    are_few = unpadded.choices <= _FEW_JOBS
    if 2 * unpadded.pairs <= sizes.pairs and (are_few or unpadded.choices <= min(saved // _JOB, _MOST_JOBS)):
        return unpadded
    if copies and not sizes.is_gradient and are_few:
        return unpadded
    return (sizes.less_padded() if 2 * unpadded.pairs <= sizes.pairs else sizes).joined()


def _patches(x: View, kernel: View, y: View, phases: Sequence[Phase], before: Sequence[int]) -> list[View]:
    """Views the operands and the result of one phase along each axis as [G, N, O, I, *(P, copies, T)]."""
    (groups, batch, inputs, *_), outputs = x.shape, y.shape[2]
    axes = [  # each with its length, and its strides in the three arrays
        (groups, x.strides[0], kernel.strides[0], y.strides[0]),
        (batch, x.strides[1], 0, y.strides[1]),
        (outputs, 0, kernel.strides[1], y.strides[2]),
        (inputs, x.strides[2], kernel.strides[2], 0),
    ]
    moved = np.zeros(3, int)
    for phase, edge, *strides in zip(phases, before, x.strides[3:], kernel.strides[3:], y.strides[3:], strict=True):
        moved += np.multiply(strides, (phase.first + edge, phase.taps[0], phase.outputs[0]))
        of_x, of_kernel, of_y = strides
        axes += [
            (len(phase.outputs), phase.stride * of_x, 0, phase.outputs.step * of_y),
            (phase.copies, phase.shift.input * of_x, phase.shift.tap * of_kernel, phase.shift.output * of_y),
            (len(phase.taps), phase.dilation * of_x, phase.taps.step * of_kernel, 0),
        ]
    shape, *of_arrays = zip(*axes, strict=True)
    views = zip((x, kernel, y), of_arrays, moved, strict=True)
    return [view.with_axes(zip(shape, own, strict=True), first) for view, own, first in views]


# Winograd's algorithm, for a convolution with a small kernel, or for one with a small result: a kernel's gradient.


def _are_tiles_faster(sizes: Geometry, of: dict[str, Any]) -> bool:
    """Whether tiles of 6 x 6 inputs apply, and take clearly fewer multiplications than patches."""
    layer = geometry.tiled(sizes, of)
    if layer is None or layer.inputs % _VECTOR or layer.outputs % _VECTOR:
        return False
    outputs = _SIDE + 1 - layer.side  # along the side of a tile
    tiles = layer.images * math.prod(-(-size // outputs) for size in layer.image)
    by_tiles = _SIDE**2 * (tiles + 4)  # transforming the kernel costs as much as four tiles
    return 1.5 * by_tiles < layer.images * sizes.pairs


def _by_tiles(
    schedule: Schedule, x: _Operand, other: _Operand, y: _Operand, order: Shape, sizes: Geometry, of: dict[str, Any]
) -> Lazy:
    is_gradient = sizes.is_gradient
    inputs = x.by_group(schedule.stored(x.array, last=x.axes[0 if is_gradient else 1]), sizes.groups)
    others = other.by_group(schedule.stored(other.array, last=other.axes[0] if is_gradient else None), sizes.groups)
    (top, _), (left, _) = of["padding"]
    swapped = (0, 2, 1, 3, 4)

    def jobs_for(result: View) -> list[Job]:
        outputs = y.by_group(result, sizes.groups)
        if is_gradient:
            views = inputs.transposed(swapped), others.transposed(swapped), outputs.transposed(swapped)
            return [_tiles("winograd_weights", group, *views, top, left) for group in range(sizes.groups)]
        return [_tiles("winograd", group, inputs, outputs, others, top, left) for group in range(sizes.groups)]

    return of_view(schedule.by_jobs(y.array.shape, order, jobs_for))


def _tiles(kind: str, group: int, x: View, y: View, kernel: View, top: int, left: int) -> Job:
    """The job for one group of x [G, N, I, H, W], y [G, N, O, H', W'] and a kernel [G, O, I, r, r]."""
    x, y, kernel = (view.taken([range(group, group + 1), *map(range, view.shape[1:])]) for view in (x, y, kernel))
    settings: list[int | View] = []
    for images in (x, y):
        _, _, channels, height, width = images.shape
        settings += [images, height, width, channels, images.strides[1], *images.strides[3:]]
    _, outputs, inputs, down, across = ((size, 0, stride, 0) for size, stride in zip(*kernel[1:3], strict=True))
    settings += [
        x.shape[1],
        kernel.shape[3],
        top,
        left,
        kernel,
        *jobs.axes([down, across, inputs]),
        *jobs.axes([outputs]),
    ]
    return Job(kind, settings)
