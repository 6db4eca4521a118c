"""Decides which cells of a comparison share the traces of their model, loss and metrics."""

from collections.abc import Hashable, Sequence

from jfed._programs._fixed import Fixed
from jfed.experiment import _by_name, _described
from jfed.experiment.cell import Cell
from jfed.experiment.folder._identity import values_of


def shared_traces(cells: Sequence[Cell]) -> list[Fixed]:
    """What is fixed for each cell; cells that share traces get one object."""
    groups: dict[Hashable, list[Cell]] = {}
    for cell in cells:
        groups.setdefault(_group_of(cell), []).append(cell)
    fixed = {
        group: Fixed(*(x for cell in members for x in (*cell.workload.functions(), cell.values["metrics"])))
        for group, members in groups.items()
    }
    fixed[None] = Fixed()
    return [fixed[_group_of(cell)] for cell in cells]


def own_functions(cell: Cell) -> list:
    """The user's functions that make a cell. They may set a variable, which its loss or its round then reads."""
    functions = [cell.method, *(getattr(cell, name) for name in ("work", "sampler") if name in cell.given)]
    return [x for x in functions if callable(x) and not _by_name.is_of_jfed(x) and not _described.is_by_name(x)]


def _group_of(cell: Cell) -> Hashable:
    """Equal for cells with the same labels and the same values of the user's variables; None shares nothing."""
    data, values = (id(cell.clients.train), id(cell.clients.test)), values_of(cell)
    if all(_described.is_by_name(values[name]) for name in {"model", *(cell.given & {"loss", "metrics"})}):
        return data
    functions = own_functions(cell)
    taken = sorted({name for function in functions for name in _by_name.takes(function)} & cell.values.keys())
    if {*cell.tune, *cell.grid} & set().union(*map(_by_name.takes, functions)):
        return None
    arguments = [repr(x) if _described.is_plain(x) else id(x) for x in map(cell.values.get, taken)]
    return *data, *map(id, functions), *arguments
