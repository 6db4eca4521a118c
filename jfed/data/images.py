"""Reads images: folders of classes, images with a table or with masks, Parquet files, or PFLlib's files.

Images stay bytes, which take a quarter of the memory of floats; a model converts each batch.

Notation: E examples of H rows, W columns and C channels.
"""

import functools
import os
from collections.abc import Callable, Sequence
from pathlib import Path
from typing import Any, NamedTuple

import numpy as np

from jfed import messages
from jfed._base import _validate
from jfed._storage import _files
from jfed.core import Population
from jfed.data import _hugging_face, pfllib
from jfed.data._images import _label_tables, _masks, _parquet, _pixels, _sources
from jfed.data._images._listing import Ambiguity, Example, Listing, Part, Parts
from jfed.data.cifar import Split
from jfed.data.population import population


class _Fields(NamedTuple):
    train: Split | Population
    test: Split | Population | None
    classes: list[str]
    clients: list[str]


class Images(_Fields):
    """A data set of images, which unpacks as `train, test, classes, clients`.

    Attributes:
      train: "x", uint8 [E, H, W, C], and "y", int32: [E] for classes, [E, H, W] for masks, or [E, classes] of 0 and 1
        for several labels. It is a dict of numpy arrays, or a `Population` with these examples if the source names
        clients.
      test: the same for the test part, or None if there is none. It has the same clients, some of which may be empty;
        a test part that all clients share is a dict.
      classes: the names of classes 0, 1, ...
      clients: the names of clients or domains 0, 1, ...; empty if the source has none.
      parts: `(name, role, images)` for each part that `read_images` found: its name in the source, or "." for the
        images outside all named parts; "train", "test", "validation" or "left out"; and its number of images.
    """

    parts: tuple[Part, ...] = ()
    _ignores_zero: bool = False  # whether the value 0 of its masks, the usual background, is no label
    _read_validation: Callable[[], Split | Population] | None = None

    @functools.cached_property
    def validation(self) -> Split | Population | None:
        """The validation part, in the form of `test`, with -100 for new classes. It is decoded on first use."""
        return None if self._read_validation is None else self._read_validation()


class _Decoding(NamedTuple):
    """What the training and test parts have decided for all parts."""

    shape: tuple[int, ...]  # H, W, C
    side: int | None
    bits: int
    of_masks: _masks.Asked
    legend: _masks.Legend | None
    num_clients: int


