"""Refuses values in a comparison that may mean something else to the user than to `compare`."""

from collections.abc import Mapping
from typing import Any

from jfed import messages
from jfed._base import _marks
from jfed.experiment import _by_name, _dp_fedavg
from jfed.experiment.cell import Cell
from jfed.experiment.plan import _inheriting


def check(cell: Cell, shared: Mapping[str, Any]) -> None:
    """Checks the values of a cell; `shared` are those that are given to all methods."""
    _check_server(cell)
    _note_long_warmup(cell)
    _check_epsilon(cell, shared)
    _inheriting.warn(cell)
    if _marks.of(_marks.copied_from(cell.method)).method is cell.declared:
        messages.note(
            f"{cell.label} wraps {cell.declared.name}, so it inherits that method's declaration (its default "
            "hyperparameters, and how it is trained and tested)."
        )
    restarts = "learning_rate" in _by_name.takes(cell.work) and not cell.workload.keeps_optimizer
    if callable(cell.values["learning_rate"]) and restarts:
        raise ValueError(
            "compare(learning_rate): a schedule would count a client's local steps, and start anew in every round. For "
            "a rate that falls over the rounds give a number, and as `decay` a factor such as 0.998 or a function of "
            "the round; for one within each round, give a `work` with that schedule."
        )


def _note_long_warmup(cell: Cell) -> None:
    """It is no mistake in a short trial, but a method may also never reach its rate by accident."""
    warmup, steps = cell.values.get("warmup"), cell.values.get("local_steps")
    if "warmup" in cell.recipe and isinstance(warmup, int | float) and steps and warmup > cell.rounds * steps:
        messages.note(
            f"The warmup of {warmup:g} steps is longer than the run of {cell.label}, which has {cell.rounds * steps} "
            "steps, so the full learning rate is never reached. If you did not intend this, lower `warmup`."
        )


def _check_server(cell: Cell) -> None:
    """Without a declaration such an argument is the server's, and with one that is silent it is the clients'."""
    if cell.declared.states_server:
        return
    for name in _by_name.undeclared(cell.method).at_server:
        if name in _by_name.takes(cell.method) and name in {**cell.values, **cell.tune, **cell.grid}:
            raise ValueError(
                f"compare: {cell.label} has an argument `{name}`, which may be that of its server or of its clients. "
                f"Decorate the method with declare.method, and give it at_server=({name!r},) if the argument belongs "
                "to the server, or at_server=() if it belongs to the clients."
            )


def _check_epsilon(cell: Cell, shared: Mapping[str, Any]) -> None:
    """Finds a shared `epsilon` that a method of jfed takes with another meaning."""
    takes_it = shared.get("epsilon") is not None and "epsilon" in _by_name.named(cell.method)
    method = _marks.behind_partial(cell.method)
    if takes_it and _by_name.is_of_jfed(method) and method is not _dp_fedavg.dp_fedavg:
        raise ValueError(
            f"compare(epsilon={shared['epsilon']}): {cell.label} has an epsilon of its own, a hyperparameter that "
            "would get this value and gives no differential privacy. Give epsilon only to the method that you mean, as "
            f"in {method.__name__}:epsilon=0.001 or dp_fedavg:epsilon=8."
        )
