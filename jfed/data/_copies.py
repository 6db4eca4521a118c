"""Finds a copy of a public data set where people keep one, and else downloads it."""

import contextlib
import os
from collections.abc import Callable, Sequence
from pathlib import Path
from typing import TypeVar

from jfed._host import _machine
from jfed._storage import _files

Loaded = TypeVar("Loaded")

_UNREAD = ".unread"  # lists the files of a download until they have been read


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
      fetch: downloads the set to a folder if there is no good copy; None forbids it. A download that could not be
        read is not repeated while its files stay as they are.
      hint: a last sentence for the error.

    Returns:
      What `read` returned.

    Raises:
      FileNotFoundError: if there is no good copy; the message lists the places.
      ValueError: if a copy is whole but cannot be used, as one beyond a limit.
    """
    looked: list[str] = []
    unusable = None
    for folder in places:
        try:
            if (loaded := read(folder)) is not None:
                return loaded
            looked.append(str(folder))
        except _files.Unusable as error:
            unusable = unusable or error
        except (ValueError, OSError) as error:
            looked.append(f"{folder}  [found, but {error}]")
    if unusable:
        raise unusable
    target = own_places(name, "")[0]
    listed = "Looked in:\n  " + "\n  ".join(looked)
    if _is_failed_download(target):
        raise FileNotFoundError(
            f"{name} was downloaded, but cannot be read. {listed}\nDelete {target} to download it again."
        )
    if fetch is None:
        raise FileNotFoundError(
            f"{name} was not found. {listed}\nPut {files} in $JFED_DATA/{name}, or call "
            f"with download=True (in an experiment: --download).{hint}"
        )
    fetch(target)
    with contextlib.suppress(OSError):
        (target / _UNREAD).write_text(_fingerprint(target), encoding="utf-8")
    loaded = first_good(name, files, places, read, None, hint)
    with contextlib.suppress(OSError):
        (target / _UNREAD).unlink()
    return loaded


def _is_failed_download(folder: Path) -> bool:
    """Whether a folder still holds the very files of a download that could not be read."""
    try:
        return (folder / _UNREAD).read_text(encoding="utf-8") == _fingerprint(folder)
    except OSError:
        return False


def _fingerprint(folder: Path) -> str:
    stats = {str(path.relative_to(folder)): path.stat() for path in folder.rglob("[!.]*") if path.is_file()}
    return repr(sorted((name, stat.st_size, stat.st_mtime_ns) for name, stat in stats.items()))
