"""Models with a convolutional part and dense layers whose units are split over workers, such as AlexNet.

Schemes send the features of the last convolution to all workers (Krizhevsky 2014, arXiv:1404.5997, section 4).

Notation: n workers, b examples, F features of an example; a layer has I inputs, O units.
"""

import functools
from collections.abc import Callable, Sequence
from typing import NamedTuple

import jax
import jax.numpy as jnp
import numpy as np
from jax import lax

from jfed._base import _axis, _validate
from jfed._user_code._values import has_value
from jfed.core import Tree
from jfed.parallel.layers.conjugate import assembled, gathered
from jfed.tree import wide_dtype


class Dense(NamedTuple):
    """Parameters of a dense layer, or of a worker's O / n units of it.

    Attributes:
      kernel: [I, O].
      bias: [O].
    """

    kernel: jax.Array
    bias: jax.Array


class HybridParams(NamedTuple):
    """Parameters of a `HybridModel`."""

    features: Tree  # the convolutional part
    dense: tuple[Dense, ...]  # the last layer gives the logits


class HybridModel(NamedTuple):
    """A deterministic model with a convolutional part and dense layers.

    Attributes:
      init: (key) -> HybridParams.
      features: (params.features, x [b, ...]) -> [b, F].
      activation: elementwise, between dense layers.
    """

    init: Callable
    features: Callable
    activation: Callable = jax.nn.relu


def whole(model: HybridModel) -> Callable:
    """The forward pass of a hybrid model on one device, `(params, x [B, ...], key=None) -> logits [B, O]`.

    >>> model = HybridModel(None, lambda p, x: p * x)
    >>> params = HybridParams(jnp.ones(()), (Dense(jnp.ones((1, 2)), jnp.zeros(2)),))
    >>> print(whole(model)(params, jnp.ones((3, 1))).shape)
    (3, 2)
    """

    def apply_fn(params: HybridParams, x: jax.Array, key: jax.Array | None = None) -> jax.Array:
        del key
        return dense_layers(params.dense, model.features(params.features, x), model.activation, None)

    return apply_fn


def dense_layers(
    layers: Sequence[Dense], h: jax.Array, activation: Callable, axis_name: str | tuple[str, ...] | None
) -> jax.Array:
    """Applies model-parallel dense layers to examples that all workers hold.

    Activations are gathered after every layer, and their gradients reduce-scattered. The gradient of `h` is that of
    this worker's units; the whole gradient is the sum over workers.

    `layers` are this worker's units, kernels [I, O / n]. `h` [b, F] and the result [b, O], in float32 or better, are
    the same on all workers. `axis_name` is None on one device.
    """
    *hidden, last = layers
    for layer in hidden:
        h = gathered(activation(_affine(layer, h)).astype(h.dtype), axis_name, 1)
    return assembled(_affine(last, h), axis_name, 1)


def _affine(layer, h):
    return jnp.dot(h, layer.kernel, preferred_element_type=wide_dtype(h)) + layer.bias[None]


