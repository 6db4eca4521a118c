"""Messages of k numbers whose positions are plain indices, which is shortest and fastest for a small k.

Notation: d numbers, k of them kept.
"""

import math

import jax
import jax.numpy as jnp
import numpy as np

from jfed import _validate
from jfed.compress._encoded import Bound, Decoder, Encoded

FEW = 6  # for more, packed positions or a seed may be shorter


def check_amount(where: str, fraction: float | None, k: int | None) -> None:
    """Raises a `ValueError` unless exactly one of the two says how many numbers are kept."""
    if (fraction is None) == (k is None):
        raise ValueError(f"{where}(fraction={fraction}, k={k}): give one of them, such as 0.01 or k=1.")
    if fraction is None:
        _validate.at_least_one(where, "k", k, "it is the number of coordinates that are sent")
    elif not 0 < fraction <= 1:
        raise ValueError(f"{where}(fraction={fraction!r}): fraction must lie in (0, 1]; 0.01 keeps a hundredth.")


def amount(fraction: float | None, k: int | None, d: int) -> int:
    """The number of coordinates that are kept, from 1 to d."""
    return max(1, math.ceil(fraction * d - 1e-9)) if fraction else min(k or d, d)


def index_type(d: int) -> np.dtype:
    """The smallest unsigned type for positions below d."""
    return np.min_scalar_type(d - 1)


def message(name: str, x: jax.Array, positions: jax.Array, factor: float, bound: Bound) -> Encoded:
    """The numbers of `x` at different `positions` [k], times a factor."""
    decoder = Decoder(name, _placed, (x.shape, jnp.dtype(x.dtype).name), bound.error < 1, linear=False, bound=bound)
    values = factor * x.reshape(-1)[positions]
    return Encoded({"values": values}, {"positions": positions.astype(index_type(x.size))}, decoder)


def _placed(payload: dict, rest: dict, shape: tuple[int, ...], dtype: str) -> jax.Array:
    values, positions = payload["values"], rest["positions"].astype(jnp.int32)
    index = jnp.arange(math.prod(shape), dtype=jnp.int32)
    flat = jnp.zeros(index.shape, values.dtype)
    for j in range(len(values)):  # which fuses into its reader, as a scatter would not
        flat = jnp.where(index == positions[j], values[j], flat)
    return flat.reshape(shape).astype(dtype)
