"""Follows each update of running statistics through a program, and counts how often it is subtracted from them.

It knows sums, constant factors and a factor that a division undoes; jfed's all-reduces declare theirs. Where it loses
count, the result has a fault, unless `statistics.scale` has declared the factor.
"""

import enum
import functools
import math
from collections.abc import Iterable, Sequence
from typing import Any, NamedTuple

import jax
import jax.numpy as jnp
from jax.extend.core import JaxprEqn

from jfed._base._running import Label
from jfed._jax import bodies, compatibility, passes

SUMS = frozenset({"add", "add_any", "psum", "psum_invariant", "reduce_sum", "scatter-add"})
"""The operations by which a backward pass adds up the updates of several passes."""

_COPIES = frozenset(
    "all_gather all_gather_invariant all_to_all broadcast_in_dim concatenate convert_element_type copy device_put "
    "dynamic_slice dynamic_update_slice gather jfed_invariant jfed_unread name optimization_barrier pad ppermute pvary "
    "reshape reshard rev select_n sharding_constraint slice split squeeze stack stop_gradient transpose unstack".split()
)
_MEASURES = frozenset({"abs", "square", "reduce_max", "reduce_min"})
_TURNS = 3  # of a scan, from which the factors of all further ones follow

_PASS_BY = "jfed.tree.with_running(changed, of=gradient)"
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
    "running statistics: their update is scaled with the gradient. Put all links of the optimizer within "
    "with_running_statistics. If a gradient is that of a summed or scaled loss, first call jfed.statistics.scale("
    "gradient, number) with its own count or scale, before you add it to others. For a weighted mean, the number is 1."
)
_ALTERED = (
    "running statistics: their update is clipped, normalised, or added to a state, a decay or noise. Put all links of "
    "the optimizer, also its clipping and optax.MultiSteps, within with_running_statistics, or let the update pass "
    f"such a part by {_PASS_BY}."
)
_REVERSED = (
    "running statistics: the step reverses their update, so they would move away from those of the batch. Change the "
    f"sign within with_running_statistics, and apply its result by optax.apply_updates, or take {_PASS_BY}."
)
_ELSEWHERE = (
    "running statistics: their update is added to other values than it was taken at, as after a decay, a perturbation "
    "or another update. Put all links of the optimizer within with_running_statistics. Of several gradients, keep the "
    f"update of the one at these parameters, by {_PASS_BY} or jfed.tree.without_running(other)."
)
_UNKNOWN = (
    "running statistics: jfed cannot count how often the step applies their update. Let it pass the parts of your own "
    f"by {_PASS_BY}. If the gradient holds their mean update already, declare that by "
    "jfed.statistics.scale(gradient, 1)."
)


class Was(enum.Flag):
    """What has happened to an update, besides its factors."""

    MADE = enum.auto()
    PULLED = enum.auto()  # and is still within the backward pass that made it
    ALTERED = enum.auto()  # added to a state or to noise, or scaled by its own size
    WEIGHED = enum.auto()  # by `statistics.scale`, so that the user answers for a factor that is not known
    PASSED = enum.auto()  # by `with_running_statistics`


_NONE = Was(0)
_Ids = frozenset[int]


class Array(NamedTuple):
    """What is known of an array.

    Attributes:
      origins: the arrays from which it comes. An update has those of its statistics, and is recognised by them.
      copies: the arrays whose values it holds, negative for their reciprocals. An update has those of its statistics.
      minuends: the `copies` of `old`, if it comes from a difference `old - new`.
      was: empty unless it holds an update.
      factor: the value of a constant, or None. For an update, how many times it is held; 0 if that is not known.
      scales: of an update, the `copies` of each further factor.
      fault: the error, if it holds statistics that have moved wrongly.
      is_measure: whether it follows from the size of an update.
    """

    origins: _Ids = _Ids()
    copies: _Ids = _Ids()
    minuends: _Ids = _Ids()
    was: Was = _NONE
    factor: float | None = None
    scales: tuple[_Ids, ...] = ()
    fault: str = ""
    is_measure: bool = False


_MASK = Array(factor=1.0)  # which passes an update or skips it


def label_of(eqn: JaxprEqn) -> list[str]:
    """The words of the label that an operation gives, if it does."""
    return eqn.params["name"].split() if eqn.primitive.name == "name" else []


def is_among(update: Array, others: Iterable[Array]) -> bool:
    """Whether one of the others holds or updates the same statistics."""
    own = update.origins
    return any(own and x.origins and (own <= x.origins or own >= x.origins) for x in others)


def fault_of(update: Array, sign: int) -> str:
    """What is wrong with adding an update, times `sign`, to its statistics, unless that is known or declared right."""
    factor, was = -sign * (update.factor or 0.0), update.was
    if math.isclose(factor, 1, rel_tol=1e-2) and not update.scales and Was.ALTERED not in was:
        return ""
    if Was.PASSED not in was:
        return _PLAIN
    if Was.ALTERED in was:
        return _ALTERED
    if factor < 0:
        return _REVERSED
    if factor and not update.scales:
        return _SUMMED if factor > 1 else _SCALED
    return "" if Was.WEIGHED in was else _SCALED if factor else _UNKNOWN


