"""Pairs images with their segmentation masks, and finds the part and the client of each pair.

An image and its mask have the same path, apart from the ending and from words such as "images" and "masks".
"""

import functools
import os
from collections import Counter
from collections.abc import Callable, Sequence
from pathlib import Path
from typing import NamedTuple

from jfed.data._images import _listing, _words
from jfed.data._images._folders import File, Folders
from jfed.data._images._listing import Entry, Listing, Parts


class Pair(NamedTuple):
    """An image with the masks that fit its name."""

    image: File
    masks: list[File]
    folders: Folders  # of the image, without what tells images from masks


class Paired(NamedTuple):
    """The files of a folder, as images and masks."""

    pairs: list[Pair]  # one for each image, also if it has no mask
    masks: list[File]


def find(root: Path, files: Sequence[File], image: str | None, masks: str | None) -> Paired | None:
    """Tells masks from images by the names of their folders, or else by those of the files.

    Args:
      root: the folder of the data set.
      files: all image files below it.
      image: the name of the folders of images, if it is no usual one.
      masks: the name of the folders of masks, or the end of their own names, if it is no usual one.

    Returns:
      The pairs; None unless at least half of the masks have an image.
    """
    words = _words.IMAGES | _words.MASKS

    @functools.cache
    def holds_masks(folder: Path) -> bool:
        for name in reversed(folder.relative_to(root).parts):  # lung_segmentation/images holds images
            if name != image and (name == masks if masks else _words.mentions(name, _words.MASKS)):
                return True
            if name == image or (not masks and _words.mentions(name, _words.IMAGES)):
                break
        return False

    def is_named_as_mask(path: Path) -> bool:
        return path.stem.endswith(masks) if masks else _words.mentions(path.stem, _words.MASKS)

    @functools.cache
    def plain(name: str) -> str:
        if name in (image, masks):
            return ""
        return _words.without(name, words) if _words.mentions(name, words) else name

    def key(file: File) -> Folders:
        stem = _words.without(file.path.stem.removesuffix(masks or ""), words)
        return tuple(_words.spelling(name) for name in (*filter(None, map(plain, file.folders)), stem))

    def paired(is_mask: Callable[[Path], bool]) -> Paired | None:
        found = [file for file in files if is_mask(file.path)]
        if not found:
            return None
        by_key: dict[Folders, list[File]] = {}
        for mask in found:
            by_key.setdefault(key(mask), []).append(mask)
        images: dict[Folders, list[File]] = {}
        for file in files:
            if not is_mask(file.path) and (image is None or image in file.path.parts):
                images.setdefault(key(file), []).append(file)
        pairs = [pair(file, by_key.get(name, [])) for name, alike in images.items() for file in _unannotated(alike)]
        return Paired(pairs, found) if 2 * len(by_key.keys() & images.keys()) >= len(by_key) else None

    def pair(file: File, own: list[File]) -> Pair:
        names = (name if own and name in own[0].folders else plain(name) for name in file.folders)
        return Pair(file, own, tuple(filter(None, names)))

    return paired(lambda path: holds_masks(path.parent)) or paired(is_named_as_mask)


def listing(root: Path, paired: Paired, asked: Parts) -> Listing:
    """Lists images with masks. Folders that are no parts are clients.

    Args:
      root: the folder of the data set.
      paired: its files.
      asked: the parts that the user chose.

    Returns:
      Examples in the order of their clients and paths; their classes are known once the masks are decoded.
    """
    whole = [pair for pair in paired.pairs if pair.masks]
    _check_one_to_one(whole)

    def part(pair: Pair) -> str:
        return next(filter(asked.knows, reversed(pair.folders)), _listing.WHOLE)

    owners = [tuple(name for name in pair.folders if not asked.knows(name)) for pair in whole]
    wrappers = len(os.path.commonprefix(owners))
    entries = [
        Entry(pair.image.picture, part(pair), "/".join(owner[wrappers:]), pair.masks[0].picture)
        for pair, owner in zip(whole, owners, strict=True)
    ]
    labelled = {entry.part for entry in entries} | {_listing.WHOLE}
    unlabelled = Counter(name for name in map(part, paired.pairs) if name not in labelled)
    found = _listing.numbered(entries, _listing.choose(root, entries, unlabelled, asked), [], lambda mask: mask)

    if bare := [pair.image for pair in paired.pairs if not pair.masks and part(pair) in labelled]:
        found.notes.append(
            f"{len(bare)} images without a mask are left out, such as {bare[0].path}. To use them, add masks with the "
            "same file names"
        )
    if spare := sorted({*paired.masks} - {pair.masks[0] for pair in whole}):
        found.notes.append(
            f"{len(spare)} masks without an image are left out, such as {spare[0].path}. To use them, add images with "
            "the same file names"
        )
    if not found.test and (doubtful := _words.maybe_held_out(found.clients)):
        found.notes.append(
            _listing.Ambiguity(
                f"the folder {doubtful[0]!r} would be trained on, although its name suggests a test split. "
                f"If it is the test split, give test={doubtful[0]!r}; otherwise rename it"
            )
        )
    return found


def _unannotated(alike: list[File]) -> list[File]:
    """Among files that fit one mask, leaves out the masks of other kinds than the user has named."""
    if len(alike) == 1:
        return alike
    counts = [sum(word in _words.MASKS for word in _words.of(str(file.path))) for file in alike]
    return [file for file, count in zip(alike, counts, strict=True) if count == min(counts)]


def _check_one_to_one(pairs: Sequence[Pair]) -> None:
    image_of: dict[File, File] = {}
    for image, (mask, *others), _ in pairs:
        if others:
            raise ValueError(
                f"{image.path}: both {mask.path} and {others[0].path} may be its mask; give masks= with the name of "
                "the right folder of masks, or with the end of their file names, such as '_mask'."
            )
        if image_of.setdefault(mask, image) != image:
            raise ValueError(
                f"{mask.path}: this may be the mask of {image_of[mask].path} or of {image.path}. Remove one of the two "
                "images, or give image= with the name of the right folder of images."
            )
