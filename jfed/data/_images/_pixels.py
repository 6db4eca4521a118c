"""Decodes images with Pillow, in threads, into one array of bytes.

All headers are read first. They decide the number of channels, and show an image or a set that is too large before any
memory is allocated.

Notation: E images of H rows, W columns and C channels.
"""

import collections
import contextlib
import functools
import io
import itertools
import math
import warnings
from collections.abc import Callable, Iterator, Sequence
from concurrent.futures import Future, ThreadPoolExecutor
from pathlib import Path
from typing import TYPE_CHECKING, Any, NamedTuple

import numpy as np

from jfed._host import _machine
from jfed._storage import _files
from jfed.data import download
from jfed.data._images import _depth, _png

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
_TIFF_SIZE = (256, 257)  # the tags of width and height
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


class Packed(NamedTuple):
    """The place of an image in a file of many, which can only be read in order."""

    rows: Callable[[], Iterator["Picture"]]  # one object for all images of the file
    row: int


class Picture(NamedTuple):
    """An encoded image."""

    name: str  # for messages
    content: Path | bytes | Packed


class Frame(NamedTuple):
    """How the pixels of an image are stored."""

    size: tuple[int, int]  # width and height, before the orientation is applied
    orientation: int  # of EXIF, from 1 to 8

    def turned(self, orientation: int) -> tuple[int, int]:
        """The width and height after an orientation is applied."""
        width, height = self.size
        return (height, width) if orientation >= 5 else (width, height)


class _Header(NamedTuple):
    size: tuple[int, int]  # width and height, before the EXIF orientation is applied
    is_grey: bool
    is_deep: bool  # with 16 bits a channel


def decode(
    pictures: Sequence[Picture], side: int | None = None, channels: int | None = None, bits: int | None = None
) -> tuple[np.ndarray, int, list[Frame]]:
    """Decodes images by the rules that `read_images` states.

    Args:
      pictures: at least one.
      side: H and W, to which every image is resized; by default all must have one size.
      channels: C, 1 or 3; by default 1 if all images are grey.
      bits: how many bits of 16-bit images are in use; by default their largest value decides.

    Returns:
      uint8 [E, H, W, C], in the order of `pictures`; the bits; and how each image is stored.
    """
    first = pictures[0]
    if side:
        width = height = side
    else:
        [(width, height)] = each("images opened", [first], lambda _, picture: _decoded(picture, None, 1, 16)[0].size)
    allocated((len(pictures), height, width, channels or 1))  # refuses a huge set before all its files are opened
    headers = each("images opened", pictures, lambda _, picture: _header(picture))
    for picture, header in zip(pictures, headers, strict=True):
        if side is None and sorted(header.size) != sorted(headers[0].size):
            raise _unequal(first, headers[0].size, picture, header.size)
    if channels is None:
        channels = 1 if all(header.is_grey for header in headers) else 3
    x = allocated((len(pictures), height, width, channels))
    if bits is None:
        deep = [picture for picture, header in zip(pictures, headers, strict=True) if header.is_deep]
        bits = _depth.bits_in_use(dict(each("images measured", deep, lambda _, one: (one.name, _brightest(one)))))

    def fill(i: int, picture: Picture) -> Frame:
        image, frame = _decoded(picture, side, channels, bits)
        if image.size != (width, height):
            raise _unequal(first, (width, height), picture, image.size)
        x[i] = np.asarray(image).reshape(x.shape[1:])
        return frame

    return x, bits, each("images decoded", pictures, fill)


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
    message = f"{count} images of {width} x {height} pixels need {needed / 2**30:.1f} GiB of memory, which is more than"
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
    except (Image.UnidentifiedImageError, ValueError):
        return _files.part(path, 0, len(_png.SIGNATURE)) == _png.SIGNATURE
    except OSError:
        return False


