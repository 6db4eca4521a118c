"""Evaluates a backward pass without the terms that are linear in its cotangent.

A `custom_vjp` may add terms that do not depend on the cotangent, and give them a label. A cotangent of zeros would
not isolate these, since 0 times an infinite derivative is NaN. So the operations that read the cotangent and no
labelled term are left out.
"""

import enum
import functools
import operator
from collections.abc import Callable, Sequence
from typing import Any, NamedTuple

import jax
from jax.extend.core import ClosedJaxpr, JaxprEqn
from jax.interpreters import ad

from jfed._jax import bodies, passes, programs
from jfed._programs import _dependence


class _Source(enum.Flag):
    NONE = 0  # a value of the forward pass
    COTANGENT = 1
    LABEL = 2


class Value(NamedTuple):
    """An array of a backward pass, which is zeros if the cotangent is its only source."""

    array: Any
    source: _Source

    @property
    def is_pruned(self) -> bool:
        """Whether terms were left out of it."""
        return _Source.COTANGENT in self.source


def labelled_terms(program: ClosedJaxpr, name: str) -> list[Value]:
    """The results of a backward pass that its terms with the label `name` give alone.

    The inputs of `program` are the cotangent.

    >>> from jax.ad_checkpoint import checkpoint_name
    >>> backward = lambda cotangent: cotangent * float("inf") + 2 * checkpoint_name(3.0, "change")
    >>> print(labelled_terms(jax.make_jaxpr(backward)(1.0), "change")[0].array)
    6.0
    """
    return _pruned(program, [_dropped(v.aval) for v in program.jaxpr.invars], name)


def _dropped(aval: Any) -> Value:
    return Value(ad.zeros_like_aval(aval), _Source.COTANGENT)


def _pruned(body: ClosedJaxpr, operands: Sequence[Value], name: str) -> list[Value]:
    constants = [Value(x, _Source.NONE) for x in body.consts]
    rule = functools.partial(_operation, name)
    return programs.evaluate(body.jaxpr, [*constants, *operands], rule, lambda atom: Value(atom.val, _Source.NONE))


def _operation(name: str, eqn: JaxprEqn, operands: list[Value]) -> list[Value]:
    kind, arrays, sources = eqn.primitive.name, [x.array for x in operands], [x.source for x in operands]
    source = functools.reduce(operator.or_, sources, _Source.NONE)
    within = (one for body in bodies.inner(eqn) for one in bodies.equations(body))
    if any(_dependence.label(one) == name for one in (eqn, *within)):
        source |= _Source.LABEL
    if source == _Source.COTANGENT:
        return [_dropped(v.aval) for v in eqn.outvars]
    if _Source.LABEL in source:
        if kind == "add_any" and _Source.COTANGENT in sources:  # a caller can then tell whether labelled terms add up
            return [Value(arrays[1 - sources.index(_Source.COTANGENT)], source)]
        if (body := bodies.opened(eqn, keep=(bodies.PlainForm,))) is not None:
            return _pruned(body, operands, name)
        if control_flow := _CONTROL_FLOW.get(type(bodies.of(eqn))):
            results, reached = control_flow(eqn, arrays, sources, name)
            return list(map(Value, results, reached))
    return [Value(x, source) for x in programs.bound(eqn, arrays)]


def _as_function(body: Any, sources: Sequence[_Source], name: str, reached: list[_Source]) -> Callable[..., list]:
    """A pruned body as a function of arrays, which adds the sources of its results to `reached` when it is traced."""

    def function(*arrays: Any) -> list:
        results = _pruned(body, list(map(Value, arrays, sources)), name)
        reached[:] = [before | x.source for before, x in zip(reached, results, strict=True)]
        return [x.array for x in results]

    return function


def _cond(eqn: JaxprEqn, arrays: list, sources: list[_Source], name: str) -> tuple[list, list[_Source]]:
    cond, reached = bodies.Cond(eqn.params, len(arrays)), [_Source.NONE] * len(eqn.outvars)
    branches = [jax.make_jaxpr(_as_function(body, sources[1:], name, reached))(*body.in_avals) for body in cond.bodies]
    return programs.bound(bodies.with_bodies(eqn, branches), arrays), reached


def _scan(eqn: JaxprEqn, arrays: list, sources: list[_Source], name: str) -> tuple[list, list[_Source]]:
    loop, traces = bodies.Scan(eqn.params, len(arrays)), []
    constants, carry, sequences = loop.parts(sources)

    def step(carry: list[_Source]) -> list[_Source]:
        reached = [_Source.NONE] * len(eqn.outvars)
        function = _as_function(loop.body, [*constants, *carry, *sequences], name, reached)
        traces.append(jax.make_jaxpr(function)(*loop.body.in_avals))
        return reached

    carry, reached = passes.fixed_point(step, carry, operator.or_)
    return programs.bound(bodies.with_bodies(eqn, traces[-1:]), arrays), [*carry, *reached[len(carry) :]]


def _shard_map(eqn: JaxprEqn, arrays: list, sources: list[_Source], name: str) -> tuple[list, list[_Source]]:
    mapped, reached = bodies.ShardMap(eqn.params, len(arrays)), [_Source.NONE] * len(eqn.outvars)
    return mapped.around(_as_function(mapped.body, sources, name, reached))(*arrays), reached


_CONTROL_FLOW: dict[type, Callable] = {bodies.Cond: _cond, bodies.Scan: _scan, bodies.ShardMap: _shard_map}
