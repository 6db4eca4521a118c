"""Runs a schedule with stages that differ in their programs and in the shapes of their arrays.

As in `jfed.parallel.pipeline`, all devices run one loop over the ticks of the table, and its slots keep what later
ticks need. Here each operation of each stage has its own code, and messages and slots are packed.

Notation: p devices, v chunks a device, m microbatches.
"""

import functools
from collections.abc import Callable, Sequence
from typing import Any, NamedTuple

import jax
import jax.numpy as jnp
import numpy as np
from jax import lax

from jfed import _cpu
from jfed._base._axis import permute
from jfed._host import _machine
from jfed.core import Tree
from jfed.parallel._traced.packing import Buffers, Packing
from jfed.parallel._traced.stages import Stage
from jfed.parallel.pipeline._links import Links, Wire
from jfed.parallel.pipeline.executor import _one_of
from jfed.parallel.pipeline.weights import assigned, written
from jfed.parallel.schedules import BACKWARD, FORWARD, INPUT_GRADIENT, WEIGHT_GRADIENT, Schedule
from jfed.tree import nbytes


class _Carry(NamedTuple):
    """State of a device between two ticks."""

    inputs: Buffers  # [slots, length], as are the next three
    kept: Buffers
    gradients: Buffers
    waiting: Buffers
    onward: Buffers  # [length], the message to the next stage
    back: Buffers
    loss: list[jax.Array]  # the sum, and its count
    total: Tree  # the sum of the gradients


