"""Checks the cells that a call of `compare` works on, before anything is written."""

import dataclasses
from collections.abc import Mapping, Sequence, Set
from pathlib import Path
from typing import Any, NamedTuple

from jfed import messages, report
from jfed._base import _origins, _sizes
from jfed._distributed import _processes
from jfed._host import _machine, _stopwatch
from jfed._programs._fixed import Fixed
from jfed._training import _effects
from jfed.experiment._protections import secret
from jfed.experiment._protections.facts import SEEDED
from jfed.experiment.cell import Cell
from jfed.experiment.folder import _facts, _folder, _identity, _model, _user_code
from jfed.experiment.folder._identity import Description
from jfed.experiment.plan import _ambiguities, _start
from jfed.experiment.training import _checks, _sharing
from jfed.experiment.training._resuming import Goal
from jfed.report._label_words import Words

_FEW = 12  # cells, whose checks are over before a progress bar would help
_MANY = 32  # cells, whose traces wait in memory until they train


class Task(NamedTuple):
    """A cell that this call works on, after it was checked."""

    cell: Cell
    seeds: list[int]  # that this call trains
    description: Description  # what its folder is to hold
    facts: dict[str, str]
    traced: _checks.Traced
    fixed: Fixed
    doubts: list[messages.Doubt]  # that its checks have raised
    spread: _sizes.Spread | None = None  # of seed 0, for which an accelerator compiles all seeds
    events: Sequence[_effects.Event] = ()  # of its checks, from which caveats follow


class Call(NamedTuple):
    """What one call of `compare` adds to a folder."""

    cells: Sequence[Cell]  # all that it names
    tasks: dict[int, Task]  # by the place of their cell
    seeds: int
    goal: Goal
    orders: Mapping[str, str]  # "min" or "max" for the metrics that declare it
    is_job: bool  # whether other calls may have to train some of its runs
    doubts: Sequence[messages.Doubt] = ()  # about its data and values
    accepts_changes: bool = False
    words: Words = Words()  # that tables and figures show for its labels
    settings: Mapping[str, Mapping[str, Any]] = {}  # the values of each, by label
    reuses: Sequence[Path] = ()  # the other comparisons whose equal runs it takes
    lists_only_own: bool = False  # whether the cells of other calls leave the index
    shared: Set[str] = frozenset()  # the names of the values that all methods of a setting get


def tasks(
    out: Path | None,
    cells: Sequence[Cell],
    chosen: Mapping[int, list[int]],
    goal: Goal,
    shared: Mapping[str, Any],
) -> dict[int, Task]:
    """Checks the chosen cells, each as it continues the runs that `out` has of it; nothing is written."""
    index = [] if out is None else _folder.read_index(out)[0]
    folders = [] if out is None else _folder.folders_of(out, cells, index)
    others = [_folder.read_cell(plan.folder) for plan in index]
    same_test = any(stored.same_test for stored in others if stored is not None)
    folder_of = {place: folders[place] if folders else None for place in chosen}
    begun, doubts = {}, {}
    for place in chosen:
        with messages.collected() as doubts[place]:
            _ambiguities.check(cells[place], shared)
            begun[place] = _begun(cells[place], folder_of[place], same_test)
    # Before any cell is traced: a function may change what it holds when it is called, as optax's cosine schedule does.
    configs = {place: _identity.config(cell, goal.metric, goal.last) for place, (cell, _) in begun.items()}
    code = {place: _identity.code_of(cell) for place, (cell, _) in begun.items()}
    checked: dict[int, Task] = {}
    fixed = dict(zip(chosen, _sharing.shared_traces([cell for cell, _ in begun.values()]), strict=True))
    with report.progress(max(len(chosen), 1), "checking", unit="cells", writer=len(chosen) > _FEW) as advance:
        for place, seeds in chosen.items():
            task = _task(*begun[place], configs[place], code[place], fixed[place], seeds, goal)
            task = task if len(checked) < _MANY else without_programs(task)
            checked[place] = task._replace(doubts=doubts[place] + task.doubts)
            advance()
    return checked


def description_of(cell: Cell, like: Task, goal: Goal) -> Description:
    """Traces a variant of the cell of a task, and returns what its folder would hold."""
    config, code = _identity.config(cell, goal.metric, goal.last), _identity.code_of(cell)
    return _task(cell, None, config, code, like.fixed, like.seeds, goal).description


def without_programs(task: Task) -> Task:
    return task._replace(traced=dataclasses.replace(task.traced, parts=None))


def _begun(cell: Cell, folder: Path | None, same_test: bool) -> tuple[Cell, Description | None]:
    """A cell as it continues the runs in its folder, and what that folder holds."""
    stored = None if folder is None else _folder.read_cell(folder)
    if folder is None or stored is None:
        return _with_same_test(cell, same_test or cell.clients.same_test), None
    return _continued(cell, stored), stored


def _continued(cell: Cell, stored: Description) -> Cell:
    """A cell with the test examples of its runs so far, and their evaluations if it has more rounds than it had."""
    cell = _with_same_test(cell, stored.same_test)
    if "every" in cell.given or cell.grid:
        return cell
    return dataclasses.replace(cell, every=stored.config.get("every", cell.every))


def _with_same_test(cell: Cell, same_test: bool) -> Cell:
    if cell.clients.same_test == same_test:
        return cell
    return cell.with_workload(cell.workload.with_clients(same_test=same_test))


def _task(
    cell: Cell,
    stored: Description | None,
    config: dict,
    code: _user_code.Reached,
    fixed: Fixed,
    seeds: list[int],
    goal: Goal,
) -> Task:
    if cell.grid and goal.keep_models:
        raise ValueError(
            "compare(keep_models=True): the runs of a grid keep no state, so their models cannot be saved. Use `tune` "
            "instead of `grid`, or leave out keep_models."
        )
    events: list[_effects.Event] = []
    with messages.collected() as doubts, _origins.calls() as called, _stopwatch.doing("checking", cell.title):
        with fixed.declared(), _machine.garbage_kept(), _processes.seen(cell.workload.spans_processes(cell.method)):
            spread = _sizes.of_run(cell.clients.of_seed(0)[0]) if _machine.on_accelerator() else None
            with _sizes.using(spread), _effects.heard_by(events.append):
                traced = _checks.traced(cell, goal.metric, goal.last)
        with _effects.heard_by(events.append):
            _start.check(cell, config, seeds)
    if traced.protections[SEEDED]:  # which only its trace shows
        was_secret = stored is not None and stored.config.get("secret") is True
        cell = secret.for_kept_model(cell, goal.keep_models, was_secret=was_secret)
    if traced.protections[SEEDED] and "secret" in cell.probes:
        config = config | {"secret": True}
        traced = dataclasses.replace(traced, protections={**traced.protections, SEEDED: ""})
    now = Description(
        config=config,
        fingerprint=_identity.fingerprint(
            cell, code, called, traced.program, traced.state, {0, *seeds}, traced.untraced
        )._replace(saved=traced.saved, model=traced.model, model_source=_model.source(cell)),
        same_test=cell.clients.same_test,
        blueprint=cell.blueprint,
        key=(cell.label, cell.setting),
        former_classes=False,
    )
    traced = dataclasses.replace(traced, untraced=())  # which would keep its programs alive
    doubts += messages.doubts_of((cell.clients.train, cell.clients.test))
    events = [event for event in events if event.kind != "acted" or not traced.program.endswith(_identity.IN_PYTHON)]
    facts = _facts.facts(cell, traced)
    return Task(cell, seeds, now, facts, traced, fixed, doubts, spread=spread, events=events)
