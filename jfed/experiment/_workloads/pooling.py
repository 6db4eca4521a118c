"""The metrics of the test rows of all sites together, from statistics that tell of no single row.

    F1, balanced accuracy, MCC   exact, from the counts of each class
    R2, and means such as MAE    exact, from moments
    AUC, average precision       `estimated_NAME`, from groups of five rows with neighbouring scores; the exact value
                                 needs the score and the label of each row
    any other                    `site_mean_NAME`, the mean of the sites' values, weighted by their rows

Notation: N sites, K classes, G groups.
"""

import dataclasses
import math
from collections.abc import Iterator, Mapping, Sequence
from typing import Any

import numpy as np

from jfed.experiment._workloads.host_metrics import Scored
from jfed.metrics import formulas
from jfed.metrics.named import Metric
from jfed.metrics.predictions import Counts, Layout, Predictions

Statistics = dict[str, Any]
"""What one site sends of its predictions, as JSON."""

_GROUP, _MOST_GROUPS = 5, 1000  # rows of a group, at least; and groups of a class at one site
_OF_COUNTS = (
    *(formulas.f1, formulas.f1_macro, formulas.f1_micro, formulas.f1_weighted, formulas.balanced_accuracy),
    *(formulas.mcc, formulas.dice, formulas.iou, formulas.miou),
)
_OF_RANKS = (formulas.auc, formulas.auc_weighted, formulas.auc_micro, formulas.average_precision)
_OF_MOMENTS = (formulas.r2, formulas.rmse)
_MEANS = (formulas.mae, formulas.mse, formulas.top5_accuracy)
_ESTIMATED, _SITE_MEAN = "estimated_", "site_mean_"


def with_columns(scored: Scored) -> Scored:
    """Adds the metrics under other names that stand for those which cannot be pooled; at one site they are equal."""
    added = {}
    for name, metric in scored.metrics.items():
        if metric.function in _OF_RANKS:
            text = f"The {name} of all sites, estimated from groups of at least {_GROUP} rows; that of one is exact."
            added[_ESTIMATED + name] = metric._replace(text=text)
        elif metric.function not in (*_OF_COUNTS, *_OF_MOMENTS, *_MEANS):
            added[_SITE_MEAN + name] = metric._replace(text=f"The mean of the sites' {name}, weighted by their rows.")
    scored = scored._replace(metrics={**scored.metrics, **added})
    return scored._replace(shown=tuple(column_of(scored, name) for name in scored.shown))


def column_of(scored: Scored, name: str) -> str:
    """The column in which a study has a metric over all sites; `scored` is a result of `with_columns`."""
    return next((prefix + name for prefix in (_ESTIMATED, _SITE_MEAN) if prefix + name in scored.metrics), name)


def statistics(metrics: Mapping[str, Metric], found: Predictions, rows: int) -> Statistics:
    """What these metrics need of the predictions for the rows of one site; nothing if it has very few."""
    functions, own = {metric.function for metric in metrics.values()}, Statistics()
    if rows < _GROUP:
        return own
    if functions & {*_OF_COUNTS}:
        own["counts"] = np.array(found.counts()).tolist()
    if functions & {*_OF_RANKS}:
        own["groups"] = [_groups(*pair) for pair in found.scores(log_odds=True)]
    if functions & {*_OF_MOMENTS}:
        targets, _ = found.numbers()
        own["moments"] = [targets.mean(), targets.var(), formulas.mse(found)]
    return own


def pooled(
    scored: Scored, each: Mapping[str, np.ndarray], of_sites: Sequence[Statistics], rows: np.ndarray
) -> dict[str, float]:
    """The metrics over all sites.

    Args:
      scored: a result of `with_columns`.
      each: all metrics at each site, [N], also the usual ones such as the loss.
      of_sites: the `statistics` of each site.
      rows: the labelled test rows of each site, [N]; 0 if it keeps its scores.

    Returns:
      The value of each column. A site whose model gives NaN makes it NaN.
    """
    tells, results = rows > 0, {}
    if not tells.any():  # a loss of NaN would mean divergence
        return {name: math.nan for name in each if name != "loss" and column_of(scored, name) == name}
    of_sites, rows = [own for own, told in zip(of_sites, tells, strict=True) if told], rows[tells]
    for name, values in each.items():
        function = scored.metrics[name].function if name in scored.metrics else None
        if column_of(scored, name) != name:
            continue
        if function is None or function in _MEANS:
            results[name] = np.average(values[tells], weights=rows)
        elif function not in (*_OF_COUNTS, *_OF_RANKS, *_OF_MOMENTS):
            results[name] = formulas._mean(values[tells], rows)
        elif not all(of_sites):
            results[name] = math.nan
        elif function in _OF_MOMENTS:
            results[name] = _of_moments(np.array([own["moments"] for own in of_sites]), rows)[function]
        else:
            found: Any = _Together(of_sites, "counts" if function in _OF_COUNTS else "groups")
            results[name] = function(found)
    return results


def _groups(positive: np.ndarray, negative: np.ndarray) -> list[list[float]]:
    """The mean score, the positives and the negatives of each group, [G, 3]; none if the site has too few rows."""
    scores, is_positive = np.append(positive, negative), np.arange(len(positive) + len(negative)) < len(positive)
    values, place, rows = np.unique(scores, return_inverse=True, return_counts=True)  # equal scores stay together
    size, group, filled, number = max(_GROUP, len(scores) // _MOST_GROUPS), np.zeros(len(values), int), 0, 0
    for i, count in enumerate(rows.tolist()):
        group[i], filled = number, filled + count
        if filled >= size:
            number, filled = number + 1, 0
    if not number:
        return []
    of_row = np.minimum(group, number - 1)[place]  # the rest joins the last group
    sizes, positives = np.bincount(of_row), np.bincount(of_row, is_positive)
    means = np.float32(np.bincount(of_row, scores) / sizes)  # so that rounding in this sum parts no equal scores
    return np.stack([means, positives, sizes - positives], 1).tolist()


def _of_moments(moments: np.ndarray, rows: np.ndarray) -> dict[Any, float]:
    """R2 and RMSE from the mean and the variance of each site's labels, and its mean squared error, [N, 3]."""
    means, variances, errors = moments.T
    variance = np.average(variances + (means - np.average(means, weights=rows)) ** 2, weights=rows)
    error = np.average(errors, weights=rows)
    return {formulas.r2: 1 - error / variance if variance else math.nan, formulas.rmse: math.sqrt(error)}


@dataclasses.dataclass(frozen=True)
class _Together:
    """As much of the `Predictions` of all sites as the formulas read, from one entry of their statistics."""

    of_sites: Sequence[Statistics]
    entry: str
    layout = Layout(width=0, several=False)  # a row of a table has one label

    @property
    def is_binary(self) -> bool:
        return len(self.counts().true) == 2

    def counts(self) -> Counts:
        if self.entry == "counts":
            return Counts(*np.sum([own["counts"] for own in self.of_sites], 0))
        true = np.array([len(positive) for positive, _ in self.scores(log_odds=True)])
        return Counts(0 * true, 0 * true, true)

    def scores(self, *, log_odds: bool) -> Iterator[tuple[np.ndarray, np.ndarray]]:
        assert log_odds
        for of_class in zip(*(own["groups"] for own in self.of_sites), strict=True):
            means, positives, negatives = np.reshape([group for own in of_class for group in own], (-1, 3)).T
            yield np.repeat(means, positives.astype(int)), np.repeat(means, negatives.astype(int))
