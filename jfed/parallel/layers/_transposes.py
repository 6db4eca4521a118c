"""Gives a collective between whole and split values the derivative that is right wherever the gradient is taken.

A *whole* value is equal on all devices of an axis. Its cotangent means one of two things:

    inside a map, or with `check_vma=True`    each device holds all of the cotangent
    around a map without types                each device holds a term of it, and JAX adds them up at the boundary

The conjugate collective is the transpose in the first case, and JAX's own transpose in the second. Which case holds is
known only when a tangent is transposed, so tangents pass through a primitive that decides then. Under `vmap` the
primitive becomes plain arithmetic, which is all that a gradient around the `vmap` sees.
"""

import functools
from collections.abc import Callable
from typing import Any, NamedTuple

import jax
import jax.numpy as jnp
from jax.extend.core import ClosedJaxpr, JaxprEqn, Primitive
from jax.interpreters import ad, batching, mlir

from jfed._base import _axis, _tracing
from jfed._jax import bodies, compatibility, dataflow, programs
from jfed.core import Tree


class Pair(NamedTuple):
    """Two linear functions `(x, axis_name, *axes)` that are each other's transpose inside a map."""

    split: Callable  # of a whole value, to one that differs between devices
    join: Callable  # of a value that differs between devices, to a whole one


class _Call(NamedTuple):
    """One function of a pair, with its arguments other than the array."""

    pair: Pair
    joins: bool
    axis_name: Any
    axes: tuple[int, ...]
    sizes: tuple[tuple[Any, int], ...]  # of the named axes, which a `vmap` has forgotten in a derivative around it

    def plain(self, x: Tree) -> Tree:
        """The result, with the derivative of JAX's own operations."""
        return (self.pair.join if self.joins else self.pair.split)(x, self.axis_name, *self.axes)


def split(pair: Pair, x: Tree, axis_name: Any, *axes: int) -> Tree:
    """`pair.split`, whose gradient is joined. A value whose type says that it is not whole keeps its own gradient."""
    call = _Call(pair, False, axis_name, axes, _sizes(axis_name))
    if _axis.has_types(axis_name) and any(_axis.varies(leaf, axis_name) for leaf in jax.tree.leaves(x)):
        return call.plain(x)
    return _applied(call, x)


def joined(pair: Pair, x: Tree, axis_name: Any, *axes: int) -> Tree:
    """`pair.join`, whose gradient is split."""
    return _applied(_Call(pair, True, axis_name, axes, _sizes(axis_name)), _axis.as_varying(x, axis_name))


def needs_its_rule(eqn: JaxprEqn) -> bool:
    """Whether an operation is such a collective in a map without types, where its body has another transpose."""
    call = bodies.of(eqn)
    if not isinstance(call, bodies.CustomJvp) or call.name != _applied.fun.__name__ or compatibility.checks_types():
        return False
    return all(jnp.issubdtype(aval.dtype, jnp.inexact) for aval in call.body.in_avals)


def as_primitives(eqn: JaxprEqn) -> ClosedJaxpr:
    """The program of such a collective by the primitive of its tangents, which is the same linear function."""

    def linear(*operands: jax.Array) -> list:
        return jax.jvp(lambda *operands: programs.bound(eqn, operands), operands, operands)[1]

    return dataflow.without_unused(jax.make_jaxpr(linear)(*(v.aval for v in eqn.invars)))


def _sizes(axis_name: Any) -> tuple[tuple[Any, int], ...]:
    return tuple((name, size) for name, size in compatibility.named_axes().items() if name in _axis.names_of(axis_name))


@functools.partial(jax.custom_jvp, nondiff_argnums=(0,))
def _applied(call: _Call, x: Tree) -> Tree:
    return call.plain(x)


@_applied.defjvp
def _with_tangent(call: _Call, primals: tuple[Tree], tangents: tuple[Tree]) -> tuple[Tree, Tree]:
    _watch_maps()

    def tangent_of(y: jax.Array, tangent: Any) -> Any:
        if not jnp.issubdtype(jnp.result_type(y), jnp.inexact):
            return jax.custom_derivatives.zero_from_primal(y)
        return _as_tangent(call, tangent)

    with compatibility.naming(dict(call.sizes)):
        result = _applied(call, *primals)
        return result, jax.tree.map(tangent_of, result, *tangents)


def _as_tangent(call: _Call, x: jax.Array) -> jax.Array:
    return _tangent.bind(x, call=call, axis_name=call.axis_name)  # by which `analysis` knows that it communicates


@functools.cache
def _watch_maps() -> None:
    compatibility.wrap_transposes_of_maps(
        lambda axes: _tracing.changed(transposed_axes=_tracing.now().transposed_axes | axes)
    )


def _transpose(cotangent: Any, x: Any, *, call: _Call, **_: Any) -> list[Any]:
    if isinstance(cotangent, ad.Zero):
        return [None]
    is_around = not _tracing.now().transposed_axes.isdisjoint(_axis.names_of(call.axis_name))
    if is_around and not _axis.has_types(call.axis_name):
        return list(jax.linear_transpose(call.plain, x.aval)(cotangent))
    return [_applied(call._replace(joins=not call.joins), cotangent)]


def _batched(
    vmap: Any, operands: list[jax.Array], dims: list[int | None], *, call: _Call, **_: Any
) -> tuple[Any, int | None]:
    (x,), (dim,) = operands, dims
    names = _axis.names_of(call.axis_name)
    if vmap.name not in names:
        if dim is None:
            return _as_tangent(call, x), None
        shifted = call._replace(axes=tuple(axis + 1 for axis in call.axes))
        return _as_tangent(shifted, jnp.moveaxis(x, dim, 0)), 0
    is_whole = call.joins or (dim is None and not call.axes)
    out_dim = None if is_whole else 0
    plain = call._replace(axis_name=vmap.name).plain
    result = jax.vmap(lambda x: plain(x), dim, out_dim, axis_name=vmap.name, axis_size=vmap.size)(x)
    others = tuple(name for name in names if name != vmap.name)
    return _as_tangent(call._replace(axis_name=others), result) if others else result, out_dim


_tangent = Primitive("jfed_conjugate")
_tangent.def_abstract_eval(lambda x, *, call, **_: jax.make_jaxpr(lambda x: call.plain(x))(x).out_avals[0])
mlir.register_lowering(_tangent, mlir.lower_fun(lambda x, *, call, **_: call.plain(x), multiple_results=False))
ad.deflinear2(_tangent, _transpose)
batching.fancy_primitive_batchers[_tangent] = _batched