@messages.passes_doubts_on
def read_images(
    source: str | os.PathLike | Any,
    *,
    side: int | None = None,
    channels: int | None = None,
    layout: str | None = None,
    train: str | None = None,
    test: str | None = None,
    image: str | None = None,
    label: str | Sequence[str] | None = None,
    client: str | None = None,
    validation: str | None = None,
    labels: Any = None,
    part: str | None = None,
    masks: str | bool | None = None,
    ignore: int | str | Sequence[int | str] | None = None,
    bits: int | None = None,
    mask_values: str | Sequence[int | str] | None = None,
    drawn_on: str | None = None,
) -> Images:
    """Reads labelled images, with their test part and their clients if the source has them.

    | source | as in |
    |---|---|
    | CLASS/a.png | torchvision's `ImageFolder` |
    | CLIENT/CLASS/a.png, CLIENT/images/CLASS/a.png | the domains of PACS, Office-Home and Office-31 |
    | these below train/ and test/ or val/, or CLIENT/train/CLASS/a.png | most sets with a test part |
    | CLIENT/CLASS/a.png beside test/CLASS/a.png | clients with one common test set |
    | images in any folders, and a table with their names and labels | Kaggle, ISIC, Hugging Face's metadata.csv |
    | images/a.jpg and masks/a.png, or a.jpg and a_mask.png; also below parts and clients | segmentation |
    | train/CLASS/images/, val/images/, val/val_annotations.txt | Tiny-ImageNet |
    | a Parquet file, or a folder with train-00000-of-00002.parquet, ... in it or in data/ | Hugging Face |
    | a `Dataset` or `DatasetDict`, a folder of `save_to_disk`, a partitioner, a `Dataset` for each client | Flower |
    | train/0.npz, test/0.npz, ... | PFLlib |

    **Numbers.** Classes are the folders with images in either part of any client, sorted as text, so "10" comes before
    "2", as in `ImageFolder`. Clients are sorted likewise, and rows by client, class and path. Parquet files and PFLlib
    keep their own labels and each client's order of rows; a row without a label gets -100. The classes of a table are
    its sorted labels, and those of masks their sorted values, palette indices or colours.

    **Pixels.** Pillow decodes PNG, JPEG, BMP, TIFF, WebP, PPM and the first frame of a GIF. The EXIF orientation is
    applied. Transparent pixels become white, or black around a drawing that is all white. PFLlib's floats in [-1, 1] or
    [0, 1] become the bytes that they were made of; `read_pfllib` keeps them.

    **Left out** are files that are no images, the copies that tools make (._a.jpg, `__MACOSX`, .ipynb_checkpoints), and
    a test part without labels beside a validation part. A warning names any other images that are left out.

    **Limits.** An image may have 175 million pixels, and all images together 256 GiB. Both are checked before memory is
    allocated for pixels. For PFLlib the limit is 4 GiB a file. A long read reports its progress on stderr.

    **Parts.** Names such as `TestSet` and `training_data` are parts; a client such as `holdout` is refused. Without
    a test part, a comparison holds out a fifth of each class, or of all images if they have masks or several labels.
    Two spellings of a class, such as cat and Cat, are refused; those of a client stay two, with a warning.

    **Tables.** A table that contradicts class folders needs `labels`. File names may come with or without folders and
    endings, and their column is the one that names most images. If two fit and give the rows different images, jfed
    asks for `image`, unless only the better one is named like "image_id" or "file", or the other names fewer images and
    repeats values, as ages do, or counts the rows from 0. The labels are a column such as "label" or "class", the only
    other one, or all others if they hold 0 and 1; one-hot columns then become classes. The only other column is not
    taken if all its rows differ, and it has over 12 rows or a name such as "id". If each site has its own table, the
    folders of the tables are the clients. Without a column of parts, the name of the table or the image's folder gives
    the part.

    **Masks.** Names such as labels, annotations, gt and a_seg.png are recognised. With `masks=False` such folders are
    classes. A JPEG mask must be black and white. If interpolation, anti-aliasing or an earlier JPEG has added at least
    8 values, and 2 for each class, their pixels get a class that lies around them, and a warning lists the classes.
    Fewer such values may be thin classes, so they need `mask_values`, which also ends that warning. A value that
    covers a large flat area always stays a class, but a class of thin lines alone may be lost. Most smoothed masks
    whose classes are 0, 1, 2, ... are refused. For square, mirrored and upside-down photos, a mask
    that no other mask decides needs `drawn_on`. A mask that lies on its side without an EXIF
    orientation is refused, and one of another aspect ratio is stretched, with a note.

    **Rare files.** Pillow reads only the high byte of TIFFs with separate colour planes, and of grey PNGs with an alpha
    channel. The profile and texts of a PNG are skipped, whatever their size. A comparison keeps the values of PFLlib's
    other sets, such as sensors and tokens; a module gets the tokens without their lengths, which are the leaf "length".

    Args:
      source: a folder, a Parquet file, or a loaded data set. Parquet and tables need `pip install "jfed[tables]"`.
      side: resizes every image to `side` x `side`, bilinearly with antialiasing and without a crop, as torchvision's
        `Resize((side, side))` does; masks take the nearest pixel. Without it all images must have one size.
      channels: 1 for grey or 3 for RGB; by default 1 if all images are stored as grey.
      layout: what the levels of folders mean, from "part", "client", "class" and "*" for nothing, such as
        "class/client". Deeper folders belong to the last level. A lone folder named images is not a level. By default
        the layouts of the table are recognised, and any other raises an error.
      train: the name of the training part; by default the one with the word train.
      test: the name of the test part; by default the one with the word test or, if that has no labels, val.
      image: the column of images or of their file names; by default the one that fits. With `masks`, the name of the
        folders of images.
      label: the column of classes; by default one such as "label", or the only one that fits. For a table also several
        columns of 0 and 1, as a list or with commas.
      client: the column that names the client of each row.
      validation: the name of the validation part; by default the one with the word val, unless it is the test part.
      labels: the table of labels: a path in `source` or from the current folder, a list of paths, or a pandas frame.
        True finds the tables, and False ignores them. By default they are read if the folders cannot be classes.
      part: the table's column that names the part of each row; by default one with values such as train and test.
      masks: the name of the folders of masks, or the end of their names, such as "_outline". True finds usual names,
        and False leaves the masks out. By default they are found, with a warning if folders may be classes.
      ignore: the values or colours of masks that become -100, such as 255 or "#ff0000", or "none". By default it is
        255 beside values that count up, with a warning.
      bits: how many bits of 16-bit images are in use, from 8 to 16; larger values become white. By default it is the
        first of 8, 10, 12, 14 and 16 that holds all values of the training and test parts.
      mask_values: the values or colours of the classes in masks, such as [0, 255]; pixels that smoothing has given
        another value get one of these. "all" makes each value a class. By default smoothing is found, with a warning.
      drawn_on: whether masks were drawn on the "upright" images or on the "stored" pixels, for images with an EXIF
        orientation. The shapes decide where they can; by default the other masks follow these.

    Returns:
      `Images(train, test, classes, clients)`, which also has the attributes `parts` and `validation`.

    Raises:
      FileNotFoundError: if there is no such source.
      ValueError: if the layout is unclear, sizes differ without `side`, or an image is damaged; the message names it.

    >>> import tempfile
    >>> from PIL import Image
    >>> with tempfile.TemporaryDirectory() as root:
    ...     for folder in ("photo/cat", "photo/dog", "sketch/dog"):
    ...         Path(root, folder).mkdir(parents=True)
    ...         Image.new("RGB", (40, 30)).save(Path(root, folder, "a.png"))
    ...     images = read_images(root, side=8)
    >>> print(images.clients, images.classes, images.train.size, images.train.examples["x"].shape)
    ['photo', 'sketch'] ['cat', 'dog'] [2 1] (3, 8, 8, 3)
    """
    if side is not None:
        _validate.at_least_one("read_images", "side", side, "it is the image size in pixels, such as 32 for CIFAR")
    if channels is not None and not (_validate.is_whole(channels) and channels in (1, 3)):
        raise ValueError(f"read_images(channels={channels!r}): channels must be 1 for grey or 3 for colour.")
    if bits is not None and not (_validate.is_whole(bits) and 8 <= bits <= 16):
        raise ValueError(f"read_images(bits={bits!r}): bits must be a whole number from 8 to 16.")
    of_masks = _masks.asked(ignore, mask_values, drawn_on)
    for_masks = {"ignore": ignore, "mask_values": mask_values, "drawn_on": drawn_on}
    is_loaded = _hugging_face.is_source(source)
    if not (is_loaded or isinstance(source, str | os.PathLike)):
        raise ValueError(
            f"read_images({type(source).__name__}): source must be the path of a folder or of a Parquet file, or a "
            "data set of Hugging Face that is not streamed."
        )
    path: Any = "The data set" if is_loaded else _files.located(source)
    if not is_loaded and not path.exists():
        raise FileNotFoundError(f"read_images({str(path)!r}): there is no such folder or file. Correct the path.")
    parts = Parts(train, test, validation)
    for_files = {"layout": layout, "labels": labels, "part": part, "masks": masks}

    if not is_loaded and pfllib.is_pfllib(path):
        others: dict[str, Any] = {"image": image, "label": label, "client": client, "bits": bits, **for_masks}
        _sources.refuse(path, "PFLlib's files", **for_files, **parts._asdict(), **others)
        return _of_pfllib(path, side, channels)
    if is_loaded or _hugging_face.is_saved(path):
        where: Any = "read_images(source)" if is_loaded else path
        _sources.refuse(where, "a Hugging Face data set", **for_files)
        splits = _hugging_face.splits(source if is_loaded else _hugging_face.opened(path))
        listing = _parquet.listing_of_loaded(path, splits, _columns(path, image, label, client), parts)
    elif files := _parquet_files(path):
        _sources.refuse(path, "Parquet files", **for_files)
        listing = _parquet.listing(path, files, _columns(path, image, label, client), parts)
    else:
        columns = _label_tables.Columns(label, client, part)
        listing = _sources.listing(path, _sources.Asked(layout, parts, image, columns, labels, masks))
    if not _has_masks(listing):
        fix = "name the folder of masks with masks= if the images are files in folders"
        _sources.refuse(path, "images without masks", fix, **for_masks)
    if ambiguities := [note for note in listing.notes if isinstance(note, Ambiguity)]:
        raise ValueError(f"{path}: {ambiguities[0]}.")
    for note in listing.notes:
        messages.warn(messages.DoubtfulData, f"{path}: {note}")
    return _decoded(listing, side, channels, bits, of_masks)


