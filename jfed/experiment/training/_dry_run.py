"""The option `dry_run` of a comparison, which predicts what its strategies need. It loads and writes nothing."""

import functools
from collections.abc import Sequence
from typing import Any

import jax

from jfed._host import _hardware, _machine, _terminal
from jfed._host._hardware import Accelerator
from jfed.core import Tree
from jfed.experiment._workloads.workload import Made
from jfed.experiment.cell import Cell
from jfed.parallel.mesh import _choosing
from jfed.parallel.mesh._forecast import accelerator_for

_DOUBTS = {
    "no": "does not fit",
    "perhaps": "may not fit, because its predicted memory is close to the limit of the device",
}


def is_asked(value: Any) -> bool:
    """Whether a value of the option asks for a dry run."""
    return str(value).lower() not in ("none", "false", "no", "off", "0")


def accelerator_of(value: Any) -> Accelerator | None:
    """The one that a value of the option names; None stands for this machine's."""
    name = str(value).lower().replace("-", "_")
    if not is_asked(value) or name in ("true", "yes", "on", "1"):
        return None
    if name not in _hardware.KNOWN:
        raise ValueError(
            f"compare(dry_run={value!r}): jfed does not know this accelerator. Give one of "
            f"{', '.join(_hardware.KNOWN)}, or true for this machine."
        )
    return _hardware.KNOWN[name]


def show(cells: Sequence[Cell]) -> None:
    """Prints a row for each cell, with the first value of each list to try, and then fixes."""
    with _machine.garbage_kept():
        parts = [cell.first().made() for cell in cells]
        rows: list = list(map(_row, cells, parts))
    title = f"Predicted for {accelerator_for(1).name}: the memory of the fullest device, and a step"
    print(_terminal.table(title, rows), flush=True)
    for row, made in zip(rows, parts, strict=True):
        if row["fits"] != "yes" and (choose := made.extras.choose):
            print(f"\n{row['method']} {_DOUBTS[row['fits']]}. {_choosing.fix(choose())}.", flush=True)


def _row(cell: Cell, parts: Made) -> dict[str, Any]:
    extras = parts.extras
    if extras.forecast is None:
        raise ValueError(
            f"compare(dry_run=...): a dry run predicts memory and time only for parallel strategies, and {cell.label} "
            "is not one. Give a strategy such as fsdp as the method, or leave dry_run out."
        )
    population, test = cell.clients.of_seed(0)
    forecast = extras.forecast()
    accelerator = accelerator_for(forecast.devices)
    phases = forecast.phases(functools.partial(_evaluated, parts.evaluation.means, test, population))
    time, steps = forecast.time(accelerator), extras.steps_at_once
    verdict = "yes"
    if any(need.at_most > accelerator.memory for need in phases.values()):
        verdict = "no" if any(need.total > accelerator.memory for need in phases.values()) else "perhaps"
    row: dict[str, Any] = {"method": cell.title, "devices": forecast.devices}
    row |= {name: _terminal.human_bytes(need.total) for name, need in phases.items()}
    row |= {"available": _terminal.human_bytes(accelerator.memory), "fits": verdict}
    sent = None if time.sent is None else _terminal.human_bytes(time.sent / steps)
    axes = time.by_axis if len(time.by_axis) > 1 else {}
    by_axis = {f"over {axis}": _terminal.human_bytes(size / steps) for axis, size in axes.items()}
    return row | {"sent": sent, **by_axis, "seconds": time.total / steps}


def _evaluated(means: Any, test: Tree, population: Tree, state: Tree) -> dict[str, jax.Array]:
    return means(state, test, population)
