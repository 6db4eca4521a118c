"""Visits the carries of a loop in reverse order, with room for a fixed number of them.

Source: binomial checkpointing, Griewank and Walther 2000 (doi:10.1145/347837.347846). With s slots, and no step
computed more than r times, a loop of up to (s + r choose s) steps can be reversed: 16 slots serve 17 steps at once,
153 with each step twice, and 969 with each three times.
"""

import math
from collections.abc import Callable
from typing import NamedTuple

import jax
import jax.numpy as jnp
import numpy as np
from jax import lax

from jfed._base import _axis
from jfed._host import _machine
from jfed._reverse import reads

FEWEST_SLOTS, MOST_SLOTS = 3, 16
_SHARE = 1 / 32  # of the memory, for the slots of one loop
_MOST_REPEATS = 64  # a longer loop is still reversed, but not in the fewest steps

Step = Callable[[jax.Array, list], list]
"""`(t, carry) -> carry`."""


class Tape(NamedTuple):
    """A stack of carries, the latest on top."""

    carries: list  # leaves [slots, ...]
    times: jax.Array  # [slots], the number of steps before each
    used: jax.Array  # [], the number of slots in use


def empty(carry: list, steps: jax.Array) -> Tape:
    """A tape for such carries, whose slots depend on the memory and not on the number of `steps`."""
    memory = _machine.device_memory() if _machine.on_accelerator() else _machine.host_memory()
    slots = int(np.clip(_SHARE * memory / max(reads.nbytes(carry), 1), FEWEST_SLOTS, MOST_SLOTS))
    # XLA would make zeros before an outer loop, and copy them in each of its steps.
    fillings = [jnp.full(x.shape, steps, x.dtype) if reads.is_float(x) else x for x in carry]
    carries = [_axis.typed_like(lax.broadcast(y, (slots,)), (x, steps)) for x, y in zip(carry, fillings, strict=True)]
    return Tape(carries, *_axis.typed_like((jnp.zeros(slots, jnp.int32), jnp.int32(0)), steps))


def recorded(
    step: Step, stored: Callable[[list], list], tape: Tape, carry: list, steps: jax.Array
) -> tuple[Tape, list]:
    """Runs a loop from its first carry, and returns the tape from which `carry_before` can walk back, and the last.

    Args:
      step: of the loop.
      stored: maps a carry to the arrays that the tape holds of it.
      tape: an `empty` one.
      carry: before the first step.
      steps: [] int32, their number.

    Returns:
      The tape, and the carry after the last step.
    """
    return _advanced(step, stored, tape, carry, first=jnp.zeros_like(steps), stop=steps, end=steps)


def carry_before(step: Step, tape: Tape, t: jax.Array) -> tuple[Tape, list]:
    """The tape for the steps before t, and the carry before step t. Ask for each t in turn, the last first."""
    top = tape.used - 1
    first, *carry = (lax.dynamic_index_in_dim(rows, top, keepdims=False) for rows in (tape.times, *tape.carries))
    return _advanced(step, list, tape._replace(used=top), carry, first=first, stop=t, end=t + 1)


def _advanced(
    step: Step, stored: Callable, tape: Tape, carry: list, *, first: jax.Array, stop: jax.Array, end: jax.Array
) -> tuple[Tape, list]:
    """Takes the steps from `first` to before `stop`, and stores carries so that those before `end` can be reversed."""

    def stretch(loop: tuple) -> tuple:
        t, tape, carry = loop
        until = jnp.minimum(t + _stride(end - t, tape.times.size - tape.used, tape.times.size), stop)
        return until, _pushed(tape, t, stored(carry)), lax.fori_loop(t, until, step, carry)

    _, tape, carry = lax.while_loop(lambda loop: loop[0] < stop, stretch, (first, tape, carry))
    return tape, carry


def _pushed(tape: Tape, t: jax.Array, carry: list) -> Tape:
    def put(rows: jax.Array, x: jax.Array) -> jax.Array:
        return lax.dynamic_update_index_in_dim(rows, x, tape.used, 0)

    return Tape(list(map(put, tape.carries, carry)), put(tape.times, t), tape.used + 1)


def _stride(steps: jax.Array, free: jax.Array, slots: int) -> jax.Array:
    """The steps until the next stored carry, if so many are to be reversed with `free` slots, this carry's included."""
    reach = jnp.asarray(_reach(slots))
    repeats = jnp.minimum(jnp.sum(reach[free] < steps), _MOST_REPEATS - 1)
    with_two_fewer = jnp.where(repeats >= 2, reach[free, repeats - 2], 1)
    return jnp.where(free > 1, jnp.maximum(with_two_fewer, steps - reach[free - 1, repeats]), steps)


def _reach(slots: int) -> np.ndarray:
    """[slots + 1, repeats], the most steps that can be reversed."""
    most = np.iinfo(np.int32).max
    return np.array(
        [[min(math.comb(s + r, s), most) for r in range(_MOST_REPEATS)] for s in range(slots + 1)], np.int32
    )
