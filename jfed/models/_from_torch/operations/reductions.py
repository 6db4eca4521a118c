"""Products of matrices, reductions and sorting."""

import functools
import math
from collections.abc import Callable
from typing import Any

import jax
import jax.numpy as jnp
import numpy as np
from jax import Array, lax

from jfed._programs import _nan
from jfed.models._from_torch.operations.elementwise import magnitude
from jfed.models._from_torch.operations.table import operation, operations


@operation("linear")
def _linear(x: Array, weight: Array, bias: Array | None = None) -> Array:
    # With the weight on the left, XLA transposes the few rows of a batch, and neither the weight nor its gradient.
    y = jnp.inner(weight, x).T if x.ndim == 2 else jnp.inner(x, weight)
    return y if bias is None else y + bias


def _axes(x: Array, dim: Any) -> Any:
    """No axis means all axes."""
    if dim is None or not x.ndim:
        return None
    return dim if isinstance(dim, int) else tuple(dim) or None


def _reducing(function: Callable) -> Callable:
    return lambda x, dim=None, keepdim=False: function(x, _axes(x, dim), keepdims=keepdim)


def _with_place(find: Callable, x: Array, dim: int, keepdim: bool = False) -> tuple[Array, Array]:
    """The first extreme entry, which gets the whole gradient, and its place."""
    place = find(x, dim, keepdims=True)
    is_it = lax.broadcasted_iota(place.dtype, x.shape, dim % x.ndim) == place
    return jnp.where(is_it, x, 0).sum(dim, keepdims=keepdim), place if keepdim else place.squeeze(dim)


def _extreme(function: Callable) -> Callable:
    # The gradient looks for entries that equal the result, so XLA must not compute them twice with other rounding.
    return _reducing(lambda x, *axes, **options: function(lax.optimization_barrier(x), *axes, **options))


operations(
    {
        "mm bmm matmul": jnp.matmul,
        "addmm": lambda x, a, b, beta=1, alpha=1: alpha * (a @ b) + (beta * x if beta else 0),
        "sum.dim_IntList": _reducing(jnp.sum),
        "mean mean.dim": _reducing(jnp.mean),
        "prod prod.dim_int": _reducing(jnp.prod),
        "amax max": _extreme(jnp.max),
        "amin min": _extreme(jnp.min),
        "cumsum": jnp.cumsum,
        "cumprod": jnp.cumprod,
        "_softmax": lambda x, dim, half_to_float: jax.nn.softmax(x, dim),
        "_log_softmax": lambda x, dim, half_to_float: jax.nn.log_softmax(x, dim),
    },
    promotes=True,
)
operations(
    {
        "any any.dim": _reducing(jnp.any),
        "any.dims": lambda x, dim=None, keepdim=False: jnp.any(x, dim, keepdims=keepdim),
        "argmax": _reducing(jnp.argmax),
        "argmin": _reducing(jnp.argmin),
        "max.dim": functools.partial(_with_place, jnp.argmax),
        "min.dim": functools.partial(_with_place, jnp.argmin),
    }
)


def _power(x: Array, power: float) -> Array:
    """A positive power of x >= 0, with PyTorch's gradient of 0 at 0."""
    return jnp.where(x == 0, 0, jnp.where(x == 0, 1, x) ** power)


@operation("var.correction")
def _variance(x: Array, dim: Any = None, correction: float | None = None, keepdim: bool = False) -> Array:
    return jnp.var(x, _axes(x, dim), correction=1 if correction is None else correction, keepdims=keepdim)


@operation("std.correction")
def _deviation(x: Array, dim: Any = None, **options: Any) -> Array:
    return _power(_variance(x, dim, **options), 0.5)


@operation("var_mean.correction")
def _variance_and_mean(x: Array, dim: Any = None, correction: Any = None, keepdim: bool = False) -> tuple[Array, Array]:
    return _variance(x, dim, correction, keepdim), _reducing(jnp.mean)(x, dim, keepdim)


@operation("linalg_vector_norm", promotes=True)
def _norm(x: Array, order: float = 2, dim: Any = None, keepdim: bool = False) -> Array:
    x = magnitude(x) if jnp.iscomplexobj(x) else x
    if math.isinf(order):
        return _extreme(jnp.max if order > 0 else jnp.min)(magnitude(x), dim, keepdim)
    if order <= 0:
        return jnp.linalg.vector_norm(x, axis=_axes(x, dim), keepdims=keepdim, ord=order)
    powers = x * x if order == 2 else _power(jnp.abs(x), order)
    return _power(_reducing(jnp.sum)(powers, dim, keepdim), 1 / order)


@operation("cdist")
def _distances(a: Array, b: Array, order: float = 2, compute_mode: int | None = None) -> Array:
    del compute_mode  # it only changes rounding
    return _norm(a[..., :, None, :] - b[..., None, :, :], order, -1)


@operation("_pdist_forward")
def _pairwise_distances(x: Array, order: float = 2) -> Array:
    first, second = np.triu_indices(len(x), 1)
    return _norm(x[first] - x[second], order, -1)


def lower_median(x: Array, counts: Array, dim: int | None = None, keepdim: bool = False) -> tuple[Array, Array]:
    """The lower middle entry among those that count, and its place; without `dim`, of all entries."""
    counts = jnp.broadcast_to(counts, x.shape)
    x, counts, axis = (x.ravel(), counts.ravel(), 0) if dim is None else (x, counts, dim)
    order = jnp.lexsort((x, ~counts), axis)
    place = jnp.take_along_axis(order, jnp.maximum(counts.sum(axis, keepdims=True) - 1, 0) // 2, axis)
    value = jnp.take_along_axis(x, place, axis)
    if jnp.issubdtype(x.dtype, jnp.floating):
        value = _nan.where((counts & jnp.isnan(x)).any(axis, keepdims=True), jnp.nan, value)
    if dim is None:  # PyTorch divides its gradient among equal entries
        equal = counts & (x == value)
        spread = jnp.where(equal, x - lax.stop_gradient(x), 0).sum() / jnp.maximum(equal.sum(), 1)
        value = lax.stop_gradient(value) + spread.astype(x.dtype)
    return (value, place) if keepdim else (value.squeeze(axis), place.squeeze(axis))


operations(
    {
        "median": lambda x: lower_median(x, jnp.array(True))[0],
        "nanmedian": lambda x: lower_median(x, ~jnp.isnan(x))[0],
        "median.dim": lambda x, dim, keepdim=False: lower_median(x, jnp.array(True), dim, keepdim),
        "nanmedian.dim": lambda x, dim, keepdim=False: lower_median(x, ~jnp.isnan(x), dim, keepdim),
    }
)


@operation("sort sort.stable")
def _sort(x: Array, dim: int = -1, descending: bool = False, stable: bool | None = None) -> tuple[Array, Array]:
    del stable  # it always is
    order = jnp.argsort(x, dim, descending=descending)
    return jnp.take_along_axis(x, order, dim), order


@operation("topk")
def _top(x: Array, k: int, dim: int = -1, largest: bool = True, in_order: bool = True) -> list[Array]:
    del in_order  # they always are
    return [lax.slice_in_dim(part, 0, k, axis=dim % x.ndim) for part in _sort(x, dim, largest)]
