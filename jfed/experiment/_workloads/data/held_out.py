"""Holds out a test part of data that have none: the end of each series, or a share of each class."""

import jax
import numpy as np

from jfed import data
from jfed.core import Population, Tree
from jfed.experiment._workloads.clients import examples_of
from jfed.experiment._workloads.data.record import Data

_HELD_OUT = 0.2


def by_time(whole: Data, split: str | None = None, window: int | None = None, horizon: int | None = None) -> Data:
    """Cuts windows, and holds out the last rows unless there are test examples; both precede any partition."""
    if split not in (None, "time"):
        raise ValueError(
            f"compare(split={split!r}): the only named split is 'time'. Give split='time', or leave out split for a "
            "random split."
        )
    if horizon is not None and window is None:
        raise ValueError(
            f"compare(horizon={horizon}): horizon has no effect without window. Give the number of past rows to "
            "forecast from too, as in window=24."
        )
    if split is None and window is None:
        return whole
    if callable(whole.train):
        raise ValueError(
            "compare(train): the options split and window cannot be applied to clients that a function makes. Leave "
            "these options out, and call data.split_by_time or data.windows inside that function."
        )
    train, test, horizon, notes = whole.train, whole.test, 1 if horizon is None else horizon, []
    is_split = test is None or isinstance(test, float)
    if window is not None:
        label = whole.rules.label if whole.rules else "y"
        train = data.windows(train, past=window, horizon=horizon)
        test = test if is_split else data.windows(test, past=window, horizon=horizon)
        if whole.public is not None:
            whole = whole._replace(public=data.windows(whole.public, past=window, horizon=horizon))
        notes.append(f"Windows of {window} rows forecast {label} in the next {horizon}.")
    if is_split:
        share, whole = _HELD_OUT if test is None else test, whole._replace(unsplit=train)
        train, test = data.split_by_time(train, 1 - share, gap=horizon - 1)
        notes.append(
            f"The last {100 * share:g} % of the {'windows' if window else 'rows'} of each series are held out."
        )
    return whole._replace(train=train, test=test, note=" ".join(notes), gap=horizon - 1, window=window)


def at_random(whole: Data) -> Data:
    """Holds out a share of each class, or else of all rows, the same for all methods and seeds."""
    examples, has_clients = examples_of(whole.train), isinstance(whole.train, Population)
    y = np.asarray(examples["y"])
    owner = data.owner(whole.train) if has_clients else np.zeros(len(y), np.int32)
    by_class = whole.kind != "regression" and y.ndim == 1 and not np.any(y % 1)
    unit = "images" if whole.kind == "images" else "rows"
    is_test = _held_out(y if by_class else np.zeros(len(y), int), owner, keep_clients=has_clients)
    if not is_test.any():
        cure = "a folder test/ with test images" if whole.kind == "images" else "a test set as `test` (--test)"
        raise ValueError(
            f"compare(train): the data have no test set, and too few {unit} to hold some out. Add more {unit}, or "
            f"provide {cure}."
        )

    def part(chosen: np.ndarray) -> Tree:
        rows = jax.tree.map(lambda x: np.asarray(x)[chosen], examples)
        if not has_clients:
            return rows
        return data.by_owner(rows, owner[chosen], num_clients=len(whole.train.size), allow_empty=True)

    note = (
        f"The data have no test part, so {100 * _HELD_OUT:g} % of {'each class' if by_class else f'the {unit}'} "
        f"({is_test.sum()} of {is_test.size} {unit}) are held out, the same for all methods and seeds."
    )
    return whole._replace(train=part(~is_test), test=part(is_test), note=note, unsplit=whole.train)


def _held_out(y: np.ndarray, owner: np.ndarray, *, keep_clients: bool) -> np.ndarray:
    """Marks the test rows, [E] bool. A class of two or more rows is in both parts, and spread evenly over clients."""
    order = np.lexsort((np.random.RandomState(0).random(y.size), owner))  # numpy never changes this stream
    if keep_clients:  # each keeps a row to train on
        order = order[1:][np.diff(owner[order]) == 0]
    is_test = np.zeros(y.size, bool)
    for label, count in zip(*np.unique(y[y >= 0], return_counts=True), strict=True):
        rows = order[y[order] == label]
        wanted = min(max(round(_HELD_OUT * count), 1), count - 1, rows.size)
        is_test[rows[((np.arange(wanted) + 0.5) * rows.size / wanted).astype(int)]] = True
    return is_test
