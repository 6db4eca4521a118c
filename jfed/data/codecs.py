"""Codecs that compress examples, to count the bytes a device would upload instead of training on them.

A codec turns examples into files and back: images with Pillow, which comes with matplotlib, and tokens with the
compressors of Python's standard library. `upload_bytes` counts the bytes that each client would send, to compare with
the bytes of its messages.

Notation: N clients, n examples.
"""

import bz2
import io
import lzma
import struct
import zlib
from collections.abc import Callable, Sequence
from typing import Any, Literal, NamedTuple

import jax
import jax.numpy as jnp
import numpy as np

from jfed._base import _validate
from jfed.core import Population
from jfed.data import _checks

_MODES = {"png": {1: "L", 3: "RGB", 4: "RGBA"}, "jpeg": {1: "L", 3: "RGB"}, "webp": {1: "L", 3: "RGB", 4: "RGBA"}}
_COMPRESSORS: dict[str, tuple[Callable[[bytes], bytes], Callable[[bytes], bytes]]] = {
    "lzma": (lzma.compress, lzma.decompress),
    "zlib": (lambda data: zlib.compress(data, 9), zlib.decompress),
    "bz2": (bz2.compress, bz2.decompress),
}
_HEADER = struct.Struct("<Bq")  # bytes per token, and the offset subtracted from each


class Codec(NamedTuple):
    """A pair of functions that turn examples into files and back.

    Attributes:
      encode: examples [n, ...] -> list of bytes, empty without examples.
      decode: (list of bytes, like) -> examples [n, ...], with the dtype and the shape of a row of `like`.
    """

    encode: Callable
    decode: Callable


def image_codec(format: Literal["png", "jpeg", "webp"], *, quality: int | None = None) -> Codec:
    """Makes a codec that stores each image as a PNG, JPEG or WebP file.

    Images are [n, rows, columns] or [n, rows, columns, channels], with 1, 3 or (not in JPEG) 4 channels: uint8, or
    floats in [0, 1], which are rounded to 256 levels. Those of jfed's data sets have such levels and stay unchanged.

    Guarantees:
      * PNG, and WebP without `quality`, give every pixel back.
      * A damaged PNG raises a `ValueError`; the other formats have no checksum.

    `quality` is that of lossy compression, 1 to 100; 75 is usual. None is lossless, which JPEG does not support.

    >>> codec = image_codec("png")
    >>> images = np.zeros((2, 28, 28, 1), np.float32)
    >>> files = codec.encode(images)
    >>> len(files), codec.decode(files, images).shape
    (2, (2, 28, 28, 1))
    """
    from PIL import Image

    options = _image_options(format, quality)

    def encode(examples: Any) -> list[bytes]:
        files = []
        for pixels in _pixels(np.asarray(examples), format):
            file = io.BytesIO()
            Image.fromarray(pixels).save(file, format, **options)
            files.append(file.getvalue())
        return files

    def decode(files: Sequence[bytes], like: Any) -> np.ndarray:
        row, dtype = tuple(like.shape[1:]), np.dtype(like.dtype)
        mode = _mode("decode(like", like.shape, format, "pass the original examples as `like`")
        out = np.empty((len(files), *row), np.uint8)
        for i, file in enumerate(files):
            try:
                with Image.open(io.BytesIO(file), formats=[format]) as image:
                    pixels, found = np.asarray(image.convert(mode)), image.mode
            except (OSError, SyntaxError) as error:  # Pillow raises these for damaged files
                raise ValueError(
                    f"decode(files): file {i} is not a complete {format}; pass the files of encode unchanged."
                ) from error
            # A WebP has three channels at least, and a fourth where a pixel is transparent.
            if pixels.shape[:2] != row[:2] or (format != "webp" and found != mode):
                raise ValueError(
                    f"decode(files): file {i} has {pixels.shape[0]} x {pixels.shape[1]} pixels in Pillow's mode "
                    f"{found}, but `like` has {row[0]} x {row[1]} in mode {mode}. Pass the original examples as `like`."
                )
            out[i] = pixels.reshape(row)
        if dtype == np.uint8:
            return out
        wide = np.float64 if dtype == np.float64 else np.float32
        return (out.astype(wide) / wide(255)).astype(dtype)

    return Codec(encode, decode)


