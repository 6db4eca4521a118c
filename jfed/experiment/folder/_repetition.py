"""Tells who repeats a comparison from its config.yaml what differs: code, versions, data, and at last the results."""

import contextlib
from collections.abc import Iterable, Iterator, Set
from importlib import metadata
from pathlib import Path

import numpy as np

from jfed import messages, report
from jfed._storage import _files
from jfed.experiment.folder import _changes, _code, _folder
from jfed.experiment.folder._identity import Description
from jfed.report import _config
from jfed.report._cells import key_of

_MOST_NAMES = 6


@contextlib.contextmanager
def code_of(origin: Path, place: str | None, *, resumes: bool, named: Set[str]) -> Iterator[None]:
    """Runs a block with the code that the options of a folder stand for.

    Args:
      origin: the folder of the file of options.
      place: its entry `kept_code`, if it has one.
      resumes: whether the block continues that folder. It then takes the user's files, unless some are missing.
      named: the user's files that the command line names, which are always meant as they are.

    Yields:
      Nothing.
    """
    kept = None if place is None else _code.read(origin / place)
    if place is not None and kept is None:
        messages.note(
            f"The saved copy of the code, {origin / place}, is missing. Your current files run instead, and may differ "
            "from those of the original run."
        )
    if kept is None or named & kept.named.keys():
        yield
        return
    missing, changed = _code.differences(kept)
    if not missing and (resumes or not changed):
        yield
        return
    if changed:
        messages.note(
            f"Your code has changed since the original run ({_some(changed)}), so jfed runs the saved copy in "
            f"{kept.folder}. To run your current code, give your own config file as --config or, for a single "
            "comparison, name your Python file after --methods or --model."
        )
    else:
        messages.note(f"jfed runs the saved copy of your code in {kept.folder}")
    with _code.running(kept):
        yield


def check_versions(origin: Path, copies: Iterable[Path]) -> None:
    """Says which versions and devices differ from those with which a comparison and its copies of code began."""
    with contextlib.suppress(OSError, *_files.MISFIT):
        was = dict(_files.read_json(origin / "config.json")["environment"])
        now = _config.environment()
        for kept in filter(None, map(_code.read, copies)):
            was, now = was | kept.packages, now | {name: _version(name) for name in kept.packages}
        names = [name for name in was if name in now and name != "command" and was[name] != now[name]]
        if names:
            listed = "; ".join(f"{name} was {was[name]}, is {now[name]}" for name in names)
            messages.note(
                f"This machine differs from the one that trained {origin}, so the results may differ too: {listed}."
            )


def check_cells(origin: Path, descriptions: Iterable[Description]) -> None:
    """Warns of the cells of a repetition whose values or data are not those of the folder that it repeats."""
    plans, changes = {key_of(plan): plan for plan in _folder.read_index(origin)[0]}, dict[str, None]()
    for now in descriptions:
        stored = _folder.read_cell(plans[now.key].folder) if now.key in plans else None
        if stored is not None and stored.format == now.format:
            changes |= dict.fromkeys(_changes.of_values(stored, now))
    if changes:
        messages.warn(
            messages.Notice,
            f"compare: this repetition differs from {origin} ({_some(list(changes))}), so it may not reproduce the "
            "results of that folder",
        )


def compare_results(origin: Path, result: report.Comparison) -> None:
    """Says whether a repetition has the results of its folder, or in which rows it has others."""
    first = report.read_comparison(origin, partial=True)
    shared = [cell for cell in result.cells if first.has(*key_of(cell)) and result.metric in first[key_of(cell)]]
    differing = []
    for cell in shared:
        was, now = (one.final(*key_of(cell), metric=result.metric) for one in (first, result))
        seeds = min(len(was), len(now))
        if not np.allclose(was[:seeds], now[:seeds], rtol=1e-6, atol=0, equal_nan=True):
            name = ", ".join(filter(None, key_of(cell)))
            differing.append(f"{name}: {was[:seeds].mean():.6g} originally, {now[:seeds].mean():.6g} now")
    if differing:
        messages.note(
            f"The {result.metric} differs from that of the original runs in {origin} ({_some(differing, '; ')})."
        )
    elif shared:
        messages.note(f"The {result.metric} of each run equals that of {origin}.")


def _version(package: str) -> str:
    try:
        return metadata.version(package)
    except metadata.PackageNotFoundError:
        return "not installed"


def _some(names: list[str], separator: str = ", ") -> str:
    more = f" and {len(names) - _MOST_NAMES} more" if len(names) > _MOST_NAMES else ""
    return separator.join(names[:_MOST_NAMES]) + more
