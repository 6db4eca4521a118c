"""What a step of a strategy costs: counted bytes, the compiler's memory, and time, measured and for slower links.

Messages within a worker of several devices count as if they crossed the link. A collective of XLA's own, such as
`psum`, waits for the link once, which is a lower bound; a ring of n devices waits 2 (n - 1) times. The memory of
`asynchronous` is that of the one device that simulates its workers.

Notation: n devices, k bytes of the model.
"""

import functools
import time
from collections.abc import Callable, Mapping
from typing import Any, NamedTuple

import jax
import jax.numpy as jnp
import numpy as np

from jfed import _cpu, parallel, tree
from jfed._gpu import compiler
from jfed._host import _machine, _stopwatch
from jfed._jax import bodies
from jfed._training import _declaration
from jfed.analysis import count, network
from jfed.core import Algorithm, Tree
from jfed.experiment.training._stepwise import Stepwise
from jfed.parallel._traced import traffic as of_plans
from jfed.parallel.replicated._rounds import LocalRound

_REPEATS = 3  # of which the fastest counts
_LONG = 10.0  # seconds of a call that is timed only once, such as a round of DiLoCo
_LARGE = 2**29  # bytes of a state that the measurement uses up, since a copy may not fit


class Link(NamedTuple):
    """The link of each device to a switch, in each direction."""

    alpha: float  # seconds a message
    beta: float  # seconds a byte
    text: str


LINKS = {
    "ethernet": Link(50e-6, 8 / 10e9, "Ethernet has 10 Gbit/s and 50 µs"),
    "nvlink": Link(2e-6, 1 / 300e9, "NVLink has 300 GB/s and 2 µs"),
    "internet": Link(25e-3, 8 / 100e6, "the internet has 100 Mbit/s and 25 ms"),
}


class Traffic(NamedTuple):
    """The messages of one call of a strategy's round."""

    sent: float  # bytes, by the device that sends most
    seconds: Callable[[Link], float]
    bubble: float = 0.0
    by_axis: Mapping[str, float] = {}  # likewise, if a mesh has several


class Meter:
    """Measures the steps of one strategy: those of its run if that took them one by one, else by a program of one."""

    def __init__(self, step: Algorithm, devices: int, steps: int, stepwise: Stepwise | None):
        self._step, self._devices, self._steps, self._stepwise = step, devices, steps, stepwise
        self._compiled: Any = None
        self._traffic: Traffic | None = None

    def __call__(self, state: Tree, batch_of: Callable[[], Tree]) -> dict[str, float]:
        """The columns of the costs, for a state and the batch of one call of the strategy's round."""
        steps, of_call = self._steps, self._stepwise and self._stepwise.seconds()
        if self._stepwise is not None and of_call:
            program, batch = self._stepwise.executable, jax.eval_shape(batch_of)
        else:
            batch = batch_of()
            program = self._compiled = self._compiled or compiled(self._step, state, batch)
        self._traffic = self._traffic or traffic_of(self._step, self._devices, state, batch, program)
        sharing, traffic = self._sharing(state), self._traffic
        seconds = (of_call or self._seconds(state, batch, jax.random.key(0))) / steps
        computing = seconds / sharing / (1 if _machine.on_accelerator() else 1 - traffic.bubble)
        return {
            "step_bytes": traffic.sent / steps,
            **{f"step_bytes_{axis}": sent / steps for axis, sent in traffic.by_axis.items()},
            "device_bytes": device_bytes(program),
            "pipeline_bubble": traffic.bubble,
            "step_seconds": seconds,
        } | {f"step_seconds_{name}": computing + traffic.seconds(link) / steps for name, link in LINKS.items()}

    def _seconds(self, state: Tree, batch: Tree, key: jax.Array) -> float:
        if tree.nbytes(state) <= _LARGE:
            state = jax.tree.map(jnp.copy, state)
        state, times = jax.block_until_ready(state), []
        for _ in range(1 + _REPEATS):
            began = time.perf_counter()
            state, _ = jax.block_until_ready(self._compiled(state, batch, key))
            times.append(time.perf_counter() - began)
            if times[0] > _LONG:
                return times[0]
        return min(times[1:])

    def _sharing(self, state: Tree) -> int:
        """How many workers have shared one processor in the measurement."""
        if _declaration.of(self._step).simulates_server:
            return self._devices
        return 1 if _machine.on_accelerator() else max(len(x.addressable_shards) for x in jax.tree.leaves(state))


