"""Checks that a training step moves running statistics by their mean update, by following it through the program.

The analysis knows sums and constant factors exactly. Where it loses count, as in a compressor, it asks only that
`with_running_statistics` has passed the update.
"""

import enum
import functools
import math
from collections.abc import Sequence
from typing import Any, NamedTuple

import jax
import jax.numpy as jnp
from jax.extend.core import ClosedJaxpr, Jaxpr, JaxprEqn

from jfed._base._running import Label
from jfed._jax import bodies, compatibility, dataflow, passes

SUMS = frozenset({"add", "add_any", "psum", "psum_invariant", "reduce_sum", "scatter-add"})
"""The operations by which a backward pass adds up the updates of several passes."""

_COPIES = frozenset(
    "broadcast_in_dim concatenate convert_element_type copy name neg pvary reshape select_n slice split squeeze "
    "stop_gradient transpose".split()
)
_MEASURES = frozenset({"abs", "square", "reduce_max", "reduce_min", "shift_right_logical"})

_PLAIN = (
    "running statistics: the step treats their update as the gradient of a weight, so they would move too little or "
    "too far. Wrap the whole optimizer in jfed.statistics.with_running_statistics, or keep them as they are by "
    "jfed.tree.without_running(gradient)."
)
_SUMMED = (
    "running statistics: the step adds up or multiplies their updates, so they would move too far. Average the "
    "gradients, or call jfed.statistics.scale(gradient, 1 / count) on their sum."
)
_SCALED = (
    "running statistics: their update is scaled with the gradient. Put all links of the optimizer, also its clipping, "
    "within with_running_statistics. If the gradient is divided by a number, as that of a summed or scaled loss is, "
    "first call jfed.statistics.scale(gradient, number)."
)


def check_declared(program: ClosedJaxpr, measure: str) -> None:
    """Refuses a step that calls the `custom_vjp` named `measure` but takes no gradient, or that changes an update."""
    measures = any(call.name == measure for call in bodies.find(program.jaxpr, bodies.CustomVjp))
    if measures and not _backward_operations(program.jaxpr):
        raise ValueError(
            "statistics.updating: the step runs a model in training, but takes no gradient, so the running statistics "
            "would not change. Decorate the function that calls jax.grad, not the loss."
        )
    if _has_update(program.jaxpr):
        _check(program)


def check_round(program: ClosedJaxpr) -> None:
    """Refuses a round that changes an update from a plain `jax.grad`, unless it makes no use of that."""
    if _has_update(program.jaxpr):
        _check(dataflow.without_unused(program))


def _check(program: ClosedJaxpr) -> None:
    results = passes.propagate(program, [], _Updates(_backward_operations(program.jaxpr)))
    if fault := max((x.fault for x in results), default=""):
        raise ValueError(fault)


def _label(eqn: JaxprEqn) -> str | None:
    return eqn.params["name"] if eqn.primitive.name == "name" else None


def _first(variables: Sequence[Any]) -> Any:
    """The type of the first operand or result."""
    return variables[0].aval


def _has_update(jaxpr: Jaxpr) -> bool:
    return "name" in bodies.primitives(jaxpr) and Label.UPDATE in map(_label, bodies.equations(jaxpr))


def _backward_operations(jaxpr: Jaxpr) -> set[int]:
    found = set()
    for eqn in jaxpr.eqns:
        if compatibility.was_transposed(eqn):
            found |= {id(eqn), *(id(inner) for body in bodies.inner(eqn) for inner in bodies.equations(body))}
        else:
            found.update(*map(_backward_operations, bodies.inner(eqn)))
    return found


class _Was(enum.Flag):
    """What has happened to an update, besides its known factor."""

    MADE = enum.auto()
    PULLED = enum.auto()  # and is still within the backward pass that made it
    MIXED = enum.auto()  # added to an array that may hold earlier updates
    REPEATED = enum.auto()  # added up by a loop
    SCALED = enum.auto()  # by a number that is not known
    PASSED = enum.auto()  # by `with_running_statistics`


_NONE = _Was(0)


class _Array(NamedTuple):
    """What is known of an array.

    Attributes:
      origins: the arrays from which it comes. An update has those of its statistics, and is recognised by them.
      was: empty unless it holds an update.
      factor: the size of a constant, or None. For an update, how many times it is held; 0 if that is not known.
      fault: the error, if it holds statistics that have moved wrongly.
    """

    origins: frozenset[int] = frozenset()
    was: _Was = _NONE
    factor: float | None = None
    fault: str = ""


_MASK = _Array(factor=0.0)


