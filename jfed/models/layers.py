"""Layers in plain JAX: functions that make parameters from a stream of keys, functions that apply them, and a max pool.

Names, shapes and initial values are those of flax NNX, whose layers draw a key for every parameter, even constant ones.

Notation: B examples in a batch, C channels.
"""

import functools
import itertools
import math
import operator
from collections.abc import Callable, Iterator
from typing import Any

import jax
import jax.numpy as jnp

from jfed._base import _validate
from jfed._host._xla_cpu import computed_once, on_cpu
from jfed._training import _labels
from jfed.core import Tree
from jfed.models._inner import labels, methods
from jfed.models.conv import in_a_model
from jfed.models.dense import linear
from jfed.models.vision import _norms
from jfed.tree import by_path, wide

Keys = Iterator[jax.Array]

_embedding_normal = jax.nn.initializers.variance_scaling(1.0, "fan_in", "normal", out_axis=0)
_CUT_DEVIATION = 0.87962566103423978  # of a standard normal variable between -2 and 2


def initialiser(make: Callable[[Keys], Tree]) -> Callable[[jax.Array | int], Tree]:
    """Makes `init(key)` of a function that makes parameters of a stream of keys, as one compiled program.

    `init` takes such a stream too.
    """
    made = jax.jit(lambda key: make(keys_from(key)))

    def init(key: jax.Array | int | Keys) -> Tree:
        return make(key) if isinstance(key, Iterator) else made(jax.random.key(key) if isinstance(key, int) else key)

    return init


def keys_from(key: jax.Array | int) -> Keys:
    """Yields `fold_in(key, 0)`, `fold_in(key, 1)` and so on; a number is used as a seed."""
    key = jax.random.key(key) if isinstance(key, int) else key
    return (jax.random.fold_in(key, i) for i in itertools.count())


def normal(draw: Callable, key: jax.Array, shape: tuple[int, ...], deviation: jax.Array | float) -> jax.Array:
    """Normal values, drawn as a vector: XLA takes seconds to compile draws of narrow matrices for a CPU.

    Args:
      draw: `(key, shape) -> array`, such as `jax.random.normal`.
      key: a random key.
      shape: the shape of the result.
      deviation: the factor by which the drawn values are scaled.

    Returns:
      An array of that shape.
    """
    drawn = computed_once(draw(key, (math.prod(shape),)))  # else its last factor is merged with the next, and rounded
    return drawn.reshape(shape) * deviation


def kernel(keys: Keys, *shape: int, dtype: Any = float) -> jax.Array:
    """Draws a kernel [..., inputs, outputs] of LeCun normal values.

    Args:
      keys: an iterator of random keys, of which one is consumed.
      *shape: the kernel's dimensions; all but the last make up the fan-in.
      dtype: the dtype of the kernel.

    Returns:
      The kernel, from a truncated normal distribution of variance 1 / fan-in.
    """
    deviation = jnp.sqrt(jnp.array(1 / math.prod(shape[:-1]), dtype)) / jnp.array(_CUT_DEVIATION, dtype)

    def draw(key: jax.Array, shape: tuple[int, ...]) -> jax.Array:
        return jax.random.truncated_normal(key, -2, 2, shape, dtype)

    return normal(draw, next(keys), shape, deviation)


def new_dense(keys: Keys, inputs: int, outputs: int) -> Tree:
    """Makes the parameters of `dense`.

    Args:
      keys: an iterator of random keys, of which two are consumed.
      inputs: the number of input features.
      outputs: the number of output features.

    Returns:
      A dict with a LeCun normal `"kernel"`, [inputs, outputs], and a `"bias"` of zeros, both float32.
    """
    weights = kernel(keys, inputs, outputs, dtype=jnp.float32)
    next(keys)
    return {"bias": jnp.zeros(outputs, jnp.float32), "kernel": weights}


