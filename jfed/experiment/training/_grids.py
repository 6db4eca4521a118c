"""Grids of a comparison's values, which run side by side: to tune on validation data, or to keep all their curves.

    tuned.json, tuning.json     in the folder of a cell: the values that tuning chose, and how it chose them
    tuning_curves.json          the curves on validation data of all values that it tried
    grid.json                   the curves of all settings in the first seeds
    grid_4.json                 those of a seed that a job has run before all earlier ones were done

Notation: S settings of a grid, K seeds, P evaluations.
"""

import contextlib
import functools
import time
from collections.abc import Callable, Sequence
from pathlib import Path
from typing import Any

import jax
import jax.numpy as jnp
import numpy as np

from jfed import clients, mesh, report
from jfed._distributed import _processes
from jfed._host import _machine
from jfed._programs import _inventory
from jfed._storage import _files
from jfed._training import _declaration
from jfed.core import Algorithm, Population, Tree
from jfed.data.source import Source
from jfed.experiment._by_name import Values
from jfed.experiment._workloads.seen import Run
from jfed.experiment.cell import Cell, Lists, Made, evaluates_on_host, has_diverged, initial, traffic_of_test
from jfed.experiment.folder import _changes, _folder
from jfed.experiment.sweeps import Sweep, _costs, _product, _training, sweep
from jfed.experiment.training._beginning import with_own_memory
from jfed.experiment.training._resuming import Goal, start_of
from jfed.models._inner.methods import TracedVariable
from jfed.report import _config
from jfed.report._cells import TUNING_CURVES, final_summary
from jfed.report._numbers import best_index, diverged, logarithm, reached
from jfed.report.comparison import Grid, read_grid
from jfed.run import client_state, iterate
from jfed.run.stream import stream


def tuned(run: report.Run, cell: Cell, goal: Goal, title: str) -> tuple[Values, int]:
    """The values of `tune` that end best on validation data in seed 0, and the rounds of those runs.

    They are found once; the caller holds the lock of the cell.
    """
    order = (goal.order or max).__name__
    if not _processes.of_first((run.folder / "tuned.json").exists()):
        with report.progress(1, f"{title}, tuning", unit="grids") as advance:
            values, grid = best_on_validation(cell, goal)
            _save(run, TUNING_CURVES, grid)
            best = _config.plain(values, "tuned", nonfinite=str)
            report.save(run, tuning={"rounds": cell.rounds, "order": order}, tuned=best)
            advance(1)
        _processes.of_first(None)  # which has written the files by then
    tuning = _files.read_json(run.folder / "tuning.json")
    if tuning["order"] != order:
        raise ValueError(
            f"compare: {cell.label} has changed (it was tuned with order={tuning['order']} for {goal.metric}, but this "
            f"call has order={order}). Give order={tuning['order']} to resume it. To tune it anew, {_changes.ANEW}."
        )
    return _as_given(_files.read_json(run.folder / "tuned.json"), cell.tune), tuning["rounds"]


def _as_given(chosen: Values, lists: Lists) -> Values:
    """The values of `lists` that JSON holds as `chosen`, such as the members of an enum."""
    return {
        name: next((one for one in lists.get(name, ()) if _config.plain(one, name, nonfinite=str) == value), value)
        for name, value in chosen.items()
    }


def best_on_validation(cell: Cell, goal: Goal) -> tuple[Values, Grid]:
    """Runs all combinations of `tune`, and returns the best with the curves of all."""
    population, validation = cell.clients.for_tuning()
    needs_curves = goal.last != 1 or cell.workload.solved is not None
    every = cell.every if needs_curves and cell.rounds % cell.every == 0 else cell.rounds
    cell = cell.for_run(Run(tunes=True))
    grid = _swept(cell.first(), cell.tune, population, validation, goal.client_state, every=every)
    best = _best(grid, cell, goal)
    if best is None:
        raise ValueError(
            f"compare(tune={cell.tune}): no run ended with a finite {goal.metric}, so all values seem to have "
            "diverged. Try lower learning rates."
        )
    return grid.settings[best], grid


