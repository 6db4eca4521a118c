"""Predicts the memory and the time of a strategy on a device, from shapes alone. Nothing is compiled.

Time is that of the matrix products at half of their dtype's peak rate, and then of the messages, which overlap with
nothing. It serves to rank plans.
"""

import collections
import math
from collections.abc import Callable, Mapping
from typing import Any, NamedTuple

import jax
from jax.extend.core import ClosedJaxpr, Jaxpr

from jfed import tree
from jfed._base import _unread
from jfed._host import _hardware, _machine
from jfed._host._hardware import Accelerator, Rates
from jfed._jax import bodies, operations
from jfed._programs import _buffers, _inventory
from jfed._programs._buffers import Need
from jfed._training import _declaration
from jfed.analysis import count
from jfed.core import Algorithm, Tree
from jfed.parallel._traced import explaining
from jfed.parallel._traced.state import Layout
from jfed.parallel._traced.training import Training

_OF_PEAK = 0.5
_LATENCY = 5e-6  # seconds for which a device waits at a collective
_CPU = Accelerator("CPU", math.inf, Rates(1e10, 1e11, 1e11, 1e11), 1e10, 1e10, is_gpu=False)


class Time(NamedTuple):
    """The seconds of one call of a strategy's round."""

    computing: float  # of the mean device
    idle: float  # in the bubble of a pipeline
    sending: Mapping[str, float]  # by axis
    sent: float | None  # bytes of a device, if they can be counted
    by_axis: Mapping[str, int] = {}  # those of a planned mesh

    @property
    def total(self) -> float:
        """All of them."""
        return self.computing + self.idle + sum(self.sending.values())


def accelerator_for(devices: int) -> Accelerator:
    """That of a dry run, or else one of this machine's devices; virtual ones share the memory of the host."""
    if _machine.on_accelerator():
        return _hardware.present()
    return _CPU._replace(memory=_machine.host_memory() / min(devices, jax.local_device_count("cpu")))


