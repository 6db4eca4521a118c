"""Up to 0.7, a function around a method inherited nothing of its declaration, and neither did a wrapped round.

Runs that began so go on so, since their states may have other shapes. `_revisions` puts them in doubt.
"""

from pathlib import Path

from jfed.experiment._by_name import Values
from jfed.experiment._workloads.choice import Workloads
from jfed.experiment.cell import Cell
from jfed.experiment.folder import _folder, _revisions
from jfed.experiment.folder._identity import Description
from jfed.experiment.plan import _planning
from jfed.experiment.plan._design import Design


def with_stored_wrappers(cell: Cell, stored: Description) -> Cell:
    """Takes what it inherits from a cell whose stored runs did not have it."""
    return cell if cell.as_written is None or _has_inherited(stored) else cell.as_written()


def planned_as_stored(
    design: Design, options: Values, workloads: Workloads, out: Path
) -> tuple[Design, list[Cell]] | None:
    """Plans a comparison whose wrappers have values that their baselines refuse; None unless `out` has such runs."""
    try:
        design, cells = _planning.planned(design._replace(inherits=False), options, workloads)
    except ValueError:
        return None
    folders = _folder.folders_of(out, cells, _folder.read_index(out)[0])
    stored = [_folder.read_cell(folder) for cell, folder in zip(cells, folders, strict=True) if not cell.inherits]
    return (design, cells) if stored and all(one and not _has_inherited(one) for one in stored) else None


def _has_inherited(stored: Description) -> bool:
    return _revisions.INHERITED in stored.fingerprint.revisions
