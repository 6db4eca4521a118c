"""Opens the cells of a comparison in its folder, runs those of a job, and gathers the results of all jobs."""

import contextlib
import dataclasses
import itertools
import sys
import time
from collections.abc import Iterator, Mapping, Sequence
from pathlib import Path
from typing import Any, NamedTuple

from jfed import _machine, _origins, _stopwatch, messages, report
from jfed._distributed import _processes
from jfed._programs._fixed import Fixed
from jfed._storage import _files, _formats
from jfed.experiment import _released
from jfed.experiment.cell import Cell
from jfed.experiment.folder import _caption, _changes, _folder, _identity, _user_code
from jfed.experiment.folder._identity import Description
from jfed.experiment.plan import _ambiguities
from jfed.experiment.training import _checks, _grids, _sharing, _training
from jfed.experiment.training._beginning import in_folder
from jfed.experiment.training._training import Goal
from jfed.report import _doubts
from jfed.report._cells import Plan, final_summary, folders_of, key_of
from jfed.report._numbers import at_edge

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
    former: _released.Former | None  # if the folder has cells of an earlier release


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
            _ambiguities.warn(cells[place], shared)
            begun[place] = _begun(cells[place], folder_of[place], same_test)
    others += [stored for _, stored in begun.values()]
    has_released = any(stored is not None and stored.format <= _released.LAST_FORMAT for stored in others)
    # Before any cell is traced: a function may change what it holds when it is called, as optax's cosine schedule does.
    configs = {place: _identity.config(cell, goal.metric, goal.last) for place, (cell, _) in begun.items()}
    code = {place: _identity.code_of(cell) for place, (cell, _) in begun.items()}
    former = {
        place: _released.former(cell, goal.metric, goal.last) for place, (cell, _) in begun.items() if has_released
    }
    checked: dict[int, Task] = {}
    fixed = dict(zip(chosen, _sharing.shared_traces([cell for cell, _ in begun.values()]), strict=True))
    with report.progress(max(len(chosen), 1), "checking", unit="cells", writer=len(chosen) > _FEW) as advance:
        for place, seeds in chosen.items():
            task = _task(*begun[place], configs[place], code[place], fixed[place], seeds, goal)
            task = task if len(checked) < _MANY else _without_programs(task)
            checked[place] = task._replace(doubts=doubts[place] + task.doubts, former=former.get(place))
            advance()
    return checked


def _begun(cell: Cell, folder: Path | None, same_test: bool) -> tuple[Cell, Description | None]:
    """A cell as it continues the runs in its folder, and what that folder holds."""
    stored = None if folder is None else _folder.read_cell(folder)
    cell = _with_same_test(cell, same_test or cell.clients.same_test) if stored is None else _continued(cell, stored)
    return cell if stored is None else _released.as_begun(cell, stored), stored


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
        raise ValueError("compare(keep_models=True): runs of a grid keep no state; write tune= for grid=.")
    with messages.collected() as doubts, _origins.calls() as called, _stopwatch.doing("checking", cell.title):
        with fixed.declared():
            traced = _checks.traced(cell, goal.metric, goal.last)
    now = Description(
        config=config,
        fingerprint=_identity.fingerprint(cell, code, called, traced.program, traced.state, {0, *seeds}),
        begun_in=_formats.COMPARISON if stored is None else stored.begun_in,
        same_test=cell.clients.same_test,
        blueprint=cell.blueprint,
        key=(cell.label, cell.setting),
    )
    doubts += messages.doubts_of((cell.clients.train, cell.clients.test))
    return Task(cell, seeds, now, _caption.facts(cell, traced), traced, fixed, doubts, former=None)


def _without_programs(task: Task) -> Task:
    return task._replace(traced=dataclasses.replace(task.traced, parts=None))


def new_folder() -> Path:
    """The folder of a comparison that is given none."""
    name = f"runs/compare-{time.strftime('%Y%m%d-%H%M%S')}"
    for number in range(1, sys.maxsize):  # processes that start in the same second get one each
        folder = Path(name if number == 1 else f"{name}-{number}")
        try:
            folder.mkdir(parents=True)
            break
        except FileExistsError:
            continue
    return folder


