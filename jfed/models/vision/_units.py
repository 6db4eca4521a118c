"""What the convolutional classifiers share: layouts of parameters, norms with running statistics, checks of images.

Norms are PyTorch's, so that published recipes carry over: epsilon is 1e-5, and a batch moves the running mean and the
running unbiased variance by a tenth.

Notation: B images of H x W pixels and C channels.
"""

import functools
import math
from collections.abc import Callable
from typing import Any, NamedTuple

import jax
import jax.numpy as jnp
import numpy as np

from jfed import _reverse
from jfed._base import _marks, _validate
from jfed._host._xla_cpu import computed_once
from jfed.core import Tree
from jfed.models import layers
from jfed.models._inner import labels
from jfed.models.interface import Model, classifier
from jfed.models.vision import _norms
from jfed.statistics import Running, measure

ImageShape = tuple[int, int, int]

_EPSILON = 1e-5
_MOMENTUM = 0.1


class Initial(NamedTuple):
    """How an array of parameters starts: normal with this deviation, or without one constant."""

    shape: tuple[int, ...]
    deviation: float = 0.0
    constant: float = 0.0


class Norm(NamedTuple):
    """The normalisation of a model."""

    kind: str  # "group" or "batch"
    groups: int | None  # of a group norm


def checked_norm(where: str, norm: str, groups: int | None, channels: int) -> Norm:
    """Returns the norm that a user's arguments ask for; `channels` divides those of all layers."""
    if norm not in ("group", "batch"):
        raise ValueError(f"{where}(norm={norm!r}): it must be 'group' or 'batch'.")
    if norm == "batch":
        if groups is not None:
            raise ValueError(
                f"{where}(norm='batch', groups={groups!r}): only norm='group' has groups. Remove the groups argument, "
                "or use norm='group'."
            )
        return Norm(norm, None)
    groups = 2 if groups is None else groups
    if not _validate.is_whole(groups, 1) or channels % groups:
        raise ValueError(
            f"{where}(groups={groups!r}): the number of GroupNorm groups must divide the {channels} channels of a "
            f"layer. Use a divisor of {channels}, such as the default groups=2."
        )
    return Norm(norm, int(groups))


def checked_sizes(where: str, image_shape: Any, num_classes: int, *, least_side: int = 1) -> ImageShape:
    """Checks the arguments that all classifiers have, and returns `image_shape` as a tuple."""
    shape = tuple(image_shape) if isinstance(image_shape, tuple | list) else ()
    if len(shape) != 3 or not all(_validate.is_whole(size, 1) for size in shape):
        raise ValueError(
            f"{where}(image_shape={image_shape!r}): it must be (height, width, channels), such as (32, 32, 3), or "
            "(28, 28, 1) for grey images. If you meant the number of classes, pass num_classes=."
        )
    if min(shape[:2]) < least_side:
        raise ValueError(
            f"{where}(image_shape={shape}): this model needs a height and width of at least {least_side} pixels. "
            "Enlarge the images, or use resnet20, which accepts any size."
        )
    _validate.at_least_one(where, "num_classes", num_classes, "set it to the number of classes in your data")
    return int(shape[0]), int(shape[1]), int(shape[2])


def pixels(where: str, x: jax.Array, image_shape: ImageShape, dtype: Any, *, any_side: bool) -> jax.Array:
    """Checks a batch of images, and returns it in `dtype`; bytes are divided by 255."""
    fits = x.ndim == 4 and x.shape[3] == image_shape[2] and (any_side or x.shape[1:] == image_shape)
    if fits:
        return jnp.asarray(x / 255 if x.dtype == jnp.uint8 else x, dtype)
    if x.ndim == 4 and x.shape[1] == image_shape[2] and (any_side or x.shape[2:] == image_shape[:2]):
        cure = "put channels last with x.transpose(0, 2, 3, 1)"
    elif x.ndim == 4:
        cure = f"for your images, build the model with image_shape={x.shape[1:]}"
    else:
        cure = (
            "pass a batch of shape [batch, height, width, channels], and use x[..., None] to add the channel axis to "
            "grey images"
        )
    raise ValueError(f"{where}(x of shape {x.shape}): the model takes images of shape {image_shape}; {cure}.")


# Layouts: trees of `Initial` in the structure of the parameters.


def kernel(side: int, inputs: int, outputs: int) -> Tree:
    """A convolution without bias that a norm follows: He's normal values by outputs, as in torchvision."""
    return {"kernel": Initial((side, side, inputs, outputs), math.sqrt(2 / (side * side * outputs)))}


def with_bias(*shape: int) -> Tree:
    """A dense layer or a convolution whose kernel is [..., inputs, outputs]: LeCun's normal values, and a zero bias."""
    return {"bias": Initial(shape[-1:]), "kernel": Initial(shape, math.sqrt(1 / math.prod(shape[:-1])))}


