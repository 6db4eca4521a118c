"""Finds the best and the quickest setting of a sweep, and tabulates all settings."""

from collections.abc import Callable
from typing import Any, NamedTuple

import numpy as np

from jfed import report
from jfed.report._numbers import order_of
from jfed.run.sweep import Sweep


def best_setting(result: Sweep, metric: str, *, order: Callable | None = None) -> dict[str, float]:
    """Returns the setting with the best final metric, averaged over seeds; settings that diverge are never best.

    `order` is `max` if more is better, `min` if less is; by default `min` for losses, errors and perplexities.
    """
    best = _best("best_setting", result, metric, order)
    if best is None:
        raise ValueError(f"best_setting({metric!r}): no setting ended finite; sweep lower learning rates.")
    return result.settings[best]


class Quickest(NamedTuple):
    """The setting that reached a target first."""

    setting: dict[str, float]
    index: int  # position in the sweep's settings
    reached: list[float | None]  # for each seed, the round (or `at`) of reaching the target; None if it did not


def quickest_setting(
    result: Sweep, metric: str, target: float, *, at: str | None = None, order: Callable | None = None
) -> Quickest:
    """Returns the setting with which most seeds reach a target, and of several the quickest on average.

    A seed that does not reach the target counts with its whole length. If no seed of any setting reaches it, the
    setting with the best final metric is chosen.

    Curves are interpolated as in `report.reached`, over rounds or over a rising metric `at`, such as seconds. `order`
    is that of `best_setting`.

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


def at_grid_edge(result: Sweep, setting: dict[str, float]) -> list[str]:
    """Lists the hyperparameters of a setting that are at the edge of the grid, where a better value may lie beyond.

    >>> at_grid_edge(Sweep([{"mu": m, "rate": 0.1} for m in (0.0, 0.1, 0.2)], (), {}, (), 1), {"mu": 0.2, "rate": 0.1})
    ['mu']
    """
    tried = {name: {one[name] for one in result.settings} for name in setting}
    ends = {name: (min(values), max(values)) for name, values in tried.items() if len(values) > 1}
    return [name for name, value in setting.items() if value in ends.get(name, ())]


at_an_end = at_grid_edge


def sweep_table(result: Sweep, metric: str, *, order: Callable | None = None, title: str = "Sweep") -> str:
    """Formats a sweep as a table: one row per setting, with the mean over seeds of every final metric.

    With several seeds, `<name>_std` is the sample standard deviation. A star marks the setting that
    `best_setting(result, metric, order=order)` returns.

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
    rows = []
    for i, setting in enumerate(result.settings):
        row: dict[str, Any] = dict(setting)
        for name, curve in result.curves.items():
            row |= report.spread(f"final {name}" if name in setting else name, curve[i, :, -1])
        rows.append(row | {"best": "*" if i == best else ""})
    return report.table(title, rows)


def _best(where: str, result: Sweep, metric: str, order: Callable | None) -> int | None:
    _check_metric(where, result, metric)
    order = order_of(where, metric, order)
    means = result.curves[metric][:, :, -1].mean(1)
    sound = [i for i, mean in enumerate(means) if np.isfinite(mean)]
    return order(sound, key=lambda i: means[i]) if sound else None


def _check_metric(where: str, result: Sweep, metric: str) -> None:
    if metric not in result.curves:
        raise ValueError(f"{where}(metric={metric!r}): the sweep evaluated {sorted(result.curves)}; name one of them.")
