"""Chooses how an attention is computed."""

from collections.abc import Callable, Sequence

import jax
import jax.export

from jfed._base import _axis, _tracing
from jfed._jax import programs
from jfed.models._attention import blocks, cudnn, limits
from jfed.models._attention.standard import Standard


def attend(
    formula: Callable[..., jax.Array],
    q: jax.Array,
    k: jax.Array,
    v: jax.Array,
    by_query: Sequence[jax.Array | None] = (),
    *,
    axis: int,
    standard: Standard | str,
    hidden: limits.Hidden = limits.NOTHING,
    saves_memory: bool = False,
    for_formula: Callable[[jax.Array], jax.Array] = lambda x: x,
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
      standard: says that the formula is the standard one, which cuDNN may compute; or else, for a note, what it has
        beyond that, such as "a bias".
      hidden: the keys that a standard formula hides beyond its causal mask and window.
      saves_memory: whether a CPU takes blocks for lengths at which they cost it time.
      for_formula: what is done to keys and values unless the kernel takes them, such as repeating shared heads.

    Returns:
      The output, with the axes of `q`.
    """
    if any(map(jax.export.is_symbolic_dim, (q.shape[axis], k.shape[axis]))):
        return formula(q, for_formula(k), for_formula(v), None, *by_query)
    obstacle = None
    if blocks.has_gpu() and not _tracing.now().is_probe and programs.is_compiling():
        fused = cudnn.attended(q, k, v, axis, standard, hidden)
        if not isinstance(fused, cudnn.Declined):
            return fused
        obstacle = fused.reason
    k, v = for_formula(k), for_formula(v)
    is_long = blocks.is_long(q.shape[axis], k.shape[axis], saves_memory=saves_memory)
    if is_long and obstacle is not None:
        blocks.note(q.shape[axis], obstacle)
    if not is_long or _are_split(q, by_query, axis):
        return formula(q, k, v, None, *by_query)
    return blocks.attended(formula, q, k, v, by_query, axis)


def _are_split(q: jax.Array, by_query: Sequence[jax.Array | None], axis: int) -> bool:
    """Whether the queries are split over an explicit axis of devices, along which no loop can run."""
    places = [(q, axis), *((x, -2) for x in by_query if x is not None and x.ndim > 1)]
    return any(_axis.is_sharded_explicitly(x) and jax.typeof(x).sharding.spec[dim] for x, dim in places)
