"""Reads run folders for their page: plain runs, experiments with seeds or cells, and comparisons.

Notation: K seeds, P evaluations.
"""

import csv
import math
from collections.abc import Mapping, Sequence
from pathlib import Path
from typing import Any, NamedTuple

import numpy as np

from jfed._storage import _files, _formats
from jfed.report import _config, _doubts, _figures
from jfed.report._attacks import by_defence
from jfed.report._cells import Cell, Plan, folders_of, key_of, until_divergence
from jfed.report._folder import is_copy, rows, seed_folders
from jfed.report._tested import BY_CLIENT, examples_of_clients
from jfed.report.comparison import Comparison, read_comparison

_MOST_IN_A_NAME = 4  # settings; runs that differ in more keep the names of their folders


class Series(NamedTuple):
    """A column of the metrics."""

    rounds: np.ndarray  # [P]
    values: np.ndarray  # [K, P], NaN where a seed has diverged
    present: np.ndarray  # [K, P], False where a seed has not come so far

    @property
    def mean(self) -> np.ndarray:
        """Over seeds, [P]."""
        return np.where(self.present, self.values, 0).sum(0) / self.present.sum(0)

    @property
    def deviation(self) -> np.ndarray:
        """The sample standard deviation over seeds, [P]; 0 for a single one."""
        squares = np.where(self.present, self.values - self.mean, 0) ** 2
        return np.sqrt(squares.sum(0) / np.maximum(self.present.sum(0) - 1, 1))

    @property
    def furthest(self) -> np.ndarray:
        """The values of the seeds that have reached the last round, [at most K, P]."""
        return self.values[self.present[:, -1]]


class Entry(NamedTuple):
    """A run over its seeds, or a cell: a curve in each chart and a row in the table of runs."""

    name: str
    folder: Path
    seeds: list[Path]
    series: dict[str, Series]
    summary: dict[str, Any]
    finished: bool
    values: dict[str, Any]  # for its row: the settings that differ, the tuned values, or the results of a cell
    setting: str = ""  # the label of its setting in a comparison
    target: float | None = None
    progress: tuple[int, int] | None = None  # the finished and the planned seeds of a comparison's cell
    events: Mapping[str, float] = {}  # rounds to mark, by the words for what happens after them
    examples: str = ""  # on which the accuracy of each client is measured, if that is known


class Folder(NamedTuple):
    """A folder that the user has named."""

    name: str
    path: Path
    config: dict[str, Any]
    environment: dict[str, Any]
    summary: dict[str, Any]
    finished: bool
    entries: list[Entry]
    comparison: Comparison | None = None  # which has the results of its entries


def read(named: Sequence[tuple[str | None, Path]]) -> list[Folder]:
    """Reads folders; those without a name are named by the settings in which they differ."""
    folders = [_folder(path) for _, path in named]
    keys = dict.fromkeys(key for folder in folders for key in folder.config)
    differing = [key for key in keys if any(f.config.get(key) != folders[0].config.get(key) for f in folders)]
    labels = [_label(folder.config, differing) for folder in folders]
    labels = [
        f"{label}, {folder.name}" if label and labels.count(label) > 1 else label or folder.name
        for label, folder in zip(labels, folders, strict=True)
    ]
    names = _told_apart([name or label for (name, _), label in zip(named, labels, strict=True)])
    found = []
    for name, folder in zip(names, folders, strict=True):
        values = {key: folder.config.get(key) for key in differing} if len(differing) <= 2 * _MOST_IN_A_NAME else {}
        prefix = f"{name}: " if len(folders) > 1 else ""
        entries = [
            entry._replace(name=prefix + entry.name) if entry.name else entry._replace(name=name, values=values)
            for entry in folder.entries
        ]
        found.append(folder._replace(name=name, entries=entries))
    return found


def by_client(path: Path) -> dict[str, np.ndarray]:
    """The columns of a table with a row for each client; none if there is no such file."""
    if not path.exists():
        return {}
    try:
        with path.open(newline="", encoding="utf-8-sig") as lines:
            head, *body = (row for row in csv.reader(lines) if row)
        columns = dict(zip(head, np.array(body, float).reshape(len(body), len(head)).T, strict=True))
        return {"client": columns["client"]} | columns
    except (csv.Error, *_files.MISFIT) as error:
        cure = "If a spreadsheet program has changed its format, restore the original file. Otherwise remove the file"
        raise ValueError(f"report {path}: the file is damaged ({type(error).__name__}: {error}). {cure}.") from None


def is_number(value: Any) -> bool:
    """Whether a value of JSON is a finite number."""
    return isinstance(value, int | float) and not isinstance(value, bool) and math.isfinite(value)


