"""Gives a cell the finished runs of an equal one, so that a run is trained once, whichever tables show it.

Equal cells may have other labels, lie in other comparisons, or have been set aside. Their files are copied, so that
each comparison stays complete by itself.
"""

import contextlib
import dataclasses
import functools
import os
from collections.abc import Iterator, Sequence
from pathlib import Path
from typing import Any

from jfed import messages, report
from jfed._distributed import _processes
from jfed._storage import _files, migrate
from jfed.experiment import _by_name, kept
from jfed.experiment.cell import Cell
from jfed.experiment.folder import _changes, _folder, _identity, _revisions, _set_aside
from jfed.experiment.folder._identity import Description
from jfed.experiment.options import OPTIONS
from jfed.experiment.training import _grids, _resuming, _stopping, _tasks
from jfed.experiment.training._resuming import Goal
from jfed.experiment.training._tasks import Task
from jfed.report import _caveats, _config, _doubts
from jfed.report._cells import TUNING_CURVES, seed_folder
from jfed.report._folder import files_of_seed

_OF_TUNING = (f"{TUNING_CURVES}.json", "tuning.json", "tuned.json")  # the last says that the others are there
_NOT_COPIED = ("trackers.json", "tensorboard", _doubts.FILE, "summary.json")
_NEVER_MODIFIED = ("checkpoints", kept.FILE, kept.OF_CLIENTS)  # which are large, and are replaced as a whole
_ABSENT = object()


class Finished:
    """The cells of some comparisons, whose runs a call may take."""

    def __init__(self, folders: Sequence[Path], goal: Goal):
        """Reads nothing yet; each of the folders holds a comparison, or one in each of its subfolders."""
        self._folders, self._goal = folders, goal
        self._equal: dict[Path, list[Path]] = {}

    def give_to(self, run: report.Run, task: Task) -> None:
        """Copies into the folder of a cell the runs that it lacks, and that an equal cell has finished."""

        def alone() -> None:
            with _processes.seen(all_of_them=False):
                self._give_to(run, task)

        _processes.by_first("runs", alone)

    def _give_to(self, run: report.Run, task: Task) -> None:
        if all(self._is_done(run.folder, task.cell, seed) for seed in task.seeds):
            return
        if run.folder not in self._equal:
            self._equal[run.folder] = [folder for folder, stored in self._cells if _is_equal(task, stored, self._goal)]
        for source in self._equal[run.folder]:
            if source == run.folder or migrate.has_former_rules(source):
                continue
            if not self._shares_tuning(source, run.folder, task.cell):
                continue
            copy = _copy_grid if task.cell.grid else self._copy_seeds
            if copy(source, run, task):
                _caveats.keep(run.folder, _caveats.events_in(source))
                name = os.path.relpath(str(source), str(run.folder.parent))
                messages.note(
                    f"{task.cell.title} reuses the runs of {name}, which have the same configuration, instead of "
                    "training them again."
                )

    @functools.cached_property
    def _cells(self) -> list[tuple[Path, Description]]:
        cells = []
        for folder in dict.fromkeys(_comparisons_in(self._folders)):
            for path in sorted(folder.glob("*/config.json")):
                with contextlib.suppress(ValueError):  # a damaged cell is left to the call that names it
                    stored = _folder.read_cell(path.parent)
                    cells += [] if stored is None else [(path.parent, stored)]
        return cells

    def _is_done(self, folder: Path, cell: Cell, seed: int) -> bool:
        if cell.grid:
            return _grids.has_seed(folder, cell, seed)
        return _resuming.is_done(seed_folder(folder, seed), cell, self._goal)

    def _shares_tuning(self, source: Path, target: Path, cell: Cell) -> bool:
        """Whether two cells have the same tuned values; the second takes those of the first if it has none."""
        if not cell.tune:
            return True
        if not (source / "tuned.json").exists() or _changes.other_order(source, self._goal.order):
            return False
        tuning = _files.read_json(source / "tuning.json") if (source / "tuning.json").exists() else {}
        if tuning.get("rounds") != cell.rounds and not (target / "tuned.json").exists():
            return False
        with _folder.locked_cell(target, wait=False) as is_mine:
            for name in _OF_TUNING if is_mine and not (target / "tuned.json").exists() else ():
                if (source / name).exists():
                    _files.write(target / name, (source / name).read_bytes())
            return is_mine and (source / "tuned.json").read_bytes() == (target / "tuned.json").read_bytes()

    def _copy_seeds(self, source: Path, run: report.Run, task: Task) -> bool:
        has_copied = False
        for seed in task.seeds:
            with _folder.locked_cell(run.folder, seed, wait=False) as is_mine:
                if is_mine and not self._is_done(run.folder, task.cell, seed) and self._fits(source, task, seed):
                    _copy_run(seed_folder(source, seed), _folder.open_seed(run, seed).folder)
                    has_copied = True
        return has_copied

    def _fits(self, source: Path, task: Task, seed: int) -> bool:
        """Whether a run has finished, has the clients of this seed, and has not passed this cell's target."""
        cell, stored = task.cell, dict(self._cells)[source]
        if stored.fingerprint.clients.get(str(seed)) != task.description.fingerprint.clients.get(str(seed)):
            return False
        if not self._is_done(source, cell, seed):
            return False
        rows = report.rows(seed_folder(source, seed)) if cell.stop else []
        return not any(_stopping.ends([row], cell, self._goal.metric, self._goal.order or max) for row in rows[:-1])


