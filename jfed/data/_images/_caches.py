"""Reads the copies of public data sets that Keras and Hugging Face's `datasets` keep on this machine."""

import importlib
import os
from pathlib import Path

import numpy as np

from jfed._storage import _files
from jfed.data.readers import from_hugging_face

Raw = list[np.ndarray]
"""Train images, train labels, test images and test labels, with the values of the files."""


def keras_folder() -> Path:
    """Returns the folder in which Keras keeps data sets."""
    return _files.located(os.environ.get("KERAS_HOME") or "~/.keras") / "datasets"


def hugging_face_folder() -> Path:
    """Returns the folder in which the package `datasets` keeps Arrow files."""
    cache = os.environ.get("XDG_CACHE_HOME") or "~/.cache"
    home = os.environ.get("HF_HOME") or Path(cache, "huggingface")
    return _files.located(os.environ.get("HF_DATASETS_CACHE") or Path(home, "datasets"))


def read_keras_archive(archive: Path) -> Raw | None:
    """Reads the `.npz` in which Keras keeps MNIST; None without a copy, and a `ValueError` for a damaged one."""
    if not archive.is_file():
        return None
    try:
        with open(archive, "rb") as file, np.load(file, allow_pickle=False) as arrays:
            return [arrays[key] for key in ("x_train", "y_train", "x_test", "y_test")]
    except Exception as error:  # a damaged npz can raise any error of zip, zlib or numpy
        raise ValueError(f"it cannot be read: {error}") from error


def read_hugging_face(name: str, columns: tuple[str, str]) -> Raw | None:
    """Reads the `columns` of images and labels of a set's Arrow files; results are those of `read_keras_archive`."""
    root, train = hugging_face_folder(), f"{name}-train.arrow"
    # <owner>___<name>/<config>/<version>/<hash>/<name>-<split>.arrow; from_file never reaches for the network.
    for first in sorted([*root.glob(f"*{name}/*/*/*/{train}"), *root.glob(f"{name}/*/*/{train}")]):
        paths = [first, first.with_name(f"{name}-test.arrow")]
        if paths[1].is_file():
            try:
                datasets = importlib.import_module("datasets")
            except ImportError as error:
                raise ValueError(
                    "its Arrow files can only be read with the package datasets; run: pip install datasets"
                ) from error
            try:
                parts = [from_hugging_face(datasets.Dataset.from_file(str(path)), columns=columns) for path in paths]
            except Exception as error:  # Arrow and image decoders raise their own kinds
                raise ValueError(f"{first} cannot be read: {error}") from error
            return [part[column] for part in parts for column in columns]  # type: ignore[call-overload, misc]
    return None
