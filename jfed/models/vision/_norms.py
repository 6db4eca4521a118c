"""Group and batch normalisation of images (Wu and He 2018, arXiv:1803.08494; Ioffe and Szegedy 2015, arXiv:1502.03167).

Both take the means of x and of its square over the pixels of each image and channel. Groups, masks and running
statistics are then arithmetic on arrays [B, C], and a gradient passes over the pixels only twice.

As in PyTorch, the result is `t + s x` and not `(x - mean) s`, so its rounding error is that of `s x`: in float32
about 1e-7 of the mean over the deviation.

Notation: B images of H x W pixels and C channels.
"""

import functools

import jax
import jax.numpy as jnp

from jfed.tree import wide


# Compiled functions, so that layers of one shape are traced and differentiated once.
@functools.partial(jax.jit, static_argnames=("groups", "epsilon"))
def group_norm(x: jax.Array, scale: jax.Array, bias: jax.Array, *, groups: int, epsilon: float) -> jax.Array:
    """Normalises each image of `x` [B, H, W, C] over the pixels and channels of a group; float32 or better."""
    x = wide(x)
    images, channels = x.shape[0], x.shape[3]

    def over_group(by_channel: jax.Array) -> jax.Array:
        return jnp.repeat(by_channel.reshape(images, groups, channels // groups).mean(2), channels // groups, 1)

    mean, square = map(over_group, _moments(x))
    return _normalised(x, mean, _variance(mean, square), scale, bias, epsilon)


@functools.partial(jax.jit, static_argnames="epsilon")
def batch_norm(
    x: jax.Array, scale: jax.Array, bias: jax.Array, real: jax.Array | None, *, epsilon: float
) -> tuple[jax.Array, jax.Array, jax.Array]:
    """Normalises each channel of `x` [B, H, W, C] over all pixels of the images that `real`, [B] bool, marks.

    Returns the result, and the mean and the biased variance [C], in float32 or better.
    """
    x = wide(x)
    counted = None if real is None else real[:, None]
    mean, square = (by_image.mean(0, where=counted) for by_image in _moments(x))
    variance = _variance(mean, square)
    return _normalised(x, mean[None], variance[None], scale, bias, epsilon), mean, variance


@functools.partial(jax.jit, static_argnames="epsilon")
def fixed_norm(
    x: jax.Array, scale: jax.Array, bias: jax.Array, mean: jax.Array, variance: jax.Array, *, epsilon: float
) -> jax.Array:
    """Normalises each channel of `x` [B, H, W, C] by a given mean and variance [C]; float32 or better."""
    return _normalised(wide(x), mean[None], variance[None], scale, bias, epsilon)


def _moments(x: jax.Array) -> list[jax.Array]:
    """The means of `x` and of its square over the pixels, [B, C] each."""
    return [x.mean((1, 2)), jnp.square(x).mean((1, 2))]


def _variance(mean: jax.Array, square: jax.Array) -> jax.Array:
    return jnp.maximum(0.0, square - jnp.square(mean))


def _normalised(
    x: jax.Array, mean: jax.Array, variance: jax.Array, scale: jax.Array, bias: jax.Array, epsilon: float
) -> jax.Array:
    """`mean` and `variance` are [B, C] or [1, C], `scale` and `bias` [C]."""
    factor = jax.lax.rsqrt(variance + epsilon) * scale[None]
    offset = bias[None] - mean * factor
    return offset[:, None, None] + factor[:, None, None] * x
