"""Reads a data set of images: folders by class or by client and class, Parquet files, or PFLlib's files by client.

Images stay bytes, which take a quarter of the memory of floats; a model converts each batch.

Notation: E examples of H rows, W columns and C channels.
"""

import os
from pathlib import Path
from typing import Any, NamedTuple

import numpy as np

from jfed import _validate, messages
from jfed._storage import _files
from jfed.core import Population
from jfed.data import pfllib
from jfed.data._images import _folders, _parquet, _pixels
from jfed.data._images._listing import Example, Listing, Parts
from jfed.data.cifar import Split
from jfed.data.population import population


class Images(NamedTuple):
    """A data set of images.

    Attributes:
      train: "x", uint8 [E, H, W, C], and "y", int32 [E]: a dict of numpy arrays, or a `Population` with these examples
        if the source names clients.
      test: the same for the test part, or None if there is none. It has the same clients, some of which may be empty.
      classes: the names of classes 0, 1, ...
      clients: the names of clients or domains 0, 1, ...; empty if the source has none.
    """

    train: Split | Population
    test: Split | Population | None
    classes: list[str]
    clients: list[str]


@messages.passes_doubts_on
def read_images(
    source: str | os.PathLike,
    *,
    side: int | None = None,
    channels: int | None = None,
    layout: str | None = None,
    train: str | None = None,
    test: str | None = None,
    image: str | None = None,
    label: str | None = None,
    client: str | None = None,
) -> Images:
    """Reads labelled images, with their test part and their clients if the source has them.

    | source | as in |
    |---|---|
    | CLASS/a.png | torchvision's `ImageFolder` |
    | CLIENT/CLASS/a.png, CLIENT/images/CLASS/a.png | the domains of PACS, Office-Home and Office-31 |
    | these below train/ and test/ or val/, or CLIENT/train/CLASS/a.png | most sets with a test part |
    | train/CLASS/images/, val/images/, val/val_annotations.txt | Tiny-ImageNet |
    | a Parquet file, or a folder with train-00000-of-00002.parquet, ... in it or in data/ | Hugging Face |
    | train/0.npz, test/0.npz, ... | PFLlib |

    **Numbers.** Classes are the folders with images in either part of any client, sorted as text, so "10" comes before
    "2", as in `ImageFolder`. Clients are sorted likewise, and rows by client, class and path. Parquet files and PFLlib
    keep their own labels and each client's order of rows; a row without a label gets -100.

    **Pixels.** Pillow decodes PNG, JPEG, BMP, TIFF, WebP, PPM and the first frame of a GIF. The EXIF orientation is
    applied, transparent pixels become white, and 16 bits keep their high byte. PFLlib's floats in [-1, 1] or [0, 1]
    become the bytes that they were made of; `read_pfllib` keeps them.

    **Left out** are files that are no images, the copies that tools make (._a.jpg, `__MACOSX`, .ipynb_checkpoints), and
    a test part without labels beside a validation part. A warning names any other images that are left out.

    **Limits.** An image may have 175 million pixels, and all images together 256 GiB. Both are checked before memory is
    allocated for pixels. For PFLlib the limit is 4 GiB a file. A long read reports its progress on stderr.

    Args:
      source: a folder, or a Parquet file. Parquet needs `pip install "jfed[tables]"`.
      side: resizes every image to `side` x `side`, bilinearly with antialiasing and without a crop, as torchvision's
        `Resize((side, side))` does. Without it all images must have one size.
      channels: 1 for grey or 3 for RGB; by default 1 if all images are stored as grey.
      layout: what the levels of folders mean, from "part", "client", "class" and "*" for nothing, such as
        "class/client". Deeper folders belong to the last level. A lone folder named images is not a level. By default
        the layouts of the table are recognised, and any other raises an error.
      train: the name of the training part; by default the one with the word train.
      test: the name of the test part; by default the one with the word test or, if that has no labels, val.
      image: Parquet's column of images; by default "image", or the only one.
      label: Parquet's column of classes; by default "label", or the only `ClassLabel`.
      client: Parquet's column that names the client of each row.

    Returns:
      `Images(train, test, classes, clients)`.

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
        _validate.at_least_one("read_images", "side", side, "32 is CIFAR's")
    if channels is not None and not (_validate.is_whole(channels) and channels in (1, 3)):
        raise ValueError(f"read_images(channels={channels!r}): channels must be 1 for grey or 3 for colour.")
    if not isinstance(source, str | os.PathLike):
        raise ValueError(
            f"read_images({type(source).__name__}): source must be the path of a folder or of a Parquet file; "
            "data.from_hugging_face takes a loaded data set."
        )
    path = _files.located(source)
    if not path.exists():
        raise FileNotFoundError(f"read_images({str(path)!r}): there is no such folder or file.")
    parts, columns = Parts(train, test), _parquet.Columns(image, label, client)

    if pfllib.is_pfllib(path):
        _refuse(path, "PFLlib's files", layout=layout, **parts._asdict(), **columns._asdict())
        return _of_pfllib(path, side, channels)
    if files := _parquet_files(path):
        _refuse(path, "Parquet files", layout=layout)
        listing = _parquet.listing(path, files, columns, parts)
    else:
        _refuse(path, "image files", **columns._asdict())
        listing = _folders.listing(path, layout, parts)
    for note in listing.notes:
        messages.warn(messages.DoubtfulData, f"{path}: {note}")
    return decoded(listing, side, channels)


def decoded(listing: Listing, side: int | None = None, channels: int | None = None) -> Images:
    """Decodes the images of both parts, which get one shape.

    Args:
      listing: the examples, in the order of their clients.
      side: as in `read_images`.
      channels: as in `read_images`.

    Returns:
      The data set.
    """
    x = _pixels.decode([example.picture for example in listing.train + listing.test], side, channels)

    def part(examples: list[Example], pixels: np.ndarray) -> Split | Population:
        arrays = {"x": pixels, "y": np.array([example.label for example in examples], np.int32)}
        if not listing.clients:
            return arrays
        size = np.bincount([example.client for example in examples], minlength=len(listing.clients))
        return population(arrays, size, allow_empty=True)

    count = len(listing.train)
    test = part(listing.test, x[count:]) if listing.test else None
    return Images(part(listing.train, x[:count]), test, listing.classes, listing.clients)


def _parquet_files(path: Path) -> list[Path]:
    if path.is_dir():
        return _parquet.files_in(path)
    with _files.opened(path) as file:  # refuses archives
        if path.suffix != ".parquet" and file.read(4) != b"PAR1":
            raise ValueError(f"{path}: is no Parquet file; name the folder that holds the whole data set.")
    return [path]


def _refuse(path: Path, kind: str, **options: Any) -> None:
    for name, value in options.items():
        if value is not None:
            raise ValueError(f"{path}: holds {kind}, to which {name}={value!r} does not apply; leave it out.")


def _of_pfllib(folder: Path, side: int | None, channels: int | None) -> Images:
    train, test = pfllib.read_bytes(folder, side, channels)
    largest = max(int(np.asarray(part.examples["y"]).max(initial=0)) for part in (train, test) if part is not None)
    if largest >= _parquet.MOST_CLASSES:
        raise ValueError(f"{folder}: its labels go up to {largest}; count classes from 0, or use data.read_pfllib.")
    classes = [str(number) for number in range(largest + 1)]
    return Images(train, test, classes, [str(number) for number in range(len(train.size))])
