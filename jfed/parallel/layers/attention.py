"""Causal attention of sequences whose tokens are split over an axis of devices.

    ring        keys and values pass around a ring; each device's queries attend to them block by block
    zigzag      a ring in which each device holds an early and a late part of the sequence, which balances the work
    all to all  devices exchange tokens for heads, and each attends over the whole sequence with its share of heads

In a ring no device holds a whole sequence, and no block of scores is kept: the softmax is accumulated online by a
running maximum and sum, and the backward pass recomputes each block from the logarithm of that sum. In the backward
pass queries move instead, since they have one gradient where keys and values have two. The next block is in flight
while the current one is used. Blocks that the causal mask excludes are skipped, so the first of s devices computes one
block and the last one s; in zigzag each computes one block and s - 1 halves.

Source: Liu et al. 2023 (arXiv:2310.01889), rings; Milakov and Gimelshein 2018 (arXiv:1805.02867), online softmax;
Dao 2023 (arXiv:2307.08691), the backward pass; Brandon et al. 2023 (arXiv:2311.09431), balance; Grattafiori et al. 2024
(arXiv:2407.21783), section 3.3.2, the zigzag; Jacobs et al. 2023 (arXiv:2309.14509), all to all.

Every function takes queries, keys and values [b, t, N, D] of this device's tokens, and returns an array like the
queries; consecutive devices have consecutive tokens. Scores and sums are always float32. With `axis_name=None` there
is one device.

Notation: b examples of T tokens, s devices, t = T / s tokens of each, N heads of D numbers.
"""

import functools
import math
from collections.abc import Callable
from typing import Any, NamedTuple

import jax
import jax.numpy as jnp
from jax import lax

from jfed._base._axis import permute, shifted
from jfed.core import Tree
from jfed.models._attention import Standard, attend, blocks
from jfed.models._attention.standard import formula as standard_formula
from jfed.parallel.layers._gradients import with_gradient
from jfed.parallel.layers._sizes import check_split
from jfed.parallel.layers.conjugate import exchanged, index, size
from jfed.tree import select


class _Part(NamedTuple):
    """A block of scores between two devices, in halves of a device's tokens."""

    queries: tuple[int, int]
    keys: tuple[int, int]


class _Layout(NamedTuple):
    """The blocks that the causal mask leaves between two devices; the tokens of each are in order."""

    earlier: _Part | None  # keys of an earlier device
    later: _Part | None  # keys of a later device


class _Seen(NamedTuple):
    """The softmax over the scores so far, and the values weighted by it."""

    sum: jax.Array  # [b, N, t, D] float32, of values times weights
    weight: jax.Array  # [b, N, t] float32, the sum of exp(score - top)
    top: jax.Array  # [b, N, t] float32, the largest score


_ALL = _Part((0, 2), (0, 2))
_CONSECUTIVE = _Layout(_ALL, None)
_ZIGZAG = _Layout(_Part((0, 2), (0, 1)), _Part((1, 2), (0, 2)))


def causal_attention(q: jax.Array, k: jax.Array, v: jax.Array) -> jax.Array:
    """Causal attention on one device, without keeping a [T, T] array for the gradient.

    Args:
      q: the queries, [b, T, N, D] for b examples, T tokens and N heads of dimension D.
      k: the keys, of the same shape.
      v: the values, of the same shape.

    Returns:
      The attention output, of the shape and dtype of `q`.

    >>> v = jnp.array([1.0, 3.0, 8.0]).reshape(1, 3, 1, 1)
    >>> print(jax.jit(causal_attention)(jnp.zeros_like(v), v, v).ravel())  # means of the values so far
    [1. 2. 4.]
    """
    return ring_attention(q, k, v, None)


def ring_attention(q: jax.Array, k: jax.Array, v: jax.Array, axis_name: str | None) -> jax.Array:
    """Ring attention: causal attention of a sequence whose consecutive parts lie on consecutive devices.

    Sent by a device: forward 2 (s - 1) arrays of the size of k; backward 2 s - 1 of that size, s - 1 such arrays of
    float32, and 2 (s - 1) of [b, N, t] float32. Its memory is that of a few [b, N, t, t] of scores.

    Args:
      q: the queries of this device's t consecutive tokens, [b, t, N, D] for b examples and N heads of dimension D.
      k: the keys, of the same shape.
      v: the values, of the same shape.
      axis_name: the axis of the s devices that share the sequence; None for one device.

    Returns:
      The attention output, of the shape and dtype of `q`.

    >>> v = jnp.array([1.0, 3.0, 8.0]).reshape(3, 1, 1, 1, 1)  # three devices of one token
    >>> f = jax.vmap(lambda v: ring_attention(jnp.zeros_like(v), v, v, "sequence"), axis_name="sequence")
    >>> print(jax.jit(f)(v).ravel())
    [1. 2. 4.]
    """
    _check_shapes("ring_attention", q, k, v)
    return _by_heads(q, k, v, axis_name, _CONSECUTIVE)


