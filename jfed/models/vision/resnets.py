"""Residual networks for images (He et al. 2015, arXiv:1512.03385), with group norm or batch norm.

The features are the means of the last stage's channels, so a ResNet reads images of any size.

| depth | blocks of each stage | channels | parameters for 10 classes |
|---|---|---|---|
| 10 | 1, 1, 1, 1 | 64 to 512 | 4,903,242 |
| 18 | 2, 2, 2, 2 | 64 to 512 | 11,173,962; with the ImageNet stem 11,181,642 |
| 34 | 3, 4, 6, 3 | 64 to 512 | 21,282,122 |
| 50 | 3, 4, 6, 3 bottlenecks | 256 to 2048 | 23,520,842 |
| 20, 32, 56 | 3, 5 or 9 in each of three | 16 to 64 | 269,722; 464,154; 853,018 |

Convolutions are padded on both sides and start from He's normal values, as in torchvision.
"""

from collections.abc import Callable

import jax

from jfed._base import _origins
from jfed.core import Tree
from jfed.models import layers, submodels
from jfed.models.interface import Model
from jfed.models.vision import _residual, _units
from jfed.models.vision._units import ImageShape, Mode


@_origins.recorded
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
    depths = sorted(_residual.DESIGNS)
    if depth not in depths:
        raise ValueError(f"resnet(depth={depth!r}): it must be one of {', '.join(map(str, depths))}.")
    where, usual = f"resnet{depth}", _residual.DESIGNS[depth]
    image_shape = _units.checked_sizes(where, image_shape, num_classes)
    if stem not in ("cifar", "imagenet"):
        raise ValueError(f"{where}(stem={stem!r}): it must be 'cifar' (3x3) or 'imagenet' (7x7 and a max pool).")
    if shortcut not in (None, "conv", "pad"):
        raise ValueError(f"{where}(shortcut={shortcut!r}): it must be 'conv' (1x1) or 'pad' (zeros).")
    design = usual._replace(stem=stem, shortcut=shortcut or usual.shortcut)
    normalisation = _units.checked_norm(where, norm, groups, design.first_channels)

    def forward(params: Tree, x: jax.Array, mode: Mode) -> tuple[jax.Array, jax.Array]:
        x = _units.pixels(where, x, image_shape, params["stem"]["conv"]["kernel"].dtype, any_side=True)
        features = _residual.features(design, mode, params, x)
        return features, layers.dense(params["head"], features)

    layout = _residual.layout(design, normalisation, image_shape[2], num_classes)
    model = _units.model(layout, forward, normalisation)
    return submodels.declared(model, _sub_models(where, design, norm))


def _sub_models(where: str, design: _residual.Design, norm: str) -> submodels.Layers | str:
    """The units of a ResNet, or why it has no sub-models."""
    if norm == "group":
        shortcut = " and shortcut='conv'" if design.shortcut == "pad" else ""
        return submodels.mixing(f"use {where} with norm='batch'{shortcut}")
    if design.shortcut == "pad":
        return (
            "jfed cannot cut sub-models from this ResNet, because its zero-padded shortcuts shift channels out of the "
            f"sub-model. Use {where} with shortcut='conv'."
        )
    return _residual.units(design)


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

    arguments = (resnet.__doc__ or "").partition("three from 16.\n")[2].partition(">>>")[0]
    build.__doc__ = f"Builds ResNet-{depth} (He et al. 2015, arXiv:1512.03385).\n\nArgs:\n{arguments}"
    build.__name__ = build.__qualname__ = f"resnet{depth}"
    return _origins.recorded(build)


resnet10, resnet18, resnet34, resnet50 = map(_of_depth, (10, 18, 34, 50))
resnet20, resnet32, resnet56 = map(_of_depth, (20, 32, 56))
