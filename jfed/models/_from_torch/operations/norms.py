"""Normalisation layers, in float32 or better. Inputs are [B, C, ...] for B examples and C channels."""

import functools
import math
from collections.abc import Callable, Sequence

import jax
import jax.numpy as jnp
from jax import Array, lax

from jfed.models._from_torch.operations.table import Call, Unsupported, operation
from jfed.tree import wide


@functools.partial(jax.custom_jvp, nondiff_argnums=(0,))
def _moments(mean_of: Callable, x: Array, *given: Array | None) -> tuple[Array, Array]:
    """Mean and variance by a linear function `mean_of(x, *given)`; two passes keep the variance of large numbers."""
    mean = mean_of(x, *given)
    return mean, mean_of(jnp.square(x - mean), *given)


@_moments.defjvp
def _moments_jvp(mean_of: Callable, primals: tuple, tangents: tuple) -> tuple[tuple, tuple]:
    # The variance does not change with the mean, and JAX would spend a pass on that sum of zero.
    (x, *given), (dx, *_) = primals, tangents
    mean, variance = _moments(mean_of, x, *given)
    return (mean, variance), (mean_of(dx, *given), 2 * mean_of((x - mean) * dx, *given))


def _normalised(x: Array, mean: Array, variance: Array, weight: Array | None, bias: Array | None, eps: float) -> Array:
    factor = lax.rsqrt(variance + eps)
    y = (x - mean) * (factor if weight is None else factor * weight)
    return y if bias is None else y + bias


@operation("_native_batch_norm_legit_no_training", channels_last=True)
def _fixed_norm(
    x: Array, weight: Array | None, bias: Array | None, mean: Array, variance: Array, momentum: float, eps: float
) -> tuple[Array]:
    del momentum
    return (jnp.moveaxis(_normalised(wide(jnp.moveaxis(x, 1, -1)), mean, variance, weight, bias, eps), -1, 1),)


def _batch_moments(x: Array, real: Array | None) -> tuple[Array, Array, Array]:
    """Mean and variance of each channel over the real rows, and the number of entries that they are taken from."""
    if real is not None and real.shape != x.shape[:1]:
        raise Unsupported(
            f"the input's first axis has {len(x)} rows, but the batch has {len(real)}, so jfed cannot exclude the "
            "padding rows of a short batch. Keep the batch as the first axis of BatchNorm's input, or use GroupNorm"
        )
    x = wide(jnp.moveaxis(x, 1, -1))
    rows = jnp.asarray(len(x), x.dtype) if real is None else real.sum(dtype=x.dtype)
    mean, variance = _moments(_over_rows, x, real)
    return mean.ravel(), variance.ravel(), rows * math.prod(x.shape[1:-1])


def _over_rows(x: Array, real: Array | None) -> Array:
    by_row = x.mean(range(1, x.ndim - 1), keepdims=True)
    return by_row.mean(0, keepdims=True, where=None if real is None else jnp.expand_dims(real, range(1, x.ndim)))


@operation("_native_batch_norm_legit.no_stats", takes_call=True, mixes_rows=True, channels_last=True)
def _without_running_statistics(
    call: Call, x: Array, weight: Array | None, bias: Array | None, training: bool, momentum: float, eps: float
) -> tuple[Array]:
    del training  # it uses the batch in both modes
    mean, variance, _ = _batch_moments(x, call.real)
    return _fixed_norm(x, weight, bias, mean, variance, momentum, eps)


@operation("_native_batch_norm_legit_functional", takes_call=True, mixes_rows=True, channels_last=True)
def _batch_norm(
    call: Call,
    x: Array,
    weight: Array | None,
    bias: Array | None,
    old_mean: Array,
    old_variance: Array,
    training: bool,
    momentum: float,
    eps: float,
) -> tuple[Array | None, ...]:
    if not training:
        return *_fixed_norm(x, weight, bias, old_mean, old_variance, momentum, eps), None, None, old_mean, old_variance
    y, *running = _by_the_batch(x, weight, bias, old_mean, old_variance, call.real, momentum, eps)
    return y, None, None, *running


@functools.partial(jax.jit, static_argnums=(6, 7))  # so that the layers of one shape are differentiated once
def _by_the_batch(
    x: Array,
    weight: Array | None,
    bias: Array | None,
    old_mean: Array,
    old_variance: Array,
    real: Array | None,
    momentum: float,
    eps: float,
) -> tuple[Array, ...]:
    """The normalised input, and the new running mean and variance."""
    mean, variance, count = _batch_moments(x, real)
    (y,) = _fixed_norm(x, weight, bias, mean, variance, momentum, eps)
    mean, variance, old_mean, old_variance = lax.stop_gradient((mean, variance, old_mean, old_variance))
    unbiased = jnp.where(count > 1, variance * count / jnp.maximum(count - 1, 1), old_variance)
    return y, *(old + momentum * (new - old) for old, new in ((old_mean, mean), (old_variance, unbiased)))


@operation("native_layer_norm")
def _layer_norm(x: Array, shape: Sequence[int], weight: Array | None, bias: Array | None, eps: float) -> tuple[Array]:
    x, mean_of = wide(x), functools.partial(jnp.mean, axis=range(-len(shape), 0), keepdims=True)
    return (_normalised(x, *_moments(mean_of, x), weight, bias, eps),)


@operation("native_group_norm", channels_last=True)
def _group_norm(
    x: Array, weight: Array | None, bias: Array | None, rows: int, channels: int, pixels: int, groups: int, eps: float
) -> tuple[Array]:
    x = wide(jnp.moveaxis(x, 1, -1))

    def mean_of(y: Array) -> Array:
        by_channel = y.sum(range(1, y.ndim - 1), keepdims=True) / pixels
        by_group = by_channel.reshape(rows, groups, -1).mean(2)
        return jnp.repeat(by_group, channels // groups, 1).reshape(by_channel.shape)

    return (jnp.moveaxis(_normalised(x, *_moments(mean_of, x), weight, bias, eps), -1, 1),)
