"""Restates the column `epsilon` in the runs of `dp_fedavg` that an earlier release has begun.

Up to format 3 that column was for delta = clients^-1.1, whatever the delta of the run, and without sampling it came
from another accountant. The noise was the same, so each row's epsilon follows from its round.
"""

import functools
import json
import math
from collections.abc import Callable
from pathlib import Path
from typing import Any

from jfed import messages, report
from jfed._storage import _files
from jfed.experiment import _by_name, _dp_fedavg
from jfed.experiment.cell import Cell
from jfed.experiment.folder import _folder


def restate_epsilons(folder: Path, cell: Cell) -> None:
    """Gives all stored rows of a cell the epsilon that a new run records; `cell` has its tuned values."""
    if cell.method is not _dp_fedavg.dp_fedavg:
        return
    epsilon_after = functools.cache(_by_name.call(_dp_fedavg.accountant, cell.by_name()))
    has_changed = False
    for run in report.seed_folders(folder):
        seed = 0 if run == folder else int(run.name.removeprefix("seed_"))
        with _folder.locked_cell(folder, seed, wait=False) as is_mine:  # else the process that has it does this
            has_changed |= is_mine and _restate(run, epsilon_after)
    if has_changed:
        messages.note(
            f"The epsilons that an earlier jfed stored for {cell.label} have been recomputed for the delta in the "
            "table's caption, as in new runs. You need not do anything."
        )


def _restate(run: Path, epsilon_after: Callable[[int], float]) -> bool:
    """Returns whether the run had other epsilons."""

    def restated(row: dict[str, Any]) -> dict[str, Any]:
        return row if row.get("epsilon") is None else row | {"epsilon": epsilon_after(row["round"])}

    rows = report.rows(run)
    # The oldest rows come first, and the accountant is slow. An epsilon of 0 may be that of several deltas.
    first = next((row for row in rows if row.get("epsilon") is not None and epsilon_after(row["round"])), None)
    if first is None or math.isclose(first["epsilon"], epsilon_after(first["round"]), rel_tol=1e-6):
        return False
    if (run / "summary.json").exists():  # before the rows, so that a killed call is repeated
        _files.write(run / "summary.json", json.dumps(restated(_files.read_json(run / "summary.json"))) + "\n")
    _files.write(run / "metrics.jsonl", "".join(json.dumps(restated(row)) + "\n" for row in rows))
    return True