def opened(out: Path | None, config: dict[str, Any], *, resume: bool, track: str | None) -> report.Run:
    """Opens the folder of a comparison, or a new one, in the first process, and tells the others."""

    def open_it() -> tuple[str, dict[str, Any]]:
        run = _opened(out or new_folder(), config, resume, track)
        return str(run.folder), run.config

    folder, stored = _processes.by_first("folders", open_it)
    return report.Run(_files.stored(folder), stored, _processes.index() == 0, track)


def _opened(out: Path, config: dict[str, Any], resume: bool, track: str | None) -> report.Run:
    """Each cell compares its own values, so a resumed comparison may have another config."""
    if not resume:
        return report.open_run(out, config, track=track)
    with _folder.locked(out):
        stored = _folder.read_cell(out)
        return report.open_run(out, config if stored is None else stored.config, resume=True, track=track)


def shared(whole: report.Run) -> report.Run:
    """A folder that the first process has opened, as one in which every process writes its own runs."""
    if not all(_processes.by_each("folders", lambda: _files.appears(whole.folder))):
        raise ValueError(
            f"{whole.folder}: not all processes see it; give --out on a shared file system or in a bucket."
        )
    return dataclasses.replace(whole, writer=True) if _processes.count() > 1 else whole


def registered(whole: report.Run, call: Call) -> tuple[list[Plan], dict[int, report.Run], set[str]]:
    """Refuses cells that have changed, and then opens all.

    Returns the plans of the call, the runs of its tasks, and the methods whose earlier runs it has taken over.
    """
    with _folder.locked(whole.folder):
        index = _folder.read_index(whole.folder)[0]
        folders = _folder.folders_of(whole.folder, call.cells, index)
        same = {place: _same_cell(call, place, index) for place in call.tasks if not folders[place].exists()}
        taken = {place: plan for place, plan in same.items() if plan is not None}
        folders = [taken[place].folder if place in taken else folder for place, folder in enumerate(folders)]
        checked = {place: _verified(task, folders[place], call.accepts_changes) for place, task in call.tasks.items()}
        call, runs = call._replace(tasks=checked), {}
        for place, task in checked.items():
            runs[place] = _folder.open_cell(whole, folders[place], task.description, single=call.seeds == 1)
            _doubts.keep(folders[place], [*call.doubts, *task.doubts])
        known = {key_of(plan): plan for plan in index}
        plans = [_plan(call, place, folder, known) for place, folder in enumerate(folders)]
        _write_index(whole, call, plans)
        _warn_of_other_tests(_folder.read_index(whole.folder)[0], call)
    return plans, runs, {plan.method for plan in taken.values()}


def run(whole: report.Run, call: Call, plans: list[Plan], runs: Mapping[int, report.Run]) -> None:
    """Trains the runs of a call that `registered` has opened; those that others hold are waited for at the end."""
    left = list(call.tasks)
    is_ahead = _machine.usable_cores() > 1 and _processes.joined() == 1  # other processes may take the next cell
    following = dict(itertools.pairwise(left)) if is_ahead else {}
    _prepare(call, runs, left[:1] if is_ahead else [])
    with _machine.old_garbage_kept() as collect_garbage:
        for wait in (False, True):
            for place in list(left):
                _prepare(call, runs, [following.pop(place)] if place in following else [])
                task, title = call.tasks[place], f"{place + 1}/{len(call.cells)} {call.cells[place].title}"
                with _working_on(task, runs[place], "training"):
                    plan = _trained(runs[place], task, plans[place], call, title, wait=wait)
                if plan is not None:
                    plans[place], call.tasks[place] = plan, _without_programs(task)
                    left.remove(place)
                    with _folder.locked(whole.folder):
                        _write_index(whole, call, plans)
                    collect_garbage()


def _prepare(call: Call, runs: Mapping[int, report.Run], places: Sequence[int]) -> None:
    """Starts to compile some cells, for which a core is free while Python works or an accelerator trains."""
    for place in places:
        task = call.tasks[place]
        with _working_on(task, runs[place], "compiling"):
            _training.prepare(runs[place], task.cell, task.traced, task.seeds, call.goal)


@contextlib.contextmanager
def _working_on(task: Task, run: report.Run, activity: str) -> Iterator[None]:
    with _doubts.kept(run.folder, writer=True), _stopwatch.doing(activity, task.cell.title), task.fixed.declared():
        yield


