"""Rounds the numbers of a comparison and lays out its table, which `_styles` writes; CSV is written here."""

import csv
import decimal
import io
import itertools
import math
import os
import re
from collections.abc import Callable, Sequence
from typing import Any, NamedTuple

import numpy as np
import yaml

from jfed._host import _display
from jfed._host._terminal import decimals_for, escape_controls
from jfed._storage import _files
from jfed.report import _captions, _styles
from jfed.report._styles import Entry

for _dumper in (yaml.SafeDumper, yaml.Dumper):  # PyYAML goes by the exact class, and programs save tables as any `str`
    _dumper.add_representer(_display.Text, lambda dumper, text: dumper.represent_str(str(text)))

_STYLES = {".txt": "text", ".md": "markdown", ".tex": "latex", ".csv": "csv"}
_DIGITS = 4  # of a mean, at most, that make its column wider
_DECIMALS, _LARGEST = 6, 1e9  # a column that needs more is written with exponents


class Column(NamedTuple):
    """A quantity of all cells."""

    title: str
    values: list[Any]  # for each cell a text, a number of the user's, or an array with a number for each seed
    order: Callable | None = None  # `max` or `min`, which finds the best
    missing: str = ""  # says why a seed has no number; empty if the column is not over seeds
    diverged: list[np.ndarray] | None = None  # for each cell, whether each seed has
    note: str = ""  # a sentence for the caption
    decimals: int | None = None  # by default as many as its numbers need
    against: str = ""  # the method to which it holds the differences of the column before it, each as an `Entry`
    has_caveats: Sequence[bool] = ()  # for each cell, whether a caveat keeps it from being the best


def style_of(path: str | os.PathLike | None, style: str | None) -> str:
    """The style that is asked for, or that the ending of a file tells."""
    style = style or ("text" if path is None else _STYLES.get(_files.stored(path).suffix.lower()))
    if style is None or style not in _STYLES.values():
        known = ", ".join(f"{name} ({ending})" for ending, name in _STYLES.items())
        raise ValueError(
            f"table({path}, style={style!r}): the format of the table is unknown. Choose a style or a file ending "
            f"among {known}."
        )
    return style


def with_deviation(values: Any) -> str:
    """Mean and sample standard deviation, both rounded to the second digit of the deviation.

    >>> with_deviation([83.1, 83.5, 84.6]), with_deviation([1100, 1350, 1270]), with_deviation([0.51234])
    ('83.73 ± 0.78', '1240 ± 130', '0.512')
    """
    return _shown(values, _decimals(values))


def in_seeds(what: str, holds: np.ndarray) -> str:
    """Says in how many seeds something `holds`; empty if in none.

    >>> in_seeds("diverged", np.array([True, True])), in_seeds("diverged", np.array([True, False]))
    ('diverged', 'diverged in 1 of 2')
    """
    if not holds.any():
        return ""
    return what if holds.all() else f"{what} in {holds.sum()} of {len(holds)}"


def told_apart(names: Sequence[str]) -> list[str]:
    """The names, with a number on each that has occurred before.

    >>> told_apart(["a", "a", "a (2)"])
    ['a', 'a (2)', 'a (2) (2)']
    """
    found: list[str] = []
    for name in names:
        numbered = (f"{name} ({number})" for number in range(2, len(names) + 2))
        found.append(next(one for one in (name, *numbered) if one not in found))
    return found


def parts_of(setting: str) -> list[str]:
    """Splits the words of a setting at the commas between its parts.

    >>> parts_of("Synthetic(1, 1), MLP")
    ['Synthetic(1, 1)', 'MLP']
    """
    return re.split(r", (?![^()]*\))", setting)


