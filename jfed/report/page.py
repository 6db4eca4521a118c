"""The page of one or more runs: a single HTML file that opens from disk, without network.

A folder is a run by itself, an experiment with a folder for each seed or cell, or a comparison of `run.compare`.
"""

import base64
import contextlib
import html
import json
import math
import os
import time
from collections.abc import Mapping, Sequence
from pathlib import Path
from typing import Any

import numpy as np

from jfed._base import _validate
from jfed._host import _display
from jfed._host._terminal import escape_controls
from jfed._storage import _files
from jfed.plot._legible import PALETTE
from jfed.report import _captions, _colours, _doubts, _paper
from jfed.report._numbers import order_of
from jfed.report._page_charts import charts, unit_of, words
from jfed.report._page_results import Value, results_of, results_of_curves, stated
from jfed.report._page_runs import Entry, Folder, is_number, read
from jfed.report.comparison import Comparison

_Path = str | os.PathLike
_Folders = Sequence[_Path | tuple[str, _Path]] | Mapping[str, _Path]

_HERE = Path(__file__).parent
_POLICY = "default-src 'none'; img-src data:; style-src 'unsafe-inline'; script-src 'unsafe-inline'"
_FRAME = '<div><iframe sandbox="allow-scripts" style="width:100%;height:80vh;border:0" srcdoc="{}"></iframe></div>'
_PLOTS = 4_000_000  # bytes of plots that a page may hold
_IMAGES = {".png": "image/png", ".svg": "image/svg+xml"}
_MANY = 8  # of more runs, only the best have a card, and outside a comparison a colour
_KEYS = {  # what the charts of a section show
    "curves": "A legend has the result of each run; point at a chart for the values of a round.",
    "costs": "These add up over the rounds.",
    "counts": "These are sums over the rounds since the evaluation before.",
}


def write_page(folders: _Folders, path: _Path | None = None) -> Path:
    """Writes a page with the curves, clients, results and settings of one or more runs, side by side.

    `folders` are run folders, those of experiments with seeds or cells, or those of comparisons. Runs are named by the
    settings in which they differ, unless a dict or pairs name them: `{"ours": "runs/a", "fedavg": "runs/b"}`. Returns
    the `path` of the HTML file, by default `report.html` in the first folder. The page of the single folder of a file
    with `experiments` has their tables and figures. A notebook shows the path as the page.

    A sortable table lists the runs. The methods of a comparison have the colours of its figure; of more than eight
    other runs, the best eight have a colour. The label distributions are those of the first seed, for at most 100
    clients.

    Raises:
      ValueError: if there is no folder, one holds no run or a damaged file, or the page cannot be written.
    """
    named = _named(folders)
    if len(named) == 1 and _paper.is_paper(named[0][1]):
        folder = named[0][1].absolute()
        page = folder / "report.html" if path is None else _files.stored(path).absolute()
        style, body = _paper.body(folder, page)
        return _saved(page, _document(folder.name, f"<h1>{_text(folder.name)}</h1>\n{body}", style))
    return _written(read(named), path)


def _watch(folders: _Folders, path: _Path | None = None, *, seconds: float = 3.0) -> None:
    """Keeps a page up to date, which reloads itself, until all runs have finished or the user interrupts."""
    found = read(named := _named(folders))
    with contextlib.suppress(KeyboardInterrupt):
        print(_written(found, path, seconds), flush=True)
        while not all(folder.finished for folder in found):
            time.sleep(seconds)
            with contextlib.suppress(ValueError, OSError):  # a run may be writing or moving a file just now
                _written(found := read(named), path, seconds)
    _written(found, path)  # which reloads no more


def _named(folders: _Folders) -> list[tuple[str | None, Path]]:
    if not (given := _validate.listed(folders.items() if isinstance(folders, Mapping) else folders)):
        raise ValueError("write_page(folders=[]): the list of folders is empty. Give at least one run folder.")
    return [(str(x[0]), _files.stored(x[1])) if isinstance(x, tuple) else (None, _files.stored(x)) for x in given]


def _written(folders: Sequence[Folder], path: _Path | None, reload: float | None = None) -> Path:
    with np.errstate(over="ignore", invalid="ignore"):  # of runs that diverge
        page = _page(folders, reload)
    return _saved(folders[0].path / "report.html" if path is None else _files.stored(path), page)


def _saved(path: Path, page: str) -> Path:
    try:
        _files.write(path, page)
    except OSError as error:
        raise ValueError(
            f"write_page({path}): the page cannot be written ({error.strerror}). Give another path, which is --out on "
            "the command line."
        ) from error
    return _display.file(path, lambda: ({"text/html": _FRAME.format(html.escape(page))}, {}))


