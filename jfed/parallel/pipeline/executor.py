"""Runs a model as a pipeline: blocks are assigned to devices, and microbatches pass from device to device.

A schedule is data (`jfed.parallel.schedules`), and one executor runs any: a loop over its ticks, in which every device
does the operation that the table names and then sends its results to both neighbours. All devices run one program.
Activations are kept in buffers that the table determines, so memory is bounded by the schedule: a 1F1B pipeline keeps
no more of a hundred microbatches than of a few.

Source: Huang et al. 2019 (arXiv:1811.06965), Narayanan et al. 2019 (doi:10.1145/3341301.3359646) and 2021
(arXiv:2104.04473), Qi et al. 2023 (arXiv:2401.10241).

Notation: p devices, v chunks a device, l blocks a chunk, m microbatches of b examples.
"""

import functools
from collections.abc import Callable
from typing import Any, NamedTuple

import jax
import jax.numpy as jnp
from jax import lax

from jfed import _reverse, statistics
from jfed._base import _axis, _running
from jfed._base._axis import shifted
from jfed._distributed import _varying
from jfed._host import _machine
from jfed._jax import bodies
from jfed._reverse import reads
from jfed.core import Tree
from jfed.parallel.layers.layered import Functions, Parts
from jfed.parallel.pipeline._links import Link, Wire, links_of
from jfed.parallel.pipeline._split_backward import Phases, phases
from jfed.parallel.pipeline.weights import Gradient, Weights, assigned, read, written
from jfed.parallel.schedules import BACKWARD, FORWARD, INPUT_GRADIENT, WEIGHT_GRADIENT, Schedule
from jfed.tree import wide_dtype


def run(
    functions: Functions,
    schedule: Schedule,
    weights: Weights,
    *,
    axis_name: str,
    recompute: bool,
    fill: float = 0.0,
    activations: Any = None,
    activation_gradients: Any = None,
) -> Callable:
    """The program of one device of a pipeline, `(given, batch, scale) -> (loss, result)`.

    Args:
      functions: the model.
      schedule: its table, of as many devices as the axis has.
      weights: `accumulated()` or `stashed(...)`.
      axis_name: the axis of stages.
      recompute: keep the input of each stage only, and compute the rest again for the gradient.
      fill: the value of unused buffers and messages; NaN shows whether any is read.
      activations: a compressor without state, or its words, for each array that a stage sends on, if it has two or
        more axes and depends on weights.
      activation_gradients: likewise, for the gradients of these arrays on their way back.

    Returns:
      A function of the initial state of `weights` (parts, blocks [v, l, ...]), a batch [m, b, ...], and the factor of
      each loss. Its loss is summed over examples on the device that has the last stage, and is 0 on the others.
      Gradients are those of the device's own examples and stages, in any map; nothing is summed over devices.
      It also takes the step's `key` and `round` for the compressors. Without compressors it can be differentiated in
      either mode, inside the map or around it.
    """
    slots, links = assigned(schedule), links_of("pipeline.run", activations, activation_gradients)
    tables = schedule.op, schedule.chunk, schedule.microbatch, slots._replace(counts=())
    p, v = schedule.op.shape[1], schedule.chunks
    operations = {
        FORWARD: _forward,
        BACKWARD: _backward,
        INPUT_GRADIENT: _input_gradient,
        WEIGHT_GRADIENT: _weight_gradient,
    }

    @_reverse.calling
    def program(given: Any, batch: Tree, scale: float, key: Any = None, round: Any = None) -> tuple[jax.Array, Any]:
        _check_batch(batch, schedule, axis_name)
        rank = lax.axis_index(axis_name)
        # With types, JAX would otherwise sum the gradients of shared weights within ticks that other stages do not run.
        own_axes = (axis_name, *sorted(_axis.varying_axes(batch) - {axis_name}))
        given, batch = _axis.as_varying((given, batch), own_axes)
        state = _axis.as_varying(weights.init(given, slots.counts[1] + 1), own_axes)
        parts = weights.forward(state, 0)[0]
        h, phase, losses = _traced(functions, parts, read(batch, 0), p, recompute)
        device = _Device(functions, weights, phase, batch, scale, _filled(h, fill))

        are_learned = _are_learned(functions, parts, read(batch, 0), h) if any(links) else None

        def delivered(link: Link | None, message: Tree, tick: _Tick, by: int) -> Tree:
            if link is None:
                return shifted(message, axis_name, by)
            arrays, structure = jax.tree.flatten(message)
            wire, own_key = (
                Wire(link, arrays, are_learned),
                None if key is None else jax.random.fold_in(key, tick.microbatch),
            )
            came = shifted(wire.sent(arrays, own_key, tick.chunk * p + rank, round), axis_name, by)
            return jax.tree.unflatten(structure, wire.received(came))

        def tick_fn(carry: _Carry, row: tuple) -> tuple[_Carry, None]:
            op, chunk, microbatch, slot = jax.tree.map(lambda x: jnp.take(x, rank), row)
            tick = _Tick(chunk, microbatch, slot, (rank == 0) & (chunk == 0), (rank == p - 1) & (chunk == v - 1))
            # Every operation sets both messages, so that none is sent before the tick's work is done. Otherwise a
            # device would wait for another's message before it begins its own work.
            cases = [(kind, case) for kind in operations if (schedule.op == kind).any() for case in _cases(kind, tick)]
            conditions = [(op == kind) & (tick.last == case.last) for kind, case in cases]
            carry = _one_of(conditions, [functools.partial(operations[kind], device, x) for kind, x in cases], carry)
            inputs = written(carry.inputs, tick.slot.got_input, delivered(links.onward, carry.onward, tick, 1))
            gradients = written(carry.gradients, tick.slot.got_gradient, delivered(links.back, carry.back, tick, -1))
            return carry._replace(inputs=inputs, gradients=gradients), None

        kinds = zip((h, phase.kept, h, phase.waiting), slots.counts, strict=True)
        buffers = [_filled(shapes, fill, count + 1) for shapes, count in kinds]  # one slot is spare
        no_loss = _axis.typed_like(jnp.zeros((), wide_dtype(losses)), losses)
        start = _Carry._make([*buffers, state, no_loss, device.silence, device.silence])
        end, _ = _varying.with_varying_constants(axis_name, lambda: lax.scan(tick_fn, start, tables))
        result = weights.result(end.weights)
        if weights.averages_statistics:
            _running.require_step("pipeline.run", result)
        return end.loss, statistics.scale(result, 1 / schedule.microbatches) if weights.averages_statistics else result

    return program


