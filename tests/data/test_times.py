"""Numbers that are dates are ordered as dates, or refused; other numbers stay numbers."""

import numpy as np
import pandas as pd
import pytest

from jfed import messages
from jfed.data._tables import _times

DAYS = pd.date_range("2020-11-20", periods=70)
MONTHS = pd.date_range("2019-08-01", periods=30, freq="MS")
WEEKS = [day.isocalendar() for day in pd.date_range("2020-01-06", periods=70, freq="W")]
MINUTES = pd.date_range("2020-01-01 09:00", periods=40, freq="5min")
UNPADDED = [f"{day.year}.{day.month}" for day in MONTHS]

IN_ORDER = {
    "2020.10 after 2020.9": UNPADDED,
    "202010 after 20209": [text.replace(".", "") for text in UNPADDED],
    "weeks": [f"{year}.{week}" for year, week, _ in WEEKS],
    "padded weeks as floats": [year + week / 100 for year, week, _ in WEEKS],
    **{form: MONTHS.strftime(form).tolist() for form in ("%Y.%m", "%Y%m", "%m.%Y", "%m%Y", "%d%m%y")},
    **{form: DAYS.strftime(form).tolist() for form in ("%Y%m%d", "%d%m%Y", "%m%d%Y", "%y%m%d", "%m%d%y", "%Y%j")},
    **{f"{form} as floats": MONTHS.strftime(form).astype(float) for form in ("%Y.%m", "%m.%Y", "%m%Y", "%d%m%Y")},
    **{form: MINUTES.strftime(form).astype(float) for form in ("%H.%M", "%H%M", "%d%m%Y%H%M")},
    "year.mdd": [f"{day.year}.{day.month}{day.day:02}" for day in pd.date_range("2020-09-01", periods=70)],
    "a decimal comma": [text.replace(".", ",") for text in UNPADDED],
    "quarters": [f"{year}.{quarter}" for year in (2020, 2021) for quarter in (1, 2, 3, 4)],
    "decimal years": 2020 + np.arange(10) / 4,
    "decimal years of months": np.round(2020 + np.arange(30) / 12, 2),
    "hundredths of a year": np.round(2020.1 + np.arange(30) / 100, 2),
    "Excel's days that look like dates": np.arange(41001, 41232),
    "seconds that end like years": [f"{second}.20{15 + second % 3}" for second in range(1, 12)],
}


def shuffled_order(times, **options):
    """The places in `times` of shuffled rows, once they are ordered."""
    places = np.random.default_rng(0).permutation(len(times))
    frame = pd.DataFrame({"when": np.asarray(times)[places]})
    return places[_times.times_of(frame, "when", None, **options).order].tolist()


@pytest.mark.parametrize("name", IN_ORDER)
def test_shuffled_times_get_their_order_and_have_no_missing_step(name):
    assert shuffled_order(IN_ORDER[name], are_series=True) == list(range(len(IN_ORDER[name])))


@pytest.mark.parametrize(
    "times",
    [
        np.float64(UNPADDED),
        np.float32(UNPADDED),
        [f"{float(text):.2f}" for text in UNPADDED],
        [f"{float(text):E}" for text in UNPADDED],
        [1022020, 2012020, 3022020, 2032020],
        [f"{day.day}{day.month}{day.year}" for day in DAYS],
        DAYS.strftime("%d.%m"),
        [f"{time.hour}.{time.minute}" for time in MINUTES],
    ],
)
def test_numbers_with_two_readings_are_refused(times):
    with pytest.raises(ValueError, match=r"'when' has values like .* as in 2024-12"):
        shuffled_order(times, are_series=False)


def test_an_october_that_has_lost_its_zero_is_found_by_its_row():
    frame = pd.DataFrame({"when": [2020.1, 2020.4, 2020.7, 2020.10, 2021.1, 2021.4]})
    with pytest.raises(ValueError, match=r"line 4.*January or October"):
        _times.times_of(frame, "when", None, are_series=False)


def test_the_order_of_the_rows_tells_day_from_month():
    frame = pd.DataFrame({"when": [int(f"{day}{month:02}2020") for month in (1, 2, 3) for day in (1, 2, 3)]})
    assert _times.times_of(frame, "when", None, are_series=False).order.tolist() == list(range(9))
    with pytest.raises(ValueError, match="or as month, day and year"):
        _times.times_of(frame.sort_values("when"), "when", None, are_series=False)