def _page(folders: Sequence[Folder], reload: float | None) -> str:
    entries, names = [entry for folder in folders for entry in folder.entries], [folder.name for folder in folders]
    title = " · ".join(names) if len(names) <= 3 else f"{len(names)} runs"
    metric = _main_metric(folders, entries)
    results, of_curves = [], []
    for folder in folders:
        results += (own := results_of(folder, metric))
        of_curves += results_of_curves(folder, own)
    ranking = _ranking(folders, results, metric)
    colours = _colours_of(entries, ranking, folders[0].comparison if len(folders) == 1 else None)
    drawn = charts(entries, metric, [{name: (x.text, x.mean) for name, x in own.items()} for own in of_curves])
    captions = dict.fromkeys(_captions.split(_captions.of_table(result)) for result in _comparisons(folders))
    status = "live" if reload else "" if all(folder.finished for folder in folders) else "not finished"
    parts = [
        f"<h1>{_text(title)}{f' <small>{status}</small>' if status else ''}</h1>",
        _headline(folders, metric, results, ranking, colours),
        *(f"<p class=note>{_text(text)}</p>" for parts in captions for text in parts if text),
        _warnings(folders),
        "<noscript><p>The plots of this page need JavaScript; the tables do not.</p></noscript>",
        _section("Curves", "curves", drawn, '<div id="controls"></div>'),
        _runs(entries, results, of_curves, ranking, colours) if len(entries) > 1 else "",
        _section("Clients", "clients", drawn),
        _section("Bytes, time and energy", "costs", drawn),
        _plots(folders),
        _table("Results", names, [_summary(folder) for folder in folders], compared=False),
        _section("Counts", "counts", drawn),
        _table("Settings", names, [folder.config for folder in folders]),
        _table("Versions and devices", names, [f.environment | {"command": None} for f in folders]),
        _commands(folders),
    ]
    runs = [{"name": escape_controls(e.name), "colour": colour} for e, colour in zip(entries, colours, strict=True)]
    data = json.dumps(drawn | {"runs": runs, "reload": reload}, allow_nan=False, separators=(",", ":"))
    data = data.replace("<", "\\u003c")
    script = (_HERE / "page.js").read_text(encoding="utf-8")
    parts += [f'<script type="application/json" id="data">{data}</script>', f"<script>{script}</script>"]
    return _document(title, "\n".join(part for part in parts if part))


def _document(title: str, body: str, more_style: str = "") -> str:
    style = (_HERE / "page.css").read_text(encoding="utf-8") + more_style
    return (
        '<!doctype html>\n<html lang="en"><head><meta charset="utf-8">\n'
        f'<meta http-equiv="Content-Security-Policy" content="{_POLICY}">\n'
        '<meta name="viewport" content="width=device-width, initial-scale=1">\n'
        f"<title>{_text(title)}</title>\n<style>{style}</style></head>\n<body>\n{body}\n</body></html>\n"
    )


def _comparisons(folders: Sequence[Folder]) -> list[Comparison]:
    return [folder.comparison for folder in folders if folder.comparison is not None]


def _main_metric(folders: Sequence[Folder], entries: Sequence[Entry]) -> str | None:
    """That of a comparison, or else an accuracy, or else a loss."""
    known = [name for e in entries for name in (*e.series, *(k for k, v in e.summary.items() if is_number(v)))]
    logged = [name for entry in entries for name in entry.series]
    found = [comparison.metric for comparison in _comparisons(folders)] + ["accuracy"] * ("accuracy" in known)
    found += sorted((x for x in logged if x.endswith("accuracy")), key=lambda x: ("train" in x, "test" not in x))
    return next(iter(found + [name for name in ("loss", "perplexity", "train_loss") if name in known]), None)


def _ranking(folders: Sequence[Folder], results: Sequence[dict[str, Value]], metric: str | None) -> list[int]:
    """The runs that have a number for the metric, best first."""
    if metric is None:
        return []
    numbers = {i: result.get(words(metric), Value()).number for i, result in enumerate(results)}
    known = [i for i, number in numbers.items() if math.isfinite(number)]
    order = next((comparison.order(metric) for comparison in _comparisons(folders)), order_of("report", metric))
    return sorted(known, key=numbers.__getitem__, reverse=order is max)


def _colours_of(entries: Sequence[Entry], ranking: Sequence[int], result: Comparison | None) -> list[int | None]:
    """A method has one colour in all settings, which is that of its figures; of many runs, the worse ones have none."""
    names = list(dict.fromkeys(entry.name for entry in entries))
    best = list(dict.fromkeys([entries[i].name for i in ranking] + names))
    if result is not None:
        order = _colours.order(result)
        places = {entry.name: order.index(plan.method) for entry, plan in zip(entries, result.plans, strict=True)}
        holders = {places[name] % len(PALETTE): name for name in reversed(best)}
    else:
        holders = dict(enumerate(best[:_MANY] if len(names) > _MANY else names))
    colours = {name: colour for colour, name in holders.items()}
    return [colours.get(entry.name) for entry in entries]