def _check_batch(batch: Tree, schedule: Schedule, axis_name: str) -> None:
    """Raises a `ValueError` unless the axis and the batch are those of the schedule; reads past an end are silent."""
    devices, lengths = schedule.op.shape[1], {jnp.shape(x)[:1] for x in jax.tree.leaves(batch)}
    if lax.axis_size(axis_name) != devices:
        raise ValueError(
            f"pipeline.run(schedule): the schedule is for {devices} devices, but the axis {axis_name!r} has "
            f"{lax.axis_size(axis_name)}. Make the schedule for {lax.axis_size(axis_name)} devices."
        )
    if lengths not in ({(schedule.microbatches,)}, {(schedule.microbatches,), (1,)}, set()):  # all read a single row
        raise ValueError(
            f"pipeline.run(schedule): the schedule has {schedule.microbatches} microbatches, but the arrays of the "
            f"batch have first dimensions of size {sorted(n for length in lengths for n in length)}. Reshape each "
            f"array to [{schedule.microbatches}, examples, ...]."
        )


class _Device(NamedTuple):
    """All that the ticks of a device have in common."""

    functions: Functions
    weights: Weights
    phases: Phases  # of a chunk, whose parameters are a list of l trees
    batch: Tree  # leaves [m, b, ...]
    scale: float
    silence: Tree  # a message that no device reads


class _Tick(NamedTuple):
    """A device's entries in the schedule and in the tables of slots; [] int32, and the last two [] bool."""

    chunk: jax.Array
    microbatch: jax.Array
    slot: Any  # `weights.Slots`
    first: jax.Array  # whether this is the model's first stage
    last: jax.Array | bool


class _Carry(NamedTuple):
    """State of a device between two ticks."""

    inputs: Tree  # leaves [slots, b, ...]
    kept: list
    gradients: Tree
    waiting: list
    weights: Tree
    loss: jax.Array  # [], float32 or better
    onward: Tree  # the message to the next stage, sent after the tick
    back: Tree  # the message to the stage before


def _cases(kind: int, tick: _Tick) -> list[_Tick]:
    """On a GPU the last stage has code of its own, so that the host waits for no further test in an operation."""
    if kind == WEIGHT_GRADIENT or not _machine.host_runs_loops():
        return [tick]
    return [tick._replace(last=False), tick._replace(last=True)]


