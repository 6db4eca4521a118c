"""Orders the rows of a table by a column of times."""

import re
import warnings
from typing import Any, Literal, NamedTuple

import numpy as np

from jfed import messages
from jfed.data._tables import _cells, _frames, _numeric_dates

# What pandas cannot infer from one date: years of two digits, whether May is short or long, and 12 AM.
_DAYS = [
    *(sign.join(order) for sign in "/.-" for order in (["%d", "%m", "%y"], ["%m", "%d", "%y"], ["%y", "%m", "%d"])),
    *(sign.join([*order, "%Y"]) for sign in "/.-" for order in (["%d", "%m"], ["%m", "%d"])),
    *(
        form.format(month=month, year=year)
        for form in ("%d-{month}-{year}", "%d {month} {year}", "{month} %d, {year}", "{month}-{year}", "{month} {year}")
        for month in ("%b", "%B")
        for year in ("%y", "%Y")
        if (form, year) != ("{month} {year}", "%y")  # May 24 is a day
    ),
    *("%Y-%m-%d", "%Y/%m/%d", "%d%b%Y", "%A, %B %d, %Y", "%a, %d %b %Y"),
]
_CLOCKS = ("", " %H:%M", " %H:%M:%S", " %I:%M %p", " %I:%M:%S %p")


class Times(NamedTuple):
    """A column of times."""

    values: np.ndarray  # [E] float64; for dates, seconds since 1970 in UTC
    kind: Literal["dates", "numbers", "order"]  # the last: dates such as 202012, of which only the order is known

    @property
    def order(self) -> np.ndarray:
        """The indices of the rows, from the oldest to the newest; equal times keep their order."""
        return np.argsort(self.values, kind="stable")


def times_of(path: Any, column: str, owner: np.ndarray | None, *, are_series: bool, **form: Any) -> Times:
    """Reads a column of numbers, or of dates that have only one reading; `_numeric_dates` tells these two apart.

    Dates may be written as numbers: 20200131, 31012020, 202001, 2020.1 to 2020.12, 2020.131, 12.2020, a year and its
    week, and 9.30. 12.20 and 1220, for a month or week and its year, and 3112 are dates if the rows are in that order.
    Counters, Excel's serial days, Unix times and decimal years stay numbers.

    A column with two readings is refused, as when a spreadsheet has turned 2020.10 into 2020.1. A day and month without
    a year, such as 3.10, is not recognised once it is stored as a float, nor are fewer than 12 shuffled and scattered
    weeks such as 2020.7.

    Dates in other forms often rise in regular runs, one for each year or month. An order that would interleave
    such runs of a client's rows is refused. If that order is right, sort the rows by the column.

    Args:
      path: of the table.
      column: its name.
      owner: the client of each row, if there are clients.
      are_series: whether each client should have one row for each time step.
      **form: the arguments of `read_table` that describe the file.

    Returns:
      The time of each row.
    """
    import pandas as pd

    asked = _cells.Asked("compare", [column], [column], [""], some=False, leave_out=[], others=False)
    cells = _frames.read(path, asked, _frames.checked("compare", _cells.format_of(form)))
    owner = np.zeros(len(cells.frame), int) if owner is None else owner
    written = _as_written(cells.frame[column])
    numbers = written.str.replace(form.get("decimal") or _decimal_sign(cells, written), ".")
    times = pd.to_numeric(numbers, errors="coerce").to_numpy(float)
    plain = None
    if np.isnan(times[0]) or written.str.fullmatch(r"(19|20)\d\d[01]\d[0-3]\d").all():
        dates = _dates(written).dt.tz_localize(None).to_numpy()
        times = (dates - np.datetime64(0, "s")) / np.timedelta64(1, "s")
    elif np.isfinite(times).all():
        plain, times = times, _of_numbers(cells, column, numbers, times, owner)
    if not np.isfinite(times).all():
        is_wrong = ~np.isfinite(times)
        fix = ", which is not a time in an unambiguous format. Write all times as in 2024-12-31 23:59."
        if _cells.is_blank(cells.frame[column].iloc[is_wrong.argmax()]):
            fix = ", but every row needs a time. Fill in the time, or delete the row."
        raise cells.error(column, is_wrong, fix)
    if are_series:
        _check_steps(cells, column, times, owner)
    if plain is None:
        return Times(times, "dates")
    has_their_order = np.array_equal(np.argsort(plain, kind="stable"), np.argsort(times, kind="stable"))
    are_years = has_their_order and bool(np.isin(plain, np.arange(1800, 2100)).all())
    return Times(plain, "numbers") if are_years or np.array_equal(plain, times) else Times(times, "order")


