"""Public image data sets: Fashion-MNIST, MNIST, EMNIST, CIFAR-10 and CIFAR-100.

A set is `(train, test)`; a split is a dict of numpy arrays, images `x` float32 in [0, 1] of shape
[E, rows, columns, channels] and labels `y` int32 [E]. `fashion_small` comes with jfed. The other sets are
read from `$JFED_DATA`, jfed's cache, the folder `data` of torchvision, or the caches of Keras and Hugging Face. If no
copy is found, they are downloaded with `download=True`, and else raise a `FileNotFoundError` that lists the places
searched. A copy of MNIST or Fashion-MNIST is used only if it equals the canonical files byte for byte, so that results
from two machines can be compared.

Notation: E examples.
"""

import hashlib
import lzma
import struct
from collections.abc import Sequence
from pathlib import Path
from typing import NamedTuple

import numpy as np

from jfed._base import _validate
from jfed.data import _copies
from jfed.data import download as _download
from jfed.data._images import _caches
from jfed.data._images._caches import Raw
from jfed.data.cifar import CIFAR_10_FILES, CIFAR_100_FILES, Split, read_cifar_10, read_cifar_100
from jfed.data.readers import read_idx

SMALL_TRAIN, SMALL_TEST = 1000, 200  # images of each class in `fashion_small`
_EMBEDDED = Path(__file__).parent / "embedded"
_IDX_STEMS = ("train-images-idx3-ubyte", "train-labels-idx1-ubyte", "t10k-images-idx3-ubyte", "t10k-labels-idx1-ubyte")


class _Idx(NamedTuple):
    """A data set that is stored as the four canonical IDX files."""

    folder: str  # below $JFED_DATA
    torchvision: str
    url: str
    sha256: tuple[str, ...]  # of the four files, uncompressed, in the order of _IDX_STEMS


_MNIST = _Idx(
    folder="mnist",
    torchvision="MNIST",
    url="https://storage.googleapis.com/cvdf-datasets/mnist/",
    sha256=(
        "ba891046e6505d7aadcbbe25680a0738ad16aec93bde7f9b65e87a2fc25776db",
        "65a50cbbf4e906d70832878ad85ccda5333a97f0f4c3dd2ef09a8a9eef7101c5",
        "0fa7898d509279e482958e8ce81c8e77db3f2f8254e26661ceb7762c4d494ce7",
        "ff7bcfd416de33731a308c3f266cc351222c34898ecbeaf847f06e48f7ec33f2",
    ),
)
_FASHION = _Idx(
    folder="fashion-mnist",
    torchvision="FashionMNIST",
    url="http://fashion-mnist.s3-website.eu-central-1.amazonaws.com/",
    sha256=(
        "c59f468a2f672dc815687fe0f83887768d799fd8a3f3276145d20f83aa44d888",
        "bad3541b69d912435c50bb6ba87bec294ff4f6a2e1246121d8633921760443d9",
        "5b4141f0afbad91edebe8549f8fcffe087ea10ca49f1dbef5c9a5cd8815ce37b",
        "0402a96d92fd2663957122ceb108a494c5af83dab82d92729df917d7dec38c34",
    ),
)
# The md5 that torchvision has for NIST's file; NIST publishes none.
_EMNIST = _download.Source(
    "https://biometrics.nist.gov/cs_links/EMNIST/gzip.zip", "md5", "58c8d27c78d21e728a6bc7b3cc06412e"
)
_EMNIST_SPLITS = ("balanced", "byclass", "bymerge", "digits", "letters", "mnist")
_KERAS = "https://storage.googleapis.com/tensorflow/tf-keras-datasets/"
_TORONTO = "https://www.cs.toronto.edu/~kriz/"  # the author's page, which gives the md5s; it sends 70 kB a second
_CIFAR_ROWS = (50_000, 10_000)
_CIFAR = {
    folder: _download.Source(f"{_KERAS}{file}", "md5", md5, others=(f"{_TORONTO}{file}",))
    for folder, file, md5 in (
        ("cifar-10-batches-py", "cifar-10-python.tar.gz", "c58f30108f718f92721af3b95e74349a"),
        ("cifar-100-python", "cifar-100-python.tar.gz", "eb9058c3a382ffc7106e4002c42a8d85"),
    )
}


def fashion_small() -> tuple[Split, Split]:
    """Loads the part of Fashion-MNIST that comes with jfed: 10,000 training and 2,000 test images.

    These are the first 1,000 training and 200 test images of each of the 10 classes, 28 x 28 x 1 each. The classes take
    turns, row i holding class i mod 10, so that a prefix is balanced too. Source: Xiao, Rasul and Vollgraf 2017,
    arXiv:1708.07747; MIT licence, (c) 2017 Zalando SE.

    >>> train, test = fashion_small()
    >>> train["x"].shape, test["x"].shape, train["y"][:12].tolist()
    ((10000, 28, 28, 1), (2000, 28, 28, 1), [0, 1, 2, 3, 4, 5, 6, 7, 8, 9, 0, 1])
    """
    pixels = np.frombuffer(lzma.decompress((_EMBEDDED / "fashion_small.xz").read_bytes()), np.uint8)
    # Stored class by class, each image column by column, because that compresses best.
    images = pixels.reshape(-1, 28, 28).transpose(0, 2, 1)
    splits = []
    for part, each in zip(np.split(images, [10 * SMALL_TRAIN]), (SMALL_TRAIN, SMALL_TEST), strict=True):
        in_turns = part.reshape(10, each, 28, 28).swapaxes(0, 1).reshape(-1, 28, 28)
        splits.append(_split(in_turns, np.tile(np.arange(10), each)))
    return splits[0], splits[1]


