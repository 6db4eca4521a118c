"""The option `online`: the period in which each row arrives, and an encoding that knows only the first periods.

Periods count from 0. The first `history` of them are there when a run begins, and are never tested on.

Notation: E rows.
"""

import re
from typing import TYPE_CHECKING, Any, NamedTuple

import numpy as np

from jfed import data, messages
from jfed._base import _validate
from jfed.availability._timeline import Timeline
from jfed.core import Population, Tree
from jfed.data import _parts
from jfed.experiment._by_name import Values
from jfed.experiment._workloads.clients import examples_of
from jfed.experiment._workloads.data import refitting
from jfed.experiment._workloads.data.record import Data
from jfed.experiment.options import OPTIONS

if TYPE_CHECKING:  # the readers load on first use
    from jfed.data._tables._times import Times
    from jfed.data.table import Table

PERIOD = "period"
"""The leaf of the examples that holds the period of each row, [E] int32."""

TIME = "time"
"""The leaf in which a table has its times until they become periods, [E] float64."""

_MOST_PERIODS = 1_000_000
_SECONDS = {"second": 1, "minute": 60, "hour": 3600, "day": 86_400, "week": 604_800}
_UNITS = {"s": "second", "min": "minute", "h": "hour", "d": "day", "w": "week"}
_UNITS |= {name + ending: name for name in _SECONDS for ending in ("", "s")}


class Length(NamedTuple):
    """The length of a period."""

    amount: float | None  # None gives each distinct time its own period, or without times each row of a client
    unit: str = ""  # a key of `_SECONDS`; "" for the units of a column of numbers, or for rows

    @property
    def span(self) -> float:
        """In seconds, or in the units of the column."""
        return (self.amount or 1) * _SECONDS.get(self.unit, 1)


def length_in(options: Values) -> Length | None:
    """Reads the option `online`; None if it is off."""
    value = options.get("online")
    if isinstance(value, str) and value.lower() in ("true", "false", "none"):
        value = value.lower() == "true"
    if value is None or value is False:
        if options.get("history") is not None:
            raise ValueError(
                "compare(history=...): this option counts the first periods of online learning, which is off. Give "
                "online too, or leave out `history`."
            )
        return None
    if value is True:
        return Length(None)
    found = re.fullmatch(r"(\d+\.?\d*(?:e-?\d+)?)? ?([a-z]*)", str(value).strip())
    if found is None or (found[2] and found[2] not in _UNITS) or not 0 < float(found[1] or bool(found[2])) < np.inf:
        raise ValueError(
            f"compare(online={_validate.shown(value)}): `online` must be the length of a period. Give a duration in s, "
            "min, h, d or w, such as 6h, a positive number, or True for one period per time step."
        )
    return Length(float(found[1] or 1), _UNITS.get(found[2], ""))


def check_times(length: Length, times: "Times", column: str) -> None:
    """Refuses a length that has no meaning for a column of times."""
    if length.unit and times.kind != "dates":
        fix = (
            "Give `online` as a number in the units of that column"
            if times.kind == "numbers"
            else "Write its dates as in 2024-12-31"
        )
        raise ValueError(
            f"compare(online=...): the column {column!r} has no dates from which to count {length.unit}s. {fix}."
        )
    if length.amount is not None and not length.unit and times.kind != "numbers":
        dates = "" if times.kind == "dates" else " after writing the dates as in 2024-12-31"
        raise ValueError(
            f"compare(online={length.amount:g}): this period has no unit, but the column {column!r} has dates. Give a "
            f"duration such as 1d{dates}, or online=True for a period for each date."
        )


def with_periods(table: "Table", length: Length) -> "Table":
    """Replaces the times of a table by periods. These begin with the first row, or for dates on the clock's grid."""
    examples = dict(table.examples)
    times = examples.pop(TIME)
    if length.amount is None:
        periods = np.unique(times, return_inverse=True)[1]
    else:
        step = min(length.span, _SECONDS["day"])
        first = times.min() // step * step if length.unit else times.min()
        periods = np.floor((times - first) / length.span + 1e-9)  # 0.3 / 0.1 is less than 3
    if periods.max() >= _MOST_PERIODS:
        raise ValueError(
            f"compare(online=...): the times span {periods.max() + 1:,.0f} periods, and the limit is "
            f"{_MOST_PERIODS:,}. Give longer periods, or remove rows with wrong times."
        )
    return table._replace(examples=examples | {PERIOD: periods.astype(np.int32)})


