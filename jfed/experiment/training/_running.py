"""Trains the cells of a job, and gathers the results of all jobs."""

import contextlib
import dataclasses
import functools
import itertools
from collections.abc import Callable, Generator, Iterator, Mapping, Sequence
from typing import Any

from jax.sharding import Mesh

from jfed import mesh, messages, report
from jfed._base import _sizes
from jfed._distributed import _processes
from jfed._host import _machine, _stopwatch
from jfed._training import _whole_batches
from jfed.experiment.folder import _facts, _folder, _logs
from jfed.experiment.training import _grids, _keeping, _reuse, _seeds, _training
from jfed.experiment.training._beginning import in_folder
from jfed.experiment.training._registering import leave_out_unfinished, write_index
from jfed.experiment.training._tasks import Call, Task, without_programs
from jfed.report import _caveats, _doubts
from jfed.report._cells import Plan, final_summary, key_of, seed_folder
from jfed.report._numbers import at_edge


def run(whole: report.Run, call: Call, plans: list[Plan], runs: Mapping[int, report.Run]) -> None:
    """Trains the runs of a call that `registered` has opened: first those that need all processes, then the others."""
    _say_what_is_not_kept(call, runs)
    spanning = [place for place, task in call.tasks.items() if task.cell.workload.spans_processes(task.cell.method)]
    try:
        if spanning:
            is_first = _processes.index() == 0
            _run(whole, call, plans, {i: dataclasses.replace(runs[i], writer=is_first) for i in spanning})
        with _processes.apart():
            _run(whole, call, plans, {place: runs[place] for place in call.tasks if place not in spanning})
    finally:
        _logs.forget_empty()


def _say_what_is_not_kept(call: Call, runs: Mapping[int, report.Run]) -> None:
    labels: dict[str, dict[str, None]] = {}
    for place, task in call.tasks.items() if call.goal.keep_models is None else ():
        folders = (seed_folder(runs[place].folder, seed) for seed in task.seeds)
        if (text := _keeping.left_out(task.cell, task.traced)) and not all(final_summary(x, None) for x in folders):
            labels.setdefault(text, {})[task.cell.label] = None
    for text, own in labels.items():
        messages.note(f"{text} ({', '.join(own)}).")


def _run(whole: report.Run, call: Call, plans: list[Plan], runs: Mapping[int, report.Run]) -> None:
    """Trains some cells; those that others hold are waited for at the end."""
    left, finished = list(runs), _reuse.Finished([whole.folder, *call.reuses], call.goal)
    for place in left:  # before anything is compiled for them
        finished.give_to(runs[place], call.tasks[place])
    is_ahead = _machine.usable_cores() > 1 and _processes.joined() == 1  # other processes may take the next cell
    following = dict(itertools.pairwise(left)) if is_ahead else {}
    _prepare(call, runs, left[:1] if is_ahead else [])
    with _machine.old_garbage_kept() as collect_garbage:
        _on_free_devices(call, runs)
        for wait in (False, True):
            for place in list(left):
                _prepare(call, runs, [following.pop(place)] if place in following else [])
                task, title = call.tasks[place], f"{place + 1}/{len(call.cells)} {call.cells[place].title}"
                with _working_on(task, runs[place], "training"):
                    finished.give_to(runs[place], task)
                    plan = _trained(runs[place], task, plans[place], call, title, wait=wait)
                if plan is not None:
                    plans[place], call.tasks[place] = plan, without_programs(task)
                    left.remove(place)
                    with _folder.locked(whole.folder):
                        write_index(whole, call, plans)
                    collect_garbage()


def _on_free_devices(call: Call, runs: Mapping[int, report.Run]) -> None:
    """Trains the small runs of all cells, each on the next accelerator that is free."""
    tasks = {place: call.tasks[place] for place in runs}
    tasks = {place: task for place, task in tasks.items() if not (task.cell.tune or task.cell.grid)}
    if len(tasks) < 2 or not _machine.on_accelerator() or _processes.device_count() == 1:
        return
    for spread in dict.fromkeys(task.spread for task in tasks.values()):  # a thread has one at a time
        waiting: list[Callable[[Mesh], Generator]] = []
        devices: list[Mesh] = []
        for place in (place for place, task in tasks.items() if task.spread == spread):
            task, title = tasks[place], f"{place + 1}/{len(call.cells)} {call.cells[place].title}"
            groups = _seeds.by_program(runs[place].folder, task.seeds, call.seeds)
            small = sorted(seed for count, seeds in groups.items() if count > 1 for seed in seeds)
            left = _training.unfinished(runs[place], task.cell, small, call.goal)
            with _working_on(task, runs[place], "training"):
                own = _seeds.own_devices(task.cell, task.traced, max(groups), call.goal.client_state) if left else []
                if own:
                    seeds = _training.Seeds(runs[place], task.cell, task.traced, call.goal, title)
                    waiting += [functools.partial(_alone, task, runs[place], seeds, seed) for seed in left]
            devices = own or devices
        with _stopwatch.doing("training"), _sizes.using(spread):
            _seeds.on_free_devices(waiting, devices)


def _alone(task: Task, run: report.Run, seeds: _training.Seeds, seed: int, device: Mesh) -> Generator:
    """Trains a seed on a device, unless another process has it, and pauses after each row."""
    doubts = _doubts.kept(run.folder, writer=run.writer)
    with doubts as paused, task.fixed.declared(), contextlib.ExitStack() as locks:
        if locks.enter_context(_folder.locked_cell(run.folder, seed, wait=False)) and (own := seeds.opened(seed)):
            shows_progress = device.devices.flat[0] == _processes.devices()[0]
            place = functools.partial(mesh.replicate, mesh=device)
            with contextlib.closing(seeds.rows(seed, own, place, [seed] if shows_progress else [], ahead=True)) as rows:
                for _ in rows:
                    with paused():  # the warnings of other runs are not its own
                        yield


def _prepare(call: Call, runs: Mapping[int, report.Run], places: Sequence[int]) -> None:
    """Starts to compile some cells, for which a core is free while Python works or an accelerator trains."""
    for place in places:
        task = call.tasks[place]
        with _working_on(task, runs[place], "compiling"):
            _training.prepare(runs[place], task.cell, task.traced, task.seeds, call.goal, all_seeds=call.seeds)


@contextlib.contextmanager
def _working_on(task: Task, run: report.Run, activity: str) -> Iterator[None]:
    with (
        _doubts.kept(run.folder, writer=run.writer),
        _caveats.kept(run.folder, writer=run.writer),
        _stopwatch.doing(activity, task.cell.title),
        task.fixed.declared(),
        _sizes.using(task.spread),
        _whole_batches.of(lambda: task.cell.clients.of_seed(0)[0].size),
    ):
        yield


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
        plan = plan._replace(facts=plan.facts | _facts.tuned_with(cell, rounds))
        cell = cell.with_values(best)
    if not cell.grid:
        finished = [
            _training.train(run, cell, task.traced, seeds, call.goal, title, all_seeds=count, wait=wait)
            for count, seeds in _seeds.by_program(run.folder, task.seeds, call.seeds).items()
        ]
        if not all(finished):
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


def gathered(whole: report.Run, call: Call) -> report.Comparison:
    """The results of all cells in the folder, with a summary if they have all finished."""
    with _processes.apart(), _folder.locked(whole.folder):
        if not call.is_job:
            leave_out_unfinished(whole, call)
        result = report.read_comparison(whole.folder, partial=True)
        if result.finished:
            report.finish(whole, result.summary, show=False)
    return dataclasses.replace(result, run=dataclasses.replace(result.run, writer=_processes.index() == 0))
