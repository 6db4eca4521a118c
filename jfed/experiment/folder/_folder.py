"""The folder of a comparison, which several processes may work on at the same time.

    out/cells.json              the index: methods and settings in order, with their folders and tuned values
    out/fedavg/config.json      the values of a cell, and what it computes
    out/fedavg/seed_0/ ...      a run folder for each seed (`jfed.report`); that of a single seed is the cell's
    out/code/, out/set_aside/   copies of the user's files (`_code`), and runs that have been replaced (`_set_aside`)
    out/.locks/                 files that a process locks while it changes the index, tunes a cell or trains a seed

The system releases the locks of a process that is killed. The processes of one cluster also lock among themselves, so
they need no locks of the file system, which a bucket lacks.
"""

import contextlib
import dataclasses
import json
import re
from collections.abc import Iterator, Sequence
from pathlib import Path
from typing import Any

import filelock

from jfed import report
from jfed._distributed import _processes
from jfed._storage import _files, _formats
from jfed.experiment._workloads.blueprints import Blueprint
from jfed.experiment.cell import Cell
from jfed.experiment.folder._identity import Description, Fingerprint
from jfed.report._cells import Plan, as_json, key_of, last_round, read_grid, read_plans, seed_folder
from jfed.report._folder import of_seeds, start

CODE, SET_ASIDE = "code", "set_aside"
CODE_BESIDE_A_CELL = "code.kept"
_NAMES_OF_FILES = re.compile(rf"{CODE}|{SET_ASIDE}|.*\.(json|yaml|tex|md|csv|txt|png|pdf|svg|html)")


@contextlib.contextmanager
def locked(out: Path, name: str = "", *, wait: bool = True) -> Iterator[bool]:
    """Locks the index, or the part of a comparison that has a name; yields False if another process has it."""
    with _processes.locked(name, wait=wait) as is_mine:
        if not is_mine or _files.in_bucket(out):
            yield is_mine
        else:
            with _locked_file(out, name, wait) as is_mine:
                yield is_mine


@contextlib.contextmanager
def _locked_file(out: Path, name: str, wait: bool) -> Iterator[bool]:
    path = out / ".locks" / f"{name}.lock"
    lock = filelock.FileLock(path, fallback_to_soft=False)  # a soft lock would outlast a job that is killed
    try:
        lock.acquire(blocking=wait)
    except filelock.Timeout:
        yield False
        return
    except (OSError, NotImplementedError):  # a file system without locks still serves one process at a time
        pass
    try:
        yield True
    finally:
        lock.release()
        with contextlib.suppress(OSError):  # so that the file explains itself
            path.write_text("jfed locks this file while it works on a part of this comparison.\n", encoding="utf-8")


@contextlib.contextmanager
def locked_cell(folder: Path, seed: int | None = None, *, wait: bool = True) -> Iterator[bool]:
    """Locks the tuning and the grid of the cell in a folder, or one of its seeds, for all processes of a run."""
    lock = locked(folder.parent, folder.name if seed is None else f"{folder.name}+{seed}", wait=wait)
    with contextlib.ExitStack() as held:
        yield _processes.by_first("locks", lambda: held.enter_context(lock))


def require_idle(plan: Plan) -> None:
    """Raises a `ValueError` if another process tunes or trains a cell."""
    for seed in (None, *range(plan.seeds)):
        with locked_cell(plan.folder, seed, wait=False) as is_free:
            if not is_free:
                raise ValueError(
                    f"compare({plan.folder}): another process is still training the runs in this folder. Stop that "
                    "process, or wait until it ends."
                )


def read_index(out: Path) -> tuple[list[Plan], dict[str, Any]]:
    """The cells in the index, and its other keys; none for a new folder."""
    if not (out / "cells.json").exists():
        return [], {}
    _formats.check_file(out / "cells.json", _formats.COMPARISON)
    try:
        about = _files.read_json(out / "cells.json")
        return list(read_plans(out, about)), about
    except _files.MISFIT as error:
        raise ValueError(
            f"compare({out}): cells.json is damaged ({error}). Restore this index of the comparison's runs from a "
            "backup, or remove it and resume the comparison."
        ) from error


def write_index(whole: report.Run, plans: Sequence[Plan], about: dict[str, Any]) -> None:
    """Replaces the index; the caller holds its lock."""
    report.save(whole, cells=about | {"seeds": max(plan.seeds for plan in plans), "cells": list(map(as_json, plans))})


def merged(stored: Sequence[Plan], own: Sequence[Plan]) -> list[Plan]:
    """The plans of a call with those that the folder has besides; a call that names all of them sets their order."""
    by_key = {key_of(plan): plan for plan in own}
    if all(key_of(plan) in by_key for plan in stored):
        return list(own)
    plans = list(({key_of(plan): plan for plan in stored} | by_key).values())
    settings = list(dict.fromkeys(plan.setting for plan in plans))
    return sorted(plans, key=lambda plan: settings.index(plan.setting))