class Updates(passes.Analysis[Array]):
    """Follows each update from the gradient that makes it, by one of the operations `backward`, to its statistics."""

    keep = (bodies.Scan,)

    def __init__(self, backward: set[int]):
        self._backward = backward
        self._held: dict[str, Array] = {}
        self.applied: set[Array] = set()

    def has_applied(self, update: Array) -> bool:
        """Whether the statistics of an update have got any."""
        return is_among(update, self.applied)

    def constant(self, array: Any) -> Array:
        if isinstance(array, jax.Array) or jnp.ndim(array):
            return Array(_Ids([id(array)]), _Ids([id(array)]))
        return Array(factor=float(array.real) if abs(array) < math.inf else None)

    def join(self, first: Array, second: Array) -> Array:
        fault = max(first.fault, second.fault)
        if bool(first.was) != bool(second.was):
            return (first if first.was else second)._replace(fault=fault)
        is_same = (first.factor, first.scales) == (second.factor, second.scales)
        return Array(
            first.origins | second.origins,
            first.copies | second.copies,
            first.minuends | second.minuends,
            first.was | second.was,
            first.factor if is_same else 0.0 if first.was else None,
            first.scales,
            fault,
            first.is_measure or second.is_measure,
        )

    def decided_by(self, value: Array, predicate: Array) -> Array:
        return value

    def operation(self, eqn: JaxprEqn, operands: list[Array]) -> list[Array]:
        if isinstance(scan := bodies.of(eqn), bodies.Scan):
            return self._of_scan(scan, operands)
        results: list[Any] = [v.aval for v in eqn.outvars]
        if not results or not all(isinstance(aval, jax.core.ShapedArray) for aval in results):
            return [Array()] * len(results)
        if eqn.primitive.name == "optimization_barrier":
            return operands
        match label_of(eqn):
            case [Label.UPDATE]:
                was = Was.MADE | (Was.PULLED if id(eqn) in self._backward else _NONE)
                return [Array(operands[0].origins, operands[0].minuends, was=was, factor=1.0)]
            case [Label.HELD, place]:
                self._held[place] = operands[0]
                return [Array()] if operands[0].was else operands
            case [Label.RELEASED, place, times] if self._held.get(place, _MASK).was:
                return [self._of_updates(eqn, [self._held[place]], int(times))]
        result = self._of_updates(eqn, operands) if any(x.was for x in operands) else _of_others(eqn, operands)
        # A mask that selects by size, as top-k does, alters an update. One that skips what is not finite does not.
        by_size = eqn.primitive.name != "is_finite" and result.is_measure
        by_size |= eqn.primitive.name in ("lt", "le", "gt", "ge") and bool(result.was)
        return [_MASK._replace(is_measure=by_size) if aval.dtype == bool else result for aval in results]

    def _of_scan(self, scan: bodies.Scan, operands: list[Array]) -> list[Array]:
        """Counts the updates that a scan adds up."""
        constants, carry, rows = scan.parts(operands)

        def turn(carry: list[Array]) -> list[Array]:
            return passes.propagate(scan.body, [*constants, *carry, *rows], self)

        turns = [turn(carry)]
        while len(turns) < min(scan.length, _TURNS) and turns[-1][: len(carry)] != carry:
            carry = turns[-1][: len(carry)]
            turns.append(turn(carry))
        if len(turns) >= scan.length or turns[-1][: len(carry)] == carry:
            stacks = [functools.reduce(self.join, values) for values in zip(*turns, strict=True)]
            return [*turns[-1][: len(carry)], *stacks[len(carry) :]]
        carry, further = passes.fixed_point(turn, carry, self.join)
        last = [_after(scan.length, value, [turn[i] for turn in turns]) for i, value in enumerate(carry)]
        return [*last, *further[len(carry) :]]

    def _of_updates(self, eqn: JaxprEqn, operands: list[Array], times: int = 1) -> Array:
        name, others = eqn.primitive.name, [x for x in operands if not x.was]
        update = functools.reduce(self.join, (x for x in operands if x.was))
        if id(eqn) not in self._backward:
            update = update._replace(was=update.was & ~Was.PULLED)
        if (name in SUMS or times > 1) and Was.PULLED in update.was:
            raise ValueError(
                "jax.grad: the loss runs a layer several times or has a penalty on its running statistics, and all "
                "that would be added to their update. Take the gradient by jfed.statistics.vjp."
            )
        if name == "shift_right_logical":  # by which `_xla_cpu.after` only orders operations
            return Array()
        if _is_measure(eqn, others):
            return Array(is_measure=True)
        if name in ("add", "sub") and is_among(update, others):
            self.applied.add(update)
            fault = fault_of(update, -1 if name == "sub" and operands[1].was else 1)
            fault = others[0].fault or fault or ("" if update.copies & others[0].copies else _ELSEWHERE)
            return Array(others[0].origins, _Ids([id(eqn)]), fault=fault)
        if (name == "mul" or (name == "div" and operands[0].was)) and others and others[0].factor is None:
            return _scaled(update, others[0], name == "div")
        factor, was = _effect(eqn, operands, update.factor or 0.0)
        return update._replace(was=update.was | was, factor=factor * times)


