"""MobileNetV2 (Sandler et al. 2018, arXiv:1801.04381), with group norm or batch norm.

An inverted residual block expands its channels by a 1x1 convolution, filters each channel by a depthwise 3x3
convolution, and projects the result by a 1x1 convolution without an activation. Channels, padding and the initial
values of convolutions are torchvision's.
"""

import math
from typing import NamedTuple

import jax
import jax.numpy as jnp

from jfed import _cpu
from jfed._base import _origins, _validate
from jfed.core import Tree
from jfed.models import layers, submodels
from jfed.models._conv_ways import LAYOUT
from jfed.models._inner import labels
from jfed.models.interface import Model
from jfed.models.vision import _units
from jfed.models.vision._units import ImageShape, Mode

_MULTIPLE = 8  # of which all numbers of channels are multiples
# Table 2 of the paper: the expansion factor, the channels, the number of blocks, and the stride of the first block.
_STAGES = ((1, 16, 1, 1), (6, 24, 2, 2), (6, 32, 3, 2), (6, 64, 4, 2), (6, 96, 3, 1), (6, 160, 3, 2), (6, 320, 1, 1))


class _Block(NamedTuple):
    """The sizes of an inverted residual block."""

    name: str
    inputs: int
    hidden: int
    outputs: int
    stride: int

    @property
    def expands(self) -> bool:
        return self.hidden != self.inputs

    @property
    def has_shortcut(self) -> bool:
        return self.stride == 1 and self.inputs == self.outputs


@_origins.recorded
def mobilenet_v2(
    image_shape: ImageShape = (32, 32, 3),
    num_classes: int = 10,
    *,
    norm: str = "group",
    groups: int | None = None,
    width: float = 1.0,
    stem: str = "cifar",
) -> Model:
    """Builds MobileNetV2 (Sandler et al. 2018, arXiv:1801.04381), without dropout before the head.

    The features are the means of the last convolution's channels, so it reads images of any size.

    Args:
      image_shape: (height, width, channels). Images are floats, or bytes, which the model divides by 255.
      num_classes: the number of logits.
      norm: "group" (GroupNorm), or "batch" (BatchNorm), whose running statistics are averaged with the parameters.
      groups: of the group norm; 1, 2, 4 or 8, and by default 2.
      width: the width multiplier. Channels are rounded to multiples of 8, and there are at least 1280 features.
      stem: "imagenet" has the paper's strides, which divide the sides by 32. "cifar" has stride 1 in the first
        convolution and in the second stage, and divides them by 8.

    Returns:
      A classifier whose head is the last dense layer, `params["head"]`.

    >>> params = jax.eval_shape(mobilenet_v2(num_classes=1000, stem="imagenet").init, jax.random.key(0))
    >>> sum(leaf.size for leaf in jax.tree.leaves(params))
    3504872
    """
    where = "mobilenet_v2"
    image_shape = _units.checked_sizes(where, image_shape, num_classes)
    _validate.positive(where, "width", width, "the paper's multipliers range from 0.35 to 1.4")
    if stem not in ("cifar", "imagenet"):
        raise ValueError(f"{where}(stem={stem!r}): it must be 'cifar' (for small images) or 'imagenet'.")
    normalisation = _units.checked_norm(where, norm, groups, _MULTIPLE)
    early_stride = 2 if stem == "imagenet" else 1
    blocks = _blocks(width, early_stride)

    def forward(params: Tree, x: jax.Array, mode: Mode) -> tuple[jax.Array, jax.Array]:
        x = _units.pixels(where, x, image_shape, params["stem"]["conv"]["kernel"].dtype, any_side=True)
        x = jax.nn.relu6(_normalised_conv(mode, params["stem"], x, early_stride))
        for block in blocks:
            x = _inverted_residual(block, mode, params[block.name], x)
        features = jax.nn.relu6(_normalised_conv(mode, params["last"], x)).mean((1, 2))
        return features, layers.dense(params["head"], features)

    layout = _layout(blocks, normalisation, image_shape[2], _rounded(1280 * max(1.0, width)), num_classes)
    model = _units.model(layout, _cpu.without_slow_ways(forward), normalisation)
    units = _hidden_units(blocks) if norm == "batch" else submodels.mixing(f"use {where} with norm='batch'")
    return submodels.declared(model, units)