def _comparisons_in(folders: Sequence[Path]) -> Iterator[Path]:
    for folder in folders:
        is_one = (folder / "cells.json").exists()
        for comparison in [folder] if is_one else sorted(path.parent for path in folder.glob("*/cells.json")):
            yield comparison
            yield from _set_aside.comparisons(comparison)


def _is_equal(task: Task, stored: Description, goal: Goal) -> bool:
    """Whether the runs of a folder are those that a task would train. Any doubt counts as a difference."""
    cell, own = task.cell, task.description
    if stored.accepted:
        return False
    differing = {name for name in {*stored.config, *own.config} if _entry(stored, name) != _entry(own, name)}
    differing -= _changes.switched_off(cell, stored.config, own.config)
    if not all(_is_default_in_one(cell, name, _entry(stored, name), _entry(own, name)) for name in differing):
        return False
    draws_tests = isinstance(cell.clients.test, float) or "hold_out" in stored.config
    if draws_tests and stored.same_test != own.same_test:
        return False
    if _config.plain(stored.blueprint, "blueprint") != _config.plain(own.blueprint, "blueprint"):
        return False
    if differing and not _identity.is_all_by_name(cell):
        own = _tasks.description_of(_spelled_like(cell, stored, differing), task, goal)
    was, now = stored.fingerprint, own.fingerprint
    if _revisions.since(was.revisions, now.revisions) or was.clients.get("0") != now.clients.get("0"):
        return False
    if _identity.is_all_by_name(cell):
        return True
    return (was.program, was.source, was.read) == (now.program, now.source, now.read)


def _entry(description: Description, name: str) -> Any:
    return description.config.get(name, _ABSENT)


def _is_default_in_one(cell: Cell, name: str, first: Any, second: Any) -> bool:
    """Whether one of two cells leaves out an argument that only its method takes, and the other gives the default."""
    parameter = _by_name.named(cell.method).get(name)
    others = (cell.work, cell.sampler, cell.evaluate, cell.summarise)
    if parameter is None or name in OPTIONS or any(name in _by_name.takes(one) for one in others):
        return False
    value = second if first is _ABSENT else first if second is _ABSENT else _ABSENT
    return type(value) is type(parameter.default) and value == parameter.default


def _spelled_like(cell: Cell, stored: Description, names: set[str]) -> Cell:
    """A cell that gives or leaves out some defaults as a stored one does, since that changes its program."""
    added = {name: stored.config[name] for name in names & stored.config.keys()}
    values = {name: x for name, x in cell.values.items() if name not in names} | added
    return dataclasses.replace(cell, values=values, given=cell.given - names | {*added})


def _copy_grid(source: Path, run: report.Run, task: Task) -> bool:
    """Copies a grid that has more of the task's seeds. Its seeds share a file, so their clients cannot be checked."""
    with _folder.locked_cell(run.folder, wait=False) as is_mine:
        lacking = [seed for seed in task.seeds if not _grids.has_seed(run.folder, task.cell, seed)]
        if not is_mine or not lacking or any(run.folder.glob("grid_*.json")) or any(source.glob("grid_*.json")):
            return False
        if not _grids.has_seed(source, task.cell, min(lacking)):
            return False
        _files.write(run.folder / "grid.json", (source / "grid.json").read_bytes())
        return True


def _copy_run(source: Path, target: Path) -> None:
    """Replaces the files of a run. Its summary comes last, so that a copy which breaks off counts as unfinished."""
    summary = (source / "summary.json").read_bytes()
    for name in ("summary.json", kept.FILE):
        (target / name).unlink(missing_ok=True)
    _files.remove_folder(target / "checkpoints")
    for path in files_of_seed(source):
        if path.name not in _NOT_COPIED:
            _files.copy_files(path, target / path.name, links=path.name in _NEVER_MODIFIED)
    _doubts.keep(target, _doubts.warnings_of(source))
    if (source / "summary.json").exists() and (source / "summary.json").read_bytes() == summary:  # nobody has gone on
        _files.write(target / "summary.json", summary)
