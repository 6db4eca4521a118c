"""Checks that a training step moves running statistics by their mean update, by following it through the program."""

import enum
import functools
from typing import Any, NamedTuple

import jax
import jax.numpy as jnp
from jax.extend.core import ClosedJaxpr, Jaxpr, JaxprEqn

from jfed._base._running import Label
from jfed._jax import bodies, compatibility, dataflow, passes

SUMS = frozenset({"add", "add_any", "psum", "psum_invariant", "reduce_sum", "scatter-add"})
"""The operations by which a backward pass adds up the updates of several passes."""

_MEASURES = frozenset({"abs", "square", "reduce_max", "reduce_min", "shift_right_logical"})
_PRODUCTS = frozenset({"mul", "dot_general"})


def check_declared(program: ClosedJaxpr, measure: str) -> None:
    """Refuses a step that calls the `custom_vjp` named `measure` but takes no gradient, or that changes an update."""
    backward = _backward_operations(program.jaxpr)
    if not backward and any(call.name == measure for call in bodies.find(program.jaxpr, bodies.CustomVjp)):
        raise ValueError(
            "statistics.updating: the step runs a model in training, but takes no gradient, so the running statistics "
            "would not change. Decorate the function that calls jax.grad, not the loss."
        )
    if _has_update(program.jaxpr):
        passes.propagate(program, [], _Updates(backward))


def check_round(program: ClosedJaxpr) -> None:
    """Refuses a round that changes an update from a plain `jax.grad`, unless it makes no use of that."""
    if _has_update(program.jaxpr):
        used = dataflow.without_unused(program)
        passes.propagate(used, [], _Updates(_backward_operations(used.jaxpr)))


def _label(eqn: JaxprEqn) -> str | None:
    return eqn.params["name"] if eqn.primitive.name == "name" else None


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
    """What has happened to an update. One that was both summed and scaled counts as a mean."""

    MADE = enum.auto()
    PULLED = enum.auto()  # and is still within the backward pass that made it
    SUMMED = enum.auto()
    SCALED = enum.auto()
    PASSED = enum.auto()  # by `with_running_statistics`


_NONE, _AVERAGED = _Was(0), _Was.SUMMED | _Was.SCALED
_OF_LABELS: dict[str | None, _Was] = {Label.PASSED: _Was.PASSED, Label.WEIGHED: _AVERAGED}


class _Array(NamedTuple):
    """What is known of an array.

    Attributes:
      origins: the arrays from which it comes. An update has those of its statistics, and is recognised by them.
      was: empty unless it holds an update.
    """

    origins: frozenset[int] = frozenset()
    was: _Was = _NONE


class _Updates(passes.Analysis[_Array]):
    """Follows each update from the gradient that makes it to the sum with its statistics."""

    def __init__(self, backward: set[int]):
        self._backward = backward

    def constant(self, array: Any) -> _Array:
        is_array = isinstance(array, jax.Array) or jnp.ndim(array) > 0
        return _Array(frozenset([id(array)] if is_array else []))

    def join(self, first: _Array, second: _Array) -> _Array:
        if bool(first.was) != bool(second.was):
            return first if first.was else second
        return _Array(first.origins | second.origins, first.was | second.was)

    def decided_by(self, value: _Array, predicate: _Array) -> _Array:
        return value

    def operation(self, eqn: JaxprEqn, operands: list[_Array]) -> list[_Array]:
        result = self._result(eqn, operands)
        return [_Array() if v.aval.dtype == bool else result for v in eqn.outvars]

    def _result(self, eqn: JaxprEqn, operands: list[_Array]) -> _Array:
        name, label = eqn.primitive.name, _label(eqn)
        updates, others = [x for x in operands if x.was], [x for x in operands if not x.was]
        if label == Label.UPDATE:
            return operands[0]._replace(was=_Was.MADE | (_Was.PULLED if id(eqn) in self._backward else _NONE))
        if not updates:  # the change `old - new` keeps the origins of `old`
            origins = frozenset().union(*(x.origins for x in others[: 1 if name == "sub" else None]))
            is_first = not origins and any(v.aval.shape for v in eqn.outvars)
            return _Array(frozenset([id(eqn)]) if is_first else origins)
        update = functools.reduce(self.join, updates)
        if id(eqn) not in self._backward:
            update = update._replace(was=update.was & ~_Was.PULLED)
        if name in SUMS and _Was.PULLED in update.was:
            raise ValueError(
                "jax.grad: the loss runs a layer several times or has a penalty on its running statistics, and all "
                "that would be added to their update. Take the gradient by jfed.statistics.vjp."
            )
        if name in _MEASURES or (name in _PRODUCTS and not others) or (name == "integer_pow" and eqn.params["y"] != 1):
            return _Array()  # a part of a norm, or a sign
        if name in ("add", "sub") and others and others[0].origins and others[0].origins <= update.origins:
            _check_arrival(update.was)
            return others[0]
        return update._replace(was=update.was | _OF_LABELS.get(label, _NONE) | _effect(name, others))


def _effect(name: str, others: list[_Array]) -> _Was:
    """What an operation does to an update, given its operands that hold none."""
    if name in SUMS | {"sub", "reduce_scatter"}:
        return _Was.SUMMED if all(x.origins for x in others) or name == "scatter-add" else _NONE
    return {"mul": _Was.SCALED, "div": _Was.SCALED, "dot_general": _AVERAGED}.get(name, _NONE)


def _check_arrival(was: _Was) -> None:
    changed = was & _AVERAGED
    if changed and _Was.PASSED not in was:
        raise ValueError(
            "running statistics: the step treats their update as the gradient of a weight, so they would move too "
            "little or too far. Wrap the whole optimizer in jfed.statistics.with_running_statistics."
        )
    if changed == _Was.SUMMED:
        raise ValueError(
            "running statistics: the step adds up their updates from several gradients, so they would move too far. "
            "Average the gradients, or call jfed.statistics.scale(gradient, 1 / count) on their sum."
        )
    if changed == _Was.SCALED:
        raise ValueError(
            "running statistics: their update is scaled with the gradient before the optimizer gets it. Clip within "
            "with_running_statistics. If the gradient is divided by a number, as that of a summed or scaled loss is, "
            "first call jfed.statistics.scale(gradient, number)."
        )
