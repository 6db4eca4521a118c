"""The copy of a single seed in `seed_0`, where scripts that also run several seeds look for its files.

The seed itself runs in the experiment's own folder. The copy says so in its `config.json`, so that readers skip it.
Files are copied, because the experiment may write over them later; checkpoints never change, and are hard links.
A bucket has no links, so there the copy has no checkpoints.
"""

import contextlib
import json
import os
import shutil
from collections.abc import Iterator
from pathlib import Path
from typing import Any

from jfed import messages, report
from jfed._storage import _files
from jfed.report._folder import STAGE, files_of_seed, is_copy

_OF_TRACKERS = ("tensorboard", "trackers.json")  # a tracker would show their copy as a second run


@contextlib.contextmanager
def copied(run: report.Run, whole: report.Run) -> Iterator[dict[str, Any] | None]:
    """Yields the summary of a seed that has finished, and copies a single seed when it ends, also by an error."""
    if run.folder != whole.folder:
        yield run.summary
        return
    copy = report.Run(run.folder / "seed_0", run.config, writer=False)
    if run.finished and copy.finished:
        yield copy.summary  # the experiment's summary has replaced that of the seed
        return
    if not run.writer or not _files.is_writable(run.folder):
        yield run.summary
        return
    _remove_outdated(run, copy.folder)
    try:
        yield run.summary
    finally:
        try:
            (_copy_in_bucket if _files.in_bucket(run.folder) else _copy)(run, copy.folder)
        except OSError as error:  # the run is whole without its copy
            messages.warn(
                messages.Notice,
                f"over_seeds({copy.folder}): the copy of the seed in this folder is incomplete ({error}). The run "
                f"itself is intact, so read its files from {run.folder}",
            )


def _remove_outdated(run: report.Run, copy: Path) -> None:
    """Removes the copies of files that the seed may change; files that a script has added stay."""
    (copy / "summary.json").unlink(missing_ok=True)
    remove_from(copy, files_of_seed(run.folder))


def remove_from(folder: Path, paths: list[Path]) -> None:
    """Removes the copies of some files and folders of a run."""
    for path in paths:
        target = folder / path.name
        if target.is_dir() and not target.is_symlink():
            _files.remove_folder(target)
        else:
            target.unlink(missing_ok=True)


def _copy(run: report.Run, copy: Path) -> None:
    """Each file and folder appears in one step, and the summary last, which tells that the copy is whole."""
    stage = run.folder / ".seed_0"
    shutil.rmtree(stage, ignore_errors=True)
    if not copy.exists():
        stage.mkdir()
        _write_config(run, stage)
        stage.rename(copy)
    if not is_copy(copy):  # the script has made a folder of this name
        return
    copy_into(copy, files_to_copy(run))


def _copy_in_bucket(run: report.Run, copy: Path) -> None:
    if not copy.exists():
        _write_config(run, copy)
    if is_copy(copy):
        copy_into(copy, files_to_copy(run))


def copy_into(folder: Path, paths: list[Path]) -> None:
    """Copies files and folders of a run in their order; on a disk, each appears in one step."""
    if _files.in_bucket(folder):
        for path in paths:
            _files.copy_files(path, folder / path.name)
        return
    stage = folder / STAGE
    shutil.rmtree(stage, ignore_errors=True)
    stage.mkdir()
    for path in paths:
        if path.is_dir() and not path.is_symlink():
            copy_file = _link if path.name == "checkpoints" else shutil.copy2
            shutil.copytree(path, stage / path.name, symlinks=True, copy_function=copy_file)
            _files.remove_folder(folder / path.name)
        else:
            shutil.copy2(path, stage / path.name, follow_symlinks=False)
        os.replace(stage / path.name, folder / path.name)
    stage.rmdir()


def _write_config(run: report.Run, copy: Path) -> None:
    held = _files.read_json(run.folder / "config.json") | {"config": run.config, "copy_of": ".."}
    _files.write(copy / "config.json", json.dumps(held, indent=2))


def files_to_copy(run: report.Run) -> list[Path]:
    """What the copy of a run has, with the summary last."""
    left_out = (*_OF_TRACKERS * bool(run.track), *["checkpoints"] * _files.in_bucket(run.folder))
    paths = [path for path in files_of_seed(run.folder) if path.name not in left_out]
    return sorted(paths, key=lambda path: path.name == "summary.json")


def _link(source: str, target: str) -> None:
    try:
        os.link(source, target)
    except OSError:  # the file system has no hard links
        shutil.copy2(source, target)
