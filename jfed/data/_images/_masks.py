"""Decodes segmentation masks, and numbers their classes.

Each pixel has a code: its grey value, its index in a palette, or 2^24 plus its colour as 0xRRGGBB. The classes are the
codes that occur in any mask at its full size, in ascending order.

Notation: E masks of H rows and W columns.
"""

import re
from collections.abc import Sequence
from typing import TYPE_CHECKING, Any, NamedTuple

import numpy as np

from jfed import messages
from jfed._training import _labels
from jfed.data._images import _pixels
from jfed.data._images._pixels import Picture

if TYPE_CHECKING:
    from PIL.Image import Image

MOST_CLASSES = 1000

_COLOUR = 2**24
_WHITE = 255
_MANY_IN_ONE_MASK = 64
_JPEG_NOISE = 32  # grey levels by which most pixels stay within black or white


class Legend(NamedTuple):
    """What the pixels of the masks of a data set mean."""

    codes: list[int]  # of classes 0, 1, ...
    by_index: bool  # whether the index in a palette counts, or its colour

    @property
    def classes(self) -> list[str]:
        """The names of the classes, such as "255" or "#ff0000"."""
        return [str(code) if code < _COLOUR else f"#{code - _COLOUR:06x}" for code in self.codes]


class _Survey(NamedTuple):
    codes: list[int]
    colours: list[int]  # the code of the colour of each; empty without a palette


def ignored_codes(ignore: Any) -> set[int]:
    """Checks the argument `ignore` of `read_images`, and returns its codes."""
    codes = set()
    for word in map(str, np.ravel(ignore)):
        if word.isdecimal():
            codes.add(int(word))
        elif re.fullmatch("#[0-9a-fA-F]{6}", word):
            codes.add(int(_of_colours(np.array([*bytes.fromhex(word[1:])]))))
        elif word.lower() != "none":
            raise ValueError(f"read_images(ignore={ignore!r}): give values such as 255 or '#ff0000', or 'none'.")
    return codes


def is_mask(picture: Picture) -> bool:
    """Whether an image has as few values as a mask, and not as many as a photograph."""
    try:
        return len(_survey(picture).codes) <= _MANY_IN_ONE_MASK
    except ValueError:
        return False


def legend(masks: Sequence[Picture], ignored: set[int] | None) -> Legend:
    """Finds the classes of masks. If `ignored` is None, 255 is no class beside values that count up."""
    surveys = _pixels.each("masks opened", masks, lambda _, mask: _survey(mask))
    by_index = _share_a_palette(surveys)
    codes = {code for one in surveys for code in (one.codes if by_index else one.colours or one.codes) if code >= 0}
    most, name = max((len(one.codes), mask.name) for one, mask in zip(surveys, masks, strict=True))
    _check_count(f"{name} and the other masks", len(codes))
    if most > _MANY_IN_ONE_MASK:
        found = f"{name}: has {most} different values, and each is read as a class"
        messages.warn(messages.DoubtfulData, found, "save the masks without smoothing if there are fewer classes")
    elif ignored is None and _WHITE in codes and any(code + 1 in codes for code in codes):
        ignored = {_WHITE}
        found = f"{name} and the other masks: the value 255 is read as no label, as in Pascal VOC"
        messages.warn(messages.DoubtfulData, found, "give ignore=255 if that is right, or ignore='none' for a class")
    codes -= ignored or set()
    if not codes:
        raise ValueError(f"{name} and the other masks: all their pixels are ignored; give fewer values as ignore=.")
    if len(codes) == 1:
        messages.warn(messages.DoubtfulData, f"{name} and the other masks: they have only one class", "check them")
    return Legend(sorted(codes), by_index)


