"""Version 0.6 had other defaults for clipping norms, the noise of DP-SGD and the grid of a secure sum.

Runs that began with them keep them, also in further seeds.
"""

import dataclasses
from pathlib import Path

from jfed import privacy
from jfed.experiment.cell import Cell
from jfed.privacy.budgets import _LOCAL_NORM as LOCAL_NORM
from jfed.report._folder import has_former_defaults


def with_stored_defaults(cell: Cell, folder: Path, faults: list[str]) -> Cell:
    """Gives a cell the defaults of the runs in its folder, and adds to `faults` if it uses them."""
    if not has_former_defaults(folder):
        return cell
    cell = dataclasses.replace(cell, has_former_defaults=True)
    if cell.private is not None or "secure_sum" in cell.system.values:
        faults.append("its runs keep the defaults for privacy of jfed 0.6")
    if cell.private is None:
        return cell
    budget = cell.private.budget
    if budget.kind == "local" and budget.clip is None:
        budget = budget._replace(clip=LOCAL_NORM)
    if isinstance(cell.values["privacy"], privacy.Budget):  # which the folder describes with its defaults
        cell = cell.with_values({"privacy": budget})
    assert cell.private is not None
    return dataclasses.replace(cell, private=dataclasses.replace(cell.private, budget=budget))
