"""Finds the values that smoothing has added to segmentation masks, and gives their pixels a class again.

Resizing by interpolation and anti-aliased drawing leave ramps between classes, and JPEG leaves faint noise. Their
values cover no area. Nor does a thin class, but its pixels lie on no ramp, and differ clearly from their neighbours.
A few thin classes can still look like smoothing, so labels change only if many values were added.

A code is a grey value, or `COLOUR` plus a colour as 0xRRGGBB. Distances between codes are in grey levels.

Notation: a mask of H rows and W columns; N pixels; K classes.
"""

import itertools
from collections.abc import Collection, Sequence
from typing import Literal, NamedTuple

import numpy as np

COLOUR = 2**24

_NOISE = 12  # the distance by which JPEG and ringing move most values
_BRIGHT = 64  # below it, values that differ by 1 are usually the numbers of classes
_APART = 96  # no blend or noise lies so far outside the range of the classes
_MANY = 8  # so many scattered values without an area are hardly all classes
_SHORT_EDGE = 150  # pixels around an object, too few to tell whether its class is also the blend of two others
_REACH = 6  # pixels from the middle of a ramp to the classes on both sides
_LARGE = 200  # flat pixels of a code in one mask, more than a few blocks of JPEG have
_IN_A_LINE = 3  # equal pixels among 3 x 3 that a line of one pixel has; noise is no thicker
_ADDED_PER_AREA = 2  # smoothing adds more values than this for each class, and thin layers between thick ones fewer
_AT_ONCE = 2**15  # pixels whose neighbours are in memory together

_FLAT_IN_AN_AREA = 1 / 3  # of the pixels of a code, or of a mask
_AREAS_IN_A_MASK = 1 / 10  # of its pixels; photographs and masks of a few pixels have less
_MOSTLY = 1 / 2
_SPECKS_IN_NOISE = 1 / 4  # of the pixels of a code
_RAMPS_IN_A_RIM = 1 / 3  # of the pixels on the edge of an area
_CALM_IN_AN_OBJECT = 1 / 6  # of the pixels within the noise of a code


class Counts(NamedTuple):
    """For each code, the number of its pixels in all and of those with each property."""

    codes: np.ndarray
    pixels: np.ndarray
    flat: np.ndarray  # equal to their four neighbours
    calm: np.ndarray  # within the noise of all four
    on_ramps: np.ndarray  # between two opposite neighbours
    faint: np.ndarray  # within the noise of a neighbour that differs, and in no thick line
    specks: np.ndarray  # alone in an object, and within the noise of it


class Finding(NamedTuple):
    """What the counts of a set of masks show."""

    areas: list[int]  # the codes that cover areas, without those that are the noise of another
    verdict: Literal["sharp", "doubtful", "smoothed"]
    classes: list[int]  # of smoothed masks; empty if they cannot be told


def of_colours(colours: np.ndarray) -> np.ndarray:
    """The codes [...] of colours [..., 3]; that of a grey is its value."""
    red, green, blue = np.moveaxis(colours.astype(np.int32), -1, 0)
    return np.where((red == green) & (green == blue), red, COLOUR | red << 16 | green << 8 | blue)


def has_areas(codes: np.ndarray) -> bool:
    """Whether an image [H, W] has as many flat pixels as a mask."""
    return bool(np.mean(_is_flat(np.pad(codes, 1, "edge"))) > _FLAT_IN_AN_AREA)


def count(codes: np.ndarray, most: int) -> Counts:
    """Counts the pixels of the `most` commonest codes of a mask [H, W]."""
    line = codes.ravel()
    starts = np.flatnonzero(np.append(True, line[1:] != line[:-1]))  # masks have long runs, which need no sorting
    present, run_of = np.unique(line[starts], return_inverse=True)
    pixels = np.bincount(run_of, np.diff(starts, append=len(line)))

    padded = np.pad(codes, 1, "edge")
    on_edges = np.flatnonzero(~_is_flat(padded))
    of_kinds = np.zeros((5, len(present)))
    for start in range(0, len(on_edges), _AT_ONCE):
        rows, columns = np.divmod(on_edges[start : start + _AT_ONCE], codes.shape[1])
        blocks = np.stack([padded[rows + i, columns + j] for i in range(3) for j in range(3)])
        place = np.searchsorted(present, codes[rows, columns])
        of_kinds += [np.bincount(place, kind, len(present)) for kind in (None, *_kinds(blocks))]
    edge, calm, *others = of_kinds
    kept = np.sort(np.argsort(-pixels)[:most])
    flat = pixels - edge
    return Counts(*(column[kept].astype(np.int32) for column in (present, pixels, flat, flat + calm, *others)))


