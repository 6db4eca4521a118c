"""The row for training alone, without which a table of personal models does not show what federation adds."""

from collections.abc import Iterable, Sequence
from pathlib import Path

from jfed import algorithms, messages
from jfed.experiment import registry
from jfed.experiment.cell import Cell
from jfed.experiment.folder import _folder
from jfed.experiment.options import names
from jfed.experiment.plan._design import Design

_LABEL = "local_only"
_PERSONAL = ("personal", "adapted")


def added(design: Design, cells: Sequence[Cell]) -> Design | None:
    """The design with `local_only`, if it lacks that and tests personal models on clients' own examples; else None."""
    if not _may_join(design, cells) or not any(map(_tests_personal_models, cells)):
        if any(cell.graph for cell in cells) and not _has_row(design, cells):
            messages.note(
                f"{_LABEL} is no row: it needs clients' own test examples, and takes no uplink or aggregator."
            )
        return None
    own = registry.method(_LABEL)[1]
    if left_out := {cell.setting: None for cell in cells if not cell.clients.have_own_tests}:
        return _with_method(design, own | {"settings": left_out}, {"method": _LABEL, "settings": left_out})
    return _with_method(design, own, _LABEL)


def hint(design: Design, cells: Sequence[Cell], tested: Iterable[str], folder: Path) -> None:
    """Says that the row is missing, if neither the call nor its folder has it.

    Args:
      design: of the call.
      cells: those of the design.
      tested: which model is tested, for each cell that the call trains.
      folder: of the comparison.
    """
    if not _may_join(design, cells) or not any(one in _PERSONAL for one in tested):
        return
    with _folder.locked(folder):
        earlier = [_folder.read_cell(plan.folder) for plan in _folder.read_index(folder)[0]]
    if not any(held is not None and held.config.get("method") == _LABEL for held in earlier):
        messages.note(
            "The table does not show whether personal models beat training alone. To see that, add the method "
            f"{_LABEL}."
        )


def _with_method(design: Design, values: dict, as_given: str | dict) -> Design:
    return design._replace(methods=design.methods | {_LABEL: values}, as_given=design.as_given | {_LABEL: as_given})


def _may_join(design: Design, cells: Sequence[Cell]) -> bool:
    """Whether the row is missing, and no shared value is one that it would refuse, such as an uplink."""
    levels = design.shared, *design.settings.values()
    return all(level.get(name) is None for level in levels for name in names(for_all=True)) and not _has_row(
        design, cells
    )


def _has_row(design: Design, cells: Sequence[Cell]) -> bool:
    return _LABEL in design.methods or any(cell.method is algorithms.local_only for cell in cells)


def _tests_personal_models(cell: Cell) -> bool:
    if not cell.clients.have_own_tests:
        return False
    if cell.graph is not None:  # where training alone often beats a global model too
        return True
    if cell.declared.tested is not None:
        return cell.declared.tested in _PERSONAL
    return cell.first().made().algorithm.personal is not None
