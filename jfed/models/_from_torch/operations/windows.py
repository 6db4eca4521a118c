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

_DENSE = 16  # a matrix product may take so many times the multiplications of a sum of gathered entries
_BLOCK = 64  # new entries of one such product, at most
_FEW_TAPS = 4
_EXACT = 2**24  # float32 holds all whole numbers below
_ANTIALIASING = (torch.ops.aten._upsample_bilinear2d_aa.vec, torch.ops.aten._upsample_bicubic2d_aa.vec)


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
    """The first largest entry of any windows, and its flat position; `places` is [windows, entries] for each axis.

    The axes are searched from the first, so that the largest gather moves whole rows.
    """
    n = len(places)
    batch, size = x.shape[:-n], math.prod(x.shape[-n:])
    dtype = np.float32 if size < _EXACT else np.int32  # the CPU kernels compute with floats
    largest, positions = lax.stop_gradient(x), jnp.arange(size, dtype=dtype).reshape(x.shape[-n:])
    for axis, along in enumerate(places, -n):
        entries, candidates = (_taken(array, axis % array.ndim, along) for array in (largest, positions))
        largest = entries.max(axis)
        is_largest = (entries == jnp.expand_dims(largest, axis)) | (entries != entries)
        positions = jnp.where(is_largest, candidates, size).min(axis)
    positions = positions.astype(np.int32)
    chosen = jnp.take_along_axis(x.reshape(*batch, size), lax.collapse(positions, len(batch)), -1, mode="clip")
    return chosen.reshape(positions.shape), positions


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
    places = [np.minimum(start + np.arange((end - start).max()), end - 1) for start, end in windows]
    largest, positions = _largest_of(x, places)
    window, rest = np.divmod(x.shape[-len(counts) :], counts)
    if not rest.any() and jnp.issubdtype(x.dtype, jnp.floating):  # a plain pool is faster
        largest = _pooled(x, -math.inf, lax.max, counts, window.tolist(), window.tolist(), [0] * len(counts))
    return largest, positions


@operation("adaptive_avg_pool1d adaptive_avg_pool2d adaptive_avg_pool3d", takes_call=True)
def _adaptive_average_pool(call: Call, x: Array, counts: Sizes) -> Array:
    axes = range(x.ndim - len(counts), x.ndim)
    if set(counts) == {1}:
        return x.mean(axes, keepdims=True)
    for axis in axes:
        start, end = _adaptive_windows(x.shape[axis], call.shape[axis])
        places = start + np.arange((end - start).max())
        x = _mapped(x, axis, np.minimum(places, end - 1), (places < end) / (end - start))
    return x


@operation(
    "upsample_nearest1d.vec upsample_nearest2d.vec upsample_nearest3d.vec _upsample_nearest_exact1d.vec "
    "_upsample_nearest_exact2d.vec _upsample_nearest_exact3d.vec upsample_linear1d.vec upsample_bilinear2d.vec "
    "upsample_trilinear3d.vec upsample_bicubic2d.vec _upsample_bilinear2d_aa.vec _upsample_bicubic2d_aa.vec",
    takes_call=True,
)
def _resize(call: Call, x: Array, sizes: Sizes | None, *options: Any) -> Array:
    """Resizes axis by axis, those that shrink first, with the weights that PyTorch uses."""
    *align_corners, factors = options
    ones, dtype = [1] * (x.ndim - 3), torch.float64 if x.dtype == np.float64 else torch.float32
    for i in np.argsort(np.divide(call.shape[2:], x.shape[2:]), kind="stable").tolist():
        given = sizes and [*ones, sizes[i]], *align_corners, factors and [*ones, factors[i]]

        def resize(rows: np.ndarray, given: tuple = given) -> np.ndarray:
            images = torch.from_numpy(rows).to(dtype).reshape(len(rows), 1, *ones, -1)
            return call.target(images, *given).reshape(len(rows), -1).numpy()

        old, new = x.shape[i + 2], call.shape[i + 2]
        scale = max(old / new, (old - 1) / max(new - 1, 1), 1 / factors[i] if factors else 1, 1)
        span = 4 * math.ceil(scale) + 2 if call.target in _ANTIALIASING else 4
        x = _mapped(x, i + 2, *_taps_of(resize, old, min(span, old)))
    return x


