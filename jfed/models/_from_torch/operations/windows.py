"""Convolutions, pools and resizing.

They compute with channels last. The transposes around them cancel, or become strides, when the program is compiled.

Notation: n axes of positions, which come last in PyTorch.
"""

import functools
import math
from collections.abc import Callable, Sequence
from typing import Any

import jax.numpy as jnp
import numpy as np
import torch
from jax import Array, lax

from jfed.models._from_torch.operations.table import Call, operation

Sizes = Sequence[int]


def _each(sizes: Sizes | int, n: int) -> tuple[int, ...]:
    return tuple(np.broadcast_to(sizes, n).tolist())


@operation("convolution", channels_last=True)
def _convolution(
    x: Array,
    weight: Array,
    bias: Array | None,
    stride: Sizes,
    padding: Sizes,
    dilation: Sizes,
    transposed: bool,
    output_padding: Sizes,
    groups: int,
) -> Array:
    n, window = x.ndim - 2, weight.shape[2:]
    stride, padding, dilation, output_padding = (_each(s, n) for s in (stride, padding, dilation, output_padding))
    edges, spread = [(p, p) for p in padding], None
    if transposed:  # the weight is [inputs, outputs of a group, ...]
        by_group = weight.reshape(groups, -1, *weight.shape[1:]).swapaxes(1, 2)
        weight = jnp.flip(by_group.reshape(-1, *by_group.shape[2:]), range(2, n + 2))
        before = [d * (k - 1) - p for k, d, p in zip(window, dilation, padding, strict=True)]
        edges = [(low, low + more) for low, more in zip(before, output_padding, strict=True)]
        stride, spread = (1,) * n, stride
    axes = "DHW"[-n:]
    layout = f"N{axes}C", f"OI{axes}", f"N{axes}C"
    y = lax.conv_general_dilated(jnp.moveaxis(x, 1, -1), weight, stride, edges, spread, dilation, layout, groups)
    return jnp.moveaxis(y if bias is None else y + bias, -1, 1)


def _pooled(
    x: Array, identity: Any, combine: Callable, counts: Sizes, window: Sizes, stride: Sizes, padding: Sizes
) -> Array:
    """Reduces so many windows along each axis; with `ceil_mode` the last one reaches beyond the padding."""
    n = len(window)
    sizes = zip(x.shape[-n:], counts, window, stride, padding, strict=True)
    edges = [(p, max((count - 1) * s + k - size - p, 0)) for size, count, k, s, p in sizes]
    rows = (1,) * (x.ndim - n - 1)
    where = (*rows, *window, 1), (*rows, *stride, 1), [*[(0, 0)] * len(rows), *edges, (0, 0)]
    return jnp.moveaxis(lax.reduce_window(jnp.moveaxis(x, -n - 1, -1), identity, combine, *where), -1, -n - 1)


def _largest_of(x: Array, places: Sequence[np.ndarray]) -> tuple[Array, Array]:
    """The first largest entry of any windows, and its flat position; `places` is [windows, entries] for each axis."""
    n = len(places)
    grids = [np.expand_dims(p, tuple(a for a in range(2 * n) if a % n != axis)) for axis, p in enumerate(places)]
    positions = np.ravel_multi_index(grids, x.shape[-n:])
    positions = positions.reshape(*positions.shape[:n], -1)
    entries = x.reshape(*x.shape[:-n], -1)[..., positions]
    is_first = jnp.argmax(entries, -1, keepdims=True) == np.arange(positions.shape[-1])
    return jnp.where(is_first, entries, 0).sum(-1), jnp.where(is_first, positions, 0).sum(-1)


def _max_pool_with_places(
    n: int, call: Call, x: Array, window: Sizes, stride: Sizes = (), padding: Any = 0, dilation: Any = 1, *_: bool
) -> tuple[Array, Array]:
    places = []
    settings = (_each(sizes, n) for sizes in (window, stride or window, padding, dilation))
    for size, count, k, s, p, d in zip(x.shape[-n:], call.shape[-n:], *settings, strict=True):
        starts = np.arange(count)[:, None] * s - p
        first, last = starts % d, size - 1 - (size - 1 - starts) % d  # repeated in place of the padding
        places.append(np.clip(starts + np.arange(k) * d, first, last))
    return _largest_of(x, places)


def _max_pool(
    n: int, call: Call, x: Array, window: Sizes, stride: Sizes = (), padding: Any = 0, dilation: Any = 1, *_: bool
) -> Array:
    if max(_each(dilation, n)) > 1 or not jnp.issubdtype(x.dtype, jnp.floating):  # JAX has no gradient with dilation
        return _max_pool_with_places(n, call, x, window, stride, padding, dilation)[0]
    settings = (_each(sizes, n) for sizes in (window, stride or window, padding))
    return _pooled(x, -math.inf, lax.max, call.shape[-n:], *settings)


