"""`lax.pmax` and `lax.pmin` with a derivative, which they need once the `stop_gradient` before them stops nothing."""

from collections.abc import Sequence
from typing import Any

import jax
import jax.numpy as jnp
from jax import lax
from jax.extend.core import JaxprEqn, Primitive
from jax.interpreters import ad, batching, mlir

from jfed._jax import operations
from jfed._reverse import reads


def is_extreme(eqn: JaxprEqn) -> bool:
    """Whether an operation takes the largest or smallest floats over devices."""
    return eqn.primitive in (lax.pmax_p, lax.pmin_p) and all(reads.is_float(v.aval) for v in eqn.invars)


def with_derivative(eqn: JaxprEqn) -> JaxprEqn:
    """The same operation, whose tangent is the mean of those of the devices that hold the result."""
    return eqn.replace(primitive=_extreme, params=eqn.params | {"plain": eqn.primitive})


def _plain(*operands: Any, plain: Primitive, **parameters: Any) -> Any:
    return plain.bind(*operands, **parameters)


def _jvp(primals: Sequence, tangents: Sequence, **parameters: Any) -> tuple:
    places = [axis for axis in parameters["axes"] if isinstance(axis, int)]  # `vmap` has put these in place of names
    names = tuple(axis for axis in parameters["axes"] if axis not in places)

    def total(x: jax.Array) -> jax.Array:
        return lax.psum(jnp.sum(x, places), names, axis_index_groups=parameters["axis_index_groups"])

    def tangent_of(result: jax.Array, x: jax.Array, tangent: Any) -> jax.Array:
        holds = x == jnp.expand_dims(result, places)
        return total(jnp.where(holds, ad.instantiate_zeros(tangent), 0)) / jnp.maximum(total(holds.astype(x.dtype)), 1)

    result = _extreme.bind(*primals, **parameters)
    return result, tangent_of(result, *primals, *tangents)


def _batch(*given: Any, plain: Primitive, **parameters: Any) -> tuple:
    return batching.fancy_primitive_batchers[plain](*given, **parameters)


_extreme = Primitive("jfed_extreme")
_extreme.def_impl(_plain)
_extreme.def_effectful_abstract_eval(lambda *avals, plain, **parameters: plain.abstract_eval(*avals, **parameters))
operations.declare(_extreme, operations.Row(operations.Kind.COLLECTIVE, plain=_plain))
mlir.register_lowering(_extreme, mlir.lower_fun(_plain, multiple_results=False))
ad.primitive_jvps[_extreme] = _jvp
batching.fancy_primitive_batchers[_extreme] = _batch
