"""Up to 0.6, the search for a model's head took a checkpoint, a loop or a branch for one layer.

Runs that began so keep that head, since their checkpoints hold its parameters for each client.
"""

from jfed import declare, messages
from jfed.experiment import _by_name
from jfed.experiment.cell import Cell
from jfed.experiment.folder import _revisions
from jfed.experiment.folder._changes import ANEW
from jfed.experiment.folder._identity import Description


def as_begun(cell: Cell, stored: Description) -> Cell:
    """Gives a cell the head of its stored runs, with a warning if that is more than the last layer."""
    if _revisions.HEAD in stored.fingerprint.revisions or (paths := _revisions.former_head(cell)) is None:
        return cell
    messages.warn(
        messages.DoubtfulComparison,
        f"compare: the runs of {cell.label} take {paths} for the head, which is more than the last layer",
        f"They go on as they began; to train it anew, {ANEW}",
    )

    def computed(value: declare.Derived) -> object:
        return _by_name.call(value.function, cell.by_name() | {"is_head": paths.__contains__})

    return cell.with_values({name: computed(value) for name, value in _revisions.of_the_head(cell).items()})