IN_ROWS = {
    **{form: MONTHS.strftime(form).tolist() for form in ("%m.%y", "%m%y")},
    **{f"{form} as floats": MONTHS.strftime(form).astype(float).tolist() for form in ("%m.%y", "%m%y")},
    "week.yy": [f"{week}.{year % 100}" for year, week, _ in WEEKS],
    "ddmm": pd.date_range("2020-02-01", periods=70).strftime("%d%m").tolist(),
}


@pytest.mark.parametrize("name", IN_ROWS)
def test_a_date_with_few_digits_is_read_if_the_rows_have_its_order_and_else_refused(name):
    frame = pd.DataFrame({"when": IN_ROWS[name]})
    assert _times.times_of(frame[::-1], "when", None, are_series=True).order.tolist() == list(range(len(frame)))[::-1]
    with pytest.raises(ValueError, match="or as a plain number"):
        shuffled_order(IN_ROWS[name], are_series=False)


def test_regular_runs_that_the_order_would_interleave_are_refused():
    frame = pd.DataFrame(
        {"when": [int(f"{time:%d%m%H}") for time in pd.date_range("2020-01-01", periods=150, freq="12h")]}
    )
    with pytest.raises(ValueError, match="regular runs"):
        _times.times_of(frame, "when", None, are_series=False)
    sites = pd.DataFrame({"when": np.append(np.arange(5000, 5040), np.arange(5000, 5040) + 0.5)})
    _times.times_of(sites, "when", np.arange(80) // 40, are_series=False)
    _times.times_of(pd.DataFrame({"when": np.r_[:20, 21, 20, 22:50, 51, 50, 52:80]}), "when", None, are_series=False)


@pytest.mark.parametrize("times", [[2018.5, 2019.25, 2019.5, 2020.1, 2021.33], ["-1,5", "-0,5", "1", "2"]])
def test_a_few_uneven_decimals_stay_numbers(times):
    assert shuffled_order(times, are_series=False) == list(range(len(times)))


def test_a_missing_month_is_named():
    with pytest.warns(messages.DoubtfulData, match="202003.*missing time steps"):
        shuffled_order(MONTHS.delete(6).strftime("%Y%m"), are_series=True)


@pytest.mark.parametrize(("form", "step"), [("%m%d", "D"), ("%y%m", "MS")])
def test_short_dates_whose_large_unit_comes_first_keep_the_order_of_numbers(form, step):
    times = pd.date_range("2001-01-01", periods={"D": 365, "MS": 280}[step], freq=step).strftime(form)
    assert shuffled_order(times, are_series=False) == list(range(len(times)))


@pytest.mark.parametrize(
    "form",
    ["%d-%b-%y", "%b-%d-%Y", "%d %B %Y", "%b %d, %Y", "%m/%d/%y", "%d.%m.%Y", "%m/%d/%Y %I:%M:%S %p", "%A, %B %d, %Y"],
)
@pytest.mark.parametrize("first", ["2023-12-24", "2024-05-01"])
def test_usual_dates_are_read_whatever_the_first_is(form, first):
    dates = pd.date_range(first, periods=120, freq="12h" if "%p" in form else "D")
    times = _times.times_of(pd.DataFrame({"when": dates.strftime(form)}), "when", None, are_series=False)
    assert times.values.tolist() == [date.timestamp() for date in dates]


@pytest.mark.parametrize("cell", ["now", "today"])
@pytest.mark.parametrize("others", [["2024-01-24", "2024-01-25"], ["24-Jan-24", "25-Jan-24"]])
def test_no_time_comes_from_the_clock(cell, others):
    with pytest.raises(ValueError, match=f"3: 'when' is '{cell}', which is not a time"):
        _times.times_of(pd.DataFrame({"when": [*others, cell]}), "when", None, are_series=False)


@pytest.mark.skipif(pd.__version__ < "3", reason="earlier releases count nanoseconds, and refuse the row")
def test_a_date_beyond_2262_is_the_last():
    times = _times.times_of(pd.DataFrame({"when": ["9999-12-31", "2024-01-24"]}), "when", None, are_series=False)
    assert times.values.tolist() == [253_402_214_400, 1_706_054_400]
