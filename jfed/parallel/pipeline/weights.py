"""Weights and arrays that the devices of a pipeline keep while a schedule runs.

Weights are fixed for a whole batch, or changed by every microbatch:

    accumulated      gradients of all microbatches are added up, of one set of weights: exact
    stashed          PipeDream: weights change after every microbatch, and its gradient is taken at those it has seen
                     (Narayanan et al. 2019, doi:10.1145/3341301.3359646, section 3.3)

Buffers keep arrays for later ticks, and a schedule determines their slots:

    inputs      a stage's input, from its arrival until its forward tick
    kept        residuals of the forward pass, until the last backward tick
    gradients   the gradient of a stage's output, from its arrival until its backward tick; of the last stage the output
                itself, from its forward tick
    waiting     what the input's gradient leaves for the weights' gradient

Notation: p devices, v chunks a device, m microbatches.
"""

from collections.abc import Callable, Iterator
from typing import Any, NamedTuple

import jax
import jax.numpy as jnp
import numpy as np
import optax
from jax import lax

from jfed._base._axis import typed_like
from jfed._training import _optimizer
from jfed.core import Tree
from jfed.parallel.layers.layered import Parts
from jfed.parallel.schedules.table import DOES, FORWARD, INPUT_GRADIENT, WEIGHT_GRADIENT, Schedule
from jfed.tree import wide, zeros


class Weights(NamedTuple):
    """Functions that hold and update a device's parameters; parts are its own, with the blocks of all its chunks.

    Attributes:
      init: (what the program is given, slots of microbatches in flight) -> state.
      forward: (state, slot) -> (parts, state), at a microbatch's forward tick.
      backward: (state, slot) -> parts, at its backward ticks.
      learn: (state, gradient) -> state.
      result: state -> what the pipeline returns.
      averages_statistics: whether that is a sum of gradients, in which running statistics get their mean update.
    """

    init: Callable
    forward: Callable
    backward: Callable
    learn: Callable
    result: Callable
    averages_statistics: bool = False


class Gradient(NamedTuple):
    """Gradients that one tick computed; None for parts that it does not differentiate."""

    enter: Tree | None = None
    blocks: Tree | None = None  # a list of l trees
    leave: Tree | None = None
    chunk: Any = 0  # of the blocks


def accumulated() -> Weights:
    """Gradients of all microbatches, added up in float32 or better; the state is `(parts, total)`."""

    def init_fn(parts: Parts, slots: int) -> tuple[Parts, Parts]:
        del slots
        return parts, jax.tree.map(typed_like, wide(zeros(parts)), parts)

    def learn_fn(state: tuple[Parts, Parts], gradient: Gradient) -> tuple[Parts, Parts]:
        parts, total = state

        def add(so_far: Tree, found: Tree | None) -> Tree:
            return so_far if found is None else jax.tree.map(lambda s, g: s + g.astype(s.dtype), so_far, found)

        blocks = total.blocks
        for j, found in enumerate(gradient.blocks or ()):
            blocks = jax.tree.map(lambda s, g, j=j: s.at[gradient.chunk, j].add(g.astype(s.dtype)), blocks, found)
        return parts, Parts(add(total.enter, gradient.enter), blocks, add(total.leave, gradient.leave))

    return Weights(
        init_fn,
        lambda state, slot: (state[0], state),
        lambda state, slot: state[0],
        learn_fn,
        lambda state: state[1],
        averages_statistics=True,
    )


def stashed(optimizer: optax.GradientTransformation, summed: Callable) -> Weights:
    """Weights updated after every microbatch, whose gradient is taken at the weights of its forward pass.

    Embedding, blocks and head have an elementwise optimizer each, which sees a device's own part; there is one chunk.

    `summed` is `(gradient, which) -> gradient` over all devices with other examples of the microbatch; which is 0, 1 or
    2 for the embedding, the blocks and the head. The state is `(parts, states, stash)`, the result `(parts, states)`.
    """

    def init_fn(given: tuple[Parts, Parts], slots: int) -> tuple:
        parts, states = given
        seen = (parts.enter, parts.blocks)  # a head's forward and backward passes are of one tick
        return parts, states, jax.tree.map(typed_like, zeros(seen, (slots,)), seen)

    def forward_fn(state: tuple, slot: jax.Array) -> tuple[Parts, tuple]:
        parts, states, stash = state
        return parts, (parts, states, written(stash, slot, (parts.enter, parts.blocks)))

    def backward_fn(state: tuple, slot: jax.Array) -> Parts:
        parts, _, stash = state
        enter, blocks = read(stash, slot)
        return Parts(enter, blocks, parts.leave)

    def learn_fn(state: tuple, gradient: Gradient) -> tuple:
        parts, states, stash = list(state[0]), list(state[1]), state[2]
        blocks = gradient.blocks
        if blocks is not None:
            blocks = jax.tree.map(lambda *rows: jnp.stack(rows)[None], *blocks)
        for which, found in enumerate((gradient.enter, blocks, gradient.leave)):
            if found is not None:
                found = jax.tree.map(lambda g, x: g.astype(x.dtype), summed(found, which), parts[which])
                updates, states[which] = optimizer.update(found, states[which], parts[which])
                parts[which] = _optimizer.stepped(parts[which], updates)
        return Parts(*parts), Parts(*states), stash

    return Weights(init_fn, forward_fn, backward_fn, learn_fn, lambda state: state[:2])


