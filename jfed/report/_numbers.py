"""Numbers that summarise curves, seeds and clients.

Notation: S settings of a grid, K seeds, P evaluations.
"""

import math
from collections.abc import Callable, Mapping, Sequence
from typing import Any

import numpy as np

from jfed.report._orders import known_order as known_order
from jfed.report._orders import order_of as order_of

_SOUND_LOSS = 1e4  # in training; far below those that precede an overflow


def ending(curves: np.ndarray, last: float) -> np.ndarray:
    """The mean of the `last` evaluations, a number or a share of them: [..., P] -> [...]."""
    return curves[..., -max(int(last if last >= 1 else last * curves.shape[-1]), 1) :].mean(-1)


def logarithm(values: Any) -> Any:
    """That of errors, which stays finite at 0 and below."""
    return np.log(np.maximum(values, np.finfo(float).tiny))


def diverged(curves: Mapping[str, Any]) -> np.ndarray:
    """Whether each run has diverged, from its curves by name: [..., P] -> [...].

    It has if, at its last evaluation, "loss" is not finite, "diverged" is positive, or all clients were dropped, so
    that "train_loss" is NaN and "dropped" is positive.

    >>> diverged({"accuracy": [[0.5, 0.9], [0.5, 0.9]], "loss": [[1.0, 0.3], [1.0, math.nan]]}).tolist()
    [False, True]
    """
    return diverged_from(curves)[..., -1]


def diverged_from(curves: Mapping[str, Any]) -> np.ndarray:
    """True from the evaluation on after which a run shows a sign of `diverged` without a break, [..., P]."""

    def curve(name: str) -> np.ndarray:
        return np.asarray(curves.get(name, 0.0), float)

    all_dropped = np.isnan(curve("train_loss")) & (curve("dropped") > 0)
    # A model that rules out the class of a test example has an infinite loss.
    is_infinite = np.isposinf(curve("loss"))
    trains_well = np.asarray(curves.get("train_loss", math.nan), float) < _SOUND_LOSS
    signs = ~(np.isfinite(curve("loss")) | is_infinite & trains_well) | (curve("diverged") > 0) | all_dropped
    signs = np.broadcast_to(signs, np.broadcast_shapes(*map(np.shape, curves.values())))
    return np.logical_and.accumulate(signs[..., ::-1], -1)[..., ::-1]


def best_index(curves: Mapping[str, Any], metric: str, order: Callable, last: float = 1) -> int | None:
    """Finds the setting with the best mean over seeds, among those whose seeds all have a finite result.

    A setting with a seed that has `diverged` is never the best. A loss that is NaN at every evaluation of every
    setting is no sign of divergence, since labels that the model has no class for cause that.

    Args:
      curves: [S, K, P] by name.
      metric: the name of the curve that decides.
      order: `max` if more of it is better, `min` if less is.
      last: the number, or the share, of evaluations whose mean is the result of a run.

    Returns:
      The index of the setting, the first of equal ones; None if no setting has a result.

    >>> best_index({"accuracy": [[[0.9]], [[0.7]]], "loss": [[[math.nan]], [[0.6]]]}, "accuracy", max)
    1
    """
    with np.errstate(over="ignore", invalid="ignore"):
        results = ending(np.asarray(curves[metric], float), last).mean(1)
    if "loss" in curves and np.isnan(curves["loss"]).all():
        curves = {**curves, "loss": np.zeros(np.shape(curves["loss"]))}
    sound = np.isfinite(results) & ~diverged(curves).any(1)
    return order(np.flatnonzero(sound).tolist(), key=results.__getitem__, default=None)


def at_edge(tried: Mapping[str, Sequence], chosen: Mapping[str, Any]) -> list[str]:
    """The names whose `chosen` value is the lowest or highest of several numbers that were `tried`.

    >>> at_edge({"rate": [0.1, 1.0], "mu": [0, 1, 2], "norm": ["a", "b"]}, {"rate": 1.0, "mu": 1, "norm": "a"})
    ['rate']
    """
    arrays = {name: np.asarray(values) for name, values in tried.items() if all(map(_is_real, values))}
    edges = {name: (x.min(), x.max()) for name, x in arrays.items() if len(np.unique(x)) > 1}
    return [name for name, ends in edges.items() if name in chosen and chosen[name] in ends]


def _is_real(value: Any) -> bool:
    return not isinstance(value, Sequence) and np.ndim(value) == 0 and np.asarray(value).dtype.kind in "iuf"


def rounds_to(rows: list[dict[str, Any]], name: str, target: float, *, order: Callable | None = None) -> float | None:
    """Computes the rounds until the best `name` so far reaches `target`, by linear interpolation between rows.

    McMahan et al. 2017 (arXiv:1602.05629) read their curves in this way.

    Args:
      rows: the rows of a run, in the order of their rounds.
      name: the name of the metric. A value of None counts as no improvement.
      target: the value to reach.
      order: `max` if higher is better, `min` if lower is; by default `min` for losses, errors and perplexities.

    Returns:
      The number of rounds, or None if the target is never reached.

    >>> rounds_to([{"round": 1, "a": 0.5}, {"round": 2, "a": 0.3}, {"round": 3, "a": 0.9}], "a", 0.7)
    2.5
    """
    values = [math.nan if row[name] is None else row[name] for row in rows]
    return reached([row["round"] for row in rows], values, target, order=order_of("rounds_to", name, order))


