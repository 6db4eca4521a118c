"""The formulas of the metrics, in numpy. A mean over classes leaves out those for which a formula is not defined.

Metrics of a ranking compare log-odds or logits, since the probabilities of large logits round to 0 or 1 and would tie.
"""

import itertools
import math
from collections.abc import Callable
from typing import Any

import numpy as np

from jfed.metrics.predictions import Counts, Predictions


def _ratio(above: Any, below: Any) -> np.ndarray:
    return above / np.where(below > 0, below, np.nan)


def _mean(values: Any, weights: Any = 1) -> float:
    weights = np.isfinite(values) * weights
    return float(_ratio(np.nansum(values * weights), np.sum(weights)))


def _area(positive: np.ndarray, negative: np.ndarray) -> float:
    """The share of pairs in which the positive score is the higher one; a tie counts half."""
    positive, negative = np.sort(positive), np.sort(negative)
    wins = negative.searchsorted(positive, "left").sum() + negative.searchsorted(positive, "right").sum()
    return float(_ratio(wins, 2.0 * len(positive) * len(negative)))


def _precision_area(positive: np.ndarray, negative: np.ndarray) -> float:
    """The mean of the precisions at the thresholds of the positive scores."""
    positive, negative = np.sort(positive), np.sort(negative)
    true, false = (len(scores) - scores.searchsorted(positive) for scores in (positive, negative))
    return _mean(true / (true + false))


def _one_against_rest(area: Callable, found: Predictions, weights: Any = 1) -> float:
    if found.is_binary:
        _, of_positive_class = found.scores(log_odds=True)
        return area(*of_positive_class)
    return _mean(np.array([area(*pair) for pair in found.scores(log_odds=True)]), weights)


def auc(found: Predictions) -> float:
    """The area under the ROC curve: of class 1 for two classes, else the macro mean of one against the rest."""
    return _one_against_rest(_area, found)


def auc_weighted(found: Predictions) -> float:
    """The area under the ROC curve of one class against the rest, weighted by the sizes of the classes."""
    return _one_against_rest(_area, found, found.counts().true)


def auc_micro(found: Predictions) -> float:
    """The area under one ROC curve of the probabilities of all classes against one-hot labels."""
    return _area(*map(np.concatenate, zip(*found.scores(log_odds=True), strict=True)))


def auc_ovo(found: Predictions) -> float:
    """The area under the ROC curve of one class against one, as a macro mean over all pairs."""
    _check_one_label("auc_ovo", found, "auc")
    if found.is_binary:
        return auc(found)
    of_class = {k: found.log_odds[found.labels == k] for k in np.flatnonzero(found.counts().true)}
    return _mean(
        np.array([_area(of_class[a][:, a], of_class[b][:, a]) for a, b in itertools.permutations(of_class, 2)])
    )


def average_precision(found: Predictions) -> float:
    """The area under the precision-recall curve, in steps: of class 1 for two classes, else the macro mean."""
    return _one_against_rest(_precision_area, found)


def _f1(counts: Counts) -> np.ndarray:
    return _ratio(2 * counts.hits, counts.predicted + counts.true)


def f1(found: Predictions) -> float:
    """The F1 score: of class 1 for two classes, else the macro mean over the classes that occur or are predicted."""
    return float(_f1(found.counts())[1]) if found.is_binary else f1_macro(found)


def f1_macro(found: Predictions) -> float:
    """The macro mean of the F1 scores of the classes that occur or are predicted."""
    return _mean(_f1(found.counts()))


def f1_micro(found: Predictions) -> float:
    """The F1 score of the counts of all classes together."""
    return float(_f1(Counts(*np.sum(found.counts(), 1))))


def f1_weighted(found: Predictions) -> float:
    """The mean of the classes' F1 scores, weighted by their sizes."""
    counts = found.counts()
    return _mean(_f1(counts), counts.true)


def balanced_accuracy(found: Predictions) -> float:
    """The mean recall of the classes that occur; for several labels, its mean over labels."""
    hits, predicted, true = found.counts()
    if not found.layout.several:
        return _mean(_ratio(hits, true))
    false = np.sum(found.labels == 0, (0, 1))
    recalls = np.stack([_ratio(hits, true), 1 - _ratio(predicted - hits, false)], 1)
    return _mean(np.array([_mean(pair) for pair in recalls]))


def mcc(found: Predictions) -> float:
    """The Matthews correlation coefficient."""
    _check_one_label("mcc", found, "f1")
    hits, predicted, true = np.array(found.counts(), float)
    total = true.sum()
    variances = (total**2 - predicted @ predicted) * (total**2 - true @ true)
    return float(hits.sum() * total - predicted @ true) / math.sqrt(variances) if variances else 0.0


def top5_accuracy(found: Predictions) -> float:
    """The share of labels that are among the five most probable classes."""
    _check_one_label("top5_accuracy", found, "f1")
    best = np.argsort(found.logits, kind="stable")[..., -5:]
    return float(np.any(best == found.labels[..., None], -1)[found.labels >= 0].mean())


def _foreground(found: Predictions, by_class: np.ndarray) -> np.ndarray:
    return by_class if found.layout.several else by_class[..., 1:]


def dice(found: Predictions) -> float:
    """The Dice coefficient of the pixels of all images together, as a mean over classes without the background 0."""
    return _mean(_foreground(found, _f1(found.counts())))


def dice_per_image(found: Predictions) -> float:
    """The mean of each image's Dice coefficient, without the background 0 and classes that it has and gets nowhere."""
    return _mean_of_images(_foreground(found, _f1(found.counts(by_example=True))))


def dice_per_image_of_all(found: Predictions) -> float:
    """`dice_per_image` for masks in which no class is the background."""
    return _mean_of_images(_f1(found.counts(by_example=True)))


def _mean_of_images(by_class: np.ndarray) -> float:
    return _mean(_ratio(np.nansum(by_class, 1), np.isfinite(by_class).sum(1)))


def _jaccard(counts: Counts) -> np.ndarray:
    return _ratio(counts.hits, counts.predicted + counts.true - counts.hits)


def iou(found: Predictions) -> float:
    """The intersection over union of all pixels together, as a mean over classes without the background 0."""
    return _mean(_foreground(found, _jaccard(found.counts())))


def miou(found: Predictions) -> float:
    """The intersection over union of all pixels together, as a mean over classes with the background."""
    return _mean(_jaccard(found.counts()))


def mae(found: Predictions) -> float:
    """The mean absolute error."""
    return float(np.abs(np.subtract(*found.numbers())).mean())


def mse(found: Predictions) -> float:
    """The mean squared error."""
    return float(np.square(np.subtract(*found.numbers())).mean())


def rmse(found: Predictions) -> float:
    """The root of the mean squared error of all outputs together."""
    return math.sqrt(mse(found))


def r2(found: Predictions) -> float:
    """The coefficient of determination, as a mean over the outputs whose targets vary."""
    targets, outputs = found.numbers()
    return _mean(1 - _ratio(np.square(targets - outputs).mean(0), np.var(targets - targets[0], 0)))


def _check_one_label(name: str, found: Predictions, other: str) -> None:
    if found.layout.several:
        raise ValueError(
            f"metrics: {name} needs one class for each example, but these examples have several labels each. Use the "
            f"metric {other} instead."
        )
