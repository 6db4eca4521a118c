"""Refuses a derivative that would end at the codes of a compressed message, since integers cannot carry it.

A message without any float gets its codes from a rule of `compress._rounding`. Decoding reads other codes if the
message is still in the function that has made it, so whatever reads these has lost the derivative.
"""

import enum
import functools
import operator
from collections.abc import Sequence
from typing import Any

import jax.numpy as jnp
from jax.extend.core import ClosedJaxpr, JaxprEqn

from jfed._jax import bodies, passes
from jfed._reverse import reads


def lost(name: str) -> str:
    """The error for a message of the compressor with this name."""
    return (
        f"decode(message of {name}): the message cannot be differentiated, because its integer codes have passed "
        "through jit, vmap, scan or jax.tree. Decode it in the same function that compresses it, and count its bytes "
        "by compress.nbytes, or put jax.lax.stop_gradient around the update."
    )


def check(program: ClosedJaxpr, varies: Sequence[bool]) -> None:
    """Refuses a program of which a floating result reads such codes of an array that varies."""
    if "custom_jvp_call" not in bodies.primitives(program.jaxpr):
        return
    if not any(map(_makes_codes, bodies.equations(program.jaxpr))):
        return
    results = passes.propagate(program, [_Reads.TANGENT if yes else _NOTHING for yes in varies], _Codes())
    if any(_Reads.CODES in x and reads.is_float(aval) for x, aval in zip(results, program.out_avals, strict=True)):
        raise ValueError(lost("low_precision or natural"))


def _is_a_rule(eqn: JaxprEqn) -> bool:
    holder = bodies.of(eqn)
    return isinstance(holder, bodies.CustomJvp) and holder.is_only_a_rule


def _makes_codes(eqn: JaxprEqn) -> bool:
    return _is_a_rule(eqn) and not any(reads.is_float(v.aval) for v in eqn.outvars)


class _Reads(enum.Flag):
    TANGENT = enum.auto()
    CODES = enum.auto()


_NOTHING = _Reads(0)


class _Codes(passes.Analysis[_Reads]):
    keep = (bodies.CustomJvp,)

    def constant(self, array: Any) -> _Reads:
        return _NOTHING

    def join(self, first: _Reads, second: _Reads) -> _Reads:
        return first | second

    def decided_by(self, value: _Reads, predicate: _Reads) -> _Reads:
        return value

    def operation(self, eqn: JaxprEqn, operands: list[_Reads]) -> list[_Reads]:
        if eqn.primitive.name == "stop_gradient":
            return [_NOTHING]
        # A rule's first operands are its values, whose own derivative it replaces.
        read = functools.reduce(operator.or_, operands[len(eqn.outvars) * _is_a_rule(eqn) :], _NOTHING)
        if _makes_codes(eqn):
            return [_Reads.CODES if read else _NOTHING] * len(eqn.outvars)
        return [_carried(read, v.aval) for v in eqn.outvars]


def _carried(read: _Reads, aval: Any) -> _Reads:
    """What a result of this type takes from its operands."""
    if reads.is_float(aval):
        return read
    return _NOTHING if jnp.issubdtype(aval.dtype, bool) else read & _Reads.CODES
