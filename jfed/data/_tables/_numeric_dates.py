"""Dates and times of day that are written as numbers, such as 31012020, 12.2020, 2020.10 or 9.30.

A *reading* is a date format that fits all values of a column; the plain numbers are a reading too. Only the order of
the values and the steps between them matter. If a format orders the values as the plain numbers do, the reading with
the most even steps is taken. If it orders them otherwise, it is taken only if plain numbers would hardly fit it by
chance, and it carries a `doubt` if another format fits as well.

Notation: D different values as they are written.
"""

import re
from collections.abc import Iterator, Sequence
from typing import NamedTuple

import numpy as np

_YEAR = r"(?:1[89]|20)\d\d"
_PERIODS = {2: "half-year", 4: "quarter", 12: "month", 52: "week", 365: "day"}  # by their number in a year
_EVEN = 0.95  # steps of at least this evenness count as equal
_TRIED = 20  # a format is tried on so many values before all are parsed
_MANY = 6  # so many values do not all fit a format by chance
_SURE = 2 * _MANY  # the same for a format that half of all numbers fit
_DENSE = 0.6  # the least evenness of a series of days that skips weekends
_MONTHS, _WEEKS = 12, 53  # the last of a year
_HUNDREDTHS = 99  # the largest number that two digits after a point spell
_ROUND = 5  # divides the hundredths of the usual decimal years, such as 2020.25
_CENTURY = 69  # the first year of two digits that is before 2000, as in `strptime`
_SHORTEST_MONTH, _LONGEST_MONTH = 28, 31  # days
_RUN = 4  # the least mean length of rising runs that are no accident; shuffled rows have 2
_USUAL = 0.75  # the share of the steps in regular runs that have one of two lengths
_CROSSINGS = 3  # one misplaced row separates at most so many pairs of neighbours in a run

_DAYS = {"%Y%m%d": "year, month and day", "%d%m%Y": "day, month and year", "%m%d%Y": "month, day and year"}
_CALENDARS = {
    **{day + hour: name for day, name in _DAYS.items() for hour in ("", "%H", "%H%M", "%H%M%S")},
    **{day.replace("Y", "y"): name for day, name in _DAYS.items()},
    "%Y%d%m": "year, day and month",
}


class Reading(NamedTuple):
    """What the values of a column may mean."""

    name: str  # such as "year and month"
    times: np.ndarray  # [D], in any unit
    is_likely: bool = False  # whether it wins over plain numbers that have another order
    doubt: str = ""  # if it is likely, but not sure: what else the values may mean


def reading_of(written: Sequence[str], plain: np.ndarray) -> Reading:
    """Chooses the reading of a column.

    Args:
      written: its different values in the order of the rows, with a point before decimals.
      plain: their values as numbers, [D].

    Returns:
      The reading, with a `doubt` if there is no single one.

    >>> found = reading_of(["2020.9", "2020.10", "2021.1"], np.array([2020.9, 2020.1, 2021.1]))
    >>> print(found.name, np.diff(found.times))
    year and month [1 3]
    """
    written = [str(value) if "e" in text.lower() else text for text, value in zip(written, plain.tolist(), strict=True)]
    if not np.any(plain % 1):  # pandas writes whole numbers with ".0" beside a missing value
        written = [text.partition(".")[0] if re.fullmatch(r"\d+\.0*", text) else text for text in written]
    forms = (
        _year_and_period,
        _period_and_year,
        _calendar,
        _year_and_day,
        _with_short_year,
        _day_and_month,
        _times_of_day,
        _without_year,
        _unpadded,
    )
    alike = [Reading("plain numbers", plain)]
    for form in forms:
        for reading in form(written, plain):
            if _have_one_order(reading.times, plain):
                alike.append(reading._replace(doubt=""))
            elif reading.is_likely or _orders_the_rows(reading.times, plain):
                if form is not _unpadded or len(alike) == 1:
                    return reading
    return max(alike, key=lambda reading: round(_evenness(reading.times), 6))


def is_sorted(times: np.ndarray) -> bool:
    """Whether times only rise, or only fall."""
    steps = np.diff(times)
    return bool(np.all(steps > 0) or np.all(steps < 0))


