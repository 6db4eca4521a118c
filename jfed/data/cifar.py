"""Reads the Python version of CIFAR-10 and CIFAR-100, whose files are pickles.

No code of a pickle is run.

Source: Krizhevsky 2009, "Learning multiple layers of features from tiny images".

Notation: E examples.
"""

import os
from collections.abc import Sequence
from pathlib import Path

import numpy as np

from jfed._storage import _files
from jfed.data._images import _pickles

Split = dict[str, np.ndarray]

CIFAR_10_FILES = (*(f"data_batch_{i}" for i in range(1, 6)), "test_batch")
CIFAR_100_FILES = ("train", "test")


def read_cifar(folder: str | os.PathLike) -> tuple[Split, Split]:
    """Reads the Python version of CIFAR-10 or CIFAR-100 from a folder.

    CIFAR-10 is `data_batch_1` to `data_batch_5` and `test_batch`, CIFAR-100 `train` and `test`. If the folder holds
    both, CIFAR-10 is read.

    Returns:
      `(train, test)`, dicts of `x` uint8 [E, 32, 32, 3], 0 to 255, and `y` int32 [E]; in CIFAR-100 `y` is
      the fine label and `coarse` int32 [E] the superclass. `cifar10` and `cifar100` have `x` in [0, 1].

    Raises:
      FileNotFoundError: if the folder holds neither set, or only a part of one.
      ValueError: if there is another `data_batch_`, or a file is damaged or no CIFAR batch.
    """
    folder = _files.located(folder)
    if any(folder.glob("data_batch_*")) or (folder / "test_batch").exists():
        return read_cifar_10(folder)
    if any((folder / name).is_file() for name in CIFAR_100_FILES):
        return read_cifar_100(folder)
    raise FileNotFoundError(
        f"read_cifar({str(folder)!r}): the folder contains neither data_batch_1 to data_batch_5 and test_batch "
        "(CIFAR-10) nor train and test (CIFAR-100). Unpack the Python version of CIFAR, and give the unpacked folder."
    )


def read_cifar_10(folder: Path) -> tuple[Split, Split]:
    """Reads CIFAR-10 from a folder that holds exactly its batches, as `read_cifar` does."""
    if others := sorted({path.name for path in folder.glob("data_batch_*")} - {*CIFAR_10_FILES}):
        other_version = Path(others[0]).suffix in (".bin", ".mat")
        cure = "Download the Python version" if other_version else "Move these files out of the folder"
        raise ValueError(
            f"{folder}: the folder contains {', '.join(others)}, which the Python version of CIFAR-10 does not have. "
            f"{cure}."
        )
    *train, test = _batches(folder, CIFAR_10_FILES, {"y": b"labels"})
    return {name: np.concatenate([part[name] for part in train]) for name in test}, test


def read_cifar_100(folder: Path) -> tuple[Split, Split]:
    """Reads CIFAR-100 from a folder that holds both its files, as `read_cifar` does."""
    train, test = _batches(folder, CIFAR_100_FILES, {"y": b"fine_labels", "coarse": b"coarse_labels"})
    return train, test


def _batches(folder: Path, names: Sequence[str], labels: dict[str, bytes]) -> list[Split]:
    if missing := [name for name in names if not (folder / name).is_file()]:
        raise FileNotFoundError(
            f"{folder}: the folder has no {', '.join(missing)}; it must hold {', '.join(names)}, so unpack the archive "
            "again."
        )
    return [_batch(folder / name, labels) for name in names]


def _batch(path: Path, labels: dict[str, bytes]) -> Split:
    try:
        batch = _pickles.load(path.read_bytes())
        # Batches written by Python 3 have str keys.
        batch = {key.encode() if isinstance(key, str) else key: value for key, value in batch.items()}
        _, shape, _, by_column, pixels = batch[b"data"].state
        rows = np.frombuffer(pixels, np.uint8).reshape(shape, order="F" if by_column else "C")
        if not all(type(label) is int and 0 <= label < 256 for key in labels.values() for label in batch[key]):
            raise ValueError("labels must be whole numbers below 256")
        part = {"x": rows.reshape(-1, 3, 32, 32).transpose(0, 2, 3, 1)}
        part |= {name: np.array(batch[key], np.int32) for name, key in labels.items()}
        if any(leaf.shape[:1] != rows.shape[:1] for leaf in part.values()):
            raise ValueError(f"the number of labels does not match the {len(rows)} images")
        return part
    except Exception as error:  # a damaged pickle can raise any error
        raise ValueError(
            f"{path}: the file is not a CIFAR batch, or is damaged ({type(error).__name__}: {error}). Download the "
            "Python version of CIFAR again."
        ) from error