def written(
    style: str,
    cells: Sequence[tuple[str, str]],
    columns: Sequence[Column],
    caption: Sequence[_captions.Sentence],
    warnings: Sequence[str] = (),
) -> str:
    """The table of `cells`, pairs of method and setting, in a style of `style_of` or as "html"."""
    if style == "csv":
        return _display.text(_csv(cells, columns))
    methods, settings = (list(dict.fromkeys(names)) for names in zip(*cells, strict=True))
    fields = [entries(cells, column) for column in columns]
    marked = [column for column, own in zip(columns, fields, strict=True) if any(entry.best for entry in own)]
    notes = list(dict.fromkeys(column.note for column in columns))
    orders = {column.order for column, own in zip(columns, fields, strict=True) if _has_numbers(own)}
    notes.append(_marks(marked, style, settings != [""], len(orders) == 1))
    sentences = [*caption, *((note, _captions.DETAIL) for note in notes)]
    groups, first_difference = list[str](), None
    if all(column.against for column in columns[1:]) and columns and settings != [""]:
        (groups, head), labels = _grouped(settings, style), 1
        body = _side_by_side(cells, fields[0], {method: method for method in methods})
        for column, own in zip(columns[1:], fields[1:], strict=True):
            names = {method: f"{method} − {column.against}" for method in methods if method != column.against}
            first_difference, body = len(body), body + _side_by_side(cells, own, names)
        quantity = re.sub(r"^[a-z]+\b", lambda word: word[0].capitalize(), f"{columns[0].title}.")
        sentences.insert(0, (quantity, _captions.FIRST))
    else:
        head, labels = ["setting", "method", *(column.title for column in columns)], 2
        body = [[Entry(s), Entry(m), *rest] for (m, s), *rest in zip(cells, *fields, strict=True)]
        if settings == [""]:
            head, body, labels = head[1:], [row[1:] for row in body], 1
    body = [[entry._replace(text=_one_line(entry.text)) for entry in row] for row in body]
    short, details = map(_one_line, _captions.split(sentences))
    head, groups = ([_one_line(title) for title in titles] for titles in (head, groups))
    below = [text for text in (details, *map(_one_line, warnings)) if text]
    layout = _styles.Layout(head if groups else told_apart(head), body, labels, short, groups, first_difference, below)
    if style in ("text", "markdown"):
        plain = _styles.in_text(layout) if style == "text" else _styles.in_markdown(layout)
        return _display.text(plain, _display.without_formulas(_styles.in_html(layout)))
    return _display.text(_styles.in_latex(layout)) if style == "latex" else _styles.in_html(layout)


def _grouped(settings: Sequence[str], style: str) -> tuple[list[str], list[str]]:
    """The upper and the lower headings of a table with a column for each setting. Markdown has only the lower ones."""
    parts = list(map(parts_of, settings))
    firsts = [own[0] for own in parts]
    runs = [first for first, _ in itertools.groupby(firsts)]
    if style == "markdown" or min(map(len, parts)) < 2 or not len(set(runs)) == len(runs) < len(settings):
        return [], ["method", *settings]
    return ["", *firsts], ["method", *(", ".join(own[1:]) for own in parts)]


def _side_by_side(
    cells: Sequence[tuple[str, str]], fields: Sequence[Entry], names: dict[str, str]
) -> list[list[Entry]]:
    """A row for each of some methods, under its name, with a field for each setting."""
    of_cell, settings = dict(zip(cells, fields, strict=True)), dict.fromkeys(setting for _, setting in cells)
    return [[Entry(name), *(of_cell.get((m, s), Entry("")) for s in settings)] for m, name in names.items()]


def entries(cells: Sequence[tuple[str, str]], column: Column) -> list[Entry]:
    """The fields of a column, all with the same decimals; the best mean of a setting is marked, unless it ties."""
    diverged = column.diverged or [np.zeros(1, bool)] * len(cells)
    decimals = _decimals_of(column)
    found, rivals = [], {}  # the mean that each cell shows, which is NaN if it cannot be the best
    left_out = {cell for cell, has_caveat in zip(cells, column.has_caveats, strict=False) if has_caveat}
    for cell, values, lost in zip(cells, column.values, diverged, strict=True):
        if isinstance(values, str | Entry):
            found.append(Entry(values) if isinstance(values, str) else values)
        elif np.isfinite(values).all():
            found.append(Entry(_shown(values, decimals), number=float(np.mean(values))))
            rivals[cell] = math.nan if lost.any() or cell in left_out else float(_shown(np.mean(values), decimals))
        else:
            found.append(Entry(in_seeds("diverged", lost) or in_seeds(column.missing, ~np.isfinite(values))))
            rivals[cell] = math.nan
    if column.order is None:
        return found
    for i, cell in enumerate(cells):
        means = [mean for (_, setting), mean in rivals.items() if setting == cell[1]]
        best = column.order(filter(math.isfinite, means), default=math.nan)
        if len(means) > 1 and means.count(best) == 1 and rivals.get(cell) == best:
            found[i] = found[i]._replace(best=True, mark=column.order.__name__)
    return found


