"""Makes a user's method once while its cell is planned, to find the declaration that it inherits."""

import dataclasses
from typing import NamedTuple

from jfed import declare, messages
from jfed._base import _marks
from jfed._training import _calls, _declaration, _undeclared
from jfed._training._declaration import Call
from jfed.core import Algorithm
from jfed.experiment import _by_name, _inheritance
from jfed.experiment._protections.system import System
from jfed.experiment.cell import Cell


class Heir(NamedTuple):
    """The declaration of a method, with all that it inherits."""

    declared: declare.Method
    has_other_values: bool  # whether its cell has to be planned anew
    has_other_results: bool


def heir_of(cell: Cell, *, samples_peers: bool) -> Heir | None:
    """What the method of a cell inherits; None for one of jfed's own. With `samples_peers`, a given cohort holds."""
    if _by_name.is_as_it_comes(cell.method):
        return None
    if _is_strategy(cell):  # only its round inherits
        return Heir(cell.declared, has_other_values=False, has_other_results=False)
    algorithm, calls = _made(cell)
    declared = _inherited(cell, calls)
    if samples_peers and declared.clients == "all" and cell.declared.clients == "sampled" and "cohort" in cell.given:
        declared = dataclasses.replace(declared, clients="sampled", states_clients=True)
    has_other_values = _of_training(declared) != _of_training(cell.declared)
    if algorithm is None:
        return Heir(declared, has_other_values, has_other_results=has_other_values)
    tested = _inheritance.bound(declared, cell.method, algorithm)
    has_other_test = _of_test(tested, algorithm) != _of_test(cell.declared, algorithm)
    return Heir(declared, has_other_values, has_other_results=has_other_values or has_other_test)


def warn(cell: Cell) -> None:
    """Refuses what the method of a planned cell cannot inherit."""
    if _by_name.is_as_it_comes(cell.method) or _is_strategy(cell):
        return
    algorithm, _ = _made(cell)
    if algorithm is not None:
        _check_hidden(cell, algorithm)
        _check_other_methods(cell)


def _is_strategy(cell: Cell) -> bool:
    return cell.declared.is_strategy or cell.workload.fills_devices


def _inherited(cell: Cell, calls: tuple[Call, ...]) -> declare.Method:
    written = _marks.behind_declaration(cell.method)
    return _inheritance.inherited(written, calls, takes_work=_by_name.takes_work(cell.method, cell.values))


def _made(cell: Cell) -> tuple[Algorithm | None, tuple[Call, ...]]:
    """The method of a cell, and the calls that have made it. Its mistakes and warnings show when it is traced."""
    first = dataclasses.replace(cell.first(), private=None, system=System())
    protections = {*_by_name.required(cell.method)} & {"summed_as", "uplink"} - first.values.keys()
    try:
        with messages.unheard():
            algorithm = first.with_values(dict.fromkeys(protections))._bare_algorithm()
    except Exception as error:
        return None, _calls.calls_in(error)  # whose usual values may avoid it
    return algorithm, _declaration.of(algorithm).calls


def _of_training(declared: declare.Method) -> tuple:
    return declared.clients, declared.gradients, declared.usual.keys()


def _of_test(declared: declare.Method, algorithm: Algorithm) -> tuple:
    """All that decides which model is tested."""
    has_personal = algorithm.personal is not None
    tested = "global"
    if has_personal or declared.tested == "adapted":
        tested = declared.tested or "personal"
    return tested, declared.global_model and has_personal, declared.adapt, declared.before_test, declared.test_examples


def _check_hidden(cell: Cell, algorithm: Algorithm) -> None:
    """Refuses a hand-built algorithm that would be trained or tested otherwise than the method inside it."""
    for inner in _undeclared.hidden_in(algorithm):
        if inner.in_python:
            raise ValueError(
                f"compare: jfed cannot compile {cell.label}, because this hand-built Algorithm hides {inner.name}, "
                f"whose round is Python. {_undeclared.FIX}"
            )
        declared = _inherited(cell, (*_declaration.of(algorithm).calls, *inner.calls))
        has_other_test = cell.evaluate is None and _kinds(declared, algorithm) != _kinds(cell.declared, algorithm)
        notes_training = dataclasses.replace(cell, declared=declared)._notes_training(inner, algorithm)
        if has_other_test or notes_training or _of_training(declared) != _of_training(cell.declared):
            raise ValueError(
                f"compare: {cell.label} hides {inner.name} inside a hand-built Algorithm, so it would not be trained "
                f"and tested as {inner.name} is. {_undeclared.FIX}"
            )


def _check_other_methods(cell: Cell) -> None:
    """A cell has one test, that of the first values to try."""
    for values in list(cell.programs({**cell.tune, **cell.grid}))[1:]:
        algorithm, calls = _made(dataclasses.replace(cell.first().with_values(values), tune={}, grid={}))
        if algorithm is not None and _kinds(_inherited(cell, calls), algorithm) != _kinds(cell.declared, algorithm):
            tried = ", ".join(f"{name}={value}" for name, value in values.items())
            raise ValueError(
                f"compare: with {tried}, {cell.label} returns a method that is trained or tested otherwise than with "
                "the first values in `tune` or `grid`, and all of them share one test. To compare these "
                "values, give them as `settings` instead."
            )


def _kinds(declared: declare.Method, algorithm: Algorithm) -> tuple:
    """How a method is trained and tested, whatever its arguments."""
    return _of_training(declared), *map(_marks.behind_partial, _of_test(declared, algorithm))