def zigzag_attention(q: jax.Array, k: jax.Array, v: jax.Array, axis_name: str | None) -> jax.Array:
    """Ring attention with equal work for all devices: s + 1 half blocks each instead of up to 2 s.

    The sequence has 2 s parts, and device i attends for parts i and 2 s - 1 - i. This function sends them there and
    back: up to 4 more arrays of the size of q forward, and as many backward.

    Args:
      q: the queries of this device's t consecutive tokens, [b, t, N, D] for b examples and N heads of dimension D. On
        several devices, t must be even.
      k: the keys, of the same shape.
      v: the values, of the same shape.
      axis_name: the axis of the s devices that share the sequence; None for one device.

    Returns:
      The attention output, of the shape and dtype of `q`.

    >>> v = jnp.array([1.0, 3.0, 8.0, 4.0]).reshape(2, 1, 2, 1, 1)  # two devices of two tokens
    >>> f = jax.vmap(lambda v: zigzag_attention(jnp.zeros_like(v), v, v, "sequence"), axis_name="sequence")
    >>> print(jax.jit(f)(v).ravel())
    [1. 2. 4. 4.]
    """
    _check_shapes("zigzag_attention", q, k, v)
    if size(axis_name) == 1:
        return _by_heads(q, k, v, None, _CONSECUTIVE)
    if q.shape[1] % 2:
        raise ValueError(
            f"zigzag_attention: each of the {size(axis_name)} devices of the axis {axis_name!r} has {q.shape[1]} "
            "tokens, but needs an even number. Use a total sequence length that is a multiple of "
            f"{2 * size(axis_name)}, or use ring_attention."
        )
    parts = _to_zigzag(jnp.concatenate([q, k, v], axis=-1), axis_name)
    q, k, v = jnp.split(parts, 3, axis=-1)
    return _from_zigzag(_by_heads(q, k, v, axis_name, _ZIGZAG), axis_name)


def all_to_all_attention(
    q: jax.Array, k: jax.Array, v: jax.Array, axis_name: str | None, attention: Callable = causal_attention
) -> jax.Array:
    """All-to-all attention: each device attends over whole sequences with N / s of the heads.

    Sent by a device: 4 arrays of the size of q times (s - 1) / s, forward and backward.

    Args:
      q: the queries of this device's t consecutive tokens, [b, t, N, D] for b examples and N heads of dimension D.
      k: the keys, of the same shape.
      v: the values, of the same shape.
      axis_name: the axis of the s devices that share the sequence; None for one device. s must divide N.
      attention: maps q, k, v [b, T, N / s, D] to an array of that shape, for instance `jax.nn.dot_product_attention`
        with `is_causal=True` and an implementation.

    Returns:
      The attention output, of the shape and dtype of `q`.

    >>> v = jnp.array([[1.0, 1.0], [3.0, 5.0]]).reshape(2, 1, 1, 2, 1)  # two devices of one token and two heads
    >>> f = lambda v: all_to_all_attention(jnp.zeros_like(v), v, v, "sequence")
    >>> print(jax.jit(jax.vmap(f, axis_name="sequence"))(v).reshape(2, 2))
    [[1. 1.]
     [2. 3.]]
    """
    _check_shapes("all_to_all_attention", q, k, v)
    if axis_name is None:
        return attention(q, k, v)
    n = size(axis_name)
    fix = f"Use a multiple of {n} heads (per device, if tensor parallelism splits them too), or use ring_attention"
    check_split("all_to_all_attention", q.shape[2], "attention heads", axis=axis_name, devices=n, fix=fix)
    return exchanged(attention(*(exchanged(x, axis_name, 2, 1) for x in (q, k, v))), axis_name, 1, 2)