def _forward(device: _Device, tick: _Tick, carry: _Carry) -> _Carry:
    """Runs a stage on a microbatch, and keeps what its gradients need."""
    now, state = device.weights.forward(carry.weights, tick.slot.kept)

    def entered() -> Tree:
        with _reverse.for_optimizers():  # a later tick takes the gradient that its `stop_gradient`s serve
            return device.functions.enter(now.enter, read(device.batch, tick.microbatch))

    h = lax.cond(tick.first, entered, lambda: read(carry.inputs, tick.slot.input))
    y, keep = device.phases.forward(_chunk(now, tick.chunk), h)
    # The last stage's output is kept in its gradient's buffer until its backward tick.
    gradients = _once(tick.last, lambda buffers: written(buffers, tick.slot.gradient, y), carry.gradients)
    kept = written(carry.kept, tick.slot.kept, keep)
    return carry._replace(kept=kept, gradients=gradients, weights=state, onward=y, back=device.silence)


def _backward(device: _Device, tick: _Tick, carry: _Carry) -> _Carry:
    """Computes both gradients of a stage."""
    then = device.weights.backward(carry.weights, tick.slot.kept)
    dy, carry = _output_gradient(device, tick, carry, then)
    found, dh = device.phases.backward(_chunk(then, tick.chunk), read(carry.kept, tick.slot.kept), dy)
    return _learned(device, tick, _sent_back(device, tick, carry, then, dh), found)


def _input_gradient(device: _Device, tick: _Tick, carry: _Carry) -> _Carry:
    """Computes the gradient of a stage's input, which the stage before waits for."""
    then = device.weights.backward(carry.weights, tick.slot.kept)
    dy, carry = _output_gradient(device, tick, carry, then)
    dh, wait = device.phases.input_gradient(_chunk(then, tick.chunk), read(carry.kept, tick.slot.kept), dy)
    carry = _sent_back(device, tick, carry, then, dh)
    return carry._replace(waiting=written(carry.waiting, tick.slot.waiting, wait))


def _weight_gradient(device: _Device, tick: _Tick, carry: _Carry) -> _Carry:
    """Computes the gradient of a stage's weights, which no device waits for."""
    then = device.weights.backward(carry.weights, tick.slot.kept)
    kept, waiting = read(carry.kept, tick.slot.kept), read(carry.waiting, tick.slot.waiting)
    silent = carry._replace(onward=device.silence, back=device.silence)
    return _learned(device, tick, silent, device.phases.weight_gradient(_chunk(then, tick.chunk), kept, waiting))


def _output_gradient(device: _Device, tick: _Tick, carry: _Carry, then: Parts) -> tuple[Tree, _Carry]:
    """The gradient of a stage's output; the last stage computes it from the loss, and updates the head."""

    def from_loss(found: tuple) -> tuple:
        y, state, loss = found

        def total(leave: Tree, y: Tree) -> jax.Array:
            losses = device.functions.leave(leave, y, read(device.batch, tick.microbatch))
            return jnp.sum(losses.astype(loss.dtype)) * device.scale

        value, pull = _running.as_step(statistics.vjp)(total, then.leave, y)
        of_leave, dy = pull(jnp.ones_like(value))
        return dy, device.weights.learn(state, Gradient(leave=of_leave)), loss + value

    found = read(carry.gradients, tick.slot.gradient), carry.weights, carry.loss
    dy, state, loss = _once(tick.last, from_loss, found)
    return dy, carry._replace(weights=state, loss=loss)


def _sent_back(device: _Device, tick: _Tick, carry: _Carry, then: Parts, dh: Tree) -> _Carry:
    """Sends the input's gradient to the stage before; the first stage updates the embedding by it."""

    def entered(state: Any) -> Any:
        batch = read(device.batch, tick.microbatch)
        _, pull = _running.as_step(statistics.vjp)(lambda enter: device.functions.enter(enter, batch), then.enter)
        return device.weights.learn(state, Gradient(enter=pull(dh)[0]))

    state = _one_of([tick.first], [entered], carry.weights)
    return carry._replace(weights=state, onward=device.silence, back=dh)


def _learned(device: _Device, tick: _Tick, carry: _Carry, found: list) -> _Carry:
    """Adds the gradient of a chunk's blocks."""
    return carry._replace(weights=device.weights.learn(carry.weights, Gradient(blocks=found, chunk=tick.chunk)))