class _Updates(passes.Analysis[_Array]):
    """Follows each update from the gradient that makes it to the sum with its statistics."""

    def __init__(self, backward: set[int]):
        self._backward = backward

    def constant(self, array: Any) -> _Array:
        if isinstance(array, jax.Array) or jnp.ndim(array):
            return _Array(frozenset([id(array)]))
        return _Array(factor=float(abs(array)) if abs(array) < math.inf else None)

    def join(self, first: _Array, second: _Array) -> _Array:
        fault = max(first.fault, second.fault)
        if bool(first.was) != bool(second.was):
            return (first if first.was else second)._replace(fault=fault)
        joined = _Array(first.origins | second.origins, first.was | second.was, first.factor, fault)
        if first.factor == second.factor:
            return joined
        if not first.was:
            return joined._replace(factor=None)
        factor = first.factor if (first.factor or 0) < (second.factor or 0) else 0.0
        return joined._replace(was=joined.was | _Was.REPEATED, factor=factor)

    def decided_by(self, value: _Array, predicate: _Array) -> _Array:
        return value

    def operation(self, eqn: JaxprEqn, operands: list[_Array]) -> list[_Array]:
        results: list[Any] = [v.aval for v in eqn.outvars]
        if not results or not all(isinstance(aval, jax.core.ShapedArray) for aval in results):
            return [_Array()] * len(results)
        if _label(eqn) == Label.UPDATE:
            pulled = _Was.PULLED if id(eqn) in self._backward else _NONE
            return [_Array(operands[0].origins, _Was.MADE | pulled, 1.0)]
        result = self._of_updates(eqn, operands) if any(x.was for x in operands) else _of_others(eqn, operands)
        return [_MASK if aval.dtype == bool else result for aval in results]

    def _of_updates(self, eqn: JaxprEqn, operands: list[_Array]) -> _Array:
        name, updates, others = eqn.primitive.name, [x for x in operands if x.was], [x for x in operands if not x.was]
        update = functools.reduce(self.join, (x._replace(factor=updates[0].factor) for x in updates))
        if id(eqn) not in self._backward:
            update = update._replace(was=update.was & ~_Was.PULLED)
        if name in SUMS and _Was.PULLED in update.was:
            raise ValueError(
                "jax.grad: the loss runs a layer several times or has a penalty on its running statistics, and all "
                "that would be added to their update. Take the gradient by jfed.statistics.vjp."
            )
        if _is_measure(eqn, others):
            return _Array()
        if name in ("add", "sub") and others and _are_related(others[0].origins, update.origins):
            return others[0]._replace(factor=None, fault=others[0].fault or _fault(update))
        factor, was = _effect(eqn, operands)
        return update._replace(was=update.was | was, factor=factor)


def _of_others(eqn: JaxprEqn, operands: list[_Array]) -> _Array:
    """The result of an operation that reads no update."""
    name = eqn.primitive.name
    # The change `old - new` keeps the origins of `old`.
    origins = frozenset[int]().union(*(x.origins for x in operands[: 1 if name == "sub" else None]))
    if not origins and _first(eqn.outvars).shape:
        origins = frozenset([id(eqn)])
    # Statistics that only a model reads, as those that SAM perturbs, may move in any way.
    is_read = name == "stop_gradient" and compatibility.was_differentiated(eqn)
    fault = "" if is_read else max((x.fault for x in operands), default="")
    return _Array(origins, _NONE, operands[0].factor if name in _COPIES and len(operands) == 1 else None, fault)


def _is_measure(eqn: JaxprEqn, others: list[_Array]) -> bool:
    """Whether the result of an operation on an update is a part of a norm, a scalar product or a sign."""
    name = eqn.primitive.name
    if name in ("mul", "dot_general") and not others:
        return True
    if name in ("reduce_sum", "dot_general"):
        return not _first(eqn.outvars).shape
    return name in _MEASURES or (name == "integer_pow" and eqn.params["y"] != 1)


def _are_related(origins: frozenset[int], of_update: frozenset[int]) -> bool:
    return bool(origins and of_update) and (origins <= of_update or origins >= of_update)


def _effect(eqn: JaxprEqn, operands: list[_Array]) -> tuple[float, _Was]:
    """The factor of an update after an operation, and what else this does to it."""
    name, label = eqn.primitive.name, _label(eqn)
    factors, others = [x.factor or 0.0 for x in operands if x.was], [x for x in operands if not x.was]
    factor = factors[0] if len(set(factors)) == 1 else 0.0
    match name:
        case "name" if label in (Label.PASSED, Label.WEIGHED):
            return (factor, _Was.PASSED) if label == Label.PASSED else (0.0, _NONE)
        case "add" | "sub" if others:
            return factor, _Was.MIXED if others[0].origins else _NONE
        case "add":
            return sum(factors) * all(factors), _NONE
        case "mul" | "div" if others and others[0].factor is None:
            return factor, _Was.SCALED
        case "mul":
            return factor * (others[0].factor or 0.0), _NONE
        case "div" if operands[0].was and others and others[0].factor:
            return factor / others[0].factor, _NONE
        case "max" | "min" | "clamp":
            return factor, _Was.SCALED
        case "reduce_sum":
            return factor * math.prod(_first(eqn.invars).shape[axis] for axis in eqn.params["axes"]), _NONE
        case "psum" | "psum_invariant" if not eqn.params.get("axis_index_groups"):
            sizes = _first(eqn.invars).sharding.mesh.shape
            return factor * math.prod(sizes.get(axis, 0) for axis in eqn.params["axes"]), _NONE
        case "select_n" if len(others) > 1:
            return 0.0, _NONE
        case "select_n" if unscaled := [x for x in operands if x.was and _Was.SCALED not in x.was]:  # as clipping does
            return factor or (unscaled[0].factor or 0.0) * (len(unscaled) == 1), _NONE
    is_copy = name in _COPIES or name == "integer_pow"
    return factor * (is_copy and jnp.issubdtype(_first(eqn.outvars).dtype, jnp.floating)), _NONE


def _fault(update: _Array) -> str:
    """What is wrong with adding an update to its statistics, if anything is known to be."""
    factor, was = update.factor or 0.0, update.was
    is_one = math.isclose(factor, 1, rel_tol=1e-2)
    if is_one and not was & (_Was.REPEATED | _Was.SCALED):
        return ""
    if _Was.PASSED not in was:
        return _PLAIN
    if not factor:
        return ""
    if is_one or factor > 1:
        is_divided = _Was.SCALED in was and (not is_one or was & (_Was.MIXED | _Was.REPEATED))
        return "" if is_divided else _SCALED if _Was.SCALED in was else _SUMMED
    return "" if was & (_Was.MIXED | _Was.REPEATED) else _SCALED
