"""Changes of images, as torchvision's functions of the same names make them.

Images are floats [B, H, W, C] between 0 and 1, and each has an amount of its own, [B].
"""

from collections.abc import Callable

import jax
import jax.numpy as jnp
import numpy as np
from jax import Array
from jax.scipy.ndimage import map_coordinates


def on_pixels(where: str, function: Callable[[Array], Array], x: Array) -> Array:
    """Applies a function of such floats to images of floats or bytes, with or without an axis of channels."""
    if x.ndim not in (3, 4) or not (x.dtype == jnp.uint8 or jnp.issubdtype(x.dtype, jnp.floating)):
        shape = ", ".join(map(str, ("batch", *x.shape[1:])))  # x may be a chunk of the caller's rows
        raise ValueError(
            f"{where}(x of {x.dtype}[{shape}]): images must be floats or uint8, with the shape [batch, height, "
            "width] or [batch, height, width, channels]. Reshape or convert the images."
        )
    scale = 255 if x.dtype == jnp.uint8 else 1
    changed = function(x.reshape(*x.shape[:3], -1).astype(float) / scale).reshape(x.shape)
    return (changed if scale == 1 else jnp.round(scale * changed.clip(0, 1))).astype(x.dtype)


def grey(x: Array) -> Array:
    """The luminance, in every channel."""
    if x.shape[-1] == 1:
        return x
    red, green, blue = _colours(x)
    return jnp.broadcast_to(0.2989 * red + 0.587 * green + 0.114 * blue, x.shape)


def brightness(x: Array, factor: Array) -> Array:
    """Blends with black."""
    return _blended(x, jnp.zeros(()), factor)


def contrast(x: Array, factor: Array) -> Array:
    """Blends with the mean luminance."""
    return _blended(x, grey(x).mean((1, 2, 3), keepdims=True), factor)


def saturation(x: Array, factor: Array) -> Array:
    """Blends with the grey image."""
    return _blended(x, grey(x), factor)


def hue(x: Array, turns: Array) -> Array:
    """Turns the circle of hues; a third of a turn makes red green."""
    if x.shape[-1] == 1:
        return x
    red, green, blue = _colours(x)
    value, chroma = x.max(-1, keepdims=True), jnp.ptp(x, -1, keepdims=True)
    sixths = jnp.select(
        [value == red, value == green], [green - blue, blue - red + 2 * chroma], red - green + 4 * chroma
    )
    sixths = sixths / jnp.where(chroma > 0, chroma, 1) + 6 * _each(turns)
    phase = jnp.concatenate([(sixths + offset) % 6 for offset in (5, 3, 1)], -1)
    return value - chroma * jnp.minimum(phase, 4 - phase).clip(0, 1)


def rotated(x: Array, degrees: Array, *, order: int = 1, fill: int = 0) -> Array:
    """Rotates counter-clockwise about the centre; bilinear, or by the nearest pixel with `order=0`."""
    middle_row, middle_column = (np.array(x.shape[1:3]) - 1) / 2
    rows, columns = np.indices(x.shape[1:3])
    down, right = jnp.asarray(rows - middle_row), jnp.asarray(columns - middle_column)

    def of_channel(plane: Array, angle: Array) -> Array:
        cos, sin = jnp.cos(angle), jnp.sin(angle)
        source = float(middle_row) + cos * down + sin * right, float(middle_column) + cos * right - sin * down
        return map_coordinates(plane, source, order, cval=fill)

    return jax.vmap(jax.vmap(of_channel, (2, None), 2))(x, jnp.deg2rad(degrees))


def blurred(x: Array, sigma: Array) -> Array:
    """A Gaussian blur, whose weights near an edge are those of the pixels inside."""
    for _ in range(2):
        places = jnp.arange(x.shape[1], dtype=float)
        distance = (places[None, :, None] - places[None, None]) / jnp.maximum(sigma, 1e-3)[:, None, None]
        x = jnp.einsum("bij,bjwc->bwic", jax.nn.softmax(-(distance**2) / 2), x, precision="highest")
    return x


def _blended(x: Array, other: Array, factor: Array) -> Array:
    return (other + _each(factor) * (x - other)).clip(0, 1)


def _each(amount: Array) -> Array:
    return amount[:, None, None, None]


def _colours(x: Array) -> list[Array]:
    if x.shape[-1] != 3:
        raise ValueError(
            "A change of colour needs 1 or 3 channels in the last axis, but the images have the shape "
            f"{list(x.shape)}. Give grey or RGB images with the channels last."
        )
    return jnp.split(x, 3, -1)