def run_seeds(run: report.Run, cell: Cell, seeds: Sequence[int], goal: Goal, title: str, *, wait: bool) -> bool:
    """Runs a cell's `grid` for those of the seeds that lack it; returns whether all have it."""

    def is_mine(seed: int, locks: contextlib.ExitStack, wait: bool) -> bool:
        lock = _folder.locked_cell(run.folder, seed, wait=wait)
        return seed in seeds and locks.enter_context(lock) and not has_seed(run.folder, cell, seed)

    done = sum(has_seed(run.folder, cell, seed) for seed in seeds)
    with report.progress(len(seeds), f"{title}, grid", start=done, unit="seeds") as advance:
        for seed in seeds:
            with contextlib.ExitStack() as locks:
                if not is_mine(seed, locks, wait):
                    continue
                count = 1
                while cell.clients.are_fixed and is_mine(seed + count, locks, False):  # these share one program
                    count += 1
                options: Values = {"every": cell.every, "seeds": count, "first_seed": seed}
                own = cell.for_run(Run(seed))
                grid = _swept(own, cell.grid, *cell.clients.of_seed(seed), goal.client_state, **options)
                for i in range(count):
                    curves = {name: curve[:, i : i + 1] for name, curve in grid.curves.items()}
                    _save(run, f"grid_{seed + i}", grid._replace(curves=curves, seconds=grid.seconds[i : i + 1]))
                advance(count)
    return all(has_seed(run.folder, cell, seed) for seed in seeds)


def picked(run: report.Run, cell: Cell, seeds: int, goal: Goal) -> Values | None:
    """Picks a setting of the grid and records its runs; None while seeds are missing; needs the cell's lock."""
    grid = _gathered(run, cell)
    if grid is None or len(grid.seconds) < seeds:
        return None
    grid = read_grid(run.folder / "grid.json", seeds)
    if goal.result == "validation":
        goal = goal._replace(metric=f"validation_{goal.metric}")
    best = cell.pick(grid) if cell.pick else _best(grid, cell, goal) or 0
    if not isinstance(best, int | np.integer) or not 0 <= best < len(grid.settings):
        raise ValueError(
            f"compare(pick): it returned {best!r}, which is not a valid index. Make `pick` return an index into the "
            f"grid's `settings`, from 0 to {len(grid.settings) - 1}."
        )
    for seed in range(seeds):
        _record(_folder.open_seed(run, seed), grid, int(best), seed)
    return grid.settings[best]


def _save(run: report.Run, name: str, grid: Grid) -> None:
    """Writes a grid; infinity stays apart from NaN, since only NaN is sure to mean divergence."""
    curves = _config.plain(grid.curves, name, nonfinite=lambda x: "inf" if x > 0 else None)
    report.save(run, **{name: grid._replace(curves=curves)})


def _read(path: Path, cell: Cell) -> Grid | None:
    """A file of a grid, unless it is missing or has fewer rounds than the cell."""
    with contextlib.suppress(FileNotFoundError):
        grid = read_grid(path)
        return grid if grid.rounds[-1] == cell.rounds else None
    return None


def has_seed(folder: Path, cell: Cell, seed: int) -> bool:
    """Whether the folder of a cell has the curves of its grid for a seed."""
    if _read(folder / f"grid_{seed}.json", cell) is not None:  # first, since it moves into the other file
        return True
    grid = _read(folder / "grid.json", cell)
    return grid is not None and seed < len(grid.seconds)


def _gathered(run: report.Run, cell: Cell) -> Grid | None:
    """Moves the files of single seeds into that of the first seeds, as far as none is missing."""
    grid = _read(run.folder / "grid.json", cell)
    while True:
        path = run.folder / f"grid_{0 if grid is None else len(grid.seconds)}.json"
        more = _read(path, cell)
        if more is None:
            return grid
        if grid is not None:
            curves = {name: np.concatenate([x, more.curves[name]], 1) for name, x in grid.curves.items()}
            more = more._replace(curves=curves, seconds=np.append(grid.seconds, more.seconds))
        grid = more
        _save(run, "grid", grid)
        path.unlink()


