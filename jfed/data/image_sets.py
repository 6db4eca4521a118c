"""Public image data sets that stay bytes: Tiny-ImageNet, SVHN and FEMNIST.

Each is an `Images`, as from `read_images`. It is read from `$JFED_DATA`, jfed's cache or the folder `data` of
torchvision. If no copy with the set's number of images or writers is found, it is downloaded with `download=True`, and
else raises a `FileNotFoundError` that lists the places searched.

Notation: E examples.
"""

import string
import zipfile
import zlib
from collections.abc import Mapping
from pathlib import Path, PurePosixPath
from typing import Any, NamedTuple

import jax
import numpy as np

from jfed._base import _validate
from jfed._host import _machine
from jfed._storage import _files
from jfed.data import _checks, _copies, federated
from jfed.data import download as _download
from jfed.data._images import _folders
from jfed.data._images._listing import Example, Listing, Parts
from jfed.data._images._pixels import Picture
from jfed.data.cifar import Split
from jfed.data.images import Images, decoded
from jfed.data.population import align


class _Femnist(NamedTuple):
    """A version of FEMNIST."""

    stem: str  # of its files
    source: _download.Source
    writers: int
    classes: str


_TINY_FOLDER = "tiny-imagenet-200"
# The md5 that TorchX and Avalanche have for the file.
_TINY = _download.Source(f"http://cs231n.stanford.edu/{_TINY_FOLDER}.zip", "md5", "90528d7ca1a48142e341f4ef8d21d0de")
_TINY_ROWS = (100_000, 10_000)

# The md5s are torchvision's.
_SVHN = {
    file: _download.Source(f"http://ufldl.stanford.edu/housenumbers/{file}", "md5", md5)
    for file, md5 in (
        ("train_32x32.mat", "e26dedcc434d2e4c54c9b2d4a06d8373"),
        ("test_32x32.mat", "eb5a983be6a315427106f1b164d9cef3"),
    )
}
_SVHN_ROWS = (73_257, 26_032)

# The checksums are TensorFlow Federated's.
_TFF = "https://storage.googleapis.com/tff-datasets-public/"
_FEMNIST = _Femnist(
    stem="fed_emnist",
    source=_download.Source(
        f"{_TFF}fed_emnist.tar.bz2", "sha256", "fe1ed5a502cea3a952eb105920bff8cffb32836b5173cb18a57a32c3606f3ea0"
    ),
    writers=3400,
    classes=string.digits + string.ascii_uppercase + string.ascii_lowercase,
)
_FEMNIST_DIGITS = _Femnist(
    stem="fed_emnist_digitsonly",
    source=_download.Source(
        f"{_TFF}fed_emnist_digitsonly.tar.bz2",
        "sha256",
        "55333deb8546765427c385710ca5e7301e16f4ed8b60c1dc5ae224b42bd5b14b",
    ),
    writers=3383,
    classes=string.digits,
)


def tiny_imagenet(*, download: bool = False) -> Images:
    """Loads Tiny-ImageNet: 100,000 training and 10,000 test colour images of 200 classes.

    The test images are those of the folder val, as in papers, since the folder test has no labels. The set is read from
    tiny-imagenet-200.zip without unpacking it, or from the folder tiny-imagenet-200. It takes 1.4 GB of memory.

    Source: Stanford's course CS231n. The download has 248 MB.

    Returns:
      `Images(train, test, classes, [])`: dicts of `x` uint8 [E, 64, 64, 3] and `y` int32 [E], sorted by class. The
      classes are WordNet ids in sorted order, as in torchvision's `ImageFolder`, and not in the order of wnids.txt.
    """
    _validate.flags("tiny_imagenet", download=download)
    archive = f"{_TINY_FOLDER}.zip"

    def read(place: Path) -> Images | None:
        if (place / archive).is_file():
            listing = _tiny_archive(place / archive)
        elif (place / "wnids.txt").is_file() or (place.name == _TINY_FOLDER and place.is_dir()):
            images, _ = _folders.files_in(place)
            listing = _folders.of_files(place, images, None, Parts())
        else:
            return None
        _check_rows((len(listing.train), len(listing.test)), _TINY_ROWS)
        return decoded(listing, channels=3)

    def fetch(folder: Path) -> None:
        _download.fetch(_TINY, folder / archive)

    places = [*_copies.own_places("tiny-imagenet", "", _TINY_FOLDER), *_copies.torchvision_places("", _TINY_FOLDER)]
    files = f"{archive} or its folder {_TINY_FOLDER}"
    return _copies.first_good("tiny-imagenet", files, places, read, fetch if download else None)