def _rounded(channels: float) -> int:
    """The nearest multiple of 8, or the next one if the nearest would lose more than a tenth."""
    nearest = _MULTIPLE * math.floor(channels / _MULTIPLE + 0.5)
    return nearest if nearest >= 0.9 * channels else nearest + _MULTIPLE


def _blocks(width: float, early_stride: int) -> list[_Block]:
    blocks: list[_Block] = []
    inputs = _rounded(32 * width)
    for stage, (expansion, channels, depth, stride) in enumerate(_STAGES):
        outputs = _rounded(channels * width)
        first_stride = early_stride if stage == 1 else stride
        for i in range(depth):
            name = f"block_{len(blocks)}"
            blocks.append(_Block(name, inputs, expansion * inputs, outputs, first_stride if i == 0 else 1))
            inputs = outputs
    return blocks


def _layout(blocks: list[_Block], norm: _units.Norm, channels: int, features: int, num_classes: int) -> Tree:
    def unit(side: int, inputs: int, outputs: int) -> Tree:
        return {"conv": _units.kernel(side, inputs, outputs), "norm": _units.norm_layer(norm, outputs)}

    layout = {"stem": unit(3, channels, blocks[0].inputs), "last": unit(1, blocks[-1].outputs, features)}
    for block in blocks:
        layout[block.name] = {"depthwise": unit(3, 1, block.hidden), "project": unit(1, block.hidden, block.outputs)}
        if block.expands:
            layout[block.name]["expand"] = unit(1, block.inputs, block.hidden)
    return layout | {"head": _units.with_bias(features, num_classes)}


def _inverted_residual(block: _Block, mode: Mode, params: Tree, x: jax.Array) -> jax.Array:
    y = jax.nn.relu6(_normalised_conv(mode, params["expand"], x)) if block.expands else x
    y = jax.nn.relu6(_normalised_conv(mode, params["depthwise"], y, block.stride))
    y = _normalised_conv(mode, params["project"], y)
    return x + y if block.has_shortcut else y


def _normalised_conv(mode: Mode, unit: Tree, x: jax.Array, stride: int = 1) -> jax.Array:
    return _units.normalised(mode, unit["norm"], _conv(unit["conv"], x, stride))


@labels.layer
def _conv(layer: Tree, x: jax.Array, stride: int) -> jax.Array:
    """Applies a convolution; a kernel [3, 3, 1, C] on C channels is depthwise."""
    kernel = jnp.asarray(layer["kernel"], x.dtype)
    side, _, inputs, _ = kernel.shape
    padding = [(side // 2, side // 2)] * 2
    return jax.lax.conv_general_dilated(
        x, kernel, (stride, stride), padding, dimension_numbers=LAYOUT, feature_group_count=x.shape[3] // inputs
    )


def _hidden_units(blocks: list[_Block]) -> submodels.Layers:
    """Declares the units for sub-models: a depthwise convolution and a shortcut keep those of their input."""
    convolutions: dict[str, tuple[str | None, str]] = {"stem": (None, "stem")}
    inputs = "stem"
    for block in blocks:
        hidden = f"{block.name}/expand" if block.expands else inputs
        outputs = inputs if block.has_shortcut else f"{block.name}/project"
        if block.expands:
            convolutions[hidden] = (inputs, hidden)
        convolutions[f"{block.name}/depthwise"] = (None, hidden)
        convolutions[f"{block.name}/project"] = (hidden, outputs)
        inputs = outputs
    convolutions["last"] = (inputs, "last")
    norms = {f"{path}/norm": units for path, (_, units) in convolutions.items()}
    return {**{f"{path}/conv": pair for path, pair in convolutions.items()}, **norms, "head": ("last", None)}