def online(whole: Data, length: Length, options: Values) -> Data:
    """Makes a stream of data whose rows are in the order of time.

    Args:
      whole: as it was read; a table with a column of times has its periods already.
      length: of a period.
      options: those of `compare` and of its reader.

    Returns:
      The data with a timeline and without a test part.
    """
    if options.get("test") is not None:
        raise ValueError("compare(test=...): online learning tests on each example as it arrives. Leave test out.")
    if whole.kind == "texts" or not isinstance(examples_of(whole.train), dict):
        raise ValueError(
            "compare(online=...): online learning needs a table, images, or a dict of arrays such as {'x': x, 'y': y}. "
            "Give such data, or leave out `online`."
        )
    if (options.get("horizon") or 1) != 1:
        raise ValueError("compare(horizon=...): online learning forecasts the next row only. Leave horizon out.")
    has_times = options.get("time") is not None
    train = whole.train if has_times else _in_stored_order(whole.train, length)
    periods = np.asarray(examples_of(train)[PERIOD])
    history = _checked_history(options.get("history"), periods)
    words = _words(length, has_times=has_times, has_clients=isinstance(train, Population))
    whole = whole._replace(train=train, test=None, timeline=Timeline(int(periods.max()) + 1, history, words))
    if whole.rules is not None and options.get("public_data") is None and not options["prior"].kept.rules:
        whole = _with_rules_of_history(whole, periods < history)
    return whole if options.get("window") is None else _with_windows(whole, options["window"])


def _in_stored_order(train: Tree, length: Length) -> Tree:
    """Lets a fixed number of rows of each client arrive in each period."""
    if length.unit or (length.amount or 1) % 1:
        raise ValueError(
            "compare(online=...): without a column of times, `online` counts the rows in a period. Give a whole "
            "number, or name the column of times by time=COLUMN."
        )
    rows = _parts.rows_of(train)
    place = _parts.ranks(rows.owner, np.arange(len(rows.owner)))
    return rows.with_leaves(**{PERIOD: (place // int(length.span)).astype(np.int32)}).part()


def _checked_history(given: Any, periods: np.ndarray) -> int:
    history, count = OPTIONS["history"].default if given is None else given, int(periods.max()) + 1
    if not _validate.is_whole(history, 0):
        raise ValueError(
            f"compare(history={_validate.shown(history)}): `history` counts the periods that are known at the start. "
            "Give a whole number of at least 0."
        )
    if history >= count:
        raise ValueError(
            f"compare(history={history}): the data have {count:,} periods, and the first {history:,} are only trained "
            "on, so none is left to test on. Give a lower `history`, or shorter periods as `online`."
        )
    if 10 * (with_rows := len(np.unique(periods))) < count:
        messages.warn(
            messages.DoubtfulData,
            f"compare(online=...): only {with_rows:,} of the {count:,} periods have rows, but each empty period takes "
            "a round too",
            "Give longer periods, or remove rows with wrong times",
        )
    return int(history)


def _words(length: Length, *, has_times: bool, has_clients: bool) -> str:
    """What a period is, for the caption."""
    if has_times and length.amount is None:
        return "one time step"
    amount = length.amount or 1
    unit = length.unit or ("unit" if has_times else "example")
    ending = " of time" * (unit == "unit") + " of each client" * (has_clients and not has_times)
    return f"one {unit}{ending}" if amount == 1 else f"{amount:g} {unit}s{ending}"


def _with_rules_of_history(whole: Data, is_history: np.ndarray) -> Data:
    """A table as if only its history had given the categories, and the means that fill missing values."""
    assert whole.rules is not None
    before = {name: words for name, words in whole.rules.columns.items() if isinstance(words, list)}
    if not is_history.any() and (needy := [*before, *whole.rules.gaps]):
        raise ValueError(
            f"compare(history=0): the column {needy[0]!r} has words or missing values, whose encoding must come from "
            "earlier rows. Give a `history` above 0, or a table with such rows as public_data=FILE."
        )
    whole = refitting.with_rules_of(whole, np.asarray(examples_of(whole.train)["x"])[is_history])
    assert whole.rules is not None
    if later := [name for name, words in before.items() if whole.rules.columns[name] != words]:
        messages.note(
            f"The columns {_validate.shown(later)} have categories that do not occur in the first periods (`history`), "
            "so jfed treats these categories as missing values. To keep them, pass public_data=FILE with a table that "
            "contains every category."
        )
    return whole


def _with_windows(whole: Data, past: int) -> Data:
    """Cuts windows, each of which arrives with the row that it forecasts."""
    assert whole.timeline is not None
    rows = _parts.rows_of(whole.train)
    periods = data.windows(rows._replace(examples={"y": rows.examples[PERIOD]}).part(), past=past)
    arrivals = _parts.rows_of(periods).examples["y"][:, 0]
    train = _parts.rows_of(data.windows(whole.train, past=past)).with_leaves(**{PERIOD: arrivals}).part()
    of_public = None if whole.public is None else data.windows(whole.public, past=past)
    note = f"Windows of {past} rows forecast {whole.rules.label if whole.rules else 'y'} in the next row."
    return whole._replace(train=train, public=of_public, window=past, note=note)
