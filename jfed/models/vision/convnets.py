"""Convolutional classifiers without shortcuts: VGG, LeNet-5, and the CNNs of PFLlib, TFF, FedProto and HeteroFL.

Images are [B, height, width, channels]: floats, or bytes, which a model divides by 255. The head of each model is its
last dense layer, `params["head"]`.
"""

import math
from typing import NamedTuple

import jax
import jax.numpy as jnp

from jfed._base import _origins, _validate
from jfed.core import Tree
from jfed.models import layers, submodels
from jfed.models.interface import Model
from jfed.models.vision import _units
from jfed.models.vision._units import ImageShape, Mode


@_origins.recorded
def vgg11(
    image_shape: ImageShape = (32, 32, 3), num_classes: int = 10, *, norm: str = "group", groups: int | None = None
) -> Model:
    """Builds VGG-11 (Simonyan and Zisserman 2014, arXiv:1409.1556) as it is used for CIFAR, with one dense layer.

    Each of its eight 3x3 convolutions has a bias and a norm. A 2x2 max pool ends each of five stages unless a side is
    down to one pixel, and the features are the means of the last 512 channels, so it reads images of any size.

    Args:
      image_shape: (height, width, channels).
      num_classes: the number of logits.
      norm: "group" (GroupNorm), or "batch" (BatchNorm), whose running statistics are averaged with the parameters.
      groups: of the group norm; by default 2.

    Returns:
      A classifier.

    >>> sum(leaf.size for leaf in jax.tree.leaves(jax.eval_shape(vgg11().init, jax.random.key(0))))
    9231114
    """
    return _vgg("vgg11", (1, 1, 2, 2, 2), image_shape, num_classes, norm, groups)


@_origins.recorded
def vgg16(
    image_shape: ImageShape = (32, 32, 3), num_classes: int = 10, *, norm: str = "group", groups: int | None = None
) -> Model:
    """Builds VGG-16 (Simonyan and Zisserman 2014, arXiv:1409.1556) as it is used for CIFAR, with one dense layer.

    It has thirteen convolutions in the five stages of `vgg11`, and reads images of any size.

    Args:
      image_shape: (height, width, channels).
      num_classes: the number of logits.
      norm: "group" (GroupNorm), or "batch" (BatchNorm), whose running statistics are averaged with the parameters.
      groups: of the group norm; by default 2.

    Returns:
      A classifier.

    >>> sum(leaf.size for leaf in jax.tree.leaves(jax.eval_shape(vgg16().init, jax.random.key(0))))
    14728266
    """
    return _vgg("vgg16", (2, 2, 3, 3, 3), image_shape, num_classes, norm, groups)


def _vgg(
    where: str, depths: tuple[int, ...], image_shape: ImageShape, num_classes: int, norm: str, groups: int | None
) -> Model:
    image_shape = _units.checked_sizes(where, image_shape, num_classes)
    normalisation = _units.checked_norm(where, norm, groups, 64)
    layout: Tree = {"head": _units.with_bias(512, num_classes)}
    inputs = image_shape[2]
    for stage, (depth, outputs) in enumerate(zip(depths, (64, 128, 256, 512, 512), strict=True)):
        for i in range(depth):
            conv = _units.kernel(3, inputs, outputs) | {"bias": _units.Initial((outputs,))}
            unit = {"conv": conv, "norm": _units.norm_layer(normalisation, outputs)}
            layout.setdefault(f"stage_{stage}", {})[f"unit_{i}"] = unit
            inputs = outputs

    def forward(params: Tree, x: jax.Array, mode: Mode) -> tuple[jax.Array, jax.Array]:
        x = _units.pixels(where, x, image_shape, params["head"]["kernel"].dtype, any_side=True)
        for stage, depth in enumerate(depths):
            for i in range(depth):
                unit = params[f"stage_{stage}"][f"unit_{i}"]
                x = jax.nn.relu(_units.normalised(mode, unit["norm"], layers.conv(unit["conv"], x)))
            if min(x.shape[1:3]) > 1:
                x = layers.max_pool(x)
        features = x.mean((1, 2))
        return features, layers.dense(params["head"], features)

    paths = [f"stage_{stage}/unit_{i}" for stage, depth in enumerate(depths) for i in range(depth)]
    units = _normalised_in_sequence(paths) if norm == "batch" else submodels.mixing(f"use {where} with norm='batch'")
    return submodels.declared(_units.model(layout, forward, normalisation), units)


