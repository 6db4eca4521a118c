"""Tensor-parallel multilayer perceptrons and convolutional networks.

Layers are split alternately by columns, so that each device computes some outputs, and by rows, so that each takes some
inputs and partial results are summed; a pair of layers communicates once forward and once backward. In a convolution
these are output and input channels. The last layer is always split by rows: all devices hold all its outputs, and the
number of outputs need not be divisible.

Source: Shoeybi et al. 2019 (arXiv:1909.08053), section 3, of dense layers.

Notation: B examples, C channels, n devices.
"""

import math
from collections.abc import Callable, Sequence
from typing import NamedTuple

import jax
import jax.numpy as jnp
from jax import lax
from jax.sharding import PartitionSpec

from jfed._base import _validate
from jfed.core import Tree
from jfed.parallel.layers import conjugate, tensor
from jfed.parallel.layers._sizes import check_split


class Network(NamedTuple):
    """A model whose layers are split over the axis "tensor" of a mesh."""

    init: Callable  # (key) -> params
    apply: Callable  # (params, x [B, ...] floating, axis_name=None) -> [B, outputs], the same on all devices
    specs: Tree  # of PartitionSpecs, as params
    check: Callable  # (sizes) -> None; raises ValueError if the axis does not divide a dimension


class _Layer(NamedTuple):
    kernel: tuple[int, ...]  # [..., inputs, outputs]; [inputs, outputs], or of the window or image before them
    split: str  # "column", "row", or "sliced": a row layer whose inputs all devices hold


def mlp(*sizes: int) -> Network:
    """A multilayer perceptron with ReLU, split over a tensor axis.

    Sent by a device for B examples: a pair of layers all-reduces the outputs of its second layer forward and the
    gradient of its first layer's inputs backward, except for the inputs of the network. A last layer without a partner
    all-reduces its outputs forward, and gathers the gradient of its inputs.

    `sizes` are inputs, hidden units of each layer, and outputs; `params` is `{"layer_0": {"kernel": [in, out], "bias":
    [out]}, ...}`.

    >>> model = mlp(784, 200, 200, 10)
    >>> model.check({"tensor": 8})
    >>> params = jax.eval_shape(model.init, jax.random.key(0))  # their shapes
    >>> print(jax.eval_shape(model.apply, params, jnp.ones((5, 784))).shape)
    (5, 10)
    """
    if len(sizes) < 2:
        raise ValueError(
            f"mlp(sizes={sizes}): it needs at least two sizes, the number of inputs and the number of outputs. Write "
            "for example mlp(784, 200, 10)."
        )
    for size in sizes:
        _validate.at_least_one("mlp", "sizes", size, "give the width of each layer, as in mlp(784, 200, 10)")
    kernels = list(zip(sizes[:-1], sizes[1:], strict=True))
    names = [f"layer_{i}" for i in range(len(kernels))]
    return _network("mlp", names, kernels, sizes[:1])