def _record(run: report.Run, grid: Grid, setting: int, seed: int) -> None:
    """Writes the rows of one run of a grid, unless the folder has them."""
    if (run.summary or {}).get("picked") == grid.settings[setting] and final_summary(
        run.folder, grid.rounds[-1]
    ) is not None:
        return
    (run.folder / "summary.json").unlink(missing_ok=True)
    report.rewind(run, 0)
    curves = {name: curve[setting, seed] for name, curve in grid.curves.items()}
    for point, t in enumerate(grid.rounds):
        row = {"round": int(t)} | {name: curve[point] for name, curve in curves.items() if name != "diverged"}
        report.log(run, row)
    summary = {"seconds": grid.seconds[seed], "picked": grid.settings[setting], "diverged": bool(diverged(curves))}
    report.finish(run, row | summary, show=False)


def _best(grid: Grid, cell: Cell, goal: Goal) -> int | None:
    """The best setting; the plan has refused to choose by a metric without an order."""
    best = best_index(grid.curves, goal.metric, goal.order or max, goal.last)
    if cell.workload.solved is None or goal.order is not min:
        return best
    solved = np.log(cell.workload.solved)  # runs that get there end in rounding errors, so the first is the best
    curves, rounds = logarithm(grid.curves[goal.metric].max(1)), grid.rounds.tolist()
    solving = np.flatnonzero(curves[:, -1] <= solved).tolist()
    return min(solving, key=lambda i: reached(rounds, curves[i], solved, order=min) or 0, default=best)


def _swept(cell: Cell, lists: Lists, population: Population, examples: Tree, place: str, **options: Any) -> Grid:
    """Runs all combinations of `lists` and evaluates them on `examples`.

    `place` is a value of `client_state`, and options are those of `sweep`.
    """
    traced = cell.fractions(lists) or {"nothing": [0.0]}
    settings, curves, began = [], [], time.monotonic()
    for fixed in cell.programs(lists):
        arguments = cell.with_values(fixed), traced, population, examples
        first = cell.first().with_values(fixed)
        at_once = None
        if _is_on_device(first, place) and _is_one_program(first, population, examples):
            with contextlib.suppress(TracedVariable):  # PyTorch needs the values
                at_once = _side_by_side(*arguments, options)
        swept = at_once or _one_by_one(*arguments, place, tunes=lists is cell.tune, **options)
        settings += [{name: (fixed | setting)[name] for name in lists} for setting in swept.settings]
        curves.append(swept.curves)
        guarantee = _declaration.of(first.made().algorithm).guarantee
        if guarantee is not None and guarantee.spent is not None and lists is cell.grid:
            spent = [guarantee.spent(int(t), np.asarray(population.size)) for t in swept.rounds]
            curves[-1]["epsilon"] = np.broadcast_to(spent, curves[-1]["diverged"].shape)
        if first.declared.before_test and (once := traffic_of_test(first, first.made(), population)):
            for name, sent in {"bytes_up": once.up, "bytes_down": once.down}.items():
                curves[-1][name] = curves[-1][name] + np.sum(np.asarray(sent), dtype=float)
    seeds = options.get("seeds", 1)
    seconds = np.full(seeds, (time.monotonic() - began) / seeds)
    return Grid(settings, swept.rounds, jax.tree.map(lambda *parts: np.concatenate(parts), *curves), seconds)


def _is_one_program(cell: Cell, population: Population, examples: Tree) -> bool:
    """Whether one program can initialise the model and evaluate it, which for an AUC calls the host."""
    parts = cell.made()
    _, source = parts.trained_on(population, 0)
    if (
        cell.workload.fills_devices
        or isinstance(source, Source)
        or evaluates_on_host(cell, parts, population, examples)
    ):
        return False

    def untrained() -> dict[str, jax.Array]:
        return parts.evaluation.means(parts.algorithm.init(initial(cell, 0)[0]), examples, population)

    return _machine.can_call_host() or not _inventory.calls_host(jax.make_jaxpr(untrained)().jaxpr)


def _is_on_device(cell: Cell, place: str) -> bool:
    state = jax.eval_shape(lambda: cell.made().algorithm.init(initial(cell, 0)[0]))
    place, _ = client_state.parsed("compare", place)
    if place == "auto":
        place = client_state.fitting(state, mesh.make())  # a sweep has a state on each device
    return place == "device" or not client_state.of_clients(state)


