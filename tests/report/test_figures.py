"""Figures can be read: ticks, colours, curves that coincide, and a key to every mark."""

import dataclasses
import json
import re
from pathlib import Path

import numpy as np
import pytest
from helpers.comparison_folders import RANGES, seed, write
from matplotlib.colors import to_hex, to_rgb

from jfed import plot, report
from jfed.experiment.folder import _results
from jfed.plot._legible import PALETTE
from jfed.report import _layout, _paper

NAN = np.nan


@pytest.fixture
def drawn(monkeypatch):
    figures = []
    for module in (plot.bands, plot.curves):
        monkeypatch.setattr(module, "save", lambda figure, *_: figures.append(figure))
    return figures


def with_bands(curves, **look):
    plot.plot_bands("", {"": plot.Panel(curves)}, xlabel="x", ylabel="y", **look)


def with_names(curves, **look):
    plot.plot_curves("", curves, xlabel="x", ylabel="y", title="", **look)


def labels_of(axis):
    low, high = sorted(axis.get_view_interval())
    ticks = zip(axis.get_ticklocs(), axis.get_ticklabels(), strict=True)
    return [label.get_text() for at, label in ticks if low <= at <= high]


def pixels_of(figure, colour):
    """The number of pixels inside the first axes that have a colour, without the legend."""
    from matplotlib.backends.backend_agg import FigureCanvasAgg

    axes, canvas = figure.axes[0], FigureCanvasAgg(figure)
    for text in (*axes.texts, *filter(None, [axes.get_legend()])):
        text.set_visible(False)
    canvas.draw()
    return int((np.abs(np.asarray(canvas.buffer_rgba())[..., :3] / 255 - to_rgb(colour)).max(-1) < 0.02).sum())


@pytest.mark.parametrize("log", [False, True])
def test_every_axis_has_two_ticks_with_different_labels(drawn, log):
    panels = {str(ends): plot.Panel({"a": (ends, [ends])}) for ends in RANGES}
    panels["one point"] = plot.Panel({"a": ([1], [[0.5]])})
    plot.plot_bands("", panels, xlabel="", ylabel="", log_x=log, log_y=log)
    with_names({"a": ([0.45, 0.46], [21, 39])}, log_x=log, log_y=log)
    found = [labels_of(axis) for figure in drawn for axes in figure.axes for axis in (axes.xaxis, axes.yaxis)]
    assert [labels for labels in found if not 2 <= len(labels) == len(set(labels) - {""})] == []
    assert log or labels_of(drawn[0].axes[-1].xaxis) == ["0", "1", "2"]


@pytest.mark.parametrize("draw", [with_bands, with_names])
@pytest.mark.parametrize("curve", [([1, 2, 3], [[1, 3, 2]]), ([1], [[1]])], ids=["line", "point"])
def test_equal_curves_all_stay_visible(drawn, draw, curve):
    draw(dict.fromkeys("abcde", curve))
    assert min(pixels_of(drawn[0], colour) for colour in PALETTE[:5]) > 20
    assert ("colours alternate" in drawn[0].get_supxlabel()) == (len(curve[0]) > 1)


@pytest.mark.parametrize("draw", [with_bands, with_names])
def test_values_between_missing_ones_are_drawn(drawn, draw):
    draw({"a": (range(20), [[1, NAN, 2, NAN] * 5])})
    assert pixels_of(drawn[0], PALETTE[0]) > 20


def test_a_method_has_one_colour_in_all_figures_and_on_the_page(tmp_path, drawn):
    cells = {f"m{i}": [seed([0.1, i / 10], **({"auc": [0.1, 0.2]} if i > 7 else {}))] for i in range(10)}
    result = write(tmp_path, cells)
    result.figure("", methods=["m9", "m2"]), result.figure("", metric="auc")
    page = report.write_page([tmp_path]).read_text(encoding="utf-8")
    style = dict(re.findall(r"--c(\d+): (#\w+)", page.partition("@media")[0]))
    runs = json.loads(re.search('id="data">(.*?)</script>', page, re.S)[1])["runs"]
    on_page = {run["name"]: style[str(run["colour"])] for run in runs}
    assert list(style.values()) == [colour.lower() for colour in PALETTE] and len(set(on_page.values())) == 10
    for figure, names in zip(drawn, (["m9", "m2"], ["m8", "m9"]), strict=True):
        assert [to_hex(line.get_color()) for line in figure.axes[0].lines] == [on_page[name] for name in names]