def _headline(
    folders: Sequence[Folder],
    metric: str | None,
    results: Sequence[dict[str, Value]],
    ranking: Sequence[int],
    colours: Sequence[int | None],
) -> str:
    """Large numbers: all of a single run, or the metric of each run in each setting; of many runs, the best three."""

    def card(label: str, value: Value, note: str = "", kind: str = "") -> str:
        mean, sign, deviation = value.text.partition(" ± ")
        number = _text(mean) + (f"<small>{sign}{_text(deviation)}</small>" if sign else "")
        return f'<div class="card {kind}"><div>{label}</div><b>{number}</b><div class=note>{_text(note)}</div></div>'

    def seeds(entry: Entry) -> str:
        if entry.progress is not None:
            done, planned = entry.progress
            return f", {done} of {planned} seeds" if done < planned else f", {done} seeds" * (done > 1)
        found = len(entry.series[metric].furthest) if metric in entry.series else len(entry.seeds)
        return f", {found} seeds" * (found > 1)

    if metric is None:
        return ""
    entries = [entry for folder in folders for entry in folder.entries]
    has_table = len(folders) == 1 and folders[0].comparison is not None
    if len(entries) == 1 and (results[0] or not has_table):
        cards = [
            card(_text(title + seeds(entries[0])), value, kind="main")
            if i == 0
            else card(_text(title), value, "", "by")
            for i, (title, value) in enumerate(results[0].items())
        ]
        return f"<div class=cards>{''.join(cards)}</div>"
    parts = []
    for setting in dict.fromkeys(entry.setting for entry in entries):
        group = [i for i, entry in enumerate(entries) if entry.setting == setting]
        best, cards = [i for i in ranking if i in group], []
        means = [results[i][words(metric)].text.partition(" ± ")[0].removesuffix(" %") for i in best]
        for i in group if len(group) <= _MANY else best[:3]:
            entry, value = entries[i], results[i].get(words(metric), Value("–"))
            won = value.best if has_table else best[:1] == [i] and len(best) > 1 and means[0] != means[1]
            note = words(metric) + seeds(entry) + ", best mean" * won + ", so far" * (not entry.finished)
            note = note if entry.finished or entry.series else "waiting"
            cards.append(card(_swatch(colours[i]) + _text(entry.name), value, note, "best" * won))
        parts.append(f"<h3>{_text(setting)}</h3>" * bool(setting) + f"<div class=cards>{''.join(cards)}</div>")
    return "".join(parts)


def _warnings(folders: Sequence[Folder]) -> str:
    parts = []
    for folder in folders:
        whose = f"{folder.name}: " if len(folders) > 1 else ""
        for line in _doubts.joined_lines(_doubts.warnings_of(folder.path)):
            parts.append(f"<p role=note><b>{_text(whose + line)}</b></p>")
    return "".join(parts)


def _swatch(colour: int | None) -> str:
    return f'<i style="background:var(--{"rest" if colour is None else f"c{colour}"})"></i>'


def _section(title: str, name: str, drawn: Mapping[str, list], controls: str = "") -> str:
    key = f"<p class=note>{_KEYS[name]}</p>" if name in _KEYS else ""
    return f'<h2>{title}</h2>{key}{controls}<div id="{name}" class="charts"></div>' if drawn[name] else ""


def _runs(
    entries: Sequence[Entry],
    results: Sequence[dict[str, Value]],
    of_curves: Sequence[dict[str, Value]],
    ranking: Sequence[int],
    colours: Sequence[int | None],
) -> str:
    """A row for each run, which the page's script sorts by any column; of many runs, the best come first."""
    table = []
    for entry, result, curves in zip(entries, results, of_curves, strict=True):
        own = {k: Value(_shown(v), v if is_number(v) else math.nan) for k, v in entry.values.items() if v is not None}
        own = {
            key: curves.get(key, x) if key in entry.summary else x for key, x in own.items() if words(key) not in result
        }
        own = {f"{key} (own)" if key in ("run", "setting") else key: x for key, x in own.items()}
        table.append(
            ({"setting": Value(entry.setting)} if entry.setting else {}) | dict(list(result.items())[:2]) | own | result
        )
    titles = dict.fromkeys(title for row in table for title in row)
    lines = []
    for i in dict.fromkeys([*(ranking if None in colours else ()), *range(len(entries))]):
        values = [table[i].get(title, Value()) for title in titles]
        cells = "".join(f'<td data-number="{value.number}">{_text(value.text)}</td>' for value in values)
        label = f"<label><input type=checkbox checked>{_swatch(colours[i])}{_text(entries[i].name)}</label>"
        lines.append(f'<tr data-run="{i}"><td>{label}</td>{cells}</tr>')
    head = "".join(f"<th scope=col><button>{_text(title)}</button></th>" for title in ("run", *titles))
    body = f"<thead><tr>{head}</tr></thead><tbody>{''.join(lines)}</tbody>"
    return f'<h2>Runs</h2><div class="wide tall"><table id="runs">{body}</table></div>'


