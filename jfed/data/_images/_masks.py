"""Decodes segmentation masks, and numbers their classes.

Each pixel has a code: its grey value, its index in a palette, or 2^24 plus its colour as 0xRRGGBB. The classes are the
codes that occur in any mask at its full size, in ascending order, without those that smoothing has added.

Notation: E masks of H rows and W columns.
"""

import re
from collections.abc import Sequence
from typing import TYPE_CHECKING, Any, NamedTuple

import numpy as np

from jfed import messages
from jfed._training import _labels
from jfed.data._classes import has_void
from jfed.data._images import _alignment, _pixels, _smoothing
from jfed.data._images._pixels import Frame, Picture
from jfed.data._images._smoothing import COLOUR, of_colours

if TYPE_CHECKING:
    from PIL.Image import Image

MOST_CLASSES = 1000

_WHITE = 255
_MANY_IN_ONE_MASK = 64
_UNSMOOTHED = (
    "Resize the original masks with nearest-neighbour interpolation and save them as PNG, or give "
    "mask_values='all' if each value is a class"
)
_DECLARE = "list the pixel values of the classes in mask_values=, or give mask_values='all' if each value is a class"
_JPEG_NOISE = 32  # grey levels by which most pixels stay within black or white


class Legend(NamedTuple):
    """What the pixels of the masks of a data set mean."""

    codes: list[int]  # of classes 0, 1, ...
    by_index: bool  # whether the index in a palette counts, or its colour
    sharpened_to: Sequence[int] = ()  # the codes, also ignored ones, that take the place of all others

    @property
    def classes(self) -> list[str]:
        """The names of the classes, such as "255" or "#ff0000"."""
        return _names(self.codes)


class _Survey(NamedTuple):
    codes: list[int]
    colours: list[int]  # the code of the colour of each; empty without a palette
    counts: _smoothing.Counts  # of its greys or colours
    frame: Frame


class Asked(NamedTuple):
    """The arguments of `read_images` that say what masks mean."""

    ignored: set[int] | None = None
    values: set[int] | None = None  # the classes; empty if each value is one
    drawn_on: str | None = None


def asked(ignore: Any, mask_values: Any, drawn_on: str | None) -> Asked:
    """Checks these arguments of `read_images`."""
    if drawn_on not in (None, _alignment.UPRIGHT, _alignment.STORED):
        raise ValueError(
            f"read_images(drawn_on={drawn_on!r}): it must be 'upright' if the masks were drawn on the images after "
            "their EXIF rotation, or 'stored' if they were drawn on the unrotated pixels."
        )
    return Asked(_given_codes("ignore", ignore, "none"), _given_codes("mask_values", mask_values, "all"), drawn_on)


def _given_codes(option: str, given: Any, instead: str) -> set[int] | None:
    if given is None:
        return None
    codes = set()
    for word in map(str, np.ravel(given)):
        if word.isdecimal():
            codes.add(int(word))
        elif re.fullmatch("#[0-9a-fA-F]{6}", word):
            codes.add(int(of_colours(np.array([*bytes.fromhex(word[1:])]))))
        elif word.lower() != instead:
            raise ValueError(
                f"read_images({option}={given!r}): it must be pixel values such as 255, colours such as '#ff0000', or "
                f"{instead!r}."
            )
    return codes


def is_mask(picture: Picture) -> bool:
    """Whether an image has as few values as a mask, apart from smoothed edges, and not as many as a photograph."""
    try:
        codes, palette, _ = _codes(picture)
    except ValueError:
        return False
    if len(np.unique(codes)) <= _MANY_IN_ONE_MASK:
        return True
    if palette is not None:
        codes = palette[codes]
    if not _smoothing.has_areas(codes):
        return False
    return _smoothing.finding([_smoothing.count(codes, MOST_CLASSES + 1)]).verdict == "smoothed"


