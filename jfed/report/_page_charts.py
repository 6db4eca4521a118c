"""The charts of a page as JSON, in the units that people write, for `page.js` to draw."""

import math
import re
from collections.abc import Mapping, Sequence
from typing import Any

import numpy as np

from jfed._host._terminal import escape_controls
from jfed.report._cells import SUMMED
from jfed.report._columns import OF_PROBLEMS
from jfed.report._orders import OF_ATTACKS
from jfed.report._page_runs import Entry, Series, by_client

Chart = dict[str, Any]

_POINTS = 400  # of a curve that are shown; a longer one is thinned out evenly, and keeps its last point
_DOTS, _BARS, _CLASSES, _PARTITIONS = 3000, 100, 20, 4  # the most that a page shows
_WORDS = {
    "train_loss": "training loss",
    "bytes_up": "sent by clients",
    "bytes_down": "sent to clients",
    "bytes_both": "sent by and to clients",
    "seconds": "wall time with compilation",
    "simulated_seconds": "simulated time",
    "joules": "energy",
    "gradient_calls": "gradient calls of a client",
    "bits_up": "bits sent by a client",
    "bits_down": "bits sent to a client",
    "bits_both": "bits sent by and to a client",
    "top3_accuracy": "top-3 accuracy",
    "too_few": "discarded rounds",
    "epsilon": "ε",
    "beyond_grid": "numbers beyond the grid",
    "widened": "rounds that widened the secure sum's range",
    "clipping_norm": "clipping norm",
    "clipped": "share of clipped clients",
}
_UNITS = {  # by a word in the name of a column: each unit with its size
    "bytes": (("B", 1.0), ("kB", 1e3), ("MB", 1e6), ("GB", 1e9), ("TB", 1e12)),
    "seconds": (("s", 1.0), ("min", 60.0), ("h", 3600.0)),
    "joules": (("J", 1.0), ("kJ", 1e3), ("MJ", 1e6)),
}
_AXES = ("bytes_up", "bytes_down", "seconds", "simulated_seconds", "joules", "gradient_calls")


def words(name: str) -> str:
    """The title of a column; the user's own columns keep their names."""
    if name in OF_ATTACKS:
        return name.replace("_", " ")
    return escape_controls(_WORDS.get(name, re.sub("^joules_", "energy, ", name)))


def unit_of(name: str, values: Any) -> tuple[str, float]:
    """The unit in which to show the values of a column, and the factor to it.

    >>> unit_of("accuracy", [0.8]), unit_of("accuracy", [80.0]), unit_of("bytes_up", [3e6]), unit_of("loss", [0.8])
    (('%', 100.0), ('%', 1.0), ('MB', 1e-06), ('', 1.0))
    """
    values = np.abs(np.asarray(values, float))
    largest, parts = values[np.isfinite(values)].max(initial=0), re.split("[_ ,]", name.partition("/")[0])
    if name in ("clients_mean", "clients_worst_tenth", "clients_best_tenth"):  # of `experiment.fairness`
        return "%", 1.0
    if parts[-1] == "accuracy" or name in OF_ATTACKS:
        return "%", 100.0 if largest <= 1 else 1.0
    if "per" in parts:
        return "", 1.0
    for word in (word for word in _UNITS if word in parts):
        unit, size = next((one for one in _UNITS[word][::-1] if largest >= one[1]), _UNITS[word][0])
        return unit, 1 / size
    return "", 1.0


def charts(
    entries: Sequence[Entry], metric: str | None, results: Sequence[Mapping[str, tuple[str, float]]]
) -> dict[str, list]:
    """The charts of each section. A curve names its run by its index in `entries`, and its x by that in `"axes"`.

    Args:
      entries: the runs.
      metric: the column that comes first.
      results: for each run and column, the text that the page shows as its result, and its number in the column's own
        unit. The script rounds only points that are no result, so that none is rounded in two ways.

    Returns:
      JSON for `page.js`.
    """
    found: dict[str, list] = {"curves": [], "clients": [], "costs": [], "counts": [], "axes": []}
    names = dict.fromkeys(name for entry in entries for name in entry.series if name != "round")
    units = {n: unit_of(n, np.concatenate([e.series[n].mean for e in entries if n in e.series])) for n in names}
    settings: dict[str, dict[int, Entry]] = {}
    for i, entry in enumerate(entries):
        settings.setdefault(escape_controls(entry.setting), {})[i] = entry
    axes: dict[tuple, int] = {}  # the columns of a run mostly share their rounds

    def curve(i: int, name: str) -> dict[str, Any]:
        series, factor = entries[i].series[name], units[name][1]
        kept = _evenly(len(series.rounds), _POINTS)
        if (key := (i, series.rounds.tobytes())) not in axes:
            axes[key] = len(axes)
            found["axes"].append(_axes(entries[i].series, series.rounds[kept], units))
        deviation = factor * (series.deviation * (series.deviation > 1e-9 * abs(series.mean)))[kept]  # not rounding
        band = {"band": _listed(deviation, 3)} if np.any(deviation > 0) else {}
        text, number = results[i][name]
        at = np.flatnonzero(np.isclose(series.mean[kept], number, rtol=1e-9, atol=0))[-1:].tolist()
        return {"run": i, "x": axes[key], "y": _listed(factor * series.mean[kept]), "result": text, "at": at} | band

    for name in sorted(names, key=lambda name: (name != metric, name != "accuracy", name != "loss")):
        for setting, group in settings.items():
            curves = [curve(i, name) for i, entry in group.items() if name in entry.series]
            if len({y for one in curves for y in one["y"]}) > 1 or (curves and name == metric):
                targets = {e.target for e in group.values() if e.target is not None and name == metric}
                chart: Chart = {"title": words(name), "unit": units[name][0], "setting": setting, "curves": curves}
                chart |= {"log": True} if name in OF_PROBLEMS else {}
                chart |= {"events": {words: t for entry in group.values() for words, t in entry.events.items()}}
                found[section_of(name)].append(chart | {"targets": _listed(units[name][1] * np.array(sorted(targets)))})
    for setting, group in settings.items():
        accuracy = _quantiles(group, "accuracy_by_client.csv", "accuracy", "accuracy of clients")
        examples = " or ".join(dict.fromkeys(entry.examples for entry in group.values() if entry.examples))
        on = ", ".join(filter(None, (setting, examples and f"on {examples}")))
        found["clients"] += [chart | {"setting": on} for chart in _against_size(group) + accuracy]
        for column, title in (("up", "sent by a client"), ("down", "sent to a client")):
            found["costs"] += [
                c | {"setting": setting} for c in _quantiles(group, "bytes_by_client.csv", column, title)
            ]
    found["clients"] += _labels(entries)
    return found


