"""Rules for a gather that repeats each row, as `jax.image.resize` does by the nearest neighbour, and for its gradient.

The indices depend on no input, so they are computed when the program is rewritten. The gather becomes a broadcast, and
the scatter of its gradient a sum.
"""

import functools
from collections.abc import Callable, Mapping
from typing import Any

import jax
import numpy as np
from jax.extend.core import Jaxpr, JaxprEqn, Literal, jaxpr_as_fun

from jfed._cpu._rewriting import elementwise, flat
from jfed._cpu._rewriting.lazy import Lazy, operation
from jfed._cpu._rewriting.schedule import Schedule, broadcast
from jfed._programs import _jaxpr

PRIMITIVES = ("gather", "scatter-add")

_MOST_NUMBERS = 2**16  # of the indices, and of each array that they are computed from
_MOST_OPERATIONS = 50


def rule_for(eqn: Any, writers: Mapping[Any, JaxprEqn], like: Jaxpr) -> Callable[..., Lazy] | None:
    """The rule for one of `PRIMITIVES`, or None if it does not repeat rows.

    Args:
      eqn: the operation.
      writers: the operations of its program, by their results.
      like: the program that this one stems from.

    Returns:
      A function of the schedule and the operands.
    """
    is_gather = eqn.primitive.name == "gather"
    short, long = eqn.invars[0].aval.shape, (eqn.outvars[0] if is_gather else eqn.invars[2]).aval.shape
    whole, collapsed, indexed, *batched = eqn.params["dimension_numbers"]
    if len(indexed) != 1 or tuple(collapsed) != tuple(indexed) or any(batched) or len(short) != len(long):
        return None
    (axis,) = indexed
    others = tuple(i for i in range(len(short)) if i != axis)
    times = long[axis] // short[axis]
    if tuple(whole) != others or any(short[i] != long[i] for i in others) or not times:
        return None
    indices = _constant(eqn.invars[1], writers, like)
    if indices is None or not np.array_equal(indices, np.arange(short[axis]).repeat(times)[:, None]):
        return None
    return functools.partial(_repeated if is_gather else _added_in_runs, axis=axis, times=times)


def _repeated(schedule: Schedule, x: Lazy, indices: Lazy, *, axis: int, times: int) -> Lazy:
    before, size, after = x.shape[:axis], x.shape[axis], x.shape[axis + 1 :]
    places = [i + (i > axis) for i in range(len(x.shape))]
    copies = broadcast(x, (*before, size, times, *after), places)
    return elementwise.reshaped(schedule, copies, (*before, size * times, *after))


def _added_in_runs(schedule: Schedule, x: Lazy, indices: Lazy, updates: Lazy, *, axis: int, times: int) -> Lazy:
    runs = elementwise.reshaped(schedule, updates, (*x.shape[: axis + 1], times, *x.shape[axis + 1 :]))
    sums = elementwise.reduced(schedule, runs, role="sum", axes=[axis + 1])
    return x._replace(expression=operation("add", x.expression, sums.expression))


def _constant(v: Any, writers: Mapping[Any, JaxprEqn], like: Jaxpr) -> np.ndarray | None:
    """The value of a variable, if it depends on no input and is cheap to compute."""
    eqns: dict[int, JaxprEqn] = {}

    def collect(v: Any, depth: int) -> bool:
        if isinstance(v, Literal):
            return True
        eqn = writers.get(v)
        if eqn is None or eqn.effects or _jaxpr.inner(eqn) or len(eqns) + depth > _MOST_OPERATIONS:
            return False
        if v.aval.size > _MOST_NUMBERS or v.aval.sharding.mesh.axis_names:
            return False
        if id(eqn) not in eqns and not all(collect(operand, depth + 1) for operand in eqn.invars):
            return False
        eqns[id(eqn)] = eqn
        return True

    if not collect(v, 0):
        return None
    with jax.core.eval_context():
        return np.asarray(jax.jit(jaxpr_as_fun(flat.program_of([], list(eqns.values()), [v], like, {})))()[0])