def _to_zigzag(x: jax.Array, axis_name: Any) -> jax.Array:
    """Sends parts i and 2 s - 1 - i of 2 s to device i, which has parts 2 i and 2 i + 1."""
    parts = zip(jnp.split(x, 2, axis=1), _destinations(size(axis_name)), strict=True)
    return jnp.concatenate(_swapped_on_odd([permute(x, axis_name, pairs) for x, pairs in parts], axis_name), axis=1)


def _from_zigzag(x: jax.Array, axis_name: Any) -> jax.Array:
    """The inverse of `_to_zigzag`."""
    parts = zip(_swapped_on_odd(jnp.split(x, 2, axis=1), axis_name), _destinations(size(axis_name)), strict=True)
    return jnp.concatenate([permute(x, axis_name, [(j, i) for i, j in pairs]) for x, pairs in parts], axis=1)


def _destinations(s: int) -> list[list[tuple[int, int]]]:
    """Pairs (from, to) for even and odd parts of 2 s; device i has parts 2 i and 2 i + 1."""
    return [[(i, min(c, 2 * s - 1 - c)) for i, c in enumerate(range(odd, 2 * s, 2))] for odd in (0, 1)]


def _swapped_on_odd(pair: list[jax.Array], axis_name: Any) -> list[jax.Array]:
    return select(lax.axis_index(axis_name) % 2 == 1, pair[::-1], pair)


def _check_shapes(where: str, q: jax.Array, k: jax.Array, v: jax.Array) -> None:
    if q.ndim != 4 or not q.shape == k.shape == v.shape:
        raise ValueError(
            f"{where}(q={q.shape}, k={k.shape}, v={v.shape}): q, k and v must have the same shape, [examples, tokens, "
            "heads, head size]. For grouped-query attention, repeat keys and values until they have as many heads as q."
        )


def _by_heads(q: jax.Array, k: jax.Array, v: jax.Array, axis_name: Any, layout: _Layout) -> jax.Array:
    """The attention of arrays [b, t, N, D]. One device computes long sequences as all models do."""
    if size(axis_name) > 1:
        tokens = q.shape[1] * size(axis_name)
        if isinstance(tokens, int) and blocks.is_long(tokens, tokens):
            blocks.note(
                tokens, "is not used by ring or zigzag attention. To use that kernel, switch to all_to_all_attention"
            )
        return _in_a_ring(q, k, v, axis_name, layout)
    standard = Standard(q.shape[-1] ** -0.5, causal=True)

    def formula(q: jax.Array, k: jax.Array, v: jax.Array, positions: jax.Array | None) -> jax.Array:
        if positions is None:  # the gradient of a ring keeps no scores
            return _in_a_ring(q, k, v, axis_name, layout)
        return standard_formula(standard, q, k, v, positions)

    return attend(formula, q, k, v, axis=-3, standard=standard)


def _in_a_ring(q: jax.Array, k: jax.Array, v: jax.Array, axis_name: Any, layout: _Layout) -> jax.Array:
    rules = functools.partial(_forward, layout=layout), functools.partial(_backward, layout=layout)
    out = with_gradient(*rules, *(jnp.swapaxes(x, 1, 2) for x in (q, k, v)), axis_name=axis_name)
    return jnp.swapaxes(out, 1, 2)


def _forward(q: jax.Array, k: jax.Array, v: jax.Array, axis_name: Any, layout: _Layout) -> tuple[jax.Array, tuple]:
    s, i = size(axis_name), index(axis_name)

    def visit(j: jax.Array, held: Tree, seen: _Seen) -> _Seen:
        return lax.cond(j <= i, *(functools.partial(_attend, part) for part in layout), seen, q, *held)

    nothing = jnp.zeros_like(q, jnp.float32)
    seen = _Seen(nothing, nothing[..., 0], jnp.full_like(nothing[..., 0], -jnp.inf))
    seen = _attend(_ALL, seen, q, k, v, causal=True)
    if s > 1:
        seen = _around(visit, (k, v), seen, axis_name)
    out = (seen.sum / seen.weight[..., None]).astype(q.dtype)
    return out, (q, k, v, out, seen.top + jnp.log(seen.weight))


