"""The results of `run.compare`: curves by seed, and the figure and the table of a paper.

Every result, also that of the page, is computed here. Notation: K seeds, P evaluations.
"""

import dataclasses
import os
from collections.abc import Callable, Mapping, Sequence
from pathlib import Path
from typing import Any

import numpy as np

from jfed import _files, _validate, plot
from jfed.report import _tables
from jfed.report._cells import Cell, Grid, Plan, read_cell, read_grid, read_plans
from jfed.report._folder import Run
from jfed.report._numbers import diverged_from, ending, order_of, reached, spread

_UNITS = {  # of a column of the metrics: its label, and the factor to that unit
    "round": ("round", 1.0),
    "accuracy": ("test accuracy, %", 100.0),
    "loss": ("test loss", 1.0),
    "bytes_up": ("sent by clients, MB", 1e-6),
    "bytes_down": ("sent to clients, MB", 1e-6),
    "seconds": ("wall time, s", 1.0),
    "simulated_seconds": ("simulated time, s", 1.0),
}
_TO_TARGET = "_to_target"
_ORDERS = {"min": min, "max": max}


@dataclasses.dataclass(frozen=True, repr=False)
class Comparison:
    """The results of `run.compare`; printing it shows the table.

    `result["fedavg"]`, or `result["fedavg", setting]`, has the curves of a method: [K, P] for each column of the
    metrics, and [K, 1] for results of a run's end. `final` and `to_target` give one number for each seed. A seed that
    has `diverged` keeps its curves and costs, but has no result.

    Attributes:
      run: the folder of the comparison.
      cells: the methods of the first setting, then those of the next.
      metric: the one that tables and figures show by default.
      last: the number, or the share, of evaluations whose mean is the result of a run.
      caption: says how the results came about, for the paper.
      orders: `"min"` or `"max"` for the metrics that declare whether less or more is better.
      finished: False if jobs are still working on it; `cells` then has only the finished seeds, and no empty cell.
      plans: all cells that are to run, each with its number of `seeds`.
    """

    run: Run
    cells: list[Cell]
    metric: str
    last: float
    caption: str
    orders: Mapping[str, str] = dataclasses.field(default_factory=dict)
    finished: bool = True
    plans: tuple[Plan, ...] = ()

    def __getitem__(self, key: str | tuple[str, str]) -> dict[str, np.ndarray]:
        return self.cell(*((key,) if isinstance(key, str) else key)).curves

    def __repr__(self) -> str:
        return self.table()

    @property
    def folder(self) -> Path:
        """The folder of the comparison."""
        return self.run.folder

    @property
    def summary(self) -> dict[str, Any]:
        """The result of each cell, as mean and `_std` over seeds; NaN if one has diverged."""
        found: dict[str, Any] = {"seeds": max((len(cell.curves["round"]) for cell in self.cells), default=0)}
        for cell in self._with(self.metric):
            found |= spread(", ".join(filter(None, _key(cell))), self.final(*_key(cell)))
        return found

    @property
    def seconds(self) -> float:
        """The wall time of all runs, with compilation and without tuning."""
        return round(sum(float(c.curves["seconds"][:, -1].sum()) for c in self.cells if "seconds" in c.curves), 3)

    @property
    def progress(self) -> tuple[int, int]:
        """The number of runs that are done, and that of all runs."""
        done = sum(len(cell.curves["round"]) for cell in self.cells)
        return done, sum(plan.seeds for plan in self.plans) or done

    def order(self, metric: str | None = None) -> Callable:
        """`min` if less of a metric or cost is better, `max` if more is: as declared, or else as its name says."""
        metric = metric or self.metric
        if metric in self.orders:
            return _ORDERS[self.orders[metric]]
        return min if _is_cost(metric) else order_of("comparison", metric)

    def has(self, method: str, setting: str = "") -> bool:
        """Whether a method ran in a setting."""
        return any(_key(cell) == (method, setting) for cell in self.cells)

    def cell(self, method: str, setting: str = "") -> Cell:
        """A method in a setting, with its `tuned` values, those `at_grid_edge`, and its `folder`."""
        for cell in self.cells:
            if _key(cell) == (method, setting):
                return cell
        if (method, setting) in self._keys():
            raise ValueError(f"comparison[{method!r}, {setting!r}]: no seed of it has finished; read it again later.")
        methods, settings = (list(dict.fromkeys(names)) for names in zip(*self._keys(), strict=True))
        if method in methods and setting in settings:
            raise ValueError(f"comparison[{method!r}, {setting!r}]: it was left out of this setting; choose another.")
        raise ValueError(f"comparison[{method!r}, {setting!r}]: choose a method of {methods}, a setting of {settings}.")

    def grid(self, method: str, setting: str = "") -> Grid:
        """The curves of all settings of a method's `grid`."""
        cell = self.cell(method, setting)
        if not (cell.folder / "grid.json").exists():
            raise ValueError(f"comparison.grid({method!r}): it has none; give compare(..., grid={{name: values}}).")
        return read_grid(cell.folder / "grid.json", len(cell.curves["round"]))

    def diverged(self, method: str, setting: str = "") -> np.ndarray:
        """Whether each seed has diverged, [K]: its loss or parameters are not finite, or all clients were dropped."""
        return _after_divergence(self.cell(method, setting))[:, -1]

    def final(self, method: str, setting: str = "", *, metric: str | None = None) -> np.ndarray:
        """The metric at the end of each seed, [K]: the mean of the `last` evaluations, or of a cost its total.

        The metric of a seed that has diverged is NaN.
        """
        metric = metric or self.metric
        curves = _sound(self.cell(method, setting), metric)
        return ending(curves, 1 if _is_cost(metric) else self.last)

    def to_target(self, method: str, setting: str = "", *, cost: str = "round") -> np.ndarray:
        """The rounds, or a `cost` such as `"bytes_up"`, until each seed reaches the target, [K]; NaN if it does not.

        Curves are interpolated as in `report.reached`, and end where a seed diverges.
        """
        cell = self.cell(method, setting)
        if cell.target is None:
            raise ValueError("to_target: the comparison has no target; give one, as in compare(..., target=0.8).")
        curves = zip(_column(cell, cost), _sound(cell, self.metric), strict=True)
        return np.array([reached(at, values, cell.target, order=self.order()) for at, values in curves], float)

    def figure(
        self,
        path: str | os.PathLike,
        *,
        metric: str | None = None,
        x: str = "round",
        settings: Sequence[str] | None = None,
        methods: Sequence[str] | None = None,
        **look: Any,
    ) -> Path:
        """Plots mean and band of a `metric` over `x`, such as `"bytes_up"`, with a panel for each of the `settings`.

        The ending of `path` chooses PDF, SVG or PNG; the file's description is the caption. `methods` are by default
        all. `look` has arguments of `plot.plot_bands`, such as `log_x`, `smooth`, `size` and `ylim`. Returns the path.
        A curve ends where one of its seeds diverges, and the legend says so.
        """
        metric = metric or self.metric
        drawn = [cell for cell in self._with(metric) if _key(cell) in map(_key, self._with(x))]
        panels = {}
        for setting in dict.fromkeys(setting for _, setting in self._keys()) if settings is None else settings:
            if cells := self._chosen(drawn, setting, methods):
                panels[setting] = self._panel(cells, metric, x)
        if not panels and not self.finished:
            panels[""] = plot.Panel({"waiting": ([np.nan], [[np.nan]])})
        labels: dict[str, Any] = {"xlabel": _unit(x)[0], "ylabel": _unit(metric)[0], "description": self._caption()}
        plot.plot_bands(path, panels, **labels | look)
        return _files.located(path)

    def table(
        self,
        path: str | os.PathLike | None = None,
        *,
        style: str | None = None,
        columns: Sequence[str] | None = None,
        beside: Mapping[str, Mapping[Any, Any]] | None = None,
    ) -> str:
        """Returns a table of mean ± deviation, with the best of each setting marked, and writes it to `path` if given.

        `style` is `"text"`, `"markdown"`, `"latex"` (booktabs) or `"csv"`; by default the ending of `path` tells.
        `columns` are metrics, costs such as `"round_to_target"` and `"bytes_up_to_target"`, and `"tuned"`; by default
        the metric, and the others where they apply. With one column, settings stand side by side. `beside` adds
        columns of your own, such as `{"paper": {"FedAvg": 81.2}}`, by method or by `(method, setting)`.
        """
        style = _tables.style_of(path, style)
        if columns is None:
            columns = [self.metric]
            if all(cell.target is not None for cell in self.plans or self.cells):
                costs = [x for x in ("round", "bytes_up") if any(x in cell.curves for cell in self.cells)]
                columns += [cost + _TO_TARGET for cost in costs]
            columns += ["tuned"] * any(cell.tuned for cell in self.cells)
        found = [self._values(name) for name in _validate.listed(columns)]
        found += [self._own(title, own) for title, own in (beside or {}).items()]
        if style == "csv":
            found += self._notes()
        text = _tables.written(style, self._keys(), found, self._caption())
        if path is not None:
            file = _files.located(path).absolute()
            file.parent.mkdir(parents=True, exist_ok=True)
            _files.write(file, text + "\n")
        return text

    def _keys(self) -> list[tuple[str, str]]:
        """Method and setting of each row of a table, also of those that are waiting."""
        return [_key(cell) for cell in (self.cells if self.finished else self.plans)]

    def _with(self, name: str) -> list[Cell]:
        """The cells that have a column. One that no cell of a finished comparison has is a mistake."""
        cells = [cell for cell in self.cells if name in cell.curves]
        if not cells and self.finished:
            _column(self.cells[0], name)
        return cells

    def _caption(self) -> str:
        done, runs = self.progress
        return self.caption if self.finished else f"{self.caption} Not finished: {done} of {runs} runs are done."

    def _chosen(self, cells: list[Cell], setting: str, methods: Sequence[str] | None) -> list[Cell]:
        """Those of the `cells` in a setting that have one of the `methods`, in their order."""
        keys = self._keys()
        known = list(dict.fromkeys(method for method, _ in keys))
        asked = methods or known
        here = [method for method in asked if (method, setting) in keys]
        for mistaken in [method for method in asked if method not in known or not here]:
            self.cell(mistaken, setting)  # which raises an error with the choices
        return [cell for method in here for cell in cells if _key(cell) == (method, setting)]

    def _panel(self, cells: list[Cell], metric: str, x: str) -> plot.Panel:
        per_x, per_y = _unit(x)[1], _unit(metric)[1]
        curves = {c.method: (per_x * _column(c, x).mean(0), per_y * _sound(c, metric)) for c in cells}
        notes = {c.method: _tables.in_seeds("diverged", self.diverged(*_key(c))) for c in cells}
        target = cells[0].target
        if metric != self.metric or target is None:
            return plot.Panel(curves, notes=notes)
        at = {c.method: per_x * self.to_target(*_key(c), cost=x).mean() for c in cells if c.target == target}
        return plot.Panel(curves, per_y * target, at, notes)

    def _values(self, name: str) -> _tables.Column:
        if name == "tuned":
            return _tables.Column("tuned", [_tuned(self.cell(*key)) if self.has(*key) else "" for key in self._keys()])
        if not name.endswith(_TO_TARGET):
            label, factor = _unit(name)
            values = {_key(cell): factor * self.final(*_key(cell), metric=name) for cell in self._with(name)}
            return self._numbers(label, values, self.order(name), "not finite")
        cost = name.removesuffix(_TO_TARGET)
        cells = [cell for cell in self._with(cost) if self.metric in cell.curves]
        cells = [cell for cell in cells if cell.target is not None] or cells  # `to_target` says how to give one
        values = {_key(cell): _unit(cost)[1] * self.to_target(*_key(cell), cost=cost) for cell in cells}
        label, factor = _unit(self.metric)
        targets = {f"{factor * (cell.target or 0):g}{' %' * label.endswith('%')}" for cell in cells}
        what = {"round": "rounds", "bytes_up": "MB sent"}.get(cost, _unit(cost)[0] + ",")
        return self._numbers(f"{what} to {min(targets) if len(targets) == 1 else 'target'}", values, min, "not reached")

    def _numbers(self, title: str, values: Mapping[Any, np.ndarray], order: Callable, missing: str) -> _tables.Column:
        """A column of `values` by method and setting, in which other cells are empty or waiting."""
        keys = self._keys()
        entries = [values.get(key, "" if self.has(*key) else "waiting") for key in keys]
        diverged = [self.diverged(*key) if self.has(*key) else np.zeros(0, bool) for key in keys]
        return _tables.Column(title, entries, order, missing, diverged)

    def _own(self, title: str, own: Mapping[Any, Any]) -> _tables.Column:
        keys = self._keys()
        if own and not any((method, setting) in own or method in own for method, setting in keys):
            raise ValueError(f"table(beside[{title!r}]): no key names a row; use {keys[0]} or its method.")
        values = [own.get((method, setting), own.get(method)) for method, setting in keys]
        return _tables.Column(title, ["" if value is None else str(value) for value in values])

    def _notes(self) -> list[_tables.Column]:
        """What other styles say in place of numbers and in the caption, as columns for CSV."""
        seeds = [self.diverged(*key) if self.has(*key) else np.zeros(0, bool) for key in self._keys()]
        found = []
        if any(diverged.any() for diverged in seeds):
            found.append(_tables.Column("note", [_tables.in_seeds("diverged", diverged) for diverged in seeds]))
        if not self.finished:
            done = [f"{len(own)} of {plan.seeds}" for own, plan in zip(seeds, self.plans, strict=True)]
            found.append(_tables.Column("seeds done", done))
        return found


