"""Brings the masks and lengths of `jax.nn.dot_product_attention` into the form that cuDNN's kernel takes.

The two differ for a query that sees no key: JAX gives it the mean of all values, and the kernel's results for it cannot
be used. So the kernel gets no such query, and the mean is filled in afterwards. See `standard` for the notation.
"""

from typing import NamedTuple

import jax
import jax.numpy as jnp

from jfed.models._attention.standard import Standard, is_seen, is_within, without_padding


class Hidden(NamedTuple):
    """The arguments of `jax.nn.dot_product_attention` that hide keys and queries."""

    mask: jax.Array | None = None  # bool [B or 1, N or 1, T or 1, S or 1]
    query_lengths: jax.Array | None = None  # int32 [B]
    key_lengths: jax.Array | None = None  # likewise


NOTHING = Hidden()


class Limit(NamedTuple):
    """What the kernel gets in place of these arguments."""

    array: jax.Array  # a mask or lengths, as `standard` describes them
    has_key: jax.Array  # bool [B or 1, T, N or 1, 1], for each query


def limit_of(hidden: Hidden, standard: Standard, q: jax.Array, k: jax.Array) -> Limit | None:
    """The limit for queries [B, T, N, D] and their keys; None if nothing is hidden."""
    if all(x is None for x in hidden):
        return None
    if hidden.mask is None:
        return _of_lengths(hidden, standard, q, k)
    mask = hidden.mask.swapaxes(1, 2)
    if standard.causal:
        mask &= is_seen(standard, jnp.arange(q.shape[1]), k.shape[1])[None, :, None]
    if hidden.key_lengths is not None:
        mask &= is_within(hidden.key_lengths[:, None, None, None], k).swapaxes(1, 3)
    has_key = mask.any(-1, keepdims=True)
    return Limit(mask | ~has_key, has_key)


def _of_lengths(hidden: Hidden, standard: Standard, q: jax.Array, k: jax.Array) -> Limit:
    def clipped(lengths: jax.Array | None, x: jax.Array) -> jax.Array:
        given = jnp.int32([x.shape[1]]) if lengths is None else lengths
        return jnp.clip(given, 0, x.shape[1])[:, None, None, None]

    queries, keys = clipped(hidden.query_lengths, q), clipped(hidden.key_lengths, k)
    if standard.window is not None:  # the windows of later queries lie in the padding
        queries = jnp.minimum(queries, keys + standard.window - 1)
    queries = jnp.where(keys > 0, queries, 0)
    lengths = jnp.where(jnp.arange(2).reshape(1, 1, 1, 2) == 0, queries, keys)
    return Limit(jnp.maximum(lengths, 1), is_within(queries, q))


def completed(output: jax.Array, v: jax.Array, hidden: Hidden, limit: Limit) -> jax.Array:
    """The kernel's output with what JAX gives the queries that see no key, and with zeros for padded queries."""
    examples, _, heads, size = output.shape
    means = jnp.broadcast_to(v.mean(1)[:, :, None], (examples, v.shape[2], heads // v.shape[2], size))
    output = jnp.where(limit.has_key, output, means.reshape(examples, heads, size)[:, None])
    if hidden.query_lengths is None:
        return output
    return without_padding(output, hidden.query_lengths[:, None, None, None])
