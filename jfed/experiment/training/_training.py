"""Trains the seeds of a cell, and keeps what is needed for more rounds and for its final models."""

import contextlib
import dataclasses
import functools
import sys
from collections.abc import Callable, Generator, Sequence
from typing import Any

import jax
import numpy as np

from jfed import clients, mesh, messages, models, report, tree
from jfed._distributed import _processes
from jfed._host import _machine
from jfed._storage import _files
from jfed._storage._checkpoints import steps
from jfed._training import _declaration
from jfed.clients.sharded import over_devices
from jfed.core import Algorithm, Tree
from jfed.experiment._by_name import Values
from jfed.experiment._protections import audit, inversion, secret
from jfed.experiment._workloads.evaluation import examples_by_client
from jfed.experiment._workloads.seen import Run
from jfed.experiment.cell import Cell, Made, has_diverged, traffic_of_test
from jfed.experiment.folder import _folder
from jfed.experiment.recording import fairness, record
from jfed.experiment.training import _floats, _keeping, _participation, _resuming, _seeds, _stopping
from jfed.experiment.training._beginning import is_large
from jfed.experiment.training._checks import Traced, is_spread
from jfed.experiment.training._padding import Padded, Room
from jfed.experiment.training._resuming import Goal
from jfed.report import _stored_costs
from jfed.report._cells import seed_folder
from jfed.report._numbers import diverged
from jfed.report._tested import BY_CLIENT
from jfed.run import client_state, rounds
from jfed.run._together import Together

_SMALL_STATE = 64 * 2**20  # bytes of a last checkpoint that is kept by default; those of many runs would fill a disk


def prepare(run: report.Run, cell: Cell, traced: Traced, seeds: Sequence[int], goal: Goal, *, all_seeds: int) -> None:
    """Starts to compile the rounds of a cell on other threads, if they were checked as they run, and are needed."""
    if traced.parts is None or traced.parts.stream is not None or _processes.device_count() > 1:
        return
    if not unfinished(run, cell, seeds, goal) or _seeds.in_one_program(cell, traced, all_seeds, goal.client_state):
        return
    algorithm, key = traced.parts.algorithm, jax.random.key(0)
    state = jax.eval_shape(lambda: mesh.onto(algorithm.init(cell.model.init(key)), None))
    place, _ = client_state.parsed("compare", goal.client_state)
    if (client_state.fitting(state) if place == "auto" else place) == "device":
        population = Room(cell).padded(*cell.clients.of_seed(seeds[0])).trained_on
        options: Values = {"rounds": min(cell.every, cell.rounds), "donate": _donates(cell, state)}
        rounds.prepare(algorithm, traced.parts.sampler, population, state, key, **options)


def train(
    run: report.Run,
    cell: Cell,
    traced: Traced,
    seeds: Sequence[int],
    goal: Goal,
    title: str,
    *,
    all_seeds: int,
    wait: bool,
) -> bool:
    """Trains the seeds that have not finished, all with one program, and on all devices, or side by side if small.

    Args:
      run: the folder of the cell.
      cell: with its tuned values.
      traced: the result of its checks.
      seeds: those to train.
      goal: of the comparison.
      title: for the progress bar.
      all_seeds: the number that decides their program; see `_seeds.by_program`.
      wait: whether to wait for the seeds that other processes train, after the free ones.

    Returns:
      Whether all these seeds have finished.
    """
    is_left = bool(unfinished(run, cell, seeds, goal))
    devices = _seeds.own_devices(cell, traced, all_seeds, goal.client_state) if is_left else []
    batch = _seeds.in_one_program(cell, traced, all_seeds, goal.client_state) if is_left else None
    places: list[Callable[[Tree], Tree]] = [lambda arrays: arrays]
    if devices:
        places = [functools.partial(mesh.replicate, mesh=device) for device in devices]
    elif batch is not None:
        messages.note(
            f"{cell.title} is too small to fill the device, so {batch.seeds} seeds train at once in one compiled "
            "program"
        )
        cell, places = cell.with_values({"client_map": batch.client_map()}), places * batch.seeds
        traced = dataclasses.replace(traced, parts=None)
    elif is_spread(cell):
        client_map, places[0] = over_devices(clients.lanes("auto"))
        cell = cell.with_values({"client_map": client_map})
    training, left = Seeds(run, cell, traced, goal, title), list(seeds)

    def rows_of(group: dict[int, report.Run]) -> list[Generator]:
        first, ahead = min(group, default=0), bool(devices) if batch is None else Together(batch.seeds)
        return [
            training.rows(seed, own, places[(first + i) % len(places)], [] if i else list(group), ahead=ahead)
            for i, (seed, own) in enumerate(group.items())
        ]

    def claimed(untried: list[int], most: int, locks: contextlib.ExitStack, waits: bool) -> dict[int, report.Run]:
        """Locks the next seeds that no other process has, and opens those that are not finished."""
        group: dict[int, report.Run] = {}
        while untried and len(group) < most:
            seed = untried.pop(0)
            if locks.enter_context(_folder.locked_cell(run.folder, seed, wait=waits)):
                left.remove(seed)
                if (own := training.opened(seed)) is not None:
                    group[seed] = own
        return group

    for waits in (False, True) if wait else (False,):
        untried = list(left)
        while untried:
            with contextlib.ExitStack() as locks:
                # Processes that wait for a seed while they train another could wait for each other.
                group = claimed(untried, 1 if waits else len(places), locks, waits)
                _seeds.in_turns(rows_of(group))
    return not left