def as_in(column: Column) -> Callable[[float], str]:
    """Writes a mean as the column does."""
    decimals = _decimals_of(column)
    return lambda mean: _shown(mean, decimals)


def _deviation(values: Any) -> float:
    with np.errstate(over="ignore"):
        return float(np.std(values, ddof=1)) if np.ptp(values) else 0.0


def _decimals(values: Any) -> int:
    """Those that show two digits of the deviation, or without one three of the mean; negative for tens and more."""
    if 0 < (deviation := _deviation(values)) < math.inf:
        return decimals_for(deviation, 2)
    return max(decimals_for(np.mean(values), 3), 0)


def _decimals_of(column: Column) -> int | None:
    """The most that a number of the column needs; None if it takes exponents."""
    if column.decimals is not None:
        return column.decimals
    numbers = [values for values in column.values if not isinstance(values, str | Entry) and np.isfinite(values).all()]
    if column.missing:
        telling = [values for values in numbers if np.any(values)] or numbers
        needed = [min(_decimals(x), max(decimals_for(np.mean(x), _DIGITS), 0)) for x in telling]
    else:  # the user's numbers keep their digits
        needed = [max(-int(decimal.Decimal(f"{float(x):g}").as_tuple().exponent), 0) for x in numbers]
    decimals = max(needed, default=0)
    return None if decimals > _DECIMALS or any(abs(np.mean(x)) >= _LARGEST for x in numbers) else decimals


def _shown(values: Any, decimals: int | None) -> str:
    numbers = [float(np.mean(values))] + [_deviation(values)] * (np.size(values) > 1)
    if decimals is None:
        return " ± ".join(f"{x:z.2e}" for x in numbers)
    return " ± ".join(f"{round(x, decimals):z.{max(decimals, 0)}f}" for x in numbers)


def _has_numbers(fields: Sequence[Entry]) -> bool:
    return any(math.isfinite(entry.number) for entry in fields)


def _marks(columns: Sequence[Column], style: str, has_settings: bool, has_one_order: bool) -> str:
    """The sentence that says what bold or a mark means; it names the columns unless one rule holds for all."""
    titles = {
        word: [column.title.partition(",")[0] for column in columns if column.order is order]
        for word, order in (("highest", max), ("lowest", min))
    }
    words = [word for word in titles if titles[word]]
    if not words:
        return ""
    if has_one_order:
        means = f"the {words[0]} mean in each column{' and setting' * has_settings}"
    else:
        means = " or ".join(f"the {word} mean ({'; '.join(titles[word])})" for word in words)
        means += " in each setting" * has_settings
    in_text = " or ".join({"highest": "(max)", "lowest": "(min)"}[word] for word in words)
    mark = in_text if style == "text" else "Bold"
    return f"{mark} marks {means}, unless it ties as shown; it is no test of significance."


def _one_line(text: str) -> str:
    return escape_controls(re.sub(r"\r?\n", " ", text))


def as_text(value: str) -> str:
    """A cell of a CSV file that a spreadsheet does not take for a formula."""
    return re.sub(r"^(?=\s*[=+@-])", "'", escape_controls(value))


def _csv(cells: Sequence[tuple[str, str]], columns: Sequence[Column]) -> str:
    """Means and deviations as numbers in columns of their own, empty where a seed has none."""

    def plain(value: Any) -> str:
        return as_text(value) if isinstance(value, str) else str(value)

    def numbers(values: np.ndarray | str) -> list[str]:
        if isinstance(values, str) or not np.isfinite(values).all():
            return ["", ""]
        return [f"{values.mean():z.6g}", f"{_deviation(values):.6g}" if len(values) > 1 else ""]

    head, rows = ["method", "setting"], [[plain(method), plain(setting)] for method, setting in cells]
    for column in columns:
        head += [column.title, f"{column.title}, deviation"] if column.missing else [column.title]
        for row, value in zip(rows, column.values, strict=True):
            row += numbers(value) if column.missing else [plain(value)]
    csv.writer(text := io.StringIO(), lineterminator="\n").writerows([told_apart(list(map(plain, head))), *rows])
    return text.getvalue().rstrip("\n")
