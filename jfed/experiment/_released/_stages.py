"""Up to 0.6, `compare` tuned no hyperparameter of the stage before a test, such as FedBABU's fine-tuning.

If another method took a list of that name, this one ran with its single value. Runs that began so keep that value.
"""

import dataclasses

from jfed.experiment.cell import Cell
from jfed.experiment.folder import _revisions
from jfed.experiment.folder._identity import Description


def with_stored_lists(cell: Cell, stored: Description, faults: list[str]) -> Cell:
    """Takes the lists of such hyperparameters from a cell whose stored runs could not have them, as a fault."""
    names = cell.after_rounds & {*cell.tune, *cell.grid}
    if not names or _revisions.STAGES in stored.fingerprint.revisions:
        return cell
    faults.append(f"its runs began with one value of {', '.join(sorted(names))}, and ignore your list")
    tune, grid = ({name: x for name, x in lists.items() if name not in names} for lists in (cell.tune, cell.grid))
    return dataclasses.replace(cell, tune=tune, grid=grid)
