"""Decodes images with Pillow, in threads, into one array of bytes.

All headers are read first. They decide the number of channels, and show an image or a set that is too large before any
memory is allocated.

Notation: E images of H rows, W columns and C channels.
"""

import contextlib
import functools
import io
import itertools
import math
import warnings
from collections.abc import Callable, Iterator, Sequence
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from typing import TYPE_CHECKING, NamedTuple, TypeVar

import numpy as np

from jfed import _machine
from jfed.data import download

if TYPE_CHECKING:
    from PIL.Image import Image

MOST_PIXELS = 175_000_000
"""Pixels of one image. Pillow itself refuses a little more."""

MOST_BYTES = 256 * 2**30
"""Bytes of all images of a data set."""

# Pillow knows more formats, but starts other programs for some.
_FORMATS = ("JPEG", "PNG", "BMP", "GIF", "TIFF", "WEBP", "PPM", "JPEG2000", "AVIF", "HEIF")
_GREY_MODES = ("1", "L", "LA", "I", "I;16", "I;16B", "I;16L", "F")
_ORIENTATION = 0x0112  # the EXIF tag
_TURNS = {
    2: "FLIP_LEFT_RIGHT",
    3: "ROTATE_180",
    4: "FLIP_TOP_BOTTOM",
    5: "TRANSPOSE",
    6: "ROTATE_270",
    7: "TRANSVERSE",
    8: "ROTATE_90",
}
_IMAGES_A_TASK = 32
_MOST_THREADS = 16

Result = TypeVar("Result")


class Picture(NamedTuple):
    """An encoded image."""

    name: str  # for messages
    content: Path | bytes


class _Header(NamedTuple):
    size: tuple[int, int]  # width and height, before the EXIF orientation is applied
    is_grey: bool


def decode(pictures: Sequence[Picture], side: int | None = None, channels: int | None = None) -> np.ndarray:
    """Decodes images by the rules that `read_images` states.

    Args:
      pictures: at least one.
      side: H and W, to which every image is resized; by default all must have one size.
      channels: C, 1 or 3; by default 1 if all images are grey.

    Returns:
      uint8 [E, H, W, C], in the order of `pictures`.
    """
    first = pictures[0]
    with warnings.catch_warnings():
        # Pillow warns of odd metadata and of large images, without their names. Damaged pixels raise errors.
        warnings.filterwarnings("ignore", module=r"PIL\.")
        headers = _in_threads("images opened", len(pictures), lambda i: _header(pictures[i]))
        for picture, header in zip(pictures, headers, strict=True):
            if side is None and sorted(header.size) != sorted(headers[0].size):
                raise _unequal(first, headers[0].size, picture, header.size)
        if channels is None:
            channels = 1 if all(header.is_grey for header in headers) else 3
        width, height = (side, side) if side else _decoded(first, None, channels).size
        x = allocated((len(pictures), height, width, channels))

        def fill(i: int) -> None:
            image = _decoded(pictures[i], side, channels)
            if image.size != (width, height):
                raise _unequal(first, (width, height), pictures[i], image.size)
            x[i] = np.asarray(image).reshape(x.shape[1:])

        _in_threads("images decoded", len(pictures), fill)
    return x


def resized(images: np.ndarray, side: int | None, channels: int | None) -> np.ndarray:
    """Gives images uint8 [E, H, W, C] the `side` and `channels` that are not None, as `decode` does."""
    from PIL import Image

    if side is None and channels is None:
        return images
    count, height, width, own_channels = images.shape
    x = allocated((count, side or height, side or width, channels or own_channels))
    for row, pixels in zip(x, images, strict=True):
        image = Image.fromarray(pixels[..., 0] if own_channels == 1 else pixels)
        row[:] = np.asarray(_fitted(image, side, x.shape[-1])).reshape(row.shape)
    return x


def allocated(shape: tuple[int, int, int, int]) -> np.ndarray:
    """Returns an empty array uint8 [E, H, W, C], or raises a `ValueError` if it would be too large."""
    count, height, width, _ = shape
    needed = math.prod(map(int, shape))
    message = f"{count} images of {width} x {height} pixels take {needed / 2**30:.1f} GiB, more than"
    cure = "give a smaller side=, such as side=32, or read fewer images"
    if needed > MOST_BYTES:
        raise ValueError(f"{message} the limit of {MOST_BYTES / 2**30:g} GiB; {cure}.")
    try:
        return np.empty(shape, np.uint8)
    except MemoryError as error:
        raise ValueError(f"{message} this machine has; {cure}.") from error


