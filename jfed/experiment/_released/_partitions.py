"""Up to 0.7, `partition.classes` formed only some of the pairs of classes that its source forms.

A comparison that began so keeps that partition, also for further seeds and methods, so that its rows have the same
clients. Its cells note this in `former_classes` when they are resumed. The runs of a script keep it too. If the script
has drawn its clients before jfed knows the folder, `as_first_drawn` gives their rows back to the former owners.
"""

import contextlib
import functools
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import jax
import numpy as np

from jfed import data, messages
from jfed._distributed import _processes
from jfed._storage import _files
from jfed.core import Population
from jfed.data._checks import owned_rows
from jfed.data._label_owners import LAST_DRAWS, ON_FORMER_DRAW, Draw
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
    is_former = resumed is not None and _processes.by_first("partitions", lambda: _began_before_0_8(resumed))
    return _as_in_0_7() if is_former else contextlib.nullcontext()


def as_first_drawn(population: Any, folder: Path) -> Any:
    """Gives a run of 0.7 its clients back, if the script has drawn them by today's `partition.classes`.

    Args:
      population: what the script passes as the clients' examples; anything but a `Population` is returned as it is.
      folder: of the run or the comparison.

    Returns:
      The population that the same script made with version 0.7.

    Raises:
      ValueError: if rows were split off after that draw, or several draws fit.
    """
    is_former = _processes.by_first("partitions", lambda: _began_before_0_8(folder))
    if not is_former or not isinstance(population, Population):
        return population
    if not LAST_DRAWS or (ranks := _label_ranks(population)) is None:
        return population
    who, rows = owned_rows("record", population)
    draws = [one for one in LAST_DRAWS if _may_come_from(one, who, ranks[rows])]
    if not draws or (draw := draws[-1]).former is None:
        return population
    by_client = np.argsort(draw.owner, kind="stable")
    is_whole = np.array_equal(draw.owner[by_client], who) and np.array_equal(draw.label[by_client], ranks[rows])
    is_unique = all(np.array_equal(one.owner, draw.owner) for one in draws if one.former)  # with one class, all fit
    if not (is_whole and is_unique):
        raise ValueError(
            f"{folder}: its runs began with the partition.classes of jfed 0.7, which assigned the examples to clients "
            "differently. To resume them, call partition.classes(..., as_in_0_7=True)."
        )
    _warn()
    as_given = rows[np.argsort(by_client)]
    former = data.by_owner(jax.tree.map(lambda x: np.asarray(x)[as_given], population.examples), draw.former())
    return population._replace(examples=former.examples, start=former.start, size=former.size)


def _began_before_0_8(folder: Path) -> bool:
    """Whether an earlier release began the run in a folder, or the experiment of which it is a seed.

    It is False for the runs within a comparison, since `compare` has given them their clients.
    """
    configs = []
    for one in [folder, folder.parent] if folder.name.startswith("seed_") else [folder]:
        with contextlib.suppress(OSError, *_files.MISFIT):
            configs.append(_files.read_json(one / "config.json"))
    return any("partitions" not in config for config in configs) and not any("cell" in config for config in configs)


def _label_ranks(population: Population) -> np.ndarray | None:
    """The rank of each row's label, if the examples have one integer under "y"."""
    labels = population.examples.get("y") if isinstance(population.examples, dict) else None
    if labels is None or np.ndim(labels) != 1 or labels.dtype.kind not in "iu" or not _processes.is_here(labels):
        return None
    return np.unique(np.asarray(labels), return_inverse=True)[1]


def _may_come_from(draw: Draw, who: np.ndarray, ranks: np.ndarray) -> bool:
    """Whether the rows have the draw's clients, each with labels that the draw gave it."""
    num_labels = int(draw.label.max()) + 1
    if who.max(initial=-1) != draw.owner.max() or ranks.max(initial=-1) != num_labels - 1:
        return False
    drawn = draw.owner.astype(np.int64) * num_labels + draw.label
    return bool(np.isin(who.astype(np.int64) * num_labels + ranks, drawn).all())


def _cells(folder: Path | None) -> list[tuple[Plan, Description]]:
    plans = [] if folder is None else _folder.read_index(folder)[0]
    cells = [(plan, _folder.read_cell(plan.folder)) for plan in plans]
    return [(plan, stored) for plan, stored in cells if stored is not None]


def _is_former_problem(plan: Plan, stored: Description) -> bool:
    return stored.former_classes is None and "on one partition (classes" in plan.facts.get("problem", "").lower()


def _warn() -> None:
    messages.warn(
        messages.DoubtfulComparison,
        "These runs began with the partition.classes of jfed 0.7, in which many pairs of classes never occur together "
        "at a client, and they continue with that partition",
        "To use the current partition, which follows NIID-Bench, start in a new folder",
    )


@contextlib.contextmanager
def _as_in_0_7() -> Iterator[None]:
    before = ON_FORMER_DRAW.set(ON_FORMER_DRAW.get() or functools.cache(_warn))
    try:
        yield
    finally:
        ON_FORMER_DRAW.reset(before)
