"""Takes any convolution of `lax` apart into plain ones, without the zeros that dilation and padding would multiply.

The gradients of a convolution are convolutions too: strides turn into a dilation of the input or of the kernel, and
the batch takes the place of the channels. So one treatment serves values and derivatives of every order.

Notation: G groups, N entries of the batch, and I input and O output channels in a group.
"""

import itertools
import math
from collections import defaultdict
from collections.abc import Sequence
from typing import Any, NamedTuple

from jax import lax

from jfed._cpu._rewriting.views import Shape


class Shift(NamedTuple):
    """From one copy of a phase to the next."""

    output: int
    tap: int
    input: int


class Phase(NamedTuple):
    """Along one axis, evenly spaced outputs that meet the input with the same taps of the kernel.

    The i-th of these outputs multiplies the j-th of these taps by the input at `first + i stride + j dilation`, which
    is 0 outside the input. A phase stands for several `copies` of itself, each of which is shifted further.
    """

    outputs: range
    taps: range
    first: int
    stride: int
    dilation: int
    copies: int = 1
    shift: Shift = Shift(0, 0, 0)

    @property
    def last(self) -> int:
        """The last position of the input that its first copy reads."""
        return self.first + (len(self.outputs) - 1) * self.stride + (len(self.taps) - 1) * self.dilation

    @property
    def read(self) -> range:
        """The positions of the input, from the lowest to the highest that a copy reads."""
        moved = (self.copies - 1) * self.shift.input
        return range(self.first + min(moved, 0), self.last + max(moved, 0) + 1)

    @property
    def pairs(self) -> int:
        """The number of pairs of an output and a tap that it multiplies."""
        return self.copies * len(self.outputs) * len(self.taps)


class Geometry(NamedTuple):
    """The phases of a convolution along each of its spatial axes, and the sizes of its other axes."""

    phases: list[list[Phase]]
    inputs: Shape  # spatial sizes
    taps: Shape
    outputs: Shape
    groups: int  # G
    batch: int  # N
    channels: tuple[int, int]  # I, O

    @property
    def is_gradient(self) -> bool:
        """Whether the kernel is larger than the result, as in the gradient of a layer's kernel."""
        return math.prod(self.taps) > math.prod(self.outputs)

    @property
    def is_complete(self) -> bool:
        """Whether every output belongs to a phase; the others are 0."""
        counts = tuple(sum(phase.copies * len(phase.outputs) for phase in phases) for phases in self.phases)
        return counts == self.outputs

    @property
    def padding(self) -> list[tuple[int, int]]:
        """The zeros before and after the input that the phases read, along each axis."""
        return [
            (max(0, *(-phase.read.start for phase in phases)), max(0, *(phase.read.stop - size for phase in phases)))
            for phases, size in zip(self.phases, self.inputs, strict=True)
        ]

    def unpadded(self) -> "Geometry":
        """The same convolution in more phases, which read no padding; call it before `joined`."""
        pairs = zip(self.phases, self.inputs, strict=True)
        return self._replace(phases=[[part for x in phases for part in _split(x, size)] for phases, size in pairs])

    def less_padded(self) -> "Geometry":
        """The same convolution in a few more phases, whose every axis multiplies more input than padding."""
        pairs = zip(self.phases, self.inputs, strict=True)
        return self._replace(phases=[[part for x in phases for part in _in_runs(x, size)] for phases, size in pairs])

    def joined(self) -> "Geometry":
        """The same convolution in fewer phases, which have copies."""
        return self._replace(phases=list(map(_joined, self.phases)))

    @property
    def choices(self) -> int:
        """The number of ways to choose a phase along each axis."""
        return math.prod(map(len, self.phases))

    @property
    def pairs(self) -> int:
        """The number of pairs of an output position and a tap that are multiplied."""
        return math.prod(sum(phase.pairs for phase in phases) for phases in self.phases)


def of_convolution(x: Shape, kernel: Shape, y: Shape, parameters: dict[str, Any]) -> Geometry:
    """The geometry of a `conv_general_dilated` with these shapes of operands and result, and these parameters."""
    of_x, of_kernel, of_y = parameters["dimension_numbers"]
    _, _, *inputs = (x[axis] for axis in of_x)
    channels_out, channels_in, *taps = (kernel[axis] for axis in of_kernel)
    batch, _, *outputs = (y[axis] for axis in of_y)
    steps = (parameters[name] for name in ("window_strides", "padding", "lhs_dilation", "rhs_dilation"))
    phases = list(map(phases_along, inputs, taps, outputs, *steps))
    groups = parameters["feature_group_count"] * parameters["batch_group_count"]
    channels = channels_in, channels_out // groups
    return Geometry(phases, tuple(inputs), tuple(taps), tuple(outputs), groups, batch, channels)


class Tiled(NamedTuple):
    """The layer to which a convolution belongs, as its value or as one of its gradients."""

    side: int  # of the layer's kernel
    images: int
    image: Shape  # the size of its output
    inputs: int  # channels of a group
    outputs: int