def svhn(*, download: bool = False) -> Images:
    """Loads SVHN's cropped digits: 73,257 training and 26,032 test colour images of house numbers.

    The 531,131 extra images are not read. The files label the digit 0 as 10; here its label is 0.

    Source: Netzer et al. 2011, "Reading digits in natural images with unsupervised feature learning". The download has
    246 MB.

    Returns:
      `Images(train, test, classes, [])`: dicts of `x` uint8 [E, 32, 32, 3] and `y` int32 [E], and the digits as text.
    """
    _validate.flags("svhn", download=download)

    def read(place: Path) -> Images | None:
        if not any((place / file).is_file() for file in _SVHN):
            return None
        train, test = (_svhn_part(place / file) for file in _SVHN)
        _check_rows((len(train["y"]), len(test["y"])), _SVHN_ROWS)
        return Images(train, test, list(string.digits), [])

    def fetch(folder: Path) -> None:
        for file, source in _SVHN.items():
            _download.fetch(source, folder / file)

    places = [*_copies.own_places("svhn", ""), *_copies.torchvision_places("", "svhn", "SVHN")]
    return _copies.first_good("svhn", " and ".join(_SVHN), places, read, fetch if download else None)


def femnist(
    *, writers: int | None = None, key: jax.Array | None = None, only_digits: bool = False, download: bool = False
) -> Images:
    """Loads FEMNIST by writer: 3,400 clients with 671,585 training and 77,483 test images of 62 characters.

    This is the version of TensorFlow Federated, whose copy in ~/.keras/datasets is found too; `read_leaf` reads LEAF's.
    Its floats in [0, 1] are rounded to bytes. The background is 255 and ink is 0, the inverse of `emnist`. It needs
    `pip install "jfed[h5]"`.

    Source: Caldas et al. 2018, arXiv:1812.01097.

    Args:
      writers: reads only so many writers: the first in the order of their names, or a random sample if `key` is given.
      key: draws the writers, without replacement.
      only_digits: loads the version with 10 classes: 3,383 writers with 341,873 training and 40,832 test images.
      download: downloads the set if no copy is found.

    Returns:
      `Images(train, test, classes, clients)`: two populations of the same writers, with `x` uint8 [E, 28, 28, 1] and
      `y` int32 [E]; the characters 0 to 9, A to Z and a to z; and the writers' names, sorted.
    """
    _validate.flags("femnist", only_digits=only_digits, download=download)
    version = _FEMNIST_DIGITS if only_digits else _FEMNIST
    chosen = _chosen_writers(version.writers, writers, key)
    _machine.optional("h5py", "h5")  # before a download
    files = [f"{version.stem}_{part}.h5" for part in ("train", "test")]

    def choose(names: list[str]) -> list[str]:
        if len(names) != version.writers:
            raise ValueError(f"it has {len(names)} writers, while the complete data set has {version.writers}")
        return [names[i] for i in chosen]

    def read(place: Path) -> Images | None:
        if not any((place / file).is_file() for file in files):
            return None
        parts = [federated.h5_clients(place / file, ["pixels", "label"], choose, _femnist_writer) for file in files]
        train, test, names = align(*parts)
        return Images(train, test, list(version.classes), names)

    def fetch(folder: Path) -> None:
        _download.fetch_members(version.source, folder, files.__contains__)

    keras = _files.located("~/.keras/datasets")
    places = [*_copies.own_places("femnist", ""), *_copies.torchvision_places("", "femnist"), keras]
    return _copies.first_good("femnist", " and ".join(files), places, read, fetch if download else None)


