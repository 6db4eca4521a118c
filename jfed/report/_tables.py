"""Writes the table of a comparison as text, Markdown, LaTeX or CSV."""

import csv
import io
import math
import os
import re
from collections.abc import Callable, Sequence
from pathlib import Path
from typing import Any, NamedTuple

import numpy as np

from jfed._terminal import escape_controls, table

_STYLES = {".txt": "text", ".md": "markdown", ".tex": "latex", ".csv": "csv"}
_LATEX = {c: f"\\{c}" for c in "&%$#_{}"} | {
    "\\": r"\textbackslash{}",
    "~": r"\textasciitilde{}",
    "^": r"\textasciicircum{}",
    "<": r"\textless{}",
    ">": r"\textgreater{}",
    "|": r"\textbar{}",
    "[": "{[}",  # after a line break it would open an argument, as would a star
    "*": "{*}",
    "±": r"$\pm$",
}


class Column(NamedTuple):
    """A quantity of all cells."""

    title: str
    values: list[Any]  # for each cell a text, or with an `order` also a number for each seed
    order: Callable | None = None  # `max` or `min`, which finds the best
    missing: str = ""  # says why a seed has no number
    diverged: list[np.ndarray] | None = None  # for each cell, whether each seed has


class _Entry(NamedTuple):
    text: str
    best: bool = False


def style_of(path: str | os.PathLike | None, style: str | None) -> str:
    """The style that is asked for, or that the ending of a file tells."""
    style = style or ("text" if path is None else _STYLES.get(Path(path).suffix.lower()))
    if style is None or style not in _STYLES.values():
        known = ", ".join(f"{name} ({ending})" for ending, name in _STYLES.items())
        raise ValueError(f"table({path}, style={style!r}): choose a style or an ending among {known}.")
    return style


def with_deviation(values: Any) -> str:
    """Mean and sample standard deviation, both rounded to the second digit of the deviation.

    >>> with_deviation([83.1, 83.5, 84.6]), with_deviation([1100, 1350, 1270]), with_deviation([0.51234])
    ('83.73 ± 0.78', '1240 ± 130', '0.512')
    """
    mean, deviation = np.mean(values), np.std(values, ddof=1) if np.ptp(values) else 0.0
    rounded, digits = (float(f"{deviation:.2g}"), 2) if deviation else (abs(float(f"{mean:.3g}")), 3)
    places = digits - 1 - math.floor(math.log10(rounded or 1))
    places = places if deviation else max(places, 0)
    shown = (mean, deviation) if np.size(values) > 1 else (mean,)
    return " ± ".join(f"{round(x, places):.{max(places, 0)}f}" for x in shown)


def in_seeds(what: str, holds: np.ndarray) -> str:
    """Says in how many seeds something `holds`; empty if in none.

    >>> in_seeds("diverged", np.array([True, True])), in_seeds("diverged", np.array([True, False]))
    ('diverged', 'diverged in 1 of 2')
    """
    if not holds.any():
        return ""
    return what if holds.all() else f"{what} in {holds.sum()} of {len(holds)}"


def written(style: str, cells: Sequence[tuple[str, str]], columns: Sequence[Column], caption: str) -> str:
    """The table of `cells`, pairs of method and setting."""
    if style == "csv":
        return _csv(cells, columns)
    methods, settings = (list(dict.fromkeys(names)) for names in zip(*cells, strict=True))
    entries = [_entries(cells, column) for column in columns]
    if len(columns) == 1 and settings != [""]:
        head, caption = ["method", *settings], f"{columns[0].title[0].upper()}{columns[0].title[1:]}. {caption}"
        of_cell = dict(zip(cells, entries[0], strict=True))
        body = [[_Entry(m), *(of_cell.get((m, s), _Entry("")) for s in settings)] for m in methods]
    else:
        head = ["setting", "method", *(column.title for column in columns)]
        body = [[_Entry(s), _Entry(m), *rest] for (m, s), *rest in zip(cells, *entries, strict=True)]
        if settings == [""]:
            head, body = head[1:], [row[1:] for row in body]
    return {"text": _text, "markdown": _markdown, "latex": _latex}[style](head, body, caption)


