"""Finds the loops of a program at any depth, and runs it with other operations in their places."""

import functools
from collections.abc import Callable
from typing import Any

import jax
import jax.numpy as jnp
from jax import lax
from jax.extend.core import ClosedJaxpr, JaxprEqn, Var

from jfed._jax import bodies, programs, retracing
from jfed._reverse import reads
from jfed._reverse.mending import ENTERED

_SHORT = 4  # steps of a scan, for each of which JAX may keep what it computes


def run(
    rule: Callable[[JaxprEqn, list], list], is_chosen: Callable[[JaxprEqn], bool], program: ClosedJaxpr, *operands: Any
) -> list:
    """The results of a program, in which `rule(eqn, operands)` computes the outermost operations that are chosen."""
    within = functools.partial(run, rule, is_chosen)

    def holds_chosen(eqn: JaxprEqn) -> bool:
        inner = [one for body in bodies.inner(eqn) for one in body.eqns] if isinstance(bodies.of(eqn), ENTERED) else []
        return any(is_chosen(one) or holds_chosen(one) for one in inner)

    def operation(eqn: JaxprEqn, operands: list) -> Any:
        if is_chosen(eqn):
            return rule(eqn, operands)
        if not holds_chosen(eqn):
            return programs.bound(eqn, operands)
        if isinstance(mapped := bodies.of(eqn), bodies.ShardMap):
            return mapped.around(functools.partial(within, mapped.body))(*operands)
        return retracing.results(within, eqn, operands)

    return programs.run(program, *operands, rule=operation)


def is_loop(eqn: JaxprEqn) -> bool:
    """Whether an operation repeats a step on floats: a `while`, or a scan that reads and writes no rows of floats."""
    loop = bodies.of(eqn)
    if isinstance(loop, bodies.Scan):
        _, carry, sequences = loop.parts(eqn.invars)
        has_rows = len(eqn.outvars) > len(carry) or any(reads.is_float(v.aval) for v in sequences)
        if has_rows or loop.length <= _SHORT:
            return False
    elif not isinstance(loop, bodies.While):
        return False
    return programs.are_arrays(eqn.invars) and any(reads.is_float(v.aval) for v in eqn.outvars)


def takes_one_step_at_most(loop: bodies.While) -> bool:
    """Whether the test reads only parts of the carry that a step sets without reading the carry.

    After the first step such a test has the same result for ever, so a loop that ends takes no second step.
    """
    tested = reads.of_values(loop.test)[0] >> (len(loop.test.in_avals) - len(loop.carry))
    of_parts = reads.of_values(loop.body)
    return not any(read >> loop.carry.start for place, read in enumerate(of_parts) if tested >> place & 1)


def as_branch(run: retracing.Run, loop: bodies.While, *operands: Any) -> list:
    """The results of a loop of one step at most, by a `cond`, whose backward pass needs no tape."""
    of_test, constants, carry = loop.parts(operands)
    step = functools.partial(retracing.masked_step, run, loop, of_test, constants)
    return lax.cond(jnp.any(programs.run(loop.test, *of_test, *carry)[0]), step, list, carry)


def alone(eqn: JaxprEqn) -> ClosedJaxpr:
    """The program of one operation."""
    inputs = [Var(v.aval) for v in eqn.invars]
    results = [Var(v.aval) for v in eqn.outvars]
    like = bodies.inner(eqn)[-1].replace(effects=eqn.effects)
    return programs.built(inputs, [eqn.replace(invars=[*inputs], outvars=results)], results, like, {})


def as_while(eqn: JaxprEqn) -> ClosedJaxpr:
    """The program that computes a scan without stacked results by a `while` loop."""
    loop = bodies.Scan(eqn.params, len(eqn.invars))

    def function(*operands: Any) -> list:
        constants, first, sequences = loop.parts(operands)

        def step(both: tuple) -> tuple:
            t, carry = both
            place = loop.length - 1 - t if loop.is_reversed else t
            return t + 1, programs.run(loop.body, *constants, *carry, *(x[place] for x in sequences))

        return lax.while_loop(lambda both: both[0] < loop.length, step, (jnp.int32(0), first))[1]

    return jax.make_jaxpr(function)(*(v.aval for v in eqn.invars))
