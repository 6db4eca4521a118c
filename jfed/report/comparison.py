"""The results of `run.compare`: curves by seed, and the figure and the table of a paper.

Every result, also that of the page, is computed here. Notation: K seeds, P evaluations.
"""

import dataclasses
import json
import os
from collections.abc import Callable, Mapping, Sequence
from pathlib import Path
from typing import TYPE_CHECKING, Any, NamedTuple, Unpack

import numpy as np

from jfed import messages, plot
from jfed._base import _validate
from jfed._host import _display
from jfed._storage import _files, _formats
from jfed.messages import Doubt
from jfed.report import (
    _captions,
    _caveats,
    _colours,
    _columns,
    _doubts,
    _figures,
    _layout,
    _sensitivity,
    _sets,
    _significance,
    _tables,
)
from jfed.report._cells import (
    TUNING_CURVES,
    Cell,
    Grid,
    Plan,
    after_divergence,
    column_of,
    is_cost,
    key_of,
    read_cell,
    read_grid,
    read_plans,
    until_divergence,
    with_bits,
    with_costs_of_steps,
)
from jfed.report._columns import having, keys_of, label_of
from jfed.report._folder import Run
from jfed.report._label_words import Words, read_words
from jfed.report._numbers import ending, logarithm, order_of, reached, spread
from jfed.report._significance import Difference

if TYPE_CHECKING:
    from jfed.report._keywords import Look

_ORDERS = {"min": min, "max": max}


class Best(NamedTuple):
    """The best evaluation of each seed."""

    values: np.ndarray  # [K], of the metric
    rounds: np.ndarray  # [K], the first at which it had that value