def _taps_of(resize: Callable[[np.ndarray], np.ndarray], length: int, span: int) -> tuple[np.ndarray, np.ndarray]:
    """The places and weights [new length, taps] of a linear function whose outputs read `span` adjacent inputs.

    Each output meets one tooth of a comb. A comb of ones gives its weight, and one of numbered teeth its place.
    """
    tooth, comb = np.divmod(np.arange(length), span)
    combs = (comb == np.arange(span)[:, None]).astype(float)
    weights, numbered = resize(combs).T, resize(combs * tooth).T
    teeth = np.divide(numbered, weights, out=np.zeros_like(weights), where=weights != 0)
    places = np.rint(teeth).astype(int) * span + np.arange(span)
    order = np.argsort(weights == 0, axis=1, kind="stable")[:, : max(np.count_nonzero(weights, 1).max(), 1)]
    places, weights = (np.take_along_axis(one, order, 1) for one in (places, weights))
    return np.where(weights == 0, places[:, :1], places), weights


def _mapped(x: Array, axis: int, places: np.ndarray, weights: np.ndarray) -> Array:
    """Along an axis, makes each new entry a weighted sum of some old ones; `places` and `weights` are [new, taps]."""
    (new, taps), old = places.shape, x.shape[axis]
    if taps == 1 and np.all(weights == 1):
        if np.array_equal(places[:, 0], np.arange(old).repeat(new // old)):
            return x if new == old else jnp.repeat(x, new // old, axis)
        return jnp.take(x, places[:, 0], axis, mode="clip")
    if taps * new <= old and taps <= _FEW_TAPS:
        terms = _taken(x, axis, places.T)
        return jnp.sum(
            terms * np.expand_dims(weights.T.astype(jnp.result_type(x, float)), tuple(range(2, x.ndim - axis + 1))),
            axis,
        )
    return _by_blocks(x, axis, places, weights)


def _by_blocks(x: Array, axis: int, places: np.ndarray, weights: np.ndarray) -> Array:
    """`_mapped` as a banded matrix: each block of new entries is a product with the few old ones that it reads."""
    (new, taps), old = places.shape, x.shape[axis]
    length = new if old <= _DENSE * taps else min(max((_DENSE - 2) * taps * new // old, 1), _BLOCK)
    block, within = np.divmod(np.arange(new)[:, None], length)
    first = np.minimum.reduceat(places.min(1), np.arange(0, new, length))
    offsets = places - first[block]
    matrices = np.zeros((len(first), length, offsets.max() + 1), jnp.result_type(x, float))
    np.add.at(matrices, (block, within, offsets), weights)
    if len(first) == 1:
        x = lax.slice_in_dim(x, first[0], first[0] + matrices.shape[2], axis=axis)
        return jnp.moveaxis(jnp.tensordot(matrices[0], x, (1, axis), precision="highest"), 0, axis)
    read = _taken(x, axis, np.minimum(first[:, None] + np.arange(matrices.shape[2]), old - 1))
    before, after = "abcde"[:axis], "fghij"[: x.ndim - axis - 1]
    y = jnp.einsum(f"{before}ko{after},kno->{before}kn{after}", read, matrices, precision="highest")
    return lax.slice_in_dim(y.reshape(*x.shape[:axis], -1, *x.shape[axis + 1 :]), 0, new, axis=axis)


def _taken(x: Array, axis: int, places: np.ndarray) -> Array:
    """The entries at some places along an axis, in whose stead come the axes of `places`."""
    are_all = np.array_equal(places.ravel(), np.arange(x.shape[axis]))
    entries = x if are_all else jnp.take(x, places.ravel(), axis, mode="clip")
    return entries.reshape(*x.shape[:axis], *places.shape, *x.shape[axis + 1 :])


for _n in (1, 2, 3):
    operation(f"max_pool{_n}d", takes_call=True)(functools.partial(_max_pool, _n))
    operation(f"max_pool{_n}d_with_indices", takes_call=True)(functools.partial(_max_pool_with_places, _n))
    operation(f"avg_pool{_n}d", takes_call=True)(functools.partial(_average_pool, _n))
