"""Why a row is not what the caption describes. The table says so, and gives such a row no mark as the best.

The folder of a cell keeps the events of `_training/_effects` as `jfed_effects.json`, if any could lead to a caveat.
"""

import contextlib
import json
from collections.abc import Iterable, Iterator, Sequence
from pathlib import Path
from typing import TYPE_CHECKING

from jfed._storage import _files, _formats
from jfed._training import _effects
from jfed._training._effects import Event
from jfed.report._cells import Plan, key_of

if TYPE_CHECKING:
    from jfed.report.comparison import Comparison

FILE = "jfed_effects.json"
OUTDATED = "outdated"
"""The fact of a cell that says what has changed since an earlier call trained it."""


def events_in(folder: Path) -> list[Event]:
    """Those that the folder of a cell has kept."""
    if not (folder / FILE).exists():
        return []
    _formats.check_file(folder / FILE, _formats.EFFECTS)
    try:
        return [Event(*one) for one in _files.read_json(folder / FILE)["events"]]
    except _files.MISFIT:
        return [Event("caveat", "", f"its {FILE} was damaged, so it is not known which options have acted on it")]


def keep(folder: Path, events: Iterable[Event]) -> None:
    """Adds events to those of a cell."""
    stored = events_in(folder)
    merged = list(dict.fromkeys([*stored, *events]))
    if merged != stored:
        with contextlib.suppress(PermissionError):  # the folder of a finished run may be read-only
            _files.write(folder / FILE, json.dumps({"format": _formats.EFFECTS, "events": merged}))


@contextlib.contextmanager
def kept(folder: Path, *, writer: bool) -> Iterator[None]:
    """Stores each new event of a block at once, so that a run which is killed keeps it too."""
    events: dict[Event, None] = {}

    def listener(event: Event) -> None:
        if writer and event not in events:
            events[event] = None
            keep(folder, events)

    with _effects.heard_by(listener):
        yield
    if events:  # another job may have replaced the file at the same moment
        keep(folder, events)


def of(plan: Plan) -> list[str]:
    """The caveats of a cell, as clauses."""
    outdated = [plan.facts[OUTDATED]] if OUTDATED in plan.facts else []
    return outdated + _effects.caveats(events_in(plan.folder))


def by_row(result: "Comparison", keys: Sequence[tuple[str, str]]) -> list[str]:
    """The caveats of each of some rows as one text; "" if it has none."""
    plans = {key_of(plan): plan for plan in result.plans}
    return ["; ".join(of(plans[key])) if key in plans and result.has(*key) else "" for key in keys]


def notes(result: "Comparison", keys: Sequence[tuple[str, str]]) -> list[str]:
    """A line for each of some rows that has caveats."""
    names = [", ".join(filter(None, labels)) for labels in result.words.of_cells(list(keys))]
    pairs = zip(names, by_row(result, keys), strict=True)
    return [f"Note: {name} cannot be marked as the best: {text}." for name, text in pairs if text]


def uncounted(result: "Comparison", name: str) -> set[tuple[str, str]]:
    """The rows that have only zeros for a cost, since their methods do not count it."""
    if name not in ("bytes_up", "bytes_down", "bytes_both", "bits_up", "bits_down", "bits_both"):
        return set()
    return {key_of(plan) for plan in result.plans if Event("uncounted", "bytes") in events_in(plan.folder)}