def read(
    masks: Sequence[Picture],
    images: Sequence[Frame],
    shape: tuple[int, int],
    resizes: bool,
    given: Asked,
    known: Legend | None = None,
) -> tuple[np.ndarray, Legend]:
    """Decodes masks.

    Args:
      masks: at least one.
      images: how the image of each is stored.
      shape: H and W of the decoded images.
      resizes: whether masks of another size take the nearest pixel; otherwise they are refused.
      given: what the user has said about them.
      known: their classes; by default those that they have.

    Returns:
      int32 [E, H, W], with -100 for pixels of no class; and the classes.
    """
    height, width = shape
    y = _pixels.allocated((len(masks), height, width, np.dtype(np.int32).itemsize)).view(np.int32)[..., 0]
    surveys = _surveys(masks)
    orientations = _alignment.orientations(masks, [one.frame for one in surveys], images, given.drawn_on, resizes)
    legend = known or _legend(masks, surveys, given)
    classes = np.array(legend.codes)

    def fill(i: int, mask: Picture) -> None:
        codes, palette, frame = _codes(mask)
        if palette is not None and not legend.by_index:
            codes = palette[codes]
        if legend.sharpened_to:
            codes = _smoothing.sharpened(codes, legend.sharpened_to)
        codes = _alignment.to_orientation(codes, frame.orientation, orientations[i])
        rows, columns = (
            (2 * np.arange(new) + 1) * old // (2 * new) for old, new in zip(codes.shape, shape, strict=True)
        )
        codes = codes[np.ix_(rows, columns)]
        y[i] = np.where(np.isin(codes, classes), np.searchsorted(classes, codes), _labels.NO_LABEL)

    _pixels.each("masks decoded", masks, fill)
    return y, legend


def _legend(masks: Sequence[Picture], surveys: Sequence[_Survey], given: Asked) -> Legend:
    """Finds the classes of masks: those that are declared, those from before smoothing, or else all their values."""
    by_index = _share_a_palette(surveys)
    codes = {code for one in surveys for code in (one.codes if by_index else one.colours or one.codes) if code >= 0}
    most, name = max((len(one.codes), mask.name) for one, mask in zip(surveys, masks, strict=True))
    where, ignored = f"{name} and the other masks", given.ignored or set()
    finding = _smoothing.finding([one.counts for one in surveys])
    if given.values:
        sharpened_to = _declared(where, codes, finding, given.values | ignored)
        return Legend(_classes(where, given.values - ignored), by_index and not sharpened_to, sharpened_to)
    if given.values is None and finding.verdict == "smoothed":
        sharpened_to = _unsmoothed(where, finding, ignored & codes)
        return Legend(_classes(where, {*sharpened_to} - ignored), False, sharpened_to)

    _check_count(where, len(codes))
    are_many = most > _MANY_IN_ONE_MASK
    if given.values is None and (are_many or finding.verdict == "doubtful"):
        raise ValueError(
            f"{name}: this mask has {most} different values, which may be classes or come from smoothing at the "
            f"edges. {_DECLARE.capitalize()}."
        )
    if given.ignored is None and not are_many:
        ignored = _border(where, codes, finding)
    return Legend(_classes(where, codes - ignored), by_index)


def _border(where: str, codes: set[int], finding: _smoothing.Finding) -> set[int]:
    """The code 255 if it stands beside values that count up, unless these may be the noise around white."""
    is_noisy = finding.verdict == "doubtful" and _WHITE - 1 in codes.difference(finding.areas)
    if is_noisy or not has_void(codes):
        return set()
    found = f"{where}: the value 255 is read as no label, as in Pascal VOC, so these pixels are ignored"
    messages.warn(messages.DoubtfulData, found, "give ignore=255 to confirm this, or ignore='none' to make 255 a class")
    return {_WHITE}


def _classes(where: str, codes: set[int]) -> list[int]:
    """Checks the number of the codes that are not ignored, and sorts them."""
    _check_count(where, len(codes))
    if not codes:
        raise ValueError(
            f"{where}: all their pixel values are ignored, so no class is left. Give fewer values in ignore=."
        )
    if len(codes) == 1:
        messages.warn(
            messages.DoubtfulData,
            f"{where}: they contain only one class, so there is nothing to segment",
            "check that these files are the masks, and that ignore= and mask_values= leave at least two classes",
        )
    return sorted(codes)


def _declared(where: str, codes: set[int], finding: _smoothing.Finding, declared: set[int]) -> list[int]:
    """The codes to which masks are sharpened if the user has named them; none if they have no others."""
    if codes <= declared:
        return []
    border = codes & {_WHITE} if _smoothing.are_numbers(declared) else set()
    if others := _smoothing.unexplained(sorted({*finding.areas, *border}), declared):
        found = (
            f"{where}: the pixel values {_names(others)!r:.200} are not in mask_values=, and do not look "
            "like smoothing or noise"
        )
        raise ValueError(f"{found}. Add them to mask_values= if they are classes, or else to ignore=.")
    return sorted(declared)