@labels.layer
def dense(layer: Tree, x: jax.Array) -> jax.Array:
    """Applies a dense layer: [..., inputs] -> [..., outputs]."""
    dtype = jnp.result_type(x, layer["kernel"], layer["bias"])
    x, weights, bias = (jnp.asarray(a, dtype) for a in (x, layer["kernel"], layer["bias"]))
    return linear(x, weights) + bias.reshape((1,) * (x.ndim - 1) + (-1,))


def call_dense(params: Tree, request: methods.Request, key: jax.Array | None, real: jax.Array | None) -> jax.Array:
    """The mark `call` of a model that applies all its matrices by `dense`.

    Args:
      params: those of the model.
      request: the path of a dense layer, and its input.
      key: is not used.
      real: is not used.

    Returns:
      The output of that layer.
    """
    kernels = {path: x for path, x in by_path(params).items() if path.endswith("/kernel") and x.ndim == 2}
    if f"{request.name}/kernel" not in kernels or request.x is not None or len(request.args) != 1:
        paths = (path.removesuffix("/kernel") for path in kernels)
        raise ValueError(
            f"call({request.name!r}): in jfed's built-in models, call works only for a dense layer. Pass the path of "
            f"a dense layer and one positional input. {methods.suggestion(request.name, paths)}"
        )
    return dense(functools.reduce(operator.getitem, request.name.split("/"), params), *request.args)


def new_conv(keys: Keys, side: int, inputs: int, outputs: int) -> Tree:
    """Makes the parameters of `conv`, with a window of `side` x `side`.

    Args:
      keys: an iterator of random keys, of which one is consumed.
      side: the height and width of the kernel.
      inputs: the number of input channels.
      outputs: the number of output channels.

    Returns:
      A dict with a LeCun normal `"kernel"`, [side, side, inputs, outputs], and a `"bias"` of zeros.
    """
    return {"bias": jnp.zeros(outputs), "kernel": kernel(keys, side, side, inputs, outputs)}


@labels.layer
def conv(layer: Tree, x: jax.Array, **window: Any) -> jax.Array:
    """Applies a convolution with a bias: [B, H, W, inputs] -> [B, H', W', outputs].

    Args:
      layer: the parameters from `new_conv`.
      x: images or feature maps; images may be bytes.
      **window: the strides and the padding, which are passed to `conv2d`.

    Returns:
      The feature maps, before any activation.
    """
    dtype = jnp.result_type(x, layer["kernel"])
    x, weights = (jnp.asarray(a, dtype) for a in (x, layer["kernel"]))
    return in_a_model(x, weights, **window) + layer["bias"].reshape(1, 1, 1, -1)


def new_norm(keys: Keys, channels: int) -> Tree:
    """Makes the parameters of `layer_norm` and `group_norm`."""
    next(keys), next(keys)
    return {"bias": jnp.zeros(channels, jnp.float32), "scale": jnp.ones(channels, jnp.float32)}


@labels.layer
def layer_norm(layer: Tree, x: jax.Array) -> jax.Array:
    """Normalises each position over its channels: [..., C] -> [..., C]."""
    mean, variance = _moments(x, (x.ndim - 1,))
    return _normalised(layer, x, mean[..., None], variance[..., None])


@labels.layer
def group_norm(layer: Tree, x: jax.Array, groups: int) -> jax.Array:
    """Normalises each example over the positions and channels of a group: [B, H, W, C] -> [B, H, W, C].

    Args:
      layer: the parameters `"scale"` and `"bias"`, [C] each.
      x: the feature maps.
      groups: the number of groups, which must divide C.

    Returns:
      The feature maps after normalisation, scale and bias.
    """
    y = _norms.group_norm(x, layer["scale"], layer["bias"], groups=groups, epsilon=1e-6)
    return y.astype(jnp.result_type(x, layer["scale"], layer["bias"]))


def _moments(x: jax.Array, axes: tuple[int, ...]) -> tuple[jax.Array, jax.Array]:
    """Computes mean and variance in float32 or better, in one pass over `x`."""
    x = wide(x)
    mean = x.mean(axes)
    return mean, jnp.maximum(0.0, jnp.square(x).mean(axes) - jnp.square(mean))