def each[Result](what: str, pictures: Sequence[Picture], work: Callable[[int, Picture], Result]) -> list[Result]:
    """Works on images in threads, with only a few encoded images in memory at a time.

    Args:
      what: for the lines of progress.
      pictures: the images.
      work: takes the place of an image in `pictures`, and the image with a path or bytes as its content.

    Returns:
      The results in the order of `pictures`. Of several errors, that of the image which is read first is raised.
    """
    threads = min(_machine.usable_cores(), _MOST_THREADS)
    pool = ThreadPoolExecutor(threads)

    def task(some: list[tuple[int, Picture]]) -> list[tuple[int, Result]]:
        return [(i, attempt(i, picture)) for i, picture in some]

    def attempt(i: int, picture: Picture) -> Result:
        assert not isinstance(picture.content, Packed)
        try:
            return work(i, picture)
        except ValueError:
            plain = _png.without_metadata(picture.content)
            if plain is None:
                raise
        return work(i, Picture(picture.name, plain))

    def results() -> Iterator[tuple[int, Result]]:
        waiting = _unpacked(pictures)
        running: collections.deque[Future] = collections.deque()
        while some := list(itertools.islice(waiting, _IMAGES_A_TASK)):
            running.append(pool.submit(task, some))
            if len(running) > threads:
                yield from running.popleft().result()
        for future in running:
            yield from future.result()

    with warnings.catch_warnings():
        # Pillow warns of odd metadata and of large images, without their names. Damaged pixels raise errors.
        warnings.filterwarnings("ignore", module=r"PIL\.")
        try:
            found = dict(download.with_progress(results(), len(pictures), what))
        finally:
            pool.shutdown(cancel_futures=True)
    return [found[i] for i in range(len(pictures))]


def _unpacked(pictures: Sequence[Picture]) -> Iterator[tuple[int, Picture]]:
    """Yields each image with its place; packed ones come in the order of their files, each of which is read once."""
    places: dict[Callable[[], Iterator[Picture]], dict[int, int]] = {}
    for i, picture in enumerate(pictures):
        if isinstance(picture.content, Packed):
            places.setdefault(picture.content.rows, {})[picture.content.row] = i
        else:
            yield i, picture
    for rows, place in places.items():
        for row, picture in enumerate(itertools.islice(rows(), max(place) + 1)):
            if row in place:
                yield place[row], picture


@functools.cache
def _formats() -> list[str]:
    from PIL import Image

    Image.init()
    return [name for name in _FORMATS if name in Image.OPEN]


@contextlib.contextmanager
def opened(picture: Picture) -> Iterator["Image"]:
    """Opens an image, and names it in every error that its use raises."""
    from PIL import Image

    content = picture.content
    assert not isinstance(content, Packed)  # `each` has read it
    try:
        # Given a path, Pillow maps the file into memory, and then scrambles a TIFF that has an orientation.
        file = io.BytesIO(content) if isinstance(content, bytes) else open(content, "rb")
        with file, Image.open(file, formats=_formats()) as image:
            if image.width * image.height > MOST_PIXELS:
                raise Image.DecompressionBombError
            yield image
    except Image.DecompressionBombError as error:
        raise ValueError(
            f"{picture.name}: has more than {MOST_PIXELS} pixels, which is the limit for one image. Shrink or remove "
            "this image."
        ) from error
    except Image.UnidentifiedImageError as error:
        raise ValueError(
            f"{picture.name}: is damaged, or is in a format that Pillow cannot decode. Download the image again, save "
            "it as PNG, or remove it."
        ) from error
    except Exception as error:  # the decoders raise errors of many types
        raise ValueError(f"{picture.name}: cannot be read ({error}). Replace or remove this image.") from error


def _header(picture: Picture) -> _Header:
    with opened(picture) as image:
        return _Header(image.size, image.mode in _GREY_MODES, _is_deep(image))


def _is_deep(image: "Image") -> bool:
    return _depth.is_deep_grey(image) or _depth.is_deep_colour(image)