def token_codec(compressor: Literal["lzma", "zlib", "bz2"] = "lzma") -> Codec:
    """Makes a lossless codec that compresses all integers of a client as one stream, [n, ...].

    Each integer takes the fewest whole bytes that hold them all; then the stream is compressed. lzma compresses best
    from some kilobytes on; zlib has the least overhead on a few bytes. A damaged stream raises a `ValueError`.

    >>> codec = token_codec("zlib")
    >>> text = np.tile(np.array([[7, 300, 2, -1]], np.int32), (50, 1))
    >>> (stream,) = codec.encode(text)
    >>> text.nbytes, len(stream) < 40, bool((codec.decode([stream], text) == text).all())
    (800, True, True)
    """
    if compressor not in _COMPRESSORS:
        raise ValueError(f"token_codec(compressor={compressor!r}): it must be one of {', '.join(_COMPRESSORS)}.")
    compress, decompress = _COMPRESSORS[compressor]

    def encode(examples: Any) -> list[bytes]:
        tokens = np.asarray(examples)
        if not np.issubdtype(tokens.dtype, np.integer):
            raise ValueError(
                f"encode(examples of {tokens.dtype}): tokens must be integers; number the words first, with a "
                "tokenizer or a vocabulary."
            )
        if not tokens.size:
            return []
        least = min(int(tokens.min()), 0)  # padding may be -1
        size = next(s for s in (1, 2, 4, 8) if int(tokens.max()) - least < 256**s)
        above = tokens.astype(np.uint64) - np.uint64(least % 2**64)
        return [compress(_HEADER.pack(size, least) + above.astype(f"<u{size}").tobytes())]

    def decode(files: Sequence[bytes], like: Any) -> np.ndarray:
        row, dtype = tuple(like.shape[1:]), np.dtype(like.dtype)
        if not len(files):
            return np.empty((0, *row), dtype)
        if len(files) != 1:
            raise ValueError(
                f"decode({len(files)} files): token_codec stores all tokens of a client in one file, and decodes one "
                "file at a time. For several files, decode each by itself."
            )
        try:
            data = decompress(files[0])
            size, least = _HEADER.unpack_from(data)
            above = np.frombuffer(data, f"<u{size}", offset=_HEADER.size).astype(np.uint64)
            wide = (above + np.uint64(least % 2**64)).astype(np.uint64 if least >= 0 else np.int64)
            tokens = wide.astype(dtype).reshape(-1, *row)
        except (lzma.LZMAError, zlib.error, struct.error, OSError, EOFError, TypeError, ValueError) as error:
            raise ValueError(
                f"decode(files): the file is not a valid {compressor} stream of whole rows of shape {list(row)}. Pass "
                "the file that encode returned, and the original examples as `like`."
            ) from error
        if not np.array_equal(tokens.reshape(-1), wide):
            raise ValueError(
                f"decode(like of {dtype}): the file contains tokens that do not fit in {dtype}. Pass a `like` with a "
                "wider integer dtype."
            )
        return tokens

    return Codec(encode, decode)


