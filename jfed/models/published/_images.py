"""The size and normalisation of the images of a pretrained model, as preprocessor_config.json describes them.

Notation: B images, H the width of the model.
"""

import math
from pathlib import Path
from typing import Any

import jax
import jax.numpy as jnp
import numpy as np

from jfed import messages
from jfed._base import _validate
from jfed._host import _hub
from jfed.models.published._architecture import Architecture
from jfed.tree import wide

Settings = dict[str, Any]

_BILINEAR = 2  # Pillow's number for it


def normalised_images(images: jax.Array, side: int, mean: tuple, deviation: tuple) -> jax.Array:
    """Prepares images as a pretrained model expects them.

    Args:
      images: [B, height, width, 1 or 3], bytes or numbers in [0, 1].
      side: to which they are resized.
      mean: of each of the three channels, which is subtracted.
      deviation: of each, which divides it.

    Returns:
      Images [B, side, side, 3].
    """
    if images.ndim != 4 or images.shape[-1] not in (1, 3):
        raise ValueError(
            f"x of shape {images.shape}: images must have the shape [batch, height, width, channels], with 1 or 3 "
            "channels. Move the channel axis to the end, or add it with x[..., None]."
        )
    x = images / 255 if jnp.issubdtype(images.dtype, jnp.integer) else wide(images)
    x = jax.image.resize(x, (x.shape[0], side, side, x.shape[-1]), "linear")
    return (x - np.reshape(mean, (1, 1, 1, 3))) / np.reshape(deviation, (1, 1, 1, 3))


def settings_in(folder: Path) -> Settings:
    """The settings of a folder's preprocessor that are not null."""
    path, config = folder / "preprocessor_config.json", folder / "config.json"
    found = {name: value for name, value in _hub.settings(path).items() if value is not None}
    if "crop_size" in found and config.is_file():
        # Version 0.3 saved `side` as crop_size alone, in a file of one line beside an indented config.json.
        if b"\n" not in path.read_bytes() and config.read_bytes().startswith((b"{\n  ", b"{\r\n  ")):
            found.setdefault("do_center_crop", True)
    return found


def normalisation(settings: Settings) -> tuple[tuple[float, ...], tuple[float, ...]]:
    """The mean and deviation of each channel, by which images in [0, 1] get the values that the preprocessor gives."""
    white = 255 * settings.get("rescale_factor", 1 / 255) if settings.get("do_rescale", True) else 255
    mean, deviation = settings.get("image_mean", 0.5), settings.get("image_std", 0.5)
    if not settings.get("do_normalize", True):
        mean, deviation = 0.0, 1.0
    mean, deviation = (tuple((np.broadcast_to(x, 3) / white).tolist()) for x in (mean, deviation))
    return mean, deviation


def prepared(where: str, architecture: Architecture, settings: Settings, side: int | None) -> Architecture:
    """Adds a preprocessor's size and normalisation to a transformer's settings; a given `side` replaces the size."""
    if not architecture.side:
        if side is not None:
            raise ValueError(
                f"pretrained(side={side}): side sets the image size, but this model reads texts. Remove the side "
                "argument."
            )
        return architecture
    source = f"pretrained(side={side})"
    if side is None:
        side = _side(where, settings) or architecture.side
        source = f"{where}, whose files set an image size of {side}"
    if not _validate.is_whole(side, 1) or side % architecture.patch:
        raise ValueError(
            f"{source}: the image size must be a positive multiple of the model's patch size, which is "
            f"{architecture.patch} pixels. Pass such a multiple as side=."
        )
    mean, deviation = normalisation(settings)
    return architecture._replace(side=side, mean=mean, deviation=deviation)


def preprocessor(architecture: Architecture) -> Settings:
    """The content of a preprocessor_config.json with which transformers prepares images as jfed does."""
    size = {"height": architecture.side, "width": architecture.side}
    return {
        "image_processor_type": "ViTImageProcessor",
        "do_resize": True,
        "size": size,
        "resample": _BILINEAR,
        "do_center_crop": False,
        "crop_size": size,
        "do_rescale": True,
        "rescale_factor": 1 / 255,
        "do_normalize": True,
        "image_mean": architecture.mean,
        "image_std": architecture.deviation,
    }


def resized_positions(positions: jax.Array, patches: int) -> jax.Array:
    """Resizes the embeddings [1, 1 + n * n, H] of the class token and a grid to `patches` on each side."""
    first, grid = positions[:, :1], positions[0, 1:]
    stored = math.isqrt(len(grid))
    if stored == patches:
        return positions
    weights = _bicubic(stored, patches)
    grid = jnp.einsum("yi,xj,ijh->yxh", weights, weights, wide(grid).reshape(stored, stored, -1), precision="highest")
    return jnp.concatenate([first, grid.reshape(1, patches**2, -1).astype(first.dtype)], 1)


def _side(where: str, settings: Settings) -> int | None:
    """The height in which a preprocessor returns images, if it names one."""
    crop, size = _height(settings.get("crop_size")), _height(settings.get("size"))
    if settings.get("do_center_crop") or not size or not settings.get("do_resize", True):
        return crop
    if crop and crop != size:
        messages.warn(
            messages.DoubtfulModel,
            f"{where}: the model's preprocessor resizes images to {size} pixels and does not use its crop_size of "
            f"{crop}, so jfed uses {size} pixels",
            f"If the model was trained on images of {crop} pixels, give side={crop}",
        )
    return size


def _height(size: Any) -> int | None:
    if isinstance(size, dict):
        return size.get("height") or size.get("shortest_edge")
    return size[0] if isinstance(size, list) else size


def _bicubic(old: int, new: int) -> np.ndarray:
    """Weights [new, old] of PyTorch's bicubic resizing, whose a is -0.75; that of `jax.image.resize` is -0.5."""
    centres = (np.arange(new)[:, None] + 0.5) * old / new - 0.5
    taps = np.floor(centres) + np.arange(-1, 3)
    d = np.abs(taps - centres)
    cubic = np.where(d <= 1, (1.25 * d - 2.25) * d**2 + 1, -0.75 * (((d - 5) * d + 8) * d - 4))
    return np.sum(cubic[..., None] * (taps.clip(0, old - 1)[..., None] == np.arange(old)), 1, np.float32)