def _backward(kept: tuple, g: jax.Array, axis_name: Any, layout: _Layout) -> tuple[jax.Array, ...]:
    q, k, v, out, logsumexp = kept
    s, i = size(axis_name), index(axis_name)
    along = jnp.sum(g.astype(jnp.float32) * out.astype(jnp.float32), axis=-1)
    moving = q, g, logsumexp, along

    def visit(j: jax.Array, held: Tree, gradients: tuple) -> tuple:
        dq, dk, dv = gradients
        came = shifted(dq, axis_name)  # in flight while the block is used
        of_q, of_k, of_v = lax.cond(j > i, *(functools.partial(_gradients, part) for part in layout), held, k, v)
        return came + of_q, dk + of_k, dv + of_v

    gradients = _gradients(_ALL, moving, k, v, causal=True)
    if s > 1:
        dq, dk, dv = _around(visit, moving, gradients, axis_name)
        gradients = shifted(dq.astype(q.dtype), axis_name), dk, dv
    return tuple(gradient.astype(x.dtype) for gradient, x in zip(gradients, (q, k, v), strict=True))


def _around(visit: Callable, moving: Tree, carry: Tree, axis_name: Any) -> Tree:
    """Passes `moving` around the ring: `visit(j, that of the device j before this one, carry)` for j = 1 to s - 1."""
    s = lax.axis_size(axis_name)

    def hop(state: tuple, j: jax.Array) -> tuple[tuple, None]:
        held, carry = state
        ahead = shifted(held, axis_name)
        return (ahead, visit(j, held, carry)), None

    (held, carry), _ = lax.scan(hop, (shifted(moving, axis_name), carry), jnp.arange(1, s - 1))
    return visit(jnp.int32(s - 1), held, carry)


def _attend(part: _Part | None, seen: _Seen, q: jax.Array, k: jax.Array, v: jax.Array, causal: bool = False) -> _Seen:
    """Adds a block to the softmax."""
    if part is None:
        return seen
    rows, columns = _within(part.queries, q), _within(part.keys, k)
    before = _Seen(*(x[:, :, rows] for x in seen))
    scores = _scores(q[:, :, rows], k[:, :, columns], causal)
    top = jnp.maximum(before.top, scores.max(-1))
    weights, shrink = jnp.exp(scores - top[..., None]), jnp.exp(before.top - top)
    values = _product("bnqk,bnkd->bnqd", weights.astype(v.dtype), v[:, :, columns])
    now = _Seen(before.sum * shrink[..., None] + values, before.weight * shrink + weights.sum(-1), top)
    return _Seen(*(lax.dynamic_update_slice_in_dim(x, y, rows.start, 2) for x, y in zip(seen, now, strict=True)))


def _gradients(part: _Part | None, moving: tuple, k: jax.Array, v: jax.Array, causal: bool = False) -> tuple:
    """Differentiates a block by q, k and v, each [b, N, t, D] float32; `moving` is (q, g, logsumexp, along)."""
    if part is None:
        return (jnp.zeros_like(k, jnp.float32),) * 3
    t, rows, columns = k.shape[2], _within(part.queries, k), _within(part.keys, k)
    q, g, logsumexp, along = (x[:, :, rows] for x in moving)
    k, v = k[:, :, columns], v[:, :, columns]
    weights = jnp.exp(_scores(q, k, causal) - logsumexp[..., None])
    of_weights = _product("bnqd,bnkd->bnqk", g, v)
    of_scores = (weights * (of_weights - along[..., None]) / math.sqrt(q.shape[-1])).astype(q.dtype)
    return (
        _filled(_product("bnqk,bnkd->bnqd", of_scores, k), rows, t),
        _filled(_product("bnqk,bnqd->bnkd", of_scores, q), columns, t),
        _filled(_product("bnqk,bnqd->bnkd", weights.astype(g.dtype), g), columns, t),
    )


def _scores(q: jax.Array, k: jax.Array, causal: bool) -> jax.Array:
    """Scaled scores, [b, N, queries, keys] float32."""
    scores = _product("bnqd,bnkd->bnqk", q, k) / math.sqrt(q.shape[-1])
    return jnp.where(jnp.tri(q.shape[2], dtype=bool)[None, None], scores, -jnp.inf) if causal else scores


def _product(spec: str, x: jax.Array, y: jax.Array) -> jax.Array:
    return jnp.einsum(spec, x, y, preferred_element_type=jnp.float32)


def _within(halves: tuple[int, int], x: jax.Array) -> slice:
    """A range of the tokens of x [b, N, t, D], from halves."""
    return slice(*(half * x.shape[2] // 2 for half in halves))


def _filled(x: jax.Array, where: slice, t: int) -> jax.Array:
    """Pads x with zeros to [b, N, t, D]."""
    return jnp.pad(x, ((0, 0), (0, 0), (where.start, t - where.stop), (0, 0)))