def folders_of(out: Path, cells: Sequence[Cell], index: Sequence[Plan]) -> list[Path]:
    """The folder of each cell: the one that it has, or a new one that is named after it."""
    known = {key_of(plan): plan.folder for plan in index}
    for cell in cells:
        key = cell.label, cell.setting
        if key not in known:
            name = re.sub(r"[^\w.]+", "-", cell.title.lower()).strip("-.")[:60] or "cell"
            while out / name in known.values() or _NAMES_OF_FILES.fullmatch(name) or _is_of_another(out / name, key):
                name += "-"
            known[key] = out / name
    return [known[cell.label, cell.setting] for cell in cells]


def _is_of_another(folder: Path, key: tuple[str, str]) -> bool:
    stored = read_cell(folder)
    return stored is not None and stored.key not in (None, key)


def read_cell(folder: Path) -> Description | None:
    """Reads the config of a cell; None if it has no folder yet."""
    if not (folder / "config.json").exists():
        return None
    _formats.check_file(folder / "config.json", _formats.RUN)
    try:
        whole = _files.read_json(folder / "config.json")
        if "cell" not in whole:
            return Description(dict(whole["config"]), Fingerprint("", "", {}, {}), format=1)
        about = whole["cell"]
        stored = Description(
            config=dict(whole["config"]),
            fingerprint=Fingerprint(**about["fingerprint"]),
            format=about["format"],
            same_test=about["same_test"],
            blueprint=Blueprint(**about["blueprint"]),
            key=tuple(about["key"]),
            accepted=tuple(about.get("accepted", ())),
            former_classes=about.get("former_classes"),
        )
    except _files.MISFIT as error:
        raise ValueError(
            f"compare({folder}): config.json is damaged ({error}). Restore the file from a backup, or remove this "
            "folder to train its runs anew."
        ) from error
    _formats.check(folder / "config.json", stored.format, _formats.COMPARISON)
    return stored


def open_cell(whole: report.Run, folder: Path, stored: Description, *, single: bool) -> report.Run:
    """Opens the folder of a cell and writes what it holds; unless it has a `single` seed, each has its own folder."""
    assert stored.blueprint is not None
    about = stored._asdict() | {"fingerprint": stored.fingerprint._asdict(), "blueprint": stored.blueprint._asdict()}
    del about["config"]
    run = _opened(folder, stored.config, whole.track, cell=about)
    was_moving = (folder / "seed_0").exists()
    if (was_moving or not single) and seed_folder(folder, 0) == folder:
        with locked_cell(folder, 0, wait=False) as is_free:
            if not is_free:
                raise ValueError(
                    f"compare({folder}): another process is training a single seed in this folder, so more seeds "
                    "cannot be added yet. Wait until that process ends, and try again."
                )
            next(of_seeds(run, 2))
    return run


def open_seed(cell: report.Run, seed: int) -> report.Run:
    """Opens the run of a seed; the caller holds its lock."""
    folder, config = seed_folder(cell.folder, seed), cell.config | {"seed": seed}
    if folder == cell.folder or not cell.writer:
        return dataclasses.replace(cell, folder=folder, config=config)
    return _opened(folder, config, cell.track)


def rounds_run(cell: Path) -> int:
    """The most rounds that any run of a cell has results of."""
    grids = [int(read_grid(path).rounds[-1]) for path in cell.glob("grid*.json")]
    return max([*grids, *map(last_round, [cell, *(path.parent for path in cell.glob("seed_*/config.json"))])])


def set_config(folder: Path, config: dict[str, Any]) -> None:
    """Replaces the config of a run folder, once it is known that its runs fit the new one."""
    _update(folder, config=config)


def _opened(folder: Path, config: dict[str, Any], track: str | None, **more: Any) -> report.Run:
    """Writes the config of a run folder; `open_run` would also rewrite the rows that another job appends to."""
    if (folder / "config.json").exists():
        _update(folder, config=config, **more)
    else:
        start(folder, config, **more)
    return report.Run(folder, config, writer=True, track=track)


def _update(folder: Path, **parts: Any) -> None:
    stored = _files.read_json(folder / "config.json")
    text = json.dumps(stored | parts, indent=2)
    if text != json.dumps(stored, indent=2):
        _files.write(folder / "config.json", text)


def for_code(out: Path) -> str:
    """The name of the folder with copies of code; up to version 0.6, a method could have the usual one."""
    return CODE_BESIDE_A_CELL if (out / CODE / "config.json").exists() else CODE