@_stopwatch.doing("compiling")
def compiled(step: Algorithm, state: Tree, batch: Tree) -> Any:
    """Compiles one call of a strategy's round, which reuses the memory of its state."""
    lowered = jax.jit(_cpu.with_kernels(step.round), donate_argnums=0).lower(state, batch, jax.random.key(0))
    return lowered.compile(compiler.options(state))


def device_bytes(program: Any) -> int:
    """The compiler's estimate of the memory that a device needs for a compiled program."""
    memory = program.memory_analysis()
    held = memory.argument_size_in_bytes + memory.output_size_in_bytes - memory.alias_size_in_bytes
    return held + memory.temp_size_in_bytes


def traffic_of(step: Algorithm, devices: int, state: Tree, batch: Tree, program: Any = None) -> Traffic:
    """Counts one call of a strategy's round.

    Args:
      step: the strategy.
      devices: their number.
      state: its state, or the shapes of that.
      batch: likewise.
      program: the result of `compiled`, if it exists already.

    Returns:
      What its program sends.
    """
    if _declaration.of(step).simulates_server:  # it sends n models while it receives n gradients
        sent = devices * tree.nbytes(jax.eval_shape(step.params, state))
        return Traffic(sent, lambda link: 2 * link.alpha + sent * link.beta)
    if (training := _declaration.of(step).on_mesh) is not None:
        planned = of_plans.sent(training.request, training.optimizer, training.gradient_for(batch))
        sent, plan = planned.most(), parallel.explain(step, batch)
        by_axis = plan.sent if len(plan.sent) > 1 else {}
        return Traffic(sent, lambda link: planned.waits * link.alpha + sent * link.beta, plan.bubble, by_axis)
    pieces = _declaration.of(step).local_round
    if pieces is not None and pieces.local.team.planned is not None:
        return _of_planned_workers(pieces, state)
    traced = jax.make_jaxpr(step.round)(state, batch, jax.random.key(0)).jaxpr
    mapped = bodies.find(traced, bodies.ShardMap)
    if not mapped or any(len(one.axes) < len(one.mesh.shape) for one in mapped):  # the compiler adds messages
        whole = program if program and pieces is None else compiled(step, state, batch)  # and not one of its pieces
        sent = int(count.compiled(whole.as_text()).sent.max(initial=0))
        return Traffic(sent, lambda link: bool(sent) * link.alpha + sent * link.beta)
    if pieces is not None:
        return _of_counted(count._with_busiest_branches(traced))
    return _of_counted(count.traced(step.round, state, batch, jax.random.key(0)))


def _of_counted(counted: count.Counted) -> Traffic:
    return Traffic(float(counted.sent.max(initial=0)), functools.partial(_seconds_on, counted))


def _of_planned_workers(pieces: LocalRound, state: Tree) -> Traffic:
    """Adds what the plan sends within a worker in each step to the messages between the steps."""
    team = pieces.local.team
    between = _of_counted(count._with_busiest_branches(pieces.without_steps(state)))
    within, times = team.planned.sent(), pieces.local.steps * team.sharing

    def seconds(link: Link) -> float:
        return between.seconds(link) + times * (within.waits * link.alpha + within.most() * link.beta)

    return Traffic(between.sent + times * within.most(), seconds, team.planned.bubble)


def _seconds_on(counted: count.Counted, link: Link) -> float:
    """A round of XLA's own collectives waits for the link once, as in a plan of `on_mesh`."""
    if not count.total(counted):
        return 0.0
    steps, devices = tuple(map(_one_message_a_pair, counted.steps or ())), counted.sent.size
    switch = network.switch(devices, alpha=link.alpha, beta=link.beta)
    of_permutes = network.seconds(counted._replace(opaque=0, steps=steps), switch)
    other_rounds = (counted.rounds or 0) - sum(step.times for step in steps)
    return of_permutes + other_rounds * link.alpha + counted.opaque / devices * link.beta


def _one_message_a_pair(step: count.Step) -> count.Step:
    """Joins the arrays that one device sends to another in the same round."""
    pairs, places = np.unique(step.pairs, axis=0, return_inverse=True)
    return step._replace(pairs=pairs, bytes=np.bincount(places.ravel(), step.bytes).astype(np.int64))


def note() -> str:
    """The sentences of a caption on how the costs came about."""
    links = ", ".join(link.text for link in LINKS.values())
    shared = (
        "" if _machine.on_accelerator() else ", as if each virtual device had the whole CPU and a pipeline its bubble"
    )
    return (
        "Bytes are those of the device that sends most, and memory is the compiler's estimate. The time for a link is "
        f"that of the measured computation{shared}, and then of the messages; {links}."
    )
