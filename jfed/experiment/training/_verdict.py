"""Ends a comparison in an error if a row would not mean what its caption says. What was trained stays in its folder."""

from collections.abc import Mapping, Sequence

from jfed import messages, report
from jfed._training import _effects
from jfed.experiment._attacks.threat_model import is_none
from jfed.experiment.cell import Cell
from jfed.experiment.training._tasks import Call
from jfed.report import _caveats, _doubts
from jfed.report._numbers import diverged


def check_planned(doubts: Sequence[messages.Doubt], *, may_diverge: bool) -> None:
    """Refuses a comparison whose plan shows that some clients will never count."""
    for doubt in () if may_diverge else doubts:
        if doubt.category == messages.Diverged.__name__:
            raise ValueError(f"{doubt.text} To go on without these clients, give may_diverge=True.")


def check_options(cell: Cell, events: Sequence[_effects.Event]) -> None:
    """Refuses a cell on which an option that the user gave has not acted, by all its events."""
    for event in _effects.missed(events):
        if event.kind == "required":
            raise ValueError(
                f"compare: {cell.title} is not what the caption would say, since {event.text}. Use that option in the "
                "method, or give it only to the other methods, as in 'fedavg:NAME=VALUE'."
            )


def check_trained(result: report.Comparison, call: Call, runs: Mapping[int, report.Run], *, may_diverge: bool) -> None:
    """Refuses the cells of a call that have ignored an option, or have diverged where that is not a finding."""
    for place, run in runs.items():
        cell, events = call.cells[place], _caveats.events_in(run.folder)
        found = [one.text for one in _doubts.warnings_of(run.folder) if one.category == messages.Diverged.__name__]
        if not (found or _effects.missed(events)):
            continue
        if not result.has(cell.label, cell.setting) or (call.is_job and not result.finished):
            continue  # the job that ends last judges it
        check_options(cell, events)
        if found and not (may_diverge or _is_a_finding(result, cell)):
            raise ValueError(
                f"compare: in {cell.title}, {found[0].removeprefix('record: ')} To see the table as it is, give "
                f"out={str(run.folder.parent)!r}, resume=True and may_diverge=True."
            )


def _is_a_finding(result: report.Comparison, cell: Cell) -> bool:
    """Whether an attack is at work, or the table marks the divergence of a method that trains in another setting."""
    if cell.threat is not None and "attack" in cell.threat.names and not is_none(cell.first().values.get("attack")):
        return True
    lost = {one.setting: bool(diverged(one.curves).any()) for one in result.cells if one.method == cell.label}
    return lost[cell.setting] and not all(lost.values())
