"""Opens the folder of a comparison, and enters its cells in the index unless they have changed."""

import dataclasses
import json
import sys
import time
from collections.abc import Mapping, Sequence, Set
from pathlib import Path
from typing import Any

import numpy as np

from jfed import messages, report
from jfed._distributed import _processes
from jfed._storage import _files, _formats
from jfed.experiment import _by_name
from jfed.experiment.folder import _caption, _changes, _folder, _outdated, _set_aside
from jfed.experiment.training._resuming import Goal
from jfed.experiment.training._tasks import Call, Task
from jfed.report import _captions, _caveats, _doubts
from jfed.report._cells import Plan, final_summary, folders_of, key_of
from jfed.report._label_words import read_words

_NUMBER_OR_NAME = str | int | float | np.number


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
            f"{whole.folder}: not all processes can see this folder. Choose an output folder (`out` or --out) on a "
            "shared file system or in a bucket."
        )
    return dataclasses.replace(whole, writer=True) if _processes.count() > 1 else whole


def registered(whole: report.Run, call: Call) -> tuple[list[Plan], dict[int, report.Run], set[str]]:
    """Refuses cells that have changed, and then opens all.

    Returns the plans of the call, the runs of its tasks, and the methods whose earlier runs it has taken over.
    """
    with _folder.locked(whole.folder):
        index = _folder.read_index(whole.folder)[0]
        folders = _folder.folders_of(whole.folder, call.cells, index)
        new = [place for place in call.tasks if not folders[place].exists() and not call.lists_only_own]
        same = {place: _same_cell(call, place, index) for place in new}
        takers = {plan.folder: place for place, plan in reversed(same.items()) if plan is not None}  # one for each
        taken = {place: plan for place, plan in same.items() if plan is not None and takers[plan.folder] == place}
        folders = [taken[place].folder if place in taken else folder for place, folder in enumerate(folders)]
        checked = {place: _verified(task, folders[place], call.accepts_changes) for place, task in call.tasks.items()}
        call, runs = call._replace(tasks=checked), {}
        _check_tests(index, call)
        for place, task in checked.items():
            runs[place] = _folder.open_cell(whole, folders[place], task.description, single=call.seeds == 1)
            _doubts.keep(folders[place], [*call.doubts, *task.doubts])
            _caveats.keep(folders[place], task.events)
        known = {key_of(plan): plan for plan in index}
        plans = [_plan(call, place, folder, known) for place, folder in enumerate(folders)]
        write_index(whole, call, plans)
        _mark_outdated(whole, call)
    return plans, runs, {plan.method for plan in taken.values()}


def set_aside(out: Path, tasks: Mapping[int, Task], goal: Goal) -> list[int]:
    """Moves the runs of the cells that have changed out of a comparison; returns the places of these cells."""

    def changed() -> dict[int, Path]:
        folders = _folder.folders_of(out, [task.cell for task in tasks.values()], _folder.read_index(out)[0])
        return {place: x for place, x in zip(tasks, folders, strict=True) if _has_changed(tasks[place], x, goal)}

    if not (out / "cells.json").exists():
        return []
    places = changed()  # another job may move them before this one has the lock
    with _folder.locked(out):
        still = changed()
        _set_aside.move(out, {(tasks[i].cell.label, tasks[i].cell.setting): x for i, x in still.items()})
    return sorted({*places, *still})


def _has_changed(task: Task, folder: Path, goal: Goal) -> bool:
    stored = _folder.read_cell(folder)
    if stored is None:
        return False
    stored = stored._replace(config=_as_run(stored.config, task, folder))
    is_tuned_otherwise = bool(task.cell.tune and _changes.other_order(folder, goal.order))
    return is_tuned_otherwise or _changes.has_changed(task.cell, stored, task.description)


def _same_cell(call: Call, place: int, index: Sequence[Plan]) -> Plan | None:
    """The earlier cell that a new one equals, where a single value has become a list and so a part of the setting."""
    task, named = call.tasks[place], {(cell.label, cell.setting) for cell in call.cells}
    for plan in index:
        is_part = {*plan.setting.split(", ")} <= {"", *task.cell.setting.split(", ")}
        stored = _folder.read_cell(plan.folder) if plan.method == task.cell.label and is_part else None
        if stored is None or key_of(plan) in named:
            continue
        is_alike = (stored.same_test, stored.config.get("rounds")) == (task.description.same_test, task.cell.rounds)
        if is_alike and not _changes.differences(task.cell, stored, task.description):
            return plan
    return None


