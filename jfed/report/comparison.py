"""The results of `run.compare`: curves by seed, and the figure and the table of a paper.

Notation: S settings of a grid, K seeds, P evaluations.
"""

import dataclasses
import os
import re
from collections.abc import Mapping, Sequence
from pathlib import Path
from typing import Any, NamedTuple

import numpy as np

from jfed import _files, _validate, plot
from jfed.report import _tables
from jfed.report._folder import Run, rows, seed_folders
from jfed.report._numbers import order_of, reached, spread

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


class Cell(NamedTuple):
    """One method in one setting."""

    method: str
    setting: str  # "" if the comparison has only one
    curves: dict[str, np.ndarray]  # [K, P] for each column of the metrics, such as "round", "accuracy" and "bytes_up"
    target: float | None  # of the comparison's metric
    tuned: dict[str, Any]  # the values that tuning chose
    at_grid_edge: list[str]  # those of them beyond which a better one may lie
    folder: Path


class Grid(NamedTuple):
    """All runs of a method's `grid`; `run.best_setting`, `quickest_setting` and `sweep_table` take it as a sweep."""

    settings: list[dict[str, Any]]  # S
    rounds: np.ndarray  # [P]
    curves: dict[str, np.ndarray]  # [S, K, P] for each metric and cost
    seconds: np.ndarray  # [K], wall time of all settings