def _normalised(layer: Tree, x: jax.Array, mean: jax.Array, variance: jax.Array) -> jax.Array:
    shape = (1,) * (x.ndim - 1) + (-1,)
    factor = jax.lax.rsqrt(variance + 1e-6) * layer["scale"].reshape(shape)
    y = (x - mean) * factor + layer["bias"].reshape(shape)
    return y.astype(jnp.result_type(x, layer["scale"], layer["bias"]))


def new_embedding(keys: Keys, vocabulary_size: int, width: int) -> Tree:
    """Makes the parameters of `embed`.

    Args:
      keys: an iterator of random keys, of which one is consumed.
      vocabulary_size: the number of tokens in the vocabulary.
      width: the embedding dimension.

    Returns:
      A dict with the table `"embedding"`, [vocabulary_size, width] float32.
    """
    return {"embedding": _embedding_normal(next(keys), (vocabulary_size, width), jnp.float32)}


@labels.layer
def embed(layer: Tree, tokens: jax.Array) -> jax.Array:
    """Looks up the embeddings of tokens: int [...] -> [..., width], in float32 or better.

    A token past the vocabulary gives NaN. Negative tokens count from its end, so texts may be padded with -1.
    """
    if not jnp.issubdtype(tokens.dtype, jnp.integer):
        raise ValueError(
            f"x of dtype {tokens.dtype}: an embedding layer needs integer tokens. Convert them with x.astype(int)."
        )
    _labels.refuse_negative_tokens(tokens)
    table = jnp.asarray(layer["embedding"])
    return jnp.take(wide(table), tokens, axis=0)


def rows(table: jax.Array, tokens: jax.Array) -> jax.Array:
    """`table[tokens]`, and NaN for a token below 0 or past the end: [V, ...] and [...] -> [..., ...]."""
    tokens = tokens.astype(jnp.promote_types(tokens.dtype, jnp.int32))  # uint8 may not hold V
    return jnp.take(table, jnp.where(tokens < 0, table.shape[0], tokens), axis=0)


def dropout(key: jax.Array | None, rate: float, x: jax.Array) -> jax.Array:
    """Drops entries with probability `rate` and scales up the others; without a key it does nothing.

    Args:
      key: a random key, or None in evaluation.
      rate: the dropout rate, from 0 to 1.
      x: the activations.

    Returns:
      An array like `x`, whose remaining entries are divided by `1 - rate`.
    """
    if key is None or rate == 0.0:
        return x
    if rate == 1.0:  # no division by zero, also in the gradient
        return jnp.zeros_like(x)
    keep = 1.0 - rate
    return jnp.where(jax.random.bernoulli(key, keep, x.shape), x / keep, jnp.zeros_like(x))


def max_pool(x: jax.Array, window: int = 2) -> jax.Array:
    """Takes the maximum over windows that do not overlap: [B, H, W, C] -> [B, H // window, W // window, C].

    Rows and columns left over at the end are dropped (VALID). Of equal values the first one gets the
    gradient, and NaN stays NaN, as in `jax.lax.reduce_window`. The gradient is one elementwise pass, where that of
    `reduce_window` is a select-and-scatter, which is slow on CPUs.

    >>> print(max_pool(jnp.arange(25.0).reshape(1, 5, 5, 1))[0, :, :, 0])
    [[ 6.  8.]
     [16. 18.]]
    """
    _validate.at_least_one("max_pool", "window", window, "2 is usual")
    b, h, w, c = x.shape
    h, w = h // window, w // window
    return _pool(x[:, : h * window, : w * window].reshape(b, h, window, w, window, c))


@jax.custom_jvp
def _pool(x: jax.Array) -> jax.Array:
    """Takes the maximum over each window: [B, H', window, W', window, C] -> [B, H', W', C]."""
    # The gradient of `jnp.max` looks for the entries equal to the maximum. XLA may compute its input twice, fused with
    # each use, and round differently; then no entry is equal. So this one uses the position of the maximum.
    return _first_largest(x)[0]


