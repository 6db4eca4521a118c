"""The options `cohorts` and `batches`, by which a comparison follows the draws of another program.

Notation: T rounds, N clients, C clients in a cohort, S local steps, B examples in a batch.
"""

import os
from typing import TYPE_CHECKING, Any

import jax.numpy as jnp
import numpy as np

from jfed import messages, sampling
from jfed._base import _validate
from jfed._storage import _files
from jfed.core import ClientWork, Sampler
from jfed.experiment import _by_name
from jfed.experiment._by_name import Values
from jfed.experiment.plan import _routing
from jfed.local import _batching

if TYPE_CHECKING:
    from jfed.experiment.cell import Cell


def given_cohorts(work: ClientWork, cohorts: np.ndarray) -> Sampler:
    """Makes the sampler for the option `cohorts`."""
    return sampling.schedule(cohorts, steps=work.steps)


def completed(routed: _routing.Routed, values: Values) -> Values:
    """Some values of a cell with these options as arrays, and with the sampler and the cohort that they imply."""
    method, routed, replaced = routed.values["method"], routed._replace(values=values), dict(values)
    if (batches := _routing.option_of(routed, "batches")) is not None:
        replaced["batches"] = _batching.table_of("compare", _read("batches", batches))
    cohorts = _routing.option_of(routed, "cohorts")
    if cohorts is None or _by_name.declaration(method).clients != "sampled":
        return replaced
    if "sampler" in routed.values:
        raise ValueError(
            "compare(cohorts=..., sampler=...): both say who takes part in each round, so they conflict. Leave out one "
            "of them."
        )
    table = _table_of_cohorts(_read("cohorts", cohorts))
    return replaced | {"cohorts": table, "sampler": given_cohorts, "cohort": table.shape[1]}


def _read(name: str, value: Any) -> Any:
    if not isinstance(value, str | os.PathLike):
        return value
    try:
        return _files.read_json(_files.stored(value))
    except OSError as error:
        raise ValueError(
            f"compare({name}={value}): the file cannot be read ({error.strerror}). Give a JSON file with the {name} of "
            "each round."
        ) from None


def _table_of_cohorts(cohorts: Any) -> np.ndarray:
    """[T, C] int32, with -1 where a round has fewer clients."""
    try:
        rows = [np.asarray(list(row)) for row in cohorts]
    except (TypeError, ValueError):
        rows = []
    filled = [row for row in rows if row.size]
    if not filled or any(row.ndim != 1 or row.dtype.kind not in "iu" for row in filled):
        raise ValueError(
            f"compare(cohorts={_validate.shown(cohorts)}): it must list the client ids of each round, as in [[0, 2], "
            "[1, 2]]. The option for the number of randomly sampled clients is `cohort`."
        )
    table = np.full((len(rows), max(map(len, rows))), -1, np.int32)
    for round, row in enumerate(rows):
        table[round, : len(row)] = row
    return table


def check(cell: "Cell") -> None:
    """Refuses cohorts and batches that do not fit the clients and the rounds, and finds clients without a batch."""
    has_cohorts = cell.has_given_cohorts
    if has_cohorts:
        _check_cohorts(cell.values["cohorts"], cell.rounds, cell.clients.number)
    if not cell.recipe & {"batches", "drop_last"}:
        return
    sizes = np.asarray(cell.clients.of_seed(0)[0].size)
    work = cell.first().protected_arguments()["work"]
    steps = np.where(sizes > 0, work.steps(jnp.asarray(sizes)), 0)
    if idle := int(np.sum((sizes > 0) & (steps == 0))):
        messages.warn(
            messages.Diverged,
            f"compare(drop_last=True): {idle} of {len(sizes)} clients have less than a batch of examples, so they "
            "never train",
            "Use a smaller batch_size, or leave drop_last out",
        )
    if "batches" not in cell.recipe:
        return
    holds_out = (cell.tune or cell.clients.validate) and isinstance(cell.clients.validation, float)
    if holds_out or not cell.clients.are_fixed:
        if holds_out:
            fault = "holds out some of them at random for validation. Give separate examples as `validation`"
        else:
            fault = (
                "draws the clients' examples anew for each seed. Give the Population of the run that the batches come "
                "from, and give separate examples as `test`"
            )
        raise ValueError(
            f"compare(batches=...): the batches index each client's examples, but this comparison {fault}."
        )
    if not has_cohorts and ("sampler" in cell.given or cell.values["cohort"] not in (None, len(sizes))):
        fix = "Give cohorts too, with the clients of each round, or give cohort=None to train all clients"
        if "sampler" in cell.given:
            fix = "Leave out `sampler`, and list the clients of each round as `cohorts`"
        raise ValueError(
            "compare(batches=...): the batches belong to particular clients, but this comparison samples its own "
            f"clients in each round. {fix}."
        )
    for round in range(cell.rounds):
        for client in cell.values["cohorts"][round] if has_cohorts else range(len(sizes)):
            if client >= 0:
                _check_batches(cell.values["batches"], round, int(client), int(sizes[client]), int(steps[client]))


def _check_cohorts(cohorts: np.ndarray, rounds: int, num_clients: int) -> None:
    if len(cohorts) < rounds:
        raise ValueError(
            f"compare(rounds={rounds}): `cohorts` lists the clients of only {len(cohorts)} rounds. Give "
            f"rounds={len(cohorts)}, or add rounds to `cohorts`."
        )
    if cohorts.max() >= num_clients:
        raise ValueError(
            f"compare(cohorts=...): it names client {cohorts.max()}, but there are only {num_clients} clients. Number "
            f"the clients from 0 to {num_clients - 1}, or give the num_clients of the run that the cohorts come from."
        )


def _check_batches(table: np.ndarray, round: int, client: int, size: int, steps: int) -> None:
    own = table[round, client] if round < len(table) and client < table.shape[1] else np.full((1, 1), -1)
    where, count = f"compare(batches=...): in round {round + 1}, client {client}", int(np.sum(own[:, 0] >= 0))
    if count != steps:
        fix = "Give the batch_size, epochs or local_steps, and drop_last of the run that the batches come from"
        if round >= len(table):
            fix = f"Give rounds={len(table)}, since `batches` ends after that round"
        raise ValueError(
            f"{where} has {count} batches, and takes {steps} steps on its {size} examples, but each step needs exactly "
            f"one batch. {fix}."
        )
    if own.max() >= max(size, 1):
        raise ValueError(
            f"{where} reads example {own.max()} of its {size} examples, which is out of range. Number each client's "
            "examples from 0."
        )
