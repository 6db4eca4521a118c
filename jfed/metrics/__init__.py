"""Metrics that need all predictions at once, such as AUC, F1 and Dice, and any function of labels and predictions.

`run.compare(metric="auc")` and `run.score` compute them for a model. Loss and accuracy, which are means over examples,
come from `models.metrics`.
"""

from jfed.metrics.named import NAMED, Metric, compute, of

__all__ = ["NAMED", "Metric", "compute", "of"]
