"""The numbers on a page: those of a comparison as its table has them, and those of other runs from their files."""

import math
from collections.abc import Mapping
from typing import Any, NamedTuple

import numpy as np

from jfed._host._terminal import human_bytes, human_number, human_seconds
from jfed.plot._canvas import unit_in
from jfed.report import _columns, _tables
from jfed.report._cells import is_cost
from jfed.report._numbers import diverged
from jfed.report._orders import OF_ATTACKS
from jfed.report._page_charts import section_of, unit_of, words
from jfed.report._page_runs import Entry, Folder, is_number
from jfed.report._tables import with_deviation
from jfed.report.comparison import Comparison

_COLUMNS = ("accuracy", *OF_ATTACKS, "loss", "epsilon", "bytes_up", "seconds", "simulated_seconds", "joules")


class Value(NamedTuple):
    """A number as the page shows it."""

    text: str = ""
    number: float = math.nan  # to sort by
    best: bool = False  # whether the table of its comparison marks it
    mean: float = math.nan  # in the unit of its column of the metrics


def results_of(folder: Folder, metric: str | None) -> list[dict[str, Value]]:
    """The numbers of each entry of a folder by title, the main metric first."""
    names = list(dict.fromkeys(filter(None, (metric, *_COLUMNS))))
    if folder.comparison is None:
        found = [_of_run(entry, names, metric) for entry in folder.entries]
        rounds = list(map(_rounds_of, folder.entries))
    else:
        result = folder.comparison
        found = _of_comparison(result, names, metric)
        keys = _columns.keys_of(result)
        rounds = [result.final(*key, metric="round").mean() if result.has(*key) else None for key in keys]
    for row, count in zip(found, rounds, strict=True):
        if count is not None:
            row.setdefault("rounds", Value(f"{count:,.0f}", float(count)))
    return found


def results_of_curves(folder: Folder, results: list[dict[str, Value]]) -> list[dict[str, Value]]:
    """The result of each curve of each entry by name: that of a table, else that in `results`, else its last point."""
    names = list(dict.fromkeys(name for entry in folder.entries for name in entry.series if name != "round"))
    if folder.comparison is None:
        others = [_of_run(entry, names, None) for entry in folder.entries]
    else:
        metrics = [name for name in names if section_of(name) == "curves" and _has_unit_of_table(folder, name)]
        others = _of_comparison(folder.comparison, metrics, None)
    return [
        {
            name: other.get(words(name)) or own.get(words(name)) or _value(name, series.furthest[:, -1])
            for name, series in entry.series.items()
        }
        for entry, own, other in zip(folder.entries, results, others, strict=True)
    ]


def _has_unit_of_table(folder: Folder, name: str) -> bool:
    assert folder.comparison is not None
    means = np.concatenate([entry.series[name].mean for entry in folder.entries if name in entry.series])
    return _columns.label_of(folder.comparison, name)[1] == unit_of(name, means)[1]


def _of_comparison(result: Comparison, names: list[str], metric: str | None) -> list[dict[str, Value]]:
    keys = _columns.keys_of(result)
    found: list[dict[str, Value]] = [{} for _ in keys]
    rows = [(key, row) for key, row in zip(keys, found, strict=True) if result.has(*key)]

    def add(column: _tables.Column, title: str, label: str = "", factor: float = 1.0) -> None:
        for key, row, entry in zip(keys, found, _tables.entries(keys, column), strict=True):
            if result.has(*key) and entry.text:
                text = entry.text + unit_in(label) * math.isfinite(entry.number)
                row[title] = Value(text, entry.number, entry.best, entry.number / factor)

    for name in (name for name in names if any(name in cell.curves for cell in result.cells)):
        if name == metric or not is_cost(name):
            add(_columns.of_metric(result, name), words(name), *_columns.label_of(result, name))
        else:
            for key, row in rows:
                if np.any(result[key].get(name, 0)):  # else the method does not count it
                    row[words(name)] = _value(name, result.final(*key, metric=name))
        if name == metric == result.metric and any(cell.target is not None for cell in _columns.having(result, name)):
            column = _columns.to_target(result, "round")
            add(column, column.title)
    return found


def _of_run(entry: Entry, names: list[str], metric: str | None) -> dict[str, Value]:
    """A summary has the last word."""
    found, lost = {}, _tables.in_seeds("diverged", _diverged(entry))
    for name in names:
        adds_up = name in entry.series and name != metric and is_cost(name)
        if adds_up and not entry.series[name].values.any():  # the method does not count it
            continue
        # Series end with the shortest seed, and seeds may stop at a target.
        if (name == metric or name in entry.series) and is_number(entry.summary.get(name)):
            found[words(name)] = stated(entry.summary, name)
        elif name in entry.series:
            found[words(name)] = _value(name, entry.series[name].furthest[:, -1])
        if lost and words(name) in found and not is_cost(name):
            found[words(name)] = Value(lost)
    if is_number(entry.summary.get("clients_worst_tenth")) and not lost:
        found["worst 10 % of clients"] = stated(entry.summary, "clients_worst_tenth")
    return found


def _rounds_of(entry: Entry) -> float | None:
    if "round" not in entry.series:
        return None
    return float(
        entry.summary["rounds"] if is_number(entry.summary.get("rounds")) else entry.series["round"].rounds[-1]
    )


def _diverged(entry: Entry) -> np.ndarray:
    """Whether each seed of a run outside a comparison has diverged."""
    if isinstance(entry.summary.get("diverged"), bool):
        return np.array([entry.summary["diverged"]])
    ends = {name: np.where(series.present, series.values, 0)[:, -1:] for name, series in entry.series.items()}
    seeds = max(map(len, ends.values()), default=0)  # the folder above the seeds may have columns of its own
    return diverged({name: end for name, end in ends.items() if len(end) == seeds}) if ends else np.zeros(0, bool)


def _value(name: str, values: Any) -> Value:
    """The mean over seeds with its deviation and unit; bytes and time without deviation."""
    if not math.isfinite(mean := float(np.mean(values))):
        return Value("not finite")
    unit, factor = unit_of(name, mean)
    if unit.endswith("B") or unit in ("s", "min", "h"):
        return Value(human_bytes(mean) if unit.endswith("B") else human_seconds(mean), mean, mean=mean)
    values = factor * np.asarray(values if np.ptp(values) > 1e-9 * abs(mean) else mean)
    is_spread = values.size > 1 and 1e-5 < abs(factor * mean) < 1e9
    text = with_deviation(values) if is_spread else human_number(factor * mean)
    is_whole = not unit and values.size == 1 and mean % 1 == 0 and abs(mean) < 1e15
    text = f"{mean:z.0f}" if is_whole else text
    return Value(f"{text} {unit}".strip(), factor * mean if unit == "%" else mean, mean=mean)


def stated(summary: Mapping[str, Any], name: str) -> Value:
    """A number of a summary with its `_std`."""
    mean, deviation = summary[name], summary.get(f"{name}_std")
    half = deviation / math.sqrt(2) if is_number(deviation) else 0  # type: ignore[operator]
    return _value(name, [mean - half, mean + half])  # two values with that mean and sample deviation