def gathered(whole: report.Run, call: Call) -> report.Comparison:
    """The results of all cells in the folder, with a summary if they have all finished."""
    with _processes.apart(), _folder.locked(whole.folder):
        if not call.is_job:
            _leave_out_unfinished(whole, call)
        result = report.read_comparison(whole.folder, partial=True)
        if result.finished:
            report.finish(whole, result.summary, show=False)
    return dataclasses.replace(result, run=dataclasses.replace(result.run, writer=_processes.index() == 0))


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


def _same_cell(call: Call, place: int, index: Sequence[Plan]) -> Plan | None:
    """The earlier cell that a new one equals, where a single value has become a list and so a part of the setting."""
    task, named = call.tasks[place], {(cell.label, cell.setting) for cell in call.cells}
    for plan in index:
        is_part = {*plan.setting.split(", ")} <= {"", *task.cell.setting.split(", ")}
        stored = _folder.read_cell(plan.folder) if plan.method == task.cell.label and is_part else None
        if stored is None or key_of(plan) in named:
            continue
        stored, unverified = _released.translated(stored, task.description, task.cell, task.former)
        is_alike = (stored.same_test, stored.config.get("rounds")) == (task.description.same_test, task.cell.rounds)
        if is_alike and not unverified and not _changes.differences(task.cell, stored, task.description):
            return plan
    return None


def _verified(task: Task, folder: Path, accept: bool) -> Task:
    """The task with what its folder is to hold, once it is known that it continues the runs there."""
    stored, now = _folder.read_cell(folder), task.description
    if stored is None or stored.config == {"migrated": True}:
        return task
    with messages.collected() as doubts:
        hint = _released.other_readings(stored, task.cell)
        stored, unverified = _released.translated(stored, now, task.cell, task.former)
        stored = stored._replace(config=_as_run(stored.config, task, folder))
        changes = _changes.check(task.cell, stored, now, accept=accept, hint=hint)
        _released.report_unverified(task.cell, stored, unverified)
    old, fingerprint = stored.fingerprint, now.fingerprint
    if not changes:  # what is in doubt stays so, until it is accepted
        fingerprint = fingerprint._replace(read=fingerprint.read | old.read, revisions=old.revisions)
    fingerprint = fingerprint._replace(clients=old.clients | fingerprint.clients)
    now = now._replace(fingerprint=fingerprint, accepted=(*stored.accepted, *changes))
    facts = task.facts | ({"accepted": ", ".join(now.accepted)} if now.accepted else {})
    if changes:
        text = f"{task.cell.label} was resumed after a change that was accepted: {', '.join(changes)}."
        doubts.append(messages.Doubt(messages.RunChanged.__name__, text))
    return task._replace(description=now, facts=facts, doubts=task.doubts + doubts)


def _as_run(config: dict[str, Any], task: Task, folder: Path) -> dict[str, Any]:
    """A stored config without what has had no effect on the runs so far."""
    if config.get("rounds", 0) > task.cell.rounds:  # a call may have asked for more rounds than it has trained
        config = config | {"rounds": min(config["rounds"], max(task.cell.rounds, _folder.rounds_run(folder)))}
    has_summary = any(any(folder.glob(pattern)) for pattern in ("summary.json", "*/summary.json"))
    return config if has_summary else config | {"summarise": task.description.config.get("summarise")}


def _plan(call: Call, place: int, folder: Path, known: Mapping[tuple[str, str], Plan]) -> Plan:
    cell, task = call.cells[place], call.tasks.get(place)
    plan = known.get((cell.label, cell.setting), Plan(cell.label, cell.setting, folder, call.seeds))
    plan = plan._replace(folder=folder, seeds=call.seeds, rounds=None if cell.stop else cell.rounds, target=cell.target)
    if task is None:
        return plan
    plan = plan._replace(every=task.cell.every, facts=task.facts)
    return plan if cell.tune or cell.grid else plan._replace(tuned={}, at_grid_edge=[])


