"""The tables of a comparison compile with pdflatex and booktabs alone, and stay inside the page."""

import shutil
import subprocess

import pytest
from helpers.comparison_folders import seed, write

from jfed.messages import Doubt
from jfed.report import _doubts

ODD = ["[1] a_b", "50 % & #1 {x", "]\\ ~^$", "* ε ≤ 8", "中 é", "Erdős-Rényi(0.5)", "3 × 4, 30°"]


def has_latex():
    found = shutil.which("pdflatex") and shutil.which("kpsewhich")
    return found and subprocess.run(["kpsewhich", "booktabs.sty"], capture_output=True).returncode == 0


def test_any_text_many_columns_and_a_long_caption_compile_and_fit(tmp_path):
    if not has_latex():
        pytest.skip("no pdflatex with booktabs")
    metrics = {f"[m{i}] of_a long name": [0.123 * i] for i in range(9)}
    cells = {(name, name): [seed([0.5], **metrics), seed([0.61], **metrics)] for name in ODD}
    result = write(tmp_path / "odd", cells, caption=" ".join(ODD))
    wordy = write(
        tmp_path / "wordy", {"a": [seed([0.5])], "b": [seed([0.6])]}, caption="Six little words in a row. " * 170
    )
    tables = [one.table(style="latex") for one in (result, wordy)] + [
        result.table(style="latex", columns=list(metrics))
    ]
    tuned = {"learning_rate": 0.1, "server_rate": 0.003, "server_momentum": 0.9}
    cells = {(method, "Dirichlet(0.1)"): [seed([0.5])] for method in ("fedadam", "long name " * 12, "x" * 99)}
    edges = write(tmp_path / "tuned", cells, each={"tuned": tuned, "at_grid_edge": list(tuned)})
    tables.append(edges.table(style="latex"))
    body = "\\clearpage\n".join(tables)
    source = rf"\documentclass{{article}}\usepackage{{booktabs}}\begin{{document}}{body}\end{{document}}"
    (tmp_path / "paper.tex").write_text(source.replace("% needs", "\n% needs"))
    command = ["pdflatex", "-interaction=nonstopmode", "-halt-on-error", "-no-shell-escape", "paper.tex"]
    done = subprocess.run(command, cwd=tmp_path, capture_output=True, text=True, errors="replace", timeout=60)
    assert done.returncode == 0 and "Overfull" not in done.stdout, done.stdout
    assert tables[1].count("little") == 170 and all(f"m{i}]" in tables[2] for i in range(9))


def test_a_long_name_is_broken_into_lines_that_fit(tmp_path):
    table = write(tmp_path, {name: [seed([0.5])] for name in ("a", "long name " * 10)}).table(style="latex")
    lines = [line for line in table.split(r"\\") if "long name" in line]
    assert table.count("long") == 10 and len(lines) > 1 and max(line.count("long") for line in lines) <= 8


def test_a_warning_that_several_methods_share_is_said_once(tmp_path):
    result = write(tmp_path, {"a": [seed([0.5])]})
    texts = ["a: it clips. Lower it.", "b: it clips. Lower it.", "c: it drops.", "No colon."]
    _doubts.keep(tmp_path, [Doubt("DoubtfulTraining", text) for text in texts])
    table = result.table(style="latex")
    assert table.count("it clips") == 1 and all(x in table for x in ("a; b: it clips", "c: it drops.", "): No colon."))
