"""Lets a cotangent of 0 stay 0 in a backward pass, also where it meets a NaN or an infinity of the forward pass.

A client that is dropped, and a branch that a `vmap` computes but does not select, get cotangents of 0. JAX multiplies
these by what was computed there, and the NaN would reach all that the clients or the branches share.
"""

import functools
from collections.abc import Callable, Sequence
from typing import Any

import jax
import jax.numpy as jnp
from jax.extend.core import ClosedJaxpr, JaxprEqn, Var

from jfed._jax import bodies, operations, programs
from jfed._reverse import reads


def kept(pull: Callable[[list], Sequence], cotangents: list) -> list:
    """The gradients `pull(cotangents)`, to which no entry contributes whose cotangent is 0."""
    program = jax.make_jaxpr(lambda cotangents: pull(cotangents))(cotangents)
    return _run(program, [True] * len(cotangents), *cotangents)


def _run(program: ClosedJaxpr, are_cotangents: Sequence[bool], *operands: Any) -> list:
    cotangents = {v for v, yes in zip(program.jaxpr.invars, are_cotangents, strict=True) if yes}

    def rule(eqn: JaxprEqn, operands: list) -> list:
        flags = [isinstance(v, Var) and v in cotangents for v in eqn.invars]
        if not any(flags):
            return programs.bound(eqn, operands)
        cotangents.update(v for v in eqn.outvars if reads.is_float(v.aval))
        return _operation(eqn, flags, operands)

    return programs.run(program, *operands, rule=rule)


def _operation(eqn: JaxprEqn, are_cotangents: list[bool], operands: list) -> list:
    """One that is linear in some cotangents. A `while` loop or a call of jfed is a backward pass that keeps zeros."""
    holder = bodies.of(eqn)
    if eqn.primitive.name in ("mul", "div") and not all(are_cotangents):
        (result,) = programs.bound(eqn, operands)
        return [jnp.where((operands[are_cotangents.index(True)] == 0) & jnp.isnan(result), 0, result)]
    if operations.kind(eqn) & operations.Kind.PRODUCT:
        # What has not been finite in this product has made its result so. If that was used, the cotangent is NaN.
        return programs.bound(eqn, [x if yes else _finite(x) for x, yes in zip(operands, are_cotangents, strict=True)])
    match holder:
        case bodies.Cond():
            flags = are_cotangents[1:]
        case bodies.Scan():
            flags = [yes or place in holder.carry for place, yes in enumerate(are_cotangents)]
        case bodies.Call() | bodies.Checkpoint() if eqn.primitive.name != bodies.REVERSIBLE:
            flags = are_cotangents
        case bodies.ShardMap():
            return holder.around(functools.partial(_run, holder.body, are_cotangents))(*operands)
        case _:
            return programs.bound(eqn, operands)
    new = [jax.make_jaxpr(functools.partial(_run, body, flags))(*body.in_avals) for body in holder.bodies]
    return programs.bound(bodies.with_bodies(eqn, new), operands)


def _finite(x: Any) -> Any:
    return jnp.where(jnp.isfinite(x), x, 0) if reads.is_float(jax.typeof(x)) else x
