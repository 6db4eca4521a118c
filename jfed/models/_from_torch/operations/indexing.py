"""Operations that read or replace some entries. Where PyTorch raises for an index out of range, floats become NaN."""

from collections.abc import Sequence
from typing import Any

import jax.numpy as jnp
import numpy as np
from jax import Array, lax

from jfed.models import layers
from jfed.models._from_torch.operations.table import Unsupported, operation, operations


def _along(x: Array, dim: int, index: Any) -> tuple:
    return *[slice(None)] * (dim % x.ndim), index


def _of_axes(indices: Sequence[Array | None]) -> tuple:
    return tuple(slice(None) if index is None else index for index in indices)


def _places(index: Array, dim: int) -> tuple:
    """The entries that `gather` reads and `scatter` writes."""
    places: list[Any] = list(np.indices(index.shape, sparse=True))
    places[dim] = index
    return tuple(places)


def _cut_to(source: Array, index: Array) -> Array:
    return source[tuple(map(slice, index.shape))]


operations(
    {
        "select.int": lambda x, dim, index: lax.index_in_dim(x, index, dim % x.ndim, keepdims=False),
        "select_scatter": lambda x, source, dim, index: x.at[_along(x, dim, index)].set(source),
        "index.Tensor": lambda x, indices: x.at[_of_axes(indices)].get(mode="fill"),
        "index_select": lambda x, dim, index: jnp.take(x, index.reshape(-1), dim),
        "gather": lambda x, dim, index, sparse_grad=False: x.at[_places(index, dim)].get(mode="fill"),
        "scatter.value": lambda x, dim, index, value: x.at[_places(index, dim)].set(np.asarray(value, x.dtype)),
        "scatter.src": lambda x, dim, index, source: x.at[_places(index, dim)].set(_cut_to(source, index)),
        "scatter_add": lambda x, dim, index, source: x.at[_places(index, dim)].add(_cut_to(source, index)),
    }
)


@operation("slice.Tensor")
def _slice(x: Array, dim: int = 0, start: int | None = None, end: int | None = None, step: int = 1) -> Array:
    start, end, step = slice(start, end, step).indices(x.shape[dim])
    return lax.slice_in_dim(x, start, max(start, end), step, dim % x.ndim)


@operation("slice_scatter")
def _with_slice(x: Array, source: Array, dim: int = 0, start: Any = None, end: Any = None, step: int = 1) -> Array:
    start, end, step = slice(start, end, step).indices(x.shape[dim])
    if step == 1:
        return lax.dynamic_update_slice_in_dim(x, source, start, dim % x.ndim)
    return x.at[_along(x, dim, slice(start, end, step))].set(source)


@operation("index_put")
def _put(x: Array, indices: Sequence[Array | None], values: Array, accumulate: bool = False) -> Array:
    given = [(axis, index) for axis, index in enumerate(indices) if index is not None]
    if not any(index.dtype in (bool, np.uint8) for _, index in given):
        entries = x.at[_of_axes(indices)]
        return entries.add(values) if accumulate else entries.set(values)
    axis, mask = given[0]
    later = x.ndim - axis - mask.ndim
    if len(given) > 1 or (values.ndim > later and values.size > 1):
        raise Unsupported(
            "it assigns to the entries that a boolean mask selects, and their number depends on the data. Use "
            "torch.where(mask, a, b) instead"
        )
    return jnp.where(mask.reshape(mask.shape + (1,) * later), x + values if accumulate else values, x)


@operation("embedding")
def _embedding(
    table: Array, tokens: Array, padding: int = -1, by_frequency: bool = False, sparse: bool = False
) -> Array:
    del sparse  # the form in which PyTorch stores the gradient
    if by_frequency:
        raise Unsupported(
            "jfed does not support scaling its gradients by token frequency. Set scale_grad_by_freq=False"
        )
    rows = layers.rows(table, tokens)
    return rows if padding < 0 else jnp.where(tokens[..., None] == padding, lax.stop_gradient(rows), rows)