def _brightest(picture: Picture) -> int:
    with opened(picture) as image:
        values, alpha = _deep_values(picture, image)
    return int((values if alpha is None else values[alpha > 0]).max(initial=0))


def _decoded(picture: Picture, side: int | None, channels: int, bits: int) -> tuple["Image", Frame]:
    with opened(picture) as image:
        is_deep = _is_deep(image)  # which a loaded image no longer tells
        frame = frame_of(image)
        if is_deep:
            shown = _depth.in_bytes(*_deep_values(picture, image), bits)
            if _depth.is_negative(image):
                shown = shown.point(lambda value: 255 - value)
            return _fitted(_opaque(shown), side, channels), frame
        if image.mode.startswith(("I", "F")):
            raise ValueError(
                "its pixels are signed or have 32 bits, so the value of white is unknown; save it with 8 or 16 "
                "unsigned bits"
            )
        return _fitted(_opaque(upright(image)), side, channels), frame


def upright(image: "Image") -> "Image":
    """Applies the EXIF orientation. `ImageOps.exif_transpose` also writes the other tags, and fails on odd ones."""
    return turned(image, _orientation(image))


def turned(image: "Image", orientation: int) -> "Image":
    """Turns or mirrors an image as an EXIF orientation says."""
    from PIL import Image

    return image.transpose(Image.Transpose[_TURNS[orientation]]) if orientation in _TURNS else image


def frame_of(image: Any) -> Frame:
    """How an image that has just been opened is stored."""
    if image.format != "TIFF":
        return Frame(image.size, _orientation(image))
    width, height = (image.tag_v2[tag] for tag in _TIFF_SIZE)  # Pillow turns a TIFF itself, and then deletes the tag
    orientation = image.tag_v2.get(_ORIENTATION, 1)
    return Frame((width, height), orientation if orientation in _TURNS else 1)


def _orientation(image: "Image") -> int:
    image.load()
    try:
        orientation = image.getexif().get(_ORIENTATION, 1)
        return orientation if orientation in _TURNS else 1
    except Exception:  # damaged metadata do not harm the pixels
        return 1


def _deep_values(picture: Picture, image: "Image") -> tuple[np.ndarray, np.ndarray | None]:
    """The values [H, W] or [H, W, 3] of an opened 16-bit image, and its alpha channel uint8 [H, W] if it has one."""
    values = np.asarray(upright(image))
    alpha = values[..., 3] if image.mode == "RGBA" else None
    if values.ndim == 3:
        with opened(picture) as again:
            _depth.keep_low_bytes(again)
            values = (values.astype(np.uint16) << 8 | np.asarray(upright(again)))[..., :3]
    if "transparency" in image.info:
        alpha = 255 * np.any(np.atleast_3d(values != image.info["transparency"]), axis=-1).astype(np.uint8)
    return values, alpha


def _opaque(image: "Image") -> "Image":
    """Lays an image on white, or a white drawing on black. Without its alpha channel, a drawing may have one colour."""
    from PIL import Image

    if not image.has_transparency_data:
        return image
    image = image.convert("RGBA")
    on_white = Image.alpha_composite(Image.new("RGBA", image.size, "white"), image)
    if np.asarray(on_white).min() < 255 or np.ptp(np.asarray(image)[..., 3]) == 0:
        return on_white
    return Image.alpha_composite(Image.new("RGBA", image.size, "black"), image)


def _fitted(image: "Image", side: int | None, channels: int) -> "Image":
    from PIL import Image

    image = image.convert("L" if channels == 1 else "RGB")
    return image.resize((side, side), Image.Resampling.BILINEAR) if side else image


def _unequal(first: Picture, first_size: tuple[int, int], other: Picture, size: tuple[int, int]) -> ValueError:
    return ValueError(
        f"{first.name} has {first_size[0]} x {first_size[1]} pixels, but {other.name} has {size[0]} x {size[1]}; give "
        "side=, such as side=32, to resize all images."
    )
