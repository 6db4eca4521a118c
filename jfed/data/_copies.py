"""Finds a copy of a public data set where people keep one, and else downloads it."""

import os
from collections.abc import Callable, Sequence
from pathlib import Path
from typing import TypeVar

from jfed import _machine
from jfed._storage import _files

Loaded = TypeVar("Loaded")


def own_places(name: str, *below: str) -> list[Path]:
    """Lists jfed's own folders for a set, and folders below each of them."""
    root = os.environ.get("JFED_DATA")
    own = [_files.located(root) / name, _files.located(root)] if root else []
    return [folder / part for folder in (*own, _machine.cache_folder() / name) for part in below]


def torchvision_places(*below: str) -> list[Path]:
    """Lists folders below those that users of torchvision usually name."""
    return [root / part for root in (Path("data"), _files.located("~/data")) for part in below]


def first_good(
    name: str,
    files: str,
    places: Sequence[Path],
    read: Callable[[Path], Loaded | None],
    fetch: Callable[[Path], None] | None,
    hint: str = "",
) -> Loaded:
    """Reads the first good copy of a set.

    Args:
      name: the set's folder below `$JFED_DATA`.
      files: says in words what belongs in that folder.
      places: the folders to look in.
      read: reads a folder; it returns None without a copy, and raises a `ValueError` for a damaged one.
      fetch: downloads the set to a folder if there is no good copy; None forbids it.
      hint: a last sentence for the error.

    Returns:
      What `read` returned.

    Raises:
      FileNotFoundError: if there is no good copy; the message lists the places.
    """
    looked = []
    for folder in places:
        try:
            if (loaded := read(folder)) is not None:
                return loaded
            looked.append(str(folder))
        except (ValueError, OSError) as error:
            looked.append(f"{folder}  [found, but {error}]")
    if fetch is not None:
        fetch(own_places(name, "")[0])
        return first_good(name, files, places, read, None, hint)
    raise FileNotFoundError(
        f"{name} was not found. Looked in:\n  " + "\n  ".join(looked) + f"\nPut {files} in $JFED_DATA/{name}, or call "
        f"with download=True (in an experiment: --download).{hint}"
    )
