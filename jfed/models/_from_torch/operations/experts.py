"""Operations of mixtures of experts, which count the tokens of each expert and multiply them in groups."""

import jax.numpy as jnp
from jax import Array, lax

from jfed.models import _grouped
from jfed.models._from_torch.operations.table import Unsupported, operation


@operation("histc")
def _histogram(x: Array, bins: int = 100, low: Array | float = 0, high: Array | float = 0) -> Array:
    """Counts in bins of equal width; the last one includes `high`. Equal bounds mean the range of the data."""
    x = lax.stop_gradient(x).reshape(-1, 1).astype(jnp.promote_types(x.dtype, jnp.float32))
    if low == high:
        margin = x.min() == x.max()
        low, high = x.min() - margin, x.max() + margin
    # No division: XLA multiplies by the reciprocal, which can move a whole number on an edge into the bin below.
    reaches = (x - low) * bins >= jnp.arange(bins, dtype=x.dtype) * (high - low)
    from_each_bin = jnp.sum(reaches & (x <= high), axis=0)
    return -jnp.diff(from_each_bin, append=0)


@operation("_grouped_mm transformers.grouped_mm_fallback")
def _grouped_product(
    rows: Array, matrices: Array, ends: Array | None = None, bias: Array | None = None, out_dtype: object = None
) -> Array:
    del out_dtype  # the graph converts the result
    if ends is None or bias is not None or (rows.ndim, matrices.ndim) != (2, 3):
        raise Unsupported(
            "jfed supports it only for rows [M, K] and matrices [G, K, N], with offsets and without a bias. Use "
            "torch.bmm for other shapes, and add any bias in a separate step"
        )
    return _grouped.product(rows, matrices, jnp.diff(ends, prepend=0))