@dataclasses.dataclass(frozen=True, repr=False)
class Comparison:
    """The results of `run.compare`; printing it shows the table, and a notebook shows figure and table.

    `result["fedavg"]`, or `result["fedavg", setting]`, has the curves of a method: [K, P] for each column of the
    metrics, and [K, 1] for results of a run's end. `final`, `best` and `to_target` give one number for each seed. A
    seed that has `diverged` keeps its curves and costs. It has no result, unless that is of an earlier, chosen round.

    Attributes:
      run: the folder of the comparison.
      cells: the methods of the first setting, then those of the next.
      metric: the one that tables and figures show by default.
      last: the number, or the share, of evaluations whose mean is the result of a run.
      caption: says how the results came about, for the paper.
      orders: `"min"` or `"max"` for the metrics that declare whether less or more is better.
      finished: False if jobs are still working on it; `cells` then has only the finished seeds, and no empty cell.
      plans: all cells that are to run, each with its number of `seeds`.
      result: "best" if the result of a run is its best evaluation on the test examples, "validation" if it is the best
        on validation data, and else "last".
      words: what tables, figures and the page show for the labels of methods and settings and for tuned values, such
        as "Dirichlet(0.3)" for "dirichlet:0.3". CSV and all arguments keep the labels.
      colours: labels in the order of their colours, which the experiments of a paper share; other methods follow.
      sentences: those of the caption, each with its rank; `short_caption` takes the lowest ranks.
    """

    run: Run
    cells: list[Cell]
    metric: str
    last: float
    caption: str
    orders: Mapping[str, str] = dataclasses.field(default_factory=dict)
    finished: bool = True
    plans: tuple[Plan, ...] = ()
    result: str = "last"
    words: Words = dataclasses.field(default_factory=Words)
    colours: tuple[str, ...] = ()
    sentences: tuple[tuple[str, int], ...] = ()

    def __getitem__(self, key: str | tuple[str, str]) -> dict[str, np.ndarray]:
        return self.cell(*((key,) if isinstance(key, str) else key)).curves

    def __repr__(self) -> str:
        return str(self.table())

    def _repr_html_(self) -> str:
        return f"{_figures.as_html(self)}{_display.html_of(self.table())}"

    @property
    def folder(self) -> Path:
        """The folder of the comparison."""
        return self.run.folder

    @property
    def warnings(self) -> list[Doubt]:
        """The warnings that put its results in doubt, from all calls that have added to its folder."""
        return _doubts.warnings_of(self.folder)

    @property
    def summary(self) -> dict[str, Any]:
        """The result of each cell, as mean and `_std` over seeds; NaN if one has diverged."""
        found: dict[str, Any] = {"seeds": max((len(cell.curves["round"]) for cell in self.cells), default=0)}
        for cell in having(self, self.metric):
            found |= spread(", ".join(filter(None, key_of(cell))), self.final(*key_of(cell)))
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

    @property
    def description(self) -> str:
        """The caption, and of an unfinished comparison how many of its runs are done."""
        done, runs = self.progress
        return self.caption if self.finished else f"{self.caption} Not finished: {done} of {runs} runs are done."

    @property
    def short_caption(self) -> str:
        """The main sentences of the `caption` in under 100 words, first of all the values of the methods."""
        return _captions.split(_captions.of(self))[0]

    def order(self, metric: str | None = None) -> Callable:
        """`min` if less of a metric or cost is better, `max` if more is: as declared, or else as its name says."""
        metric = metric or self.metric
        metric = metric if metric in self.orders else _sets.metric_of(self, metric)
        if metric in self.orders:
            return _ORDERS[self.orders[metric]]
        return min if is_cost(metric) else order_of("comparison", metric)

    def has(self, method: str, setting: str = "") -> bool:
        """Whether a method ran in a setting."""
        return any(key_of(cell) == (method, setting) for cell in self.cells)

    def cell(self, method: str, setting: str = "") -> Cell:
        """A method in a setting, with its `tuned` values, those `at_grid_edge`, and its `folder`."""
        if not setting and len(labels := {label for _, label in keys_of(self)}) == 1:
            [setting] = labels
        for cell in self.cells:
            if key_of(cell) == (method, setting):
                return cell
        if (method, setting) in keys_of(self):
            raise ValueError(
                f"comparison[{method!r}, {setting!r}]: no seed of this method has finished yet. Call "
                "report.read_comparison again when a run has ended, or resume the comparison."
            )
        methods, settings = (list(dict.fromkeys(names)) for names in zip(*keys_of(self), strict=True))
        if method in methods and setting in settings:
            raise ValueError(
                f"comparison[{method!r}, {setting!r}]: this method was left out of this setting, so it has no results "
                "there. Choose another method or setting."
            )
        if method not in methods:
            fault = f"the comparison has no such method. Choose a method of {methods}"
        elif settings == [""]:
            fault = "the comparison has no settings. Give the method alone"
        else:
            fault = "the comparison has no such setting" if setting else "the comparison has several settings"
            fault += f". Choose a setting of {settings}"
        raise ValueError(f"comparison[{method!r}, {setting!r}]: {fault}.")

    def grid(self, method: str, setting: str = "") -> Grid:
        """The curves of all settings of a method's `grid`."""
        cell = self.cell(method, setting)
        if not (cell.folder / "grid.json").exists():
            raise ValueError(
                f"comparison.grid({method!r}): this method was not run with a grid. Run it with compare(..., "
                f"grid={{name: values}})."
            )
        return read_grid(cell.folder / "grid.json", len(cell.curves["round"]))

    def tuning(self, method: str, setting: str = "") -> Grid:
        """The curves on validation data of all values that a method's `tune` has tried, in seed 0."""
        cell = self.cell(method, setting)
        if not (cell.folder / f"{TUNING_CURVES}.json").exists():
            cause = (
                "an earlier jfed tuned this method and kept only the best values"
                if cell.tuned
                else "this method was not tuned"
            )
            raise ValueError(
                f"comparison.tuning({method!r}): {cause}, so there are no tuning curves. Run the method again under a "
                f"new label, with compare(..., tune={{name: values}})."
            )
        return read_grid(cell.folder / f"{TUNING_CURVES}.json")

    def difference(
        self, method: str, other: str, setting: str = "", *, metric: str | None = None, comparisons: int = 1
    ) -> Difference:
        """The `final` result of a method minus that of another, paired by seed, by `scipy.stats.ttest_rel`.

        Args:
          method: its label.
          other: the label of the method that is subtracted.
          setting: their label, if the comparison has several.
          metric: a column of the metrics; by default the comparison's metric.
          comparisons: the number of differences that you look at together, for Bonferroni's correction.

        Returns:
          `mean`, the 95 % interval from `low` to `high`, the two-sided `p`, and the number of `seeds`. With one seed,
          or the same difference in each, interval and `p` are NaN; if a seed has diverged, so is the mean.
        """
        _validate.at_least_one(
            "difference",
            "comparisons",
            comparisons,
            "it is the number of tests for the Bonferroni correction, and 1 means no correction",
        )
        keys = [key_of(self.cell(label, setting)) for label in (method, other)]
        first, second = _significance.of_shared_seeds(self, keys, [self.final(*key, metric=metric) for key in keys])
        return _significance.paired(first, second, comparisons)

    def diverged(self, method: str, setting: str = "") -> np.ndarray:
        """Whether each seed has diverged, [K]: its loss or parameters are not finite, or all clients were dropped.

        Outside a `grid`, an infinite test loss beside a sound training loss does not count. A target that a seed has
        reached before it diverged still counts.
        """
        return after_divergence(self.cell(method, setting))[:, -1]

    def final(
        self, method: str, setting: str = "", *, metric: str | None = None, last: float | None = None
    ) -> np.ndarray:
        """The result of each seed: the mean of the last evaluations of a metric, or the total of a cost.

        If the comparison's `result` is not "last" and `last` is not given, every metric is taken in the `chosen_round`.

        With `result="best"`, costs are still those of the whole run.

        Args:
          method: its label.
          setting: its label, if the comparison has several.
          metric: a column of the metrics; by default the comparison's metric.
          last: the number, or the share, of evaluations; by default that of the comparison.

        Returns:
          [K], with NaN for the metric of a seed that has diverged by that round.
        """
        cell, metric = self.cell(method, setting), metric or self.metric
        if self.result != "last" and last is None and not is_cost(metric) and self.metric in cell.curves:
            return self._at_best(cell, metric)
        last = 1 if is_cost(metric) else last or self.last
        lengths = cell.curves["round"].argmax(1) + 1  # a run that has stopped at the target repeats its last point
        curves = zip(until_divergence(cell, metric), lengths, strict=True)
        return np.array([ending(curve[:length], last) for curve, length in curves])

    def best(self, method: str, setting: str = "", *, metric: str | None = None) -> Best:
        """The best evaluation of each seed. It is chosen on the test examples, so it flatters a noisy method.

        Args:
          method: its label.
          setting: its label, if the comparison has several.
          metric: a column of the metrics; by default the comparison's metric.

        Returns:
          `values` and `rounds`, both [K]. A seed that has diverged has NaN, unless the comparison chooses its rounds;
          then its earlier evaluations count.
        """
        cell, metric = self.cell(method, setting), metric or self.metric
        curves = column_of(cell, metric)
        is_lost = after_divergence(cell)[:, -curves.shape[1] :]
        counts = np.isfinite(curves) & ~(is_lost[:, -1:] if self.result == "last" else is_lost)
        rising = curves if self.order(metric) is max else -curves
        chosen = np.arange(len(curves)), np.where(counts, rising, -np.inf).argmax(1)
        rounds = cell.curves["round"][:, -curves.shape[1] :]
        return Best(*(np.where(counts[chosen], x[chosen], np.nan) for x in (curves, rounds)))

    def chosen_round(self, method: str, setting: str = "") -> np.ndarray:
        """The round whose evaluation is each seed's result, [K]: the best on validation or test data, or the last."""
        curves = self.cell(method, setting).curves
        decides = {"best": self.metric, "validation": f"validation_{self.metric}"}.get(self.result)
        return self.best(method, setting, metric=decides).rounds if decides in curves else curves["round"][:, -1]

    def by_task(self, method: str, setting: str = "") -> np.ndarray:
        """The metric of task j after task t, [K, t, j]; NaN for a task that is still to come."""
        cell = self.cell(method, setting)
        (plan,) = (plan for plan in self.plans if key_of(plan) == key_of(cell))
        if "tasks" not in plan.facts:
            raise ValueError(
                f"comparison.by_task({method!r}): this method was not trained on a sequence of tasks. Run a continual "
                "learning comparison, as in compare(..., tasks=5)."
            )
        return _sets.by_task(cell, plan, _sets.metric_of(self, self.metric))

    def to_target(self, method: str, setting: str = "", *, cost: str = "round") -> np.ndarray:
        """The rounds, or a `cost` such as `"bytes_up"`, until each seed reaches the target, [K]; NaN if it does not.

        Curves are interpolated as in `report.reached`, a problem's by their logarithm, and end where a seed diverges.

        Args:
          method: the name of a method.
          setting: the name of a setting; leave it out if the comparison has no settings.
          cost: the name of the increasing column that measures the cost.

        Returns:
          The cost for each of the K seeds.
        """
        cell = self.cell(method, setting)
        if cell.target is None:
            raise ValueError(
                "to_target: the comparison has no target for its metric. Run it with one, as in compare(..., "
                "target=0.8)."
            )
        (costs, values), target = self._from_start(cell, cost, self.metric), cell.target
        if _columns.is_logarithmic(self, self.metric):
            values, target = logarithm(values), logarithm(target)
        return np.array(
            [reached(at, own, target, order=self.order()) for at, own in zip(costs, values, strict=True)], float
        )

    def figure(
        self,
        path: str | os.PathLike | None = None,
        *,
        metric: str | None = None,
        x: str = "round",
        settings: Sequence[str] | None = None,
        methods: Sequence[str] | None = None,
        **look: "Unpack[Look]",
    ) -> Any:
        """Plots mean and band of a `metric` over `x`, such as `"bytes_up"`, with a panel for each of the `settings`.

        The file's description is the caption. A curve ends where one of its seeds diverges, and the legend says so.
        A method has the same colour in all figures and pages of a comparison, and of a paper.

        Args:
          path: the file to write, if any, whose suffix chooses PDF, SVG or PNG.
          metric: the column on the y axis; by default the comparison's metric.
          x: the column on the x axis. Or an option whose values are settings, such as "mu", or "partition" for
            "dirichlet:0.1" and "dirichlet:1"; each point is then a `final` result.
          settings: the names of the settings to plot; by default all.
          methods: the names of the methods to plot; by default all.
          **look: arguments of `plot.plot_bands`, such as `log_x`, `smooth`, `size` and `ylim`.

        Returns:
          The path, or without one a matplotlib figure that you can edit. A notebook shows both as the figure.
        """
        metric = metric or self.metric
        if not any(x in cell.curves for cell in self.cells) and x in _sensitivity.varied(self, fewest=1):
            having(self, metric)  # which refuses an unknown one
            return _sensitivity.figure(_layout.chosen(self, methods, settings), path, metric, x, look)
        with_x = {key_of(cell) for cell in having(self, x)} - _caveats.uncounted(self, x)
        drawn = [cell for cell in having(self, metric) if key_of(cell) in with_x]
        asked = [c for c in having(self, metric) if c.method in (methods or [c.method])]
        asked = [c for c in asked if settings is None or c.setting in settings]
        if left_out := dict.fromkeys(cell.method for cell in asked if key_of(cell) not in with_x):
            timed = "Give compare(clock='exponential:1') to time all methods alike"
            fix = timed if x == "simulated_seconds" else "Give the other methods as `methods` to draw only those"
            messages.warn(
                messages.Notice,
                f"figure(x={x!r}): {x} is not recorded for {', '.join(left_out)}, so the figure leaves out these "
                "methods",
                fix,
            )
        panels = {}
        for setting in dict.fromkeys(setting for _, setting in keys_of(self)) if settings is None else settings:
            if cells := self._chosen(drawn, setting, methods):
                panels[setting] = self._panel(cells, metric, x)
        if not panels and not self.finished:
            panels[""] = plot.Panel({"waiting": ([np.nan], [[np.nan]])})
        labels: dict[str, Any] = {
            "xlabel": label_of(self, x)[0],
            "ylabel": label_of(self, metric)[0],
            "log_y": _columns.is_logarithmic(self, metric),
        }
        labels["shared_axes"] = _figures.differing_in_compression(self, list(panels))
        if x == "round":
            labels["marks"] = {setting: _figures.events(self, setting) for setting in panels}
        if any(panel.target is not None for panel in panels.values()):
            labels["cost_text"] = _figures.costs_to_target(self, x)
        return _figures.draw(self, path, panels, labels | look)

    def table(
        self,
        path: str | os.PathLike | None = None,
        *,
        style: str | None = None,
        columns: Sequence[str] | None = None,
        beside: Mapping[str, Mapping[Any, Any]] | None = None,
        methods: Sequence[str] | None = None,
        settings: Sequence[str] | None = None,
        against: str | None = None,
    ) -> str:
        """Returns a table of mean ± deviation over seeds, with the best mean of each column and setting marked.

        | column | holds |
        |---|---|
        | a metric or cost, such as `"loss"` or `"bytes_up"` | its `final` value |
        | `"round_to_target"`, `"bytes_up_to_target"`, ... | the cost until the target is reached |
        | `"best"`, `"best_round"` | the metric at each seed's best evaluation, and the round of that |
        | `"last"`, `"last_5"`, ... | the metric at the last evaluation, or its mean over the last 5 |
        | `"success_at_attack_end"` | the attack's success rate at the first evaluation from `attack_end` on |
        | `"lifespan"` | the rounds from `attack_end` until the attack's success rate has fallen to 50 % |
        | `"dropped_in_all"` | the messages of a run that were dropped because they were not finite |
        | `"accuracy/photo"`, `"mean_accuracy"`, `"worst_accuracy"` | a metric on a named test set, or over all |
        | `"accuracy/average"`, `"forgetting"`, `"backward_transfer"` | the results of tasks |
        | `"accuracy/trained"`, `"accuracy/unlearned"` | a metric after the first two stages of unlearning |
        | `"chosen_round"` | the round of each seed's result |
        | `"tuned"` | the values that tuning chose |

        Args:
          path: a file to write the table to.
          style: `"text"`, `"markdown"`, `"latex"` (booktabs) or `"csv"`; by default the ending of `path` tells.
          columns: by default the metric, rounds and bytes to the target, what is measured of an attack, and the tuned
            values, where they apply. With one column, settings stand side by side, grouped by their first part.
          beside: columns of your own, such as `{"paper": {"FedAvg": 81.2}}`, by method or by `(method, setting)`.
          methods: the labels of those to show, in this order; by default all.
          settings: the same for the settings.
          against: the label of a method. The table then has the `difference` of each other method to it, in the metric
            or else in the first column, corrected for the number of these differences.

        Returns:
          The table with its caption; CSV has none. A notebook shows text and Markdown as a formatted table.
        """
        style = _tables.style_of(path, style)
        text = _layout.table(
            self, style, columns=columns, beside=beside, methods=methods, settings=settings, against=against
        )
        if path is not None and self.run.writer:
            file = _files.stored(path).absolute()
            file.parent.mkdir(parents=True, exist_ok=True)
            _files.write(file, text + "\n")
        return text

    def bibtex(self) -> str:
        """The BibTeX of the papers that its methods declare; a comment names each paper that jfed has no entry for."""
        from jfed.report import _references  # which few programs need

        return _references.bibtex(self)

    def _at_best(self, cell: Cell, metric: str) -> np.ndarray:
        """A metric in the chosen round of each seed, [K]; a result of a run's end stays what it is."""
        curves = until_divergence(cell, metric)
        rounds = self.chosen_round(*key_of(cell))
        points = (cell.curves["round"] == rounds[:, None]).argmax(1).clip(max=curves.shape[1] - 1)
        return np.where(np.isnan(rounds), np.nan, curves[np.arange(len(curves)), points])

    def _chosen(self, cells: list[Cell], setting: str, methods: Sequence[str] | None) -> list[Cell]:
        """Those of the `cells` in a setting that have one of the `methods`, in their order."""
        keys = keys_of(self)
        known = list(dict.fromkeys(method for method, _ in keys))
        asked = methods or known
        here = [method for method in asked if (method, setting) in keys]
        for mistaken in [method for method in asked if method not in known or not here]:
            self.cell(mistaken, setting)  # which raises an error with the choices
        return [cell for method in here for cell in cells if key_of(cell) == (method, setting)]

    def _from_start(self, cell: Cell, x: str, metric: str) -> tuple[np.ndarray, np.ndarray]:
        """Two curves [K, P]; on a problem they begin before the first round."""
        at, values = column_of(cell, x), until_divergence(cell, metric)
        facts = next((plan.facts for plan in self.plans if key_of(plan) == key_of(cell)), {})
        start = json.loads(facts.get("at_start", "{}"))
        if metric not in start or not is_cost(x):
            return at, values
        return np.insert(at, 0, 0, 1), np.insert(values, 0, start[metric], 1)

    def _panel(self, cells: list[Cell], metric: str, x: str) -> plot.Panel:
        per_x, per_y = label_of(self, x)[1], label_of(self, metric)[1]
        curves = {cell.method: self._from_start(cell, x, metric) for cell in cells}
        curves = {method: (per_x * at.mean(0), per_y * values) for method, (at, values) in curves.items()}
        if any(len(at) != values.shape[1] for at, values in curves.values()):
            name = x if any(len(at) < values.shape[1] for at, values in curves.values()) else metric
            raise ValueError(
                f"figure(metric={metric!r}, x={x!r}): {name} was recorded only at the end of a run, so there is no "
                "curve to draw. Show it with table(columns=[...]), or record a curve with compare(evaluate=...)."
            )
        notes = {c.method: _tables.in_seeds("diverged", self.diverged(*key_of(c))) for c in cells}
        target = cells[0].target
        if metric != self.metric or target is None:
            return plot.Panel(curves, notes=notes)
        costs = {c.method: per_x * self.to_target(*key_of(c), cost=x) for c in cells if c.target == target}
        for method, own in costs.items():
            if not np.isfinite(own).all():
                notes[method] = notes[method] or _tables.in_seeds("not reached", ~np.isfinite(own))
        return plot.Panel(curves, per_y * target, {method: own.mean() for method, own in costs.items()}, notes)


