"""Writes the rows of a table that is laid out as text, HTML, Markdown or LaTeX."""

import html
import itertools
import math
import re
import textwrap
from collections.abc import Sequence
from typing import NamedTuple

from jfed._host._terminal import grid
from jfed.report._latex import latex

_COLUMN, _PAGE = 230, 345  # points; a column of a paper, and the text of LaTeX's article
_USUAL, _SMALL = (5.0, 12), (4.1, 6)  # points of a character, a little above the mean, and between two columns
_NARROWEST = 12  # characters of a line, below which no text of a field is wrapped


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


class Layout(NamedTuple):
    """A table whose fields are in their places."""

    head: list[str]
    body: list[list[Entry]]
    labels: int  # columns that name a row
    caption: str
    groups: list[str] = []  # the heading above that of each column, if there are any
    first_difference: int | None = None  # the row at which the differences begin
    details: Sequence[str] = ()  # the paragraphs below the table


def _spans(groups: Sequence[str]) -> list[tuple[str, int]]:
    """Each upper heading, with the number of its columns."""
    return [(title, len(list(columns))) for title, columns in itertools.groupby(groups)]


def in_text(layout: Layout) -> str:
    """For a terminal."""
    rows = [[entry.whole + f" ({entry.mark})" * entry.best for entry in row] for row in layout.body]
    above = [title if i == 0 else "" for title, count in _spans(layout.groups) for i in range(count)]
    head = [f"{upper}\n{lower}" for upper, lower in zip(above, layout.head, strict=True)] if above else layout.head
    return "\n".join([grid("Comparison", head, rows), layout.caption, *layout.details])


def in_html(layout: Layout) -> str:
    """For a page or a notebook."""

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


def in_markdown(layout: Layout) -> str:
    """With the best entries in bold."""

    def plain(text: str) -> str:
        return re.sub(r"([\\`*_\[\]<>|&$~])", r"\\\1", text)

    rows = [list(map(plain, layout.head)), ["---"] * len(layout.head)]
    rows += [[f"**{plain(e.text)}**" if e.best else plain(e.whole) for e in row] for row in layout.body]
    texts = (plain(text).lstrip() for text in (layout.caption, *layout.details))
    caption = "\n\n".join(re.sub(r"^(\d+(?=[.)] )|(?=[#+-]))", r"\1\\", x) for x in texts)  # no heading or list
    return "".join(f"| {' | '.join(row)} |\n" for row in rows) + f"\n{caption}"


def in_latex(layout: Layout) -> str:
    """With booktabs; a wide table is wrapped, and then divided into parts."""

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


def _with_narrow_labels(layout: Layout) -> Layout:
    """Breaks the labels of differences, whose intervals take a second line anyway, if the table is too wide."""
    if layout.first_difference is None or sum(_fitted(layout)[1]) <= _PAGE:
        return layout
    results, differences = layout.body[: layout.first_difference], layout.body[layout.first_difference :]
    broken = [[Entry(label.text.replace(" − ", "\n− ", 1)), *rest] for label, *rest in differences]
    return layout._replace(body=results + broken)


def _with_wrapped_texts(layout: Layout) -> Layout:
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


def _fitted(layout: Layout) -> tuple[list[list[str]], list[float], bool]:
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
