"""Models the time of a cohort on an accelerator in `waves` and in `lanes`, and picks the shortest.

A kernel takes its launch, and then the longer of two times: its bytes at the bandwidth, and its products at the
peak rate. A convolution takes the way that `jfed._gpu` gives it. On a GPU the host also waits in each turn of a loop of
unknown length. Waves compute the steps of clients that are done; lanes do not, but pay for each client that they
exchange. The shares of the peaks that kernels reach are fitted to layers and rounds that were timed on an H200.

Notation: C clients in the cohort.
"""

import collections
import heapq
import math
from collections.abc import Callable, Sequence
from typing import Any, NamedTuple

import jax
import jax.numpy as jnp
import numpy as np
from numpy.typing import ArrayLike

from jfed import tree
from jfed._base import _sizes
from jfed._gpu import convolutions
from jfed._host import _hardware
from jfed._programs import _launches
from jfed.core import ClientWork, Cohort, Tree

_LONGEST_BLOCK = 16  # local steps for which the host waits once
_TINY = 16_000  # bytes of a client in a kernel without a product; XLA joins about half of these to others
_OF_A_WAVE, _OF_AN_EXCHANGE = 5, 25  # launches of a client map itself
_AS_FAST = 1.02  # times the shortest modelled time; wider is then safer, since small kernels miss the peak rates
_WIDER = 1.25  # the ratio of one width that is tried to the one before
_OF_BANDWIDTH, _OF_PEAK = 0.6, 0.5  # the shares that large kernels reach
_OF_A_PRODUCT, _OF_A_CONVOLUTION = 1.2, 5.0  # the times that they take at least, in launches
_FILLING = 128  # channels; cuDNN takes as long for fewer


class Schedule(NamedTuple):
    """A client map of an accelerator."""

    width: int
    in_lanes: bool = False

    def __str__(self) -> str:
        return f"{'lanes' if self.in_lanes else 'waves'}({self.width})"


class Cost:
    """The modelled time of a function `(shared, *arguments)` of one client, for any number of clients at once."""

    def __init__(self, function: Callable, shared: Tree, *arguments: Tree):
        program = jax.make_jaxpr(lambda *arguments: function(shared, *arguments))(*arguments)
        self.has_effects = bool(program.effects)
        try:
            kernels = _launches.kernels(program, [True] * len(program.in_avals))
        except Exception:  # as for a `Ref`; the estimate only shapes the program, so one pass over its inputs will do
            kernels = [_launches.Kernel(1, 0, tree.nbytes(arguments), 0)]
        self._device = _hardware.present()
        self._convolutions = [x for x in kernels if x.convolution and self._device.is_gpu]
        others = [x[:4] for x in kernels if not (x.convolution and self._device.is_gpu)]
        self._kernels = np.array(others, float).reshape(-1, 4).T

    def seconds(self, width: int) -> float:
        """Of one call."""
        launches, common_bytes, own_bytes, operations = self._kernels
        least = np.where(operations > 0, _OF_A_PRODUCT, np.where(own_bytes < _TINY, 0.3, 0.6))
        each = self._of_kernel(least, common_bytes + width * own_bytes, width * operations)
        return float(launches @ each + sum(x.launches * self._of_convolution(x, width) for x in self._convolutions))

    def _of_kernel(self, launches: ArrayLike, nbytes: ArrayLike, operations: ArrayLike) -> Any:
        moving = np.divide(nbytes, _OF_BANDWIDTH * self._device.rates.bandwidth)
        computing = np.divide(operations, _OF_PEAK * self._device.rates.float32)
        return np.multiply(launches, self._device.launch) + np.maximum(moving, computing)

    def _of_convolution(self, kernel: _launches.Kernel, width: int) -> float:
        layer: Any = kernel.convolution
        way = convolutions.way(layer)
        if layer.is_depthwise:
            return self._of_kernel(1, width * kernel.bytes, 0)
        if width > 1 and way in (convolutions.by_patches, convolutions.in_chunks):
            passes = 0 if layer.taps == 1 else 1 if layer.is_of_kernel else 2  # a gradient finds the patches written
            nbytes = kernel.bytes + passes * layer.groups * layer.patch_bytes
            return self._of_kernel(1 + _OF_A_PRODUCT, width * nbytes, width * kernel.operations)
        filled = min(layer.outputs / _FILLING, 1)
        return width * self._of_kernel(_OF_A_CONVOLUTION, kernel.bytes, kernel.operations / filled)