class Pipeline:
    """The stages of a model with their schedule.

    Attributes:
      onward: how each stage sends to the next.
      back: likewise, to the one before.
    """

    def __init__(self, stages: Sequence[Stage], schedule: Schedule, fill: float, links: Links):
        """`fill` is the value of unused buffers."""
        self._fill = fill
        self._stages, self._schedule, self._slots = stages, schedule, assigned(schedule)
        self._devices = schedule.op.shape[1]
        self._stage = schedule.chunk * self._devices + np.arange(self._devices)[None]  # [ticks, p]
        self.onward = [Wire(links.onward, stage.onward, stage.are_learned) for stage in stages[:-1]]
        self.back = [Wire(links.back, stage.back) for stage in stages]
        self._onward, self._back = (Packing([wire.types for wire in wires]) for wires in (self.onward, self.back))
        self._kept = Packing([stage.phases.kept for stage in stages])
        self._waiting = Packing([stage.phases.waiting if WEIGHT_GRADIENT in schedule.op else [] for stage in stages])
        self._sends_onward = (schedule.op == FORWARD) & (self._stage < len(stages) - 1)
        self._sends_back = np.isin(schedule.op, (BACKWARD, INPUT_GRADIENT)) & (self._stage > 0)

    def bytes_sent(self) -> np.ndarray:
        """The bytes that each device sends in a step, [p]; every message is as long as the longest of its direction."""
        onward, back = (nbytes(packing.shapes()) for packing in (self._onward, self._back))
        return (self._sends_onward.sum(0) * onward + self._sends_back.sum(0) * back) * (self._devices > 1)

    def bytes_kept(self) -> int:
        """The bytes of a device's slots for messages and activations."""
        return sum(nbytes(packing.shapes(count)) for packing, count in self._slotted())

    def run(
        self, given: Callable[[int, jax.Array], Tree], learn: Callable, total: Tree, round: Any
    ) -> tuple[list, Tree]:
        """The program of a device.

        Args:
          given: `(stage, microbatch) -> (weights, batch, key)`.
          learn: `(stage, total, gradients) -> total`.
          total: the sum of no gradients.
          round: the number of the step, for compressors.

        Returns:
          The sums of the loss and of its count, which are 0 except on the last device, and the total.
        """
        schedule, rank = self._schedule, lax.axis_index("pipe")
        silence = self._onward.filled(self._fill), self._back.filled(self._fill)

        @_cpu.with_kernels
        def operation(kind: int, s: int, microbatch: jax.Array, slot: Any, carry: _Carry) -> _Carry:
            # Every operation sets both messages, so that none is sent before the tick's work is done.
            carry = carry._replace(onward=silence[0], back=silence[1])
            if kind == FORWARD:
                return self._forward(s, given(s, microbatch), slot, carry, round)
            carry, gradients = self._backward(kind, s, given(s, microbatch), slot, carry, round)
            return carry if gradients is None else carry._replace(total=learn(s, carry.total, gradients))

        send, turns = _sender((self._sends_onward, 1), (self._sends_back, -1))
        work = sorted(set(zip(schedule.op[schedule.op > 0], self._stage[schedule.op > 0], strict=True)))

        def tick_fn(carry: _Carry, row: tuple) -> tuple[_Carry, None]:
            of_devices, turn = row
            op, stage, microbatch, slot = jax.tree.map(lambda x: x[rank], of_devices)
            conditions = [(op == kind) & (stage == s) for kind, s in work]
            carry = _one_of(conditions, [functools.partial(operation, *one, microbatch, slot) for one in work], carry)
            onward, back = send(turn, [carry.onward, carry.back])
            inputs = written(carry.inputs, slot.got_input, onward)
            return carry._replace(inputs=inputs, gradients=written(carry.gradients, slot.got_gradient, back)), None

        buffers = [packing.filled(self._fill, count) for packing, count in self._slotted()]
        loss = [jnp.zeros((), x.dtype) for x in self._stages[-1].onward]
        tables = schedule.op, self._stage.astype(np.int32), schedule.microbatch, self._slots._replace(counts=())
        end, _ = lax.scan(tick_fn, _Carry._make([*buffers, *silence, loss, total]), (tables, turns))
        return end.loss, end.total

    def _slotted(self) -> list[tuple[Packing, int]]:
        """The four kinds of buffers with their slots; messages that no device reads go to a spare one."""
        inputs, kept, gradients, waiting = self._slots.counts
        if _machine.host_runs_loops():  # if one branch of a switch replaces a whole buffer, all others copy it
            kept, waiting = max(kept, 2), max(waiting, 2)
        return [(self._onward, inputs + 1), (self._kept, kept), (self._back, gradients + 1), (self._waiting, waiting)]

    def _forward(self, s: int, given: Tree, slot: Any, carry: _Carry, round: Any) -> _Carry:
        h = self.onward[s - 1].received(self._onward.in_slot(carry.inputs, s - 1, slot.input)) if s else []
        y, kept = self._stages[s].phases.forward(given, h)
        carry = carry._replace(kept=self._kept.to_slot(carry.kept, s, slot.kept, kept))
        if s == len(self._stages) - 1:
            return carry._replace(loss=jax.tree.map(jnp.add, carry.loss, y))
        *_, key = given
        return carry._replace(onward=self._onward.packed(s, self.onward[s].sent(y, key, s, round), self._fill))

    def _backward(
        self, kind: int, s: int, given: Tree, slot: Any, carry: _Carry, round: Any
    ) -> tuple[_Carry, list | None]:
        """Any of the three backward operations; also returns the gradients of the weights, if it computes them."""
        phases, kept = self._stages[s].phases, self._kept.in_slot(carry.kept, s, slot.kept)
        if kind == WEIGHT_GRADIENT:
            waiting = self._waiting.in_slot(carry.waiting, s, slot.waiting)
            return carry, phases.weight_gradient(given, kept, waiting)
        is_last = s + 1 == len(self._stages)
        dy = [] if is_last else self.back[s + 1].received(self._back.in_slot(carry.gradients, s + 1, slot.gradient))
        if kind == BACKWARD:
            gradients, dh = phases.backward(given, kept, dy)
        else:
            gradients, (dh, waiting) = None, phases.input_gradient(given, kept, dy)
            carry = carry._replace(waiting=self._waiting.to_slot(carry.waiting, s, slot.waiting, waiting))
        *_, key = given
        return carry._replace(back=self._back.packed(s, self.back[s].sent(dh, key, s, round), self._fill)), gradients


def _sender(*directions: tuple[np.ndarray, int]) -> tuple[Callable[[Any, list[Buffers]], list[Buffers]], Any]:
    """Returns `(turn, messages) -> received`, and the turn of each tick.

    A direction has the devices that send in each tick, [ticks, p], and the distance to their receivers. A GPU's host
    waits for each switch, so there one serves all directions. Elsewhere each has its own, with fewer branches.
    """
    if len(directions) > 1 and not _machine.host_runs_loops():
        senders, of_each = zip(*map(_sender, directions), strict=True)

        def in_turn(turns: Sequence[jax.Array], messages: list[Buffers]) -> list[Buffers]:
            return [send(turn, [message])[0] for send, turn, message in zip(senders, turns, messages, strict=True)]

        return in_turn, of_each
    sends, distances = zip(*directions, strict=True)
    patterns, turns = np.unique(np.stack(sends, 1), axis=0, return_inverse=True)

    def sent(senders: np.ndarray, by: int, message: Buffers) -> Buffers:
        pairs = [(int(device), int(device + by) % len(senders)) for device in np.flatnonzero(senders)]
        return {name: permute(x, "pipe", pairs) for name, x in message.items()}

    branches = [lambda messages, pattern=pattern: list(map(sent, pattern, distances, messages)) for pattern in patterns]
    return lambda turn, messages: lax.switch(turn, branches, messages), turns.reshape(-1).astype(np.int32)
