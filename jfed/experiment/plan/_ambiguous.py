"""Warns of values in a comparison that may mean something else to the user than to `compare`."""

from collections.abc import Mapping, Sequence
from typing import Any

from jfed import _marks, messages
from jfed.experiment.cell import Cell
from jfed.experiment.options import names
from jfed.experiment.plan import _by_name, _private, _values


def warn(cell: Cell, cells: Sequence[Cell], shared: Mapping[str, Any]) -> None:
    """Checks the values of a cell.

    Args:
      cell: the one to check.
      cells: all of the comparison.
      shared: the values that are given to all methods.

    Returns:
      Nothing.
    """
    _check_server(cell)
    _check_names(cell, shared, cells)
    if _marks.of(_marks.of(cell.method).copied_from).method is cell.declared:
        messages.note(f"{cell.label} wraps {cell.declared.name}, and takes its declaration.")
    if callable(cell.values["learning_rate"]) and "learning_rate" in _by_name.takes(cell.work):
        messages.warn(
            messages.DoubtfulComparison,
            "compare(learning_rate): the schedule counts a client's local steps, and starts anew in every round",
            "For a rate that falls over the rounds, give a number and decay=lambda round: factor",
        )


def _check_server(cell: Cell) -> None:
    """Without a declaration such an argument is the server's, and with one that is silent it is the clients'."""
    if cell.declared.states_server:
        return
    for name in _by_name.undeclared(cell.method).at_server:
        if name in _by_name.takes(cell.method) and name in {**cell.values, **cell.tune, **cell.grid}:
            messages.warn(
                messages.DoubtfulComparison,
                f"compare: {cell.label} gets the clients' {name} in place of its own default",
                f"In declare.method, give at_server=({name!r},) if it is the server's, or at_server=() if it is not",
            )


def _check_names(cell: Cell, shared: Mapping[str, Any], cells: Sequence[Cell]) -> None:
    """Finds shared options that a method takes as an argument with a meaning of its own."""
    taken = [name for name in _by_name.named(cell.method) if shared.get(name) is not None]
    is_of_jfed = _values.is_of_jfed(cell.method)
    if "epsilon" in taken and is_of_jfed and cell.method is not _private.dp_fedavg:
        messages.warn(
            messages.NoPrivacyGuarantee,
            f"compare(epsilon={shared['epsilon']}): {cell.label} has an epsilon of its own, which gives no privacy",
            f"Give it to one method, as in {cell.method.__name__}:epsilon=0.001 or dp_fedavg:epsilon=8",
        )
    for name in taken:
        others = list(dict.fromkeys(one.label for one in cells if name not in one.reads))
        if name not in names("recipe", "model") or not others:
            continue
        what = (
            f"compare({name}=...): {cell.label} takes it as its own argument, so {', '.join(others)} train without it"
        )
        fix = f"Give it to single methods, as in fedavg:{name}=VALUE"
        if is_of_jfed:
            messages.warn(messages.DoubtfulComparison, what, fix)
        else:  # whose author knows its arguments
            messages.note(f"{what}. {fix}.")
