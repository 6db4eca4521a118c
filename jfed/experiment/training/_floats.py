"""Finds the float hyperparameters of a cell that can be arguments of its program, which then serves all their values.

A Python float becomes a part of a program, and an array an argument; see `_programs/_executables`. Only jfed's own
functions get arrays in place of floats, since a user's may do with a float what it cannot do with an array. A
deployed study has no such arguments, since server and sites compare their programs.
"""

import math
from typing import Any, NamedTuple

import jax

from jfed import messages
from jfed.experiment import _by_name
from jfed.experiment.cell import Cell
from jfed.experiment.plan import _recipe


class Floats(NamedTuple):
    """The arguments of `Cell.made`."""

    for_work: frozenset[str] = frozenset()
    for_method: frozenset[str] = frozenset()


def of_work(cell: Cell) -> Floats:
    """Those of the local training that `compare` makes, which all methods can take as arrays."""
    is_recipe = getattr(cell.work, "func", cell.work) in (_recipe.plain_sgd, _recipe.sgd)
    return Floats(_taken_by(cell.work, cell) if is_recipe and cell.workload.sites is None else frozenset())


def of_cell(cell: Cell) -> Floats:
    """Adds those of the method, unless its function needs their values, as for a shape, or warns of them."""
    takes_arrays = _by_name.is_of_jfed(cell.method) and cell.workload.sites is None
    names = _taken_by(cell.method, cell) if takes_arrays else frozenset()

    def make(values: dict[str, jax.Array]) -> None:
        cell.with_values(values).made()

    if names:
        try:
            with messages.collected() as doubts:
                cell.made()
            jax.eval_shape(make, dict.fromkeys(names, 0.5))
        except Exception:  # a mistake shows again when the cell is made with its floats
            return of_work(cell)
        names = frozenset() if doubts else names
    return of_work(cell)._replace(for_method=names)


def _taken_by(function: Any, cell: Cell) -> frozenset[str]:
    """With 0 or 1 a compiler leaves a term or a factor out."""
    values = {name: x for name, x in cell.values.items() if name in _by_name.takes(function) and type(x) is float}
    return frozenset(name for name, x in values.items() if math.isfinite(x) and x not in (0, 1))
