"""The page and the LaTeX document of all experiments of one file.

out/experiments.json    their names in order, each with the arguments of its table and the names of its figures;
                        and the labels of all methods in the order of their colours
out/main/ ...           a comparison for each
"""

import base64
import dataclasses
import html
import json
import os
import re
from collections.abc import Sequence
from pathlib import Path
from typing import Any

from jfed._host._terminal import escape_controls
from jfed._storage import _files, _formats
from jfed.report import _attacks, _colours, _layout
from jfed.report._colours import INDEX as INDEX
from jfed.report._latex import latex
from jfed.report.comparison import Comparison, read_comparison

NAME = re.compile("[A-Za-z0-9][A-Za-z0-9_-]{0,59}")
"""The names of experiments, which are also those of folders, links and inputs of LaTeX."""

_FIGURE = re.compile(r"[A-Za-z0-9_-]+")
_OUTDATED = "The code or the options have changed since this experiment last ran."
_STYLE = """
.paper { border-collapse: collapse; margin: 0 auto; }
.paper th, .paper td { text-align: center; padding: .3rem .9rem; white-space: nowrap; }
.paper tbody th { text-align: left; }
"""


def is_paper(folder: Path) -> bool:
    """Whether a folder is that of a file with several experiments."""
    return (folder / INDEX).exists()


def read_index(folder: Path) -> dict[str, dict[str, Any]]:
    """What is known of each experiment, by name; nothing for a new folder."""
    if not is_paper(folder):
        return {}
    _formats.check_file(folder / INDEX, _formats.EXPERIMENTS)
    try:
        stored = dict(_files.read_json(folder / INDEX)["experiments"])
        return {name: dict(one) for name, one in stored.items() if NAME.fullmatch(name)}
    except _files.MISFIT as error:
        raise ValueError(
            f"{folder / INDEX} is damaged ({error}). Remove this file, and run the experiments again with --resume."
        ) from None


def write_index(folder: Path, experiments: dict[str, dict[str, Any]], colours: Sequence[str] | None = None) -> None:
    """Replaces the experiments of the index, and its colours if any are given; an unfinished one has an empty entry."""
    colours = _colours.of_paper(folder) if colours is None else colours
    content = {"format": _formats.EXPERIMENTS, "experiments": experiments, "colours": list(colours)}
    _files.write(folder / INDEX, json.dumps(content, indent=2))


def with_colours(folder: Path, result: Comparison) -> Comparison:
    """Gives each method and defence of an experiment a colour in the paper, unless it has one; the caller locks."""
    own = _colours.order(dataclasses.replace(result, colours=_colours.of_paper(folder)))
    colours = _colours.order(dataclasses.replace(_attacks.by_defence(result), colours=own))
    write_index(folder, read_index(folder), colours)
    return dataclasses.replace(result, colours=colours)


def write_latex(folder: Path) -> Path:
    """Writes `results.tex`, a document with the table and the figures of each finished experiment."""
    lines = [r"\documentclass{article}", r"\usepackage{booktabs,graphicx}", r"\begin{document}"]
    for name, entry in read_index(folder).items():
        if not entry:
            continue
        lines += [rf"\section*{{{latex(name)}}}", r"\suppressfloats[t]"]
        lines += [_OUTDATED] * bool(entry.get("outdated"))
        for figure in _figures(entry):
            lines.append(rf"\begin{{center}}\includegraphics[scale=0.7]{{{name}/{figure}.pdf}}\end{{center}}")
        lines += [rf"\input{{{name}/table.tex}}", r"\clearpage"]
    _files.write(folder / "results.tex", "\n".join([*lines, r"\end{document}", ""]))
    return folder / "results.tex"


def body(folder: Path, page: Path) -> tuple[str, str]:
    """The further style and the content of the page at a path, with a section for each experiment."""
    parts = []
    for name, entry in read_index(folder).items():
        parts.append(f"<h2>{name}</h2>")
        if not entry or not (folder / name / "cells.json").exists():
            parts.append("<p class=note>Not finished.</p>")
            continue
        parts += [f"<p><b>{_OUTDATED}</b></p>"] * bool(entry.get("outdated"))
        result = _layout.chosen(read_comparison(folder / name, partial=True), entry.get("methods"), None)
        result = result if entry.get("against") else _attacks.by_defence(result)
        parts.append(_layout.table(result, "html", columns=entry.get("columns"), against=entry.get("against")))
        images = [folder / name / f"{figure}.png" for figure in _figures(entry)]
        parts.append(f"<div class=charts>{''.join(_image(path) for path in images if path.exists())}</div>")
        link = html.escape(Path(os.path.relpath(str(folder / name / "report.html"), str(page.parent))).as_posix())
        parts.append(f'<p><a href="./{link}">Curves, clients and settings of {name}</a></p>')
    return _STYLE, "\n".join(parts)


def _figures(entry: dict[str, Any]) -> list[str]:
    return [name for name in map(str, entry.get("figures", ())) if _FIGURE.fullmatch(name)]


def _image(path: Path) -> str:
    source = f"data:image/png;base64,{base64.b64encode(path.read_bytes()).decode()}"
    words = html.escape(escape_controls(path.stem.replace("_", " ")))
    return f'<figure class=whole><img alt="{words}" src="{source}" style="max-height:26rem"></figure>'
