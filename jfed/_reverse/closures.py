"""Refuses a forward derivative that JAX has cut before jfed sees it."""

from collections.abc import Callable, Mapping
from typing import Any

import jax
from jax.interpreters import ad

from jfed._jax import bodies, compatibility
from jfed._user_code import _variables


def check_tangents(loss: Callable, function: Callable, *args: Any) -> None:
    """Refuses a loss that may give `stop_gradient` a tracer of `jax.jvp` from its closure; `function` calls the loss.

    `stop_gradient` takes the tangent off such a tracer in Python, so no operation is left for `mending` to pass.
    """
    if not any(isinstance(trace, ad.JVPTrace) for trace in compatibility.traces_around()) or not _has_tangents(loss):
        return
    jaxpr = jax.make_jaxpr(function)(*args).jaxpr
    eqns = bodies.equations(jaxpr)
    computed = {id(v) for v in (*jaxpr.invars, *(v for eqn in eqns for v in eqn.outvars))}
    if any(eqn.primitive.name == "stop_gradient" and id(eqn.invars[0]) not in computed for eqn in eqns):
        raise ValueError(
            "jax.jvp: the loss closes over a differentiated array and calls stop_gradient, which would drop that "
            "array's tangent from training. Put jax.jit inside the derivative, as in jax.jvp(jax.jit(f), ...)."
        )


def _has_tangents(loss: Callable) -> bool:
    held: list[Any] = []
    for value, read in _variables.reached([loss]):
        held += [x for _, x in read]
        held += value.values() if isinstance(value, Mapping) else value if isinstance(value, list | tuple) else []
    return any(isinstance(x, ad.JVPTracer) for x in held)
