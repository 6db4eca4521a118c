"""Draws so that a message is not all zeros, for a loop that passes no key.

Such a loop seeds from the update and the parameters. After a message of zeros, full-batch descent would have the same
ones again, and so send zeros for ever.

In QSGD, number j is sent with a probability p_j, and their sum S is at least 1. One number is picked, with the
probabilities r_j = p_j / S, and each other one is sent with (p_j - r_j) / (1 - r_j). So each keeps its distribution,
and the message its mean and its squared error.

A sparsifier draws its k positions again until one has a number that matters, and divides each value by the factor
by which that has raised its chance, which keeps its mean. Only with k = 1, a negligible number is never sent.
"""

import math
from collections.abc import Callable

import jax
import jax.numpy as jnp

from jfed._base import _axis, _noise
from jfed.compress import _groups

_SURE = 32  # a sum S from which independent draws, which all fail with less than exp(-S), stay as they are
_BELOW_ONE = 1 - 2**-24
_NEGLIGIBLE = 2**-12  # of the largest magnitude; a step along a smaller number alone may be lost in rounding


def noise(uniform: Callable[..., jax.Array], x: jax.Array, per: _groups.Per, levels: int) -> Callable[..., jax.Array]:
    """Takes the place of `Source.noise`, `uniform`, for `qsgd(levels, per=per)` of an array."""
    x, size = x.astype(jnp.float32), _groups.size(x, per)
    y, axes = _groups.in_groups(x, per) or (jnp.pad(x.reshape(-1), (0, -x.size % size)).reshape(-1, size), (1,))
    norm = jnp.sqrt(jnp.sum(y * y, axes, keepdims=True))
    total = levels * jnp.sum(jnp.abs(y), axes, keepdims=True) / norm

    def with_one_picked() -> jax.Array:
        own, chances = uniform(y.shape), levels * jnp.abs(y) / norm
        race = chances / -jnp.log(uniform(y.shape, first=y.size))  # each wins in proportion to its chance
        picked = chances / total
        is_sent = (race == jnp.max(race, axes, keepdims=True)) | (own * (1 - picked) < chances - picked)
        may_be_empty = (total < _SURE) & (jnp.max(chances, axes, keepdims=True) < 1)
        return jnp.where(may_be_empty, jnp.where(is_sent == (y > 0), jnp.float32(_BELOW_ONE), 0), own)

    is_at_risk = jnp.nansum(total) < _SURE
    drawn = jax.lax.cond(is_at_risk, with_one_picked, lambda: _axis.typed_like(uniform(y.shape), y))

    def part(shape: tuple[int, ...], first: int = 0) -> jax.Array:
        return drawn if shape == drawn.shape else drawn.reshape(-1)[first : first + math.prod(shape)].reshape(shape)

    return part


def seed(
    first: jax.Array, positions: Callable[[jax.Array], jax.Array], x: jax.Array, k: int
) -> tuple[jax.Array, jax.Array]:
    """Finds a seed whose positions have a number that matters, unless an array has none.

    Args:
      first: [2] uint32, the seed to try first.
      positions: maps a seed to k different flat positions, drawn uniformly.
      x: the array.
      k: the number of positions.

    Returns:
      The seed, and the factors that keep the numbers of `x` unbiased, like `x`.
    """
    magnitudes = jnp.abs(jax.lax.stop_gradient(x)).reshape(-1).astype(jnp.promote_types(x.dtype, jnp.float32))
    matters = ~(magnitudes < _NEGLIGIBLE * jnp.max(magnitudes))  # all do beside a NaN, and all zeros

    def following(words: jax.Array) -> jax.Array:
        return _noise.scramble(words + jnp.arange(1, 3, dtype=jnp.uint32))

    first = _axis.typed_like(first, matters)
    words = jax.lax.while_loop(lambda words: ~jnp.any(matters[positions(words)]), following, first)

    def chance(draws: int, size: int) -> jax.Array:
        """That some of so many different positions below `size` have a number that matters."""
        return -jnp.expm1(jnp.sum(jnp.log1p(-jnp.minimum(jnp.sum(matters) / (size - jnp.arange(draws)), 1))))

    of_negligible = chance(k, x.size) / chance(k - 1, x.size - 1) if k > 1 else 1.0  # it needs another beside it
    return words, jnp.where(matters, chance(k, x.size), of_negligible).reshape(x.shape).astype(x.dtype)
