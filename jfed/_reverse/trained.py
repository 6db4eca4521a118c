"""Lets a model have its true derivative at parameters that training has just returned.

The gradient of a model with batch normalisation is no derivative: at its running statistics it is their update, or 0.
An optimizer needs that, but a loss after training would pass it back through the rounds. A model cannot see which of
the two it is asked for, so training notes the tracers that it returns, and a round also the transformations around it,
whose tracers may come from it through a user's loop. A gradient for an optimizer makes new ones.
"""

import functools
import weakref
from collections.abc import Callable
from typing import Any, cast

import jax

from jfed import _marks
from jfed._jax import compatibility
from jfed._reverse.call import calling
from jfed.core import Tree

_results: weakref.WeakValueDictionary[int, jax.core.Tracer] = weakref.WeakValueDictionary()
_around_rounds: weakref.WeakSet[Any] = weakref.WeakSet()


def note_round() -> None:
    """Notes the transformations under which a round is called now."""
    _around_rounds.update(compatibility.traces_around())


def as_trained(results: Tree) -> Tree:
    """Notes the results of training, and returns them."""
    _results.update({id(x): x for x in jax.tree.leaves(results) if isinstance(x, jax.core.Tracer)})
    return results


def exact_after_training[Function: Callable[..., Any]](function: Function) -> Function:
    """The same part of a model, which goes through `call` if an argument holds a result of training."""

    @functools.wraps(function)
    def exact_fn(*args: Any, **kwargs: Any) -> Tree:
        if _holds_result((args, kwargs)):
            return calling(function)(*args, **kwargs)
        return function(*args, **kwargs)

    return cast(Function, _marks.in_place_of(function, exact_fn))


def _holds_result(arguments: Tree) -> bool:
    """Not if a later gradient, which is for an optimizer, has made new running statistics beside trained weights."""
    from jfed.statistics import is_running

    if not (_results or _around_rounds):
        return False
    traces = {compatibility.trace_of(x) for x in jax.tree.leaves(arguments) if id(x) in _results}
    running = jax.tree.leaves(list(filter(is_running, jax.tree.leaves(arguments, is_leaf=is_running))))
    of_running = {compatibility.trace_of(x) for x in running if isinstance(x, jax.core.Tracer)}
    return bool(traces or of_running) and all(trace in traces or trace in _around_rounds for trace in of_running)