def read_comparison(folder: str | os.PathLike, *, partial: bool = False) -> Comparison:
    """Reads the folder of a `run.compare`, to draw its figure and table anew.

    With `partial=True` it also reads a comparison that jobs are still working on. Each cell then has only its finished
    seeds, whose numbers are its `seeds`; tables show the other cells as waiting, and say how many runs are done.

    Raises:
      ValueError: if the folder holds no comparison, or without `partial` one that has not finished.
    """
    folder = _files.stored(folder).absolute()
    if not (folder / "cells.json").is_file():
        if (folder / _colours.INDEX).is_file() and (first := min(folder.glob("*/cells.json"), default=None)):
            raise ValueError(
                f"read_comparison({folder}): this folder holds several experiments. Give the folder of one, such as "
                f"{first.parent}, or see them all with report.write_page."
            )
        raise ValueError(
            f"read_comparison({folder}): this folder holds no comparison. Give the folder that run.compare was given "
            "as `out`."
        )
    _formats.check_file(folder / "cells.json", _formats.COMPARISON)
    try:
        index = _files.read_json(folder / "cells.json")
        plans = read_plans(folder, index)
        cells = [cell for cell in map(read_cell, plans) if cell is not None]
        all_done = sum(len(cell.seeds) for cell in cells) == sum(plan.seeds for plan in plans)
        finished = all_done and all(plan.at_grid_edge is not None for plan in plans)
        run = Run(folder, _files.read_json(folder / "config.json")["config"], writer=True)
        orders = {name: _ORDERS[order].__name__ for name, order in index.get("orders", {}).items()}
        result = Comparison(run, cells, index["metric"], index["last"], index["caption"], orders, finished, plans)
        result = dataclasses.replace(result, result=index.get("result", "last"), words=read_words(index))
        metric, planned = _sets.metric_of(result, result.metric), {key_of(plan): plan for plan in plans}
        cells = [_sets.with_stages(cell, planned[key_of(cell)], metric, result.order()) for cell in cells]
        if any("bits" in plan.facts for plan in plans):
            cells = [with_bits(cell, planned[key_of(cell)]) for cell in cells]
        if any("tokens" in plan.facts for plan in plans):
            cells = [with_costs_of_steps(cell, planned[key_of(cell)]) for cell in cells]
        sentences = tuple((str(text), int(rank)) for text, rank in index.get("sentences", ()))
        result = dataclasses.replace(result, cells=cells, colours=_colours.of_paper(folder.parent), sentences=sentences)
    except _files.MISFIT as error:
        raise ValueError(
            f"read_comparison({folder}): a file of this comparison is damaged ({error}). Restore the folder from a "
            "backup, or run the comparison again in a new folder."
        ) from error
    if not (finished or partial):
        raise ValueError(
            f"read_comparison({folder}): the comparison has not finished; run it again with resume=True or --resume. "
            "To read only the finished runs, give partial=True."
        )
    return result
