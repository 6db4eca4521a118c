"""Writes the table of a comparison as text, Markdown, LaTeX, HTML or CSV."""

import csv
import decimal
import html
import io
import itertools
import math
import os
import re
import textwrap
from collections.abc import Callable, Sequence
from typing import Any, NamedTuple

import numpy as np
import yaml

from jfed import _display
from jfed._storage import _files
from jfed._terminal import decimals_for, escape_controls, grid
from jfed.report import _captions
from jfed.report._latex import latex

for _dumper in (yaml.SafeDumper, yaml.Dumper):  # PyYAML goes by the exact class, and programs save tables as any `str`
    _dumper.add_representer(_display.Text, lambda dumper, text: dumper.represent_str(str(text)))

_STYLES = {".txt": "text", ".md": "markdown", ".tex": "latex", ".csv": "csv"}
_DIGITS = 4  # of a mean, at most, that make its column wider
_DECIMALS, _LARGEST = 6, 1e9  # a column that needs more is written with exponents
_COLUMN, _PAGE = 230, 345  # points; a column of a paper, and the text of LaTeX's article
_USUAL, _SMALL = (5.0, 12), (4.1, 6)  # points of a character, a little above the mean, and between two columns
_NARROWEST = 12  # characters of a line, below which no text of a field is wrapped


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


class Entry(NamedTuple):
    """A field of a table."""

    text: str
    best: bool = False
    number: float = math.nan  # its mean, if it shows one
    below: str = ""  # follows the text, in LaTeX on a line of its own
    mark: str = ""  # "max" or "min", if it is the best

    @property
    def whole(self) -> str:
        """Its text in one line."""
        return f"{self.text} {self.below}" if self.below else self.text


class _Layout(NamedTuple):
    head: list[str]
    body: list[list[Entry]]
    labels: int  # columns that name a row
    caption: str
    groups: list[str] = []  # the heading above that of each column, if there are any
    first_difference: int | None = None  # the row at which the differences begin
    details: Sequence[str] = ()  # the paragraphs below the table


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
    layout = _Layout(head if groups else told_apart(head), body, labels, short, groups, first_difference, below)
    if style in ("text", "markdown"):
        plain = _text(layout) if style == "text" else _markdown(layout)
        return _display.text(plain, _display.without_formulas(_html(layout)))
    return _display.text(_latex(layout)) if style == "latex" else _html(layout)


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


def _spans(groups: Sequence[str]) -> list[tuple[str, int]]:
    """Each upper heading, with the number of its columns."""
    return [(title, len(list(columns))) for title, columns in itertools.groupby(groups)]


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


def _text(layout: _Layout) -> str:
    rows = [[entry.whole + f" ({entry.mark})" * entry.best for entry in row] for row in layout.body]
    above = [title if i == 0 else "" for title, count in _spans(layout.groups) for i in range(count)]
    head = [f"{upper}\n{lower}" for upper, lower in zip(above, layout.head, strict=True)] if above else layout.head
    return "\n".join([grid("Comparison", head, rows), layout.caption, *layout.details])


def _html(layout: _Layout) -> str:
    def field(entry: Entry, is_label: bool) -> str:
        text = f"<b>{html.escape(entry.whole)}</b>" if entry.best else html.escape(entry.whole)
        return f"<th scope=row>{text}</th>" if is_label else f"<td>{text}</td>"

    above = "".join(f"<th colspan={count}>{html.escape(title)}</th>" for title, count in _spans(layout.groups))
    head = "".join(f"<th scope=col>{html.escape(title)}</th>" for title in layout.head)
    rows = ("".join(field(entry, i < layout.labels) for i, entry in enumerate(row)) for row in layout.body)
    body = "".join(f"<tr>{row}</tr>" for row in rows)
    table = f"<thead>{f'<tr>{above}</tr>' * bool(above)}<tr>{head}</tr></thead><tbody>{body}</tbody>"
    notes = [html.escape(layout.caption), *(f"<small>{html.escape(text)}</small>" for text in layout.details)]
    return f"<div class=wide><table class=paper>{table}</table></div>" + "".join(
        f"<p class=note>{x}</p>" for x in notes
    )


def _markdown(layout: _Layout) -> str:
    def plain(text: str) -> str:
        return re.sub(r"([\\`*_\[\]<>|&$~])", r"\\\1", text)

    rows = [list(map(plain, layout.head)), ["---"] * len(layout.head)]
    rows += [[f"**{plain(e.text)}**" if e.best else plain(e.whole) for e in row] for row in layout.body]
    texts = (plain(text).lstrip() for text in (layout.caption, *layout.details))
    caption = "\n\n".join(re.sub(r"^(\d+(?=[.)] )|(?=[#+-]))", r"\1\\", x) for x in texts)  # no heading or list
    return "".join(f"| {' | '.join(row)} |\n" for row in rows) + f"\n{caption}"


