"""Infers along which axes each variable of a jaxpr is replicated, and over which axes it has been summed.

This is an abstract interpretation. An `axis_index` differs between devices, and so does an input that `shard_map`
splits; a sum, maximum or gather over an axis is equal along it. Any other result differs along an axis if an operand
does, or the predicate of the branch or loop that it comes from. Loops are iterated to a fixed point.
"""

import math
import pathlib
from collections.abc import Callable, Iterable, Sequence
from typing import NamedTuple

import numpy as np
from jax.extend.core import Jaxpr, JaxprEqn

from jfed._jax import bodies, operations, passes
from jfed._jax.operations import Kind
from jfed._jax.programs import evaluate
from jfed.analysis import _jaxpr

_ADDITIONS = {"add", "add_any", "sub"}
_LINEAR = {"neg", "optimization_barrier", "pcast", "pvary", "reduce_precision", "reduce_sum", "select_n"}
"""With views and moves, the primitives through which the gradient of a sum stays one, until it is summed itself."""

_KINDS = ("all_reduce", "reduce_scatter", "all_gather")
_COLLECTIVES = str(pathlib.Path(__file__).parents[1] / "collectives" / "_call.py")
"""The file in which jfed's collectives become programs, which tells them from a user's functions of the same names."""


class Value(NamedTuple):
    """Replication and earlier sums of a variable, as sets of axes."""

    differs: frozenset[str] = frozenset()  # may differ between devices
    summed: frozenset[str] = frozenset()  # was summed or gathered, and is equal on all devices since
    derived: frozenset[str] = frozenset()  # part of `summed`: JAX did so when it differentiated
    of_sum: frozenset[str] = frozenset()  # is the gradient of a sum over devices, so n times a device's part of it
    zero: bool = False  # whether it is zeros, such as the start of a sum of gradients


class Context(NamedTuple):
    """The mesh, call, derivative and conditions that an equation belongs to."""

    visit: Callable | None  # see `interpret`; None until the loops around the equation reach a fixed point
    sizes: dict[str, int]  # of the axes of its mesh
    call: str = ""  # line that calls the jfed collective which contains the equation; empty outside of them
    backward: bool = False  # whether the equation belongs to the backward pass of a derivative
    conditions: tuple = ()  # ("while" or "cond", axes along which its predicate may differ) of those around it

    def line(self, eqn: JaxprEqn) -> str:
        """Returns the line of the user's code that an equation comes from."""
        return self.call or _jaxpr.source(eqn)

    def devices_along(self, axes: Iterable[str]) -> int:
        """Returns the number of devices along several axes together."""
        return math.prod(self.sizes.get(axis, 1) for axis in axes)

    def under(self, kind: str, predicate: Value) -> "Context":
        """Returns the context of the bodies of a while loop or cond."""
        return self._replace(conditions=((kind, predicate.differs), *self.conditions))


def interpret(jaxpr: Jaxpr, visit: Callable[[JaxprEqn, Jaxpr, list[Value], Context], None]) -> None:
    """Calls `visit` once on each equation, those of bodies too, with its program, its operands and its context."""
    _program(jaxpr, [Value()] * len(jaxpr.invars), Context(visit, {}))


def called_collective(eqn: JaxprEqn) -> tuple[str, tuple[str, ...]]:
    """Returns the kind (one of `_KINDS`) and the axes of a call of one of jfed's collectives, else "" and ()."""
    call = bodies.of(eqn)
    if not isinstance(call, bodies.Call):
        return "", ()
    body = call.body.jaxpr
    kind = next((kind for kind in _KINDS if call.name.endswith(f"_{kind}")), "")
    source = str(getattr(body.debug_info, "func_src_info", ""))
    if not kind or _COLLECTIVES not in source:
        return "", ()
    axes = next((_jaxpr.axes(one) for one in bodies.equations(body) if _jaxpr.is_collective(one)), ())
    return (kind, axes) if axes else ("", ())


