"""Reads what a run folder holds, for its page: curves, clients, settings and plots.

A folder is a run by itself, an experiment with a folder for each seed, or one with a folder for each cell of a
comparison.
"""

import csv
import math
from collections.abc import Iterable, Sequence
from pathlib import Path
from typing import Any, NamedTuple

import numpy as np

from jfed import _files
from jfed.report._folder import _flat, rows

POINTS = 400
"""Points of a curve that are shown; a longer one is thinned out evenly, and keeps its last point."""
SHARES = 101
"""Points of a distribution over clients."""
PLOTS = 120_000
"""Bytes of plots that a run may add to the page."""
_COUNTED = ("round", "seconds", "bytes_up", "bytes_down")


class Curve(NamedTuple):
    """A metric over the rounds of a run; means over seeds."""

    name: str  # of the run, or of the cell
    metric: str
    x: dict[str, list[float]]  # "round", and where they are known "seconds" and "megabytes sent"
    y: list[float | None]


class Contents(NamedTuple):
    """What a page shows of one folder."""

    name: str
    settings: dict[str, Any]
    environment: dict[str, Any]
    summary: dict[str, Any]
    curves: list[Curve]
    clients: dict[str, list[float]]  # {what: value at each per cent of the clients, lowest first}
    plots: dict[str, bytes]  # PNG
    left_out: list[str]  # plots that are too large


def read(folder: Path) -> Contents:
    """Reads one folder."""
    try:
        held = _files.read_json(folder / "config.json")
        settings, environment = _flat(held["config"]), dict(held.get("environment", {}))
        summary = folder / "summary.json"
        result = dict(_files.read_json(summary)) if summary.exists() else {}
    except (FileNotFoundError, NotADirectoryError):
        raise ValueError(f"report {folder}: holds no run; give the folder that an experiment printed.") from None
    except OSError as error:
        raise ValueError(f"report {folder}: cannot be read ({error.strerror}).") from None
    except _files.MISFIT as error:
        raise ValueError(f"report {folder}: config.json or summary.json is damaged ({error}).") from error
    parts = sorted(path.parent for path in folder.glob("*/config.json"))
    seeds = [part for part in parts if part.name.startswith("seed_")]
    name = folder.resolve().name
    if seeds:
        curves = _curves(name, [part for part in seeds if _has_rows(part)])
    else:
        curves = [curve for part in parts if _has_rows(part) for curve in _curves(part.name, [part])]
    if _has_rows(folder):
        curves = _curves(name, [folder]) + curves
    plots, left_out = _plots(folder)
    return Contents(name, settings, environment, result, curves, _clients([folder, *seeds]), plots, left_out)


def _has_rows(folder: Path) -> bool:
    path = folder / "metrics.jsonl"
    return path.exists() and path.stat().st_size > 0


def _curves(name: str, folders: Sequence[Path]) -> list[Curve]:
    """A curve for each metric: the mean over folders at the rounds that all have."""
    tables = [{row["round"]: row for row in rows(folder)} for folder in folders]
    if not tables:
        return []
    common = sorted(set.intersection(*(set(table) for table in tables)))
    shown = [common[round(i)] for i in np.linspace(0, len(common) - 1, min(len(common), POINTS))]

    def mean(metric: str) -> list[float | None]:
        values: list[list[Any]] = [[table[t].get(metric) for table in tables] for t in shown]
        return [_rounded(sum(v) / len(v)) if all(map(_is_number, v)) else None for v in values]

    x: dict[str, list[float]] = {"round": [float(t) for t in shown]}
    seconds, up, down = mean("seconds"), mean("bytes_up"), mean("bytes_down")
    if seconds and None not in seconds:
        x["seconds"] = [value for value in seconds if value is not None]
    if up and None not in (*up, *down):
        x["megabytes sent"] = [_rounded((a + b) / 1e6) for a, b in zip(up, down, strict=True)]  # type: ignore[operator]
    metrics = {key for table in tables for row in table.values() for key, value in row.items() if _is_number(value)}
    found = [Curve(name, metric, x, mean(metric)) for metric in sorted(metrics - set(_COUNTED))]
    return [curve for curve in found if any(value is not None for value in curve.y)]


def _clients(folders: Iterable[Path]) -> dict[str, list[float]]:
    """Distributions over clients; those of several seeds together."""
    found: dict[str, list[np.ndarray]] = {}
    for folder in folders:
        for file, columns in (
            ("accuracy_by_client.csv", {"accuracy": "accuracy, %"}),
            ("bytes_by_client.csv", {"up": "megabytes sent by a client", "down": "megabytes sent to a client"}),
        ):
            path = folder / file
            if not path.exists():
                continue
            try:
                with open(path, newline="", encoding="utf-8-sig") as lines:
                    table = [{column: float(row[column]) for column in columns} for row in csv.DictReader(lines)]
            except (csv.Error, *_files.MISFIT) as error:
                cure = "a spreadsheet may have saved it in another way; restore or remove it"
                raise ValueError(
                    f"report {path}: the file is damaged ({type(error).__name__}: {error}); {cure}."
                ) from None
            for column, title in columns.items():
                values = np.array([row[column] for row in table])
                values = values[np.isfinite(values)] / (1e6 if file.startswith("bytes") else 1.0)
                if values.size:
                    found.setdefault(title, []).append(values)
    shares = np.linspace(0, 1, SHARES)
    return {title: [_rounded(x) for x in np.quantile(np.concatenate(v), shares)] for title, v in found.items()}


def _plots(folder: Path) -> tuple[dict[str, bytes], list[str]]:
    plots: dict[str, bytes] = {}
    left_out = []
    for path in sorted(folder.glob("*.png"), key=lambda path: path.stat().st_size):
        if sum(map(len, plots.values())) + path.stat().st_size <= PLOTS:
            plots[path.stem] = path.read_bytes()
        else:
            left_out.append(path.name)
    return plots, left_out


def _is_number(value: Any) -> bool:
    return isinstance(value, int | float) and not isinstance(value, bool) and math.isfinite(value)


def _rounded(value: float) -> float:
    return float(f"{value:.5g}")