def read_comparison(folder: str | os.PathLike, *, partial: bool = False) -> Comparison:
    """Reads the folder of a `run.compare`, to draw its figure and table anew.

    With `partial=True` it also reads a comparison that jobs are still working on. Each cell then has only its finished
    seeds, whose numbers are its `seeds`; tables show the other cells as waiting, and say how many runs are done.

    Raises:
      ValueError: if the folder holds no comparison, or without `partial` one that has not finished.
    """
    folder = _files.located(folder).absolute()
    if not (folder / "cells.json").is_file():
        raise ValueError(f"read_comparison({folder}): holds no comparison; give the folder `out` of run.compare.")
    try:
        index = _files.read_json(folder / "cells.json")
        plans = read_plans(folder, index)
        cells = [cell for cell in map(read_cell, plans) if cell is not None]
        all_done = sum(len(cell.seeds) for cell in cells) == sum(plan.seeds for plan in plans)
        finished = all_done and all(plan.at_grid_edge is not None for plan in plans)
        run = Run(folder, _files.read_json(folder / "config.json")["config"], writer=True)
        orders = {name: _ORDERS[order].__name__ for name, order in index.get("orders", {}).items()}
        result = Comparison(run, cells, index["metric"], index["last"], index["caption"], orders, finished, plans)
    except _files.MISFIT as error:
        raise ValueError(f"read_comparison({folder}): a file is damaged ({error}); restore it.") from error
    if not (finished or partial):
        raise ValueError(
            f"read_comparison({folder}): it has not finished; run it again with resume=True or --resume, or read what "
            "is done with partial=True."
        )
    return result


