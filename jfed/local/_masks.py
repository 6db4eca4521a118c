"""Moves segmentation masks as an augmentation moves their images.

An augmentation that only moves and interpolates pixels shows what it does when it gets, with the same key, images of
the row and the column of each pixel. Each pixel then takes the label of the nearest one that it came from.

Notation: B examples of H x W pixels and C channels.
"""

from collections.abc import Callable

import jax
import jax.numpy as jnp
import numpy as np

from jfed._training._labels import NO_LABEL
from jfed.core import Tree

_TRIALS = 16  # images on which an augmentation is tried


def moved(augment: Callable, key: jax.Array, x: Tree, y: jax.Array) -> jax.Array:
    """The masks `y` [B, H, W, ...] for `augment(key, x)`; pixels from outside the image have no label, or else 0."""
    if getattr(x, "ndim", 0) < 3 or not _moves_pixels(augment, x):
        return y
    if y.shape[:3] != x.shape[:3] or not _only_moves(augment, x.shape):
        raise ValueError(
            "sgd(augment): this augmentation moves pixels, but the segmentation masks cannot follow, since it also "
            "changes their colours or the masks have another size. Use one that only moves pixels, such as "
            "data.augment.crop_flip(), or one that moves none, or augment images and masks together in your loss."
        )
    whole, rows, columns = (augment(key, one).reshape(*x.shape[:3], -1)[..., 0] for one in _ramps(x.shape))
    is_inside = whole > whole.max((1, 2), keepdims=True) / 2
    row, column = (
        jnp.clip(jnp.round(ramp * size / jnp.where(is_inside, whole, 1)).astype(int) - 1, 0, size - 1)
        for ramp, size in ((rows, x.shape[1]), (columns, x.shape[2]))
    )
    labels = jax.vmap(lambda y, row, column: y[row, column])(y, row, column)
    are_classes = jnp.issubdtype(y.dtype, jnp.integer) and y.ndim == 3
    labels = labels.astype(jnp.promote_types(y.dtype, jnp.int8)) if are_classes else labels
    is_inside = is_inside.reshape(*row.shape, *[1] * (y.ndim - 3))
    return jnp.where(is_inside, labels, jnp.asarray(NO_LABEL if are_classes else 0, labels.dtype))


def _ramps(shape: tuple[int, ...]) -> list[jax.Array]:
    """Images of 1, of (row + 1) / H and of (column + 1) / W."""
    ramps = [(jax.lax.broadcasted_iota(jnp.float32, shape, axis) + 1) / shape[axis] for axis in (1, 2)]
    return [jnp.ones(shape, jnp.float32), *ramps]


def _tried(augment: Callable, *images: np.ndarray | jax.Array) -> list[np.ndarray]:
    """Several views of each batch, with the same keys."""
    keys = range(-(-_TRIALS // len(images[0])))
    return [np.concatenate([augment(jax.random.key(i), jnp.asarray(x)) for i in keys]).astype(float) for x in images]


def _moves_pixels(augment: Callable, x: jax.Array) -> bool:
    """Whether one bright pixel of a black image ends up elsewhere."""
    black = np.zeros(x.shape, x.dtype)
    images, pixel = black.copy(), np.s_[:, x.shape[1] // 4, x.shape[2] // 4]
    images[pixel] = 255 if x.dtype == np.uint8 else 1
    try:
        with jax.ensure_compile_time_eval():
            change = np.abs(np.subtract(*_tried(augment, images, black)))  # without added noise
    except Exception:  # it needs the values of a trace, or fails again in the step
        return False
    anywhere, in_place = (one.reshape(len(change), -1).max(1) for one in (change, change[pixel]))
    return change.shape[1:] != x.shape[1:] or bool(np.any(anywhere > in_place))


def _only_moves(augment: Callable, shape: tuple[int, ...]) -> bool:
    """Whether it keeps the shape, and maps a mixture of the ramps, which differs by channel, to that of their views."""
    shares = np.random.default_rng(0).uniform(0, 1 / 3, (3, 1, 1, 1, *shape[3:])).astype(np.float32)
    with jax.ensure_compile_time_eval():
        ramps = np.stack(_ramps(shape))
        mixed, *views = _tried(augment, np.sum(shares * ramps, 0), *ramps)
    return mixed.shape[1:] == shape[1:] and np.allclose(mixed, np.sum(shares * np.stack(views), 0), atol=1e-4)
