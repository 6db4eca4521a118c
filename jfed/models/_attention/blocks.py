"""Attention for a block of queries at a time, whose scores the gradient computes again.

Source: Rabe and Staats 2021 (arXiv:2112.05682), without their chunks of keys.

Notation: T queries, t in a block; S keys.
"""

import functools
import math
from collections.abc import Callable, Sequence

import jax
import jax.numpy as jnp
from jax import lax
from jax.extend.random import threefry2x32_p

from jfed import messages
from jfed._base import _axis, _tracing
from jfed._host import _machine

_QUERIES = 512  # of a block on an accelerator; a sequence with no more is short
_QUERIES_ON_CPU = 128  # whose scores stay in its caches
_LONG_ON_CPU = 2048  # from which that makes up for computing the scores twice


def is_long(queries: int, keys: int, *, saves_memory: bool = False) -> bool:
    """Whether blocks are taken for these lengths."""
    if saves_memory or _machine.on_accelerator():
        return min(queries, keys) > _QUERIES
    return min(queries, keys) >= _LONG_ON_CPU


def has_gpu() -> bool:
    """Whether programs are traced for a GPU that is present; a dry run cannot ask an absent one for its kernels."""
    return _machine.host_runs_loops() and _tracing.now().absent is None


def note(queries: int, reason: str) -> None:
    """Says once for each length and reason why a GPU uses plain JAX; the reason follows "cuDNN's kernel"."""
    if has_gpu():
        _note_once(
            f"attention over {queries} tokens is computed in plain JAX (correct, but slower), since cuDNN's kernel "
            f"{reason}"
        )


_note_once = functools.cache(messages.note)


def attended[Output](
    formula: Callable[..., Output],
    q: jax.Array,
    k: jax.Array,
    v: jax.Array,
    by_query: Sequence[jax.Array | None],
    axis: int,
) -> Output:
    """Computes `operation.attend` in blocks of equal size; the last is filled up with copies of the last query.

    An `Output` is an array with the axes of the queries, or a tree of such.
    """
    length = q.shape[axis]
    count = -(-length // (_QUERIES if _machine.on_accelerator() else min(_QUERIES, _QUERIES_ON_CPU)))

    @jax.checkpoint
    def of_block(block: tuple) -> Output:
        queries, positions, own = block
        return formula(queries, k, v, positions, *(own.get(i, x) for i, x in enumerate(by_query)))

    rows = {i: _cut(x, -2, count) for i, x in enumerate(by_query) if x is not None and x.shape[-2:-1] == (length,)}
    outputs = lax.map(of_block, (_cut(q, axis, count), _cut(lax.iota(jnp.int32, length), -1, count), rows))
    return jax.tree.map(lambda x: _joined(x, axis, length), outputs)


def _joined(outputs: jax.Array, axis: int, length: int) -> jax.Array:
    """The inverse of `_cut`."""
    dim = outputs.ndim - 1 + axis
    return lax.slice_in_dim(lax.collapse(jnp.moveaxis(outputs, 0, dim), dim, dim + 2), 0, length, axis=dim)


def _cut(x: jax.Array, axis: int, count: int) -> jax.Array:
    """Cuts an axis into `count` blocks, which become the first axis."""
    dim, length = axis % x.ndim, x.shape[axis]
    if missing := -length % count:
        last = lax.slice_in_dim(x, length - 1, length, axis=dim)
        x = jnp.concatenate([x, jnp.repeat(last, missing, dim)], dim)
    return jnp.moveaxis(x.reshape(*x.shape[:dim], count, x.shape[dim] // count, *x.shape[dim + 1 :]), dim, 0)


def can_drop(key: jax.Array) -> bool:
    """Whether `dropout` can draw with a key. A CPU would spend more time on drawing twice than on the attention."""
    is_counter = jax.config.jax_threefry_partitionable and str(jax.random.key_impl(key)) == "threefry2x32"
    return _machine.on_accelerator() and is_counter and not jax.config.jax_enable_x64


def dropout(key: jax.Array, rate: float, weights: jax.Array, positions: jax.Array, length: int) -> jax.Array:
    """Drops the entries of a block that `layers.dropout` would drop among all weights.

    JAX's generator hashes the index of each entry with the key, so a block needs only its own indices.

    Args:
      key: one that `can_drop`.
      rate: the share to drop.
      weights: [..., t, S].
      positions: of their queries, [t].
      length: T.

    Returns:
      The weights, with the remaining ones scaled up.
    """
    if rate == 1:
        return jnp.zeros_like(weights)
    *leading, queries, keys = weights.shape
    matrices = math.prod(leading)
    first_rows = length * lax.broadcasted_iota(jnp.uint32, (matrices, queries, keys), 0)
    row = first_rows + positions.astype(jnp.uint32)[None, :, None]
    column = lax.broadcasted_iota(jnp.uint32, row.shape, 2)
    has_short_indices = matrices * length * keys <= 2**32  # otherwise any distinct pairs serve
    high, low = (jnp.zeros_like(row), row * keys + column) if has_short_indices else (row, column)
    bits = jnp.bitwise_xor(*threefry2x32_p.bind(*_axis.vary_alike(*jax.random.key_data(key), high, low)))
    uniform = (bits >> 9).astype(jnp.float32).reshape(weights.shape) * 2.0**-23
    return jnp.where(uniform < 1.0 - rate, weights / (1.0 - rate), jnp.zeros_like(weights))