def _key(cell: Cell | Plan) -> tuple[str, str]:
    return cell.method, cell.setting


def _column(cell: Cell, name: str) -> np.ndarray:
    if name not in cell.curves:
        raise ValueError(f"comparison: {cell.method} has no {name!r}; choose among {', '.join(cell.curves)}.")
    return cell.curves[name]


def _after_divergence(cell: Cell) -> np.ndarray:
    """Whether a seed has diverged by each evaluation, [K, P]."""
    if cell.diverged_at is None:
        return diverged_from(cell.curves)
    return cell.curves["round"] >= cell.diverged_at[:, None]


def _sound(cell: Cell, name: str) -> np.ndarray:
    """The curves of a metric with NaN from where a seed has diverged, or those of a cost as they are."""
    curves = _column(cell, name)
    if _is_cost(name):
        return curves
    return np.where(_after_divergence(cell)[:, -curves.shape[1] :], np.nan, curves)


def _is_cost(name: str) -> bool:
    """Whether a column of the metrics adds up over a run."""
    return name in ("round", "seconds", "simulated_seconds", "paid", "epsilon") or name.startswith(("bytes_", "joules"))


def _unit(name: str) -> tuple[str, float]:
    words = name.replace("_", " ")
    return _UNITS.get(name, (f"{words}, %", 100.0) if name.endswith("accuracy") else (words, 1.0))


def _tuned(cell: Cell) -> str:
    edge = dict.fromkeys(cell.at_grid_edge, " (edge of grid)")
    return ", ".join(f"{name.replace('_', ' ')} {value}{edge.get(name, '')}" for name, value in cell.tuned.items())