def fashion_mnist(*, embedded: bool = False, download: bool = False) -> tuple[Split, Split]:
    """Loads Fashion-MNIST: 60,000 training and 10,000 test images of 10 kinds of clothing.

    Returns `(train, test)`: `x` float32 [E, 28, 28, 1], `y` int32. `embedded=True` loads only the part that comes with
    jfed, `fashion_small`.

    Source: Xiao et al. 2017, arXiv:1708.07747. The download has 31 MB.
    """
    return fashion_small() if embedded else _idx_set(_FASHION, download)


def mnist(*, download: bool = False) -> tuple[Split, Split]:
    """Loads MNIST: 60,000 training and 10,000 test images of handwritten digits.

    Returns `(train, test)`: `x` float32 [E, 28, 28, 1], `y` int32.

    Source: LeCun, Bottou, Bengio and Haffner 1998. The download has 12 MB.
    """
    return _idx_set(_MNIST, download)


def mnist_writers() -> tuple[np.ndarray, np.ndarray]:
    """Loads the writer of each MNIST digit, the set's natural clients: 539 in train and 297 in test.

    Returns `(train, test)`, int32 [60000] and [10000]; row i belongs to image i of `mnist()`. Ids are NIST's and have
    gaps; `partition.natural` numbers them from 0. Source: QMNIST, Yadav and Bottou 2019, arXiv:1905.10498; BSD licence.

    >>> train, test = mnist_writers()
    >>> train.shape, len(np.unique(train)), len(np.unique(test))
    ((60000,), 539, 297)
    """
    with np.load(_EMBEDDED / "writers.npz", allow_pickle=False) as writers:
        return writers["train_writer"].astype(np.int32), writers["test_writer"].astype(np.int32)


def emnist(split: str = "balanced", *, download: bool = False) -> tuple[Split, Split]:
    """Loads EMNIST: handwritten digits and letters.

    Returns `(train, test)`: `x` float32 [E, 28, 28, 1], `y` int32. `split` is "balanced" (47 classes), "byclass" (62),
    "bymerge" (47), "digits", "letters" (26) or "mnist". NIST's files hold each image transposed; here it is upright.
    The labels of "letters", 1 to 26 in the files, are 0 to 25 here.

    Source: Cohen, Afshar, Tapson and van Schaik 2017, arXiv:1702.05373. The download holds all splits and has 562 MB.
    """
    if split not in _EMNIST_SPLITS:
        raise ValueError(f"emnist(split={split!r}): split must be one of {', '.join(_EMNIST_SPLITS)}.")
    stems = [
        f"emnist-{split}-{part}-{kind}-ubyte" for part in ("train", "test") for kind in ("images-idx3", "labels-idx1")
    ]

    def read(folder: Path) -> tuple[Split, Split] | None:
        if (raw := _read_idx_files(folder, stems)) is None:
            return None
        first = 1 if split == "letters" else 0
        return _splits([raw[0].transpose(0, 2, 1), raw[1] - first, raw[2].transpose(0, 2, 1), raw[3] - first])

    def fetch(folder: Path) -> None:
        _download.fetch_members(_EMNIST, folder, lambda name: name.startswith("emnist-") and name.endswith("-ubyte.gz"))

    places = [*_copies.own_places("emnist", "", "gzip"), *_copies.torchvision_places("EMNIST/raw", "EMNIST/raw/gzip")]
    return _copies.first_good(
        "emnist", f"{stems[0]}.gz and the three other files of this split", places, read, fetch if download else None
    )


def cifar10(*, download: bool = False) -> tuple[Split, Split]:
    """Loads CIFAR-10: 50,000 training and 10,000 test colour images of 10 classes.

    Returns `(train, test)`: `x` float32 [E, 32, 32, 3], `y` int32.

    Source: Krizhevsky 2009, "Learning multiple layers of features from tiny images". The download has 170 MB.
    """
    return _cifar_set("cifar10", "cifar-10-batches-py", download)


def cifar100(*, download: bool = False) -> tuple[Split, Split]:
    """Loads CIFAR-100: 50,000 training and 10,000 test colour images of 100 classes.

    Shapes and source are those of `cifar10`. `y` is the fine label; `read_cifar` returns the 20 superclasses too. The
    download has 169 MB.
    """
    return _cifar_set("cifar100", "cifar-100-python", download)


