"""Notices whether a cell computes something else than the runs in its folder did.

The evidence is the traced program of a run: the initial model, a round and an evaluation, with all constants, wherever
these come from. Other versions of JAX or the kit trace the same method to another program, so there the values decide,
and a program that differs is a warning.
"""

import functools
import zlib
from collections.abc import Iterable, Mapping
from importlib import metadata
from pathlib import Path
from typing import Any, NamedTuple

import jax

from jfed import _machine, messages
from jfed._distributed import _processes
from jfed._storage import _formats
from jfed.experiment.cell import FUNCTIONS, STRUCTURE, Cell
from jfed.experiment.folder import _described
from jfed.experiment.folder._described import described
from jfed.experiment.options import names
from jfed.experiment.plan import _by_name
from jfed.experiment.plan._models import Blueprint
from jfed.models.pytorch import origin_of
from jfed.report._folder import _flat, _plain

_NOT_TRACED = STRUCTURE - {"method", "model"}
_OF_STORED_RESULTS = ("rounds was", "tune was", "tune.", "tuned_by was", "grid was", "grid.", "scenario.")

CALLS_HOST = "+callback"
"""Ends the checksum of a program that calls Python functions, whose changes it cannot show."""


class Fingerprint(NamedTuple):
    """What a cell computes, beyond its values; its folder holds this."""

    program: str  # "" if it is not known
    traced_with: str  # the versions and the machine on which `program` depends
    clients: dict[str, str]  # a checksum of the examples of each seed, if a function of the user's makes them
    read: dict[str, Any]  # what `summarise` and callbacks, which are not traced, read from their modules
    state: str = ""  # a checksum of the shapes and dtypes in its checkpoints


class Held(NamedTuple):
    """What the folder of a cell says about the runs in it."""

    config: dict[str, Any]
    fingerprint: Fingerprint
    format: int = _formats.COMPARISON  # of this description
    begun_in: int = _formats.COMPARISON  # the format in which its runs were begun
    same_test: bool = False  # as in `Clients`
    blueprint: Blueprint | None = None
    key: tuple[str, str] | None = None
    accepted: tuple[str, ...] = ()  # changes with which the user has continued the runs


def config(cell: Cell, metric: str, last: float) -> dict[str, Any]:
    """The values that have an effect on the runs of a cell, as JSON."""
    read = cell.reads - {"target", "pick", *cell.tune, *cell.grid} - (set() if cell.grid else {"grid"})
    read |= {"target"} if cell.stop else set()
    values = cell.first().by_name() | {"model": cell.blueprint.name or cell.model}
    chosen = {name: x for name, x in values.items() if name in cell.given or _described.is_plain(x)}
    found = {name: described(value) for name, value in chosen.items() if name in read}
    if cell.following is not None:
        found["protocol"] = cell.following.protocol.name
    found |= {f"metric {name}": described(one.function) for name, one in cell.scored.metrics.items()}
    if cell.problem is not None:
        found["problem"] = f"{cell.problem.name}, f* = {cell.problem.minimum:.8f}"
        found["dimension"] = len(cell.problem.optimum)
    if cell.clients.gap is not None:
        found["split"] = "time"
    if (scenario := cell.clients.scenario) is not None:
        found["scenario"] = {"validates": scenario.validates, "stage_ends": scenario.stages and scenario.stages.ends}
    return _plain(found | ({"tuned_by": [metric, last]} if cell.tune else {}), "config", nonfinite=str)


def fingerprint(cell: Cell, program: str, seeds: Iterable[int]) -> Fingerprint:
    """The fingerprint of a cell whose runs have this checksum of their program."""
    partition = cell.clients.partition
    by_function = callable(cell.clients.train) or callable(partition) or ".py:" in str(partition)
    of_scenario = cell.clients.scenario.given if cell.clients.scenario else {}
    by_function = by_function or not _described.is_plain(of_scenario) or ".py:" in str(of_scenario)
    clients = {str(seed): _described.checksum(described(cell.clients.of_seed(seed))) for seed in seeds if by_function}
    values = cell.first().by_name()
    untraced = values.values() if program.endswith(CALLS_HOST) else [cell.summarise]
    read = {name: x for function in untraced for name, x in _described.read_by(function).items()}
    traced_with = f"{_versions()}, {_machine.usable_cores()} cores"  # which the default client map depends on
    if converted := origin_of(cell.model):
        read["the checksum of the initial weights"] = converted.checksum
        traced_with += f", torch {metadata.version('torch')}"
    return Fingerprint(program, traced_with, clients, _plain(read, "read", nonfinite=str))