def _first(variables: Sequence[Any]) -> Any:
    """The type of the first operand or result."""
    return variables[0].aval


def _inverted(copies: _Ids) -> _Ids:
    return _Ids(-x for x in copies)


def _after(length: int, value: Array, turns: list[Array]) -> Array:
    """A carry with the factor that it has after all turns, if each of the first ones has added as much."""
    first, second, third = (x.factor or 0.0 for x in turns)
    is_sum = value.was and first and math.isclose(second - first, third - second)
    return value._replace(factor=first + (length - 1) * (second - first)) if is_sum else value


def _of_others(eqn: JaxprEqn, operands: list[Array]) -> Array:
    """The result of an operation that reads no update."""
    name, own, factors = eqn.primitive.name, _Ids([id(eqn)]), [x.factor for x in operands]
    # The change `old - new` keeps the origins of `old`.
    origins = _Ids().union(*(x.origins for x in operands[: 1 if name == "sub" else None]))
    is_copy = name in _COPIES or (name == "add" and 0 in factors) or (name == "sub" and factors[1] == 0)
    copies = _Ids().union(*(x.copies for x in operands)) if is_copy else _Ids()
    if name == "div" and factors[0] == 1:
        copies = _inverted(operands[1].copies)
    is_zero = {"mul": 0 in factors, "div": factors[:1] == [0], "add": factors == [0, 0]}.get(name)
    # Statistics that only a model reads, as those that SAM perturbs, may move in any way.
    is_read = compatibility.was_differentiated(eqn)
    return Array(
        origins or (own if _first(eqn.outvars).shape else origins),
        copies or own,
        operands[0].copies if name == "sub" else _Ids().union(*(x.minuends for x in operands)),
        factor=factors[0] if name in _COPIES and len(operands) == 1 else 0.0 if is_zero else None,
        fault="" if is_read and name == "stop_gradient" else max((x.fault for x in operands), default=""),
        is_measure=not is_read and any(x.is_measure for x in operands),
    )


def _is_measure(eqn: JaxprEqn, others: list[Array]) -> bool:
    """Whether the result of an operation on an update is a part of a norm or of a scalar product."""
    name = eqn.primitive.name
    if name in ("mul", "dot_general") and not others:
        return True
    if name in ("reduce_sum", "dot_general"):
        return not _first(eqn.outvars).shape
    return name in _MEASURES or (name == "integer_pow" and eqn.params["y"] != 1)


def _scaled(update: Array, number: Array, divides: bool) -> Array:
    """An update times a number that is not known, or divided by it."""
    if number.is_measure:
        return update._replace(was=update.was | Was.ALTERED)
    scale, scales = _inverted(number.copies) if divides else number.copies, list(update.scales)
    if _inverted(scale) in scales:
        scales.remove(_inverted(scale))
    else:
        scales.append(scale)
    return update._replace(scales=tuple(scales))


def _effect(eqn: JaxprEqn, operands: list[Array], factor: float) -> tuple[float, Was]:
    """The factor of an update after an operation, from that which all its updates have, and what else it does."""
    name, others = eqn.primitive.name, [x for x in operands if not x.was]
    match name:
        case "mul" | "select_n" if others and others[0].is_measure:
            return factor, Was.ALTERED
        case "name" if label_of(eqn) == [Label.PASSED]:
            return factor, Was.PASSED
        case "name" if label_of(eqn) == [Label.WEIGHED]:
            return factor, Was.WEIGHED
        case "add" | "sub" if others:
            sign = -1 if name == "sub" and operands[1].was else 1
            return sign * factor, _NONE if others[0].factor == 0 else Was.ALTERED
        case "add" | "sub" if operands[0].scales == operands[1].scales:
            first, second = (x.factor or 0.0 for x in operands)
            return (first + (second if name == "add" else -second)) * bool(first and second), _NONE
        case "neg":
            return -factor, _NONE
        case "mul":
            return factor * (others[0].factor or 0.0), _NONE
        case "div" if operands[0].was and others and others[0].factor:
            return factor / others[0].factor, _NONE
        case "max" | "min" | "clamp" | "sign":
            return factor, Was.ALTERED
        case "reduce_sum":
            return factor * math.prod(_first(eqn.invars).shape[axis] for axis in eqn.params["axes"]), _NONE
        case "reduce_scatter":
            return factor * eqn.params["axis_size"], _NONE
        case "psum" | "psum_invariant" if not eqn.params.get("axis_index_groups"):
            aval = _first(eqn.invars)
            sizes = {**aval.sharding.mesh.shape, **dict(enumerate(aval.shape))}
            return factor * math.prod(sizes.get(axis) or jax.lax.axis_size(axis) for axis in eqn.params["axes"]), _NONE
        case "select_n" if len(others) > 1:  # the update, or else another array
            return factor, _NONE if others[1].factor is not None else Was.ALTERED
    is_copy = name in _COPIES or name == "integer_pow"
    return factor * (is_copy and jnp.issubdtype(_first(eqn.outvars).dtype, jnp.floating)), _NONE
