"""Finds how each mask must be turned to lie on its upright image.

Cameras store a photo as the sensor read it, and note its orientation in EXIF. Some tools draw a mask on the upright
photo, and others on the stored pixels. The shapes tell which, unless the photo is square, mirrored or upside down.
"""

from collections.abc import Sequence
from typing import NamedTuple

import numpy as np

from jfed import messages
from jfed.data._images import _pixels
from jfed.data._images._pixels import Frame, Picture

UPRIGHT, STORED = "upright", "stored"


class Pair(NamedTuple):
    """A mask, and how it and its image are stored."""

    name: str  # of the mask
    mask: Frame
    image: Frame

    def orientation(self, drawn_on: str) -> int:
        """The orientation that lays the mask on the upright image, if it was drawn on that or on the stored pixels."""
        if drawn_on == STORED:
            return self.image.orientation
        has_wrong_tag = self.misfit(1) < self.misfit(self.mask.orientation)  # a tool has copied that of the photo
        return 1 if has_wrong_tag else self.mask.orientation

    def misfit(self, orientation: int) -> int:
        """0 if the turned mask has the size of the upright image, 1 if it has its aspect ratio, and else 2."""
        sizes = self.mask.turned(orientation), self.image.turned(self.image.orientation)
        (width, height), (image_width, image_height) = sizes
        rounding = max(width, height, image_width, image_height)  # one pixel of the smaller of the two
        return (sizes[0] != sizes[1]) + (abs(width * image_height - height * image_width) >= rounding)

    def readings(self) -> list[str]:
        """On what the mask may have been drawn, judged by its shape."""
        misfits = {one: self.misfit(self.orientation(one)) for one in (UPRIGHT, STORED)}
        return [one for one, misfit in misfits.items() if misfit == min(misfits.values())]


def orientations(
    masks: Sequence[Picture], own: Sequence[Frame], images: Sequence[Frame], drawn_on: str | None, resizes: bool
) -> list[int]:
    """Finds the orientation to apply to the stored pixels of each mask, and refuses masks that do not fit.

    Args:
      masks: for their names.
      own: how the masks are stored.
      images: how their images are stored.
      drawn_on: `UPRIGHT` or `STORED`, for masks whose shape does not tell; by default as for the other masks.
      resizes: whether a mask may have another size than its image.

    Returns:
      An EXIF orientation for each mask.
    """
    pairs = [Pair(mask.name, *frames) for mask, *frames in zip(masks, own, images, strict=True)]
    readings = [pair.readings() for pair in pairs]
    usual = drawn_on or _usual(pairs, readings)
    found = [pair.orientation(usual if usual in own else own[0]) for pair, own in zip(pairs, readings, strict=True)]
    _check_shapes(pairs, found, resizes)
    return found


def to_orientation(codes: np.ndarray, applied: int, wanted: int) -> np.ndarray:
    """Gives a mask [H, W] to which one orientation has been applied another one instead."""
    from PIL import Image

    if applied == wanted:
        return codes
    stored = _pixels.turned(Image.fromarray(codes.astype(np.int32)), {6: 8, 8: 6}.get(applied, applied))
    return np.asarray(_pixels.turned(stored, wanted))


def _usual(pairs: Sequence[Pair], readings: Sequence[list[str]]) -> str:
    """On what the masks were drawn whose shapes tell it; the others are refused if these do not agree."""
    matters = [
        (pair, own)
        for pair, own in zip(pairs, readings, strict=True)
        if pair.orientation(UPRIGHT) != pair.orientation(STORED)
    ]
    proven = {own[0] for _, own in matters if len(own) == 1}
    if len(proven) == 1:
        [usual] = proven
        messages.note(
            "Some images have an EXIF orientation, and the shapes of the masks show that they were drawn on the "
            f"{usual} images. The masks are aligned accordingly."
        )
        return usual
    if doubtful := [pair for pair, own in matters if len(own) > 1]:
        first = doubtful[0]
        raise ValueError(
            f"{len(doubtful)} masks such as {first.name} have another EXIF orientation than their images "
            f"({first.mask.orientation} and {first.image.orientation}). Give drawn_on='upright' if they were drawn "
            "on the upright images, or drawn_on='stored' if they were drawn on the unrotated pixels."
        )
    return UPRIGHT


def _check_shapes(pairs: Sequence[Pair], orientations: Sequence[int], resizes: bool) -> None:
    stretched = []
    for pair, orientation in zip(pairs, orientations, strict=True):
        misfit = pair.misfit(orientation)
        if not misfit:
            continue
        sizes = *pair.mask.turned(orientation), *pair.image.turned(pair.image.orientation)
        found = "{} has {} x {} pixels, but its image has {} x {}".format(pair.name, *sizes)
        if min(pair.misfit(1), pair.misfit(6)) < misfit:
            raise ValueError(
                f"{found}. The mask seems to be rotated, and no EXIF orientation says how to turn it. Save the mask "
                "and its image the same way up."
            )
        if not resizes:
            raise ValueError(f"{found}; give side=, such as side=128, to resize the masks and the images to one size.")
        if misfit == 2:
            stretched.append(found)
    if stretched:
        found = f"{stretched[0]}. {len(stretched)} masks with another aspect ratio are stretched to fit their images"
        messages.note(f"{found}. If the masks were cropped or padded, crop or pad the images in the same way.")
