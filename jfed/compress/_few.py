"""Messages of k numbers whose positions are plain indices, which is shortest and fastest for a small k.

Notation: d numbers, k of them kept.
"""

import math
from typing import Any, NamedTuple

import jax
import jax.numpy as jnp
import numpy as np

from jfed._base import _validate
from jfed._user_code._values import has_value
from jfed.compress import _select
from jfed.compress._encoded import Bound, Decoder, Encoded

FEW = 6  # for more, packed positions or a seed may be shorter
_BOUND_IT = "Also give an upper bound on the fraction, such as max_fraction=0.25"


class Count(NamedTuple):
    """An amount that is no fraction."""

    k: int


def amount_of(where: str, fraction: Any, k: int | None) -> float | Count:
    """The one of two arguments that says how many numbers are kept."""
    if fraction is None and k is not None:
        _validate.at_least_one(where, "k", k, "give the number of coordinates to send")
        return Count(k)
    if fraction is None or k is not None:
        raise ValueError(
            f"{where}(fraction={fraction}, k={k}): it needs exactly one of fraction and k. Give either the fraction of "
            "coordinates to keep or their number, such as 0.01 or k=1."
        )
    if callable(fraction):
        raise ValueError(
            f"{where}(fraction=<schedule>): a schedule changes the fraction, but the message must have a fixed size. "
            f"{_BOUND_IT}."
        )
    has_value(where, "fraction", fraction, _BOUND_IT)
    if not 0 < fraction <= 1:
        raise ValueError(
            f"{where}(fraction={fraction!r}): fraction must lie in (0, 1]. For example, use 0.01 to keep 1 % of the "
            "coordinates."
        )
    return fraction


def kept(amount: float | Count, d: int) -> int:
    """The number of coordinates that are kept, from 1 to d."""
    return min(amount.k, d) if isinstance(amount, Count) else max(1, math.ceil(amount * d - 1e-9))


def largest(x: jax.Array, k: int) -> Encoded:
    """The message of `top_k`."""
    k = min(k, x.size)
    return message("top_k", x, _select.few_largest(x.reshape(-1), k), 1.0, Bound.of_keeping(k / x.size))


def index_type(d: int) -> np.dtype:
    """The smallest unsigned type for positions below d."""
    return np.min_scalar_type(d - 1)


def message(name: str, x: jax.Array, positions: jax.Array, factor: float, bound: Bound) -> Encoded:
    """The numbers of `x` at different `positions` [k], times a factor."""
    decoder = Decoder(name, _placed, (x.shape, jnp.dtype(x.dtype).name), bound.error < 1, linear=False)
    values = factor * x.reshape(-1)[positions]
    return Encoded({"values": values}, {"positions": positions.astype(index_type(x.size))}, decoder, bound)


def _placed(payload: dict, rest: dict, shape: tuple[int, ...], dtype: str) -> jax.Array:
    values, positions = payload["values"], rest["positions"].astype(jnp.int32)
    index = jnp.arange(math.prod(shape), dtype=jnp.int32)
    flat = jnp.zeros(index.shape, values.dtype)
    for j in range(len(values)):  # which fuses into its reader, as a scatter would not
        flat = jnp.where(index == positions[j], values[j], flat)
    return flat.reshape(shape).astype(dtype)


def at_shuffled(x: jax.Array, positions: jax.Array) -> jax.Array:
    """The entries of an array at flat positions that `jfed.shuffle` has computed.

    Without the check of their bounds, LLVM of JAX 0.11 needs twice as long to compile for each round of a shuffle.
    """
    return x.reshape(-1).at[positions].get(mode="fill", fill_value=0)