def _folder(path: Path) -> Folder:
    _formats.check_file(path / "config.json", _formats.RUN)
    try:
        held, summary = _files.read_json(path / "config.json"), _summary(path)
        config, environment = _config.flat(held["config"]), dict(held.get("environment", {}))
    except (FileNotFoundError, NotADirectoryError):
        raise ValueError(
            f"report {path}: this path holds no run; give the folder that an experiment or comparison wrote (its "
            "--out)."
        ) from None
    except OSError as error:
        raise ValueError(
            f"report {path}: cannot be read ({error.strerror}). Check that you have permission to read this folder and "
            "its files."
        ) from None
    except _files.MISFIT as error:
        raise ValueError(
            f"report {path}: config.json or summary.json is damaged ({error}). Restore the file from a backup, or "
            "leave this folder out of the report."
        ) from error
    folder = Folder(path.resolve().name, path, config, environment, summary, (path / "summary.json").exists(), [])
    if _is_comparison(path):
        result = read_comparison(path, partial=True)
        shown = {"seeds", *(", ".join(filter(None, key_of(plan))) for plan in result.plans)}
        result = by_defence(result)
        labels = result.words.of_cells(list(map(key_of, result.plans)))
        entries = [_of_cell(result, plan, *own) for plan, own in zip(result.plans, labels, strict=True)]
        summary = {key: value for key, value in summary.items() if not {key, key.removesuffix("_std")} & shown}
        return folder._replace(summary=summary, finished=result.finished, entries=entries, comparison=result)
    own = _entry(path, "")
    cells = sorted({file.parent for file in path.glob("*/config.json")} - set(own.seeds))
    entries = [_entry(cell, cell.name) for cell in cells if not is_copy(cell)]
    entries = [e._replace(values={k: v for k, v in e.summary.items() if is_number(v)}) for e in entries]
    entries = [own, *entries] if own.series or not entries else entries
    return folder._replace(entries=entries, finished=folder.finished and all(entry.finished for entry in entries))


def _is_comparison(path: Path) -> bool:
    """Whether the folder has a `cells.json` that is not the user's own `report.save(run, cells=...)`."""
    if not (path / "cells.json").exists():
        return False
    try:
        index = _files.read_json(path / "cells.json")
    except _files.MISFIT as error:
        raise ValueError(
            f"report {path}: cells.json is damaged ({error}). Restore the file from a backup, or leave this folder out "
            "of the report."
        ) from error
    return isinstance(index, dict) and {"metric", "caption", "cells"} <= index.keys()


def _of_cell(result: Comparison, plan: Plan, name: str, setting: str) -> Entry:
    """A finished cell has the curves of the comparison's figure; another has the rows so far of all its seeds."""
    seeds = [folder for folder in folders_of(plan) if folder.exists()] or [plan.folder]
    done = len(result.cell(*key_of(plan)).seeds) if result.has(*key_of(plan)) else 0
    finished = done == plan.seeds
    series = _series_of(result.cell(*key_of(plan))) if finished else _series(seeds, finished=False)
    tuned = {key.replace("_", " "): result.words.of_tuned(key, x) for key, x in plan.tuned.items()}
    progress, events = (done, plan.seeds), _figures.events(result, plan.setting)
    return Entry(
        name,
        plan.folder,
        seeds,
        series,
        {},
        finished,
        tuned,
        setting,
        plan.target,
        progress,
        events,
        BY_CLIENT[examples_of_clients(plan)],
    )


def _series_of(cell: Cell) -> dict[str, Series]:
    rounds = cell.curves["round"]
    curves = {name: until_divergence(cell, name) for name, x in cell.curves.items() if x.shape == rounds.shape}
    return {name: Series(rounds.max(0), values, np.ones(rounds.shape, bool)) for name, values in curves.items()}


def _summary(folder: Path) -> dict[str, Any]:
    return (
        _doubts.without(dict(_files.read_json(folder / "summary.json"))) if (folder / "summary.json").exists() else {}
    )


def _entry(folder: Path, name: str) -> Entry:
    seeds = seed_folders(folder)
    finished = all((seed / "summary.json").exists() for seed in seeds)
    series = _series(seeds, finished) | ({} if seeds == [folder] else _series([folder], finished))
    try:
        return Entry(name, folder, seeds, series, _summary(folder), finished, {})
    except _files.MISFIT as error:
        raise ValueError(
            f"report {folder}: summary.json is damaged ({error}). Restore the file from a backup, or remove it and "
            "resume the run."
        ) from error


def _series(seeds: Sequence[Path], finished: bool) -> dict[str, Series]:
    """Each column at the rounds that all seeds have; before they finish, at those that any has."""
    tables = [table for seed in seeds if (seed / "metrics.jsonl").exists() and (table := rows(seed))]
    found = {}
    for name in dict.fromkeys(k for table in tables for row in table for k, v in row.items() if is_number(v)):
        columns = [{row["round"]: row[name] for row in table if name in row} for table in tables]
        if rounds := sorted((set.intersection if finished else set.union)(*map(set, columns))):
            values = [[column[t] if is_number(column.get(t)) else math.nan for t in rounds] for column in columns]
            present = [[t in column for t in rounds] for column in columns]
            found[name] = Series(np.array(rounds, float), np.array(values, float), np.array(present))
    return found


def _label(config: Mapping[str, Any], differing: Sequence[str]) -> str:
    """Such as "fedprox, mu 0.1"; empty if settings make no short name."""
    own = {key: config[key] for key in differing if config.get(key) is not None}
    label = ", ".join(value if isinstance(value, str) else f"{key} {_short(value)}" for key, value in own.items())
    return label if len(differing) <= _MOST_IN_A_NAME and len(label) <= 80 else ""


def _short(value: Any) -> str:
    return f"{value:.4g}" if isinstance(value, float) else str(value)


def _told_apart(names: Sequence[str]) -> list[str]:
    """The names, with a number where one occurs again."""
    return [f"{name} ({names[:i].count(name) + 1})" if names.count(name) > 1 else name for i, name in enumerate(names)]
