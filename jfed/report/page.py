"""The page of one or more runs: a single HTML file that opens from disk, without network.

A folder is a run by itself, an experiment with a folder for each seed, or one with a folder for each cell of a
comparison.
"""

import base64
import csv
import html
import json
import math
import os
from collections.abc import Iterable, Mapping, Sequence
from pathlib import Path
from typing import Any, NamedTuple

import numpy as np

from jfed import _files, _validate
from jfed._terminal import escape_controls, human_bytes
from jfed.report._folder import _flat, rows

_HERE = Path(__file__).parent
_POLICY = "default-src 'none'; img-src data:; style-src 'unsafe-inline'; script-src 'unsafe-inline'"
_POINTS = 400  # of a curve that are shown; a longer one is thinned out evenly, and keeps its last point
_PLOTS = 120_000  # bytes of plots that a run may add to the page
_COUNTED = ("round", "seconds", "bytes_up", "bytes_down")
_BY_CLIENT = (  # file, column, title, unit
    ("accuracy_by_client.csv", "accuracy", "accuracy, %", 1.0),
    ("bytes_by_client.csv", "up", "megabytes sent by a client", 1e6),
    ("bytes_by_client.csv", "down", "megabytes sent to a client", 1e6),
)


class _Curve(NamedTuple):
    """A metric over the rounds of a run, as a mean over seeds, or over its clients."""

    name: str  # of the run, or of the cell
    metric: str
    x: dict[str, list]  # by the name of an axis, such as "round", "seconds" and "megabytes sent"
    y: list[float | None]


def write_page(folders: Sequence[str | os.PathLike], path: str | os.PathLike | None = None) -> Path:
    """Writes a page with the curves, clients, results and settings of one or more runs, side by side.

    `folders` are run folders, or those of experiments with seeds or cells. Returns the `path` of the HTML file, by
    default `report.html` in the first folder.

    Raises:
      ValueError: if there is no folder, one holds no run or a damaged file, or the page cannot be written.
    """
    if not (folders := _validate.listed(folders)):
        raise ValueError("write_page(folders=[]): give at least one run folder.")
    page = _page([_files.located(folder) for folder in folders])
    path = _files.located(os.path.join(folders[0], "report.html") if path is None else path)
    try:
        _files.write(path, page)
    except OSError as error:
        raise ValueError(f"write_page({path}): cannot be written ({error.strerror}); name another --out.") from error
    return path


def _page(folders: Sequence[Path]) -> str:
    own_names = [escape_controls(folder.resolve().name) for folder in folders]
    title, names = " and ".join(own_names), _told_apart(own_names)
    runs = list(zip(names, folders, strict=True))
    settings, environments, summaries = zip(*map(_read, folders), strict=True)
    commands = {name: environment.pop("command", None) for name, environment in zip(names, environments, strict=True)}
    repeat = [f"<p>{_text(name)}</p><pre>{_text(command)}</pre>" for name, command in commands.items() if command]
    curves = [curve for name, folder in runs for curve in _over_rounds(name, folder)]
    clients = [curve for name, folder in runs for curve in _over_clients(name, folder)]
    parts = [
        f"<h1>{_text(title)}</h1>",
        '<div id="axis"></div><div id="curves" class="charts"></div>',
        "<noscript><p>The plots of this page need JavaScript; the tables do not.</p></noscript>",
        _table("Results", names, [_results(summary) for summary in summaries], compared=False),
        '<h2 id="of-clients">Clients</h2><div id="clients" class="charts"></div>' if clients else "",
        *(_plots(name, folder) for name, folder in runs),
        _table("Settings", names, settings),
        _table("Versions and devices", names, environments),
        f"<h2>Repeat</h2>{''.join(repeat)}" if repeat else "",
    ]
    changing = [chart for chart in _charts(curves) if len({y for one in chart["curves"] for y in one["y"]}) > 1]
    changing.sort(key=lambda chart: {"accuracy": 0, "loss": 1}.get(chart["title"], 2))
    drawn = {"curves": changing, "clients": _charts(clients)}
    data = json.dumps(drawn, allow_nan=False, separators=(",", ":")).replace("<", "\\u003c")
    style, script = ((_HERE / name).read_text(encoding="utf-8") for name in ("page.css", "page.js"))
    return (
        '<!doctype html>\n<html lang="en"><head><meta charset="utf-8">\n'
        f'<meta http-equiv="Content-Security-Policy" content="{_POLICY}">\n'
        '<meta name="viewport" content="width=device-width, initial-scale=1">\n'
        f"<title>{_text(title)}</title>\n<style>{style}</style></head>\n<body>\n"
        + "\n".join(part for part in parts if part)
        + f'\n<script type="application/json" id="data">{data}</script>\n<script>{script}</script>\n</body></html>\n'
    )


