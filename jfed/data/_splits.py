"""The files of a source as named splits, each a list of shards.

A source is a file, a folder, a pattern such as "web/train_*.bin", or several of these joined by commas. In a folder the
words of the files' paths name their splits, as in C4 and in the shards of llm.c. A pattern or a list is one split.
"""

import glob
import os
import re
from collections.abc import Iterable, Sequence
from pathlib import Path
from typing import NamedTuple

from jfed._storage import _files

_WORDS = {"train": ("train", "training"), "validation": ("val", "valid", "validation", "dev"), "test": ("test",)}
_COMMA = re.compile(r"(?<!\[),|,(?!\])")  # but not "[,]", which is a pattern for a comma
_NUMBERED = re.compile(r"(.*?)(\d{3,})(?:-of-(\d+))?(\D*)")


class Splits(NamedTuple):
    """Lists of shards, in the order in which they are read."""

    train: Sequence[Path]
    validation: Sequence[Path] = ()
    test: Sequence[Path] = ()
    others: Sequence[Path] = ()  # whose names tell no split, beside some that do


def is_several(source: str | os.PathLike) -> bool:
    """Whether a source is a pattern or a list, and not the name of one file or folder."""
    text = os.fspath(source)
    return not os.path.exists(os.path.expanduser(text)) and bool(re.search(r"[*?\[,]", text))


def as_text(sources: Iterable[str | os.PathLike]) -> str:
    """One source that stands for a list of them."""
    parts = (os.fspath(one) if is_several(one) else glob.escape(os.fspath(one)).replace(",", "[,]") for one in sources)
    return ",".join(parts)


def paths_of(source: str | os.PathLike) -> list[Path]:
    """The files and folders that a source names; those of a pattern by their names, with numbers in their order."""
    if not is_several(source):
        return [_files.located(source)]
    paths = []
    for part in _COMMA.split(os.fspath(source)):
        found = glob.glob(os.path.expanduser(part.strip()), recursive=True)
        if not found:
            raise ValueError(f"{part}: there is no such file or folder. Correct the path or pattern.")
        paths += in_order(map(Path, found))
    return paths


def in_order(paths: Iterable[Path]) -> list[Path]:
    """Sorts paths so that shard_2 comes before shard_10."""
    return sorted(paths, key=lambda path: re.sub(r"\d+", lambda number: number[0].zfill(20), path.as_posix()))


def split_of(path: Path) -> str | None:
    """The split that the last such word of a path names."""
    words = reversed(re.split(r"[^a-z]+", path.as_posix().lower()))
    return next((split for word in words for split, own in _WORDS.items() if word in own), None)


def by_names(folder: Path, files: Sequence[Path]) -> Splits:
    """Sorts the files of a folder into splits, if some are named for training, some are held out, and few neither."""
    found: dict[str | None, list[Path]] = {}
    for file in files:
        found.setdefault(split_of(file.relative_to(folder)), []).append(file)
    if "train" not in found or not found.keys() & {"validation", "test"}:
        return Splits(files)
    if 2 * len(found.get(None, ())) >= len(files):  # such as books, of which two have those words in their titles
        return Splits(files)
    return Splits(*(found.get(split, ()) for split in (*_WORDS, None)))


def are_shards(paths: Sequence[Path]) -> bool:
    """Whether several files differ only in a number of three or more digits."""
    matches = [_NUMBERED.fullmatch(path.as_posix()) for path in paths]
    return len(paths) > 1 and all(matches) and len({(one[1], one[4]) for one in matches if one}) == 1


def missing(shards: Sequence[Path]) -> str | None:
    """The name of the first shard that the numbers of the others lack, as 00002 between 00001 and 00003."""
    groups: dict[tuple, set[int]] = {}
    for match in filter(None, (_NUMBERED.fullmatch(path.as_posix()) for path in shards)):
        start, number, count, end = match.groups()
        if count or number.startswith("0"):  # and not a year
            groups.setdefault((start, len(number), count, end), set()).add(int(number))
    for (start, digits, count, end), numbers in groups.items():
        first = min(min(numbers), 0 if count and max(numbers) < int(count) else 1) if count else min(numbers)
        last = first + int(count) - 1 if count else max(numbers)
        absent = next((n for n in range(first, last + 1) if n not in numbers), None)
        if absent is not None and len(numbers) < last - first + 1:
            return f"{start}{absent:0{digits}d}{f'-of-{count}' if count else ''}{end}"
    return None