def reached(at: Sequence[float], values: Sequence[float], target: float, *, order: Callable = max) -> float | None:
    """Finds where the best of `values` so far reaches `target`, by linear interpolation between points.

    Args:
      at: increasing rounds, seconds or bytes, one for each value.
      values: the values of a metric. NaN counts as no improvement.
      target: the value to reach.
      order: `max` if higher is better, `min` if lower is.

    Returns:
      The rounds, seconds or bytes, or None if the target is never reached.

    >>> reached([10.0, 20.0, 30.0], [0.5, 0.3, 0.9], 0.7)
    25.0
    """
    if order_of("reached", "", order) is min:
        values, target = [-value for value in values], -target
    before, best = 0.0, -math.inf
    for place, value in zip(at, values, strict=True):
        if value >= target:
            share = 1.0 if best == -math.inf else (target - best) / (value - best)
            return float(before + share * (place - before))
        before, best = place, max(best, value) if value == value else best
    return None


def costs_to(
    rows: list[dict[str, Any]], name: str, target: float, *, order: Callable | None = None
) -> dict[str, float | None]:
    """The costs of a run until the best value of a metric reaches `target`, interpolated as in `reached`.

    Args:
      rows: the rows that `experiment.record` wrote, in the order of their rounds.
      name: the name of the metric. A value of None counts as no improvement.
      target: the value to reach.
      order: `max` if higher is better, `min` if lower is; by default `min` for losses, errors and perplexities.

    Returns:
      A dict with `rounds_to_target`, `bytes_up_to_target` and, if the run has them, `simulated_seconds_to_target`,
      `joules_to_target` and `paid_to_target`. Each is None if the target is never reached. `experiment.conclude` shows
      them.

    >>> rows = [{"round": 1, "accuracy": 0.5, "bytes_up": 10}, {"round": 2, "accuracy": 0.9, "bytes_up": 20}]
    >>> costs_to(rows, "accuracy", 0.7)
    {'rounds_to_target': 1.5, 'bytes_up_to_target': 15.0}
    """
    values = [math.nan if row.get(name) is None else row[name] for row in rows]
    order = order_of("costs_to", name, order)
    columns = {"rounds": "round"} | {x: x for x in ("bytes_up", "simulated_seconds", "joules", "paid")}
    return {
        f"{cost}_to_target": reached([row[column] for row in rows], values, target, order=order)
        for cost, column in columns.items()
        if rows and all(column in row for row in rows)
    }


def worst_tenth(values: Any) -> float:
    """Computes the mean of the lowest `max(1, floor(N / 10))` of N numbers, a common fairness measure.

    NaNs, which stand for clients without examples, are left out. Source: Li et al. 2020, arXiv:1905.10497.

    >>> worst_tenth([0.5, 0.1, 0.9, math.nan])
    0.1
    """
    values = np.sort(np.asarray(values, float).ravel())
    values = values[np.isfinite(values)]
    return float(values[: max(1, len(values) // 10)].mean())


def mean_and_std(values: Any, digits: int = 1) -> str:
    """Formats mean and sample standard deviation as a cell of a table; `-` if a value is not finite.

    >>> mean_and_std([83.0, 84.0, 85.0]), mean_and_std([84.0]), mean_and_std([84.0, math.nan])
    ('84.0 ± 1.0', '84.0', '-')
    """
    values = np.asarray(values, float).ravel()
    if not values.size or not np.all(np.isfinite(values)):
        return "-"
    spread = f" ± {values.std(ddof=1):.{digits}f}" if values.size > 1 else ""
    return f"{values.mean():.{digits}f}{spread}"


def spread(name: str, values: Any) -> dict[str, float]:
    """Returns the mean and, of several values, the sample standard deviation as entries of a summary.

    >>> spread("accuracy", [0.5, 0.25, 0.75])
    {'accuracy': 0.5, 'accuracy_std': 0.25}
    """
    values = np.asarray(values, float).ravel()
    std = {f"{name}_std": float(values.std(ddof=1))} if values.size > 1 else {}
    return {name: float(values.mean())} | std


def fairness(values: Any) -> dict[str, float]:
    """Computes how evenly a metric is distributed over clients: mean, worst and best tenth, and variance.

    `worst_tenth` and `best_tenth` are means over `max(1, floor(N / 10))` clients. The variance is over
    all N clients, in squared units of the values; for accuracies in per cent it is that of Li et al. 2020
    (arXiv:1905.10497), Table 1. NaNs, which stand for clients without examples, and infinities are left out.

    >>> spread = fairness([50.0, 10.0, 90.0, math.nan])
    >>> print({name: round(value, 1) for name, value in spread.items()})
    {'mean': 50.0, 'worst_tenth': 10.0, 'best_tenth': 90.0, 'variance': 1066.7}
    """
    values = np.asarray(values, float).ravel()
    values = values[np.isfinite(values)]
    return {
        "mean": float(values.mean()),
        "worst_tenth": worst_tenth(values),
        "best_tenth": -worst_tenth(-values),
        "variance": float(values.var()),
    }
