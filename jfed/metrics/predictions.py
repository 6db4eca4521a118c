"""Labels and outputs of a model in the form that metrics read.

Their shapes say what the outputs mean. Negative labels, such as padding, do not count.

    outputs [E, ..., K], labels [E, ...]    logits of K classes, for an example, a token or a pixel
    outputs and labels [E, L], [E, H, W, L] a logit for each of L labels, which are 0 or 1
    outputs and labels of another shape     one logit for each prediction, as for two classes or a binary mask

Notation: E examples, P predictions for each, K classes, L labels.
"""

import functools
import math
from collections.abc import Iterator
from typing import Any, NamedTuple

import numpy as np


class Layout(NamedTuple):
    """What the outputs of a classifier hold."""

    width: int  # K or L; 1 for the single logit of two classes
    several: bool  # whether an example may have several labels


def layout_of(labels: tuple[int, ...], outputs: tuple[int, ...]) -> Layout:
    """Reads the layout from the shapes of labels and outputs."""
    if labels in (outputs[:-1], (*outputs[:-1], 1)) and len(outputs) > 1:
        return Layout(outputs[-1], several=False)
    if labels not in (outputs, (*outputs, 1)):
        raise ValueError(
            f"metrics: labels of shape {labels} do not fit outputs of shape {outputs}. Make the model return logits "
            "with the classes last, or one logit for each label."
        )
    has_label_axis = len(labels) not in (1, 3) and labels[1] != 1 != labels[-1]
    if has_label_axis and len(labels) > 3 and labels[1] < labels[-2] == labels[-1]:
        raise ValueError(
            f"metrics: masks of shape {labels} seem to have their labels first, in axis 1. Move that axis to the end "
            "in both the masks and the outputs, as with np.moveaxis(y, 1, -1)."
        )
    return Layout(labels[-1] if has_label_axis else 1, several=has_label_axis)


def decided(outputs: Any, layout: Layout) -> Any:
    """The predicted classes [E, P], or labels [E, P, L], for arrays of numpy or JAX; -1 for an output that is NaN."""
    xp = outputs.__array_namespace__()
    logits = outputs.reshape(len(outputs), -1, layout.width)
    if layout.several:
        return xp.where(xp.isnan(logits), -1, (logits > 0).astype("int32"))
    best = logits[..., 0] > 0 if layout.width == 1 else logits.argmax(-1)
    return xp.where(xp.isnan(logits).any(-1), -1, best.astype("int32"))


class Counts(NamedTuple):
    """The numbers of predictions for each class or label, [..., K]."""

    hits: np.ndarray
    predicted: np.ndarray
    true: np.ndarray