def upload_bytes(codec: Codec, population: Population, *, leaf: str = "x") -> np.ndarray:
    """Counts the bytes that each client would send if it uploaded all its examples, [N] int64.

    `codec` encodes the leaf `leaf`, or the examples if they are a single array. All other leaves count too: integers as
    one stream per leaf by `token_codec("zlib")`, floats uncompressed. A client without examples sends 0 bytes. Leave
    labels that follow from other leaves, such as the next characters of a text, out of the population first.

    >>> from jfed.data import population
    >>> two = population({"x": np.zeros((5, 8, 8), np.uint8), "y": np.arange(5)}, [2, 3])
    >>> sent = upload_bytes(image_codec("png"), two)
    >>> sent.shape, bool(sent[1] > sent[0])
    ((2,), True)
    """
    _checks.owned_rows("upload_bytes", population)  # raises if rows do not exist
    examples, others = population.examples, []
    if not jax.tree_util.treedef_is_leaf(jax.tree.structure(examples)):
        examples = _checks.leaf_named("upload_bytes", examples, leaf, "leaf")
        others = jax.tree.leaves({name: x for name, x in population.examples.items() if name != leaf})
    small = token_codec("zlib")
    examples, others = np.asarray(examples), [np.asarray(x) for x in others]
    total = []
    for first, count in zip(np.asarray(population.start), np.asarray(population.size), strict=True):
        rows = slice(int(first), int(first) + int(count))
        sent = sum(map(len, codec.encode(examples[rows])))
        for x in others:
            integers = np.issubdtype(x.dtype, np.integer)
            sent += sum(map(len, small.encode(x[rows]))) if integers else x[rows].nbytes
        total.append(sent)
    return np.asarray(total, np.int64)


def _image_options(format: str, quality: int | None) -> dict[str, Any]:
    """Checks the arguments of `image_codec`, and returns the options with which Pillow saves an image."""
    if format not in _MODES:
        raise ValueError(f"image_codec(format={format!r}): it must be 'png', 'jpeg' or 'webp'.")
    if format == "png" and quality is not None:
        raise ValueError(
            f"image_codec('png', quality={quality!r}): PNG is lossless and has no quality setting, so leave quality "
            "out."
        )
    if format == "jpeg" and quality is None:
        raise ValueError(
            "image_codec('jpeg', quality=None): JPEG is lossy and needs a quality, so pass quality=75, for example. "
            "For lossless compression, use 'png'."
        )
    if quality is not None and not (_validate.is_whole(quality, 1) and quality <= 100):
        raise ValueError(
            f"image_codec(quality={quality!r}): quality must be a whole number from 1 to 100; 75 is usual."
        )
    lossless = {"lossless": True, "exact": True}  # exact keeps the colour of transparent pixels
    rate = {"quality": quality}
    return {"png": {}, "jpeg": {"optimize": True, **rate}, "webp": lossless if quality is None else rate}[format]


def _mode(where: str, shape: Sequence[int], format: str, cure: str) -> str:
    """Returns Pillow's mode for images of this shape, if the format can hold them."""
    modes, channels = _MODES[format], shape[3] if len(shape) == 4 else 1
    if len(shape) not in (3, 4) or channels not in modes or 0 in shape[1:]:
        raise ValueError(
            f"{where} of shape {list(shape)}): {format} needs images of shape [n, rows, columns] or [n, rows, columns, "
            f"channels], with {' or '.join(map(str, modes))} channels; {cure}."
        )
    return modes[channels]


def _pixels(images: np.ndarray, format: str) -> np.ndarray:
    """Converts images to the form that Pillow takes: uint8 [n, rows, columns] or [n, rows, columns, channels]."""
    _mode(
        "encode(examples",
        images.shape,
        format,
        "reshape them if they are flat, or move their channels to the last axis",
    )
    if images.dtype != np.uint8:
        if not jnp.issubdtype(images.dtype, jnp.floating):
            raise ValueError(
                f"encode(examples of {images.dtype}): images must be uint8, or floats in [0, 1]. Convert the images "
                "first."
            )
        if not np.all((images >= 0) & (images <= 1)):
            raise ValueError(
                "encode(examples): float pixels must lie in [0, 1]. Rescale the images, or encode them before you "
                "normalise them."
            )
        images = np.round(images.astype(np.float64) * 255).astype(np.uint8)
    return images[..., 0] if images.ndim == 4 and images.shape[3] == 1 else images
