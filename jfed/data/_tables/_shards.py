"""Lists and joins the shards of a table: a list of files, or a folder that `datasets` wrote by `save_to_disk`."""

import os
import re
from collections.abc import Callable, Sequence
from pathlib import Path
from typing import Any

from jfed._base import _validate
from jfed._host import _machine
from jfed._storage import _files
from jfed.data._tables import _limits
from jfed.data._tables._cells import Asked, Cells

_STATE, _SPLITS = "state.json", "dataset_dict.json"
_FILE_NAME = re.compile(r".{1,4096}\.([ct]sv|jsonl?|ndjson|parquet|arrow|xlsx|txt)(\.(gz|bz2|xz))?", re.IGNORECASE)


def paths_in(source: Any) -> list[Any]:
    """The paths that a source consists of; none if it holds the rows or texts themselves."""
    if isinstance(source, str | os.PathLike):
        return [source]
    if not isinstance(source, list | tuple):
        return []
    # A mistyped name must not turn the names of the others into texts.
    are_paths = all(_is_path(one) or _is_file_name(one) for one in source) and any(map(_is_path, source))
    return list(source) if are_paths else []


def refuse_names(caller: str, source: Any) -> None:
    """Refuses a list of texts that are probably the names of files in another folder."""
    if isinstance(source, list | tuple) and source and all(map(_is_file_name, source)):
        raise ValueError(
            f"{caller}: there are no files {_validate.shown(source)}. Correct their paths, or give rows such as "
            f"[{{'text': NAME}}] if these names are the texts."
        )


def _is_file_name(entry: Any) -> bool:
    return isinstance(entry, str) and bool(_FILE_NAME.fullmatch(entry))


def _is_path(entry: Any) -> bool:
    if not isinstance(entry, str):
        return isinstance(entry, os.PathLike)
    path = os.path.expanduser(entry) if entry.startswith("~/") else entry
    return is_saved(Path(path)) if os.path.isdir(path) else "." in entry and os.path.isfile(path)


def is_saved(folder: Path) -> bool:
    """Whether `save_to_disk` wrote a folder."""
    return (folder / _SPLITS).is_file() or all((folder / name).is_file() for name in (_STATE, "dataset_info.json"))


def files_of(path: Path) -> list[Path]:
    """The shards of a saved data set, without the caches and older shards beside them; of any other path, itself."""
    if not is_saved(path):
        return [path]
    if (path / _SPLITS).is_file():
        splits = _listed_in(path / _SPLITS, lambda saved: saved["splits"])
        if len(splits) > 1:
            names = [split.name for split in splits]
            raise ValueError(
                f"{path}: this data set has the splits {names}. Give the folder of one split, such as {splits[0]}."
            )
        [path] = splits
    return _listed_in(path / _STATE, lambda saved: [file["filename"] for file in saved["_data_files"]])


def _listed_in(index: Path, names_in: Callable[[Any], list[str]]) -> list[Path]:
    """The entries of its folder that a JSON file lists."""
    saved = _files.read_json(index)
    try:
        paths = [index.with_name(name) for name in names_in(saved)]
    except (KeyError, TypeError, ValueError) as error:
        raise ValueError(f"{index}: it is damaged ({error}). Save the data set again with save_to_disk.") from error
    if not paths:
        raise ValueError(f"{index.parent}: this saved data set has no rows. Give a data set with at least one row.")
    if absent := [path for path in paths if not path.exists()]:
        raise ValueError(
            f"{index}: it lists {absent[0].name}, which is missing. Copy the whole folder of the saved data set."
        )
    return paths


def read(files: Sequence[Path], asked: Asked, read_file: Callable[[Path, Asked], Cells]) -> Cells:
    """Reads files with the same columns as one table, whose rows keep their file and line."""
    shards = [read_file(file, asked) for file in files]
    first, *others = shards
    if not others:
        return first
    where = f"{first.where} and {len(others)} more"
    rows = sum(len(shard.frame) for shard in shards)
    _limits.check(where, rows, _limits.ROWS, "rows", "give fewer files", subject="the joined table")
    for shard in others:
        _check_alike(first, shard, asked)

    # A code such as 007 keeps its spelling, also in a shard that has only numbers in its column.
    words = {name for shard in shards for name, dtype in shard.frame.dtypes.items() if dtype.kind not in "iuf"}
    for i, shard in enumerate(shards):
        if shard.parsed and any(shard.frame[name].dtype.kind in "iuf" for name in words):
            shards[i] = read_file(files[i], asked._replace(words=[*asked.words, *words]))
    return first._replace(
        where=where,
        frame=_joined(shards),
        separator=next((shard.separator for shard in shards if shard.separator != ","), ","),
        parsed=[column for shard in shards for column in shard.parsed],
        from_arrow=any(shard.from_arrow for shard in shards),
    )


def _check_alike(first: Cells, other: Cells, asked: Asked) -> None:
    both = f"{first.where} and {other.where}"
    if odd := ({*first.frame} ^ {*other.frame}) - {*asked.optional}:
        raise ValueError(f"{both}: only one has the column {min(odd, key=str)!r}. Give all files the same columns.")
    for name in first.frame:
        if first.class_names.get(name) != other.class_names.get(name):
            raise ValueError(
                f"{both}: these files have different class names for the column {name!r}. Save both with the same "
                "ClassLabel feature."
            )


def _joined(shards: Sequence[Cells]) -> Any:
    """One frame, in which no cell changes its type: pandas would round long ids beside floats."""
    first, *others = (shard.frame.dtypes.to_dict() for shard in shards)
    mixed = {name for dtypes in others for name in first if dtypes.get(name, object) != first[name]}
    frames = [shard.frame.astype(dict.fromkeys(mixed & {*shard.frame}, object)) for shard in shards]
    keys = [f"{shard.where}, {shard.unit}" for shard in shards]
    return _machine.optional("pandas", "tables").concat(frames, keys=keys)
