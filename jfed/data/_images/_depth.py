"""Makes bytes of images with 16 bits a channel, of which cameras and scanners often use only 10, 12 or 14.

All images of a data set get one scale, so that a dark image stays darker than a bright one.

Notation: an image of H rows, W columns and C channels.
"""

import sys
from collections.abc import Mapping
from typing import TYPE_CHECKING, Any

import numpy as np

from jfed import messages

if TYPE_CHECKING:
    from PIL.Image import Image

_USUAL_BITS = (8, 10, 12, 14, 16)
_NEARLY_BLACK = 16
_PHOTOMETRIC = 262  # the TIFF tag
_OTHER_ORDER = {"B": "L", "L": "B", "N": "B" if sys.byteorder == "little" else "L"}
_SWAPPED = {f"{mode};16{a}": f"{mode};16{b}" for mode in ("RGB", "RGBA", "RGBX") for a, b in _OTHER_ORDER.items()}


def is_deep_grey(image: "Image") -> bool:
    """Whether an image is grey with 16 bits."""
    return image.mode.startswith("I;16") or (image.mode, image.format) == ("I", "PPM")


def is_deep_colour(image: Any) -> bool:
    """Whether an image that is not loaded yet has colours of 16 bits, of which Pillow keeps the high bytes."""
    return image.format in ("PNG", "TIFF") and any(_arguments(tile)[0] in _SWAPPED for tile in image.tile)


def is_negative(image: Any) -> bool:
    """Whether a TIFF says that 0 is white, which Pillow heeds only up to 8 bits."""
    return image.format == "TIFF" and image.tag_v2.get(_PHOTOMETRIC) == 0


def keep_low_bytes(image: Any) -> None:
    """Lets Pillow load the low bytes of such an image, by telling its decoder the opposite byte order."""

    def swapped(tile: Any) -> Any:
        mode, *others = _arguments(tile)
        arguments = (_SWAPPED[mode], *others)
        return tile._replace(args=arguments) if hasattr(tile, "_replace") else (*tile[:-1], arguments)  # before 11.0

    image.tile = [swapped(tile) for tile in image.tile]


def bits_in_use(brightest: Mapping[str, int]) -> int:
    """The fewest usual bits that hold the largest value of each 16-bit image, which is given by the image's name."""
    if not brightest:
        return 16
    top = max(brightest, key=brightest.__getitem__)
    bits = next(bits for bits in _USUAL_BITS if brightest[top] < 2**bits)
    if bits < 16:
        messages.note(
            f"The largest value of the 16-bit images is {brightest[top]}, in {top}, so they are read as {bits}-bit "
            "images. To scale them differently, give bits= with a number from 8 to 16."
        )
    if dark := [name for name, value in brightest.items() if value >> (bits - 8) < _NEARLY_BLACK <= value]:
        raise ValueError(
            f"{len(dark)} images such as {dark[0]} would be nearly black, since all images share one scale and "
            f"{top} needs {bits} bits. Give bits={bits} to confirm this scale, or fewer bits to brighten the "
            "images and clip the largest values."
        )
    return bits


def in_bytes(values: np.ndarray, alpha: np.ndarray | None, bits: int) -> "Image":
    """Keeps the highest 8 of the bits in use; Pillow's `convert` would clip all values at 255.

    Args:
      values: [H, W] or [H, W, 3].
      alpha: uint8 [H, W], or None for an opaque image.
      bits: values from 2^bits - 1 on are white.

    Returns:
      The image.
    """
    from PIL import Image

    pixels = np.minimum(values >> (bits - 8), 255).astype(np.uint8)
    return Image.fromarray(pixels if alpha is None else np.dstack([pixels, alpha]))


def _arguments(tile: Any) -> tuple[Any, ...]:
    *_, arguments = tile
    return arguments if isinstance(arguments, tuple) else (arguments,)