def _one_by_one(
    cell: Cell,
    lists: Lists,
    population: Population,
    examples: Tree,
    place: str,
    *,
    tunes: bool,
    every: int,
    seeds: int = 1,
    first_seed: int = 0,
) -> Sweep:
    """What `_side_by_side` returns, for a user's evaluation on the host, large client states, or a stream."""

    def curves_of(parts: Made, seed: int) -> dict[str, np.ndarray]:
        state, key = _started(cell, parts, seed, place)
        sampler, source = parts.trained_on(population, seed, tunes=tunes)
        runs: Callable = stream if isinstance(source, Source) else iterate
        points, arguments = [], (parts.algorithm, sampler, source, state, key)
        for _, state, log in runs(*arguments, rounds=cell.rounds, every=every, donate=True):
            points.append(
                jax.device_get((_training(log) | _evaluated(parts, state, examples, population), _costs(log)))
            )
        means, costs = _stacked(points)
        return {name: np.cumsum(x, dtype=float) for name, x in costs.items()} | means

    settings, curves = _product(lists), []
    for setting in settings:
        parts = cell.with_values(setting).made()
        curves.append(_stacked([curves_of(parts, first_seed + i) for i in range(seeds)]))
    return Sweep(settings, np.arange(every, cell.rounds + 1, every), _stacked(curves), (), len(settings))


def _started(cell: Cell, parts: Made, seed: int, place: str) -> tuple[Tree, jax.Array]:
    """The first state of a seed, whose memory a run may reuse, and the key of its rounds."""
    params, key, state_of = start_of(cell, parts, seed)
    older = jax.live_arrays()
    state = state_of(params) if state_of else client_state.init(parts.algorithm, params, client_state=place)
    return with_own_memory(state, older), key


def _stacked(trees: list[Tree]) -> Tree:
    return jax.tree.map(lambda *leaves: np.stack(leaves), *trees)


def _evaluated(parts: Made, state: Tree, examples: Tree, population: Population) -> dict[str, jax.Array]:
    flag = {"diverged": has_diverged(parts.algorithm, state).astype(float)}
    return flag | parts.evaluation.means(state, examples, population)


def _starts(cell: Cell, parts: Made, population: Population, seeds: range) -> Callable:
    """`traced seed -> (params, key, sampler)`, so that seeds with starts of their own share a program."""
    stacked = jax.tree.map(lambda *leaves: jnp.stack(leaves), *(initial(cell, seed) for seed in seeds))
    samplers = [parts.trained_on(population, seed)[0] for seed in seeds]

    def start(seed: jax.Array) -> tuple:
        place = seed - seeds.start
        params, key = jax.tree.map(lambda x: x[place], stacked)
        return params, key, samplers[0] if len({*samplers}) == 1 else functools.partial(jax.lax.switch, place, samplers)

    return start


def _side_by_side(cell: Cell, traced: Lists, population: Population, examples: Tree, options: Values) -> Sweep:
    devices = min(jax.local_device_count(), int(np.prod([len(x) for x in traced.values()])))
    if jax.local_device_count() > 1:
        cell = cell.with_values({"client_map": clients.lanes("auto"), **cell.values})

    def make(**setting: Any) -> Algorithm:
        return cell.with_values(setting).made().algorithm

    def evaluate(state: Tree, **setting: Any) -> dict[str, jax.Array]:
        return _evaluated(cell.with_values(setting).made(), state, examples, population)

    start, parts = None, cell.with_values({name: x[0] for name, x in traced.items()}).made()
    if cell.workload.start is not None:
        seeds = range(options["first_seed"], options["first_seed"] + options["seeds"])
        start = _starts(cell, parts, population, seeds)
    try:
        return sweep(
            make,
            traced,
            init=cell.model.init,
            start=start,
            sampler=parts.sampler,
            population=population,
            evaluate=evaluate,
            rounds=cell.rounds,
            mesh=mesh.make((devices,)) if devices > 1 else None,
            progress=False,
            costs=True,
            of_state=True,
            **options,
        )
    except jax.errors.JAXTypeError as error:
        raise ValueError(
            f"compare({traced}): one of these hyperparameters decides an array shape or a Python branch, so the runs "
            "cannot share one compiled program. List its values in `settings` instead of `tune` or `grid`."
        ) from error
