"""Examples in the order of time: sliding windows, a split into earlier and later rows, and stages of training.

Notation: E examples, F features.
"""

from collections.abc import Sequence
from pathlib import Path
from typing import TYPE_CHECKING

import numpy as np

from jfed import messages
from jfed._base import _validate
from jfed._host import _machine
from jfed.core import Population, Tree
from jfed.data import _parts
from jfed.data._checks import leaf_named

if TYPE_CHECKING:
    import pandas as pd


def flights() -> "pd.DataFrame":
    """Loads 31,981 flights that left New York in 2013, a stream that drifts: winds change the time in the air.

    The columns are `date`, `airline` (16), `origin` (3 airports), `miles`, the parts `miles_east` and `miles_north` of
    that distance in the direction of departure, and `minutes` in the air.

    Source: US Bureau of Transportation Statistics, by Wickham's nycflights13, CC0; every tenth flight that has a time
    in the air and a known destination.

    >>> flights().iloc[0].tolist()[:3]
    ['2013-01-01', 'UA', 'EWR']
    """
    import pandas as pd

    return pd.read_csv(Path(__file__).parent / "embedded" / "flights.csv.xz")


@messages.passes_doubts_on
def windows(series: Tree, *, past: int, horizon: int = 1, stride: int = 1) -> Tree:
    """Cuts time series into sliding windows for forecasting; no window spans two clients.

    Args:
      series: examples or a `Population`, with a row for each time step, oldest first. "y" [E] is the value to forecast,
        and "x" [E, F], if there is one, holds other features.
      past: the time steps that the model sees.
      horizon: the following time steps, whose values it forecasts.
      stride: the time steps from one window to the next.

    Returns:
      Examples or a population with "x" [windows, past, F + 1], whose last feature is the earlier value, and "y"
      [windows, horizon]. A client with fewer than `past + horizon` rows has no window.

    >>> found = windows({"y": np.arange(5.0)}, past=2, horizon=2)
    >>> print(found["x"][..., 0].tolist(), found["y"].tolist())
    [[0.0, 1.0], [1.0, 2.0]] [[2.0, 3.0], [3.0, 4.0]]
    """
    for name, value in {"past": past, "horizon": horizon, "stride": stride}.items():
        _validate.at_least_one("windows", name, value, "it is a number of time steps")
    rows = _parts.rows_of(series)
    y = leaf_named("windows", rows.examples, "y")
    features = np.column_stack([rows.examples.get("x", np.zeros((len(y), 0))), y]).astype(np.float32)
    place, size = _places(rows)
    first = np.flatnonzero((place % stride == 0) & (place + past + horizon <= size))[:, None]
    if not len(first):
        raise ValueError(
            f"windows(past={past}, horizon={horizon}): a window needs {past + horizon} rows, but the longest series "
            f"has {size.max()} rows. Lower past (window= in compare) or horizon."
        )
    nbytes = len(first) * (past + horizon) * features[0].nbytes
    if nbytes > _machine.host_memory() / 4:
        raise ValueError(
            f"windows(past={past}): the windows need {nbytes / 1e9:.1f} GB, but the limit is a quarter of the memory. "
            "Lower past (window= in compare), or call data.windows with a larger stride."
        )
    examples = {"x": features[first + np.arange(past)], "y": y[first + past + np.arange(horizon)]}
    return _parts.Rows(examples, rows.owner[first[:, 0]], rows.clients).part()


@messages.passes_doubts_on
def split_by_time(series: Tree, fraction: float, *, gap: int = 0) -> tuple[Tree, Tree]:
    """Splits the rows of each client into earlier and later ones.

    Args:
      series: examples or a `Population`, oldest first.
      fraction: the share of rows before the later part. A client with one row keeps it in the earlier part.
      gap: rows at the end of the earlier part to leave out. For `windows`, `horizon - 1` keeps every value that the
        later part forecasts out of the earlier part.

    Returns:
      The earlier and the later rows, each in the form of `series`.

    >>> print(*split_by_time(np.arange(10), 0.7, gap=2))
    [0 1 2 3 4] [7 8 9]
    """
    if not 0 < fraction < 1:
        raise ValueError(
            f"split_by_time(fraction={fraction}): fraction is the share of rows to train on, and must lie in (0, 1). "
            "Give a value such as 0.8."
        )
    _validate.whole_number(
        "split_by_time", "gap", gap, "it is the number of rows to skip before the later split, by default 0"
    )
    rows = _parts.rows_of(series)
    place, size = _places(rows)
    border = np.maximum(np.floor(fraction * size + 1e-9), 1)
    is_earlier, is_later = place < border - gap, place >= border
    if not is_earlier.any() or not is_later.any():
        cure = "Give longer series" if is_earlier.any() else "Lower gap, or give longer series"
        raise ValueError(
            f"split_by_time(fraction={fraction}, gap={gap}): the {'later' if is_earlier.any() else 'earlier'} split "
            f"would be empty, since the longest series has only {size.max()} rows. {cure}."
        )
    return rows.at(is_earlier).part(), rows.at(is_later).part()


@messages.passes_doubts_on
def in_stages(parts: Sequence[Tree]) -> Tree:
    """Joins the populations or examples of successive stages, and numbers them in a leaf "stage".

    Client i of each population is the same client; a later population may have more of them. `availability.Stages`
    shows each round its stage, and so does `run.compare(tasks="stage")`.

    >>> print(in_stages([{"y": np.array([5, 6])}, {"y": np.array([7])}])["stage"])
    [0 0 1]
    """
    are_populations = {isinstance(part, Population) for part in parts}
    if not are_populations:
        raise ValueError(
            "in_stages(parts=[]): the list is empty. Give one population or set of examples for each stage."
        )
    if len(are_populations) > 1:
        raise ValueError(
            "in_stages(parts): some stages are populations, and others are plain examples. Give only populations, or "
            "only plain examples."
        )
    each = [_parts.rows_of(part).with_leaves(stage=np.int32(stage)) for stage, part in enumerate(parts)]
    clients = max(rows.clients or 0 for rows in each)
    return _parts.joined(*each)._replace(clients=clients or None).part()


def _places(rows: _parts.Rows) -> tuple[np.ndarray, np.ndarray]:
    """The place of each row in its series, and the length of that series."""
    return _parts.ranks(rows.owner, np.arange(len(rows.owner))), np.bincount(rows.owner)[rows.owner]