def tiled(sizes: Geometry, parameters: dict[str, Any]) -> Tiled | None:
    """The layer of a convolution if Winograd's algorithm applies: 3 x 3 or 5 x 5, without strides and dilation."""
    steps = {*parameters["window_strides"], *parameters["lhs_dilation"], *parameters["rhs_dilation"]}
    is_default = parameters["precision"] in (None, (lax.Precision.DEFAULT,) * 2)  # tiles round a few times more
    square = sizes.outputs if sizes.is_gradient else sizes.taps
    if steps != {1} or not is_default or square not in ((3, 3), (5, 5)):
        return None
    if sizes.is_gradient:
        return Tiled(square[0], sizes.channels[0], sizes.taps, sizes.batch, sizes.channels[1])
    return Tiled(square[0], sizes.batch, sizes.outputs, *sizes.channels)


def phases_along(
    inputs: int, taps: int, outputs: int, stride: int, padding: Sequence[int], spread: int, dilation: int
) -> list[Phase]:
    """The phases along an axis whose inputs are `spread` apart.

    >>> for phase in phases_along(4, 3, 8, 1, (2, 1), 2, 1):  # a transposed convolution with a stride of 2
    ...     print(list(phase.outputs), list(phase.taps), phase.first)
    [0, 2, 4, 6] [0, 2] -1
    [1, 3, 5, 7] [1] 0
    """
    period, tap_period = (spread // math.gcd(step, spread) for step in (stride, dilation))
    found = []
    for output in range(min(period, outputs)):
        for tap in range(min(tap_period, taps)):
            first, is_between = divmod(output * stride + tap * dilation - padding[0], spread)
            if not is_between:
                steps = period * stride // spread, tap_period * dilation // spread
                phase = Phase(range(output, outputs, period), range(tap, taps, tap_period), first, *steps)
                found.append(_trimmed(phase, inputs))
    return [phase for phase in found if phase.outputs and phase.taps]


def _trimmed(phase: Phase, inputs: int) -> Phase:
    """Leaves out the taps and outputs that see only padding, as eight of nine taps do on an image of one pixel."""

    def kept(positions: range, step: int) -> tuple[range, int]:
        before = max(0, len(positions) - 1 - phase.last // step)
        count = max(0, (inputs - 1 - phase.first) // step + 1)
        return positions[before:count], before * step

    (outputs, by_outputs), (taps, by_taps) = kept(phase.outputs, phase.stride), kept(phase.taps, phase.dilation)
    return phase._replace(outputs=outputs, taps=taps, first=phase.first + by_outputs + by_taps)


def _split(phase: Phase, inputs: int) -> list[Phase]:
    """Cuts a phase into runs of outputs that see the input with the same taps.

    >>> [(list(part.outputs), list(part.taps)) for part in _split(Phase(range(4), range(3), -1, 1, 1), 4)]
    [([0], [1, 2]), ([1, 2], [0, 1, 2]), ([3], [0, 1])]
    """

    def taps_inside(i: int) -> tuple[int, int]:
        first = phase.first + i * phase.stride
        return max(0, -(first // phase.dilation)), min(len(phase.taps), (inputs - 1 - first) // phase.dilation + 1)

    parts = []
    for (start, stop), run in itertools.groupby(range(len(phase.outputs)), taps_inside):
        i, *others = run
        first = phase.first + i * phase.stride + start * phase.dilation
        outputs = phase.outputs[i : i + 1 + len(others)]
        parts += [phase._replace(outputs=outputs, taps=phase.taps[start:stop], first=first)] if start < stop else []
    return parts


def _in_runs(phase: Phase, inputs: int) -> list[Phase]:
    """Cuts a phase that multiplies much padding into runs of outputs, each with only the taps that it needs.

    >>> [(len(part.outputs), len(part.taps)) for part in _in_runs(Phase(range(11), range(8), -7, 1, 1), 4)]
    [(2, 2), (2, 4), (2, 5), (2, 5), (2, 3), (1, 1)]
    """
    exact = _split(phase, inputs)
    if 2 * phase.pairs <= 3 * sum(part.pairs for part in exact):
        return [phase]
    seen = max((len(part.taps) for part in exact), default=1)  # by one output
    length = max(seen * phase.dilation // (2 * phase.stride), 1)
    runs = (
        phase._replace(outputs=phase.outputs[i : i + length], first=phase.first + i * phase.stride)
        for i in range(0, len(phase.outputs), length)
    )
    return [part for part in (_trimmed(run, inputs) for run in runs) if part.outputs and part.taps]


def _joined(phases: Sequence[Phase]) -> list[Phase]:
    """Makes phases that differ by equal shifts the copies of one, as all those of a kernel as wide as its stride."""
    alike = defaultdict(list)
    for phase in phases:
        steps = (len(x) > 1 and x.step for x in (phase.outputs, phase.taps))
        alike[len(phase.outputs), len(phase.taps), *steps].append(phase)
    joined: list[Phase] = []
    for first, *others in alike.values():
        joined.append(previous := first)
        for phase in others:
            shift = Shift(
                phase.outputs[0] - previous.outputs[0], phase.taps[0] - previous.taps[0], phase.first - previous.first
            )
            if joined[-1].copies == 1 or joined[-1].shift == shift:
                joined[-1] = joined[-1]._replace(copies=joined[-1].copies + 1, shift=shift)
            else:
                joined.append(phase)
            previous = phase
    return joined