@dataclasses.dataclass(frozen=True, repr=False)
class Comparison:
    """The results of `run.compare`; printing it shows the table.

    `result["fedavg"]`, or `result["fedavg", setting]`, has the curves of a method: [K, P] for each column of the
    metrics, and [K, 1] for results of a run's end. `final` and `to_target` give one number for each seed.

    Attributes:
      run: the folder of the comparison.
      cells: the methods of the first setting, then those of the next.
      metric: the one that tables and figures show by default.
      last: the number, or the share, of evaluations whose mean is the result of a run.
      caption: says how the results came about, for the paper.
    """

    run: Run
    cells: list[Cell]
    metric: str
    last: float
    caption: str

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
        """The result of each cell, as mean and `_std` over seeds."""
        found: dict[str, Any] = {"seeds": len(self.cells[0].curves["round"])}
        for cell in self.cells:
            found |= spread(", ".join(filter(None, cell[:2])), self.final(*cell[:2]))
        return found

    @property
    def seconds(self) -> float:
        """The wall time of all runs, without tuning."""
        return round(sum(float(cell.curves["seconds"][:, -1].sum()) for cell in self.cells), 3)

    def has(self, method: str, setting: str = "") -> bool:
        """Whether a method ran in a setting."""
        return any(cell[:2] == (method, setting) for cell in self.cells)

    def cell(self, method: str, setting: str = "") -> Cell:
        """A method in a setting, with its `tuned` values, those `at_grid_edge`, and its `folder`."""
        for cell in self.cells:
            if cell[:2] == (method, setting):
                return cell
        methods, settings = (list(dict.fromkeys(names)) for names in zip(*(c[:2] for c in self.cells), strict=True))
        if method in methods and setting in settings:
            raise ValueError(f"comparison[{method!r}, {setting!r}]: it was left out of this setting; choose another.")
        raise ValueError(f"comparison[{method!r}, {setting!r}]: choose a method of {methods}, a setting of {settings}.")

    def grid(self, method: str, setting: str = "") -> Grid:
        """The curves of all settings of a method's `grid`."""
        cell = self.cell(method, setting)
        if not (cell.folder / "grid.json").exists():
            raise ValueError(f"comparison.grid({method!r}): it has none; give compare(..., grid={{name: values}}).")
        return read_grid(cell.folder / "grid.json", len(cell.curves["round"]))

    def final(self, method: str, setting: str = "", *, metric: str | None = None) -> np.ndarray:
        """The metric at the end of each seed, [K]: the mean of the `last` evaluations, or of a cost its total."""
        metric = metric or self.metric
        curves = self._column(self.cell(method, setting), metric)
        return ending(curves, 1 if _is_cost(metric) else self.last)

    def to_target(self, method: str, setting: str = "", *, cost: str = "round") -> np.ndarray:
        """The rounds, or a `cost` such as `"bytes_up"`, until each seed reaches the target, [K]; NaN if it does not.

        Curves are interpolated as in `report.reached`.
        """
        cell = self.cell(method, setting)
        if cell.target is None:
            raise ValueError("to_target: the comparison has no target; give one, as in compare(..., target=0.8).")
        curves = zip(self._column(cell, cost), cell.curves[self.metric], strict=True)
        return np.array([reached(*c, cell.target, order=order_of("to_target", self.metric)) for c in curves], float)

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
        """
        metric = metric or self.metric
        (xlabel, per_x), (ylabel, per_y) = _unit(x), _unit(metric)
        panels: dict[str, plot.Panel] = {}
        for setting in dict.fromkeys(cell.setting for cell in self.cells) if settings is None else settings:
            asked = methods or list(dict.fromkeys(cell.method for cell in self.cells))
            elsewhere = {c.method for c in self.cells if not self.has(c.method, setting)}
            cells = [self.cell(method, setting) for method in [m for m in asked if m not in elsewhere] or asked]
            curves = {c.method: (per_x * self._column(c, x).mean(0), per_y * self._column(c, metric)) for c in cells}
            panels[setting] = plot.Panel(curves)
            if metric == self.metric and (target := cells[0].target) is not None:
                at = {c.method: per_x * self.to_target(*c[:2], cost=x).mean() for c in cells if c.target == target}
                panels[setting] = plot.Panel(curves, per_y * target, at)
        plot.plot_bands(path, panels, **{"xlabel": xlabel, "ylabel": ylabel, "description": self.caption} | look)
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
            if all(cell.target is not None for cell in self.cells):
                columns += [f"round{_TO_TARGET}", f"bytes_up{_TO_TARGET}"]
            columns += ["tuned"] * any(cell.tuned for cell in self.cells)
        found = [self._values(name) for name in _validate.listed(columns)]
        for title, own in (beside or {}).items():
            if own and not any(c[:2] in own or c.method in own for c in self.cells):
                raise ValueError(
                    f"table(beside[{title!r}]): no key names a row; use {self.cells[0][:2]} or its method."
                )
            found.append(
                _tables.Column(
                    title, ["" if (x := own.get(c[:2], own.get(c.method))) is None else str(x) for c in self.cells]
                )
            )
        text = _tables.written(style, [cell[:2] for cell in self.cells], found, self.caption)
        if path is not None:
            file = _files.located(path).absolute()
            file.parent.mkdir(parents=True, exist_ok=True)
            _files.write(file, text + "\n")
        return text

    def _values(self, name: str) -> _tables.Column:
        if name == "tuned":
            return _tables.Column("tuned", [_tuned(cell) for cell in self.cells])
        if not name.endswith(_TO_TARGET):
            label, factor = _unit(name)
            values = [factor * self.final(*cell[:2], metric=name) for cell in self.cells]
            order = (
                min if _is_cost(name) or re.search("deviation|variance|consensus", name) else order_of("table", name)
            )
            return _tables.Column(label, values, order, "diverged")
        cost = name.removesuffix(_TO_TARGET)
        values = [_unit(cost)[1] * self.to_target(*cell[:2], cost=cost) for cell in self.cells]
        label, factor = _unit(self.metric)
        targets = {f"{factor * (cell.target or 0):g}{' %' * label.endswith('%')}" for cell in self.cells}
        what = {"round": "rounds", "bytes_up": "MB sent"}.get(cost, _unit(cost)[0] + ",")
        return _tables.Column(
            f"{what} to {min(targets) if len(targets) == 1 else 'target'}", values, min, "not reached"
        )

    def _column(self, cell: Cell, name: str) -> np.ndarray:
        if name not in cell.curves:
            raise ValueError(f"comparison: {cell.method} has no {name!r}; choose among {', '.join(cell.curves)}.")
        return cell.curves[name]


def read_comparison(folder: str | os.PathLike) -> Comparison:
    """Reads the folder of a finished `run.compare`, to draw its figure and table anew.

    Raises:
      ValueError: if the folder holds no comparison, or one that has not finished.
    """
    folder = _files.located(folder).absolute()
    if not (folder / "cells.json").is_file():
        raise ValueError(f"read_comparison({folder}): holds no comparison; give the folder `out` of run.compare.")
    try:
        about, cells = _files.read_json(folder / "cells.json"), []
        for one in about["cells"]:
            seeds = seed_folders(folder / one["folder"])[: about["seeds"]]
            if sum((seed / "summary.json").exists() for seed in seeds) < about["seeds"] or "at_grid_edge" not in one:
                break
            tables = [rows(seed) for seed in seeds]
            tables = [t + t[-1:] * (max(map(len, tables)) - len(t)) for t in tables]  # runs may stop at the target
            curves = {name: np.array([[row.get(name) for row in t] for t in tables], float) for name in tables[0][-1]}
            ends = [_files.read_json(seed / "summary.json") for seed in seeds]
            numbers = [n for n, x in ends[0].items() if isinstance(x, int | float | None) and n not in curves]
            curves |= {name: np.array([[end.get(name)] for end in ends], float) for name in numbers}
            own = (one[name] for name in ("target", "tuned", "at_grid_edge"))
            cells.append(Cell(one["method"], one["setting"], curves, *own, folder / one["folder"]))  # type: ignore[call-arg]
        else:
            run = Run(folder, _files.read_json(folder / "config.json")["config"], writer=True)
            return Comparison(run, cells, about["metric"], about["last"], about["caption"])
    except _files.MISFIT as error:
        raise ValueError(f"read_comparison({folder}): a file is damaged ({error}); restore it.") from error
    raise ValueError(f"read_comparison({folder}): it has not finished; run it again with resume=True or --resume.")


def ending(curves: np.ndarray, last: float) -> np.ndarray:
    """The mean of the `last` evaluations, a number or a share of them: [..., P] -> [...]."""
    return curves[..., -max(int(last if last >= 1 else last * curves.shape[-1]), 1) :].mean(-1)


def read_grid(path: Path, seeds: int | None = None) -> Grid:
    """Reads the first `seeds` of a cell's `grid.json`."""
    try:
        grid = Grid(**_files.read_json(path))
        curves = {name: np.array(x, float)[:, :seeds] for name, x in grid.curves.items()}
    except _files.MISFIT as error:
        raise ValueError(f"{path} is damaged ({error}); restore it, or remove its folder to train anew.") from error
    return Grid(grid.settings, np.array(grid.rounds), curves, np.array(grid.seconds)[:seeds])


def _is_cost(name: str) -> bool:
    """Whether a column of the metrics adds up over a run."""
    return name in ("round", "seconds", "simulated_seconds", "paid", "epsilon") or name.startswith(("bytes_", "joules"))


def _unit(name: str) -> tuple[str, float]:
    words = name.replace("_", " ")
    return _UNITS.get(name, (f"{words}, %", 100.0) if name.endswith("accuracy") else (words, 1.0))


def _tuned(cell: Cell) -> str:
    edge = dict.fromkeys(cell.at_grid_edge, " (edge of grid)")
    return ", ".join(f"{name.replace('_', ' ')} {value}{edge.get(name, '')}" for name, value in cell.tuned.items())
