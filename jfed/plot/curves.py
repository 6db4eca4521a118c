"""Plots of curves over rounds, of points, of distributions over clients, and of numbers by category."""

import os
from collections.abc import Mapping
from typing import Any

import numpy as np

from jfed._host._terminal import human_number
from jfed.plot._canvas import (
    COLOURS,
    GREY,
    INK,
    add_legend,
    as_written,
    canvas,
    draw_band,
    label_ends,
    path_is_optional,
    save,
    unit_in,
)
from jfed.plot._legible import PALETTE, nest_dots, set_ticks, show_hidden

_WORST, _OTHERS = "#444444", "#B8B8B8"  # of clients; colours are those of methods


@path_is_optional
def plot_curves(
    path: str | os.PathLike | None,
    curves: Mapping[str, tuple[Any, Any]],
    *,
    xlabel: str,
    ylabel: str,
    title: str,
    reference: Mapping[str, float] | None = None,
    expected: Mapping[str, tuple[Any, Any]] | None = None,
    log_x: bool = False,
    log_y: bool = False,
) -> Any:
    """Plots curves, each labelled at its end, with optional dashed reference lines.

    `curves` are `{name: (x, y)}`, two sequences of equal length. With a row of y for each seed, their mean is drawn in
    a band of their standard deviation. A y that is None or NaN leaves a gap, as does one of 0 or less on a logarithmic
    axis, `log_y`.

    `reference` is `{name: y}` of horizontal lines, for example `{"centralised 85.2 %": 85.2}`. Expected values,
    `expected={name of a curve: (x, y)}`, are dashed in the curve's colour.

    It returns the `path` of the file, or without one the matplotlib figure. A notebook shows both as the plot.
    """
    if not curves:
        raise ValueError(
            "plot_curves(curves={}): needs at least one curve. Give curves={name: (x, y)}, and check that the run has "
            "logged results."
        )
    expected = expected or {}
    if odd := set(expected) - set(curves):
        raise ValueError(
            f"plot_curves(expected={sorted(odd)}): there are no curves of these names. Use only names that are also "
            "keys of curves."
        )
    figure, axes = canvas(title, xlabel, ylabel)
    axes.set(xscale="log" if log_x else "linear", yscale="log" if log_y else "linear")
    reference = reference or {}
    ends, lines, seeds = [], [], 1

    def of(what, name, x, y):
        x, y = np.asarray(x, float), np.asarray(y, float)
        if x.shape != y.shape[-1:] or y.ndim not in (1, 2):
            raise ValueError(
                f"plot_curves({what}[{name!r}]): x has shape {x.shape}, y {y.shape}; give equal lengths, with y as one "
                "sequence or as one row for each seed."
            )
        return x, np.where(y > 0, y, np.nan) if log_y else y

    for i, (name, (x, y)) in enumerate(curves.items()):
        x, y = of("curves", name, x, y)
        colour, style = PALETTE[i % len(PALETTE)], ("-", "--", ":", "-.")[i // len(PALETTE) % 4]
        # Short curves get markers; a single point would otherwise be invisible.
        marker = {"marker": "o", "markersize": 4} if len(x) <= 15 else {}
        look = {"color": colour, "linestyle": style, "linewidth": 2, "solid_capstyle": "round"}
        lines.append(draw_band(axes, x, np.atleast_2d(y), **look, **marker))
        seeds, y = max(seeds, len(np.atleast_2d(y))), lines[-1].get_ydata()
        if name in expected:
            axes.plot(*of("expected", name, *expected[name]), color=colour, linestyle=(0, (3, 2)), linewidth=1.2)
        seen = np.flatnonzero(np.isfinite(y))
        if seen.size:
            ends.append((y[seen[-1]], name, colour))
    for name, y in reference.items():
        axes.axhline(y, color=GREY, linewidth=1.2, linestyle=(0, (5, 4)), zorder=1)
        ends.append((y, name, GREY))
    axes.margins(x=0.02)
    set_ticks(axes.xaxis, is_count=all(np.all(np.mod(line.get_xdata(), 1) == 0) for line in lines))
    set_ticks(axes.yaxis)
    nest_dots(axes, [line for line in lines if len(line.get_xdata()) == 1])
    key = ["Bands: ± one standard deviation."] * (seeds > 1) + ["Dashed in a curve's colour: expected."] * bool(
        expected
    )
    key += ["Where curves coincide, their colours alternate."] * show_hidden(axes, lines)
    if key:
        figure.supxlabel(" ".join(key), fontsize=8, color=GREY)
    label_ends(axes, ends)
    return save(figure, path)


@path_is_optional
def plot_points(
    path: str | os.PathLike | None,
    groups: Mapping[str, Mapping[str, tuple[float, float]]],
    *,
    xlabel: str,
    ylabel: str,
    title: str,
    log_x: bool = False,
) -> Any:
    """Plots named points, with a colour and a marker for each group.

    `groups` are `{group: {point: (x, y)}}`.

    It returns the `path` of the file, or without one the matplotlib figure. A notebook shows both as the plot.
    """
    if not any(groups.values()):
        raise ValueError(
            "plot_points(groups): it needs at least one point, but all groups are empty. Give groups={group: {point: "
            "(x, y)}}."
        )
    figure, axes = canvas(title, xlabel, ylabel)
    lines = []
    for i, points in enumerate(filter(None, groups.values())):
        x, y = np.array(list(points.values()), float).T
        lines += axes.plot(x, y, "os^Dv"[i % 5], color=COLOURS[i % len(COLOURS)], markersize=6, zorder=3)
    if log_x:
        axes.set_xscale("log")
    set_ticks(axes.xaxis)
    set_ticks(axes.yaxis)
    if len(groups) > 1:
        add_legend(axes, lines, [group for group, points in groups.items() if points])
    _name_points(figure, axes, [(name, at) for points in groups.values() for name, at in points.items()])
    return save(figure, path)


def _name_points(figure: Any, axes: Any, points: list[tuple[str, tuple[float, float]]]) -> None:
    """Writes each name beside its point, at a position where it covers no other name if there is one."""
    figure.draw_without_rendering()  # fixes the scales
    taken: list[Any] = []
    away = [(x, y, side) for y in (3, -8, 10, -15, 17, -22, 24, -29) for x, side in ((4, "left"), (-4, "right"))]
    for name, at in points:
        for x, y, side in away:
            words = axes.annotate(name, at, (x, y), "data", "offset points", ha=side, fontsize=6, color=GREY)
            label = as_written(words)
            box = label.get_window_extent()
            if not any(box.overlaps(other) for other in taken) or (x, y, side) == away[-1]:
                break
            label.remove()
        taken.append(box)


@path_is_optional
def plot_distribution(
    path: str | os.PathLike | None, values: Any, *, xlabel: str, title: str, bins: int | str | np.ndarray = "auto"
) -> Any:
    """Plots a histogram of one number per client, and marks the mean and the worst tenth.

    `values` [C] are, for example, the clients' accuracies; higher is better, and NaNs are left out. `bins` is a number
    of bars, their edges, or a rule of `numpy.histogram_bin_edges`.

    It returns the `path` of the file, or without one the matplotlib figure. A notebook shows both as the plot.
    """
    values = np.asarray(values, float).ravel()
    values = values[np.isfinite(values)]
    if not values.size:
        raise ValueError(
            "plot_distribution(values): it needs at least one finite value, but the values are empty, NaN or "
            "infinite. Give one number for each client, such as its accuracy."
        )
    figure, axes = canvas(title, xlabel, "clients")
    if "\n" not in title + xlabel:  # a comparison draws this for every run, and finding the margins doubles the time
        figure.set_layout_engine(None)
        figure.subplots_adjust(left=0.11, right=0.97, bottom=0.12, top=0.9)
    values = np.sort(values)
    worst_count = max(1, len(values) // 10)
    mean, tenth = values.mean(), values[worst_count - 1]
    low, high = values.min(), values.max()
    if low == high:  # a rule would make one bar as wide as the plot
        low, high, bins = low - 0.5, high + 0.5, 11
    edges = np.histogram_bin_edges(values, bins, (low, high))
    worst, rest = values[:worst_count], values[worst_count:]
    axes.hist([worst, rest], edges, stacked=True, color=[_WORST, _OTHERS], edgecolor="white", linewidth=0.6)
    # Leaves room above the bars for three lines of text; numbers of clients are whole.
    axes.set_ylim(0, 1.32 * np.histogram(values, edges)[0].max())
    axes.yaxis.get_major_locator().set_params(integer=True)
    of_all, of_worst, at_most = (human_number(x) + unit_in(xlabel) for x in (mean, worst.mean(), tenth))
    texts = [
        (mean, 0.985, f"mean {of_all}", INK, "-", 0.8),
        (tenth, 0.92, f"worst 10 % (dark): mean {of_worst}\nall at most {at_most}", _WORST, (0, (5, 4)), 0.4),
    ]
    for x, height, text, colour, style, turn in texts:
        axes.axvline(x, color=colour, linewidth=1.6, linestyle=style)
        # The text is left of its line if there is room on that side, so that it stays inside the plot.
        left = (x - low) / (high - low) > turn
        axes.annotate(
            text,
            (x, height),
            (-6 if left else 6, 0),
            axes.get_xaxis_transform(),
            "offset points",
            color=colour,
            ha="right" if left else "left",
            va="top",
            fontsize=10,
            bbox={"facecolor": "white", "edgecolor": "none", "pad": 1},
        )
    return save(figure, path)


@path_is_optional
def plot_bars(
    path: str | os.PathLike | None,
    groups: Mapping[str, Mapping[str, Any]],
    *,
    ylabel: str,
    title: str,
    xlabel: str = "",
    low: float | None = None,
) -> Any:
    """Plots a bar for each number, with the bars of a category side by side.

    `groups` are `{series: {category: value}}`; several values, such as those of seeds, make a bar of their mean with a
    line of their standard deviation. The axis begins at `low`: by default 0, or the lowest value if it is negative.

    It returns the `path` of the file, or without one the matplotlib figure. A notebook shows both as the plot.
    """
    if not any(groups.values()):
        raise ValueError(
            "plot_bars(groups): it needs at least one value, but all groups are empty. Give groups={series: {category: "
            "value}}."
        )
    categories = list(dict.fromkeys(name for series in groups.values() for name in series))
    figure, axes = canvas(title, xlabel, ylabel)
    width, bars = 0.8 / len(groups), []
    for i, found in enumerate(groups.values()):
        values = [np.atleast_1d(np.asarray(found.get(name, np.nan), float)) for name in categories]
        places = np.arange(len(categories)) + (i - (len(groups) - 1) / 2) * width
        spread = [np.std(x, ddof=1) if x.size > 1 else 0.0 for x in values]
        heights = [np.mean(x) for x in values]
        errors = spread if any(spread) else None
        colour = COLOURS[i % len(COLOURS)]
        bars.append(axes.bar(places, heights, 0.92 * width, yerr=errors, color=colour, ecolor=INK))
    axes.set_xticks(range(len(categories)), categories, color=INK)
    axes.set_xticklabels([as_written(label).get_text() for label in axes.get_xticklabels()])
    if low is not None:
        axes.set_ylim(bottom=low)
    axes.axhline(0, color="#B0B0B0", linewidth=0.8)
    if len(groups) > 1:
        add_legend(axes, bars, list(groups))
    return save(figure, path)
