"""Residual networks for images (He et al. 2015, arXiv:1512.03385), with group norm or batch norm.

A block computes `relu(branch(x) + shortcut(x))`. Its branch is two 3x3 convolutions, or in a bottleneck a 1x1, a 3x3
and a 1x1 convolution, each followed by a norm. Every stage but the first starts with a stride of 2. The features are
the means of the last stage's channels, so a ResNet reads images of any size.

| depth | blocks of each stage | channels | parameters for 10 classes |
|---|---|---|---|
| 10 | 1, 1, 1, 1 | 64 to 512 | 4,903,242 |
| 18 | 2, 2, 2, 2 | 64 to 512 | 11,173,962; with the ImageNet stem 11,181,642 |
| 34 | 3, 4, 6, 3 | 64 to 512 | 21,282,122 |
| 50 | 3, 4, 6, 3 bottlenecks | 256 to 2048 | 23,520,842 |
| 20, 32, 56 | 3, 5 or 9 in each of three | 16 to 64 | 269,722; 464,154; 853,018 |

Convolutions are padded on both sides and start from He's normal values, as in torchvision.

Notation: B images of H x W pixels.
"""

import functools
from collections.abc import Callable, Iterator
from typing import NamedTuple

import jax
import jax.numpy as jnp

from jfed.core import Tree
from jfed.models import _units, layers
from jfed.models._units import ImageShape, Mode, Norm
from jfed.models.conv import conv2d
from jfed.models.model import Model


class Design(NamedTuple):
    """The layers of a ResNet.

    Attributes:
      blocks: of each stage.
      channels: that the blocks of each stage return.
      first_channels: that the stem returns.
      bottleneck: whether blocks are bottlenecks, with a quarter of the channels inside and the stride in the 3x3.
      stem: "cifar" or "imagenet", as in `resnet`.
      shortcut: "conv" or "pad", as in `resnet`.
    """

    blocks: tuple[int, ...]
    channels: tuple[int, ...]
    first_channels: int
    bottleneck: bool = False
    stem: str = "cifar"
    shortcut: str = "conv"


_WIDE, _NARROW = (64, 128, 256, 512), (16, 32, 64)
DESIGNS = {
    10: Design((1, 1, 1, 1), _WIDE, 64),
    18: Design((2, 2, 2, 2), _WIDE, 64),
    34: Design((3, 4, 6, 3), _WIDE, 64),
    50: Design((3, 4, 6, 3), (256, 512, 1024, 2048), 64, bottleneck=True),
    101: Design((3, 4, 23, 3), (256, 512, 1024, 2048), 64, bottleneck=True),
    152: Design((3, 8, 36, 3), (256, 512, 1024, 2048), 64, bottleneck=True),
    **{6 * n + 2: Design((n, n, n), _NARROW, 16, shortcut="pad") for n in (3, 5, 7, 9, 18)},
}
"""The design of each depth."""


def resnet(
    depth: int,
    image_shape: ImageShape = (32, 32, 3),
    num_classes: int = 10,
    *,
    stem: str = "cifar",
    norm: str = "group",
    groups: int | None = None,
    shortcut: str | None = None,
) -> Model:
    """Builds a ResNet (He et al. 2015, arXiv:1512.03385).

    Args:
      depth: 10, 18, 34, 50, 101 or 152 for four stages from 64 channels; 20, 32, 44, 56 or 110 for three from 16.
      image_shape: (height, width, channels). Images are floats, or bytes, which the model divides by 255.
      num_classes: the number of logits.
      stem: "cifar" is a 3x3 convolution. "imagenet" is torchvision's, a 7x7 convolution of stride 2 and a 3x3 max pool
        of stride 2, which PFLlib, FedDC and FL-Simulator also use for 32 pixels.
      norm: "group" (GroupNorm), or "batch" (BatchNorm), whose running statistics are averaged with the parameters.
      groups: of the group norm; by default 2.
      shortcut: of a block that changes the shape. "conv" is a 1x1 convolution with a norm, the default with four
        stages. "pad" takes every second pixel and adds channels of zeros, the default with three stages.

    Returns:
      A classifier whose head is the last dense layer, `params["head"]`.

    >>> params = jax.eval_shape(resnet(18).init, jax.random.key(0))
    >>> sum(leaf.size for leaf in jax.tree.leaves(params))
    11173962
    """
    if depth not in DESIGNS:
        raise ValueError(f"resnet(depth={depth!r}): it must be one of {', '.join(map(str, sorted(DESIGNS)))}.")
    where, usual = f"resnet{depth}", DESIGNS[depth]
    image_shape = _units.checked_sizes(where, image_shape, num_classes)
    if stem not in ("cifar", "imagenet"):
        raise ValueError(f"{where}(stem={stem!r}): it must be 'cifar' (3x3) or 'imagenet' (7x7 and a max pool).")
    if shortcut not in (None, "conv", "pad"):
        raise ValueError(f"{where}(shortcut={shortcut!r}): it must be 'conv' (1x1) or 'pad' (zeros).")
    design = usual._replace(stem=stem, shortcut=shortcut or usual.shortcut)
    normalisation = _units.checked_norm(where, norm, groups, design.first_channels)

    def forward(params: Tree, x: jax.Array, mode: Mode) -> tuple[jax.Array, jax.Array]:
        x = _units.pixels(where, x, image_shape, params["stem"]["conv"]["kernel"].dtype, any_side=True)
        found = features(design, mode, params, x)
        return found, layers.dense(params["head"], found)

    return _units.model(layout(design, normalisation, image_shape[2], num_classes), forward, normalisation)