class Seeds:
    """The seeds of a cell, which share their method and so their program, unless that holds examples."""

    def __init__(self, run: report.Run, cell: Cell, traced: Traced, goal: Goal, title: str):
        self._run, self._cell, self._goal, self._title, self._room = run, cell, goal, title, Room(cell)
        self._traced = traced
        self._floats_of = _floats.of_cell if traced.has_float_arguments else _floats.of_work
        self._parts = None if cell.differs_by_run else traced.parts or cell.made(*self._floats_of(cell))

    def opened(self, seed: int) -> report.Run | None:
        """The folder of a seed whose lock the caller holds; None if it has finished."""
        own = _folder.open_seed(self._run, seed)
        if not _processes.of_first(_resuming.is_done(own.folder, self._cell, self._goal)):
            return own
        if "secret" in self._cell.probes:  # it may have been killed as it finished
            secret.forget(own)
        return None

    def rows(
        self, seed: int, own: report.Run, place: Callable, shown: Sequence[int], ahead: bool | Together
    ) -> Generator:
        """Trains a seed where `place` puts its arrays; the progress bar is for the seeds `shown`, if there are any."""
        cell, goal = self._cell.for_run(Run(seed)), self._goal
        parts = self._parts or cell.made(*self._floats_of(cell))
        _processes.by_first("checkpoints", lambda: _resuming.reopen(own, cell, goal, f"{self._title}, seed {seed}"))
        examples = place(self._room.padded(*cell.clients.of_seed(seed)))
        if cell.workload.sites is not None:
            examples = examples._replace(trained_on=cell.workload.sites.begin(cell, seed, examples.trained_on))
        start = _resuming.start_of(cell, parts, seed)
        if "secret" in cell.probes:
            start = start._replace(key=secret.key_of(own))
        if start.state_of is None:
            start = _resuming.Start(*place((start.params, start.key)))
        bar = f"{self._title}, {_resuming.words_for(shown)}" if shown else None
        wanted = _processes.by_first(
            "models", lambda: _keeping.wanted(cell, self._traced, goal.keep_models, own.folder)
        )
        yield from _train_seed(
            own, cell, parts, examples, start, goal, bar, kept_models=_keeping.Wanted(*wanted), seed=seed, ahead=ahead
        )


def unfinished(run: report.Run, cell: Cell, seeds: Sequence[int], goal: Goal) -> list[int]:
    """Those of some seeds that have to train."""
    return [seed for seed in seeds if not _resuming.is_done(seed_folder(run.folder, seed), cell, goal)]