def cnn(
    image_shape: Sequence[int], channels: Sequence[int], hidden: int, num_classes: int, *, kernel_size: int = 3
) -> Network:
    """A convolutional network split over a tensor axis: convolutions, then two dense layers.

    Convolutions have stride 1, and each is followed by ReLU and 2 x 2 max pooling.

    Args:
      image_shape: height, width, channels of `x` [B, height, width, channels].
      channels: output channels of each convolution.
      hidden: units of the first dense layer.
      num_classes: outputs.
      kernel_size: of the convolutions, which pad borders with 0.

    Returns:
      A `Network`. Its `params` have a "kernel" and a "bias" for each layer. Kernels are [size, size, in, out] in
      "conv_0" and so on, [height, width, channels, hidden] in "dense", and [hidden, num_classes] in "out".

    >>> model = cnn((28, 28, 1), (32, 64), 512, 10)
    >>> params = jax.eval_shape(model.init, jax.random.key(0))  # their shapes
    >>> print(jax.eval_shape(model.apply, params, jnp.ones((5, 28, 28, 1))).shape)
    (5, 10)
    """
    image_shape, channels = tuple(image_shape), tuple(channels)
    if len(image_shape) != 3:
        raise ValueError(
            f"cnn(image_shape={image_shape}): it needs three numbers. Give the height, width and channels of an image, "
            "such as (28, 28, 1)."
        )
    for name, values in {
        "image_shape": image_shape,
        "channels": channels,
        "hidden": (hidden,),
        "num_classes": (num_classes,),
        "kernel_size": (kernel_size,),
    }.items():
        for value in values:
            _validate.at_least_one(
                "cnn", name, value, "write for example cnn((28, 28, 1), channels=(32, 64), hidden=128, num_classes=10)"
            )
    *image, first = image_shape
    left = [size // 2 ** len(channels) for size in image]
    if not all(left):
        raise ValueError(
            f"cnn(channels={channels}): each convolution is followed by pooling, and {len(channels)} poolings shrink a "
            f"{image[0]} x {image[1]} image to nothing. Shorten channels to at most {int(math.log2(min(image)))} "
            "convolutions."
        )
    through = (first, *channels)
    kernels = [(kernel_size, kernel_size, *pair) for pair in zip(through[:-1], through[1:], strict=True)]
    names = [f"conv_{i}" for i in range(len(channels))] + ["dense", "out"]
    return _network("cnn", names, [*kernels, (*left, through[-1], hidden), (hidden, num_classes)], image_shape)


def _network(where: str, names: list[str], kernels: list[tuple[int, ...]], input_shape: tuple[int, ...]) -> Network:
    splits = ["column" if i % 2 == 0 else "row" for i in range(len(names))]
    if splits[-1] == "column":
        splits[-1] = "sliced"
    layers = {name: _Layer(kernel, split) for name, kernel, split in zip(names, kernels, splits, strict=True)}

    def init_fn(key: jax.Array) -> Tree:
        keys = jax.random.split(key, len(layers))
        return {name: _init(one, layer.kernel) for one, (name, layer) in zip(keys, layers.items(), strict=True)}

    def apply_fn(params: Tree, x: jax.Array, axis_name: str | None = None) -> jax.Array:
        flat = len(input_shape) == 1 and math.prod(x.shape[1:]) == input_shape[0]
        if x.ndim < 2 or not (flat or x.shape[1:] == input_shape) or not jnp.issubdtype(x.dtype, jnp.floating):
            wanted = ", ".join(map(str, input_shape))
            raise ValueError(
                f"{where}(x of shape {x.shape} and dtype {x.dtype}): the model expects floats of shape [batch, "
                f"{wanted}]. Reshape or convert x to match."
            )
        for name, layer in layers.items():
            if name.startswith("conv"):
                x = _pool(jax.nn.relu(_conv(params[name], x, layer.split, axis_name)))
            else:
                x = _dense(params[name], x, layer.split, axis_name)
                x = x if name == names[-1] else jax.nn.relu(x)
        return x

    def check_fn(sizes: dict[str, int]) -> None:
        n = sizes.get("tensor", 1)
        fix = f"Make that width a multiple of {n}, or give the axis a size that divides the width"
        for name, layer in layers.items():
            side, axis = ("outputs", -1) if layer.split == "column" else ("inputs", -2)
            check_split(where, layer.kernel[axis], f"{side} of its layer {name!r}", axis="tensor", devices=n, fix=fix)

    return Network(init_fn, apply_fn, {name: _specs(layer) for name, layer in layers.items()}, check_fn)


def _init(key: jax.Array, shape: tuple[int, ...]) -> Tree:
    """LeCun normal: variance 1 / fan-in."""
    kernel = jax.nn.initializers.lecun_normal()(key, (math.prod(shape[:-1]), shape[-1]), jnp.float32).reshape(shape)
    return {"kernel": kernel, "bias": jnp.zeros(shape[-1], jnp.float32)}


def _specs(layer: _Layer) -> Tree:
    before = (None,) * (len(layer.kernel) - 2)
    if layer.split == "column":
        return {"kernel": PartitionSpec(*before, None, "tensor"), "bias": PartitionSpec("tensor")}
    return {"kernel": PartitionSpec(*before, "tensor", None), "bias": PartitionSpec()}


def _conv(params: Tree, x: jax.Array, split: str, axis_name: str | None) -> jax.Array:
    if split == "column":
        x = conjugate.copied(x, axis_name)
    y = lax.conv_general_dilated(x, params["kernel"], (1, 1), "SAME", dimension_numbers=("NHWC", "HWIO", "NHWC"))
    if split == "row":
        y = conjugate.summed(y, axis_name)
    return y + params["bias"].reshape(1, 1, 1, -1)


def _pool(x: jax.Array) -> jax.Array:
    """2 x 2 max pooling; an odd last row or column is dropped."""
    b, height, width, channels = x.shape
    x = x[:, : height // 2 * 2, : width // 2 * 2]
    return x.reshape(b, height // 2, 2, width // 2, 2, channels).max((2, 4))


def _dense(params: Tree, x: jax.Array, split: str, axis_name: str | None) -> jax.Array:
    """A dense layer on [B, ..., inputs], over all axes except the first."""
    kernel, bias = params["kernel"], params["bias"]
    if split == "sliced":
        x = conjugate.sliced(x, axis_name, x.ndim - 1)
    x, kernel = x.reshape(x.shape[0], -1), kernel.reshape(-1, kernel.shape[-1])
    return (tensor.column_dense if split == "column" else tensor.row_dense)(x, kernel, bias, axis_name)