def _as_written(column: Any) -> Any:
    """The cells as text; a float32 gets only the digits that it holds."""
    if column.dtype.kind == "f" and column.dtype.itemsize == 4:
        shortest = column.to_numpy(np.float32, na_value=np.nan).astype(str)
        column = type(column)(shortest.astype(float))
    return column.astype(str).str.strip()


def _decimal_sign(cells: _cells.Cells, written: Any) -> str:
    has_commas = written.str.fullmatch(r"[-+]?\d*,\d+").any()
    return _cells.decimal_sign(cells.where, [written.unique()], cells.separator) if has_commas else "."


def _of_numbers(cells: _cells.Cells, column: str, written: Any, plain: np.ndarray, owner: np.ndarray) -> np.ndarray:
    """The times [E] of a column of numbers, which may be dates."""
    place, different = written.factorize()
    values = np.empty(len(different))
    values[place] = plain
    reading = _numeric_dates.reading_of(different.tolist(), values)
    as_dates = "Write dates as in 2024-12 or 2024-12-31"
    fix = f"{as_dates}. Or sort the rows yourself, and replace time= with split='time' and leave_out={column!r}"
    if reading.doubt:
        found = (
            f"{cells.where}: the column {column!r} has values like {different[-1]}, which can be read as {reading.name}"
        )
        raise ValueError(f"{found}, {reading.doubt}. {fix}.")
    if reading.times is not values:
        messages.note(f"{cells.where}: the numbers in the time column {column!r} are read as {reading.name}.")
    lost = _numeric_dates.lost_octobers(plain, owner)
    if lost.any() and len({*map(len, different)}) == 1:
        raise cells.error(
            column, lost, f", which may be January or October, since spreadsheets shorten .10 to .1. {fix}."
        )
    times = reading.times[place].astype(float)
    rows = np.flatnonzero(owner == np.bincount(owner).argmax())
    rows = rows[np.sort(np.unique(plain[rows], return_index=True)[1])]  # the largest client's first with each value
    if _numeric_dates.has_interleaved_runs(plain[rows], times[rows]):
        raise ValueError(
            f"{cells.where}: the column {column!r} rises and restarts in several regular runs, as dates in an "
            f"unknown format do, so its order as {reading.name} may be wrong. {as_dates}, or sort the rows by this "
            "column if that order is right."
        )
    return times


def _dates(written: Any) -> Any:
    """Dates in ISO 8601, or in a form that fits all if no other form gives other dates; else some are NaT."""
    import pandas as pd
    from pandas.tseries.api import guess_datetime_format

    def read(cells: Any, form: str) -> Any:
        return pd.to_datetime(cells, format=form, utc=True, errors="coerce")

    written = written.astype(object).where(written.str.contains(r"\d", na=False))  # pandas reads "now" from the clock
    iso = read(written, "ISO8601")
    if iso.notna().any() or written.isna().all():
        return iso
    first = written.dropna().iloc[:1]
    with warnings.catch_warnings(action="ignore", category=UserWarning):  # that one of the two orders does not fit
        guessed = [guess_datetime_format(first.item(), dayfirst=dayfirst) or "" for dayfirst in (False, True)]
    forms = [form for form in guessed if form and not re.search("[AP]M|%H.*%p", form, re.IGNORECASE)]
    forms += [form.replace("%B", "%b") for form in forms]
    forms += [day + clock for day in _DAYS for clock in _CLOCKS]
    readings = [read(written, form) for form in dict.fromkeys(forms) if read(first, form).notna().all()]
    best = max((dates.count() for dates in readings), default=0)
    readings = [dates for dates in readings if dates.count() == best]
    return readings[0] if readings and all((dates == readings[0]).sum() == best for dates in readings) else iso


def _check_steps(cells: _cells.Cells, column: str, times: np.ndarray, owner: np.ndarray) -> None:
    order = np.lexsort((times, owner))
    steps = np.full(len(times), np.nan)
    steps[order[1:]] = np.where(np.diff(owner[order]) == 0, np.diff(times[order]), np.nan)
    if np.any(steps == 0):
        fix = (
            "If the table has several series, give the column that identifies them as client= (--client on "
            "the command line). Otherwise remove one of the two rows"
        )
        raise cells.error(column, steps == 0, f", and this time occurs twice in the same series. {fix}.")
    is_late = steps > 1.5 * np.nanmedian(np.append(steps, [np.inf]))  # months differ by less
    if is_late.any():
        messages.warn(
            messages.DoubtfulData,
            f"{cells.describe(column, is_late)}, which comes after missing time steps, so some windows of the series "
            "skip over time",
            "Add rows for the missing time steps if the windows must be evenly spaced",
        )
