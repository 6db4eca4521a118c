"""Reads the results of a sweep or a grid: the best and the quickest setting, and a table of all."""

from collections.abc import Callable
from typing import NamedTuple

import numpy as np

from jfed import report
from jfed.experiment.sweeps import Sweep
from jfed.report._cells import final_rows
from jfed.report._numbers import at_edge, best_index, order_of


def best_setting(result: Sweep | report.Grid, metric: str, *, order: Callable | None = None) -> dict[str, float]:
    """Returns the setting with the best final metric, averaged over seeds; settings that diverge are never best.

    Args:
      result: the result of `sweep`.
      metric: the name of an evaluated metric.
      order: `max` if higher is better, `min` if lower is; by default `min` for losses, errors and perplexities.

    Returns:
      The hyperparameters of that setting, by name.
    """
    best = _best("best_setting", result, metric, order)
    if best is None:
        raise ValueError(
            f"best_setting({metric!r}): no setting ended with a finite value of this metric, so all runs seem to have "
            "diverged. Sweep lower learning rates."
        )
    return result.settings[best]


class Quickest(NamedTuple):
    """The setting that reached a target first."""

    setting: dict[str, float]
    index: int  # type: ignore[assignment]  # position in the sweep's settings
    reached: list[float | None]  # for each seed, the round (or `at`) of reaching the target; None if it did not


def quickest_setting(
    result: Sweep | report.Grid, metric: str, target: float, *, at: str | None = None, order: Callable | None = None
) -> Quickest:
    """Returns the setting with which most seeds reach a target, and of several the quickest on average.

    A seed that does not reach the target counts with its whole length. If no seed of any setting reaches it, the
    setting with the best final metric is chosen.

    Args:
      result: the result of `sweep`.
      metric: the name of an evaluated metric.
      target: the value to reach. Curves are interpolated linearly, as in `report.reached`.
      at: the name of an increasing metric, such as seconds, that measures the cost; by default rounds do.
      order: `max` if higher is better, `min` if lower is; by default `min` for losses, errors and perplexities.

    Returns:
      A `Quickest` with the setting, its index, and the cost at which each seed reaches the target.

    >>> curves = {"accuracy": np.array([[[0.25, 0.5]], [[0.5, 1.0]]])}
    >>> result = Sweep([{"mu": 0.0}, {"mu": 0.1}], np.array([10, 20]), curves, (), 1)
    >>> quickest_setting(result, "accuracy", 0.75)
    Quickest(setting={'mu': 0.1}, index=1, reached=[15.0])
    """
    for name in (metric,) if at is None else (metric, at):
        _check_metric("quickest_setting", result, name)
    order = order_of("quickest_setting", metric, order)
    values = result.curves[metric]  # [settings, seeds, points]
    places = np.broadcast_to(result.rounds, values.shape) if at is None else result.curves[at]
    reached = [
        [report.reached(*curve, target, order=order) for curve in zip(*of_setting, strict=True)]
        for of_setting in zip(places, values, strict=True)
    ]

    def rank(i: int) -> tuple[float, ...]:
        counted = [end if r is None else r for r, end in zip(reached[i], places[i, :, -1], strict=True)]
        final = values[i, :, -1].mean() * (1 if order is min else -1)
        return sum(r is None for r in reached[i]), float(np.mean(counted)), final if np.isfinite(final) else np.inf

    best = min(range(len(values)), key=rank)
    return Quickest(result.settings[best], best, reached[best])


def at_grid_edge(result: Sweep | report.Grid, setting: dict[str, float]) -> list[str]:
    """Lists the hyperparameters of a setting that are at the edge of the grid, where a better value may lie beyond.

    >>> at_grid_edge(Sweep([{"mu": m, "rate": 0.1} for m in (0.0, 0.1, 0.2)], (), {}, (), 1), {"mu": 0.2, "rate": 0.1})
    ['mu']
    """
    return at_edge({name: [one[name] for one in result.settings] for name in setting}, setting)


def sweep_table(
    result: Sweep | report.Grid, metric: str, *, order: Callable | None = None, title: str = "Sweep"
) -> str:
    """Formats a sweep as a table: one row per setting, with the mean over seeds of every final metric.

    With several seeds, `<name>_std` is the sample standard deviation.

    Args:
      result: the result of `sweep`.
      metric: the metric by which `best_setting` chooses the row that is marked with a star.
      order: `max` if higher is better, `min` if lower is; by default `min` for losses, errors and perplexities.
      title: the title of the table.

    Returns:
      The table as text.

    >>> curves = {"accuracy": np.array([[[0.5], [0.7]], [[0.8], [0.9]]])}
    >>> result = Sweep([{"mu": 0.0}, {"mu": 0.1}], np.array([10]), curves, (), 1)
    >>> print(sweep_table(result, "accuracy"))
    Sweep
       mu   accuracy   accuracy_std   best
     ──────────────────────────────────────
        0        0.6         0.1414
      0.1       0.85        0.07071   *
    """
    best = _best("sweep_table", result, metric, order)
    rows = final_rows(result.settings, result.curves)
    return report.table(title, [{**row, "best": "*" if i == best else ""} for i, row in enumerate(rows)])


def _best(where: str, result: Sweep | report.Grid, metric: str, order: Callable | None) -> int | None:
    _check_metric(where, result, metric)
    return best_index(result.curves, metric, order_of(where, metric, order))


def _check_metric(where: str, result: Sweep | report.Grid, metric: str) -> None:
    if metric not in result.curves:
        raise ValueError(
            f"{where}(metric={metric!r}): the sweep evaluated {sorted(result.curves)}, but not this metric. Give one "
            "of those names."
        )
