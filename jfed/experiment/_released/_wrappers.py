"""Up to 0.7, a function around a method inherited nothing of its declaration, and neither did a wrapped round.

Runs that began so go on so, since their states may have other shapes. `_revisions` puts them in doubt.
"""

from jfed.experiment.cell import Cell
from jfed.experiment.folder import _revisions
from jfed.experiment.folder._identity import Description


def with_stored_wrappers(cell: Cell, stored: Description) -> Cell:
    """Takes what it inherits from a cell whose stored runs did not have it."""
    if cell.as_written is None or _revisions.INHERITED in stored.fingerprint.revisions:
        return cell
    return cell.as_written()
