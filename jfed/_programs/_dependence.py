"""Finds which results of a program may depend on some of its inputs, or on values with a label.

All results of an unknown operation depend on all its operands, so the answer errs only towards dependence.
"""

import dataclasses
import functools
import math
from collections.abc import Mapping, Sequence
from typing import Any

from jax.extend.core import ClosedJaxpr, Jaxpr, JaxprEqn

from jfed._jax import bodies, passes, programs


def label(eqn: JaxprEqn) -> str | None:
    """The name that `jax.ad_checkpoint.checkpoint_name` gives to a value; None for other operations."""
    return eqn.params["name"] if eqn.primitive.name == "name" else None


def dependent(jaxpr: Jaxpr, inputs: Sequence[bool], labelled: Mapping[str, bool]) -> list[bool]:
    """Finds the results of a jaxpr that may depend on some of its inputs.

    Args:
      jaxpr: the program.
      inputs: for each input, whether it is one of those.
      labelled: whether values with these `label`s count as dependent, whatever they are computed from.

    Returns:
      For each result, whether it may depend on them.

    >>> import jax
    >>> program = jax.make_jaxpr(jax.jit(lambda x, y: (x + y, 2 * y)))(1.0, 1.0)
    >>> dependent(program.jaxpr, [True, False], {})
    [True, False]
    """
    analysis = _Dependence(labelled, has_sources=any(inputs) or any(labelled.values()))
    return passes.propagate(ClosedJaxpr(jaxpr, [0] * len(jaxpr.constvars)), inputs, analysis)


def inputs_read(program: ClosedJaxpr) -> list[int]:
    """`dependent` for all inputs in one pass: for each result, a number with a bit for each input that it may read."""
    return passes.propagate(program, [1 << place for place in range(len(program.in_avals))], _Reading())


def of_labelled(program: ClosedJaxpr, inputs: Sequence[bool], name: str) -> list[bool]:
    """For each operation that gives a value this `label`, whether that value may depend on some of the inputs."""
    analysis = _Watching({}, has_sources=True, name=name)
    passes.propagate(program, inputs, analysis)
    return list(analysis.labels.values())


def constants(program: ClosedJaxpr) -> list[Any]:
    """The arrays that a program closes over, also within its calls and loops."""
    analysis = _Watching({}, has_sources=False)
    passes.propagate(program, [False] * len(program.in_avals), analysis)
    return list(analysis.constants.values())


def axes_of_results(program: ClosedJaxpr, axes: Sequence[int | None], name: Any) -> list[int | None]:
    """For a `vmap` of this name over some `axes` of the inputs, 0 for each result that may get one, and else None."""
    uses_name = any(getattr(effect, "name", None) == name for effect in program.effects)
    varies = dependent(program.jaxpr, [at is not None for at in axes], {})
    return [0 if yes or uses_name else None for yes in varies]


@dataclasses.dataclass
class _Dependence(passes.Analysis[bool]):
    labelled: Mapping[str, bool]
    has_sources: bool  # whether anything can be dependent

    # A rule for `vmap` may read operands that the body does not, and devices may exchange what they have.
    keep = (bodies.CustomRule, bodies.ShardMap, bodies.PlainForm)

    def constant(self, array: Any) -> bool:
        return False

    def join(self, first: bool, second: bool) -> bool:
        return first or second

    def operation(self, eqn: JaxprEqn, operands: list[bool]) -> list[bool]:
        if (name := label(eqn)) is not None and name in self.labelled:
            return [self.labelled[name]]
        if not programs.are_arrays(eqn.invars):  # anything may have been written to a Ref
            return [self.has_sources] * len(eqn.outvars)
        within = (any(dependent(body, [False] * len(body.invars), self.labelled)) for body in bodies.inner(eqn))
        return [any(operands) or any(within)] * len(eqn.outvars)


class _Reading(passes.Analysis[int]):
    keep = _Dependence.keep

    def constant(self, array: Any) -> int:
        return 0

    def join(self, first: int, second: int) -> int:
        return first | second

    def operation(self, eqn: JaxprEqn, operands: list[int]) -> list[int]:
        read = functools.reduce(self.join, operands, 0) if programs.are_arrays(eqn.invars) else -1
        return [read] * len(eqn.outvars)


@dataclasses.dataclass
class _Watching(_Dependence):
    """Notes what it meets, by identity, since the body of a loop is visited several times."""

    name: str = ""
    labels: dict[int, bool] = dataclasses.field(default_factory=dict)
    constants: dict[int, Any] = dataclasses.field(default_factory=dict)

    def constant(self, array: Any) -> bool:
        self.constants[id(array)] = array
        return False

    def operation(self, eqn: JaxprEqn, operands: list[bool]) -> list[bool]:
        if label(eqn) == self.name:
            self.labels[id(eqn)] = self.labels.get(id(eqn), False) or any(operands)
        return super().operation(eqn, operands)


def times_computed(jaxpr: Jaxpr, name: str) -> float:
    """How many numbers with this `label` a jaxpr computes at most; infinite if they are in a `while` loop."""
    total = 0.0
    for eqn in jaxpr.eqns:
        holder, within = bodies.of(eqn), [times_computed(body, name) for body in bodies.inner(eqn)]
        if label(eqn) == name:
            total += getattr(eqn.outvars[0].aval, "size", 1)
        elif isinstance(holder, bodies.Cond):
            total += max(within)
        elif isinstance(holder, bodies.While) and any(within):
            return math.inf
        else:
            total += bodies.steps(eqn) * sum(within)
    return total