@_pool.defjvp
def _pool_jvp(primals: tuple, tangents: tuple) -> tuple[jax.Array, jax.Array]:
    (x,), (x_dot,) = primals, tangents
    y, place = _first_largest(x)
    window = x.shape[2]
    places = jnp.arange(window**2, dtype=jnp.int32).reshape(1, 1, window, 1, window, 1)
    return y, jnp.sum(jnp.where(place[:, :, None, :, None] == places, x_dot, 0), (2, 4), dtype=x_dot.dtype)


def _first_largest(x: jax.Array) -> tuple[jax.Array, jax.Array]:
    """Finds the largest entry of each window, or NaN, and its position in the window, row by row."""
    window = x.shape[2]
    return _first_largest_of([x[:, :, i, :, j] for i in range(window) for j in range(window)])


def _first_largest_of(entries: list[jax.Array]) -> tuple[jax.Array, jax.Array]:
    best, place = entries[0], jnp.zeros(entries[0].shape, jnp.int32)
    for at, entry in enumerate(entries[1:], 1):
        stays = (best >= entry) | jnp.isnan(best)
        best, place = jnp.where(stays, best, entry), jnp.where(stays, place, at)
    return jax.lax.optimization_barrier((best, place))  # else XLA searches again for each reader


def window_max(x: jax.Array, *, window: tuple, strides: tuple, padding: tuple) -> jax.Array:
    """Takes the maximum over windows that may overlap, with the values and gradient of `jax.lax.reduce_window`.

    A CPU compares the entries of a window one by one, as `max_pool` does. Other devices run `reduce_window`.

    Args:
      x: images [B, H, W, C] of floats.
      window: its height and width.
      strides: down and across.
      padding: `((top, bottom), (left, right))`, which is filled with minus infinity.

    Returns:
      Images [B, H', W', C].

    >>> print(window_max(jnp.arange(5.0).reshape(1, 1, 5, 1), window=(1, 3), strides=(1, 2), padding=((0, 0), (1, 1))))
    [[[[1.]
       [3.]
       [4.]]]]
    """
    edges = ((0, 0), *padding, (0, 0))

    def by_xla(x: jax.Array) -> jax.Array:
        return jax.lax.reduce_window(x, -jnp.inf, jax.lax.max, (1, *window, 1), (1, *strides, 1), edges)

    def one_by_one(x: jax.Array) -> jax.Array:
        if any(map(any, padding)):
            x = jax.lax.pad(x, jnp.array(-jnp.inf, x.dtype), [(low, high, 0) for low, high in edges])
        return max_pool(x, window[0]) if len({*window, *strides}) == 1 else _overlapping(x, window, strides)

    is_empty = any(n + sum(edge) < side for n, edge, side in zip(x.shape[1:3], padding, window, strict=True))
    return by_xla(x) if is_empty else on_cpu(x, cpu=one_by_one, default=by_xla)


@functools.partial(jax.custom_jvp, nondiff_argnums=(1, 2))
def _overlapping(x: jax.Array, window: tuple, strides: tuple) -> jax.Array:
    return _first_largest_of(_entries(x, window, strides))[0]


@_overlapping.defjvp
def _overlapping_jvp(window: tuple, strides: tuple, primals: tuple, tangents: tuple) -> tuple[jax.Array, jax.Array]:
    y, place = _first_largest_of(_entries(primals[0], window, strides))
    chosen = [jnp.where(place == at, entry, 0) for at, entry in enumerate(_entries(tangents[0], window, strides))]
    return y, sum(chosen[1:], chosen[0])


def _entries(x: jax.Array, window: tuple, strides: tuple) -> list[jax.Array]:
    """Each entry of all windows, row by row: [B, H', W', C]."""
    b, height, width, c = x.shape
    return [
        jax.lax.slice(x, (0, i, j, 0), (b, height - window[0] + i + 1, width - window[1] + j + 1, c), (1, *strides, 1))
        for i, j in itertools.product(*map(range, window))
    ]
