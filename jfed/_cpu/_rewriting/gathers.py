"""Rules for a gather along one axis, as in a resize, and for its gradient.

Indices that depend on no input are computed when the program is rewritten. If they repeat each row, the gather becomes
a broadcast, and the scatter of its gradient a sum. Others take the kernel in `jfed/_cpu/_kernels/take.h`.
"""

import functools
import math
from collections.abc import Callable, Mapping
from typing import Any

import jax
import numpy as np
from jax.extend.core import Jaxpr, JaxprEqn, Literal, jaxpr_as_fun

from jfed._cpu._rewriting import elementwise, jobs, maps
from jfed._cpu._rewriting.lazy import Lazy, of_view, operation
from jfed._cpu._rewriting.schedule import Schedule, broadcast, order_of
from jfed._cpu._rewriting.views import View, merged
from jfed._jax import bodies, programs

PRIMITIVES = ("gather", "scatter-add")

_MOST_NUMBERS = 2**16  # of the indices, and of each array that they are computed from
_MOST_OPERATIONS = 50
_FEWEST_NUMBERS = 2**12  # that are worth a kernel
_CLIPPING = (jax.lax.GatherScatterMode.CLIP, jax.lax.GatherScatterMode.PROMISE_IN_BOUNDS)


def rule_for(eqn: Any, writers: Mapping[Any, JaxprEqn], like: Jaxpr) -> Callable[..., Lazy] | None:
    """The rule for one of `PRIMITIVES`, or None if it is of another kind.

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
    if tuple(whole) != others or any(short[i] != long[i] for i in others):
        return None
    indices = _constant(eqn.invars[1], writers, like)
    if times and indices is not None and np.array_equal(indices, np.arange(short[axis]).repeat(times)[:, None]):
        return functools.partial(_repeated if is_gather else _added_in_runs, axis=axis, times=times)
    places = eqn.invars[1].aval
    is_list = places.dtype == np.int32 and places.shape == (long[axis], 1) and not isinstance(eqn.invars[1], Literal)
    is_slow = math.prod(long[:axis]) > 1 and math.prod(long) >= _FEWEST_NUMBERS  # XLA is fast for whole rows
    if not is_list or not is_slow or eqn.params["mode"] not in _CLIPPING or min(long[axis], short[axis]) < 2:
        return None
    clips = eqn.params["mode"] == _CLIPPING[0]  # a gather clips in either mode
    return functools.partial(_taken, axis=axis) if is_gather else functools.partial(_added_at, axis=axis, clips=clips)


def _taken(schedule: Schedule, x: Lazy, places: Lazy, *, axis: int) -> Lazy:
    source, where = schedule.stored(x), schedule.stored(places)
    shape = (*x.shape[:axis], places.shape[0], *x.shape[axis + 1 :])
    return of_view(schedule.by_jobs(shape, order_of(x), lambda taken: [_job(source, taken, where, axis, adds=False)]))


def _added_at(schedule: Schedule, x: Lazy, places: Lazy, rows: Lazy, *, axis: int, clips: bool) -> Lazy:
    taken, where, order = schedule.stored(rows), schedule.stored(places), order_of(rows)

    def jobs_for(sums: View) -> list[jobs.Job]:
        return [
            maps.job([maps.Output(x.expression, sums)], order),
            _job(sums, taken, where, axis, adds=True, clips=clips),
        ]

    return of_view(schedule.by_jobs(x.shape, order, jobs_for))


def _job(source: View, taken: View, places: View, axis: int, *, adds: bool, clips: bool = True) -> jobs.Job:
    axes = {i: (taken.shape[i], source.strides[i], 0, taken.strides[i]) for i in taken.order}
    along = axes.pop(axis)
    before, after = (
        merged(one for one in axes.values() if (abs(one[3]) > abs(along[3])) == side) for side in (True, False)
    )
    groups = [along], after[-1:], before + after[:-1]
    sizes = [number for group in groups for number in jobs.axes(group)]
    return jobs.Job("take", [source, taken, places, adds, clips, source.shape[axis] - 1, *sizes])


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
        if eqn is None or eqn.effects or bodies.inner(eqn) or len(eqns) + depth > _MOST_OPERATIONS:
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
        return np.asarray(jax.jit(jaxpr_as_fun(programs.built([], list(eqns.values()), [v], like, {})))()[0])
