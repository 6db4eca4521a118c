"""Checks that a training step moves running statistics by their mean update, by following it through the program.

The analysis knows sums and constant factors exactly, and jfed's all-reduces declare theirs. Where it loses count, the
step is refused, unless `statistics.scale` has declared the factor.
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
    "all_gather all_gather_invariant all_to_all broadcast_in_dim concatenate convert_element_type copy device_put "
    "dynamic_slice dynamic_update_slice gather jfed_invariant jfed_unread name neg "
    "optimization_barrier pad ppermute pvary reshape reshard rev select_n sharding_constraint slice split squeeze "
    "stack stop_gradient transpose unstack".split()
)
_MEASURES = frozenset({"abs", "square", "reduce_max", "reduce_min"})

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
_ALTERED = (
    "running statistics: their update is clipped, normalised, or added to a state, a decay or noise. Put all links of "
    "the optimizer, also its clipping and optax.MultiSteps, within with_running_statistics, or let the update pass "
    "such a part by jfed.tree.with_running(changed, of=gradient)."
)
_UNKNOWN = (
    "running statistics: jfed cannot count how often the step applies their update. Let it pass the parts of your own "
    "by jfed.tree.with_running(changed, of=gradient). If the gradient holds their mean update already, declare that "
    "by jfed.statistics.scale(gradient, 1)."
)
_RETURNED = (
    "statistics.updating: the step returns the update of running statistics, which an optimizer outside it would take "
    "for a gradient. Call the optimizer within the step, wrapped in with_running_statistics. To look at the update, "
    "take it by jfed.statistics.vjp, without the decorator."
)


def check_declared(program: ClosedJaxpr, measure: str, *, is_whole: bool) -> None:
    """Refuses a step that calls the `custom_vjp` named `measure` but takes no gradient, or that changes an update.

    A whole step, which is no part of a round or of another step, must also apply the updates that it returns.
    """
    measures = any(call.name == measure for call in bodies.find(program.jaxpr, bodies.CustomVjp))
    if measures and not _backward_operations(program.jaxpr):
        raise ValueError(
            "statistics.updating: the step runs a model in training, but takes no gradient, so the running statistics "
            "would not change. Decorate the function that calls jax.grad, not the loss."
        )
    if _has_update(program.jaxpr):
        _check(program, is_whole=is_whole)


def check_round(program: ClosedJaxpr) -> None:
    """Refuses a round that changes an update from a plain `jax.grad`, unless it makes no use of that."""
    if _has_update(program.jaxpr):
        _check(dataflow.without_unused(program))


def _check(program: ClosedJaxpr, *, is_whole: bool = False) -> None:
    analysis = _Updates(_backward_operations(program.jaxpr))
    results = passes.propagate(program, [], analysis)
    faults = [x.fault for x in results]
    if is_whole and not analysis.applies and (updates := [x for x in results if x.was]):
        faults += [_fault(x) for x in updates if _Was.PASSED in x.was] or [_RETURNED]
    if fault := max(faults, default=""):
        raise ValueError(fault)


def _label(eqn: JaxprEqn) -> list[str]:
    return eqn.params["name"].split() if eqn.primitive.name == "name" else []


def _first(variables: Sequence[Any]) -> Any:
    """The type of the first operand or result."""
    return variables[0].aval


def _has_update(jaxpr: Jaxpr) -> bool:
    return "name" in bodies.primitives(jaxpr) and [Label.UPDATE] in map(_label, bodies.equations(jaxpr))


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
    SCALED = enum.auto()  # by a number that is not known
    ALTERED = enum.auto()  # added to a state or to noise, or scaled by its own size
    WEIGHED = enum.auto()  # by `statistics.scale`, so that the user answers for its factor
    PASSED = enum.auto()  # by `with_running_statistics`


_NONE = _Was(0)
_TURNS = 3  # of a scan, from which the factors of all further ones follow


class _Array(NamedTuple):
    """What is known of an array.

    Attributes:
      origins: the arrays from which it comes. An update has those of its statistics, and is recognised by them.
      was: empty unless it holds an update.
      factor: the size of a constant, or None. For an update, how many times it is held; 0 if that is not known.
      fault: the error, if it holds statistics that have moved wrongly.
      is_measure: whether it follows from the size of an update.
      is_product: whether it is a multiple of an array, as a weight decay is.
    """

    origins: frozenset[int] = frozenset()
    was: _Was = _NONE
    factor: float | None = None
    fault: str = ""
    is_measure: bool = False
    is_product: bool = False


_MASK = _Array(factor=1.0)  # which passes an update or skips it


class _Updates(passes.Analysis[_Array]):
    """Follows each update from the gradient that makes it to the sum with its statistics."""

    keep = (bodies.Scan,)

    def __init__(self, backward: set[int]):
        self._backward = backward
        self._held: dict[str, _Array] = {}
        self.applies = False

    def constant(self, array: Any) -> _Array:
        if isinstance(array, jax.Array) or jnp.ndim(array):
            return _Array(frozenset([id(array)]))
        return _Array(factor=float(abs(array)) if abs(array) < math.inf else None)

    def join(self, first: _Array, second: _Array) -> _Array:
        fault = max(first.fault, second.fault)
        if bool(first.was) != bool(second.was):
            return (first if first.was else second)._replace(fault=fault)
        factor = first.factor if first.factor == second.factor else 0.0 if first.was else None
        is_measure, is_product = first.is_measure or second.is_measure, first.is_product or second.is_product
        return _Array(first.origins | second.origins, first.was | second.was, factor, fault, is_measure, is_product)

    def decided_by(self, value: _Array, predicate: _Array) -> _Array:
        return value

    def operation(self, eqn: JaxprEqn, operands: list[_Array]) -> list[_Array]:
        if isinstance(scan := bodies.of(eqn), bodies.Scan):
            return self._of_scan(scan, operands)
        results: list[Any] = [v.aval for v in eqn.outvars]
        if not results or not all(isinstance(aval, jax.core.ShapedArray) for aval in results):
            return [_Array()] * len(results)
        match _label(eqn):
            case [Label.UPDATE]:
                pulled = _Was.PULLED if id(eqn) in self._backward else _NONE
                return [_Array(operands[0].origins, _Was.MADE | pulled, 1.0)]
            case [Label.HELD, place]:
                self._held[place] = operands[0]
                return [_Array()] if operands[0].was else operands
            case [Label.RELEASED, place, times] if self._held.get(place, _MASK).was:
                return [self._of_updates(eqn, [self._held[place]], int(times))]
        result = self._of_updates(eqn, operands) if any(x.was for x in operands) else _of_others(eqn, operands)
        return [_MASK if aval.dtype == bool else result for aval in results]

    def _of_scan(self, scan: bodies.Scan, operands: list[_Array]) -> list[_Array]:
        """Counts the updates that a scan adds up."""
        constants, carry, rows = scan.parts(operands)

        def turn(carry: list[_Array]) -> list[_Array]:
            return passes.propagate(scan.body, [*constants, *carry, *rows], self)

        turns = [turn(carry)]
        while len(turns) < min(scan.length, _TURNS) and turns[-1][: len(carry)] != carry:
            carry = turns[-1][: len(carry)]
            turns.append(turn(carry))
        if len(turns) == scan.length or turns[-1][: len(carry)] == carry:
            stacks = [functools.reduce(self.join, values) for values in zip(*turns, strict=True)]
            return [*turns[-1][: len(carry)], *stacks[len(carry) :]]
        carry, further = passes.fixed_point(turn, carry, self.join)
        last = [_after(scan.length, value, [turn[i] for turn in turns]) for i, value in enumerate(carry)]
        return [*last, *further[len(carry) :]]

    def _of_updates(self, eqn: JaxprEqn, operands: list[_Array], times: int = 1) -> _Array:
        name, updates, others = eqn.primitive.name, [x for x in operands if x.was], [x for x in operands if not x.was]
        update = functools.reduce(self.join, (x._replace(factor=updates[0].factor) for x in updates))
        if id(eqn) not in self._backward:
            update = update._replace(was=update.was & ~_Was.PULLED)
        if (name in SUMS or times > 1) and _Was.PULLED in update.was:
            raise ValueError(
                "jax.grad: the loss runs a layer several times or has a penalty on its running statistics, and all "
                "that would be added to their update. Take the gradient by jfed.statistics.vjp."
            )
        if name == "shift_right_logical":  # by which `_xla_cpu.after` only orders operations
            return _Array()
        if _is_measure(eqn, others):
            return _Array(is_measure=True)
        if name in ("add", "sub") and others and _are_related(others[0].origins, update.origins):
            self.applies = True
            fault = others[0].fault or _fault(update) or _ALTERED * others[0].is_product
            return others[0]._replace(factor=None, fault=fault)
        factor, was = _effect(eqn, operands)
        return update._replace(was=update.was | was, factor=factor * times)


def _after(length: int, value: _Array, turns: list[_Array]) -> _Array:
    """A carry with the factor that it has after all turns, if each of the first ones has added as much."""
    first, second, third = (x.factor or 0.0 for x in turns)
    is_sum = value.was and first and math.isclose(second - first, third - second)
    return value._replace(factor=first + (length - 1) * (second - first)) if is_sum else value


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
    is_copy = name in _COPIES and len(operands) == 1
    zeros = [x.factor == 0 for x in operands]
    is_zero = any(zeros) if name == "mul" else name == "add" and all(zeros)
    factor = operands[0].factor if is_copy else 0.0 if is_zero else None
    is_product = name == "mul" or (is_copy and operands[0].is_product)
    is_measure = any(x.is_measure for x in operands) and not compatibility.was_differentiated(eqn)
    return _Array(origins, _NONE, factor, fault, is_measure, is_product)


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
    name = eqn.primitive.name
    factors, others = [x.factor or 0.0 for x in operands if x.was], [x for x in operands if not x.was]
    factor = factors[0] if len(set(factors)) == 1 else 0.0
    match name:
        case "name" if _label(eqn) == [Label.PASSED]:
            return factor, _Was.PASSED
        case "name" if _label(eqn) == [Label.WEIGHED]:
            return factor, _Was.WEIGHED
        case "add" | "sub" if others:
            return factor, _NONE if others[0].factor == 0 else _Was.ALTERED
        case "add":
            return sum(factors) * all(factors), _NONE
        case "mul" | "div" if others and others[0].factor is None:
            return factor, _Was.ALTERED if others[0].is_measure else _Was.SCALED
        case "mul":
            return factor * (others[0].factor or 0.0), _NONE
        case "div" if operands[0].was and others and others[0].factor:
            return factor / others[0].factor, _NONE
        case "max" | "min" | "clamp" | "sign":
            return factor, _Was.ALTERED
        case "reduce_sum":
            return factor * math.prod(_first(eqn.invars).shape[axis] for axis in eqn.params["axes"]), _NONE
        case "reduce_scatter":
            return factor * eqn.params["axis_size"], _NONE
        case "psum" | "psum_invariant" if not eqn.params.get("axis_index_groups"):
            aval = _first(eqn.invars)
            sizes = {**aval.sharding.mesh.shape, **dict(enumerate(aval.shape))}
            return factor * math.prod(sizes.get(axis, 0) for axis in eqn.params["axes"]), _NONE
        case "select_n" if len(others) > 1:  # the update, or else another array
            return factor, _NONE if others[1].factor == 0 else _Was.ALTERED
    is_copy = name in _COPIES or name == "integer_pow"
    return factor * (is_copy and jnp.issubdtype(_first(eqn.outvars).dtype, jnp.floating)), _NONE


def _fault(update: _Array) -> str:
    """What is wrong with adding an update to its statistics, unless that is known or declared to be right."""
    factor, was = update.factor or 0.0, update.was
    if math.isclose(factor, 1, rel_tol=1e-2) and not was & (_Was.SCALED | _Was.ALTERED):
        return ""
    if _Was.PASSED not in was:
        return _PLAIN
    if _Was.ALTERED in was:
        return _ALTERED
    if factor and _Was.SCALED not in was:
        return _SUMMED if factor > 1 else _SCALED
    return "" if _Was.WEIGHED in was else _SCALED if factor else _UNKNOWN
