"""Group and batch normalisation of images, with one pass over the pixels for the moments and one for their gradient.

Both norms (Wu and He 2018, arXiv:1803.08494; Ioffe and Szegedy 2015, arXiv:1502.03167) are made of two primitives, each
the transpose of the other for a fixed x:

    sums      (a; x) -> sum of a and of a x over the pixels of each image and channel
    affine    (t, s; x) -> t + s x, with t and s for each image and channel

Groups, masks and running statistics are then arithmetic on arrays [B, C], and derivatives of every order and mode
follow. On a CPU `sums` is a kernel of jfed. `affine` is always XLA's, which fuses it with the activation after it.

As in PyTorch, the result is `t + s x` and not `(x - mean) s`, so its rounding error is that of `s x`: in float32
about 1e-7 of the mean over the deviation.

Notation: B images of H x W pixels and C channels.
"""

import functools
from typing import Any

import jax
import jax.numpy as jnp
from jax.extend.core import Primitive
from jax.interpreters import ad, batching, mlir

from jfed import _axis, _kernels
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
    sums = _plain_sums(x, x) if _axis.is_sharded_explicitly(x) else _sums.bind(x, x)
    return [total / (x.shape[1] * x.shape[2]) for total in sums]


def _variance(mean: jax.Array, square: jax.Array) -> jax.Array:
    return jnp.maximum(0.0, square - jnp.square(mean))


def _normalised(
    x: jax.Array, mean: jax.Array, variance: jax.Array, scale: jax.Array, bias: jax.Array, epsilon: float
) -> jax.Array:
    """`mean` and `variance` are [B, C] or [1, C], `scale` and `bias` [C]."""
    factor = jax.lax.rsqrt(variance + epsilon) * scale[None]
    offset = bias[None] - mean * factor
    if _axis.is_sharded_explicitly(x, offset):  # only JAX's own operations have rules for that
        return _plain_affine(offset, factor, x)
    dtype = jnp.result_type(x, offset)
    offset, factor = (jnp.broadcast_to(c, (x.shape[0], x.shape[3])).astype(dtype) for c in (offset, factor))
    return _affine.bind(*_axis.vary_alike(offset, factor, x.astype(dtype)))


# The two primitives.


def _plain_sums(a: jax.Array, x: jax.Array) -> list[jax.Array]:
    return [a.sum((1, 2)), (a * x).sum((1, 2))]


def _native_sums(a: jax.Array, x: jax.Array) -> list[jax.Array]:
    return _kernels.call("pixel_sums", [jax.ShapeDtypeStruct((x.shape[0], x.shape[3]), x.dtype)] * 2, (), a, x)


def _plain_affine(offset: jax.Array, factor: jax.Array, x: jax.Array) -> jax.Array:
    return offset[:, None, None] + factor[:, None, None] * x


def _as_more_images(primitive: Primitive, operands: tuple, axes: tuple) -> tuple[Any, Any]:
    """The rule for `vmap`."""
    size = next(x.shape[axis] for x, axis in zip(operands, axes, strict=True) if axis is not None)
    stacked = [batching.bdim_at_front(x, axis, size) for x, axis in zip(operands, axes, strict=True)]
    found = primitive.bind(*(jax.lax.collapse(x, 0, 2) for x in stacked))
    found = jax.tree.map(lambda y: y.reshape(*stacked[0].shape[:2], *y.shape[1:]), found)
    return found, jax.tree.map(lambda y: 0, found)


def _sums_jvp(primals: tuple, tangents: tuple) -> tuple[list, list]:
    (a, x), (a_dot, x_dot) = primals, tangents
    total_dot, product_dot = _sums.bind(ad.instantiate_zeros(a_dot), x)
    if not isinstance(x_dot, ad.Zero):
        product_dot += _sums.bind(x_dot, a)[1]
    return _sums.bind(a, x), [total_dot, product_dot]


def _sums_transpose(cotangents: list, a: Any, x: jax.Array) -> list:
    return [_affine.bind(*map(ad.instantiate_zeros, cotangents), x), None]


def _affine_jvp(primals: tuple, tangents: tuple) -> tuple[jax.Array, jax.Array]:
    (offset, factor, x), (offset_dot, factor_dot, x_dot) = primals, tangents
    y_dot = _affine.bind(ad.instantiate_zeros(offset_dot), ad.instantiate_zeros(factor_dot), x)
    if not isinstance(x_dot, ad.Zero):
        y_dot += factor[:, None, None] * x_dot
    return _affine.bind(offset, factor, x), y_dot


def _affine_transpose(cotangent: Any, offset: Any, factor: Any, x: jax.Array) -> list:
    by_offset, by_factor = _sums.bind(ad.instantiate_zeros(cotangent), x)
    return [
        by_offset if ad.is_undefined_primal(offset) else None,
        by_factor if ad.is_undefined_primal(factor) else None,
        None,
    ]


def _sums_shapes(a: Any, x: Any) -> list:
    by_channel = x.sharding.update(spec=jax.sharding.PartitionSpec(None, None))
    return [x.update(shape=(x.shape[0], x.shape[3]), sharding=by_channel, weak_type=False)] * 2


_sums = Primitive("pixel_sums")
_sums.multiple_results = True
_sums.def_impl(_plain_sums)
_sums.def_abstract_eval(_sums_shapes)
mlir.register_lowering(_sums, mlir.lower_fun(_plain_sums, multiple_results=True))
mlir.register_lowering(_sums, _kernels.lowering(_native_sums, _plain_sums, multiple_results=True), "cpu")
batching.primitive_batchers[_sums] = functools.partial(_as_more_images, _sums)
ad.primitive_jvps[_sums] = _sums_jvp
ad.primitive_transposes[_sums] = _sums_transpose

_affine = Primitive("pixel_affine")
_affine.def_impl(_plain_affine)
_affine.def_abstract_eval(lambda offset, factor, x: x.update(weak_type=False))
mlir.register_lowering(_affine, mlir.lower_fun(_plain_affine, multiple_results=False))
batching.primitive_batchers[_affine] = functools.partial(_as_more_images, _affine)
ad.primitive_jvps[_affine] = _affine_jvp
ad.primitive_transposes[_affine] = _affine_transpose