def _traced(functions: Functions, parts: Parts, batch: Tree, devices: int, recompute: bool) -> tuple[Tree, Phases, Any]:
    """Returns the shapes of activations between stages, the phases of a chunk, and the type of the losses."""

    def stage(blocks: list, h: Tree) -> Tree:
        for block in blocks:
            h = functions.block(block, h)
        return h

    sample = jax.eval_shape(lambda: functions.enter(parts.enter, batch))
    if any(not jnp.issubdtype(x.dtype, jnp.floating) for x in jax.tree.leaves(sample)):
        raise ValueError(
            f"pipeline: the model passes {sample} between its blocks, and gradients flow back through it, so all of it "
            "must be floating-point. Let the model's `enter` return only float arrays."
        )
    chunk = jax.eval_shape(lambda: _chunk(parts, 0))
    if devices > 1:
        _refuse_permutes(functions.enter, parts.enter, batch)
        _refuse_permutes(stage, chunk, sample)
        _refuse_permutes(functions.leave, parts.leave, sample, batch)
    losses = jax.eval_shape(lambda h: functions.leave(parts.leave, h, batch), sample)
    return sample, phases(stage, chunk, sample, recompute=recompute), losses


def _are_learned(functions: Functions, parts: Parts, batch: Tree, h: Tree) -> list[bool]:
    """For each array between the blocks, whether it may depend on weights, as a mask does not."""
    first = reads.of_values(jax.make_jaxpr(lambda weights: functions.enter(weights, batch))(parts.enter))
    by_block = reads.of_values(jax.make_jaxpr(lambda parts, h: functions.block(_chunk(parts, 0)[0], h))(parts, h))
    weights, learned = [True] * len(jax.tree.leaves(parts)), list(map(bool, first))
    for _ in first:  # a block may pass it on from one array to the next
        learned = [own or bool(x & reads.as_set(weights + learned)) for own, x in zip(learned, by_block, strict=True)]
    return learned


def _chunk(parts: Parts, chunk: jax.Array | int) -> list:
    """Parameters of the l blocks of one of a device's v chunks, from leaves [v, l, ...]."""
    chunks, count = jax.tree.leaves(parts.blocks)[0].shape[:2]
    own = jax.tree.map(lambda x: x[0] if chunks == 1 else x[chunk], parts.blocks)
    return [jax.tree.map(lambda x, j=j: x[j], own) for j in range(count)]


def _refuse_permutes(f: Callable, *given: Any) -> None:
    """Rejects models with permutes: those of XLA:CPU wait for all devices, some of which run another operation."""
    if "ppermute" in bodies.primitives(jax.make_jaxpr(f)(*given).jaxpr):
        raise ValueError(
            "pipeline: the model communicates with ppermute (as ring attention, zigzag attention and overlap=True do), "
            "and such messages would get lost while other stages run other operations. Use "
            "sequence_attention=all_to_all_attention and overlap=False."
        )


def _once(condition: jax.Array | bool, f: Callable, carry: Any) -> Any:
    """`f(carry)` where the condition holds, else `carry`.

    A loop of no turns or one, since XLA changes a loop's arrays in place and copies those of a `cond`.
    """
    if isinstance(condition, bool):
        return f(carry) if condition else carry
    # `vmap` runs `f` on the unused buffers of other devices too, and only a `cond` keeps their NaNs from a derivative.
    is_simulated = _axis.is_simulated()

    def turn(loop: tuple) -> tuple:
        goes_on, carry = loop
        return jnp.zeros_like(goes_on), lax.cond(goes_on, f, lambda same: same, carry) if is_simulated else f(carry)

    return lax.while_loop(lambda loop: loop[0], turn, (condition, carry))[1]


def _one_of(conditions: list[jax.Array], functions: list[Callable], carry: Any) -> Any:
    """Applies the function whose condition holds, if any does. A GPU's host then waits once, and not for each."""
    if _machine.host_runs_loops():
        number = sum(number * condition for number, condition in enumerate(conditions, 1))
        return lax.switch(number, [lambda carry: carry, *functions], carry)
    for condition, function in zip(conditions, functions, strict=True):
        carry = _once(condition, function, carry)
    return carry


def _filled(shapes: Tree, fill: float, *slots: int) -> Tree:
    def one(x: jax.ShapeDtypeStruct) -> jax.Array:
        value = fill if jnp.issubdtype(x.dtype, jnp.floating) else 0
        return _axis.typed_like(jnp.full((*slots, *x.shape), value, x.dtype), x)

    return jax.tree.map(one, shapes)
