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
    """The design with `local_only`, if it lacks that and tests personal models on clients' own examples; else None.

    If a workload needs it, it joins beside any method, and goes without the uplink or aggregator that the others share.
    """
    is_needed = any(cell.workload.needs_local_only for cell in cells)
    if _has_row(design, cells) or not (is_needed or _may_join(design, cells)):
        return None
    if not any(map(_tests_personal_models, cells)):
        if is_needed:
            messages.note(
                f"The table has no row for the baseline {_LABEL}, since the clients have no test examples of their own "
                "on which to test it."
            )
        return None
    own: dict = dict.fromkeys(_shared(design, (*names(for_all=True), "downlink")) if is_needed else ())
    if left_out := {cell.setting: None for cell in cells if not cell.clients.have_own_tests}:
        own["settings"] = left_out
    return design.with_method(_LABEL, registry.method(_LABEL)[1] | own, {"method": _LABEL} | own if own else _LABEL)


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
    if not any(stored is not None and stored.config.get("method") == _LABEL for stored in earlier):
        messages.note(
            "The table does not show whether personal models beat training alone. To see that, add the method "
            f"{_LABEL}."
        )


def _may_join(design: Design, cells: Sequence[Cell]) -> bool:
    """Whether the row is missing, and no shared value is one that it would refuse, such as an uplink."""
    return not _has_row(design, cells) and not _shared(design, names(for_all=True))


def _shared(design: Design, options: Sequence[str]) -> list[str]:
    """Those of the options that all methods get, in some setting at least."""
    levels = design.shared, *design.settings.values()
    return [name for name in options if any(level.get(name) is not None for level in levels)]


def _has_row(design: Design, cells: Sequence[Cell]) -> bool:
    return _LABEL in design.methods or any(cell.method is algorithms.local_only for cell in cells)


def _tests_personal_models(cell: Cell) -> bool:
    if not cell.clients.have_own_tests:
        return False
    if cell.workload.needs_local_only:
        return True
    if cell.declared.tested is not None:
        return cell.declared.tested in _PERSONAL
    return cell.first().made().algorithm.personal is not None