def lost_octobers(plain: np.ndarray, owner: np.ndarray) -> np.ndarray:
    """Marks the rows [E] in which a spreadsheet has turned 2020.10 into 2020.1.

    Such a row ends its year and follows .7, .8 or .9. No row is marked if the time goes back anywhere else in a year.
    """
    lost = np.zeros(len(plain), bool)
    tenths = np.round(10 * plain)
    if not np.all((plain > 1800) & (plain < 2100) & (np.abs(10 * plain - tenths) < 1e-6) & (tenths % 10 > 0)):
        return lost
    rows = np.argsort(owner, kind="stable")
    rows = rows[np.append(True, (np.diff(tenths[rows]) != 0) | (np.diff(owner[rows]) != 0))]
    year, month = np.divmod(tenths[rows], 10)
    goes_on = (np.diff(year) == 0) & (np.diff(owner[rows]) == 0)
    goes_back = goes_on & (np.diff(month) < 0)
    is_october = goes_back & (month[:-1] >= 7) & (month[1:] == 1) & ~np.append(goes_on[1:], False)
    lost[rows[1:]] = is_october & np.array_equal(goes_back, is_october)
    return lost


def has_interleaved_runs(plain: np.ndarray, times: np.ndarray) -> bool:
    """Whether the numbers [D] rise in a few regular runs down the rows, and sorting by `times` would interleave these.

    Dates in an unknown format look like this if the month or the day is written first.
    """
    if len(plain) < _SURE:
        return False
    steps = np.diff(plain)
    steps = steps if np.median(steps) > 0 else -steps
    runs, place = 1 + np.count_nonzero(steps < 0), np.argsort(np.argsort(times))
    crossings = np.count_nonzero((steps > 0) & (np.abs(np.diff(place)) > 1))
    if not 1 < runs <= len(times) / _RUN or crossings <= _CROSSINGS * runs:
        return False
    _, counts = np.unique(np.round(np.log(steps[steps > 0]), 3), return_counts=True)
    return bool(np.sort(counts)[-2:].sum() >= _USUAL * counts.sum())


def _year_and_period(written: Sequence[str], plain: np.ndarray) -> Iterator[Reading]:
    """202001 and 20201; 2020.01, 2020.1 and 2020.10."""
    if fields := _fields(rf"({_YEAR})(\d{{1,3}})", written):
        years, periods = fields
        is_counted = len({*map(len, periods)}) > 1 and "0" not in {one[0] for one in periods if one != "0"}
        yield from _in_periods("year and {}", years, periods, is_likely=is_counted)
    elif fields := _fields(rf"({_YEAR})(?:\.(\d{{1,3}}))?", written):
        years, periods = fields
        width = max(map(len, periods))
        yield from _in_periods("year and {}", years, [one.ljust(max(width, 1), "0") for one in periods])
        if all(periods) and not any(re.match(r"0\d", one) for one in periods):
            yield from _counted_after_point(years, periods, plain)


def _counted_after_point(years: Sequence[str], periods: Sequence[str], plain: np.ndarray) -> Iterator[Reading]:
    """The reading in which 2020.10 follows 2020.9."""
    short = [one.rstrip("0") or "0" for one in periods]
    if len({*map(len, periods)}) == 1 and max(map(int, short)) <= _MONTHS:  # a program has written 2020.9 as 2020.90
        periods = short
    has_zeros = periods != short
    for reading in _in_periods("year and {}", years, periods):
        largest = max(map(int, periods))
        is_dense = _median_step(reading.times) == 1 and _evenness(reading.times) > _evenness(plain)
        may_count = largest <= _WEEKS or (largest > _HUNDREDTHS and len(periods) >= _SURE)
        if (has_zeros and len({*map(len, periods)}) > 1) or largest <= _MONTHS or is_dense:
            tens = [] if has_zeros else [one for one in periods if 0 < 10 * int(one) <= largest]
            doubt = f"where .{tens[0]} may also stand for .{tens[0]}0" if tens else ""
            yield reading._replace(is_likely=True, doubt=doubt)
        elif may_count and not _is_even(plain) and any(int(one) % _ROUND for one in periods):
            yield reading._replace(is_likely=len(periods) >= _SURE, doubt="or as a decimal year")


def _period_and_year(written: Sequence[str], plain: np.ndarray) -> Iterator[Reading]:
    """122020 and 12.2020, which as a float is 12.202."""
    fields = _fields(rf"(\d\d?)\.?({_YEAR})", written) or _fields(r"(\d\d?)\.(2|(?:19|20)\d{0,2})", written)
    if not fields or max(map(len, fields[1])) < 3:
        return
    periods, years = fields
    if min(map(int, periods)) > 0 and max(map(int, periods)) <= _WEEKS:
        for reading in _in_periods("{} and year", [year.ljust(4, "0") for year in years], periods):
            yield reading._replace(is_likely=not _is_more_even(plain, reading.times))