def decoded(
    listing: Listing,
    side: int | None = None,
    channels: int | None = None,
    *,
    bits: int | None = None,
    ignored: set[int] | None = None,
) -> Images:
    """Decodes the images of both parts, which get one shape.

    Args:
      listing: the examples, in the order of their clients.
      side: as in `read_images`.
      channels: as in `read_images`.
      bits: as in `read_images`.
      ignored: the values of masks that are no class; by default as in `read_images`.

    Returns:
      The data set.
    """
    return _decoded(listing, side, channels, bits, _masks.Asked(ignored))


def _decoded(
    listing: Listing, side: int | None, channels: int | None, bits: int | None, of_masks: _masks.Asked
) -> Images:
    both, count = listing.train + listing.test, len(listing.train)
    x, bits, frames = _pixels.decode([example.picture for example in both], side, channels, bits)
    decoding = _Decoding(x.shape[1:], side, bits, of_masks, None, len(listing.clients))
    y, legend = _labels(both, frames, decoding)
    decoding = decoding._replace(legend=legend)
    train = _labelled(listing.train, x[:count], y[:count], decoding)
    test = _labelled(listing.test, x[count:], y[count:], decoding) if listing.test else None
    images = Images(train, test, legend.classes if legend else listing.classes, listing.clients)
    images.parts, images._ignores_zero = listing.parts, 0 in (of_masks.ignored or ())
    if listing.validation:
        images._read_validation = functools.partial(_validation, listing.validation, decoding)
    return images


