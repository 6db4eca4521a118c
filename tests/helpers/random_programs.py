"""Seeded random convolutions, products, pools and elementwise programs of `lax`, and how to hold them against it."""

import functools
import math

import jax
import jax.numpy as jnp
import numpy as np
import pytest
from jax import lax

from helpers.float64 import enable_x64
from jfed import models
from jfed._cpu._kernels import library


def _has_a_compiler():
    try:
        return bool(library.compiler())
    except OSError:
        return False


needs_a_compiler = pytest.mark.skipif(not _has_a_compiler(), reason="needs a C compiler")


def draw(rng, *shapes, dtype=np.float32):
    return [rng.normal(size=shape).astype(dtype) for shape in shapes]


def whole(rng, low, high, count=None):
    """Python's integers from low to high."""
    return int(rng.integers(low, high + 1)) if count is None else tuple(rng.integers(low, high + 1, count).tolist())


def rarely_above_one(rng, high, count):
    return whole(rng, 1, high, count) if rng.random() < 0.5 else (1,) * count


def shuffled(rng, count):
    return tuple(rng.permutation(count).tolist())


def placed(sizes, axes):
    """The shape whose axes `axes` have these sizes."""
    return tuple(sizes[axes.index(axis)] for axis in range(len(axes)))


def convolution(rng, kind=None):
    """Any rank, layout, groups, strides, dilations and padding; a third is depthwise, a sixth fits Winograd's tiles."""
    rank, kind = whole(rng, 1, 3), kind or rng.choice(["any", "any", "any", "depthwise", "depthwise", "tiles"])
    groups, batch = whole(rng, 1, 3), whole(rng, 1, 5)
    inputs, outputs = (whole(rng, 1, int(rng.choice([3, 20, 70]))) for _ in range(2))
    taps, sides = whole(rng, 1, 7 - rank, rank), whole(rng, 1, (40, 12, 6)[rank - 1], rank)
    strides, spread, dilation = (rarely_above_one(rng, 3, rank) for _ in range(3))
    if kind == "depthwise":
        groups, inputs, outputs = whole(rng, 4, 40), int(rng.choice([1, 1, 2])), int(rng.choice([1, 1, 2]))
    if kind == "narrow":
        groups, inputs, outputs = whole(rng, 2, 12), whole(rng, 2, 9), whole(rng, 2, 8)
    if kind == "tiles":
        rank, taps, sides = 2, (int(rng.choice([3, 5])),) * 2, whole(rng, 8, 20, 2)
        (inputs, outputs), batch = (16 * n for n in whole(rng, 1, 5, 2)), whole(rng, 2, 9)
        strides = spread = dilation = (1, 1)
    padding = []
    for side, gap, tap, step in zip(sides, spread, taps, dilation, strict=True):
        length, (low, high) = (side - 1) * gap + 1, whole(rng, -1 if side > 2 else 0, 4, 2)
        padding.append((low, max(high, (tap - 1) * step + 1 - length - low)))
    by_batch = kind in ("any", "narrow") and rng.random() < 0.2
    layout = lax.ConvDimensionNumbers(*(shuffled(rng, rank + 2) for _ in range(3)))
    x = (groups * batch, inputs, *sides) if by_batch else (batch, groups * inputs, *sides)
    function = functools.partial(
        lax.conv_general_dilated,
        window_strides=strides,
        padding=padding,
        lhs_dilation=spread,
        rhs_dilation=dilation,
        dimension_numbers=layout,
        **{"batch_group_count" if by_batch else "feature_group_count": groups},
    )
    return function, draw(rng, placed(x, layout.lhs_spec), placed((groups * outputs, inputs, *taps), layout.rhs_spec))