def _normalised_in_sequence(paths: list[str]) -> submodels.Layers:
    """The units of convolutions with a norm each, below these paths, and of the head after them."""
    convolutions = submodels.in_sequence([f"{path}/conv" for path in paths] + ["head"])
    return {**convolutions, **{f"{path}/norm": f"{path}/conv" for path in paths}}


@_origins.recorded
def heterofl_cnn(image_shape: ImageShape = (28, 28, 1), num_classes: int = 10, *, width: float = 1.0) -> Model:
    """Builds the CNN of HeteroFL (Diao et al. 2021, arXiv:2010.01264).

    It has padded 3x3 convolutions to 64, 128, 256 and 512 channels, each with a bias, BatchNorm and ReLU, and the first
    three with a 2x2 max pool. The features are the means of the last channels. Kernels start LeCun normal, with three
    times the variance of the authors'.

    Args:
      image_shape: (height, width, channels), with sides of at least 8.
      num_classes: the number of logits.
      width: multiplies the channels, which are rounded up; the paper's levels a to e are 1 to 1/16.

    Returns:
      A classifier.

    >>> params = jax.eval_shape(heterofl_cnn().init, jax.random.key(0))
    >>> params["head"]["kernel"].shape
    (512, 10)
    """
    image_shape = _units.checked_sizes("heterofl_cnn", image_shape, num_classes, least_side=8)
    _validate.positive("heterofl_cnn", "width", width, "the paper uses widths from 0.0625 to 1")
    norm = _units.Norm("batch", None)
    channels = [image_shape[2], *(math.ceil(width * whole) for whole in (64, 128, 256, 512))]
    paths = [f"unit_{i}" for i in range(4)]
    layout: Tree = {"head": _units.with_bias(channels[-1], num_classes)}
    for path, inputs, outputs in zip(paths, channels[:-1], channels[1:], strict=True):
        layout[path] = {"conv": _units.with_bias(3, 3, inputs, outputs), "norm": _units.norm_layer(norm, outputs)}

    def forward(params: Tree, x: jax.Array, mode: Mode) -> tuple[jax.Array, jax.Array]:
        x = _units.pixels("heterofl_cnn", x, image_shape, params["head"]["kernel"].dtype, any_side=False)
        for path in paths:
            x = _units.normalised(mode, params[path]["norm"], layers.conv(params[path]["conv"], x))
            x = jax.nn.relu(x if path == paths[-1] else layers.max_pool(x))  # max and relu commute
        features = x.mean((1, 2))
        return features, layers.dense(params["head"], features)

    return submodels.declared(_units.model(layout, forward, norm), _normalised_in_sequence(paths))


@_origins.recorded
def pfllib_cnn(image_shape: ImageShape = (28, 28, 1), num_classes: int = 10) -> Model:
    """Builds the CNN of PFLlib, which is that of FedAvg without padding.

    Its layers are a 5x5 convolution to 32 channels, a 2x2 max pool, a 5x5 convolution to 64 channels, a pool, and 512
    ReLU units. `image_shape` is (height, width, channels), with sides of at least 16.

    >>> sum(leaf.size for leaf in jax.tree.leaves(jax.eval_shape(pfllib_cnn((32, 32, 3)).init, jax.random.key(0))))
    878538
    """
    return _small_cnn("pfllib_cnn", (_Conv(5, 32), _Conv(5, 64)), (512,), image_shape, num_classes)


@_origins.recorded
def tff_cnn(image_shape: ImageShape = (28, 28, 1), num_classes: int = 10) -> Model:
    """Builds the CNN with dropout that Reddi et al. 2021 (arXiv:2003.00295) train on EMNIST in TensorFlow Federated.

    Its layers are 3x3 convolutions without padding to 32 and to 64 channels, a 2x2 max pool, dropout of 0.25, 128 ReLU
    units, and dropout of 0.5. `image_shape` is (height, width, channels), with sides of at least 6.

    >>> sum(leaf.size for leaf in jax.tree.leaves(jax.eval_shape(tff_cnn(num_classes=62).init, jax.random.key(0))))
    1206590
    """
    convolutions = _Conv(3, 32, pool=False), _Conv(3, 64)
    return _small_cnn("tff_cnn", convolutions, (128,), image_shape, num_classes, dropout=(0.25, 0.5))


@_origins.recorded
def lenet5(image_shape: ImageShape = (28, 28, 1), num_classes: int = 10) -> Model:
    """Builds LeNet-5 with ReLU and max pools, as MOON uses it (Li et al. 2021, arXiv:2103.16257).

    Its layers are 5x5 convolutions without padding to 6 and to 16 channels, each with a 2x2 max pool, and 120 and 84
    ReLU units. `image_shape` is (height, width, channels), with sides of at least 16.

    >>> sum(leaf.size for leaf in jax.tree.leaves(jax.eval_shape(lenet5((32, 32, 3)).init, jax.random.key(0))))
    62006
    """
    return _small_cnn("lenet5", (_Conv(5, 6), _Conv(5, 16)), (120, 84), image_shape, num_classes)