def test_the_histogram_of_clients_has_no_colour_of_a_method_and_the_digits_of_the_page(drawn):
    plot.plot_distribution("", [60.0, 68.26], xlabel="accuracy, %", title="")
    (axes,) = drawn[0].axes
    assert not {to_hex(bar.get_facecolor()).upper() for bar in axes.patches} & set(PALETTE)
    assert axes.texts[0].get_text() == "mean 64.1 %"


def test_the_key_explains_each_mark_and_costs_have_the_digits_of_the_table(tmp_path, drawn):
    facts = {"attack_start": "1", "attack_end": "3", "stage_ends": "[2, 4]", "rounds": "4"}
    cells = {"a": [seed([0.1, 0.2, 0.6, 0.9]), seed([0.1, 0.2, 0.61, 0.9])]}
    result = write(tmp_path, cells, each={"target": 0.5, "facts": facts})
    result.figure(""), result.figure("", x="bytes_up"), result.figure("", key=False)
    over_rounds, over_bytes, bare = (figure.get_supxlabel().replace("\n", " ") for figure in drawn)
    for words in ("deviation of 2 seeds", "target of 50 %", "Dots", "task 1 ends after round 2", "ends after round 3"):
        assert words in over_rounds
    assert "task 2" not in over_rounds and "Dotted" not in over_bytes and not bare
    assert [line.get_xdata()[0] for line in drawn[0].axes[0].lines if line.get_linestyle() == ":"] == [2, 1, 3]
    entries = [figure.axes[0].get_legend().get_texts()[0].get_text() for figure in drawn[:2]]
    assert entries == ["a (2.741 rounds)", "a (2.741 MB)"] and "2.741 ±" in result.table()
    assert '"the attack ends after round 3":3' in Path(report.write_page([tmp_path])).read_text(encoding="utf-8")


def test_labels_are_shown_in_words_and_stay_the_keys(tmp_path, drawn):
    cells = {(method, setting): [seed([0.5])] for method in ("a:mu=1", "b") for setting in ("iid, x", "one", "same")}
    settings = {"iid, x": [("partition", "IID"), ("", "x")], "one": [("", "same")]}
    words = {"methods": {"a:mu=1": "a with mu 1"}, "settings": settings}
    result = write(tmp_path, cells, words=words)
    result.figure("", settings=["iid, x"], methods=["a:mu=1"])
    (axes,) = drawn[0].axes
    assert (axes.get_title(), axes.get_legend().get_texts()[0].get_text()) == ("IID, x", "a with mu 1")
    assert "| method | IID, x | one | same |" in result.table(style="markdown") and "a with mu 1" in result.table()
    assert '"iid, x"' in result.table(style="csv") and result.final("a:mu=1", "iid, x") == 0.5
    assert "<h3>IID, x</h3>" in report.write_page([tmp_path]).read_text(encoding="utf-8")


LONG = "top-k (5 %) + 4-bit quantization + error feedback"