def _average_pool(
    n: int,
    call: Call,
    x: Array,
    window: Sizes,
    stride: Sizes = (),
    padding: Any = 0,
    ceil_mode: bool = False,
    counts_padding: bool = True,
    divisor: int | None = None,
) -> Array:
    del ceil_mode  # it is in the shape of the result
    settings = [_each(sizes, n) for sizes in (window, stride or window, padding)]
    lengths = []
    for size, count, k, s, p in zip(x.shape[-n:], call.shape[-n:], *settings, strict=True):
        starts, margin = np.arange(count) * s - p, p * counts_padding
        lengths.append(np.minimum(starts + k, size + margin) - np.maximum(starts, -margin))
    entries = functools.reduce(np.multiply.outer, lengths)
    entries = entries if np.ptp(entries) else entries.max()
    return _pooled(x, 0.0, lax.add, call.shape[-n:], *settings) / np.asarray(divisor or entries, x.dtype)


def _adaptive_windows(size: int, count: int) -> tuple[np.ndarray, np.ndarray]:
    """The first position of each window, and the one after its last, [count, 1]."""
    i = np.arange(count)[:, None]
    return i * size // count, -(-(i + 1) * size // count)


@operation("adaptive_max_pool2d adaptive_max_pool3d")
def _adaptive_max_pool(x: Array, counts: Sizes) -> tuple[Array, Array]:
    windows = map(_adaptive_windows, x.shape[-len(counts) :], counts)
    return _largest_of(x, [np.minimum(start + np.arange((end - start).max()), end - 1) for start, end in windows])


@operation("adaptive_avg_pool1d adaptive_avg_pool2d adaptive_avg_pool3d", takes_call=True)
def _adaptive_average_pool(call: Call, x: Array, counts: Sizes) -> Array:
    axes = range(x.ndim - len(counts), x.ndim)
    if set(counts) == {1}:
        return x.mean(axes, keepdims=True)
    for axis in axes:
        start, end = _adaptive_windows(x.shape[axis], call.shape[axis])
        i = np.arange(x.shape[axis])
        x = _mapped(x, axis, ((start <= i) & (i < end)) / (end - start))
    return x


@operation(
    "upsample_nearest1d.vec upsample_nearest2d.vec upsample_nearest3d.vec _upsample_nearest_exact1d.vec "
    "_upsample_nearest_exact2d.vec _upsample_nearest_exact3d.vec upsample_linear1d.vec upsample_bilinear2d.vec "
    "upsample_trilinear3d.vec upsample_bicubic2d.vec _upsample_bilinear2d_aa.vec _upsample_bicubic2d_aa.vec",
    takes_call=True,
)
def _resize(call: Call, x: Array, sizes: Sizes | None, *options: Any) -> Array:
    """Resizes axis by axis, with the weights that PyTorch gives when it resizes unit vectors."""
    *align_corners, factors = options
    ones = [1] * (x.ndim - 3)
    for i, length in enumerate(x.shape[2:]):
        units = torch.eye(length, dtype=torch.float64 if x.dtype == np.float64 else torch.float32, device="cpu")
        given = sizes and [*ones, sizes[i]], *align_corners, factors and [*ones, factors[i]]
        resized = call.target(units.reshape(length, 1, *ones, length), *given)
        x = _mapped(x, i + 2, resized.reshape(length, -1).numpy().T)
    return x


def _mapped(x: Array, axis: int, weights: np.ndarray) -> Array:
    """Applies a matrix [new length, old length] along an axis."""
    new, old = weights.shape
    nearest = weights.argmax(1)
    if not np.array_equal(weights, np.eye(old)[nearest]):
        last = jnp.tensordot(weights.astype(jnp.result_type(x, float)), x, (1, axis), precision="highest")
        return jnp.moveaxis(last, 0, axis)
    if np.array_equal(nearest, np.arange(old).repeat(new // old)):
        return x if new == old else jnp.repeat(x, new // old, axis)
    return jnp.take(x, nearest, axis)


for _n in (1, 2, 3):
    operation(f"max_pool{_n}d", takes_call=True)(functools.partial(_max_pool, _n))
    operation(f"max_pool{_n}d_with_indices", takes_call=True)(functools.partial(_max_pool_with_places, _n))
    operation(f"avg_pool{_n}d", takes_call=True)(functools.partial(_average_pool, _n))