@_origins.recorded
def fedproto_cnn(image_shape: ImageShape = (28, 28, 1), num_classes: int = 10) -> Model:
    """Builds the CNN that FedProto trains on MNIST (Tan et al. 2022, arXiv:2105.00243).

    Its layers are 5x5 convolutions without padding to 10 and to 20 channels, each with a 2x2 max pool, dropout of half
    of these channels, 50 ReLU units, and dropout of 0.5. The features are those units before their dropout, as the
    prototypes of FedProto are. `image_shape` is (height, width, channels), with sides of at least 16.

    >>> sum(leaf.size for leaf in jax.tree.leaves(jax.eval_shape(fedproto_cnn().init, jax.random.key(0))))
    21840
    """
    image_shape = _units.checked_sizes("fedproto_cnn", image_shape, num_classes, least_side=16)
    height, width = (((side - 4) // 2 - 4) // 2 for side in image_shape[:2])
    inputs = height * width * 20
    layout = {
        "conv_0": _units.with_bias(5, 5, image_shape[2], 10),
        "conv_1": _units.with_bias(5, 5, 10, 20),
        "dense_0": _units.with_bias(inputs, 50),
        "head": _units.with_bias(50, num_classes),
    }

    def forward(params: Tree, x: jax.Array, key: jax.Array | None) -> tuple[jax.Array, jax.Array]:
        of_channels, of_units = (None, None) if key is None else jax.random.split(key)
        x = _units.pixels("fedproto_cnn", x, image_shape, params["head"]["kernel"].dtype, any_side=False)
        for name in ("conv_0", "conv_1"):
            x = jax.nn.relu(layers.max_pool(layers.conv(params[name], x, padding="VALID")))
        x = x * layers.dropout(of_channels, 0.5, jnp.ones_like(x[:, :1, :1]))  # it commutes with pool and ReLU
        features = jax.nn.relu(layers.dense(params["dense_0"], x.reshape(x.shape[0], inputs)))
        return features, layers.dense(params["head"], layers.dropout(of_units, 0.5, features))

    return _units.model(layout, forward)


class _Conv(NamedTuple):
    """A convolution without padding, a ReLU, and perhaps a 2x2 max pool."""

    side: int
    channels: int
    pool: bool = True


def _small_cnn(
    where: str,
    convolutions: tuple[_Conv, ...],
    hidden: tuple[int, ...],
    image_shape: ImageShape,
    num_classes: int,
    dropout: tuple[float, float] = (0.0, 0.0),  # before and after the hidden layers
) -> Model:
    least_side = 1
    for conv in reversed(convolutions):
        least_side = least_side * (2 if conv.pool else 1) + conv.side - 1
    image_shape = _units.checked_sizes(where, image_shape, num_classes, least_side=least_side)
    layout = {}
    height, width, channels = image_shape
    for i, conv in enumerate(convolutions):
        layout[f"conv_{i}"] = _units.with_bias(conv.side, conv.side, channels, conv.channels)
        height, width = ((size - conv.side + 1) // (2 if conv.pool else 1) for size in (height, width))
        channels = conv.channels
    sizes = height * width * channels, *hidden
    layout |= {f"dense_{i}": _units.with_bias(sizes[i], sizes[i + 1]) for i in range(len(hidden))}
    layout["head"] = _units.with_bias(sizes[-1], num_classes)

    def forward(params: Tree, x: jax.Array, key: jax.Array | None) -> tuple[jax.Array, jax.Array]:
        before, after = jax.random.split(key) if key is not None and any(dropout) else (None, None)
        x = _units.pixels(where, x, image_shape, params["head"]["kernel"].dtype, any_side=False)
        for i, conv in enumerate(convolutions):
            x = layers.conv(params[f"conv_{i}"], x, padding="VALID")
            x = jax.nn.relu(layers.max_pool(x) if conv.pool else x)  # max and relu commute
        x = layers.dropout(before, dropout[0], x.reshape(x.shape[0], sizes[0]))
        for i in range(len(hidden)):
            x = jax.nn.relu(layers.dense(params[f"dense_{i}"], x))
        features = layers.dropout(after, dropout[1], x)
        return features, layers.dense(params["head"], features)

    return submodels.declared(_units.model(layout, forward), submodels.in_sequence(list(layout)))
