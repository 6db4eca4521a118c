"""Finds the table of each site and split in a folder, or in a dict of files by name.

sites/north.csv, sites/south.xlsx                  two sites
sites/train/north.csv, sites/test/north.csv        a site with its test rows; so are north_train.csv, north_test.csv
data/train.csv, data/test.csv                      two splits, and no sites
data/part-00000.csv, data/part-00001.csv           the shards of one table
"""

import os
import re
from collections.abc import Mapping, Sequence
from pathlib import Path
from typing import Any

from jfed import messages
from jfed._storage import _files
from jfed.data import _splits

_TABLE = re.compile(r"(.+?)\.([ct]sv|jsonl|ndjson|xls[xm]?|parquet)(\.(gz|bz2|xz))?", re.IGNORECASE)
_BESIDE = ("", ".md", ".txt", ".json", ".yaml", ".yml", ".toml", ".py", ".pdf")  # files that describe the tables

Files = dict[str, Path] | list[Path]
"""The file of each site, in the order of their names; or the shards of one table."""


class Frames(dict):
    """The `pandas.DataFrame` of each site, party or split; a plain dict of frames is a tree of examples."""


def are_named(source: Any) -> bool:
    """Whether a value is a dict of files by name."""
    is_dict = isinstance(source, Mapping) and bool(source)
    return is_dict and all(isinstance(file, str | os.PathLike) for file in source.values())


def tables_in(folder: Path) -> list[Path]:
    """The tables of a folder and of its splits' folders; none if it has other data, such as images."""
    found = []
    for path in folder.iterdir() if folder.is_dir() else ():
        if path.name.startswith((".", "~", "__")):
            continue
        if path.is_dir():
            inner = tables_in(path) if _without_split(path.name) == "" else []
            if not inner:
                return []
            found += inner
        elif _TABLE.fullmatch(path.name):
            found.append(path)
        elif path.suffix.lower() not in _BESIDE:
            return []
    return _splits.in_order(found)


def splits_of(source: Any) -> dict[str, Files]:
    """The files of a dict or a folder under "train", and under "validation" and "test" if it has such."""
    if isinstance(source, Frames):
        by_word = {_splits.split_of(Path(name)): frame for name, frame in source.items() if not _without_split(name)}
        if len(by_word) == len(source) and "train" in by_word:
            return {str(split): frame for split, frame in by_word.items()}
        return {"train": Frames(sorted(source.items()))}
    if are_named(source):
        files = {str(name): _files.located(source[name]) for name in sorted(source, key=str)}
        if absent := [site for site, file in files.items() if not file.exists()]:
            raise ValueError(
                f"the table for {absent[0]!r}: there is no file {files[absent[0]]}. Give a path that is absolute, or "
                "relative to the current folder."
            )
        by_split = {_splits.split_of(Path(name)): [file] for name, file in files.items() if not _without_split(name)}
        are_splits = len(by_split) == len(files) and "train" in by_split
        return {str(split): own for split, own in by_split.items()} if are_splits else {"train": files}
    folder = _files.located(source)
    splits = _splits.by_names(folder, tables_in(folder))
    if splits.others:
        raise ValueError(
            f"{splits.others[0]}: its name does not say which split it belongs to, although the names of the other "
            "tables do. Add _train or _test to its name, or move it out of the folder."
        )
    return {split: _by_site(own) for split, own in splits._asdict().items() if own}


def _by_site(files: Sequence[Path]) -> Files:
    if _splits.are_shards(files):
        if absent := _splits.missing(files):
            raise ValueError(
                f"{absent}: this shard is missing from the numbered files of one table. Copy it into the folder. If "
                "each file is a separate site, give a dict from site names to files."
            )
        messages.note(
            f"{files[0]} and {len(files) - 1} more files are read as shards of one table. If each file is a separate "
            "site, give a dict from site names to files."
        )
        return list(files)
    names = [_without_split(_TABLE.sub(r"\1", file.name)) for file in files]
    if names == [""]:
        return list(files)
    for name, file in zip(names, files, strict=True):
        if not name or names.count(name) > 1:
            cause = (
                f"another file is also named after the site {name!r}" if name else "this file is not named after a site"
            )
            raise ValueError(
                f"{file}: each table in the folder is one site, but {cause}. Rename the file after its own site, or "
                "move it out of the folder."
            )
    return dict(sorted(zip(names, files, strict=True)))


def _without_split(name: str) -> str:
    """A name without a word at its start or end that names a split: "north" of "north_train"."""
    words = re.split(r"([-_. ]+)", name)
    if words[-1].isalpha() and _splits.split_of(Path(words[-1])):
        return "".join(words[:-2])
    return "".join(words[2:]) if words[0].isalpha() and _splits.split_of(Path(words[0])) else name
