"""Up to 0.6, the search for a model's head took a checkpoint, a loop or a branch for one layer.

Runs that began so keep that head, since their checkpoints hold its parameters for each client.
"""

import jax

from jfed import tree
from jfed._jax import bodies
from jfed.experiment import _by_name
from jfed.experiment.cell import Cell
from jfed.experiment.folder import _revisions
from jfed.experiment.folder._identity import Description

_WHOLE = (bodies.Checkpoint, bodies.CustomRule, bodies.Scan, bodies.While, bodies.Cond, bodies.ShardMap)


def as_begun(cell: Cell, stored: Description, faults: list[str]) -> Cell:
    """Gives a cell the head of its stored runs, and adds to `faults` if that is more than the last layer."""
    derived = _revisions.of_the_head(cell)
    if not derived or _revisions.HEAD in stored.fingerprint.revisions:
        return cell
    paths = _former_head(cell)
    if paths is None:
        return cell
    faults.append(f"its runs use {paths} for the head, which is more than the last layer")
    others = cell.with_values(dict.fromkeys(derived)).by_name() | {"is_head": paths.__contains__}
    return cell.with_values({name: _by_name.call(value.function, others) for name, value in derived.items()})


def _former_head(cell: Cell) -> list[str] | None:
    """The paths that 0.6 took for the head; None if they are today's."""
    paths = tree.by_path(jax.eval_shape(cell.model.init, jax.random.key(0)))

    def head(keep: bodies.Kinds) -> list[str] | None:
        try:
            return list(filter(cell.workload.head(keep), paths))
        except ValueError:
            return None

    before = head(_WHOLE)
    return None if before == head(()) else before