class Forecast:
    """The needs of a strategy.

    Attributes:
      method: the strategy.
      batch: the shapes for one call of its round.
      state: the shapes of its state.
      devices: the number that it uses.
      step: what a call of its round needs, which reuses the memory of the state.
    """

    def __init__(self, method: Algorithm, model: Any, batch: Tree, *, beside: int = 0):
        """Traces one call of the round on the shapes of its batch; the first device holds `beside` further bytes."""
        self._beside = beside
        key = jax.eval_shape(jax.random.key, 0)
        self.method, self.batch, self._training = method, batch, _declaration.of(method).on_mesh
        self._params = jax.eval_shape(model.init, key)
        self.state = jax.eval_shape(method.init, self._params)
        self._round = jax.make_jaxpr(method.round)(self.state, batch, key)
        self._program, self.devices, self._sharing = _of_a_device(self._round)
        temporary = _buffers.temporary_bytes(self._program, _are_in_place(self._program))
        held = tree.nbytes(self._program.in_avals) // self._sharing + _unread.nbytes_within(self._program.jaxpr)
        self.step = Need(held, temporary // self._sharing)

    def recomputes(self) -> bool:
        """Whether `on_mesh` computes segments or stages again."""
        return self._training is not None and self._training.gradient_for(self.batch).recomputes

    def phases(self, evaluate: Callable[[Tree], Tree]) -> dict[str, Need]:
        """The needs from loading to export, for an evaluation of a state."""
        held = self.step.held + self._beside
        evaluation, _, sharing = _of_a_device(jax.make_jaxpr(evaluate)(self.state))
        in_evaluation = _buffers.temporary_bytes(evaluation, [False] * len(evaluation.out_avals)) // sharing
        model, copies = self._copies()
        return {
            "loading": Need(held + model),
            "training": Need(held, self.step.temporary),
            "evaluation": Need(held + model, in_evaluation),
            "checkpoint": Need(held + copies),
            "export": Need(held + model),
        }

    def _copies(self) -> tuple[int, int]:
        """The bytes of a device's copy of the model, and of the copies that a checkpoint needs."""
        if self._training is None:
            return tree.nbytes(self._params), 0
        model, of_optimizer = map(_bytes_unpacked, (self._training.plan.layout, self._training.optimizer.layout))
        return model, model + of_optimizer

    def time(self, accelerator: Accelerator) -> Time:
        """Of one call of the round."""
        if self._training is not None:
            return self._time_of_plan(self._training, accelerator)
        sent, waits = None, 0
        if self.devices > 1 and self._sharing == 1:  # else they are simulated, or a compiler adds the messages
            counted = count._with_busiest_branches(self._round.jaxpr)
            sent, waits = float(counted.sent.max(initial=0)), counted.rounds or 0
        sending = {"waiting": waits * _LATENCY, "data": (sent or 0) / bandwidth(accelerator, self.devices, inner=1)}
        return Time(_computing(self._program.jaxpr, accelerator) / self._sharing, 0.0, sending, sent)

    def _time_of_plan(self, training: Training, accelerator: Accelerator) -> Time:
        request, plan = training.request, explaining.explain(self.method, self.batch)
        programs = [one for own in training.gradient_for(self.batch).programs_of_stages for one in own]
        of_stages = sum(_computing(one.jaxpr, accelerator) for one in programs)
        computing = request.microbatches * of_stages / request.size("pipe")
        sending, inner = {"waiting": plan.messages * _LATENCY}, 1
        for axis, size in reversed(plan.mesh.items()):
            sending[axis] = plan.sent.get(axis, 0) / bandwidth(accelerator, size, inner=inner)
            inner *= size
        return Time(computing, computing * plan.bubble / (1 - plan.bubble), sending, sum(plan.sent.values()), plan.sent)


def bandwidth(accelerator: Accelerator, size: int, *, inner: int) -> float:
    """The bytes a second along an axis of some size, whose neighbours lie `inner` devices apart.

    A ring that leaves its machine uses the network links of all its devices there.
    """
    if size * inner <= accelerator.together:
        return accelerator.link
    return min(accelerator.link, accelerator.network * max(accelerator.together // inner, 1))


def _of_a_device(program: ClosedJaxpr) -> tuple[ClosedJaxpr, int, int]:
    """The program of a device, the number of devices, and that among which a compiler will yet divide this program."""
    maps = bodies.find(program.jaxpr, bodies.ShardMap)
    if not maps:
        return program, 1, 1
    main = max(maps, key=lambda one: sum(1 for _ in bodies.equations(one.body.jaxpr)))
    return main.body, main.mesh.size, math.prod(size for name, size in main.mesh.shape.items() if name not in main.axes)


def _are_in_place(program: ClosedJaxpr) -> list[bool]:
    """For each result, whether an input of its type is left whose memory it can take."""
    left, answers = collections.Counter(x.str_short() for x in program.in_avals), []
    for x in program.out_avals:
        answers.append(left[x.str_short()] > 0)
        left[x.str_short()] -= 1
    return answers


def _bytes_unpacked(layout: Layout) -> int:
    """Of a device's copy of a tree as users see it; 0 if the state holds these very arrays."""
    if layout.is_plain:
        return 0
    shards = (x.update(shape=x.sharding.shard_shape(x.shape), sharding=None) for x in jax.tree.leaves(layout.spread()))
    return tree.nbytes(list(shards))


def _computing(jaxpr: Jaxpr, accelerator: Accelerator) -> float:
    """The seconds of all products, each at the rate of its dtype; of branches the longest counts."""
    seconds = 0.0
    for eqn in jaxpr.eqns:
        if multiplications := _inventory.multiplications(eqn):
            seconds += 2 * multiplications / (_OF_PEAK * accelerator.rate(operations.multiplies_in(eqn)))
        seconds += bodies.steps(eqn) * max((_computing(body, accelerator) for body in bodies.inner(eqn)), default=0)
    return seconds