def section_of(name: str) -> str:
    """The section of the page that has the chart of a column."""
    named = ("simulated_seconds", "paid", "gradient_calls", "bits_up", "bits_down", "bits_both")
    is_cost = name.split("_")[0] in ("bytes", "seconds", "joules") or name in named
    return "costs" if is_cost else "counts" if name in SUMMED else "curves"


def _axes(series: dict[str, Series], rounds: np.ndarray, units: dict[str, tuple[str, float]]) -> dict[str, list]:
    """The rounds, and the costs until each of them."""
    found = {"round": [int(t) for t in rounds]}
    for name in (name for name in _AXES if name in series):
        if np.isfinite(values := np.interp(rounds, series[name].rounds, series[name].mean)).all():
            found[f"{words(name)}, {units[name][0]}".rstrip(", ")] = _listed(units[name][1] * values)
    return found


def _tables(entry: Entry, file: str) -> list[dict[str, np.ndarray]]:
    return [by_client(folder / file) for folder in dict.fromkeys([entry.folder, *entry.seeds])]


def _quantiles(group: dict[int, Entry], file: str, column: str, title: str) -> list[Chart]:
    """The value at each per cent of the clients, lowest first; those of several seeds together."""
    found = {}
    for i, entry in group.items():
        values = np.concatenate([table.get(column, []) for table in _tables(entry, file)])
        if np.isfinite(values).any():
            found[i] = np.quantile(values[np.isfinite(values)], np.linspace(0, 1, 101))
    unit, factor = ("%", 1.0) if column == "accuracy" else unit_of("bytes", list(found.values()))
    curves = [{"run": i, "y": _listed(factor * values)} for i, values in found.items()]
    return [{"title": title, "unit": unit, "xlabel": "% of clients, lowest first", "curves": curves}] if found else []


def _against_size(group: dict[int, Entry]) -> list[Chart]:
    """A dot for each client of each seed."""
    dots: list[dict[str, Any]] = []
    for i, entry in group.items():
        pairs = []
        for scores, sizes in zip(*(_tables(entry, f"{x}_by_client.csv") for x in ("accuracy", "labels")), strict=True):
            if "accuracy" in scores and "examples" in sizes:
                _, left, right = np.intersect1d(sizes["client"], scores["client"], return_indices=True)
                pairs += np.stack([sizes["examples"][left], scores["accuracy"][right]], 1).tolist()
        if pairs := [pair for pair in pairs if np.isfinite(pair).all()]:
            x, y = np.array(pairs)[_evenly(len(pairs), max(_DOTS // len(group), 1))].T
            dots.append({"run": i, "x": _listed(x), "y": _listed(y)})
    chart = {"title": "accuracy against size", "unit": "%", "xlabel": "examples of a client", "dots": dots}
    return [chart] if len({x for one in dots for x in one["x"]}) > 1 else []


def _labels(entries: Sequence[Entry]) -> list[Chart]:
    """The labels of the first seed's clients, once for all runs that share a partition."""
    partitions: dict[bytes, tuple[dict[str, np.ndarray], list[Entry]]] = {}
    for entry in entries:
        if "examples" in (table := by_client(entry.seeds[0] / "labels_by_client.csv")) and len(table["client"]):
            partitions.setdefault(np.array(list(table.values())).tobytes(), (table, []))[1].append(entry)
    found = []
    for table, owners in list(partitions.values())[:_PARTITIONS]:
        classes = {name: counts for name, counts in table.items() if name not in ("client", "examples")}
        if len(classes) > _CLASSES:
            rare = sorted(classes, key=lambda name: -classes[name].sum())[_CLASSES - 1 :]
            classes["others"] = np.sum([classes.pop(name) for name in rare], 0)
        kept, first = _evenly(total := len(table["client"]), _BARS), owners[0]
        notes = [first.setting or first.name] * (len(partitions) > 1) + ["first seed"] * (len(first.seeds) > 1)
        chart = {
            "title": "labels of each client" if classes else "examples of each client",
            "setting": escape_controls(", ".join(notes)),
            "xlabel": ("client" if total > 1 else "the only client")
            if total <= _BARS
            else f"client ({_BARS} of {total:,})",
            "clients": [int(client) for client in np.nan_to_num(table["client"][kept])],
        }
        classes = classes or {"examples": table["examples"]}
        found.append(chart | {"bars": [[escape_controls(name), _listed(x[kept], 9)] for name, x in classes.items()]})
    return found


def _evenly(length: int, most: int) -> np.ndarray:
    return np.linspace(0, length - 1, min(length, most)).round().astype(int)


def _listed(values: np.ndarray, digits: int = 5) -> list:
    return [float(f"{x:.{digits}g}") if math.isfinite(x) else None for x in values.tolist()]
