"""Finds which inputs each result of a program may read. A set of inputs is a number with a bit for each."""

import dataclasses
from collections.abc import Sequence
from typing import Any

import jax.numpy as jnp
from jax.extend.core import ClosedJaxpr, JaxprEqn

from jfed._jax import bodies, passes


def of_values(program: ClosedJaxpr) -> list[int]:
    """For each result, the inputs that its value may depend on."""
    return _of_results(program, _Reads(by_derivatives=False))


def of_derivatives(program: ClosedJaxpr) -> list[int]:
    """For each result, the inputs by which it may have a derivative."""
    return _of_results(program, _Reads(by_derivatives=True))


def as_set(flags: Sequence[bool]) -> int:
    """The set of the places that hold True."""
    return sum(1 << place for place, yes in enumerate(flags) if yes)


def is_float(aval: Any) -> bool:
    """Whether an array of this type can have a derivative."""
    return jnp.issubdtype(aval.dtype, jnp.inexact)


def nbytes(arrays: Sequence[Any]) -> int:
    """The bytes of some arrays, or of their types."""
    return sum(x.size * x.dtype.itemsize for x in arrays)


def _of_results(program: ClosedJaxpr, analysis: "_Reads") -> list[int]:
    each = [1 << place if analysis.passes(aval) else 0 for place, aval in enumerate(program.in_avals)]
    return passes.propagate(program, each, analysis)


@dataclasses.dataclass
class _Reads(passes.Analysis[int]):
    by_derivatives: bool

    # A rule may read operands that its body does not, and devices may exchange what they have.
    keep = (bodies.CustomDerivative, bodies.CustomRule, bodies.ShardMap, bodies.PlainForm)

    def passes(self, aval: Any) -> bool:
        return not self.by_derivatives or is_float(aval)

    def constant(self, array: Any) -> int:
        return 0

    def join(self, first: int, second: int) -> int:
        return first | second

    def decided_by(self, value: int, predicate: int) -> int:
        return value if self.by_derivatives else value | predicate

    def operation(self, eqn: JaxprEqn, operands: list[int]) -> list[int]:
        read = 0
        for inputs in operands:
            read |= inputs
        return [read if self.passes(v.aval) else 0 for v in eqn.outvars]