def block_length(usual_steps: Sequence[int], seconds: float) -> int:
    """The masked steps of so many seconds for which the host should wait once; a last block may run past the end.

    Args:
      usual_steps: the lengths that the loop is expected to have.
      seconds: of a step.

    Returns:
      The length with the shortest modelled time.
    """
    turn, steps = _hardware.present().turn, np.asarray(usual_steps)

    def time_with(length: int) -> float:
        return float(np.sum(-(-steps // length))) * (length * seconds + turn)

    return min(range(1, _LONGEST_BLOCK + 1), key=time_with)


def typical_cohorts(clients: Cohort, count: int) -> np.ndarray:
    """The local steps [cohorts, count] of some cohorts like those that a sampler draws, the longest first."""
    steps = clients.drawn.typical_steps or (clients.drawn.usual_steps or 8,) * len(_sizes.SHARES)
    offsets = np.array([0.1, 0.3, 0.5, 0.7, 0.9] if count <= 256 else [0.5])
    offsets = 1 - (1 - offsets) ** (1 / clients.drawn.runs)  # runs in a `vmap` wait for the longest of them
    shares = (offsets[:, None] + np.arange(count)[None]) / count
    return np.round(np.interp(-np.log2(shares), -np.log2(_sizes.SHARES), steps)).astype(int)


def evened(count: int, width: int) -> int:
    """The least width that needs no further wave, so that the last wave is nearly full too."""
    return -(-count // -(-count // width))


def exchanged(lanes: int) -> int:
    """The lanes that finish their clients and start the next ones at once."""
    return max(lanes // 4, 1)


def ends_in_lanes(steps: np.ndarray, width: int) -> list[int]:
    """The step at which each client is done if a free lane takes the longest that waits.

    >>> ends_in_lanes(np.array([2, 4, 3]), 2)
    [4, 3, 5]
    """
    free, ends = [0] * width, []
    for own in sorted(steps.tolist(), reverse=True):
        ends.append(free[0] + own)
        heapq.heapreplace(free, ends[-1])
    return ends


class Round:
    """The modelled seconds of typical cohorts of `count` clients."""

    def __init__(self, work: ClientWork, shared: Tree, clients: Cohort, count: int):
        client = jax.eval_shape(tree.take, clients, 0)
        carry = jax.eval_shape(lambda client: work.start(shared, client), client)
        self._step = Cost(work.step, shared, client, carry, jax.ShapeDtypeStruct((), jnp.int32))
        self._ends = Cost(work.start, shared, client), Cost(work.finish, shared, client, carry)
        self._device, self._cohorts = _hardware.present(), typical_cohorts(clients, count)
        self._pass = tree.nbytes(carry) / (_OF_BANDWIDTH * self._device.rates.bandwidth)  # over the carry of one client
        self._leaves = len(jax.tree.leaves(carry))

    def ranked(self, most: int, runs: int = 1) -> dict[Schedule, float]:
        """The seconds by each schedule of at most `most` clients at once; the one to take is first.

        Several `runs` in a `vmap` take only waves, since their lanes would wait for each other's exchanges.
        """
        widths = {most, *(math.ceil(_WIDER**i) for i in range(int(math.log(most, _WIDER)) + 1))}
        of_waves = sorted({evened(self._cohorts.shape[1], width) for width in widths if width <= most})
        seconds = {Schedule(width): self._in_waves(width, runs) for width in of_waves}
        of_lanes = [width for width in sorted(widths) if 1 < width <= most and runs == 1]
        seconds |= {Schedule(width, in_lanes=True): self._in_lanes(width) for width in of_lanes}
        bearable = min(_AS_FAST * min(seconds.values()), seconds[Schedule(1)])
        as_fast = [schedule for schedule in seconds if seconds[schedule] <= bearable]
        first = max(as_fast, key=lambda schedule: (schedule.width, not schedule.in_lanes))
        return {schedule: seconds[schedule] for schedule in (first, *sorted(seconds, key=seconds.__getitem__))}

    def _in_waves(self, width: int, runs: int) -> float:
        longest, lanes = self._cohorts[: -(-len(self._cohorts) // runs), ::width], width * runs
        step = self._step.seconds(lanes) + (lanes > 1) * lanes * self._pass / 2  # a mask may read the carry again
        length = block_length(longest.ravel().tolist(), step)
        blocks = np.ceil(longest / length).sum(1).mean()
        return blocks * (length * step + self._device.turn) + longest.shape[1] * self._exchange(lanes, _OF_A_WAVE)

    def _in_lanes(self, width: int) -> float:
        step = self._step.seconds(width) + self._device.turn
        some = exchanged(width)
        exchange = self._exchange(some, _OF_AN_EXCHANGE + self._leaves) + some * self._pass  # of carries to gather
        ends = [collections.Counter(ends_in_lanes(steps, width)) for steps in self._cohorts]
        each = [max(done) * step + exchange * sum(-(-n // some) for n in done.values()) for done in ends]
        return float(np.mean(each))

    def _exchange(self, width: int, launches: int) -> float:
        """Of starting some clients, and finishing them."""
        own = launches * self._device.launch + 2 * self._device.wait + 2 * width * self._pass
        return own + sum(cost.seconds(width) for cost in self._ends)
