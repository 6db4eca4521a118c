"""Lets a model have its true derivative at parameters that training has just returned.

The gradient of a model with batch normalisation is no derivative: at its running statistics it is their update, or 0.
An optimizer needs that, but a loss after training would pass it back through the rounds. A model cannot see which of
the two it is asked for, so training notes the tracers that it returns, and a round also the transformations around it,
whose tracers may come from it through a user's loop. A gradient for an optimizer makes new ones.

A model within a later `jit`, `checkpoint`, loop or branch sees other tracers, and JAX may have kept its program from
any earlier call. So that program stays the one for optimizers, and the noted transformation puts it into a `call`.
"""

import functools
import weakref
from collections.abc import Callable, Sequence
from typing import Any, cast

import jax
from jax.extend.core import Primitive

from jfed._base import _marks
from jfed._base._running import is_running
from jfed._jax import bodies, compatibility
from jfed._reverse import mending
from jfed._reverse.call import bound, calling
from jfed.core import Tree

_results: weakref.WeakValueDictionary[int, jax.core.Tracer] = weakref.WeakValueDictionary()
_around_rounds: weakref.WeakSet[Any] = weakref.WeakSet()


def note_round(arguments: Tree) -> None:
    """Notes the transformations under which a round is called now."""
    traces = compatibility.traces_around()
    _around_rounds.update(traces)
    for trace in traces if traces and _statistics(arguments) else ():
        compatibility.intercept(trace, _exact_program)


def as_trained(results: Tree) -> Tree:
    """Notes the results of training, and returns them."""
    tracers = _tracers(results)
    _results.update({id(x): x for x in tracers})
    for x in _tracers(_statistics(results)) if tracers else ():
        compatibility.intercept(compatibility.trace_of(x), _exact_program)
    return results


def exact_after_training[Function: Callable[..., Any]](function: Function) -> Function:
    """The same part of a model, which goes through `call` if an argument holds a result of training."""

    @functools.wraps(function)
    def exact_fn(*args: Any, **kwargs: Any) -> Tree:
        if _holds_result((args, kwargs)):
            return calling(function)(*args, **kwargs)
        return function(*args, **kwargs)

    return cast(Function, _marks.in_place_of(function, exact_fn))


def _exact_program(trace: Any, primitive: Primitive, operands: Sequence, parameters: dict) -> list | None:
    """The results of an operation after training whose programs stop a derivative; None for any other operation."""
    holder = bodies.of_primitive(primitive, parameters, len(operands))
    if not isinstance(holder, mending.ENTERED) or primitive.name == bodies.REVERSIBLE:
        return None
    is_after_training = trace in _around_rounds or any(id(x) in _results for x in operands)
    if not (is_after_training and any(map(mending.stops_derivative, holder.bodies))):
        return None
    return bound(jax.make_jaxpr(lambda: primitive.bind(*operands, **parameters))())


def _holds_result(arguments: Tree) -> bool:
    """Not if a later gradient, which is for an optimizer, has made new running statistics beside trained weights."""
    if not (_results or _around_rounds):
        return False
    traces = {compatibility.trace_of(x) for x in _tracers(arguments) if id(x) in _results}
    of_running = set(map(compatibility.trace_of, _tracers(_statistics(arguments))))
    return bool(traces or of_running) and all(trace in traces or trace in _around_rounds for trace in of_running)


def _tracers(tree: Tree) -> list[jax.core.Tracer]:
    """Those of a tree, whichever `vmap` maps them."""
    return [x for x in map(compatibility.unbatched, jax.tree.leaves(tree)) if isinstance(x, jax.core.Tracer)]


def _statistics(tree: Tree) -> list[Tree]:
    return list(filter(is_running, jax.tree.leaves(tree, is_leaf=is_running)))
