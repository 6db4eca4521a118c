"""Tells `shard_map` that an all-reduce has the same result on all devices, which it cannot infer from permutes."""

import functools
from collections.abc import Callable
from typing import Any

import jax
import jax.numpy as jnp
from jax import lax
from jax.extend.core import Primitive
from jax.interpreters import ad, batching, mlir

from jfed import _axis
from jfed.collectives._call import Axis
from jfed.collectives.direct import dedicated_servers_all_reduce
from jfed.core import Tree


def replicated(all_reduce: Callable[..., Tree]) -> Callable[..., Tree]:
    """Gives an all-reduce the result type and the derivative of `lax.psum`, so that `out_specs=P()` accepts its sum.

    Nothing more is sent. The all-reduce must give all devices the same bits, as those of jfed do, also compressed.

    >>> from jfed import collectives, mesh
    >>> ring = replicated(collectives.ring_all_reduce)
    >>> specs = {"in_specs": jax.P("data"), "out_specs": jax.P()}
    >>> print(jax.shard_map(lambda x: ring(x, "data"), mesh=mesh.make(1, ["data"]), **specs)(jnp.ones(1)))
    [1.]
    """
    if getattr(all_reduce, "func", all_reduce) is dedicated_servers_all_reduce:
        raise ValueError(
            "replicated(dedicated_servers_all_reduce): its servers receive zeros; take sharded_servers_all_reduce."
        )

    @functools.wraps(all_reduce)
    def summed(x: Tree, axis_name: Axis, **options: Any) -> Tree:
        total = all_reduce(x, axis_name, **options)
        return _as_invariant(total, axis_name) if _axis.on_devices(axis_name) else total

    return summed


@functools.partial(jax.jit, static_argnums=1)
def _as_invariant(tree: Tree, axis_name: Axis) -> Tree:
    return jax.tree.map(functools.partial(_cast, axis_name=axis_name), tree)


def _cast(x: jax.Array, axis_name: Axis) -> jax.Array:
    (of_psum,) = jax.make_jaxpr(lambda x: lax.psum(x, axis_name))(x).out_avals
    return x if of_psum == jax.typeof(x) else _invariant.bind(x, axis_name=axis_name, result=of_psum)


def _transpose(cotangent: Any, _: Any, *, axis_name: Axis, result: Any) -> list[jax.Array]:
    """One device gets the cotangent, and the transposed all-reduce passes it to all."""
    whole = _axis.vary(ad.instantiate_zeros(cotangent), axis_name)
    return [jnp.where(lax.axis_index(axis_name) == 0, whole, 0)]


_invariant = Primitive("jfed_invariant")
_invariant.def_abstract_eval(lambda x, *, axis_name, result: result)
mlir.register_lowering(_invariant, lambda context, x, **_: [x])
ad.deflinear2(_invariant, _transpose)
batching.primitive_batchers[_invariant] = lambda xs, axes, *, axis_name, result: (_cast(xs[0], axis_name), axes[0])