def _has_masks(listing: Listing) -> bool:
    return isinstance(listing.train[0].label, _pixels.Picture)


def _labels(
    examples: Sequence[Example], frames: Sequence[_pixels.Frame], decoding: _Decoding
) -> tuple[np.ndarray, _masks.Legend | None]:
    labels = [example.label for example in examples]
    if not isinstance(labels[0], _pixels.Picture):
        return np.array(labels, np.int32), None
    height, width, _ = decoding.shape
    return _masks.read(labels, frames, (height, width), decoding.side is not None, decoding.of_masks, decoding.legend)


def _labelled(examples: Sequence[Example], x: np.ndarray, y: np.ndarray, decoding: _Decoding) -> Split | Population:
    if not decoding.num_clients or any(example.client < 0 for example in examples):
        return {"x": x, "y": y}
    size = np.bincount([example.client for example in examples], minlength=decoding.num_clients)
    return population({"x": x, "y": y}, size, allow_empty=True)


def _validation(examples: Sequence[Example], decoding: _Decoding) -> Split | Population:
    pictures = [example.picture for example in examples]
    x, _, frames = _pixels.decode(pictures, decoding.side, decoding.shape[-1], decoding.bits)
    if x.shape[1:] != decoding.shape:
        raise ValueError(
            f"{pictures[0].name}: this validation image has a different size than the training images; give side= to "
            "resize all images to one size."
        )
    y, _ = _labels(examples, frames, decoding)
    return _labelled(examples, x, y, decoding)


def _columns(where: Any, image: str | None, label: Any, client: str | None) -> _parquet.Columns:
    if not isinstance(label, str | None):
        raise ValueError(
            f"{where}: for a Parquet file or a Hugging Face data set, label must be a single column name. Give the "
            "name of the column of classes as label=."
        )
    return _parquet.Columns(image, label, client)


def _parquet_files(path: Path) -> list[Path]:
    if path.is_dir():
        return _parquet.files_in(path)
    with _files.opened(path) as file:  # refuses archives
        if path.suffix != ".parquet" and file.read(4) != b"PAR1":
            raise ValueError(
                f"{path}: this is a single file, but not a Parquet file. Give the folder that contains the whole data "
                "set."
            )
    return [path]


def _of_pfllib(folder: Path, side: int | None, channels: int | None) -> Images:
    train, test = pfllib.read_bytes(folder, side, channels)
    largest = max(int(np.asarray(part.examples["y"]).max(initial=0)) for part in (train, test) if part is not None)
    if largest >= _parquet.MOST_CLASSES:
        raise ValueError(
            f"{folder}: its labels go up to {largest}, which is too large for a class number. Relabel the data to "
            "count classes from 0, or read it with data.read_pfllib."
        )
    classes = [str(number) for number in range(largest + 1)]
    images = Images(train, test, classes, [str(number) for number in range(len(train.size))])
    images.parts = (Part("train", "train", int(train.size.sum())),)
    if test is not None:
        images.parts += (Part("test", "test", int(test.size.sum())),)
    return images