def alexnet(
    image_shape: tuple[int, int, int] = (224, 224, 3),
    num_classes: int = 1000,
    *,
    width: float = 1.0,
    stem: tuple[int, int] = (11, 4),
    convolution: Callable | None = None,
) -> HybridModel:
    """AlexNet in one tower: five convolutions, three overlapping pools, three dense layers.

    64, 192, 384, 384 and 256 kernels, then 4096 and 4096 units (Krizhevsky 2014, arXiv:1404.5997, section 5), without
    response normalization and dropout. Kernels are initialised with He's normal distribution, biases with 0.

    Args:
      image_shape: (height, width, channels).
      num_classes: number of logits.
      width: factor of the numbers of kernels and units, except for the logits; rounded to at least 1.
      stem: (side, stride) of the first convolution; (5, 1) for images of about 30 pixels.
      convolution: `(x, kernel, *, strides, padding) -> y` in NHWC and HWIO, by default XLA's; on CPUs
        `jfed.models.conv2d` trains much faster inside compiled loops.

    Returns:
      A `HybridModel` of 61,838,248 parameters, 3,207,104 of them in convolutions.

    >>> shapes = jax.eval_shape(alexnet().init, jax.random.key(0))
    >>> print([sum(x.size for x in jax.tree.leaves(part)) for part in shapes])
    [3207104, 58631144]
    """
    for name, sizes, original in (("image_shape", image_shape, (224, 224, 3)), ("stem", stem, (11, 4))):
        if len(sizes) != len(original) or not all(_validate.is_whole(size, 1) for size in sizes):
            raise ValueError(
                f"alexnet({name}={sizes}): give whole numbers of at least 1, as a tuple of length {len(original)} such "
                f"as {original}."
            )
    _validate.at_least_one("alexnet", "num_classes", num_classes, "give the number of classes in your data")
    has_value("alexnet", "width", width, "Give a Python number, such as 0.25")
    _validate.positive(
        "alexnet", "width", width, "use 1 for the original AlexNet, or 0.0625 for a narrow one that trains on a CPU"
    )
    convolve = _xla_convolution if convolution is None else convolution
    if not callable(convolve):
        raise ValueError(f"alexnet(convolution={convolution!r}): give a function such as jfed.models.conv2d.")
    channels = [max(round(width * c), 1) for c in (64, 192, 384, 384, 256)]
    units = max(round(width * 4096), 1)
    sides, strides = (stem[0], 5, 3, 3, 3), (stem[1], 1, 1, 1, 1)
    pads, pools = (2, 2, 1, 1, 1), (True, True, False, False, True)
    left = list(image_shape[:2])
    for side, stride, pad, pool in zip(sides, strides, pads, pools, strict=True):
        left = [(size + 2 * pad - side) // stride + 1 for size in left]
        left = [(size - 3) // 2 + 1 for size in left] if pool else left
        if min(left) < 1:
            raise ValueError(
                f"alexnet(image_shape={tuple(image_shape)}, stem={tuple(stem)}): the strides and pooling layers shrink "
                "these images to nothing. Use a smaller stem (kernel size, stride), such as stem=(5, 1), or larger "
                "images."
            )

    def init_fn(key: jax.Array) -> HybridParams:
        keys = iter(jax.random.split(key, 8))

        def layer(*shape):
            scale = (2 / np.prod(shape[:-1])) ** 0.5
            return Dense(scale * jax.random.normal(next(keys), shape), jnp.zeros(shape[-1]))

        before = [image_shape[2], *channels[:-1]]
        kernels = tuple(layer(s, s, i, o) for s, i, o in zip(sides, before, channels, strict=True))
        widths = [left[0] * left[1] * channels[-1], units, units, num_classes]
        return HybridParams(kernels, tuple(layer(i, o) for i, o in zip(widths, widths[1:], strict=False)))

    def features_fn(params: Tree, x: jax.Array) -> jax.Array:
        if x.shape[1:] != tuple(image_shape):
            raise ValueError(
                f"alexnet(x of shape {x.shape}): the model expects images of shape [batch, "
                f"{', '.join(map(str, image_shape))}]. Resize the images, or build the model with their image_shape."
            )
        x = jnp.asarray(x, jnp.result_type(x, params[0].kernel))  # images may be bytes
        for layer, stride, pad, pool in zip(params, strides, pads, pools, strict=True):
            x = convolve(x, layer.kernel, strides=(stride, stride), padding=((pad, pad), (pad, pad)))
            x = jax.nn.relu(x + layer.bias[None, None, None])
            x = _overlapping_pool(x) if pool else x
        return x.reshape(x.shape[0], -1)

    return HybridModel(init_fn, features_fn)


def _xla_convolution(x, kernel, *, strides, padding):
    return lax.conv_general_dilated(x, kernel, strides, padding, dimension_numbers=("NHWC", "HWIO", "NHWC"))


def _overlapping_pool(x):
    """3 x 3 max pooling with stride 2, written with slices, whose gradient needs no scatter."""
    high, wide = ((size - 3) // 2 + 1 for size in x.shape[1:3])
    slices = [x[:, i : i + 2 * high - 1 : 2, j : j + 2 * wide - 1 : 2] for i in range(3) for j in range(3)]
    return functools.reduce(jnp.maximum, slices)


class Turns(NamedTuple):
    """The turns of a scheme for n workers."""

    collect: tuple[Callable, ...]  # one a turn: (x [b, ...], axis_name) -> examples that all workers hold, [b', ...]
    divisor: int  # b must be a multiple of it


Scheme = Callable[[int], Turns]
"""`(n) -> Turns`. Turns have equal sizes, and every example is in one; reverse mode sends gradients back."""


def assemble_all(n: int) -> Turns:
    """Scheme (a): all workers exchange all features at once, and compute on the whole batch.

    A worker with k bytes of features sends k (n - 1) bytes, and cannot compute meanwhile.

    >>> collect = functools.partial(assemble_all(2).collect[0], axis_name="workers")
    >>> print(jax.vmap(collect, axis_name="workers")(jnp.arange(4).reshape(2, 2)))
    [[0 1 2 3]
     [0 1 2 3]]
    """
    del n
    return Turns((lambda x, axis_name: gathered(x, axis_name, 0),), 1)


def in_turns(n: int) -> Turns:
    """Scheme (b): one worker after another sends its features to all others, and all compute on them.

    In its turn a worker with k bytes of features sends k (n - 1) bytes, and no other worker sends.

    >>> collect = functools.partial(in_turns(2).collect[1], axis_name="workers")
    >>> print(jax.vmap(collect, axis_name="workers")(jnp.arange(4).reshape(2, 2)))
    [[2 3]
     [2 3]]
    """
    return Turns(tuple(functools.partial(_from_one, worker=worker) for worker in range(n)), 1)


def in_parts(n: int) -> Turns:
    """Scheme (c): in each of n turns all workers exchange an n-th of their features, and compute on these.

    In each turn a worker with k bytes of features sends k (n - 1) / n bytes.

    >>> collect = functools.partial(in_parts(2).collect[1], axis_name="workers")
    >>> print(jax.vmap(collect, axis_name="workers")(jnp.arange(4).reshape(2, 2)))
    [[1 3]
     [1 3]]
    """
    return Turns(tuple(functools.partial(_part, part=part, parts=n) for part in range(n)), n)


def bytes_sent(features: int, widths: Sequence[int], *, batch_size: int, workers: int, itemsize: int = 4) -> int:
    """Bytes that a worker sends in a step of hybrid training, the same for every scheme.

    It counts all turns of a step. Gradients of P parameters are all-reduced, 2 P (n - 1) / n numbers. Activations of B
    examples are gathered before every dense layer, and their gradients scattered, each B I (n - 1) / n; logits are only
    gathered. Labels of 4 bytes are sent, too.

    `features` is P, the parameters of the convolutional part; `widths` are F and the units of every dense layer;
    `itemsize` is the bytes of a parameter and of an activation.

    >>> bytes_sent(3_207_104, [9216, 4096, 4096, 1000], batch_size=1024, workers=8)
    150817856
    """
    *inputs, logits = widths
    numbers = 2 * features + batch_size * (2 * sum(inputs) + logits)
    return -(-(itemsize * numbers + 4 * batch_size) * (workers - 1) // workers)


def _from_one(x, axis_name, worker):
    """Broadcasts from one worker, by a message to each other one."""
    others = [to for to in range(lax.axis_size(axis_name)) if to != worker]
    own = jnp.where(_axis.among((worker,), axis_name), x, jnp.zeros_like(x))
    return sum((_axis.permute(x, axis_name, [(worker, to)]) for to in others), start=own)


def _part(x, axis_name, part, parts):
    length = x.shape[0] // parts
    return gathered(x[part * length : (part + 1) * length], axis_name, 0)