def finding(masks: Sequence[Counts]) -> Finding:
    """Decides from their counts whether masks were smoothed. Negative codes are no classes."""
    total = _total(masks)
    large = _large_areas(masks)
    is_area = (total.flat > _FLAT_IN_AN_AREA * total.pixels) | np.isin(total.codes, large)
    by_size = total.codes[is_area][np.argsort(-total.pixels[is_area])].tolist()
    areas = by_size if are_numbers(by_size) else _distinct(by_size, large)
    if total.pixels[is_area].sum() <= _AREAS_IN_A_MASK * total.pixels.sum():
        return Finding(areas, "sharp", [])

    added = _count_added(total, is_area)
    count_up = _count_up(total.codes)
    by_chance = 2 if count_up else 1  # thin classes that happen to lie between two others
    if added <= by_chance or added < _MOSTLY * np.count_nonzero(~is_area):
        are_scattered = not count_up and np.count_nonzero(~is_area) >= max(_MANY, len(areas))
        has_traces = are_scattered or _has_specks(total, is_area) or _has_rims(total, is_area)
        return Finding(areas, "doubtful" if has_traces else "sharp", [])
    if count_up or added < max(_MANY, _ADDED_PER_AREA * len(areas)):
        return Finding(areas, "doubtful", [])
    if are_numbers(by_size):
        return Finding(areas, "smoothed", [])
    return Finding(areas, "smoothed", _with_thin_classes(_with_noisy_areas(areas, total), total.codes))


def are_numbers(codes: Collection[int]) -> bool:
    """Whether codes are as close as the numbers of classes, so that blends and noise can look like classes."""
    dark = [code for code in codes if _colours(np.array(code)).max() < _BRIGHT]
    return len(_distinct(dark)) < len(dark)


def unexplained(codes: Sequence[int], classes: Collection[int]) -> list[int]:
    """The codes that are further from every class than JPEG's noise reaches."""
    noise = 0 if are_numbers(classes) else _NOISE
    return [code for code in codes if _distances(np.array([code]), [*classes]).min() > noise]


def sharpened(codes: np.ndarray, classes: Sequence[int]) -> np.ndarray:
    """Gives each pixel of a mask [H, W] the closest of the classes, unless it is a blend of two classes around it."""
    from scipy import ndimage

    present, place = np.unique(codes, return_inverse=True)
    if np.isin(present[present >= 0], classes).all():
        return codes
    distances = _distances(present, classes)
    place = place.reshape(codes.shape)
    closest, off = distances.argmin(1)[place], distances.min(1)[place]
    if len(classes) > 2:  # the ramp from black to white passes through a grey class
        cores = {k: ndimage.minimum_filter((closest == k) & (off <= 2 * _NOISE), 3) for k in np.unique(closest)}
        is_near = {k: ndimage.maximum_filter(core, 2 * _REACH + 1) for k, core in cores.items() if core.any()}
        is_doubtful = np.ones(codes.shape, bool)
        for k in is_near:
            is_doubtful &= (closest != k) | ~ndimage.maximum_filter(cores[k], 5)
        colours, best, error = _colours(codes[is_doubtful]), closest[is_doubtful], off[is_doubtful] + float(_NOISE)
        for first, second in itertools.combinations(is_near, 2):
            share, distance = _as_blend(colours, classes[first], classes[second])
            is_better = (is_near[first] & is_near[second])[is_doubtful] & (distance < error)
            best = np.where(is_better, np.where(share < 1 / 2, first, second), best)
            error = np.where(is_better, distance, error)
        closest[is_doubtful] = best
    return np.where(codes < 0, codes, np.array(classes)[closest])


def _is_flat(padded: np.ndarray) -> np.ndarray:
    """Whether each pixel [H, W] of a padded mask [H + 2, W + 2] equals its four neighbours."""
    own = padded[1:-1, 1:-1]
    in_column = (padded[:-2, 1:-1] == own) & (padded[2:, 1:-1] == own)
    return in_column & (padded[1:-1, :-2] == own) & (padded[1:-1, 2:] == own)


def _kinds(blocks: np.ndarray) -> tuple[np.ndarray, ...]:
    """Whether the middle of each block [9, N] of 3 x 3 pixels is calm, on a ramp, faint and a speck, as in `Counts`."""
    own, around = blocks[4], blocks[[1, 7, 3, 5]]  # above, below, left, right
    steps = _colours(around) - _colours(own)[:, None]  # [3, 4, N]
    sizes = np.abs(steps).max(0)
    equal = (blocks == own).sum(0)
    is_calm = (sizes <= _NOISE).all(0)
    is_monotonic = (np.sign(steps[:, ::2]) * np.sign(steps[:, 1::2])).max(0) <= 0
    on_ramp = (is_monotonic & (sizes[::2] > 0) & (sizes[1::2] > 0)).any(0)
    is_faint = ((sizes > 0) & (sizes <= _NOISE)).any(0) & (equal <= _IN_A_LINE)
    is_speck = is_calm & (equal == 1) & (blocks > 0).all(0)
    return is_calm, on_ramp, is_faint, is_speck


