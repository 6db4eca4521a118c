"""Keeps the warnings that put a run's results in doubt, as `jfed_warnings.json` in its folder."""

import contextlib
import json
import os
import threading
from collections.abc import Callable, Iterable, Iterator
from pathlib import Path
from typing import Any

from jfed import messages
from jfed._storage import _files, _formats
from jfed.messages import Doubt

FILE = "jfed_warnings.json"
IN_SUMMARY = "jfed_warnings"
_lock = threading.Lock()  # readers of tables warn from several threads


def keep(folder: Path, doubts: Iterable[Doubt]) -> None:
    """Adds warnings to those that a folder has."""
    with _lock, contextlib.suppress(PermissionError):  # the folder of a finished run may be read-only
        held = _read(folder / FILE)
        if new := [doubt for doubt in dict.fromkeys(doubts) if doubt not in held]:
            content = {"format": _formats.WARNINGS, "warnings": [doubt._asdict() for doubt in held + new]}
            _files.write(folder / FILE, json.dumps(content, indent=2))


def drop(folder: Path, category: type[Warning]) -> None:
    """Removes the warnings of a category from those that a folder has."""
    with _lock:
        held = _read(folder / FILE)
        if (left := [doubt._asdict() for doubt in held if doubt.category != category.__name__]) or held:
            _files.write(folder / FILE, json.dumps({"format": _formats.WARNINGS, "warnings": left}, indent=2))


@contextlib.contextmanager
def kept(folder: Path, *, writer: bool) -> Iterator[Callable[[], contextlib.AbstractContextManager]]:
    """Stores each warning of a block at once, so that a run which is killed keeps it too.

    It yields a context manager for the parts of the block whose warnings are not those of this run.
    """
    is_on = writer

    @contextlib.contextmanager
    def paused() -> Iterator[None]:
        nonlocal is_on
        is_on = False
        try:
            yield
        finally:
            is_on = writer

    with messages.collected(lambda doubt: keep(folder, [doubt]) if is_on else None):
        yield paused


def warnings_of(folder: str | os.PathLike) -> list[Doubt]:
    """The warnings that put the results of a run folder in doubt, with those of its methods and seeds."""
    folder = _files.stored(folder)
    paths = [folder / FILE, *sorted(folder.glob(f"*/{FILE}")), *sorted(folder.glob(f"*/*/{FILE}"))]
    return list(dict.fromkeys(doubt for path in paths for doubt in _read(path)))


def lines(doubts: Iterable[Doubt]) -> list[str]:
    """Warnings as summaries and the end of an experiment show them."""
    return [f"Warning ({doubt.category}): {doubt.text}" for doubt in doubts]


def joined_lines(doubts: Iterable[Doubt]) -> list[str]:
    """The `lines`, with one for all warnings that differ only in whom they name before their colon."""
    named: dict[tuple[str, str], list[str]] = {}
    for doubt in doubts:
        whom, colon, rest = doubt.text.partition(": ")
        named.setdefault((doubt.category, colon + rest if colon else whom), []).append(whom if colon else "")
    return lines(Doubt(category, "; ".join(whom) + rest) for (category, rest), whom in named.items())


def without(summary: dict[str, Any]) -> dict[str, Any]:
    """A stored summary as it was given to `finish`."""
    return {name: x for name, x in summary.items() if name != IN_SUMMARY} if IN_SUMMARY in summary else summary


def _read(path: Path) -> list[Doubt]:
    if not path.exists():
        return []
    _formats.check_file(path, _formats.WARNINGS)
    try:
        return [Doubt(str(one["category"]), str(one["text"])) for one in _files.read_json(path)["warnings"]]
    except _files.MISFIT:
        return [
            Doubt(
                messages.ResultInDoubt.__name__,
                f"{FILE} was damaged, so the earlier warnings of this run are lost. They cannot be recovered, except "
                "by training the run anew.",
            )
        ]