def _of_depth(depth: int) -> Callable[..., Model]:
    """Makes `resnet` for one depth, as a function with a name of its own."""

    def build(
        image_shape: ImageShape = (32, 32, 3),
        num_classes: int = 10,
        *,
        stem: str = "cifar",
        norm: str = "group",
        groups: int | None = None,
        shortcut: str | None = None,
    ) -> Model:
        return resnet(depth, image_shape, num_classes, stem=stem, norm=norm, groups=groups, shortcut=shortcut)

    arguments = (resnet.__doc__ or "").partition("three from 16.\n")[2].partition("    >>>")[0]
    build.__doc__ = f"Builds ResNet-{depth} (He et al. 2015, arXiv:1512.03385).\n\n    Args:\n{arguments}"
    build.__name__ = build.__qualname__ = f"resnet{depth}"
    return build


resnet10, resnet18, resnet34, resnet50 = map(_of_depth, (10, 18, 34, 50))
resnet20, resnet32, resnet56 = map(_of_depth, (20, 32, 56))


class _Block(NamedTuple):
    stage: str  # its path in `params` is stage/name
    name: str
    inputs: int
    outputs: int
    stride: int


def _blocks(design: Design) -> Iterator[_Block]:
    inputs = design.first_channels
    for stage, (count, outputs) in enumerate(zip(design.blocks, design.channels, strict=True)):
        for block in range(count):
            yield _Block(f"stage_{stage}", f"block_{block}", inputs, outputs, 2 if stage and not block else 1)
            inputs = outputs


def layout(design: Design, norm: Norm, image_channels: int, num_classes: int) -> Tree:
    """Describes the parameters of a ResNet.

    Args:
      design: its layers.
      norm: which follows each convolution.
      image_channels: 3 for colour, 1 for grey.
      num_classes: the number of logits.

    Returns:
      The shape and initial values of each parameter, in the structure of `params`.
    """

    def unit(side: int, inputs: int, outputs: int) -> Tree:
        return {"conv": _units.kernel(side, inputs, outputs), "norm": _units.norm_layer(norm, outputs)}

    found = {"stem": unit(3 if design.stem == "cifar" else 7, image_channels, design.first_channels)}
    for stage, name, inputs, outputs, stride in _blocks(design):
        if design.bottleneck:
            inner = outputs // 4
            branch = [unit(1, inputs, inner), unit(3, inner, inner), unit(1, inner, outputs)]
        else:
            branch = [unit(3, inputs, outputs), unit(3, outputs, outputs)]
        block = {f"unit_{i}": one for i, one in enumerate(branch)}
        if design.shortcut == "conv" and (stride > 1 or inputs != outputs):
            block["shortcut"] = unit(1, inputs, outputs)
        found.setdefault(stage, {})[name] = block
    return found | {"head": _units.with_bias(design.channels[-1], num_classes)}


def features(design: Design, mode: Mode, params: Tree, x: jax.Array, *, recompute: bool = False) -> jax.Array:
    """Applies all layers of a ResNet before its head.

    Args:
      design: its layers.
      mode: how to normalise.
      params: in the structure of `layout`.
      x: images [B, H, W, channels] in the dtype of the kernels.
      recompute: whether gradients compute each block again, instead of keeping its activations.

    Returns:
      The mean of each channel of the last stage, [B, channels].
    """
    x = jax.nn.relu(_unit(mode, params["stem"], x, 1 if design.stem == "cifar" else 2))
    if design.stem == "imagenet":
        x = layers.window_max(x, window=(3, 3), strides=(2, 2), padding=((1, 1), (1, 1)))
    for block in _blocks(design):
        apply = functools.partial(_block, design, block, mode)
        x = (jax.checkpoint(apply) if recompute else apply)(params[block.stage][block.name], x)
    return x.mean((1, 2))


def _block(design: Design, block: _Block, mode: Mode, params: Tree, x: jax.Array) -> jax.Array:
    y = x
    for i, stride in enumerate((1, block.stride, 1) if design.bottleneck else (block.stride, 1)):
        y = _unit(mode, params[f"unit_{i}"], jax.nn.relu(y) if i else y, stride)
    if "shortcut" in params:
        x = _unit(mode, params["shortcut"], x, block.stride)
    elif x.shape != y.shape:
        added = (block.outputs - block.inputs) // 2
        x = jax.lax.slice(x, (0, 0, 0, 0), x.shape, (1, block.stride, block.stride, 1))
        x = jnp.pad(x, ((0, 0), (0, 0), (0, 0), (added, added)))
    return jax.nn.relu(y + x)


def _unit(mode: Mode, params: Tree, x: jax.Array, stride: int) -> jax.Array:
    """A convolution and its norm."""
    kernel = params["conv"]["kernel"]
    edge = (len(kernel) // 2,) * 2
    return _units.normalised(mode, params["norm"], conv2d(x, kernel, strides=stride, padding=(edge, edge)))