def decode(masks: Sequence[Picture], known: Legend, shape: tuple[int, int], resizes: bool) -> np.ndarray:
    """Decodes masks.

    Args:
      masks: at least one.
      known: their classes.
      shape: H and W of the images.
      resizes: whether masks of another size take the nearest pixel; otherwise they are refused.

    Returns:
      int32 [E, H, W], with -100 for pixels of no class.
    """
    height, width = shape
    y = _pixels.allocated((len(masks), height, width, np.dtype(np.int32).itemsize)).view(np.int32)[..., 0]
    classes = np.array(known.codes)

    def fill(i: int, mask: Picture) -> None:
        codes, palette = _codes(mask)
        if codes.shape != shape and not resizes:
            raise ValueError(
                f"{mask.name} has {codes.shape[1]} x {codes.shape[0]} pixels, but its image has {width} x {height}; "
                "give side=, such as side=128, to resize both."
            )
        rows, columns = (
            (2 * np.arange(new) + 1) * old // (2 * new) for old, new in zip(codes.shape, shape, strict=True)
        )
        codes = codes[np.ix_(rows, columns)]
        if palette is not None and not known.by_index:
            codes = palette[codes]
        y[i] = np.where(np.isin(codes, classes), np.searchsorted(classes, codes), _labels.NO_LABEL)

    _pixels.each("masks decoded", masks, fill)
    return y


def _survey(mask: Picture) -> _Survey:
    codes, palette = _codes(mask)
    flat = codes.ravel()
    present = np.union1d(flat[:1], flat[1:][flat[1:] != flat[:-1]])  # masks have long runs, which need no sorting
    _check_count(mask.name, len(present))
    return _Survey(present.tolist(), [] if palette is None else palette[present].tolist())


def _check_count(where: str, count: int) -> None:
    if count > MOST_CLASSES:
        raise ValueError(
            f"{where}: {count} different values are more than the limit of {MOST_CLASSES} classes; save masks as PNG "
            "with one value for each class, and without smoothing."
        )


def _share_a_palette(surveys: Sequence[_Survey]) -> bool:
    """Whether an index means the same in all masks. Programs that shrink files give each a palette of its own."""
    entries = {entry for one in surveys if one.colours for entry in zip(one.codes, one.colours, strict=True)}
    indices, colours = {index for index, _ in entries}, {colour for _, colour in entries}
    of_others = {code for one in surveys if not one.colours for code in one.codes}
    return len(indices) == len(entries) and of_others.isdisjoint(colours - indices)


def _codes(mask: Picture) -> tuple[np.ndarray, np.ndarray | None]:
    """The codes [H, W] of a mask; and if they are indices, the codes [256] of the colours of its palette."""
    with _pixels.opened(mask) as stored:
        image = _pixels.upright(stored)
        if stored.format == "JPEG":
            return _black_or_white(image), None
        if image.mode == "P":
            return np.asarray(image), _of_colours(np.resize(image.getpalette() or [0], (256, 3)))
        if image.mode.startswith(("I", "F")) or image.mode == "L":
            values = np.asarray(image)
            if values.dtype.kind == "f" and np.any(values % 1):
                raise ValueError("a mask must hold whole numbers")
            return values.astype(np.int32), None
        pixels = np.asarray(image.convert("RGBA"))
    is_drawn = pixels[..., 3] > 0
    codes = _of_colours(pixels[..., :3]) * is_drawn
    is_black_on_clear = not codes.any() and not is_drawn.all()
    return _WHITE * is_drawn if is_black_on_clear else codes, None


def _of_colours(colours: np.ndarray) -> np.ndarray:
    """The codes [...] of colours [..., 3]; that of a grey is its value."""
    red, green, blue = np.moveaxis(colours.astype(np.int32), -1, 0)
    return np.where((red == green) & (green == blue), red, _COLOUR | red << 16 | green << 8 | blue)


def _black_or_white(image: "Image") -> np.ndarray:
    """Removes the noise of JPEG from a binary mask; areas of a third value are refused."""
    pixels = np.asarray(image.convert("RGB")).astype(np.int32)
    codes = _WHITE * (pixels.mean(-1) > _WHITE / 2)
    is_between = np.abs(pixels - codes[..., None]).max(-1) > _JPEG_NOISE
    on_edges = sum(np.count_nonzero(np.diff(codes, axis=axis)) for axis in (0, 1))
    inside = is_between[:-2, :-2] & is_between[2:, :-2] & is_between[:-2, 2:] & is_between[2:, 2:]
    if inside.sum() > on_edges / 4:
        raise ValueError("JPEG blurs values, so a mask that is not black and white must be a PNG or TIFF file")
    return codes