def check(cell: Cell, folder: Path, held: Held, now: Held, *, accept: bool) -> list[str]:
    """Raises a `ValueError` unless a cell may continue the runs in its folder.

    Args:
      cell: as it is now.
      folder: its folder.
      held: what the folder holds.
      now: what the cell would write.
      accept: whether the user accepts changes.

    Returns:
      The changes that are accepted.
    """
    changes = differences(cell, held, now)
    old, new, fix = held.fingerprint, now.fingerprint, f"remove {folder} to train it anew"
    keeps_shapes = old.state == new.state if old.state else all(one.startswith(names("sgd")) for one in changes)
    can_continue = keeps_shapes and not any(change.startswith(_OF_STORED_RESULTS) for change in changes)
    if changes and not (accept and can_continue):
        accepting = " To continue its runs all the same, give --accept-changes or accept_changes=True."
        raise ValueError(
            f"compare: {cell.label} has changed ({', '.join(changes)}). Either {fix}, or repeat the call with all its "
            f"values and a new label, as in LABEL=METHOD.{accepting * can_continue}"
        )
    if changes or not old.program:
        return changes
    if old.program != new.program:
        doubt = f"the runs of {cell.label} were made with {old.traced_with}, and this is {new.traced_with}"
        fix = f"Its values are the same, but if a function or a variable that it reads has changed, {fix}"
    elif read := _differences(old.read, new.read):
        doubt = f"what the functions of {cell.label} read has changed ({', '.join(read)})"
    else:
        return []
    if accept:
        return [doubt]
    messages.warn(messages.RunChanged, f"compare: {doubt}", fix)
    return []


def differences(cell: Cell, held: Held, now: Held) -> list[str]:
    """Says in what a cell is known to differ from the runs in a folder.

    Args:
      cell: as it is now.
      held: what the folder holds.
      now: what the cell would write.

    Returns:
      A phrase for each difference.
    """
    old, new = held.fingerprint, now.fingerprint
    is_same_program = old.program == new.program and not new.program.endswith(CALLS_HOST)
    found = _differences(*_without_harmless(cell, dict(held.config), dict(now.config), is_same_program))
    found += [f"the clients of seed {seed}" for seed in old.clients if seed in new.clients and _differ(seed, old, new)]
    if not found and old.program not in ("", new.program) and old.traced_with == new.traced_with:
        return ["its rounds or its evaluation compute something else, by a function or a variable that they read"]
    return found


def _differ(seed: str, old: Fingerprint, new: Fingerprint) -> bool:
    return old.clients[seed] != new.clients[seed]


def _without_harmless(cell: Cell, was: dict, now: dict, is_same_program: bool) -> tuple[dict, dict]:
    """Leaves out the differences of two configs that change no result."""
    values = cell.first().by_name() | {"model": cell.blueprint.name or cell.model}
    for name, value in values.items():
        is_traced_object = name not in _NOT_TRACED and not _described.is_plain(value)
        names_file = isinstance(value, str) and ".py:" in value
        if is_same_program and (is_traced_object or (names_file and name not in _NOT_TRACED)):
            was[name] = now.get(name)  # only the text or the name of a function has changed
        elif names_file and value.rpartition(".py:")[1:] == str(was.get(name)).rpartition(".py:")[1:]:
            was[name] = now.get(name)  # its file has moved
    uses_rounds = any("rounds" in _by_name.takes(values.get(name)) for name in FUNCTIONS)
    if was.get("rounds", cell.rounds) < cell.rounds and (is_same_program or not uses_rounds):
        was["rounds"] = cell.rounds
        was["every"] = cell.every if cell.grid else was.get("every")  # a grid keeps no state, and starts anew
    return was, now


def _differences(was: Mapping[str, Any], now: Mapping[str, Any]) -> list[str]:
    was, now = _flat(dict(was)), _flat(dict(now))
    return [f"{n} was {was.get(n)!r}, is {now.get(n)!r}" for n in {**was, **now} if was.get(n) != now.get(n)]


@functools.cache
def _versions() -> str:
    """What a traced program depends on, besides the method."""
    source = 0
    for path in sorted(Path(__file__).parents[2].rglob("*.py")):
        source = zlib.crc32(path.read_bytes(), source)
    versions = ", ".join(f"{name} {metadata.version(name)}" for name in ("jax", "optax", "flax"))
    return f"jfed {source:08x}, {versions}, {_processes.device_count()} {jax.default_backend()}"