def _verified(task: Task, folder: Path, accept: bool) -> Task:
    """The task with what its folder is to hold, once it is known that it continues the runs there."""
    stored, now = _folder.read_cell(folder), task.description
    if stored is None:
        return task
    doubts = []
    stored = stored._replace(config=_as_run(stored.config, task, folder))
    changes = _changes.check(task.cell, stored, now, accept=accept)
    old, fingerprint = stored.fingerprint, now.fingerprint
    if not changes:
        fingerprint = fingerprint._replace(read=fingerprint.read | old.read, revisions=old.revisions)
    fingerprint = fingerprint._replace(clients=old.clients | fingerprint.clients)
    now = now._replace(fingerprint=fingerprint, accepted=(*stored.accepted, *changes))
    facts = task.facts | ({"accepted": ", ".join(now.accepted)} if now.accepted else {})
    if changes:
        text = (
            f"{task.cell.label} was resumed after a change that was accepted with accept_changes "
            f"({', '.join(changes)}), so some or all of its results precede that change."
        )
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
    stops = cell.stop or cell.patience is not None
    plan = plan._replace(folder=folder, seeds=call.seeds, rounds=None if stops else cell.rounds, target=cell.target)
    if task is None:
        return plan
    plain = {name: x for name, x in call.settings.get(cell.setting, {}).items() if isinstance(x, _NUMBER_OR_NAME)}
    of_setting = {"setting": json.dumps({name: _by_name.meant(name, x) for name, x in plain.items()})} if plain else {}
    plan = plan._replace(every=task.cell.every, facts=task.facts | of_setting)
    return plan if cell.tune or cell.grid else plan._replace(tuned={}, at_grid_edge=[])


def write_index(whole: report.Run, call: Call, plans: Sequence[Plan]) -> None:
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
    index = [] if call.lists_only_own else index
    about |= {
        "format": _formats.COMPARISON,
        "metric": call.goal.metric,
        "last": call.goal.last,
        "result": call.goal.result,
        "words": read_words(about).merged(call.words)._asdict(),
    }
    _save_index(whole, _folder.merged(index, own), about | {"orders": {**about.get("orders", {}), **call.orders}})


def _save_index(whole: report.Run, plans: Sequence[Plan], about: dict[str, Any]) -> None:
    kind, words = about.get("result", "last"), read_words(about)
    sentences = _caption.sentences(plans, about["last"], kind=kind, words=words, metric=about["metric"])
    _folder.write_index(whole, plans, about | {"caption": _captions.whole(sentences), "sentences": sentences})


def leave_out_unfinished(whole: report.Run, call: Call) -> None:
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
                f"{plan.method} has finished {done} of {plan.seeds} seeds, and this call does not train it. Add it to "
                "the methods to continue it."
            )
        if done and plan.at_grid_edge is not None:
            kept.append(plan._replace(seeds=done))
    if kept != index:
        _save_index(whole, kept, about)


def _mark_outdated(whole: report.Run, call: Call) -> None:
    """Marks the cells of other calls whose model, data or shared functions equal those of no cell of this call."""
    index, about = _folder.read_index(whole.folder)
    named = {(cell.label, cell.setting) for cell in call.cells}

    def marked(plan: Plan) -> Plan:
        rivals = [task for task in call.tasks.values() if task.cell.setting == plan.setting]
        stored = _folder.read_cell(plan.folder) if call.tasks and key_of(plan) not in named else None
        common = {*call.shared, *_outdated.OF_MODEL, "train"} - (set() if rivals else _varied(plan, call))
        if stored is None or not (rivals or common >= _outdated.OF_MODEL):
            return plan
        row, others = _outdated.Row(stored, plan.facts), rivals or call.tasks.values()
        texts = [_outdated.changes(row, _outdated.Row(one.description, one.facts), one.cell, common) for one in others]
        text = min(texts, key=len)
        facts = {name: x for name, x in plan.facts.items() if name != _caveats.OUTDATED}
        return plan._replace(facts=facts | ({_caveats.OUTDATED: text} if text else {}))

    plans = list(map(marked, index))
    if plans != index:
        _save_index(whole, plans, about)


def _varied(plan: Plan, call: Call) -> Set[str]:
    """The options that the setting of a stored cell, or one of the call, may have for itself."""
    if plan.setting and "setting" not in plan.facts:  # its values are objects, which the folder does not name
        return _outdated.COMPARED
    return set(json.loads(plan.facts.get("setting", "{}"))).union(*call.settings.values())


def _check_tests(index: Sequence[Plan], call: Call) -> None:
    """Refuses a table that sets a method beside one of another call with other test examples, unless it says so."""
    named = {(cell.label, cell.setting) for cell in call.cells}
    for plan in () if call.lists_only_own else index:
        stored = _folder.read_cell(plan.folder)
        rivals = [task.description for task in call.tasks.values() if task.cell.setting == plan.setting]
        if stored is None or "test" not in stored.config or not rivals:
            continue
        has_other = key_of(plan) not in named and all(stored.config["test"] != x.config.get("test") for x in rivals)
        has_own_splits = isinstance(stored.config["test"], float) and not stored.same_test
        if not (has_other or (has_own_splits and any(one.same_test for one in rivals))):
            continue
        what = (
            f"compare: {plan.method}, from an earlier call, is tested on other examples than the methods of this call"
        )
        doubt = messages.Doubt(messages.DoubtfulComparison.__name__, f"{what}, so their results are not comparable.")
        if not call.accepts_changes and not any(one.text.startswith(what) for one in _doubts.warnings_of(plan.folder)):
            cause = "" if has_other else ", since it has a test split for each seed, and they share one"
            raise ValueError(
                f"{what}{cause}. Give this call another `out` folder, or give --accept-changes or accept_changes=True "
                "for a table that says so."
            )
        _doubts.keep(plan.folder, [doubt])