@pytest.mark.parametrize(
    ("count", "name", "panels", "target"),
    [(2, LONG, 3, 0.7), (15, "method", 1, 0.7), (6, LONG, 3, None), (5, LONG, 1, None), (7, "m", 4, 0.7)],
)
def test_long_titles_and_legends_fit_and_leave_the_curves_free(drawn, count, name, panels, target):
    curves = {f"{name} {i}": ([1, 2], [[0, 1 + i]]) for i in range(count)}
    panel = plot.Panel(curves, target, dict.fromkeys(curves, 1.5))
    plot.plot_bands("", {f"{LONG} {i}": panel for i in range(panels)}, xlabel="round", ylabel="y")
    (figure,) = drawn
    figure.draw_without_rendering()
    legends = [*figure.legends, *filter(None, (axes.get_legend() for axes in figure.axes))]
    texts = [text for axes in figure.axes for text in (axes.title, axes.xaxis.label)]
    boxes = [artist.get_window_extent() for artist in (*legends, *texts)]
    assert all(box.count_overlaps(boxes) == 1 and figure.bbox.count_contains(box.corners()) == 4 for box in boxes)
    assert legends[0].get_texts()[0].get_text().replace("\n", " ").startswith(name)
    for axes in figure.axes:
        covered = [box.size.prod() for box in boxes if box.overlaps(axes.bbox)]
        assert sum(covered) < 0.4 * axes.bbox.size.prod() and axes.bbox.height > 1.5 * figure.dpi


def test_a_figure_of_a_given_size_has_a_key_only_on_request(drawn):
    for look in ({}, {"size": (3, 2)}, {"size": (3, 2), "key": True}):
        with_bands({"a": ([1, 2], [[1, 2], [2, 3]])}, **look)
    assert [bool(figure.get_supxlabel()) for figure in drawn] == [True, False, True]
    assert all(tuple(figure.get_size_inches()) == (3, 2) for figure in drawn[1:])


def test_the_order_of_colours_is_given_by_labels(tmp_path, drawn):
    result = write(tmp_path, {"a": [seed([0.5])], "b:x": [seed([0.6])]}, words={"methods": {"b:x": "b with x"}})
    result.figure("", order=["b:x", "a"])
    assert [line.get_color() for line in drawn[0].axes[0].lines] == [PALETTE[1], PALETTE[0]]


def test_a_method_keeps_colour_and_dashes_in_all_figures_and_pages_of_a_paper(tmp_path):
    looks = []
    for name, methods in {"main": "abc", "ablation": "dc"}.items():
        _paper.with_colours(tmp_path, write(tmp_path / name, {method: [seed([0.1, 0.5])] for method in methods}))
        result = report.read_comparison(tmp_path / name)
        for shown in (result, _layout.chosen(result, ["c"], None)):
            line = shown.figure().axes[0].lines[-1]
            looks.append((line.get_color(), line.get_linestyle()))
        assert '"name":"c","colour":2' in report.write_page([result.folder]).read_text(encoding="utf-8")
    assert (
        len(set(looks)) == 1
        and looks[0][0] == PALETTE[2]
        and result.figure().axes[0].lines[0].get_color() == PALETTE[3]
    )


def test_panels_that_differ_only_in_compression_share_their_axes(tmp_path):
    settings = {"plain": {"uplink": "none"}, "sign": {"uplink": "sign"}, "other": {"uplink": "none", "epochs": 2}}
    cells = {("a", name): [seed([0.1, 0.2 * i], bytes_up=[i, 10**i])] for i, name in enumerate(settings, 1)}
    result = write(tmp_path, cells)
    plans = [plan._replace(facts={"setting": json.dumps(settings[plan.setting])}) for plan in result.plans]
    figure = dataclasses.replace(result, plans=plans).figure(x="bytes_up")
    plain, sign, other = ((axes.get_xlim(), axes.get_ylim()) for axes in figure.axes)
    assert plain == sign != other and plain[0][1] >= 100e-6


@pytest.mark.slow
@pytest.mark.parametrize(("columns", "label"), [(None, "sent by clients, MB"), (["bits_up"], "bits sent by a client")])
def test_the_figure_over_traffic_has_the_unit_of_the_table(tmp_path, capsys, columns, label):
    facts = {"bits": "counted", "clients": "2", "uplink": "sign"}
    result = write(tmp_path, {"a": [seed([0.1, 0.5], bytes_down=[1, 2])]}, each={"facts": facts})
    _results._draw_over_traffic(result, "accuracy", columns)
    assert label in result.table(columns=columns) and capsys.readouterr().out.startswith(f"over {label}: ")
    assert (tmp_path / "accuracy_over_bits_up.pdf").exists()