def _unsmoothed(where: str, finding: _smoothing.Finding, ignored: set[int]) -> list[int]:
    """The codes that smoothed masks had."""
    if not finding.classes:
        raise ValueError(
            f"{where}: they were smoothed, and blended edge values cannot be told from classes. {_UNSMOOTHED}."
        )
    codes = sorted({*finding.classes, *ignored})
    found = (
        f"{where}: they were smoothed or once saved as JPEG, so each pixel is assigned to one of the "
        f"values {_names(codes)!r:.200}"
    )
    messages.warn(messages.DoubtfulData, found, _DECLARE)
    return codes


def _names(codes: Sequence[int]) -> list[str]:
    return [str(code) if code < COLOUR else f"#{code - COLOUR:06x}" for code in codes]


def _surveys(masks: Sequence[Picture]) -> list[_Survey]:
    def survey(_: int, mask: Picture) -> _Survey:
        codes, palette, frame = _codes(mask)
        counts = _smoothing.count(codes if palette is None else palette[codes], MOST_CLASSES + 1)
        if palette is None:
            if not counts.flat.any():  # a photograph is refused before all are opened
                _check_count(mask.name, len(counts.codes))
            return _Survey(counts.codes.tolist(), [], counts, frame)
        present = np.flatnonzero(np.bincount(codes.ravel()))
        return _Survey(present.tolist(), palette[present].tolist(), counts, frame)

    return _pixels.each("masks opened", masks, survey)


def _check_count(where: str, count: int) -> None:
    if count > MOST_CLASSES:
        raise ValueError(
            f"{where}: the number of different pixel values is more than the limit of {MOST_CLASSES} classes. Save "
            "masks as PNG, with one value for each class and without smoothing."
        )


def _share_a_palette(surveys: Sequence[_Survey]) -> bool:
    """Whether an index means the same in all masks. Programs that shrink files give each a palette of its own."""
    entries = {entry for one in surveys if one.colours for entry in zip(one.codes, one.colours, strict=True)}
    indices, colours = {index for index, _ in entries}, {colour for _, colour in entries}
    of_others = {code for one in surveys if not one.colours for code in one.codes}
    return len(indices) == len(entries) and of_others.isdisjoint(colours - indices)


def _codes(mask: Picture) -> tuple[np.ndarray, np.ndarray | None, Frame]:
    """The codes [H, W] of an upright mask; if they are indices, the codes [256] of its palette; and its frame."""
    with _pixels.opened(mask) as stored:
        frame = _pixels.frame_of(stored)
        image = _pixels.upright(stored)
        if stored.format == "JPEG":
            return _black_or_white(image), None, frame
        if image.mode == "P":
            return np.asarray(image), of_colours(np.resize(image.getpalette() or [0], (256, 3))), frame
        if image.mode.startswith(("I", "F")) or image.mode == "L":
            values = np.asarray(image)
            if values.dtype.kind == "f" and np.any(values % 1):
                raise ValueError(
                    "a mask must contain only whole numbers, so resize it with nearest-neighbour interpolation"
                )
            return values.astype(np.int32), None, frame
        pixels = np.asarray(image.convert("RGBA"))
    is_drawn = pixels[..., 3] > 0
    codes = of_colours(pixels[..., :3]) * is_drawn
    is_black_on_clear = not codes.any() and not is_drawn.all()
    return _WHITE * is_drawn if is_black_on_clear else codes, None, frame


def _black_or_white(image: "Image") -> np.ndarray:
    """Removes the noise of JPEG from a binary mask; areas of a third value are refused."""
    pixels = np.asarray(image.convert("RGB")).astype(np.int32)
    codes = _WHITE * (pixels.mean(-1) > _WHITE / 2)
    is_between = np.abs(pixels - codes[..., None]).max(-1) > _JPEG_NOISE
    on_edges = sum(np.count_nonzero(np.diff(codes, axis=axis)) for axis in (0, 1))
    inside = is_between[:-2, :-2] & is_between[2:, :-2] & is_between[:-2, 2:] & is_between[2:, 2:]
    if inside.sum() > on_edges / 4:
        raise ValueError("JPEG blurs pixel values, so a mask that is not black and white must be a PNG or TIFF file")
    return codes