def downscale(images: np.ndarray, side: int) -> np.ndarray:
    """Shrinks square images [E, H, W, channels] to [E, side, side, channels] by averaging squares of pixels.

    >>> downscale(np.arange(16.0).reshape(1, 4, 4, 1), 2)[0, :, :, 0]
    array([[ 2.5,  4.5],
           [10.5, 12.5]])
    """
    _validate.at_least_one("downscale", "side", side, "it is the new image size in pixels, such as 14 for MNIST")
    count, height, width, channels = np.shape(images)
    if height != width:
        raise ValueError(
            f"downscale(side={side}): images of shape {[height, width, channels]} are read as {height} x {width} "
            "pixels, but they must be square. Crop them, or transpose them if their channels come first."
        )
    if height % side:
        raise ValueError(
            f"downscale(side={side}): the images are {height} pixels wide, which is not a multiple of side. Choose a "
            f"side that divides {height}."
        )
    return np.asarray(images).reshape(count, side, height // side, side, width // side, channels).mean((2, 4))


def _splits(raw: Raw) -> tuple[Split, Split]:
    return _split(*raw[:2]), _split(*raw[2:])


def _split(images: np.ndarray, labels: np.ndarray) -> Split:
    if len(images) != len(labels):
        raise ValueError(f"it has {len(images)} images and {len(labels)} labels, which must be equal in number")
    x = np.ascontiguousarray(images if images.ndim == 4 else images[..., None])
    return {"x": x.astype(np.float32) / np.float32(255), "y": np.asarray(labels, np.int32)}


def _read_idx_files(folder: Path, stems: Sequence[str]) -> Raw | None:
    """Reads four IDX files: compressed, unpacked, or unpacked by a program that turns "-idx" into ".idx"."""
    names = [(f"{stem}.gz", stem, stem.replace("-idx", ".idx")) for stem in stems]
    paths = [next((folder / name for name in of_one if (folder / name).is_file()), None) for of_one in names]
    return None if None in paths else [read_idx(path) for path in paths if path]


def _idx_set(known: _Idx, download: bool) -> tuple[Split, Split]:
    keras, hugging_face = _caches.keras_folder(), _caches.hugging_face_folder()
    archive = keras / f"{known.folder}.npz"

    def read(place: Path) -> tuple[Split, Split] | None:
        raw = _caches.read_keras_archive(place) if place == archive else _read_idx_files(place, _IDX_STEMS)
        if raw is None and place == hugging_face:
            raw = _caches.read_hugging_face(known.folder.replace("-", "_"), ("image", "label"))
        for array, stem, checksum in zip(raw or (), _IDX_STEMS, known.sha256, strict=False):
            # The checksum is that of the uncompressed IDX file, whatever the array was read from.
            values = array.astype(np.uint8) if array.ndim == 1 else array  # Arrow has wider labels
            content = struct.pack(f">4B{array.ndim}I", 0, 0, 8, array.ndim, *array.shape) + values.tobytes()
            if (found := hashlib.sha256(content).hexdigest()) != checksum:
                raise ValueError(f"{stem} is not the canonical file: its sha256 is {found}, not {checksum}")
        return None if raw is None else _splits(raw)

    def fetch(folder: Path) -> None:
        for stem, checksum in zip(_IDX_STEMS, known.sha256, strict=True):
            source = _download.Source(f"{known.url}{stem}.gz", "sha256", checksum, unpacked=True)
            _download.fetch(source, folder / f"{stem}.gz")

    places = [*_copies.own_places(known.folder, ""), *_copies.torchvision_places(f"{known.torchvision}/raw")]
    places += [keras / known.folder, archive, hugging_face]
    hint = " A subset of 12,000 images comes with jfed; load it with data.fashion_small()." if known is _FASHION else ""
    files = f"{_IDX_STEMS[0]}.gz and the three other files"
    return _copies.first_good(known.folder, files, places, read, fetch if download else None, hint)


def _cifar_set(name: str, folder: str, download: bool) -> tuple[Split, Split]:
    # Only the layout of `name` counts: one folder may hold both sets.
    names, reader = (CIFAR_10_FILES, read_cifar_10) if name == "cifar10" else (CIFAR_100_FILES, read_cifar_100)

    keras, hugging_face = _caches.keras_folder(), _caches.hugging_face_folder()

    def read(place: Path) -> tuple[Split, Split] | None:
        raw = None
        if any((place / file).is_file() for file in names):
            raw = [split[leaf] for split in reader(place) for leaf in ("x", "y")]
        elif place == hugging_face:
            raw = _caches.read_hugging_face(name, ("img", "label" if name == "cifar10" else "fine_label"))
        if raw is None:
            return None
        if (rows := (len(raw[1]), len(raw[3]))) != _CIFAR_ROWS:
            raise ValueError(
                f"it has {rows[0]} training and {rows[1]} test images, but the complete data set has 50000 and 10000"
            )
        return _splits(raw)

    def fetch(target: Path) -> None:
        _download.fetch_members(_CIFAR[folder], target / folder, {*names}.__contains__)

    places = [*_copies.own_places(name, folder, ""), *_copies.torchvision_places(folder)]
    places += [keras / folder, keras / folder / folder, keras / f"{folder}-target" / folder, hugging_face]
    files = f"the folder {folder} of the Python version"
    return _copies.first_good(name, files, places, read, fetch if download else None)