def _program(jaxpr: Jaxpr, values: Sequence[Value], context: Context) -> list[Value]:
    """Returns the values of a program's results."""

    def rule(eqn: JaxprEqn, ins: list[Value]) -> list[Value]:
        here = _at(eqn, context)
        outs = _equation(eqn, jaxpr, ins, here)
        if context.visit is not None:
            context.visit(eqn, jaxpr, ins, here)
        return outs

    constants = [Value()] * len(jaxpr.constvars)
    return evaluate(jaxpr, [*constants, *values], rule, lambda atom: Value(zero=not np.any(np.asarray(atom.val))))


def _at(eqn: JaxprEqn, context: Context) -> Context:
    """Returns the context of an equation itself."""
    names = str(eqn.source_info.name_stack)
    if "rematted_computation" in names:  # the forward pass, computed again
        return context._replace(backward=False)
    return context._replace(backward=context.backward or "transpose(" in names)


def _equation(eqn: JaxprEqn, jaxpr: Jaxpr, ins: list[Value], context: Context) -> list[Value]:
    """Returns the values of an equation's results."""
    match holder := bodies.of(eqn):
        case bodies.Scan():
            return _scan(holder, ins, context)
        case bodies.While():
            return _while(holder, ins, context)
        case bodies.Cond():
            return _cond(holder, ins, context)
        case bodies.ShardMap():
            cut = [_differing(value, _named_in(spec)) for value, spec in zip(ins, holder.operand_specs, strict=True)]
            _program(holder.body.jaxpr, cut, context._replace(sizes=dict(holder.mesh.shape)))
            return [Value()] * len(eqn.outvars)
    if _jaxpr.axes(eqn):
        each = ins if len(ins) == len(eqn.outvars) else [_any_of(ins)] * len(eqn.outvars)
        return [_collective(eqn, value, context) for value in each]
    if (body := _jaxpr.called(eqn)) is not None:
        return _called(eqn, body, ins, context)
    if context.visit is not None:  # of other bodies, as in a linear solve, the operands are not known
        for opaque in bodies.inner(eqn):
            for one in bodies.equations(opaque):
                context.visit(one, opaque, [], context)
    return [_computed(eqn, jaxpr, ins, context)] * len(eqn.outvars)


def _collective(eqn: JaxprEqn, given: Value, context: Context) -> Value:
    """Returns the result of a primitive that takes the name of an axis."""
    kind, axes = _jaxpr.name(eqn), frozenset(_jaxpr.axes(eqn))
    if kind in _jaxpr.NO_MESSAGES - {"axis_index"}:
        return given
    if kind in _jaxpr.REDUCES | _jaxpr.GATHERS and not eqn.params.get("axis_index_groups"):
        if kind in _jaxpr.REDUCES - _jaxpr.SUMS:
            return given._replace(differs=given.differs - axes)
        return _summed(given, axes, context) if kind in _jaxpr.SUMS else _same(given, axes)
    if kind in _jaxpr.SENDS and not given.differs & axes:
        all_receive = {receiver for _, receiver in eqn.params["perm"]} >= set(range(context.devices_along(axes)))
        return given if all_receive else _differing(given, axes)
    return _differing(given, axes)


def _called(eqn: JaxprEqn, body: Jaxpr, ins: list[Value], context: Context) -> list[Value]:
    """Returns the results of a call."""
    (kind, axes), name = called_collective(eqn), eqn.params.get("name")
    # The body of a collective is traced once, so the lines in it are those of the first call.
    outs = _program(body, ins, context._replace(call=context.line(eqn)) if kind else context)
    if kind == "all_reduce" and context.backward:  # its last operand is the cotangent
        of_sum = _summed(ins[-1], frozenset(axes), context).of_sum
        return [_same(value, frozenset(axes))._replace(of_sum=of_sum) for value in outs]
    if kind in ("all_reduce", "all_gather") and not context.backward and name != "dedicated_servers_all_reduce":
        return [_same(value, frozenset(axes)) for value in outs]  # servers that hold no data get zeros
    return outs


def _summed(given: Value, axes: frozenset[str], context: Context) -> Value:
    """Returns the sum over axes.

    A sum in a backward pass adds up cotangents. They are equal on all devices if the loss is itself a sum over devices;
    otherwise JAX sums the gradient of replicated parameters.
    """
    if not context.backward:
        return _same(given, axes)
    of_sum = given.of_sum | (frozenset() if given.zero else axes - given.differs)
    return _same(given, axes)._replace(derived=given.derived | (axes - of_sum), of_sum=of_sum)