class Predictions:
    """What a model has predicted for some examples; each attribute is computed when it is first read."""

    def __init__(self, y: Any, outputs: Any = None, classes: Any = None, shape: tuple[int, ...] = ()):
        """Holds the predictions on the host.

        Args:
          y: the labels, [E, ...].
          outputs: those of the model; None if only the predicted classes are known.
          classes: the result of `decided`, if there are no outputs.
          shape: of the outputs of one example, if there are none.
        """
        self.y, self._classes = np.asarray(y), classes
        self.outputs: Any = None if outputs is None else np.asarray(outputs, float)
        self._shape = (len(self.y), *shape) if outputs is None else np.shape(outputs)

    def between(self, first: int, end: int) -> "Predictions":
        """Those of some examples, which are of a regression if all are."""
        y, outputs, classes = (x if x is None else x[first:end] for x in (self.y, self.outputs, self._classes))
        some = Predictions(y, outputs, classes, self._shape[1:])
        some.is_regression = self.is_regression
        return some

    @functools.cached_property
    def is_regression(self) -> bool:
        """Whether each label has one output, and the labels are not just 0, 1 and those that do not count."""
        return self.y.size == math.prod(self._shape) and not np.isin(self.y, (0, 1, -1, -100)).all()

    @functools.cached_property
    def layout(self) -> Layout:
        """What the outputs hold."""
        return layout_of(self.y.shape, self._shape)

    @property
    def size(self) -> int:
        """K or L."""
        return max(self.layout.width, 2)

    @property
    def is_binary(self) -> bool:
        """Whether there are two classes, of which 1 is the positive one."""
        return self.size == 2 and not self.layout.several

    @functools.cached_property
    def labels(self) -> np.ndarray:
        """The labels as integers, [E, P] or [E, P, L]."""
        labels = np.nan_to_num(self.y, nan=-1)
        largest = 1 if self.layout.several else self.size - 1
        if labels.dtype.kind == "f" and np.any(labels % 1):
            raise ValueError(
                "metrics: this metric needs labels that are whole numbers, but some are fractions. Give class indices "
                "from 0, or for regression choose a metric such as mse."
            )
        if labels.max() > largest:
            raise ValueError(
                f"metrics: the labels reach {labels.max():g}, but the outputs of the model allow only labels from 0 to "
                f"{largest}. Number the classes from 0, with one output for each, and use -1 for labels to ignore."
            )
        return labels.astype(np.int32).reshape(len(labels), -1, *[self.size] * self.layout.several)

    @functools.cached_property
    def classes(self) -> np.ndarray:
        """The predictions, in the shape of `labels`."""
        return decided(self.outputs, self.layout) if self._classes is None else np.asarray(self._classes)

    @property
    def are_defined(self) -> bool:
        """Whether some label counts, and the output for each such label is a number."""
        counts = self.labels >= 0
        return bool(counts.any() and not np.any(counts & (self.classes < 0)))

    @property
    def logits(self) -> np.ndarray:
        """A finite logit for each class or label, [E, P, K or L]."""
        logits = self.outputs.reshape(len(self.y), -1, self.layout.width).clip(-1e300, 1e300)
        return np.concatenate([np.zeros_like(logits), logits], -1) if self.layout.width == 1 else logits

    @functools.cached_property
    def probabilities(self) -> np.ndarray:
        """Those of the classes or labels in float64, [E, P, K or L]."""
        logits = self.logits
        with np.errstate(invalid="ignore"):  # padding may have NaN
            if self.layout.several:
                return np.exp(-np.logaddexp(0, -logits))
            weights = np.exp(logits - logits.max(-1, keepdims=True))
        return weights / weights.sum(-1, keepdims=True)

    @functools.cached_property
    def log_odds(self) -> np.ndarray:
        """log(p / (1 - p)), which is ordered as the probabilities are, but does not round to 0 or 1: [E, P, K or L]."""
        logits = self.logits
        if self.layout.several:
            return logits
        ordered = np.sort(logits)  # so that the sums do not depend on the order of the classes
        rest, second, top = ordered[..., :-1], ordered[..., -2:-1], ordered[..., -1:]
        with np.errstate(invalid="ignore", divide="ignore"):  # in padding, and in the case that is not chosen
            of_top = top - second - np.log(np.exp(rest - second).sum(-1, keepdims=True))
            of_rest = logits - top - np.log1p(np.exp(rest - top).sum(-1, keepdims=True) - np.exp(logits - top))
        return np.where(logits == top, of_top, of_rest)

    def scores(self, *, log_odds: bool = False) -> Iterator[tuple[np.ndarray, np.ndarray]]:
        """For each class or label, its probabilities or log-odds where it is true and where it is false."""
        for k in range(self.size):
            labels, positive = (self.labels[..., k], 1) if self.layout.several else (self.labels, k)
            column = (self.log_odds if log_odds else self.probabilities)[..., k]
            yield column[labels == positive], column[(labels != positive) & (labels >= 0)]

    def counts(self, *, by_example: bool = False) -> Counts:
        """Counts the predictions: [K], or [E, K] for each example."""
        labels, classes, counts = self.labels, self.classes, self.labels >= 0
        if self.layout.several:
            masks = (labels == 1) & (classes == 1), counts & (classes == 1), labels == 1
            return Counts(*(mask.sum(1 if by_example else (0, 1)) for mask in masks))
        shape = (len(labels), self.size) if by_example else (self.size,)
        offset = self.size * np.arange(len(labels))[:, None] if by_example else 0

        def counted(values: np.ndarray, chosen: np.ndarray) -> np.ndarray:
            return np.bincount((values + offset)[chosen], minlength=math.prod(shape)).reshape(shape)

        return Counts(counted(labels, counts & (labels == classes)), counted(classes, counts), counted(labels, counts))

    def numbers(self) -> tuple[np.ndarray, np.ndarray]:
        """The targets and the outputs of a regression, both [E, outputs]."""
        if self.y.squeeze().shape != self.outputs.squeeze().shape:
            raise ValueError(
                "metrics: a regression metric needs one output for each target, but the outputs have shape "
                f"{self.outputs.shape} and the targets {self.y.shape}. For classification, choose a metric such as f1."
            )
        return self.y.astype(float).reshape(len(self.y), -1), self.outputs.reshape(len(self.y), -1)
