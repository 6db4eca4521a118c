"""The page of one or more runs: a single HTML file that opens from disk, without network."""

import base64
import html
import json
import os
from collections.abc import Iterable, Mapping, Sequence
from pathlib import Path
from typing import Any

from jfed import _files, _validate
from jfed._terminal import escape_controls, human_bytes
from jfed.report._contents import Contents, read

_HERE = Path(__file__).parent
_POLICY = "default-src 'none'; img-src data:; style-src 'unsafe-inline'; script-src 'unsafe-inline'"


def write_page(folders: Sequence[str | os.PathLike], path: str | os.PathLike | None = None) -> Path:
    """Writes a page with the curves, clients, results and settings of one or more runs, side by side.

    Args:
      folders: run folders, or those of experiments with seeds or cells.
      path: the HTML file, which is returned; by default `report.html` in the first folder.

    Raises:
      ValueError: if there is no folder, one holds no run or a damaged file, or the page cannot be written.
    """
    if not (folders := _validate.listed(folders)):
        raise ValueError("write_page(folders=[]): give at least one run folder.")
    runs = [read(_files.located(folder)) for folder in folders]
    path = _files.located(os.path.join(folders[0], "report.html") if path is None else path)
    try:
        _files.write(path, _page(runs))
    except OSError as error:
        raise ValueError(f"write_page({path}): cannot be written ({error.strerror}); name another --out.") from error
    return path


def _page(runs: Sequence[Contents]) -> str:
    title = " and ".join(run.name for run in runs)
    names = _told_apart([escape_controls(run.name) for run in runs])
    parts = [
        f"<h1>{_text(title)}</h1>",
        '<div id="axis"></div><div id="curves" class="charts"></div>',
        "<noscript><p>The plots of this page need JavaScript; the tables do not.</p></noscript>",
        _table("Results", names, [_results(run.summary) for run in runs], compared=False),
        '<h2 id="of-clients">Clients</h2><div id="clients" class="charts"></div>'
        if any(r.clients for r in runs)
        else "",
        *(_plots(name, run) for name, run in zip(names, runs, strict=True)),
        _table("Settings", names, [run.settings for run in runs]),
        _table("Versions and devices", names, [_without_command(run.environment) for run in runs]),
        _commands(names, runs),
    ]
    data = json.dumps(_data(names, runs), allow_nan=False, separators=(",", ":")).replace("<", "\\u003c")
    style, script = ((_HERE / name).read_text(encoding="utf-8") for name in ("page.css", "page.js"))
    return (
        '<!doctype html>\n<html lang="en"><head><meta charset="utf-8">\n'
        f'<meta http-equiv="Content-Security-Policy" content="{_POLICY}">\n'
        '<meta name="viewport" content="width=device-width, initial-scale=1">\n'
        f"<title>{_text(title)}</title>\n<style>{style}</style></head>\n<body>\n"
        + "\n".join(part for part in parts if part)
        + f'\n<script type="application/json" id="data">{data}</script>\n<script>{script}</script>\n</body></html>\n'
    )


def _data(names: Sequence[str], runs: Sequence[Contents]) -> dict[str, Any]:
    """What the script draws: charts with a curve for each run or cell."""
    lines = [curve for run in runs for curve in run.curves]
    every = dict.fromkeys(line.metric for line in lines)
    metrics = [m for m in every if len({y for line in lines if line.metric == m for y in line.y}) > 1]  # not constant
    first = [metric for metric in ("accuracy", "loss") if metric in metrics]
    charts = [
        {
            "title": escape_controls(metric),
            "curves": [
                {"name": _curve_name(name, run, curve.name), "x": curve.x, "y": curve.y}
                for name, run in zip(names, runs, strict=True)
                for curve in run.curves
                if curve.metric == metric
            ],
        }
        for metric in dict.fromkeys([*first, *metrics])
    ]
    clients = [
        {
            "title": what,
            "curves": [
                {"name": name, "x": {"% of clients, lowest first": list(range(101))}, "y": run.clients[what]}
                for name, run in zip(names, runs, strict=True)
                if what in run.clients
            ],
        }
        for what in dict.fromkeys(what for run in runs for what in run.clients)
    ]
    return {"curves": charts, "clients": clients}


def _curve_name(name: str, run: Contents, curve: str) -> str:
    return name if curve == run.name else f"{name}: {escape_controls(curve)}"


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


def _plots(name: str, run: Contents) -> str:
    figures = [
        f'<figure><img alt="{_text(title)}" src="data:image/png;base64,{base64.b64encode(image).decode()}">'
        f"<figcaption>{_text(f'{name}: {title}')}</figcaption></figure>"
        for title, image in run.plots.items()
    ]
    if run.left_out:
        figures.append(f"<p>Too large for this page: {_text(', '.join(run.left_out))}, in the run folder.</p>")
    return f"<div class=charts>{''.join(figures)}</div>" if figures else ""


def _without_command(environment: Mapping[str, Any]) -> dict[str, Any]:
    return {key: value for key, value in environment.items() if key != "command"}


def _commands(names: Sequence[str], runs: Iterable[Contents]) -> str:
    lines = [
        f"<p>{_text(name)}</p><pre>{_text(run.environment['command'])}</pre>"
        for name, run in zip(names, runs, strict=True)
        if run.environment.get("command")
    ]
    return f"<h2>Repeat</h2>{''.join(lines)}" if lines else ""


def _text(value: Any) -> str:
    return html.escape(escape_controls(value))
