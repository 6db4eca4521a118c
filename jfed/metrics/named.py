"""The metrics that have names, one row each, and users' functions as metrics."""

import inspect
import math
from collections.abc import Callable, Mapping
from typing import Any, Literal, NamedTuple, get_args

import numpy as np

from jfed._base import _marks, _origins
from jfed.metrics import formulas
from jfed.metrics.predictions import Predictions

Reads = Literal["classes", "probabilities", "outputs"]
"""What a metric needs: the predicted classes, their probabilities, or the model's outputs as they are."""


class Metric(NamedTuple):
    """A number that the host computes from all labels and predictions."""

    function: Callable[[Predictions], float]
    reads: Reads
    order: Callable | None  # `min` if less is better, `max` if more is
    text: str  # its definition, for captions

    def of_predictions(self, found: Predictions) -> float:
        """Its value; NaN if no label counts, or if an output that counts is NaN."""
        if not len(found.y):
            return math.nan
        is_defined = np.isfinite(found.outputs).all() if self.reads == "outputs" else found.are_defined
        return float(self.function(found)) if is_defined else math.nan


_ROWS: tuple[tuple[str, Reads, Callable], ...] = (
    ("auc auc_weighted auc_micro auc_ovo average_precision top5_accuracy", "probabilities", max),
    ("f1 f1_macro f1_micro f1_weighted balanced_accuracy mcc dice dice_per_image iou miou", "classes", max),
    ("mae mse rmse", "outputs", min),
    ("r2", "outputs", max),
)

NAMED = {
    name: Metric(getattr(formulas, name), reads, order, getattr(formulas, name).__doc__ or "")
    for names, reads, order in _ROWS
    for name in names.split()
}
"""The metrics by name."""

_ARGUMENTS: dict[Reads, tuple[str, ...]] = {
    "probabilities": ("probabilities", "probs", "scores", "y_score", "y_prob", "y_proba"),
    "outputs": ("outputs", "logits", "pred_decision"),
}


@_origins.recorded
def of(function: Callable, *, reads: Reads | None = None, order: Callable | None = None, **arguments: Any) -> Metric:
    """Makes a metric of a function `(labels, predictions) -> number` in numpy, such as one of scikit-learn's.

    The function gets one row for each example, token or pixel that has a label; with several labels, the rows that have
    all. For two classes, the probabilities are those of class 1. With `reads="outputs"` both arrays are unchanged.

    Args:
      function: runs on the host, once for each evaluation.
      reads: "classes", "probabilities" or "outputs". By default a second argument called `probabilities`, `scores` or
        `y_score` gets probabilities, one called `outputs` or `logits` the outputs, and any other the predicted classes,
        or the outputs if the labels are numbers other than 0 and 1 with one output each.
      order: `min` if less is better, `max` if more is.
      **arguments: passed on to the function, such as `average="macro"`.

    Returns:
      The metric.

    >>> misses = of(lambda labels, classes: np.sum(labels != classes), order=min)
    >>> compute(misses, [0, 1, -100], [[2.0, 0.0], [2.0, 0.0], [2.0, 0.0]])
    1.0
    """
    if reads not in (None, *get_args(Reads)):
        raise ValueError(f"metrics.of(reads={reads!r}): choose among {', '.join(get_args(Reads))}.")
    if order not in (None, min, max):
        raise ValueError(
            f"metrics.of(order={order!r}): it must be the built-in function min or max. Pass order=min if lower values "
            "are better, or order=max if higher values are."
        )
    name, asked = _name_of(function), reads or _asked_by(function)

    def value_of(found: Predictions) -> float:
        given = asked or ("outputs" if found.is_regression else "classes")
        try:
            value = function(*_arrays(found, given), **arguments)
        except ValueError as error:
            raise ValueError(
                f"The metric {name} failed when called with the labels and the {given}: {str(error).rstrip('.')}. "
                f"Use metrics.of({name}, ...) to pass any arguments that it needs, such as average='macro', or to "
                "choose its input with reads='classes', 'probabilities' or 'outputs'."
            ) from error
        if np.size(value) != 1:
            raise ValueError(
                f"The metric {name} returns an array of shape {np.shape(value)}. Make it return a single number, such "
                "as the mean."
            )
        return float(np.reshape(value, ()))

    value_of.__name__ = name
    text = f"The function {name} of the labels and the {asked or 'predictions'}."
    return Metric(value_of, asked or "outputs", order, text)


def by_name(given: Any) -> dict[str, Metric]:
    """The metrics of a name, a function or a `Metric`, or of a list or a dict of these."""
    if isinstance(given, Mapping):
        return {str(name): _metric(one) for name, one in given.items()}
    listed = [_metric(one) for one in (given if type(given) in (list, tuple) else [given])]
    found = {metric.function.__name__: metric for metric in listed}
    if len(found) < len(set(listed)):
        raise ValueError(
            "metrics: two functions have the same name. Pass a dict that gives each a different name, such as "
            "{'first': f, 'second': g}."
        )
    return found


def compute(metric: str | Callable | Metric, labels: Any, outputs: Any) -> float:
    """Computes a metric on the host, in float64.

    A mean over classes leaves out those for which the formula is not defined, as scikit-learn does with
    `zero_division=np.nan`. The AUCs, `average_precision` and `top5_accuracy` rank by log-odds or logits, so confident
    predictions do not tie, as their probabilities do for logits above 37.

    Args:
      metric: a key of `NAMED`, a function as in `of`, or a `Metric`.
      labels: [E, ...]; negative classes do not count.
      outputs: logits with the classes last, or one logit or number for each label.

    Returns:
      The value, or NaN where it is not defined, as the AUC of one class.

    >>> compute("auc", [0, 0, 1, 1], [-2.0, 0.5, 0.5, 3.0])
    0.875
    """
    return _metric(metric).of_predictions(Predictions(labels, outputs))


def _metric(given: Any) -> Metric:
    if isinstance(given, Metric):
        return given
    if callable(given):
        return of(given)
    if not isinstance(given, str) or given not in NAMED:
        raise ValueError(f"There is no metric {given!r}. Give a function, or choose among {', '.join(NAMED)}.")
    return NAMED[given]


def _name_of(function: Callable) -> str:
    name = getattr(_marks.behind_partial(function), "__name__", "")
    return name if name.isidentifier() else "metric"


def _asked_by(function: Callable) -> Reads | None:
    second = list(inspect.signature(function).parameters)[1:2]
    return next((reads for reads, names in _ARGUMENTS.items() if set(second) & set(names)), None)


def _arrays(found: Predictions, reads: Reads) -> tuple[np.ndarray, np.ndarray]:
    """The two arguments of a user's function."""
    if reads == "outputs":
        is_column = found.outputs.shape == (*found.y.shape, 1)  # which would broadcast against the labels
        return found.y, found.outputs[..., 0] if is_column else found.outputs
    counts = np.all(found.labels >= 0, -1) if found.layout.several else found.labels >= 0
    if reads == "classes":
        return found.labels[counts], found.classes[counts]
    probabilities = found.probabilities[counts]
    return found.labels[counts], probabilities[:, 1] if found.is_binary else probabilities
