"""Grids of a comparison's values, which run side by side: to tune on validation data, or to keep all their curves.

Notation: S settings of a grid, K seeds, P evaluations.
"""

import functools
import itertools
import time
from typing import Any

import jax
import numpy as np

from jfed import _files, clients, data, mesh, report
from jfed.core import Algorithm, Population, Tree
from jfed.experiment import _by_name, _cell
from jfed.experiment._by_name import Values
from jfed.experiment.sweeps import sweep
from jfed.report._folder import of_seeds
from jfed.report._numbers import order_of
from jfed.report.comparison import Grid, ending, read_grid

_VALIDATION = 4  # the stream of a seed's key that holds examples out; `_cell` has the others
_HELD_OUT = 0.1  # of each client's training examples, to tune on


def tuned(values: Values, metric: str, last: float) -> Values:
    """The values of `tune` that end best on validation data, with the clients and keys of seed 0."""
    population, test = _cell.clients_of(values, 0)
    if isinstance(validation := values.get("validation", _HELD_OUT), float):
        key = jax.random.fold_in(jax.random.key(0), _VALIDATION)
        population, held = data.split(population, 1 - validation, key=key)
        validation = held if isinstance(test, Population) else held.examples
    every = values["every"] if last != 1 and values["rounds"] % values["every"] == 0 else values["rounds"]
    grid = _swept(_cell.first(values), values["tune"], population, validation, every=every)
    if (best := _best(grid, metric, last)) is None:
        raise ValueError(f"compare(tune={values['tune']}): no run ended with a finite {metric}; try lower rates.")
    return grid.settings[best]


def picked(run: report.Run, values: Values, name: str, seeds: int, metric: str, last: float) -> Values:
    """Runs a cell's `grid` for the seeds that it lacks, and records the runs of the setting that it picks."""
    path = run.folder / "grid.json"
    done = len(read_grid(path).seconds) if path.exists() else 0
    same_clients = isinstance(values["train"], Population) and not isinstance(values["test"], float)
    with report.progress(seeds, f"{name}, grid", start=min(done, seeds), unit="seeds") as advance:
        while done < seeds:
            count = seeds - done if same_clients else 1
            options = {"every": values["every"], "seeds": count, "first_seed": done, "costs": True}
            grid = _swept(values, values["grid"], *_cell.clients_of(values, done), **options)
            if done:
                before = read_grid(path)
                curves = jax.tree.map(lambda *parts: np.concatenate(parts, 1), before.curves, grid.curves)
                grid = grid._replace(curves=curves, seconds=np.append(before.seconds, grid.seconds))
            report.save(run, grid=grid)
            done += count
            advance(count)
    grid = read_grid(path, seeds)
    best = values["pick"](grid) if values.get("pick") else _best(grid, metric, last) or 0
    if not isinstance(best, int | np.integer) or not 0 <= best < len(grid.settings):
        raise ValueError(f"compare(pick): it returned {best!r}; return an index into the grid's `settings`.")
    for seed, one in enumerate(of_seeds(run, seeds)):
        _record(one, grid, int(best), seed)
    return grid.settings[best]


def _record(run: report.Run, grid: Grid, setting: int, seed: int) -> None:
    """Writes the rows of one run of a grid, unless the folder has them."""
    path = run.folder / "summary.json"
    if path.exists() and _files.read_json(path).get("picked") == grid.settings[setting]:
        return
    path.unlink(missing_ok=True)
    report.rewind(run, 0)
    for point, t in enumerate(grid.rounds):
        row = {"round": int(t)} | {name: curve[setting, seed, point] for name, curve in grid.curves.items()}
        report.log(run, row)
    report.finish(run, row | {"seconds": grid.seconds[seed], "picked": grid.settings[setting]}, show=False)


def _best(grid: Grid, metric: str, last: float) -> int | None:
    """The setting with the best mean over seeds and the last evaluations; None if all have diverged."""
    ends = ending(grid.curves[metric], last).mean(1)
    return order_of("compare", metric)(np.flatnonzero(np.isfinite(ends)), key=ends.__getitem__, default=None)


def _swept(values: Values, lists: Values, population: Population, examples: Tree, **options: Any) -> Grid:
    """Runs all combinations of `lists` and evaluates them on `examples`; options are those of `sweep`."""
    # Fractions are traced, so that their runs share one program; whole numbers and names may decide shapes.
    fractions = {name: grid for name, grid in lists.items() if np.asarray(grid).dtype.kind == "f"}
    traced = {name: grid for name, grid in fractions.items() if name not in _by_name.takes(values["sampler"])}
    others = {name: grid for name, grid in lists.items() if name not in traced}
    settings, curves, began = [], [], time.monotonic()
    for combination in itertools.product(*others.values()):
        fixed = dict(zip(others, combination, strict=True))
        found = _side_by_side(values | fixed, traced or {"nothing": [0.0]}, population, examples, options)
        settings += [{name: (fixed | setting)[name] for name in lists} for setting in found.settings]
        curves.append(found.curves)
    seeds = options.get("seeds", 1)
    seconds = np.full(seeds, (time.monotonic() - began) / seeds)
    return Grid(settings, found.rounds, jax.tree.map(lambda *parts: np.concatenate(parts), *curves), seconds)


def _side_by_side(values: Values, traced: Values, population: Population, examples: Tree, options: Values) -> Any:
    devices = min(jax.local_device_count(), int(np.prod([len(x) for x in traced.values()])))
    if jax.local_device_count() > 1:
        values = {"client_map": clients.lanes("auto"), **values}

    def make(**setting: Any) -> Algorithm:
        one = _cell.made(values | setting)
        return one.algorithm._replace(params=functools.partial(one.evaluate, examples=examples))

    try:
        return sweep(
            make,
            traced,
            init=values["model"].init,
            sampler=_cell.made(values | {name: x[0] for name, x in traced.items()}).sampler,
            population=population,
            evaluate=lambda means: means,
            rounds=values["rounds"],
            mesh=mesh.make((devices,)) if devices > 1 else None,
            progress=False,
            **options,
        )
    except jax.errors.JAXTypeError as error:
        raise ValueError(
            f"compare({traced}): a value decides a shape or a branch, so runs cannot share a program; vary it in "
            "`settings`."
        ) from error