def _train_seed(
    run: report.Run,
    cell: Cell,
    parts: Made,
    examples: Padded,
    start: _resuming.Start,
    goal: Goal,
    title: str | None,
    *,
    kept_models: _keeping.Wanted,
    seed: int,
    ahead: bool | Together,
) -> Generator:
    """Trains a seed, and pauses after each row. Without a title it shows no progress."""
    by_default = sys.maxsize if cell.workload.keeps_checkpoint else _SMALL_STATE
    most = sys.maxsize if kept_models.is_asked else by_default if goal.keep_models is None else 0
    (trained_on, population, test), (params, key, state_of) = examples, start
    shapes = jax.eval_shape(parts.algorithm.init, params)
    keeps_last = tree.nbytes(shapes) <= most and most > 0
    sampler, source = parts.trained_on(trained_on, seed)
    rows = record(
        run,
        parts.algorithm if state_of is None else parts.algorithm._replace(init=state_of),
        sampler,
        source,
        params,
        key,
        rounds=cell.rounds,
        every=cell.every,
        evaluate=lambda state: parts.evaluation.means(state, test, population),
        of_state=True,
        streaming=parts.extras.stepwise,
        client_state=goal.client_state if state_of is None else "device",
        donate=not ahead and _donates(cell, shapes),
        sent_once=traffic_of_test(cell, parts, population),
        throughput=parts.throughput(),
        save_first=cell.workload.keeps_checkpoint and keeps_last and parts.extras.stepwise is None,
        save_last=keeps_last,
        description=title,
        ahead=ahead,
        may_diverge=True,
    )
    order, so_far = goal.order or max, list[dict[str, Any]]()
    chooses = _resuming.result(cell, goal) != "last"
    keeps_best = kept_models.any and chooses
    keeper = _keeping.Keeper(run, cell, parts, population, kept_models)
    with contextlib.closing(rows):  # type: ignore[type-var]
        for row, state in rows:
            so_far = _with_row(so_far, row, run) if chooses else [row]
            if keeps_best and row["round"] and _is_best(so_far, cell, goal):
                keeper.keep(state, row["round"])
            if _stopping.ends(so_far, cell, goal.metric, order):
                break
            yield
    ends = {name: np.array([value], float) for name, value in row.items()}
    summary = {"diverged": bool(diverged(ends) or has_diverged(_with_final_model(parts), state))} | row
    whose = examples_by_client(parts.evaluation.tested, cell.clients)
    has_accuracies = parts.evaluation.by_client is not None and cell.values["metrics"] == models.metrics(cell.model)
    if has_accuracies and not (whose == "training" and "secret" in cell.probes):
        assert parts.evaluation.by_client is not None
        accuracies = parts.evaluation.by_client(state, test, population).get("accuracy", np.nan)
        summary |= fairness(run, accuracies, evaluated_on=BY_CLIENT[whose]) if np.isfinite(accuracies).any() else {}
    if cell.system.fleet is not None and _declaration.of(parts.algorithm).has_server and row["round"] == cell.rounds:
        summary = _participation.never_counted(run, cell) | summary
    if keeps_best:
        keeper.finish(state, row["round"], _resuming.chosen_round(so_far, cell, goal))
    else:
        keeper.keep(state, row["round"])
    if cell.workload.at_end is not None:
        summary |= cell.workload.at_end(run, parts.global_model(state, population)) or {}
    own = parts.summarise(state, test, population)  # which may use the state up
    for name in sorted(own.keys() & row.keys()):
        messages.warn(
            messages.Notice,
            f"compare(summarise): your result {name!r} is in the column 'summarise_{name}', since the run already "
            f"records {name!r} at each evaluation",
            "Return your result under another name",
        )
        own = {f"summarise_{name}" if other == name else other: x for other, x in own.items()}
    if "audit" in cell.probes:
        own |= {"epsilon_lower_bound": audit.lower_bound(cell, population, seed)}
    if "invert" in cell.probes:
        own |= inversion.recovered(cell, population, seed, run.folder)
    summary = summary | own | _stored_costs.of_round(run.folder, row["round"]) | {"round": row["round"]}
    report.finish(run, summary, show=False)
    _processes.by_first("checkpoints", lambda: _prune(run, keeps_last))
    if "secret" in cell.probes:
        secret.forget(run)


def _is_best(rows: _stopping.Rows, cell: Cell, goal: Goal) -> bool:
    return _resuming.chosen_round(rows, cell, goal) == rows[-1]["round"]


def _with_final_model(parts: Made) -> Algorithm:
    return parts.algorithm._replace(params=parts.extras.final_model or parts.algorithm.params)


def _with_row(so_far: list[dict[str, Any]], row: dict[str, Any], run: report.Run) -> list[dict[str, Any]]:
    """The rows of a run up to this one; the first that a resumed run yields may follow others."""
    if so_far:
        return [*so_far, row]
    return _processes.by_first("rows", lambda: [one for one in report.rows(run.folder) if one["round"] <= row["round"]])


def _donates(cell: Cell, state: Tree) -> bool:
    """Whether a run holds its state once. A user's `evaluate` may keep states, as long as memory has room for some."""
    if cell.evaluate is None or cell.workload.holds_state_once:
        return is_large(state)
    memory = _processes.memory() if jax.default_backend() == "cpu" else _machine.free_memory()
    return tree.nbytes(state) > memory / 4


def _prune(run: report.Run, keeps_last: bool) -> None:
    """Removes the checkpoints of a finished run, or all but the last."""
    if not keeps_last:
        _files.remove_folder(run.checkpoints)
        return
    _files.remove_folder(run.checkpoints / steps.BETWEEN)
    steps.clear(run.checkpoints)
    for step in steps.listed(run.checkpoints)[0][:-1]:
        steps.remove(run.checkpoints, step)
