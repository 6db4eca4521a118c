"""Replaces operations of a traced program, also inside its calls and loops, as mixed precision does."""

import operator
from collections.abc import Callable
from typing import Any

import jax
from jax.extend.core import ClosedJaxpr, Jaxpr, JaxprEqn

from jfed._programs import _jaxpr

_HOLD_PROGRAMS = {*_jaxpr.PLAIN_CALLS, "closed_call", "scan", "while", "cond", "checkpoint", "remat2"}


def replaced(program: ClosedJaxpr, rule: Callable[[JaxprEqn], JaxprEqn]) -> ClosedJaxpr:
    """A program with `rule(eqn)` for each operation, also in calls and loops; the same object if nothing changes."""
    known: dict[int, Any] = {}  # so that layers which share a program still do

    def within(value: Any) -> Any:
        if type(value) is tuple:
            parts = tuple(map(within, value))
            return value if all(map(operator.is_, parts, value)) else parts
        if isinstance(value, Jaxpr | ClosedJaxpr) and id(value) not in known:
            known[id(value)] = changed(value)
        return known.get(id(value), value)

    def changed(body: Any) -> Any:
        if isinstance(body, Jaxpr):
            eqns = list(map(operation, body.eqns))
            return body if all(map(operator.is_, eqns, body.eqns)) else body.replace(eqns=eqns)
        inner = within(body.jaxpr)
        return body if inner is body.jaxpr else ClosedJaxpr(inner, body.consts)

    def operation(eqn: JaxprEqn) -> JaxprEqn:
        if eqn.primitive.name not in _HOLD_PROGRAMS:
            return rule(eqn)
        given = tuple(eqn.params.values())
        found = within(given)
        return eqn if found is given else eqn.replace(params=dict(zip(eqn.params, found, strict=True)))

    return within(program)


def as_call(eqn: JaxprEqn, compiled: Callable) -> JaxprEqn:
    """Replaces an operation by the call of a function of `jax.jit` with the same operands and results."""
    (call,) = jax.make_jaxpr(compiled)(*(v.aval for v in eqn.invars)).eqns
    return eqn.replace(primitive=call.primitive, params=call.params)