def norm_layer(norm: Norm, channels: int) -> Tree:
    """The scale and bias of a norm, and the running statistics of a batch norm."""
    zeros, ones = Initial((channels,)), Initial((channels,), constant=1.0)
    statistics = {"mean": Running(zeros), "var": Running(ones)} if norm.kind == "batch" else {}
    return {"bias": zeros, "scale": ones} | statistics


def _is_initial(node: Any) -> bool:
    return isinstance(node, Initial)


def drawn(layout: Tree, key: jax.Array) -> Tree:
    """Draws the float32 parameters of a layout as one vector, since XLA compiles a draw for each shape."""
    leaves, structure = jax.tree.flatten(layout, _is_initial)
    sizes = [math.prod(leaf.shape) if leaf.deviation else 0 for leaf in leaves]
    numbers = computed_once(jax.random.normal(key, (sum(sizes),), jnp.float32))

    def one(leaf: Initial, end: int) -> jax.Array:
        if not leaf.deviation:
            return jnp.full(leaf.shape, leaf.constant, jnp.float32)
        return leaf.deviation * numbers[end - math.prod(leaf.shape) : end].reshape(leaf.shape)

    return jax.tree.unflatten(structure, map(one, leaves, np.cumsum(sizes).tolist()))


# Forward passes.


class Mode(NamedTuple):
    """How a batch is normalised."""

    norm: Norm
    trains: bool
    real: jax.Array | None  # [B] bool, the images that count in batch statistics; None for all


def mode_of(norm: Norm, key: jax.Array | None, real: jax.Array | None) -> Mode:
    """The mode for the arguments of `apply`; if no image is real, all count."""
    return Mode(norm, key is not None, None if real is None else real | ~jnp.any(real))


def normalised(mode: Mode, layer: Tree, x: jax.Array) -> jax.Array:
    """Applies a norm to images [B, H, W, C]. In training, the gradient of a batch norm updates its statistics."""
    return _norm(layer, x, mode)


@labels.layer
def _norm(layer: Tree, x: jax.Array, mode: Mode) -> jax.Array:
    scale, bias = layer["scale"], layer["bias"]
    if mode.norm.kind == "group":
        y = _norms.group_norm(x, scale, bias, groups=mode.norm.groups, epsilon=_EPSILON)
    elif mode.trains:
        y = _measured(x, scale, bias, (layer["mean"].value, layer["var"].value), mode.real)
    else:
        mean, variance = _reverse.read_statistics((layer["mean"].value, layer["var"].value))
        y = _norms.fixed_norm(x, scale, bias, mean, variance, epsilon=_EPSILON)
    return y.astype(x.dtype)


@jax.jit  # so that layers of one shape are traced and differentiated once
def _measured(x: jax.Array, scale: jax.Array, bias: jax.Array, old: tuple, real: jax.Array | None) -> jax.Array:
    y, mean, variance = _norms.batch_norm(x, scale, bias, real, epsilon=_EPSILON)
    count = (x.shape[0] if real is None else jnp.sum(real, dtype=mean.dtype)) * x.shape[1] * x.shape[2]
    has_spread = jnp.greater(count, 1)  # one pixel tells nothing; a symbolic count cannot be compared in Python
    unbiased = jnp.where(has_spread, variance * count / jnp.maximum(count - 1, 1), old[1])
    pairs = zip(old, (mean, unbiased), strict=True)
    new = tuple((held + _MOMENTUM * (found - held)).astype(held.dtype) for held, found in pairs)
    return measure(y, old, new)


def model(layout: Tree, forward: Callable, norm: Norm | None = None) -> Model:
    """Makes a classifier whose head is `params["head"]`.

    Args:
      layout: of its parameters.
      forward: `(params, x, key) -> (features, logits)`, or with a norm `(params, x, mode)`.
      norm: that of its layers, if they have one.
    """
    init = jax.jit(functools.partial(drawn, layout))
    made = classifier(init, forward if norm is None else _with_mode(forward, norm), head="head")
    if norm is None or norm.kind == "group":
        _marks.add(made.apply, independent=True)
    return made._replace(scales_bytes=True, methods=layers.call_dense)


def _with_mode(forward: Callable, norm: Norm) -> Callable:
    """Makes the `features_and_logits` of `classifier` from a function `(params, x, mode)`."""

    def by_image(params: Tree, x: jax.Array, key: jax.Array | None) -> tuple[jax.Array, jax.Array]:
        return forward(params, x, mode_of(norm, key, None))

    def by_batch(
        params: Tree, x: jax.Array, key: jax.Array | None, real: jax.Array | None = None
    ) -> tuple[jax.Array, jax.Array]:
        return forward(params, x, mode_of(norm, key, real))

    return by_batch if norm.kind == "batch" else by_image