def _check_rows(found: tuple[int, int], rows: tuple[int, int]) -> None:
    if found != rows:
        raise ValueError(
            f"it has {found[0]} training and {found[1]} test images, but the complete data set has {rows[0]} and "
            f"{rows[1]}"
        )


def _tiny_archive(path: Path) -> Listing:
    """Lists the images in the archive in the order of the unpacked folder, whose 120,000 files are slow to write."""
    try:
        with zipfile.ZipFile(path) as archive:
            in_val = _folders.annotations(path, archive.read(f"{_TINY_FOLDER}/val/{_folders.ANNOTATIONS}"))
            test = [(name, f"{_TINY_FOLDER}/val/images/{file}") for file, name in in_val.items()]
            members = [PurePosixPath(name) for name in archive.namelist() if name.startswith(f"{_TINY_FOLDER}/train/")]
            train = [(member.parts[2], str(member)) for member in members if member.match("images/[!.]*.JPEG")]
            classes = sorted({name for name, _ in train})
            number = {name: i for i, name in enumerate(classes)}

            def examples(part: list[tuple[str, str]]) -> list[Example]:
                return [
                    Example(Picture(f"{path}: {member}", archive.read(member)), number[name], 0)
                    for name, member in sorted(part)
                ]

            return Listing(examples(train), examples(test), classes, [], [])
    except (zipfile.BadZipFile, zlib.error, EOFError, KeyError) as error:
        raise ValueError(f"{path.name} is damaged or is not the Tiny-ImageNet archive ({error})") from error


def _svhn_part(path: Path) -> Split:
    from scipy.io import loadmat

    with open(path, "rb") as file:
        try:
            content = loadmat(file, variable_names=["X", "y"])
            x, y = content["X"], content["y"].ravel()
        except Exception as error:  # scipy raises errors of many types for a damaged file
            raise ValueError(f"{path.name} is damaged ({type(error).__name__}: {error})") from error
    if x.dtype != np.uint8 or x.shape != (32, 32, 3, len(y)) or not np.isin(y, range(11)).all():
        raise ValueError(
            f"{path.name} is not an SVHN file, which has uint8 images X of shape [32, 32, 3, n] and n labels y from 0 "
            "to 10"
        )
    return {"x": np.ascontiguousarray(x.transpose(3, 0, 1, 2)), "y": y.astype(np.int32) % 10}


def _chosen_writers(count: int, writers: int | None, key: jax.Array | None) -> np.ndarray:
    """The numbers of the writers to read, in rising order."""
    if writers is None:
        if key is not None:
            raise ValueError(
                "femnist(key=...): the key is used only to sample writers at random. Give their number too, as in "
                "writers=200, or leave out key."
            )
        return np.arange(count)
    _validate.at_least_one("femnist", "writers", writers, "leave it out to read all writers")
    if writers > count:
        raise ValueError(
            f"femnist(writers={writers}): the data set has only {count} writers. Give at most {count}, or leave out "
            "writers to read all."
        )
    if key is None:
        return np.arange(writers)
    return np.sort(_checks.numpy_generator("femnist", key).permutation(count)[:writers])


def _femnist_writer(features: Mapping[str, Any]) -> Split:
    pixels = features["pixels"]
    if pixels.shape[1:] != (28, 28) or not np.all((pixels >= 0) & (pixels <= 1)):
        raise ValueError("its pixels are not images of 28 x 28 numbers in [0, 1]")
    return {"x": np.rint(pixels * 255).astype(np.uint8)[..., None], "y": features["label"].ravel().astype(np.int32)}