def _latex(layout: _Layout) -> str:
    def field(entry: Entry) -> str:
        if math.isnan(entry.number):
            return stacked(entry.text.split("\n"), "t", "c" if entry.below else "l")
        text = latex(entry.text.replace("-", "−"))
        return f"\\textbf{{{text}}}" if entry.best else text

    def line(row: Sequence[Entry]) -> str:
        return " & ".join(map(field, row)) + r" \\"

    def stacked(parts: list[str], baseline: str, side: str) -> str:
        text = r"\\".join(map(latex, parts))
        return text if len(parts) < 2 else rf"\begin{{tabular}}[{baseline}]{{@{{}}{side}@{{}}}}{text}\end{{tabular}}"

    def upper_headings(block: list[int]) -> list[str]:
        fields, rules, first = [], "", 1
        for title, count in _spans([layout.groups[i] for i in block]):
            letters = int(sum(widths[i] for i in block[first - 1 : first - 1 + count]) / _USUAL[0])
            text = stacked(_wrapped(title, letters), "b", "c")
            fields.append(rf"\multicolumn{{{count}}}{{c}}{{{text}}}" if title else "")
            rules += rf"\cmidrule(lr){{{first}-{first + count - 1}}}" if title else ""
            first += count
        return [" & ".join(fields) + r" \\", rules]

    in_lines = [[x._replace(text=f"{x.text}\n{x.below}") if x.below else x for x in row] for row in layout.body]
    layout = _with_wrapped_texts(_with_narrow_labels(layout._replace(body=in_lines)))
    head, body, labels, caption = layout[:4]
    titles, widths, is_small = _fitted(layout)
    kind = "table*" if len(head) > 3 or sum(widths) > _COLUMN else "table"  # over both columns of a page
    lines = [r"% needs \usepackage{booktabs}", f"\\begin{{{kind}}}", r"\centering"]
    lines += [f"\\caption{{{latex(caption)}}}", r"\smallskip" + r"\footnotesize\setlength{\tabcolsep}{3pt}" * is_small]
    for number, block in enumerate(_blocks(widths, labels, layout.groups)):
        lines += [r"\par\medskip"] * (number > 0)
        lines += [f"\\begin{{tabular}}{{{'l' * labels}{'c' * (len(block) - labels)}}}", r"\toprule"]
        lines += upper_headings(block) if layout.groups else []
        lines += [" & ".join(stacked(titles[i], "b", "c") for i in block) + r" \\", r"\midrule"]
        for place, row in enumerate(body):
            lines += [r"\midrule"] * (place == layout.first_difference) + [line([row[i] for i in block])]
        lines += [r"\bottomrule", r"\end{tabular}"]
    lines += [rf"\par\smallskip\parbox{{\linewidth}}{{\footnotesize {latex(text)}}}" for text in layout.details]
    return "\n".join([*lines, f"\\end{{{kind}}}"])


def _with_narrow_labels(layout: _Layout) -> _Layout:
    """Breaks the labels of differences, whose intervals take a second line anyway, if the table is too wide."""
    if layout.first_difference is None or sum(_fitted(layout)[1]) <= _PAGE:
        return layout
    results, differences = layout.body[: layout.first_difference], layout.body[layout.first_difference :]
    broken = [[Entry(label.text.replace(" − ", "\n− ", 1)), *rest] for label, *rest in differences]
    return layout._replace(body=results + broken)


def _with_wrapped_texts(layout: _Layout) -> _Layout:
    """Breaks the longest texts into lines, until each column fits on a page beside the labels."""

    def wrapped(entry: Entry, width: int) -> Entry:
        is_long = math.isnan(entry.number) and not entry.below and len(entry.text) > width
        return entry._replace(text="\n".join(_wrapped(entry.text, width, break_words=True))) if is_long else entry

    narrower = layout
    for width in range(int(_PAGE / _SMALL[0]), _NARROWEST - 1, -1):
        widths = _fitted(narrower)[1]
        if sum(widths[: layout.labels]) + max(widths[layout.labels :], default=0) <= _PAGE:
            break
        narrower = layout._replace(body=[[wrapped(entry, width) for entry in row] for row in layout.body])
    return narrower


def _fitted(layout: _Layout) -> tuple[list[list[str]], list[float], bool]:
    """The lines of each title, the points of each column, and whether the table needs small type to fit a page."""
    longest = [
        max(len(line) for entry in column for line in entry.text.split("\n"))
        for column in zip(*layout.body, strict=True)
    ]

    def widths(titles: list[list[str]], letter: float, padding: float) -> list[float]:
        return [padding + letter * max(n, *map(len, lines)) for n, lines in zip(longest, titles, strict=True)]

    titles = [[title] for title in layout.head]
    if sum(widths(titles, *_USUAL)) <= _PAGE:
        return titles, widths(titles, *_USUAL), False
    titles = [_wrapped(title, max(n, 9)) for title, n in zip(layout.head, longest, strict=True)]
    return titles, widths(titles, *_SMALL), True


def _wrapped(title: str, width: int, *, break_words: bool = False) -> list[str]:
    whole = title.replace(" %", "\N{NO-BREAK SPACE}%")
    return textwrap.wrap(whole, width, break_long_words=break_words, break_on_hyphens=False) or [""]


def _blocks(widths: list[float], labels: int, groups: Sequence[str]) -> list[list[int]]:
    """The columns of each part of a table that is too wide for a page.

    All parts begin with the labels, and the columns under one heading stay together if a part can hold them.
    """
    blocks = [list(range(labels))]
    for column in range(labels, len(widths)):
        begins_group = bool(groups) and groups[column] != groups[column - 1]
        together = [i for i in range(column, len(widths)) if groups[i] == groups[column]] if begins_group else [column]
        together = together if sum(widths[i] for i in [*range(labels), *together]) <= _PAGE else [column]
        if len(blocks[-1]) > labels and sum(widths[i] for i in [*blocks[-1], *together]) > _PAGE:
            blocks.append(list(range(labels)))
        blocks[-1].append(column)
    return blocks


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