def _calendar(written: Sequence[str], plain: np.ndarray) -> Iterator[Reading]:
    """20200131, 31012020 and 310120, with or without a time of day; a number has lost a zero at its start."""
    fitting = {form: times for form in _CALENDARS if (times := _seconds(written, form)) is not None}
    fitting = {form: times for form, times in fitting.items() if _orders_the_rows(times, plain)} or fitting
    if not fitting:
        return

    def merit(form: str) -> float:
        """Day and year can be swapped in 310120; the wrong reading is uneven, or spans decades."""
        return (
            (3 if _begin_months(fitting[form]) else 1)
            * _evenness(fitting[form])
            / np.sqrt(max(np.ptp(fitting[form]), 1))
        )

    best = max(fitting, key=merit)
    times = fitting[best]
    rivals = [one for one in fitting if not _have_one_order(fitting[one], times) and 1.5 * merit(one) > merit(best)]
    has_many = len(written) >= _MANY and (len(np.unique(plain // 10_000)) > 1 or _begin_months(times))
    is_likely = ("Y" in best or has_many) and not _is_more_even(plain, times)
    for form in (best, *rivals):
        others = [_CALENDARS[one] for one in (best, *rivals) if one != form]
        yield Reading(_CALENDARS[form], fitting[form], is_likely, f"or as {others[0]}" if others else "")


def _year_and_day(written: Sequence[str], plain: np.ndarray) -> Iterator[Reading]:
    """2020.101 to 2020.1231, whose month has no zero before it."""
    if fields := _fields(rf"({_YEAR})\.([1-9]\d{{2,3}})", written):
        times = _seconds([year + day.zfill(4) for year, day in zip(*fields, strict=True)], "%Y%m%d")
        if times is not None:
            yield Reading(_DAYS["%Y%m%d"], times, len(written) >= _MANY and not _is_more_even(plain, times))


def _with_short_year(written: Sequence[str], plain: np.ndarray) -> Iterator[Reading]:
    """01.20, 1.2 as a float, and 0120, for a month or a week of consecutive years."""
    fields = _fields(r"(\d\d?)(\d\d)", written) or _fields(r"(\d\d?)(?:\.(\d\d?))?", written)
    if not fields or max(map(len, fields[1])) < 2:
        return
    periods, short = fields[0], [int(year.ljust(2, "0")) for year in fields[1]]
    years = [year + (1900 if year >= _CENTURY else 2000) for year in short]
    count, largest = len({*years}), max(map(int, periods))
    are_days = _MONTHS < largest <= _LONGEST_MONTH and max(short) <= _MONTHS
    if count == 1 or count <= max(years) - min(years) or largest > _WEEKS or are_days:
        return
    for reading in _in_periods("{} and year", [*map(str, years)], periods):
        is_full = largest >= _MONTHS and count < _SHORTEST_MONTH and _is_even(reading.times)
        yield _unless_in_order(reading._replace(is_likely=is_full), plain)


def _day_and_month(written: Sequence[str], plain: np.ndarray) -> Iterator[Reading]:
    """0101 to 3112."""
    if not _fields(r"(\d{3,4})", written):
        return
    for year in ("2021", "2020"):  # the second has 29 February
        if (times := _seconds([text.zfill(4) + year for text in written], "%d%m%Y")) is not None:
            yield _unless_in_order(Reading("day and month", times, _evenness(times) >= _DENSE), plain)
            return


def _unless_in_order(reading: Reading, plain: np.ndarray) -> Reading:
    """Adds a doubt to a format with few digits, unless the rows are in its order."""
    is_likely = reading.is_likely and len(plain) >= _SURE and not _is_even(plain)
    doubt = "" if _orders_the_rows(reading.times, plain) else "or as a plain number"
    return reading._replace(is_likely=is_likely, doubt=doubt)


def _times_of_day(written: Sequence[str], plain: np.ndarray) -> Iterator[Reading]:
    """9.30 and 930, which are ordered as numbers are, but have other steps."""
    hundredths = np.round(100 * plain, 6) if np.any(plain % 1) else plain
    hours, minutes = np.divmod(hundredths, 100)
    if np.all((hours >= 0) & (hours <= 24) & (minutes < 60) & (minutes % 1 == 0)):
        yield Reading("hour and minute", 60 * hours + minutes)


def _without_year(written: Sequence[str], plain: np.ndarray) -> Iterator[Reading]:
    """31.01 and 1.31, which do not say where a year ends, and 9.5 for five past nine."""
    if not (fields := _fields(r"(\d\d?)\.(\d\d?)", written)):
        return
    is_padded = any(re.fullmatch("0[1-9]", one) for one in fields[1])
    first = np.array([*map(int, fields[0])])
    second = np.array([int(one.ljust(2, "0") if is_padded else one) for one in fields[1]])
    is_telling = len(np.unique(first)) >= _MANY and not _is_even(plain)
    has_two_spellings = len(np.unique(plain)) < len({*zip(first.tolist(), second.tolist(), strict=True)})
    forms = {} if is_padded else {"two whole numbers": first * (np.ptp(second) + 1) + second}
    if np.all((first >= 1) & (first <= 31) & (second >= 1) & (second <= 12)):
        days = 31 * second + first
        around = np.unique(days)
        start = around[np.diff(around, prepend=around[-1] - 372).argmax()]  # after the longest break
        forms["day and month"] = (days - start) % 372
    for name, times in forms.items():
        is_likely = has_two_spellings or (len(written) >= _MANY and _evenness(times) > 1.5 * _evenness(plain))
        is_likely = (is_likely and _median_step(times) <= 7) or (is_padded and is_telling)
        yield Reading(name, times, is_likely, "or as a decimal number")


def _unpadded(written: Sequence[str], plain: np.ndarray) -> Iterator[Reading]:
    """2020131 and 3112020, which have a year, but no zero before the month or the day."""
    year_first = _fields(rf"({_YEAR})\d{{2,4}}", written) if len({*map(len, written)}) > 1 else None
    if fields := year_first or _fields(rf"\d{{2,4}}({_YEAR})", written):
        years, is_likely = np.array([*map(int, fields[0])]), len(written) > 2 and not _is_even(plain)
        yield Reading("a date", years, is_likely, "whose day and month cannot be told apart")


def _fields(pattern: str, written: Sequence[str]) -> list[list[str]] | None:
    """The texts [D] of each group of a pattern, if all values match it."""
    compiled, found = re.compile(pattern), []
    for text in written:
        if not (match := compiled.fullmatch(text)):
            return None
        found.append(match.groups(""))
    return [list(field) for field in zip(*found, strict=True)]


def _in_periods(name: str, years: Sequence[str], periods: Sequence[str], is_likely: bool = False) -> Iterator[Reading]:
    """Reads the periods as the first of half-years, quarters, months, weeks and days that can hold their values.

    Some years have a week 0 or 53, or a day 366.
    """
    year, period = np.array([*map(int, years)]), np.array([*map(int, periods)])
    for count, unit in _PERIODS.items():
        spare = count > _MONTHS
        if period.min() >= 1 - spare and period.max() <= count + spare:
            year -= year.min()
            first, last = np.ones(year.max() + 1, int), np.full(year.max() + 1, count)
            np.minimum.at(first, year, period)
            np.maximum.at(last, year, period)
            yield Reading(name.format(unit), (np.cumsum(last - first + 1) - last)[year] + period, is_likely)
            return


def _seconds(written: Sequence[str], form: str) -> np.ndarray | None:
    """The seconds [D] since 1970, if all values are dates in a form of `strptime`."""
    import pandas as pd

    width = len(form) + 2 * ("Y" in form)
    pattern = re.compile(re.sub("%[^Y]", r"\\d\\d", form).replace("%Y", _YEAR))
    shortest = 3 if form == "%y%m%d" and len(written[0]) >= 5 else width - 1  # 101 is the first day of 2000
    for some in (written[:_TRIED], written):
        if not all(len(text) >= shortest and pattern.fullmatch(text.zfill(width)) for text in some):
            return None
        dates = pd.to_datetime([text.zfill(width) for text in some], format=form, errors="coerce")
        if dates.isna().any():
            return None
    return (dates - pd.Timestamp(0)).total_seconds().to_numpy(float)


def _begin_months(seconds: np.ndarray) -> bool:
    dates = seconds.astype("datetime64[s]")
    return np.array_equal(dates, dates.astype("datetime64[M]"))


def _have_one_order(times: np.ndarray, others: np.ndarray) -> bool:
    ranks, other_ranks = (np.unique(one, return_inverse=True)[1] for one in (times, others))
    return np.array_equal(ranks, other_ranks)


def _orders_the_rows(times: np.ndarray, plain: np.ndarray) -> bool:
    """Whether the rows are in the order of a reading, and not in that of plain numbers."""
    return len(times) >= _MANY and is_sorted(times) and not is_sorted(plain)


def _median_step(times: np.ndarray) -> float:
    steps = np.diff(np.unique(times))
    return float(np.median(steps)) if len(steps) else 0.0


def _evenness(times: np.ndarray) -> float:
    """1 for equal steps between the different times, about 0.5 for random times, and less for clusters."""
    steps = np.diff(np.unique(times)).astype(float)
    return float(steps.mean() ** 2 / np.mean(steps**2)) if len(steps) else 0.0


def _is_even(times: np.ndarray) -> bool:
    return len(np.unique(times)) > 2 and _evenness(times) >= _EVEN


def _is_more_even(plain: np.ndarray, times: np.ndarray) -> bool:
    return _is_even(plain) and _evenness(plain) > _evenness(times)