def _total(masks: Sequence[Counts]) -> Counts:
    """The sums over all masks, without negative codes."""
    all_codes, *columns = (np.concatenate(column) for column in zip(*masks, strict=True))
    codes, place = np.unique(all_codes, return_inverse=True)
    return Counts(codes[codes >= 0], *(np.bincount(place, column)[codes >= 0] for column in columns))


def _large_areas(masks: Sequence[Counts]) -> list[int]:
    """The codes with a large flat area in some mask, which are classes however close they are to others."""
    found = [one.codes[(one.flat >= _LARGE) & (one.flat > _MOSTLY * one.pixels) & (one.codes >= 0)] for one in masks]
    return np.unique(np.concatenate(found)).tolist()


def _count_added(total: Counts, is_area: np.ndarray) -> int:
    """The number of codes without an area that are mostly noise, or lie mostly on ramps."""
    is_noise = ~is_area & (total.faint > _MOSTLY * total.pixels)
    is_noise &= (_colours(total.codes[is_noise]) >= _BRIGHT).any()
    is_blend = ~is_area & (total.on_ramps > _MOSTLY * total.pixels)
    return int(np.count_nonzero(is_noise | is_blend))


def _count_up(codes: np.ndarray) -> bool:
    """Whether the codes are consecutive numbers, perhaps beside a white border."""
    numbers = codes[codes != 255]
    return bool(0 < len(numbers) < _BRIGHT and np.ptp(numbers) < len(numbers))


def _has_specks(total: Counts, is_area: np.ndarray) -> bool:
    """Whether a code often stands alone inside an object, as the ringing of a filter leaves it."""
    return bool((~is_area & (total.specks > _SPECKS_IN_NOISE * total.pixels)).any())


def _has_rims(total: Counts, is_area: np.ndarray) -> bool:
    """Whether a class is also the blend of two others, and lies as a rim between them."""
    on_edges = np.maximum(total.pixels - total.flat, _SHORT_EDGE)
    return bool((is_area & (total.on_ramps > _RAMPS_IN_A_RIM * on_edges)).any())


def _colours(codes: np.ndarray) -> np.ndarray:
    """The channels [3, ...] of codes [...]."""
    return np.stack([np.where(codes >= COLOUR, codes >> shift & 255, codes) for shift in (16, 8, 0)])


def _distances(codes: np.ndarray, classes: Sequence[int]) -> np.ndarray:
    """The root mean square difference [N, K] of the channels."""
    differences = _colours(codes)[:, :, None] - _colours(np.array(classes))[:, None].astype(np.float32)
    return np.sqrt(np.mean(differences**2, axis=0))


def _as_blend(colours: np.ndarray, first: int, second: int) -> tuple[np.ndarray, np.ndarray]:
    """The share [N] of `second` in the blend that is closest to each colour [3, N], and the distance [N] to it."""
    start, end = (_colours(np.array([code])).astype(float) for code in (first, second))
    share = np.clip(((colours - start) * (end - start)).sum(0) / ((end - start) ** 2).sum(), 0, 1)
    return share, np.sqrt(np.mean((colours - start - share * (end - start)) ** 2, axis=0))


def _distinct(codes: Sequence[int], certain: Sequence[int] = ()) -> list[int]:
    """Adds to the certain codes each one that is not within the noise of an earlier one."""
    kept = list(certain)
    for code in codes:
        if not kept or _distances(np.array([code]), kept).min() > _NOISE:
            kept.append(code)
    return kept


def _with_noisy_areas(areas: list[int], total: Counts) -> list[int]:
    """Adds the codes around which many pixels are calm, as in an object all of whose pixels have some noise."""
    classes = list(areas)
    is_free = _distances(total.codes, classes).min(1) > 2 * _NOISE
    while (calm := total.calm * is_free).any():
        peak = int(total.codes[calm.argmax()])
        distances = _distances(total.codes, [peak])[:, 0]
        is_close = is_free & (distances <= _NOISE)
        if calm[is_close].sum() >= max(_MANY, _CALM_IN_AN_OBJECT * total.pixels[is_close].sum()):
            classes.append(peak)
        is_free &= distances > 2 * _NOISE
    return classes


def _with_thin_classes(areas: list[int], codes: np.ndarray) -> list[int]:
    """Adds the codes that no blend of the areas can give: smoothing leaves no area of a thin or small object."""
    classes, colours = list(areas), _colours(codes)
    while True:
        known = _colours(np.array(classes))
        outside = np.maximum(colours - known.max(1, keepdims=True), known.min(1, keepdims=True) - colours)
        if len(classes) > 1 and outside.max() <= _APART:
            return classes
        classes.append(int(codes[outside.max(0).argmax()]))