def _read(folder: Path) -> tuple[dict[str, Any], dict[str, Any], dict[str, Any]]:
    """Reads the settings, the environment and the summary of a folder."""
    try:
        held, summary = _files.read_json(folder / "config.json"), folder / "summary.json"
        result = dict(_files.read_json(summary)) if summary.exists() else {}
        return _flat(held["config"]), dict(held.get("environment", {})), result
    except (FileNotFoundError, NotADirectoryError):
        raise ValueError(f"report {folder}: holds no run; give the folder that an experiment printed.") from None
    except OSError as error:
        raise ValueError(f"report {folder}: cannot be read ({error.strerror}).") from None
    except _files.MISFIT as error:
        raise ValueError(f"report {folder}: config.json or summary.json is damaged ({error}).") from error


def _parts(folder: Path, pattern: str) -> list[Path]:
    """The folders of an experiment's seeds or cells."""
    return sorted(path.parent for path in folder.glob(f"{pattern}/config.json"))


def _over_rounds(name: str, folder: Path) -> list[_Curve]:
    """The curves of a folder itself, and those of its seeds or of each of its cells."""
    own = _curves(name, [folder])
    if seeds := _parts(folder, "seed_*"):
        return own + _curves(name, seeds)
    return own + [curve for cell in _parts(folder, "*") for curve in _curves(f"{name}: {cell.name}", [cell])]


def _curves(name: str, folders: Sequence[Path]) -> list[_Curve]:
    """A curve for each metric: the mean over folders at the rounds that all have."""
    files = [folder / "metrics.jsonl" for folder in folders]
    tables = [{row["round"]: row for row in rows(f.parent)} for f in files if f.exists() and f.stat().st_size]
    if not tables:
        return []
    common = sorted(set.intersection(*(set(table) for table in tables)))
    shown = [common[round(i)] for i in np.linspace(0, len(common) - 1, min(len(common), _POINTS))]

    def mean(metric: str) -> list[float | None]:
        values: list[list[Any]] = [[table[t].get(metric) for table in tables] for t in shown]
        return [_rounded(sum(v) / len(v)) if all(map(_is_number, v)) else None for v in values]

    x: dict[str, list] = {"round": [float(t) for t in shown]}
    seconds, up, down = mean("seconds"), mean("bytes_up"), mean("bytes_down")
    if seconds and None not in seconds:
        x["seconds"] = seconds
    if up and None not in (*up, *down):
        x["megabytes sent"] = [_rounded((a + b) / 1e6) for a, b in zip(up, down, strict=True)]  # type: ignore[operator]
    metrics = {key for table in tables for row in table.values() for key, value in row.items() if _is_number(value)}
    found = [_Curve(name, metric, x, mean(metric)) for metric in sorted(metrics - set(_COUNTED))]
    return [curve for curve in found if any(value is not None for value in curve.y)]


def _over_clients(name: str, folder: Path) -> list[_Curve]:
    """The value at each per cent of the clients, lowest first; those of several seeds together."""
    curves, per_cent = [], {"% of clients, lowest first": list(range(101))}
    for file, column, title, unit in _BY_CLIENT:
        paths = [part / file for part in (folder, *_parts(folder, "seed_*"))]
        if values := [x / unit for path in paths if path.exists() for x in _column(path, column) if math.isfinite(x)]:
            quantiles = np.quantile(values, np.linspace(0, 1, 101))
            curves.append(_Curve(name, title, per_cent, [_rounded(x) for x in quantiles]))
    return curves


