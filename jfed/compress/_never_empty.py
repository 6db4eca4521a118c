"""Draws the noise of QSGD so that a message is not all zeros, for a loop that passes no key.

Such a loop seeds from the update and the parameters. After a message of zeros, full-batch descent would have the same
ones again, and so send zeros for ever.

Number j is sent with a probability p_j, and their sum S is at least 1. One number is picked, with the probabilities
r_j = p_j / S, and each other one is sent with (p_j - r_j) / (1 - r_j). So each keeps its distribution, and the message
its mean and its squared error.
"""

import math
from collections.abc import Callable

import jax
import jax.numpy as jnp

from jfed import _axis
from jfed.compress import _groups

_SURE = 32  # a sum S from which independent draws, which all fail with less than exp(-S), stay as they are
_BELOW_ONE = 1 - 2**-24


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