class Slots(NamedTuple):
    """Slots that each tick reads and writes, [ticks, p] int32; the last slot of a kind takes what is never read."""

    input: np.ndarray  # that a forward tick reads
    kept: np.ndarray  # that a forward tick writes and a backward tick reads
    gradient: np.ndarray  # that a backward tick reads, and the last stage's forward tick writes
    waiting: np.ndarray  # that an input gradient's tick writes and a weight gradient's reads
    got_input: np.ndarray  # for the input that arrives at the end of the tick
    got_gradient: np.ndarray
    counts: tuple[int, ...]  # slots that a device has of inputs, kept, gradients, waiting; one more is spare


def read(buffers: Tree, slot: jax.Array | int) -> Tree:
    """The contents of a slot, from leaves [slots, ...]."""
    return jax.tree.map(lambda x: lax.dynamic_index_in_dim(x, slot, keepdims=False), buffers)


def written(buffers: Tree, slot: jax.Array, values: Tree) -> Tree:
    """Buffers [slots, ...] with `values` in one slot.

    Args:
      buffers: a tree with leaves [slots, ...].
      slot: the index to overwrite, [] int.
      values: a tree like `buffers`, without the first axis.

    Returns:
      The updated buffers.
    """
    return jax.tree.map(lambda s, x: lax.dynamic_update_index_in_dim(s, x, slot, 0), buffers, values)


def assigned(schedule: Schedule) -> Slots:
    """Assigns the fewest slots that a schedule can run with."""
    tables = {name: np.full(schedule.op.shape, -1, np.int32) for name in Slots._fields[:-1]}
    last_ticks: dict[tuple[str, int], list[int]] = {}  # of each slot, by kind and device; it is free after that tick
    for uses, device in sorted(_uses(schedule)):
        (begin, _), (end, kind) = uses[0], uses[-1]
        ends = last_ticks.setdefault((kind, device), [])
        free = next((n for n, taken in enumerate(ends) if taken <= begin), len(ends))
        ends[free : free + 1] = [end]
        for tick, name in uses:
            tables[name][tick, device] = free
    counts = {kind: int(tables[kind].max()) + 1 for kind in Slots._fields[:4]}
    for name, table in tables.items():
        table[table < 0] = counts[name.removeprefix("got_")]
    return Slots(**tables, counts=tuple(counts.values()))


def _uses(schedule: Schedule) -> Iterator[tuple[list[tuple[int, str]], int]]:
    """Yields for every array that waits in a buffer its uses in order, as (tick, field of `Slots`), and its device."""
    p = schedule.op.shape[1]
    when = {
        (result, schedule.chunk[t, r] * p + r, schedule.microbatch[t, r]): t
        for t, r in np.argwhere(schedule.op).tolist()
        for result in DOES[schedule.op[t, r]]
    }
    for stage, i in np.ndindex(p * schedule.chunks, schedule.microbatches):
        forward, backward, weight = (when[op, stage, i] for op in (FORWARD, INPUT_GRADIENT, WEIGHT_GRADIENT))
        if stage:
            yield [(when[FORWARD, stage - 1, i], "got_input"), (forward, "input")], stage % p
        yield [(forward, "kept"), (backward, "kept"), (weight, "kept")], stage % p
        sent = when.get((INPUT_GRADIENT, stage + 1, i))  # None at the last stage
        yield [(forward, "gradient") if sent is None else (sent, "got_gradient"), (backward, "gradient")], stage % p
        if weight > backward:
            yield [(backward, "waiting"), (weight, "waiting")], stage % p
