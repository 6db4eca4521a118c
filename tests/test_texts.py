"""Names of columns, clients, runs and metrics come out as they were written, on terminals, pages and plots."""

import contextlib
import html
import io
import json
import re
import warnings

import numpy as np
import pytest
from matplotlib import font_manager
from matplotlib.figure import Figure
from matplotlib.text import Text

from jfed import experiment, plot, report
from jfed.plot import _canvas

NAMES = [
    "$5, or C_$",
    "loss [nats]",
    "data[/home]",
    "_private",
    "1:100:2",
    "<b>&amp;",
    "سعر",
    "精度",
    "😀",
    "\x1b[2Jill\x07",
]


def escaped(name):
    return name.replace("\x1b", r"\x1b").replace("\x07", r"\x07")


def on_the_terminal(name):
    return report.table(name, [{name: 1.0}, {"": name}])


def in_lines_of_progress(name):
    with contextlib.redirect_stderr(io.StringIO()) as shown, report.progress(1, name) as advance:
        advance(1, **{name: 0.5})
    return shown.getvalue()


def in_a_progress_bar(name):
    class Terminal(io.StringIO):
        def isatty(self):
            return True

    with contextlib.redirect_stderr(Terminal()) as shown, report.progress(1, name) as advance:
        advance(1, **{name: 0.5})
    return shown.getvalue()


@pytest.mark.parametrize("medium", [on_the_terminal, in_lines_of_progress, in_a_progress_bar])
def test_names_are_shown_as_written(medium, monkeypatch):
    for variable, value in {"TERM": "xterm", "COLUMNS": "300"}.items():
        monkeypatch.setenv(variable, value)
    for name in NAMES:
        text = medium(name)
        assert text.count(escaped(name)) >= 2 and "\x1b[2J" not in text


def test_a_page_shows_names_as_written(tmp_path):
    run = report.open_run(tmp_path / NAMES[-1], dict.fromkeys(NAMES, 1))
    for t in (1, 2):
        report.log(run, {"round": t} | dict.fromkeys(NAMES, t))
    page = report.write_page([run.folder]).read_text(encoding="utf-8")
    body, data = re.split('<script type="application/json" id="data">', page)
    titles = [chart["title"] for chart in json.loads(data.partition("</script>")[0])["curves"]]
    names = [escaped(name) for name in NAMES]
    assert sorted(titles) == sorted(names) and not re.search("[\x1b\x07]", page)
    assert [html.unescape(key) for key in re.findall("<tr><th>([^<]+)</th>", body)][: len(names)] == names


DRAWN = ["$5, or C_$", "_private", "سعر", "𝔇", "\x1b[2Jill\x07"]  # matplotlib comes with fonts that have these letters
PLOTS = {
    "curves": lambda path, each, lines: plot.plot_curves(
        path, each(([1], [1])), reference=each(1), xlabel=lines, ylabel=lines, title=lines
    ),
    "points": lambda path, each, lines: plot.plot_points(
        path, {name: {name: (i, i)} for i, name in enumerate(DRAWN)}, xlabel=lines, ylabel=lines, title=lines
    ),
    "bars": lambda path, each, lines: plot.plot_bars(path, each(each(1)), xlabel=lines, ylabel=lines, title=lines),
    "distribution": lambda path, each, lines: plot.plot_distribution(path, [1], xlabel=lines, title=lines),
    "graphs": lambda path, each, lines: plot.plot_graphs(path, each(plot.Graph([], [[0, 0]], lines)), title=lines),
    "chunks": lambda path, each, lines: plot.plot_chunks(
        path, {lines: each(plot.Chunks([[1]], [[lines]], []))}, title=lines
    ),
    "schedule": lambda path, each, lines: plot.plot_schedule(
        path, each([[range(1, 6)], [[0] * 5], [[0] * 5]]), title=lines, names=["", *DRAWN], lasts=[0, 1, 1, 1, 1, 1]
    ),
    "images": lambda path, each, lines: plot.plot_images(
        path, each(np.zeros([1, 2, 2])), title=lines, captions=each([lines])
    ),
}


@pytest.mark.parametrize("kind", PLOTS)
def test_plots_draw_names_as_written(kind, monkeypatch, tmp_path):
    figures = []
    monkeypatch.setattr(Figure, "savefig", lambda figure, path, **_: figures.append(figure))
    PLOTS[kind](tmp_path / "plot.png", lambda value: dict.fromkeys(DRAWN, value), "\n".join(DRAWN))
    texts = [text for text in figures[0].findobj(Text) if text.get_visible()]
    assert not [text for text in texts if "$" in text.get_text() and text.get_parse_math()]
    plain = [text.get_text() for text in texts if not text.get_parse_math()]
    for name in map(escaped, DRAWN):
        assert "\n".join(plain).count(name) >= 2
        assert name in plain or kind in ("distribution", "chunks")


def test_valid_formulas_are_typeset_and_prices_are_not():
    formulas = [r"$\epsilon$ = 1", "$x$ and $y$", r"$\times$2", r"costs \$5"]
    others = ["$5 or $6", "$5-$6", "5$ or 6$", r"$\nothing$", "$5"]
    typeset = [words for words in formulas + others if _canvas.as_written(Text(text=words)).get_parse_math()]
    assert typeset == formulas


def test_letters_are_drawn_in_a_font_that_has_them_or_named_in_a_warning(tmp_path, monkeypatch):
    def draw(name):
        plot.plot_curves(tmp_path / "a.png", {name: ([1], [1])}, xlabel="", ylabel="", title="")

    fonts = font_manager.fontManager.ttflist
    monkeypatch.setattr(font_manager.fontManager, "ttflist", [font for font in fonts if font.name == "DejaVu Sans"])
    new = [font.fname for font in fonts if font.name == "STIXGeneral"]
    monkeypatch.setattr(font_manager, "findSystemFonts", lambda: new)
    with warnings.catch_warnings():
        warnings.simplefilter("error")
        draw("𝔇 $5, or C_$")
    monkeypatch.setattr(font_manager, "findSystemFonts", list)
    with pytest.warns(UserWarning) as told:
        draw("精度")
    assert [str(warning.message).partition(", ")[0] for warning in told] == ["plot: no installed font has '度精'"]


def test_a_name_that_the_terminal_cannot_show_does_not_end_a_run(monkeypatch):
    screen = io.TextIOWrapper(io.BytesIO(), encoding="ascii")
    monkeypatch.setattr("sys.argv", ["script"])
    monkeypatch.setattr("sys.stdout", screen)
    experiment.cli(lambda _: print("精度", flush=True), experiment.Options, smoke={})
    assert screen.buffer.getvalue().split() == [rb"\u7cbe\u5ea6"]