def _column(path: Path, column: str) -> list[float]:
    try:
        with open(path, newline="", encoding="utf-8-sig") as lines:
            return [float(row[column]) for row in csv.DictReader(lines)]
    except (csv.Error, *_files.MISFIT) as error:
        cure = "a spreadsheet may have saved it in another way; restore or remove it"
        raise ValueError(f"report {path}: the file is damaged ({type(error).__name__}: {error}); {cure}.") from None


def _charts(curves: Iterable[_Curve]) -> list[dict[str, Any]]:
    """Groups curves for the page's script: a chart for each metric."""
    charts: dict[str, list] = {}
    for name, metric, x, y in curves:
        charts.setdefault(metric, []).append({"name": escape_controls(name), "x": x, "y": y})
    return [{"title": escape_controls(metric), "curves": lines} for metric, lines in charts.items()]


def _told_apart(names: Sequence[str]) -> list[str]:
    """The names, with a number where one occurs again."""
    return [f"{name} ({names[:i].count(name) + 1})" if names.count(name) > 1 else name for i, name in enumerate(names)]


def _table(title: str, names: Sequence[str], columns: Sequence[Mapping[str, Any]], *, compared: bool = True) -> str:
    """A row for each entry, a column for each run; rows in which `compared` runs differ are marked."""
    keys = dict.fromkeys(key for column in columns for key in column)
    lines = []
    for key in keys:
        values = [_shown(column[key]) if key in column else "" for column in columns]
        differs = compared and any(column.get(key) != columns[0].get(key) for column in columns)
        cells = "".join(f"<td>{_text(value)}</td>" for value in values)
        lines.append(f"<tr{' class=differs' if differs else ''}><th>{_text(key)}</th>{cells}</tr>")
    if not lines:
        return ""
    head = "".join(f"<th>{_text(name)}</th>" for name in names)
    return f"<h2>{title}</h2><div class=wide><table><tr><th></th>{head}</tr>{''.join(lines)}</table></div>"


def _results(summary: Mapping[str, Any]) -> dict[str, Any]:
    """A summary with deviations beside their means, and bytes in words."""
    found = {}
    for key, value in summary.items():
        if key.endswith("_std") and key.removesuffix("_std") in summary:
            continue
        counts = key.split("_")[0] == "bytes" or key.split(" ")[-1] == "bytes"
        text = human_bytes(value) if counts and isinstance(value, int | float) else _shown(value)
        deviation = summary.get(f"{key}_std")
        found[key] = f"{text} ± {_shown(deviation)}" if deviation else text
    return found


def _shown(value: Any) -> str:
    if isinstance(value, float):
        return f"{value:.5g}"
    text = value if isinstance(value, str) else json.dumps(value, ensure_ascii=False)
    return text if len(text) <= 200 else f"{text[:200]} ... ({len(text)} characters)"


def _plots(name: str, folder: Path) -> str:
    """The PNG files of a folder, smallest first, as many as fit."""
    figures, left_out, room = [], [], _PLOTS
    for path in sorted(folder.glob("*.png"), key=lambda path: path.stat().st_size):
        room -= path.stat().st_size
        if room < 0:
            left_out.append(path.name)
            continue
        image = base64.b64encode(path.read_bytes()).decode()
        figures.append(
            f'<figure><img alt="{_text(path.stem)}" src="data:image/png;base64,{image}">'
            f"<figcaption>{_text(f'{name}: {path.stem}')}</figcaption></figure>"
        )
    if left_out:
        figures.append(f"<p>Too large for this page: {_text(', '.join(left_out))}, in the run folder.</p>")
    return f"<div class=charts>{''.join(figures)}</div>" if figures else ""


def _is_number(value: Any) -> bool:
    return isinstance(value, int | float) and not isinstance(value, bool) and math.isfinite(value)


def _rounded(value: float) -> float:
    return float(f"{value:.5g}")


def _text(value: Any) -> str:
    return html.escape(escape_controls(value))
