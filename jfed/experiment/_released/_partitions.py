"""Up to 0.7, `partition.classes` formed only some of the pairs of classes that its source forms.

A comparison that began so keeps that partition, also for further seeds and methods, so that its rows have the same
clients. Its cells note this in `former_classes` when they are resumed.
"""

import contextlib
import functools
from collections.abc import Iterator
from pathlib import Path

from jfed import messages
from jfed.data._label_owners import ON_FORMER_DRAW
from jfed.experiment._released import _over_cells_folders
from jfed.experiment.folder import _folder
from jfed.experiment.folder._identity import Description
from jfed.experiment.folder._target import Target
from jfed.report._cells import Plan


def partitions_of_comparison(target: Target) -> contextlib.AbstractContextManager[None]:
    """Within it, `partition.classes` draws as it did for the comparison that a call resumes, or else repeats."""
    cells = _cells(target.folder if target.resumes else None) or _cells(target.repeats)
    # The config of a convex problem lacks its partition.
    is_former = any(stored.may_have_former_classes or _is_former_problem(plan, stored) for plan, stored in cells)
    return _as_in_0_7() if is_former else contextlib.nullcontext()


def partitions_of_script(resumed: Path | None) -> contextlib.AbstractContextManager[None]:
    """The same for a whole script, which may draw its clients before it calls `compare`."""
    has_former_cells = any(stored.former_classes is not False for _, stored in _cells(resumed))
    is_former = has_former_cells or _over_cells_folders.holds(resumed)
    return _as_in_0_7() if is_former else contextlib.nullcontext()


def _cells(folder: Path | None) -> list[tuple[Plan, Description]]:
    plans = [] if folder is None else _folder.read_index(folder)[0]
    cells = [(plan, _folder.read_cell(plan.folder)) for plan in plans]
    return [(plan, stored) for plan, stored in cells if stored is not None]


def _is_former_problem(plan: Plan, stored: Description) -> bool:
    return stored.former_classes is None and "on one partition (classes" in plan.facts.get("problem", "").lower()


@contextlib.contextmanager
def _as_in_0_7() -> Iterator[None]:
    @functools.cache
    def warn_once() -> None:
        messages.warn(
            messages.DoubtfulComparison,
            "compare: this comparison began with the partition.classes of jfed 0.7, in which many pairs of classes "
            "never meet at a client, and all its runs keep it",
            "For the partition of NIID-Bench, start a new comparison",
        )

    before = ON_FORMER_DRAW.set(ON_FORMER_DRAW.get() or warn_once)
    try:
        yield
    finally:
        ON_FORMER_DRAW.reset(before)