def product(rng):
    """Up to two axes each of the batch, of either operand alone and of the sum, in any order."""
    lengths = [int(rng.choice([1, 3, 6, 17, 40])) for _ in range(4)]
    lengths[whole(rng, 1, 3)] = int(rng.choice([30, 300, 3000])) if math.prod(lengths) < 2000 else 5
    batch, left, right, summed = (
        [whole(rng, n // 2 + 1, n), 2][: whole(rng, 0, 2) or whole(rng, 0, 1)] for n in lengths
    )
    x, y = (shuffled(rng, len(batch + summed + free)) for free in (left, right))
    first, second, order = len(batch), len(batch + summed), shuffled(rng, len(batch + left + right))

    def function(a, b):
        return lax.dot_general(a, b, ((x[first:second], y[first:second]), (x[:first], y[:first]))).transpose(order)

    return function, draw(rng, placed(batch + summed + left, x), placed(batch + summed + right, y))


def pool(rng):
    """Sums and maxima over windows along any axes, of inputs with ties."""
    rank = whole(rng, 1, 3)
    axes, is_sum = shuffled(rng, rank + 2), rng.random() < 0.4
    window, strides = (placed((1, 1, *whole(rng, 1, 4, rank)), axes) for _ in range(2))
    if max(window) == 1:  # which would compute nothing
        window = placed((1, 1, *[2] * rank), axes)
    padding = placed(((0, 0), (0, 0), *(whole(rng, 0, 2, 2) for _ in range(rank))), axes)
    padding = [(min(low, size - 1), min(high, size - 1)) for (low, high), size in zip(padding, window, strict=True)]
    dilation = placed((1, 1, *rarely_above_one(rng, 2 if is_sum else 1, rank)), axes)
    (x,) = draw(rng, placed((whole(rng, 1, 4), whole(rng, 1, 40), *whole(rng, 7, 11, rank)), axes))
    start, operation = (0.0, lax.add) if is_sum else (-np.inf, lax.max)
    return lambda x: lax.reduce_window(x, start, operation, window, strides, padding, None, dilation), [np.round(2 * x)]


def elementwise(rng):
    """A chain of activations, norms, views, padding and joining, in which earlier arrays are used again."""
    shape = tuple(int(rng.choice([1, 2, 3, 8, 13, 32])) for _ in range(whole(rng, 1, 3)))
    shape = placed(
        (*shape, int(rng.choice([5, 48, 700, 5000]) if math.prod(shape) < 300 else 6)), shuffled(rng, len(shape) + 1)
    )
    seed = whole(rng, 0, 10**6)

    def function(x, y):
        steps, earlier = np.random.default_rng(seed), [x, y]
        for _ in range(8):
            others = [other for other in earlier if other.shape == x.shape]
            x = _step(steps, x, others[whole(steps, 0, len(others) - 1)])
            earlier.append(x)
        return x

    return function, draw(rng, shape, shape)


def _step(rng, x, other):
    axis, axes = whole(rng, 0, x.ndim - 1), shuffled(rng, x.ndim)[: whole(rng, 1, x.ndim)]
    smooth = [jnp.tanh, jax.nn.gelu, functools.partial(jax.nn.gelu, approximate=False), jax.nn.silu, lax.erf, jnp.sin]
    edges = (
        [(0, 0, 0)] * axis
        + [(*whole(rng, -(x.shape[axis] > 2), 2, 2), whole(rng, 0, 1))]
        + [(0, 0, 0)] * (x.ndim - axis - 1)
    )
    steps = [
        lambda: smooth[whole(rng, 0, len(smooth) - 1)](x),
        lambda: x * other + other,
        lambda: jnp.where((other > 0.1) ^ ~(x <= 0.3), x, 0.5 * other) / (1 + x**2),
        lambda: (x - x.mean(axes, keepdims=True)) * lax.rsqrt(jnp.mean(x * x, axes, keepdims=True) + 0.1),
        lambda: jax.nn.softmax(x, axis) + lax.stop_gradient(other).min(axes, keepdims=True),
        lambda: x.transpose(shuffled(rng, x.ndim)),
        lambda: x.swapaxes(axis, -1) + other.mean(axis, keepdims=True).swapaxes(axis, -1),
        lambda: x.reshape(placed(x.shape, shuffled(rng, x.ndim))),
        lambda: jnp.flip(x, axes) - other,
        lambda: lax.slice_in_dim(x, x.shape[axis] // 3, None, whole(rng, 1, 2), axis),
        lambda: lax.pad(x, other.mean(), edges),
        lambda: jnp.concatenate([2 * x, other], axis),
        lambda: x + jnp.any(other > 1, axis, keepdims=True).astype(x.dtype),
    ]
    return steps[whole(rng, 0, len(steps) - 1)]()


def norm(rng):
    """A norm over any axes with a mask, a scale and a bias, in rows that are short, long, or whole chunks."""
    shape = (whole(rng, 1, 5), whole(rng, 2, 90), int(rng.choice([7, 10, 48, 128, 192, 600, 2100])))
    axes = [(2,), (0, 1), (1, 2), (0, 1, 2)][whole(rng, 0, 3)]
    mask = rng.random([size if rng.random() < 0.6 else 1 for size in shape]) < 0.8

    def function(x, scale, bias):
        x = jnp.where(mask, x, 0.5 * x)
        factor = lax.rsqrt(jnp.mean(x * x, axes, keepdims=True)) * scale
        y = (x - x.mean(axes, keepdims=True)) * factor + bias
        return jnp.stack([jnp.tanh(y), x - x.max(axes, keepdims=True)], len(axes))

    return function, draw(rng, shape, *[(1, 1, shape[2])] * 2)


def resize(rng):
    """An interpolation to a larger or smaller image, whose matrices are banded."""
    batch, channels = whole(rng, 1, 3), int(rng.choice([3, 16, 40, 64]))
    before, after = ((batch, whole(rng, 2, int(rng.choice([30, 300]))), whole(rng, 2, 20), channels) for _ in range(2))
    method = str(rng.choice(["linear", "cubic", "lanczos3"]))
    return lambda x: jax.image.resize(x, after, method), draw(rng, before)


KINDS = {
    "convolution": convolution,
    "groups": functools.partial(convolution, kind="narrow"),
    "product": product,
    "pool": pool,
    "elementwise": elementwise,
    "norm": norm,
}


def with_gradients(function):
    """Makes `(*operands) -> (value, *gradients)`, for a cotangent that differs from entry to entry."""

    def value_and_gradients(*operands):
        y, pull = jax.vjp(function, *operands)
        return y, *pull(np.random.default_rng(0).normal(size=y.shape).astype(y.dtype))

    return value_and_gradients


def _in_double(x):
    return x.astype(np.float64) if jnp.issubdtype(x.dtype, jnp.floating) else x


def assert_equals_lax(function, operands, tolerance=2e-5, *, kernels=True):
    """Holds a function under `with_cpu_kernels` against plain XLA in float64; returns the text of its program."""
    lowered = jax.jit(models.with_cpu_kernels(function)).lower(*operands)
    text = lowered.as_text()
    assert ("@jfed_jobs" in text) == kernels
    # Tests compile without optimisation, with which a large convolution in float64 can take minutes.
    options = {"xla_backend_optimization_level": 3} if sum(map(np.size, operands)) > 50_000 else None
    with enable_x64():
        expected = jax.jit(lambda *operands: function(*map(_in_double, operands)), compiler_options=options)(*operands)
    types = jax.eval_shape(function, *operands)
    assert jax.tree.map(lambda x: (x.shape, x.dtype), lowered.out_info) == jax.tree.map(
        lambda x: (x.shape, x.dtype), types
    )
    for found, wanted in zip(*map(jax.tree.leaves, (lowered.compile()(*operands), expected)), strict=True):
        largest = np.abs(np.float64(wanted)).max(initial=1, where=np.isfinite(np.float64(wanted)))
        np.testing.assert_allclose(np.float64(found), np.float64(wanted), rtol=0, atol=tolerance * largest)
    return text
