"""Calls an operation that holds programs anew, with another interpreter for its bodies."""

import functools
from collections.abc import Callable

import jax
import jax.numpy as jnp
from jax import lax
from jax.extend.core import JaxprEqn

from jfed._jax import bodies

Run = Callable[..., list]
"""`(program, *operands) -> results`."""


def results(run: Run, eqn: JaxprEqn, operands: list) -> list | None:
    """The results of a call, a checkpoint, a loop or a branch whose bodies `run` computes; None for other operations.

    A call with a custom derivative is opened like any other, so a caller that needs its rule looks for it first.
    """
    match bodies.of(eqn):
        case bodies.Checkpoint() as checkpoint:
            return checkpoint.around(functools.partial(run, checkpoint.body))(*operands)
        case bodies.Once() as call:
            return run(call.body, *operands)
        case bodies.Scan() as loop:
            return _scanned(run, loop, *loop.parts(operands))
        case bodies.While() as loop:
            return _repeated(run, loop, *loop.parts(operands))
        case bodies.Cond() as cond if cond.by_platform:
            branches = {name or "default": functools.partial(run, body) for name, body in cond.by_platform.items()}
            return lax.platform_dependent(*operands[1:], **branches)
        case bodies.Cond() as cond:
            return lax.switch(operands[0], [functools.partial(run, body) for body in cond.bodies], *operands[1:])
    return None


def masked_step(run: Run, loop: bodies.While, of_test: list, of_body: list, carry: list) -> list:
    """The carry after a step. A loop of `vmap` has a test for each row, and keeps the rows that are done."""
    after = run(loop.body, *of_body, *carry)
    if not loop.has_rows:
        return after
    (goes_on,) = run(loop.test, *of_test, *carry)

    def kept(new: jax.Array, old: jax.Array) -> jax.Array:
        return jnp.where(goes_on.reshape(goes_on.shape + (1,) * (jnp.ndim(new) - goes_on.ndim)), new, old)

    return list(map(kept, after, carry))


def _scanned(run: Run, loop: bodies.Scan, constants: list, carry: list, sequences: list) -> list:
    def step(carry: list, rows: list) -> tuple[list, list]:
        found = run(loop.body, *constants, *carry, *rows)
        return found[: len(carry)], found[len(carry) :]

    carry, stacks = lax.scan(step, carry, sequences, **loop.options)
    return [*carry, *stacks]


def _repeated(run: Run, loop: bodies.While, of_test: list, of_body: list, carry: list) -> list:
    def goes_on(carry: list) -> jax.Array:
        return jnp.any(run(loop.test, *of_test, *carry)[0])

    return lax.while_loop(goes_on, functools.partial(masked_step, run, loop, of_test, of_body), carry)
