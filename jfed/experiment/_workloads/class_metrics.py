"""Fits the metrics that single out a class, the positive one or the background, to the labels of the data."""

from collections.abc import Callable
from typing import Any

import numpy as np

from jfed import messages
from jfed.data import _classes
from jfed.experiment._workloads.data.record import Data
from jfed.experiment._workloads.host_metrics import Scored
from jfed.metrics import formulas
from jfed.metrics.named import Metric

_OF_POSITIVE_CLASS = (formulas.f1, formulas.average_precision)
_OF_ALL_CLASSES: dict[Callable, Callable] = {
    formulas.dice: formulas.f1_macro,
    formulas.dice_per_image: formulas.dice_per_image_of_all,
    formulas.iou: formulas.miou,
}


def adapted(scored: Scored, source: Data, y: Any) -> Scored:
    """Names the positive class in the definitions of metrics, and lets all classes count if none is the background.

    Args:
      scored: the metrics of a workload.
      source: its data.
      y: the numbers of the classes of its training examples, or None.

    Returns:
      The metrics, under the same names.
    """

    def fitted(name: str, metric: Metric) -> Metric:
        if metric.function in _OF_POSITIVE_CLASS:
            return _with_positive_class(name, metric, source, y)
        if metric.function in _OF_ALL_CLASSES and source.classes and getattr(y, "ndim", 0) == 3:
            return _with_background(name, metric, source)
        return metric

    if not scored.metrics:
        return scored
    return scored._replace(metrics={name: fitted(name, metric) for name, metric in scored.metrics.items()})


def _with_positive_class(name: str, metric: Metric, source: Data, y: Any) -> Metric:
    present = [one for one in np.unique(y).tolist() if one >= 0] if getattr(y, "ndim", 0) == 1 else []
    are_own_numbers = all(label == str(number) for number, label in enumerate(source.classes))
    fix = "To choose the positive class, label it 1 and the other class 0"
    if len(present) == 2 and present[1] > 1 and are_own_numbers:
        found = f"labels are {present[0]} and {present[1]}, so {name} is a mean over both classes."
        messages.note(f"The {found} {fix}.")
        return metric._replace(text=f"{metric.text} Here the {found}")
    if len(source.classes) != 2 or _classes.spelling(source.classes[1]) == "1":
        return metric
    negative, positive = source.classes
    found = f"compare: {name} treats the label {positive} as the positive class, not the label {negative}"
    if [*map(_classes.spelling, source.classes)] in (["1", "-1"], ["1", "0"]):
        raise ValueError(
            f"compare: the classes have the order {positive} after {negative}, so {name} would treat the label "
            f"{positive} as the positive class. {fix}, as plain numbers."
        )
    if _classes.spelling(negative) == "1":
        messages.note(f"{found}.")
    return metric._replace(text=f"{metric.text} Class 1 is the label {positive!r}.")


def _with_background(name: str, metric: Metric, source: Data) -> Metric:
    if source.ignores_zero:
        text = f"{metric.text} Here 0 is ignored, so all classes count."
        return metric._replace(function=_OF_ALL_CLASSES[metric.function], text=text)
    if source.classes[0] not in ("0", "#000000"):
        raise ValueError(
            f"compare: the masks have no value 0, so it is unclear which class {name} should leave out as the "
            "background. If no class is the background, give ignore=0; otherwise give the background the value 0."
        )
    return metric