def _folded(title: str, content: str, count: int) -> str:
    """A section that starts closed if it has many parts."""
    return f"<details{' open' * (count <= _MANY)}><summary>{title}</summary>{content}</details>" if content else ""


def _table(title: str, names: Sequence[str], columns: Sequence[Mapping[str, Any]], *, compared: bool = True) -> str:
    """A row for each entry, a column for each run; rows in which `compared` runs differ are marked."""
    lines = []
    for key in dict.fromkeys(key for column in columns for key, value in column.items() if value is not None):
        differs = compared and any(column.get(key) != columns[0].get(key) for column in columns)
        cells = "".join(f"<td>{_text(_shown(column[key])) if key in column else ''}</td>" for column in columns)
        lines.append(f"<tr{' class=differs' if differs else ''}><th>{_text(key)}</th>{cells}</tr>")
    head = f"<tr><th></th>{''.join(f'<th>{_text(name)}</th>' for name in names)}</tr>" * (len(names) > 1)
    key = "<p class=note>The runs differ in the shaded rows.</p>" * any("<tr class=differs>" in x for x in lines)
    return _folded(
        title, f"{key}<div class=wide><table>{head}{''.join(lines)}</table></div>" if lines else "", len(names)
    )


def _commands(folders: Sequence[Folder]) -> str:
    commands = {folder.name: command for folder in folders if (command := folder.environment.get("command"))}
    parts = [f"<p>{_text(name)}</p>" * (len(folders) > 1) + f"<pre>{_text(x)}</pre>" for name, x in commands.items()]
    return _folded("Repeat", "".join(parts), len(parts))


def _summary(folder: Folder) -> dict[str, Any]:
    """A summary with deviations beside their means, and with units; a curve's result is rounded as elsewhere."""
    found, summary = {}, folder.summary
    shown = {"loss", "perplexity", "train_loss", *(name for entry in folder.entries for name in entry.series)} - {
        "round"
    }
    for key, value in summary.items():
        if not (key.endswith("_std") and key.removesuffix("_std") in summary):
            formatted = is_number(value) and (unit_of(key, value)[0] or summary.get(f"{key}_std") or key in shown)
            found[words(key) if key == "seconds" else key] = stated(summary, key).text if formatted else value
    return found


def _shown(value: Any) -> str:
    if isinstance(value, float):
        return f"{value:,.0f}" if 1e4 <= abs(value) < 1e12 else f"{value:.4g}"
    text = value if isinstance(value, str) else json.dumps(value, ensure_ascii=False)
    return text if len(text) <= 200 else f"{text[:200]} ... ({len(text)} characters)"


def _plots(folders: Sequence[Folder]) -> str:
    """The PNG and SVG files of each folder, of its cells and of their first seeds, as many as fit."""
    captions: dict[Path, str] = {}
    for folder in folders:
        places = [folder.path, *(place for entry in folder.entries for place in (entry.folder, entry.seeds[0]))]
        for path in (path for place in places for path in sorted(place.glob("*")) if path.suffix in _IMAGES):
            captions[path] = f"{folder.name}: " * (len(folders) > 1) + os.path.relpath(str(path), str(folder.path))
    figures, left_out, room = [], [], _PLOTS
    for path, caption in captions.items():
        if "_over_bits_" in path.name and path.with_name(path.name.replace("_over_bits_", "_over_bytes_")) in captions:
            continue  # the same curves in another unit
        if path.stat().st_size > room:
            left_out.append(caption)
            continue
        room -= len(image := path.read_bytes())
        source = f"data:{_IMAGES[path.suffix]};base64,{base64.b64encode(image).decode()}"
        figures.append(f'<figure><figcaption>{_text(caption)}</figcaption><img alt="" src="{source}"></figure>')
    note = f"<p class=note>Too large for this page: {_text(', '.join(left_out))}.</p>" if left_out else ""
    note += "<p class=note>These plots have the colours of their own folders.</p>" * (len(folders) > 1)
    return _folded("Plots", f"<div class=charts>{''.join(figures)}</div>{note}" if captions else "", len(figures))


def _text(value: Any) -> str:
    return html.escape(escape_controls(value))