def _entries(cells: Sequence[tuple[str, str]], column: Column) -> list[_Entry]:
    if column.order is None:
        return [_Entry(text) for text in column.values]
    diverged = column.diverged or [np.zeros(1, bool)] * len(cells)
    texts, means = [], []
    for values, lost in zip(column.values, diverged, strict=True):
        if isinstance(values, str):
            texts.append(values)
        elif np.isfinite(values).all():
            texts.append(with_deviation(values))
        else:
            texts.append(in_seeds("diverged", lost) or in_seeds(column.missing, ~np.isfinite(values)))
        means.append(None if isinstance(values, str) else math.nan if lost.any() else values.mean())
    found = []
    for (_, setting), text, mean in zip(cells, texts, means, strict=True):
        rivals = [x for (_, s), x in zip(cells, means, strict=True) if s == setting and x is not None]
        best = column.order(filter(np.isfinite, rivals), default=math.nan)
        found.append(_Entry(text, bool(mean == best) and any(x != best for x in rivals)))
    return found


def _text(head: list[str], body: list[list[_Entry]], caption: str) -> str:
    rows: list[Any] = [{name: e.text + " *" * e.best for name, e in zip(head, row, strict=True)} for row in body]
    marked = " * marks the best." * any(entry.best for row in body for entry in row)
    return f"{table('Comparison', rows)}\n{escape_controls(caption)}{marked}"


def _markdown(head: list[str], body: list[list[_Entry]], caption: str) -> str:
    def plain(text: str) -> str:
        return re.sub(r"([\\`*_\[\]<>|&$~])", r"\\\1", escape_controls(text))

    rows = [list(map(plain, head)), ["---"] * len(head)]
    rows += [[f"**{plain(e.text)}**" if e.best else plain(e.text) for e in row] for row in body]
    return "".join(f"| {' | '.join(row)} |\n" for row in rows) + f"\n{plain(caption)}"


def _latex(head: list[str], body: list[list[_Entry]], caption: str) -> str:
    def plain(text: str) -> str:
        return "".join(_LATEX.get(letter, letter) for letter in escape_controls(text))

    def line(row: Sequence[_Entry]) -> str:
        return " & ".join(f"\\textbf{{{plain(e.text)}}}" if e.best else plain(e.text) for e in row) + r" \\"

    names = head.index("method") + 1
    kind = "table*" if len(head) > 3 else "table"  # over both columns of a page
    lines = [r"% needs \usepackage{booktabs}", f"\\begin{{{kind}}}", r"\centering"]
    lines += [f"\\caption{{{plain(caption)}}}", r"\smallskip"]
    lines += [f"\\begin{{tabular}}{{{'l' * names}{'c' * (len(head) - names)}}}", r"\toprule"]
    lines += [line(list(map(_Entry, head))), r"\midrule", *map(line, body)]
    return "\n".join([*lines, r"\bottomrule", r"\end{tabular}", f"\\end{{{kind}}}"])


def _csv(cells: Sequence[tuple[str, str]], columns: Sequence[Column]) -> str:
    """Means and deviations as numbers in columns of their own, empty where a seed has none."""

    def plain(text: str) -> str:
        return re.sub(r"^(?=[=+@-])", "'", escape_controls(text))  # else a spreadsheet takes it for a formula

    def numbers(values: np.ndarray | str) -> list[str]:
        if isinstance(values, str):
            return ["", ""]
        found = values.mean(), values.std(ddof=1) if len(values) > 1 else math.nan
        return [f"{x:.6g}" if math.isfinite(x) else "" for x in found]

    rows = [["method", "setting"], *([plain(method), plain(setting)] for method, setting in cells)]
    for title, values, order, *_ in columns:
        rows[0] += [plain(title), plain(f"{title}, deviation")] if order else [plain(title)]
        for row, value in zip(rows[1:], values, strict=True):
            row += numbers(value) if order else [plain(value)]
    csv.writer(text := io.StringIO(), lineterminator="\n").writerows(rows)
    return text.getvalue().rstrip("\n")
