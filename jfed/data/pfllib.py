"""Reads the data sets that PFLlib's scripts generate: train/0.npz, test/0.npz, and so on for each client.

Each file holds a pickled dict of the arrays `x` and `y`; no code of a pickle is run.

Source: `save_file` in dataset/utils/dataset_utils.py of github.com/TsingZ0/PFLlib.

Notation: E examples of H rows, W columns and C channels.
"""

import os
import re
import zipfile
from collections.abc import Callable
from pathlib import Path

import numpy as np

from jfed._base import _validate
from jfed._storage import _files
from jfed.core import Population
from jfed.data import download
from jfed.data._columns import column
from jfed.data._images import _pickles, _pixels
from jfed.data.cifar import Split
from jfed.data.population import from_clients

_FILE = re.compile(r"(0|[1-9][0-9]*)\.npz")
_RANGES = ((-1, 1), (0, 1), (0, 255))  # the values of black and white, the usual ones first
_MATRIX = {("numpy", "matrix"): _pickles.Described}  # AmazonReview's features
_TOLERANCE = 0.01  # of a step between two bytes; float32 errs by far less


def read_pfllib(folder: str | os.PathLike) -> tuple[Population, Population | None]:
    """Reads a data set of PFLlib with its own clients and values, to repeat an experiment on the same inputs.

    Values stay as PFLlib normalised them, for most sets to [-1, 1]. `read_images` reads the same folder as bytes, in a
    quarter of the memory.

    Args:
      folder: the folder of the set, such as dataset/Cifar10, with train/0.npz, train/1.npz, ... and the same in test.
        If it has a config.json, only its `num_clients` are read; further files are left from an earlier generation.

    Returns:
      `(train, test)`, in both of which client i is that of i.npz; `test` is None without such files. `y` is int32 [E].
      Images `x` are float32 with channels last, [E, H, W, C]; an `x` of another rank keeps its shape. Texts that
      are stored as pairs of tokens and their number become `x`, int32 [E, longest], and `length`, int32 [E].

    Raises:
      FileNotFoundError: if the file of a client is missing.
      ValueError: if a file is damaged, unpacks to more than 4 GiB, or holds other things than numbers.
    """
    return _read(_files.located(folder), lambda path, x: x)


class NoPixelsError(ValueError):
    """The values of a data set are not those of images that were bytes."""


def is_pfllib(folder: Path) -> bool:
    """Whether a folder has the files of PFLlib's clients."""
    return bool(_numbers(folder / "train"))


def read_bytes(folder: Path, side: int | None, channels: int | None) -> tuple[Population, Population | None]:
    """Reads images as `read_pfllib` does, but undoes their normalisation.

    Args:
      folder: the folder of the set.
      side: as in `read_images`.
      channels: as in `read_images`.

    Returns:
      `(train, test)` with `x` uint8 [E, H, W, C].
    """
    ranges = list(_RANGES)

    def convert(path: Path, x: np.ndarray) -> np.ndarray:
        if x.ndim != 4 or x.shape[-1] not in (1, 3):
            raise NoPixelsError(
                f"{path}: x does not contain grey or colour images. Read this data set with data.read_pfllib, which "
                "accepts any array."
            )
        for black, white in ranges:
            exact = (x.astype(np.float32) - black) * (255 / (white - black))
            rounded = np.rint(exact).clip(0, 255)
            if np.allclose(exact, rounded, rtol=0, atol=_TOLERANCE):
                if len(x):
                    ranges[:] = [(black, white)]  # all clients must be normalised alike
                return _pixels.resized(rounded.astype(np.uint8), side, channels)
        raise NoPixelsError(
            f"{path}: x, from {x.min():.3g} to {x.max():.3g}, is not bytes (8-bit pixels) scaled to "
            f"{' or '.join(map(str, ranges))}, so the images cannot be restored. Use data.read_pfllib, which returns "
            "the values as they are."
        )

    return _read(folder, convert)


def _read(folder: Path, convert: Callable[[Path, np.ndarray], np.ndarray]) -> tuple[Population, Population | None]:
    in_train, in_test = _numbers(folder / "train"), _numbers(folder / "test")
    count = _configured_clients(folder / "config.json") or max(in_train | in_test, default=0) + 1

    def part(name: str, numbers: set[int]) -> Population:
        missing = next((number for number in range(count) if number not in numbers), None)
        if missing is not None:
            raise FileNotFoundError(
                f"{folder / name}: the file {missing}.npz of client {missing} is missing. Give the data set folder "
                "that PFLlib generated, with train/ and test/ in it, or generate the data set again."
            )
        clients = []
        for number in download.with_progress(range(count), count, f"clients of {name} read"):
            path = folder / name / f"{number}.npz"
            examples = _client(path)
            clients.append({**examples, "x": convert(path, examples["x"])})
        like = next((one["x"][:0] for one in clients if len(one["x"])), None)  # an empty list of texts has no width
        clients = [one if len(one["x"]) or like is None else one | {"x": like} for one in clients]
        try:
            return from_clients(clients, allow_empty=True)
        except ValueError as error:
            raise ValueError(f"{folder / name}: {error}") from error

    return part("train", in_train), part("test", in_test) if in_test else None


def _configured_clients(path: Path) -> int | None:
    """The number of clients of the last generation. PFLlib leaves the files of an earlier one with more clients."""
    config = _files.read_json(path) if path.is_file() else None
    count = config.get("num_clients") if isinstance(config, dict) else None
    return count if _validate.is_whole(count, 1) else None


def _numbers(folder: Path) -> set[int]:
    return {int(path.stem) for path in folder.glob("*.npz") if _FILE.fullmatch(path.name)}


def _client(path: Path) -> Split:
    try:
        with zipfile.ZipFile(path) as archive, archive.open("data.npy") as file:
            if archive.getinfo("data.npy").file_size > _files.MOST_UNPACKED:
                raise ValueError(f"it unpacks to more than {_files.MOST_UNPACKED} bytes")
            np.lib.format.read_magic(file)
            np.lib.format.read_array_header_1_0(file)
            # numpy wraps the dict in an array of one object, the last entry of whose state lists the objects.
            (examples,) = _pickles.load(file.read(), _MATRIX).state[-1]
        has_texts = _pickles.holds_objects(examples["x"])
        x, length = _texts(examples["x"]) if has_texts else (_pickles.numbers(examples["x"]), None)
        y = _pickles.numbers(examples["y"])
        if y.shape != x.shape[:1] or np.any(y % 1 != 0) or np.any(y < 0):
            raise ValueError("y must have one non-negative integer label for each row of x")
    except Exception as error:  # a damaged pickle can raise any error
        raise ValueError(
            f"{path}: this is not a PFLlib client file with numeric arrays x and y, or it is damaged "
            f"({type(error).__name__}: {error}). Generate the data set again with PFLlib."
        ) from error
    x = x.transpose(0, 2, 3, 1) if x.ndim == 4 else x
    leaves = {"x": x, "y": y.astype(np.int64)} | ({} if length is None else {"length": length})
    return {name: column(f"{path}: {name}", leaf) for name, leaf in leaves.items()}


def _texts(pairs: _pickles.Described) -> tuple[np.ndarray, np.ndarray]:
    """The tokens [E, longest] and the lengths [E] in an array of objects [E, 2], as AGNews and SogouNews have."""
    _, (count, _), _, _, cells = pairs.state  # a pickle lists objects row by row
    tokens = np.array(cells[0::2], np.int64).reshape(count, -1 if count else 0)
    return tokens, np.array(cells[1::2], np.int64)