def _write_index(whole: report.Run, call: Call, plans: Sequence[Plan]) -> None:
    """Merges the plans of a call into the index; a job leaves what other jobs have found, and their seeds."""
    index, about = _folder.read_index(whole.folder)
    known, own = {key_of(plan): plan for plan in index}, []
    for place, plan in enumerate(plans):
        stored = known.get(key_of(plan))
        if stored is not None and call.is_job:
            if place not in call.tasks:
                plan = stored._replace(rounds=plan.rounds)
            plan = plan._replace(seeds=max(plan.seeds, stored.seeds, call.seeds))
        if stored is not None and plan.at_grid_edge is None and stored.at_grid_edge is not None:
            plan = plan._replace(tuned=stored.tuned, at_grid_edge=stored.at_grid_edge)
        own.append(plan)
    index = [plan for plan in index if all(plan.folder != one.folder or key_of(plan) == key_of(one) for one in own)]
    about |= {
        "format": _formats.COMPARISON,
        "metric": call.goal.metric,
        "last": call.goal.last,
        "result": call.goal.result,
    }
    _save_index(whole, _folder.merged(index, own), about | {"orders": {**about.get("orders", {}), **call.orders}})


def _save_index(whole: report.Run, plans: Sequence[Plan], about: dict[str, Any]) -> None:
    caption = _caption.caption(plans, about["last"], kind=about.get("result", "last"))
    _folder.write_index(whole, plans, about | {"caption": caption})


def _trained(run: report.Run, task: Task, plan: Plan, call: Call, title: str, *, wait: bool) -> Plan | None:
    """Tunes a cell and trains its seeds. Returns its plan, or None if another process holds a part of the work."""
    cell = task.cell
    of_cell = call.goal._replace(client_state=in_folder(call.goal.client_state, run.folder))
    best: dict[str, Any] | None = {}
    if cell.tune:
        with _folder.locked_cell(run.folder, wait=wait) as is_mine:
            if not is_mine:
                return None
            best, rounds = _grids.tuned(run, cell, of_cell, title)
        plan = plan._replace(facts=plan.facts | _caption.tuned_with(cell, rounds))
        cell = cell.with_values(best)
    if not cell.grid:
        if not _training.train(run, cell, task.traced, task.seeds, call.goal, title, wait=wait):
            return None
    else:
        if not _grids.run_seeds(run, cell, task.seeds, of_cell, title, wait=wait):
            return None
        with _folder.locked_cell(run.folder):
            index = {key_of(one): one for one in _folder.read_index(run.folder.parent)[0]}
            seeds = index.get(key_of(plan), plan).seeds if call.is_job else plan.seeds  # other jobs may have more
            picked = _grids.picked(run, cell, seeds, of_cell)
        if picked is None:  # the job of the last seed picks
            return plan
        best = {**(best or {}), **picked}
    return plan._replace(tuned=best or {}, at_grid_edge=at_edge({**cell.tune, **cell.grid}, best or {}))


def _leave_out_unfinished(whole: report.Run, call: Call) -> None:
    """Lists the cells of other calls with the seeds that they have finished; their folders keep all."""
    index, about = _folder.read_index(whole.folder)
    own, kept = {(cell.label, cell.setting) for cell in call.cells}, []
    for plan in index:
        done = [*(final_summary(folder, plan.rounds) is not None for folder in folders_of(plan)), False].index(False)
        if key_of(plan) in own or done == plan.seeds:
            kept.append(plan)
            continue
        if plan.folder.exists():
            messages.note(
                f"{plan.method} has finished {done} of {plan.seeds} seeds. Name it among the methods to continue it."
            )
        if done and plan.at_grid_edge is not None:
            kept.append(plan._replace(seeds=done))
    if kept != index:
        _save_index(whole, kept, about)


def _warn_of_other_tests(index: Sequence[Plan], call: Call) -> None:
    """Warns if the table will set a method beside one of another call that is tested on other examples."""
    named = {(cell.label, cell.setting) for cell in call.cells}
    for plan in index:
        stored = _folder.read_cell(plan.folder)
        rivals = [task.description for task in call.tasks.values() if task.cell.setting == plan.setting]
        if stored is None or "test" not in stored.config or not rivals:
            continue
        if key_of(plan) not in named and all(stored.config["test"] != one.config.get("test") for one in rivals):
            cure = "give both the same data, or give each its own `out`"
        elif isinstance(stored.config["test"], float) and not stored.same_test and any(one.same_test for one in rivals):
            cure = f"with tuning or FLTrust all seeds hold out the same ones; to train it on these, {_changes.ANEW}"
        else:
            continue
        with _doubts.kept(plan.folder, writer=True):
            messages.warn(
                messages.DoubtfulComparison,
                f"compare: {plan.method}, from an earlier call, is tested on other examples",
                cure,
            )
