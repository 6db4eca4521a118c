"""Triggers: patterns that a backdoor stamps on images.

A trigger is any function `x -> x` of a batch of inputs, so one for texts or tables is a line of your own. Those here
take images [B, H, W] or [B, H, W, channels] as they are stored, and set all channels of some pixels.
"""

from collections.abc import Callable, Sequence

import jax
import jax.numpy as jnp
import numpy as np

from jfed._base import _origins, _validate

Trigger = Callable[[jax.Array], jax.Array]
"""`x -> x`: stamps all inputs of a batch."""

_CHANNELS = 4  # at most, in images whose shape shows that their channels come first


@_origins.recorded
def pixels(places: Sequence[tuple[int, int]], *, value: float | Sequence[float] | None = None) -> Trigger:
    """The trigger that sets some pixels.

    `places` are pairs (row, column); negative numbers count from the bottom and from the right. `value` is one number,
    or one for each channel. By default it is white: 255 in images of integers, and 1 in those of floats. Give it if
    floats have another range, such as after your own standardisation.

    >>> print(pixels([(0, 0), (-1, -1)])(jnp.zeros((1, 2, 3), jnp.uint8))[0])
    [[255   0   0]
     [  0   0 255]]
    """
    given = np.asarray(places)
    if given.ndim != 2 or given.shape[1:] != (2,) or given.dtype.kind not in "iu" or not given.size:
        raise ValueError(
            f"pixels(places={_validate.shown(places)}): it must be a non-empty list of integer (row, column) pairs, "
            "such as [(0, 0)]."
        )

    def stamp(x: jax.Array) -> jax.Array:
        if jnp.ndim(x) not in (3, 4):
            raise ValueError(
                f"trigger(x of shape {list(jnp.shape(x))}): it stamps images of shape [batch, height, width] or "
                "[batch, height, width, channels]. Reshape the inputs, or pass your own function of the inputs as the "
                "trigger."
            )
        if x.ndim == 4 and x.shape[1] <= _CHANNELS < min(x.shape[2:]):
            raise ValueError(
                f"trigger(x of shape {list(x.shape)}): it stamps images with their channels last; transpose the inputs "
                "by (0, 2, 3, 1), or pass your own function of the inputs as the trigger."
            )
        sides = np.array([x.shape[1:3]])
        if np.any(given >= sides) or np.any(given < -sides):
            raise ValueError(
                f"trigger(x of shape {list(x.shape)}): a pixel of the trigger lies outside the images of {x.shape[1]} "
                f"x {x.shape[2]} pixels. Use a smaller trigger, or put the channels last if they come first."
            )
        is_stamped = np.zeros(x.shape[1:3], bool)
        is_stamped[given[:, 0], given[:, 1]] = True
        return jnp.where(is_stamped.reshape(1, *x.shape[1:3], *[1] * (x.ndim - 3)), _colour(value, x), x)

    return stamp


def _colour(value: float | Sequence[float] | None, x: jax.Array) -> jax.Array:
    """The value of a stamped pixel, with the dtype and the number of axes of the images."""
    if value is None:
        value = 255 if jnp.issubdtype(x.dtype, jnp.integer) else 1
    if jnp.issubdtype(x.dtype, jnp.integer) and np.any(np.asarray(value).astype(x.dtype) != value):
        raise ValueError(
            f"trigger(value={value}): the images have the dtype {x.dtype}, which cannot represent this value. Give a "
            "whole number that fits this dtype, such as 255 for white in uint8."
        )
    channels = x.shape[3] if x.ndim == 4 else 1
    if np.size(value) not in (1, channels):
        raise ValueError(
            f"trigger(value={value}): the images have {channels} channels. Give one value for each channel, or a "
            "single value for all."
        )
    return jnp.asarray(value).astype(x.dtype).reshape(*[1] * (x.ndim - 1), -1)


@_origins.recorded
def square(side: int = 4, *, value: float | Sequence[float] | None = None) -> Trigger:
    """A square in the lower right corner, one pixel from both edges, as in BadNets (Gu et al. 2017, arXiv:1708.06733).

    `side` is in pixels, and `value` is that of `pixels`.

    >>> print(square(2)(jnp.zeros((1, 3, 4)))[0])
    [[0. 1. 1. 0.]
     [0. 1. 1. 0.]
     [0. 0. 0. 0.]]
    """
    _validate.at_least_one("square", "side", side, "3 to 5 pixels are usual")
    return pixels([(-2 - row, -2 - column) for row in range(side) for column in range(side)], value=value)


def dba_parts(length: int = 4, *, value: float | Sequence[float] | None = None) -> list[Trigger]:
    """The four parts of DBA's trigger: strokes in rows 0 and 3 of the upper left corner (Xie et al. 2020, ICLR).

    Each stroke has `length` pixels, 4 for MNIST and 6 for CIFAR-10, and half as many lie between two in a row. `value`
    is that of `pixels`. The authors' second row for CIFAR-10 is row 4.

    >>> print(dba_parts(2)[1](jnp.zeros((1, 4, 6)))[0, 0])
    [0. 0. 0. 1. 1. 0.]
    """
    _validate.at_least_one("dba_parts", "length", length, "the authors use 4 for MNIST")
    firsts = [(row, column) for row in (0, 3) for column in (0, length + length // 2)]
    return [pixels([(row, first + i) for i in range(length)], value=value) for row, first in firsts]
