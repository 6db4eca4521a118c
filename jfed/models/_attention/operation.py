"""Chooses how an attention is computed."""

from collections.abc import Callable, Sequence

import jax
import jax.export

from jfed import _axis
from jfed.models._attention import blocks, cudnn


def attend(
    formula: Callable[..., jax.Array],
    q: jax.Array,
    k: jax.Array,
    v: jax.Array,
    by_query: Sequence[jax.Array | None] = (),
    *,
    axis: int,
    standard: cudnn.Standard | None = None,
    saves_memory: bool = False,
) -> jax.Array:
    """Computes `formula(q, k, v, None, *by_query)`, without holding the scores of all queries if they are many.

    Args:
      formula: `(q, k, v, positions, *by_query) -> output`, where each row of the output depends on one query. For a
        block it gets the positions of its queries, [t] int32, and for all queries None.
      q: the queries, [..., T, heads, D] or [..., heads, T, D].
      k: the keys, likewise; consecutive heads of the queries may share one.
      v: the values, likewise.
      by_query: masks and biases, [..., T or 1, keys], or None.
      axis: that of the tokens, -3 or -2.
      standard: says that the formula is the standard one, which cuDNN may compute.
      saves_memory: whether a CPU takes blocks for lengths at which they cost it time.

    Returns:
      The output, with the axes of `q`.
    """
    if any(map(jax.export.is_symbolic_dim, (q.shape[axis], k.shape[axis]))):
        return formula(q, k, v, None, *by_query)
    if standard is not None and (fused := cudnn.attended(q, k, v, axis, standard)) is not None:
        return fused
    is_long = blocks.is_long(q.shape[axis], k.shape[axis], saves_memory=saves_memory)
    if not is_long or _are_split(q, by_query, axis):
        return formula(q, k, v, None, *by_query)
    return blocks.attended(formula, q, k, v, by_query, axis)


def _are_split(q: jax.Array, by_query: Sequence[jax.Array | None], axis: int) -> bool:
    """Whether the queries are split over an explicit axis of devices, along which no loop can run."""
    places = [(q, axis), *((x, -2) for x in by_query if x is not None and x.ndim > 1)]
    return any(_axis.is_sharded_explicitly(x) and jax.typeof(x).sharding.spec[dim] for x, dim in places)
