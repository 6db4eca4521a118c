"""Attention with grouped queries, rotary positions, sliding windows and a soft cap.

Notation: B examples of T tokens, D the size of a head, S keys, K heads of keys with G heads of queries each.
"""

import jax
import jax.export
import jax.numpy as jnp

from jfed.core import Tree
from jfed.models import _attention
from jfed.models.published._architecture import Architecture, Tokens
from jfed.tree import wide_dtype


def attend(
    architecture: Architecture,
    index: jax.Array | int,
    q: jax.Array,
    k: jax.Array,
    v: jax.Array,
    given: Tokens,
    cache: Tree,
) -> tuple[jax.Array, Tree]:
    """Attends in block `index` with [B, T, heads, D] each, and returns [B, T, heads D] and the cache."""
    architecture = architecture.for_length(q.shape[1])
    is_full = jnp.any(jnp.asarray(architecture.full_blocks) == index) if architecture.full_blocks else False
    if architecture.rotary:
        angles = jnp.asarray(architecture.rotary, jnp.float32)
        if architecture.full_rotary:
            angles = jnp.where(is_full, jnp.asarray(architecture.full_rotary, jnp.float32), angles)
        q, k = (_rotated(x, given.positions, angles, architecture.rotary_scale) for x in (q, k))
    if cache is not None:
        rows = jnp.arange(len(q))[:, None]
        k, v = cache = tuple(old.at[rows, given.positions].set(new) for old, new in zip(cache, (k, v), strict=True))

    def formula(q: jax.Array, k: jax.Array, v: jax.Array, _: jax.Array | None, positions: jax.Array) -> jax.Array:
        if architecture.causal:  # padding comes last, where no token sees it
            back = positions - jnp.arange(k.shape[1])[None, None]
            mask = back >= 0
            if architecture.window:
                mask &= (back < architecture.window) | is_full
        else:
            mask = given.present[:, None]
        return _weighted_values(architecture, q, k, v, mask)

    standard = _standard(architecture, q) if cache is None else "a key-value cache"
    positions = [given.positions[:, :, None]]
    output = _attention.attend(formula, q, k, v, positions, axis=-3, standard=standard, saves_memory=True)
    return output.reshape(*q.shape[:2], -1), cache


def _standard(architecture: Architecture, q: jax.Array) -> _attention.Standard | str:
    """The formula is standard in a decoder, and for images, which have no padding; else this says what it has."""
    if architecture.score_cap:
        return "a soft cap on the attention scores"
    if architecture.counts_from_pad or not (architecture.causal or architecture.side):
        return "the padding mask of an encoder"
    standard = _attention.Standard(architecture.score_scale or q.shape[-1] ** -0.5, bool(architecture.causal))
    if jax.export.is_symbolic_dim(q.shape[1]) or not 0 < (architecture.window or 0) < q.shape[1]:
        return standard
    if architecture.full_blocks:  # all blocks share one trace
        return "a sliding window in only some of the blocks"
    return standard._replace(window=architecture.window) if architecture.causal else standard


def capped(x: jax.Array, cap: float | None) -> jax.Array:
    """Bounds numbers softly, by c tanh(x / c); without a cap they stay as they are."""
    return float(cap) * jnp.tanh(x / float(cap)) if cap else x


def _weighted_values(
    architecture: Architecture, q: jax.Array, k: jax.Array, v: jax.Array, mask: jax.Array
) -> jax.Array:
    """Averages the values under the softmax of the scores that a mask [B, T or 1, S] allows.

    `jax.nn.dot_product_attention` has no soft cap, and does not compile for a T4 in bfloat16.
    """
    (b, t, _, d), (_, s, key_heads, _) = q.shape, k.shape
    q, k, v = (x.swapaxes(1, 2).reshape(b, key_heads, -1, d) for x in (q, k, v))  # the queries are [B, K, G T, D]
    scores = jnp.einsum("bkqd,bksd->bkqs", q, k, preferred_element_type=wide_dtype(q))
    scores = capped(scores * (architecture.score_scale or d**-0.5), architecture.score_cap)
    least = 0.5 * float(jnp.finfo(scores.dtype).min)  # finite, for a text that is all padding
    scores = jnp.where(mask[:, None, None], scores.reshape(b, key_heads, -1, t, s), least)
    weights = jax.nn.softmax(scores.reshape(b, key_heads, -1, s)).astype(v.dtype)
    values = jnp.einsum("bkqs,bksd->bkqd", weights, v)
    return values.reshape(b, -1, t, d).swapaxes(1, 2)


def _rotated(x: jax.Array, positions: jax.Array, angles: jax.Array, scale: float) -> jax.Array:
    """Turns entries i and i + n of each head by n angles per position (Su et al. 2021, arXiv:2104.09864)."""
    first, second, rest = jnp.split(x, [len(angles), 2 * len(angles)], -1)
    angles = positions[:, :, None, None] * angles[None, None, None]
    cos, sin = scale * jnp.cos(angles), scale * jnp.sin(angles)
    return jnp.concatenate([first * cos - second * sin, second * cos + first * sin, rest], -1).astype(x.dtype)
