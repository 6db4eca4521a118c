"""Prepares a program for its derivative: the same values, by operations whose derivatives are those of these values.

A `stop_gradient` or a `custom_vjp` that has served a gradient within the program has done its work, and would make the
program's derivative another than its finite difference. A square root gets the derivative 0 at 0, in place of an
infinity that becomes NaN wherever a norm or Adam's second moment is 0.
"""

import contextlib
from typing import Any

import jax
import jax.numpy as jnp
from jax import lax
from jax.extend import source_info_util
from jax.extend.core import ClosedJaxpr, JaxprEqn, Primitive
from jax.interpreters import ad, batching, mlir

from jfed._base import _tracing
from jfed._jax import axes, bodies, compatibility, operations, passes
from jfed._reverse import extremes

ENTERED = (*passes.TRANSPARENT, bodies.ShardMap)
"""The operations whose derivatives are those of their bodies."""


def for_optimizers() -> contextlib.AbstractContextManager:
    """Declares that the `stop_gradient`s and `custom_vjp`s in a block have served, even if no gradient has met them."""
    return source_info_util.transform_name_stack("jvp")


def constant_for_optimizers(arrays: Any) -> Any:
    """A `stop_gradient` that a derivative through training passes."""
    with for_optimizers():
        return lax.stop_gradient(arrays)


def read_statistics(arrays: Any) -> Any:
    """Running statistics as a model reads them: a gradient for an optimizer stops there, and a derivative does not."""
    return constant_for_optimizers(arrays) if _tracing.now().is_in_step else arrays


def mended(program: ClosedJaxpr) -> ClosedJaxpr:
    """The program that is differentiated in place of another; the same object if nothing changes."""
    known: dict[tuple[int, bool], ClosedJaxpr] = {}  # so that layers which share a program still do

    def within(body: ClosedJaxpr, has_served: bool) -> ClosedJaxpr:
        key = id(body.jaxpr), has_served
        if key not in known or body.consts:
            eqns = [operation(eqn, has_served or compatibility.was_differentiated(eqn)) for eqn in body.jaxpr.eqns]
            is_same = all(new is old for new, old in zip(eqns, body.jaxpr.eqns, strict=True))
            known[key] = body if is_same else ClosedJaxpr(body.jaxpr.replace(eqns=eqns), body.consts)
        return known[key]

    def operation(eqn: JaxprEqn, has_served: bool) -> JaxprEqn:
        holder = bodies.of(eqn)
        if eqn.primitive is lax.sqrt_p:
            return eqn.replace(primitive=_root)
        if extremes.is_extreme(eqn):
            return extremes.with_derivative(eqn)
        if has_served and eqn.primitive.name == "stop_gradient":
            return eqn.replace(primitive=lax.copy_p)
        if has_served and isinstance(holder, bodies.CustomVjp):
            return bodies.as_plain_call(eqn, within(holder.body, has_served))
        if not isinstance(holder, ENTERED):
            return eqn
        new = [within(body, has_served) for body in holder.bodies]
        is_same = all(a.jaxpr is b.jaxpr for a, b in zip(new, holder.bodies, strict=True))
        return eqn if is_same else bodies.with_bodies(eqn, new)

    return within(program, has_served=False)


def _plain_root(x: jax.Array, **parameters: Any) -> jax.Array:
    return lax.sqrt_p.bind(x, **parameters)


def _root_jvp(tangent: jax.Array, root: jax.Array, x: jax.Array, **_: Any) -> jax.Array:
    return tangent * jnp.where(x == 0, 0, 0.5 / jnp.where(x == 0, 1, root))


_root = Primitive("jfed_root")
_root.def_impl(_plain_root)
_root.def_abstract_eval(lambda x, **_: x)
operations.declare(_root, operations.Row(operations.Kind.ELEMENTWISE, axes.elementwise, _plain_root))
mlir.register_lowering(_root, mlir.lower_fun(_plain_root, multiple_results=False))
ad.defjvp2(_root, _root_jvp)
batching.defvectorized(_root)