def _computed(eqn: JaxprEqn, jaxpr: Jaxpr, ins: list[Value], context: Context) -> Value:
    """Returns the result of an operation without communication."""
    made, kind = _made_of(ins), eqn.primitive.name
    if context.backward or not made.of_sum:
        return made
    of_sums = [value for value in ins if value.of_sum]
    n = context.devices_along(made.of_sum)
    if kind in _ADDITIONS:
        return made._replace(of_sum=_any_of(ins).of_sum)
    if kind in ("mul", "div") or operations.kind(eqn) & Kind.PRODUCT:
        divided = any(_jaxpr.divides(eqn, atom, n, jaxpr) for atom in eqn.invars)
        return made if len(of_sums) == 1 and not divided else made._replace(of_sum=frozenset())
    is_linear = kind in _LINEAR or operations.kind(eqn) & (Kind.VIEW | Kind.MOVE)
    return made if is_linear else made._replace(of_sum=frozenset())


def _cond(cond: bodies.Cond, ins: list[Value], context: Context) -> list[Value]:
    which, *operands = ins
    branches = [_program(branch.jaxpr, operands, context.under("cond", which)) for branch in cond.bodies]
    return [_differing(_any_of(values), which.differs) for values in zip(*branches, strict=True)]


def _scan(loop: bodies.Scan, ins: list[Value], context: Context) -> list[Value]:
    body, (before, carry, rows) = loop.body.jaxpr, loop.parts(ins)
    unvisited = context._replace(visit=None)
    carry, _ = passes.fixed_point(lambda carry: _program(body, [*before, *carry, *rows], unvisited), carry, _either)
    outs = _program(body, [*before, *carry, *rows], context)
    return outs if loop.length else [*carry, *outs[len(carry) :]]


def _while(loop: bodies.While, ins: list[Value], context: Context) -> list[Value]:
    test, body = loop.test.jaxpr, loop.body.jaxpr
    test_consts, consts, carry = loop.parts(ins)
    unvisited = context._replace(visit=None)

    def predicate(carry: Sequence[Value], context: Context = unvisited) -> Value:
        return _program(test, [*test_consts, *carry], context)[0]

    def once(carry: Sequence[Value], context: Context = unvisited) -> list[Value]:
        disagreed = predicate(carry, context).differs
        return [_differing(value, disagreed) for value in _program(body, [*consts, *carry], context)]

    carry, _ = passes.fixed_point(once, carry, _either)
    once(carry, context.under("while", predicate(carry)))
    return carry


def _either(first: Value, second: Value) -> Value:
    return _any_of([first, second])


def _named_in(spec: Sequence) -> frozenset[str]:
    """Returns the axes along which a partition specification splits an input."""
    parts = (part if isinstance(part, tuple) else (part,) for part in spec)
    return frozenset(name for part in parts for name in part if isinstance(name, str))


def _made_of(values: Sequence[Value]) -> Value:
    """Returns the result of an operation on values."""
    differs, summed, derived, of_sum = (
        frozenset().union(*(getattr(value, name) for value in values)) for name in Value._fields[:4]
    )
    zero = bool(values) and all(value.zero for value in values)
    return Value(differs, summed - differs, derived - differs, of_sum, zero)


def _any_of(values: Sequence[Value]) -> Value:
    """Returns the properties of a variable that may be any one of several values."""
    of_sums = [value.of_sum for value in values if not value.zero]
    return _made_of(values)._replace(of_sum=frozenset.intersection(*of_sums) if of_sums else frozenset())


def _same(value: Value, axes: frozenset[str]) -> Value:
    """Returns a value after a sum or gather has made it equal along axes."""
    return Value(value.differs - axes, value.summed | axes, value.derived - axes, value.of_sum - axes, value.zero)


def _differing(value: Value, axes: frozenset[str]) -> Value:
    """Returns a value that may in addition differ along axes."""
    return Value(value.differs | axes, value.summed - axes, value.derived - axes, value.of_sum - axes, value.zero)
