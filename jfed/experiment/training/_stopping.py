"""Decides whether a run ends before its last round: at its target, or when validation data show no more progress."""

import math
from collections.abc import Callable, Mapping, Sequence
from typing import Any

import numpy as np

from jfed.experiment.cell import Cell
from jfed.report._numbers import diverged_from

Rows = Sequence[Mapping[str, Any]]

_SIGNS = ("loss", "train_loss", "dropped")  # the columns that show divergence


def ends(rows: Rows, cell: Cell, metric: str, order: Callable) -> bool:
    """Whether a run ends at the last of its rows so far.

    Args:
      rows: all that it has written.
      cell: the method in its setting.
      metric: that of the comparison.
      order: `min` or `max`.

    Returns:
      False if the cell asks for no early stop.
    """
    if not rows:
        return False
    value = rows[-1].get(metric)
    if cell.stop and cell.target is not None and _is_finite(value) and order(value, cell.target) == value:
        return True
    return cell.patience is not None and since_best(rows, f"validation_{metric}", order) >= cell.patience


def since_best(rows: Rows, column: str, order: Callable) -> int:
    """The number of evaluations after the first one that is best in a column; all, if none is finite.

    As in a table, no evaluation counts from the one on at which a run has diverged.
    """
    scores = [row.get(column) for row in rows]
    signs = {name: np.array([row.get(name) for row in rows], float) for name in _SIGNS if name in rows[-1]}
    is_lost = diverged_from(signs) if signs else np.zeros(len(rows), bool)
    finite = [place for place, score in enumerate(scores) if _is_finite(score) and not is_lost[place]]
    return len(rows) - 1 - order(finite, key=scores.__getitem__, default=-1)


def _is_finite(value: Any) -> bool:
    return value is not None and math.isfinite(value)