def is_image(path: Path) -> bool:
    """Whether a file starts as an image does, whatever its name."""
    from PIL import Image

    try:
        with Image.open(path, formats=_formats()):
            return True
    except Image.DecompressionBombError:
        return True
    except (OSError, ValueError):
        return False


def _in_threads(what: str, count: int, work: Callable[[int], Result]) -> list[Result]:
    """Lists `work(i)` for each i below `count`. If several calls raise an error, that of the smallest i is raised."""

    def task(start: int) -> list[Result]:
        return [work(i) for i in range(start, min(start + _IMAGES_A_TASK, count))]

    pool = ThreadPoolExecutor(min(_machine.usable_cores(), _MOST_THREADS))
    try:
        results = itertools.chain.from_iterable(pool.map(task, range(0, count, _IMAGES_A_TASK)))
        return list(download.with_progress(results, count, what))
    finally:
        pool.shutdown(cancel_futures=True)


@functools.cache
def _formats() -> list[str]:
    from PIL import Image

    Image.init()
    return [name for name in _FORMATS if name in Image.OPEN]


@contextlib.contextmanager
def _opened(picture: Picture) -> Iterator["Image"]:
    """Opens an image, and names it in every error that its use raises."""
    from PIL import Image

    content = picture.content
    try:
        # Given a path, Pillow maps the file into memory, and then scrambles a TIFF that has an orientation.
        file = io.BytesIO(content) if isinstance(content, bytes) else open(content, "rb")
        with file, Image.open(file, formats=_formats()) as image:
            if image.width * image.height > MOST_PIXELS:
                raise Image.DecompressionBombError
            yield image
    except Image.DecompressionBombError as error:
        raise ValueError(f"{picture.name}: has more than {MOST_PIXELS} pixels; shrink it or remove it.") from error
    except Image.UnidentifiedImageError as error:
        raise ValueError(
            f"{picture.name}: is damaged, or no image that Pillow decodes; fetch it again, save it as PNG or remove it."
        ) from error
    except Exception as error:  # the decoders raise errors of many types
        raise ValueError(f"{picture.name}: cannot be read ({error}); replace it or remove it.") from error


def _header(picture: Picture) -> _Header:
    with _opened(picture) as image:
        return _Header(image.size, image.mode in _GREY_MODES)


def _decoded(picture: Picture, side: int | None, channels: int) -> "Image":
    with _opened(picture) as image:
        image.load()
        return _fitted(_opaque(_in_bytes(_upright(image))), side, channels)


def _upright(image: "Image") -> "Image":
    """Applies the EXIF orientation. `ImageOps.exif_transpose` also writes the other tags, and fails on odd ones."""
    from PIL import Image

    try:
        turn = _TURNS.get(image.getexif().get(_ORIENTATION, 1))
    except Exception:  # damaged metadata do not harm the pixels
        return image
    return image.transpose(Image.Transpose[turn]) if turn else image


def _in_bytes(image: "Image") -> "Image":
    """Keeps the high byte of 16-bit grey, as Pillow does of 16-bit colour; `convert` would clip it at 255."""
    from PIL import Image

    if not image.mode.startswith(("I", "F")):
        return image
    is_16_bits = image.mode.startswith("I;16") or (image.mode, image.format) == ("I", "PPM")
    if not is_16_bits:
        raise ValueError("its pixels are signed or have 32 bits, so that white is unknown; 8 and 16 bits are read")
    return Image.fromarray((np.asarray(image) >> 8).astype(np.uint8))


def _opaque(image: "Image") -> "Image":
    """Lays an image on white. Without its alpha channel, a black drawing on a clear ground would be all black."""
    from PIL import Image

    if not image.has_transparency_data:
        return image
    return Image.alpha_composite(Image.new("RGBA", image.size, "white"), image.convert("RGBA"))


def _fitted(image: "Image", side: int | None, channels: int) -> "Image":
    from PIL import Image

    image = image.convert("L" if channels == 1 else "RGB")
    return image.resize((side, side), Image.Resampling.BILINEAR) if side else image


def _unequal(first: Picture, first_size: tuple[int, int], other: Picture, size: tuple[int, int]) -> ValueError:
    return ValueError(
        f"{first.name} has {first_size[0]} x {first_size[1]} pixels, but {other.name} has {size[0]} x {size[1]}; give "
        "side=, such as side=32, to resize all images."
    )
