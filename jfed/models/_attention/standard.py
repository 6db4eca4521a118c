"""The formula that cuDNN's kernel computes, in plain JAX.

Notation: B examples with T queries, t of them in a block, and S keys; N heads of size D, which share K heads of keys.
Queries are [..., B, T, N, D], and keys and values [..., B, S, K, D]. Each `vmap` adds a leading axis.

A `limit` hides further keys, and has the axes of the queries. Any but T and the last may have length 1:

    a mask    bool [..., B, T, N, S], which leaves each query a key
    lengths   int32 [..., B, 1, 1, 2], of the queries and of the keys; the results for later queries are zero
"""

import functools
from typing import NamedTuple

import jax
import jax.numpy as jnp
from jax import lax

from jfed.models._attention import blocks


class Standard(NamedTuple):
    """The formula softmax(scale q k') v; if it is causal, query i sees the keys up to i."""

    scale: float
    causal: bool
    window: int | None = None  # how many of these it sees, with key i; only if it is causal


def formula(standard: Standard, q: jax.Array, k: jax.Array, v: jax.Array, positions: jax.Array | None) -> jax.Array:
    """The standard formula for `operation.attend` with `axis=-3`; scores and their softmax are float32."""
    return _with_log_sum(standard, q, k, v, positions)[0]


def in_blocks(
    q: jax.Array, k: jax.Array, v: jax.Array, limit: jax.Array | None = None, *, standard: Standard
) -> list[jax.Array]:
    """The output, and the log-sum-exp of each query's scores, [..., B, T, N, 1] float32, which has no derivative."""
    mask, lengths = mask_and_lengths(limit)
    if mask is not None:
        mask = mask.swapaxes(-3, -2)
    if lengths is not None:
        mask = is_within(lengths[..., 1:], k).swapaxes(-3, -1)
    results = blocks.attended(functools.partial(_with_log_sum, standard), q, k, v, [mask], -3)
    return [x if lengths is None else without_padding(x, lengths[..., :1]) for x in results]


def mask_and_lengths(limit: jax.Array | None) -> tuple[jax.Array | None, jax.Array | None]:
    """A limit in its place, and None in the other."""
    return (limit, None) if limit is None or limit.dtype == bool else (None, limit)


def is_within(lengths: jax.Array, x: jax.Array) -> jax.Array:
    """Which tokens of an operand come before `lengths` [..., B, 1, 1, 1], as [..., B, tokens, 1, 1]."""
    return lax.expand_dims(jnp.arange(x.shape[-3]), [*range(x.ndim - 3), -2, -1]) < lengths


def without_padding(x: jax.Array, lengths: jax.Array) -> jax.Array:
    """An operand with zeros from token `lengths` [..., B, 1, 1, 1] on."""
    return jnp.where(is_within(lengths, x), x, 0)


def is_seen(standard: Standard, positions: jax.Array, keys: int) -> jax.Array:
    """Which keys the queries at some positions see in a causal formula, [t, S]."""
    back = positions[:, None] - jnp.arange(keys)[None]
    return back >= 0 if standard.window is None else (back >= 0) & (back < standard.window)


def _with_log_sum(
    standard: Standard,
    q: jax.Array,
    k: jax.Array,
    v: jax.Array,
    positions: jax.Array | None,
    mask: jax.Array | None = None,
) -> tuple[jax.Array, jax.Array]:
    """The results of `in_blocks` for one block, whose mask is [..., B, N, t, S]."""
    scores = standard.scale * _by_groups("...tnd,...snd->...nts", q, k, heads=(-2, -3), dtype=jnp.float32)
    if standard.causal:
        seen = is_seen(standard, jnp.arange(q.shape[-3]) if positions is None else positions, k.shape[-3])
        scores = jnp.where(lax.expand_dims(seen, range(scores.ndim - 2)), scores, -jnp.inf)
    if mask is not None:  # a padded query may see no key, so these scores stay finite
        scores = jnp.where(mask, scores, 0.5 * float(jnp.finfo(jnp.float32).min))
    output = _by_groups("...nts,...snd->...tnd", jax.nn.softmax(scores).astype(v.dtype), v, heads=(-3, -2))
    log_sum = jax.nn.logsumexp(lax.stop_gradient(scores), -1, keepdims=True)
    return output.astype(q.dtype), log_sum.swapaxes(-3, -2)


def _by_groups(
    letters: str, x: jax.Array, shared: jax.Array, *, heads: tuple[int, int], dtype: jax.typing.DTypeLike | None = None
) -> jax.Array:
    """The `einsum` of N heads with K shared ones; `heads` are the axes of the N in `x` and in the result."""
    product = functools.partial(jnp.einsum, letters, preferred_element_type=dtype)
    if x.shape[heads[0]] == shared.shape[-2]:
        return product(x, shared)
    dim, result_dim = (x.ndim + axis for axis in heads)
    groups = x.reshape(*x.shape[:dim], shared.shape[-2], -1, *x.shape[dim + 1 :])
    return lax.collapse(jax.vmap(product, (dim + 1, None), result_dim + 1)(groups, shared), result_dim, result_dim + 2)
