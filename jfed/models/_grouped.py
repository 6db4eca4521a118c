"""`lax.ragged_dot` under any `vmap`, and with derivatives of any order.

JAX maps a ragged product only once, and only over the first axis of all operands. But clients share their weights in
evaluation, and DP-SGD maps over examples within clients. So the product is a primitive that is lowered to JAX's.

Notation: M rows, sorted by their group; G groups; K inputs and N outputs of a group's matrix.
"""

import functools
from typing import Any

import jax
import jax.numpy as jnp
from jax import Array, lax
from jax.extend.core import JaxprEqn, Primitive
from jax.interpreters import ad, batching, mlir

from jfed._jax import operations, programs

_BY_ROW = lax.RaggedDotDimensionNumbers((((1,), (1,)), ((), ())), (0,), (0,))  # [M, K] and [G, K, N] give [M, N]
_BY_GROUP = lax.RaggedDotDimensionNumbers((((0,), (0,)), ((), ())), (0,), ())  # [M, K] and [M, N] give [G, K, N]


def product(rows: Array, matrices: Array, sizes: Array) -> Array:
    """Multiplies each row by the matrix of its group.

    Args:
      rows: [M, K].
      matrices: [G, K, N], of the same dtype.
      sizes: [G] int32, the number of rows in each group.

    Returns:
      [M, N].
    """
    return _bound(rows, matrices, sizes, _BY_ROW, precision=None)


def _bound(a: Array, b: Array, sizes: Array, dimensions: Any, *, precision: Any) -> Array:
    """Traces JAX's function, which chooses the parameters and aligns the operands' types within a `shard_map`."""

    def rule(eqn: JaxprEqn, operands: list) -> list:
        if eqn.primitive.name == operations.RAGGED_PRODUCT:
            return [_GROUPED.bind(*operands, **eqn.params)]
        return programs.bound(eqn, operands)

    of_jax = functools.partial(_plain, ragged_dot_dimension_numbers=dimensions, precision=precision)
    return programs.run(jax.make_jaxpr(of_jax)(a, b, sizes), a, b, sizes, rule=rule)[0]


def _plain(a: Array, b: Array, sizes: Array, *, ragged_dot_dimension_numbers: Any, precision: Any, **_: Any) -> Array:
    return lax.ragged_dot_general(a, b, sizes, ragged_dot_dimension_numbers, precision)


def _abstract(*operands: Any, **params: Any) -> Any:
    return jax.make_jaxpr(functools.partial(_plain, **params))(*operands).out_avals[0]


def _transpose(cotangent: Any, a: Any, b: Any, sizes: Array, **params: Any) -> list[Array | None]:
    cotangent = ad.instantiate_zeros(cotangent)
    times = functools.partial(_bound, precision=params["precision"])
    is_by_row = cotangent.ndim == 2
    if ad.is_undefined_primal(a):
        rows, matrices = (cotangent, b) if is_by_row else (b, cotangent)
        return [times(rows, jnp.swapaxes(matrices, 1, 2), sizes, _BY_ROW), None, None]
    return [None, times(a, cotangent, sizes, _BY_GROUP if is_by_row else _BY_ROW), None]


def _batch(operands: tuple, axes: tuple, **params: Any) -> tuple[Array, int]:
    """A loop, since a batched product would need a copy of shared matrices for each client."""
    mapped = {place: jnp.moveaxis(operands[place], axis, 0) for place, axis in enumerate(axes) if axis is not None}

    def one(own: dict[int, Array]) -> Array:
        return _GROUPED.bind(*(own.get(place, shared) for place, shared in enumerate(operands)), **params)

    return lax.map(one, mapped), 0


# With the name and the parameters of JAX's primitive, it is split over a mesh and counted by the same rules.
_GROUPED = Primitive(operations.RAGGED_PRODUCT)
_GROUPED.def_impl(_plain)
_GROUPED.def_abstract_eval(_abstract)
ad.defjvp(
    _GROUPED,
    lambda tangent, a, b, sizes, **params: _GROUPED.bind(tangent, b, sizes, **params),
    lambda tangent, a, b, sizes, **params: _GROUPED.bind(a, tangent, sizes, **params),
    None,
)
ad.primitive_transposes[_GROUPED] = _transpose
batching.primitive_batchers[_GROUPED] = _batch
mlir.register_lowering(_GROUPED, mlir.lower_fun(_plain, multiple_results=False))
