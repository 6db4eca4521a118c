"""The figure of a paper: means and bands over seeds, in panels that fit a column or a page.

Notation: K seeds, P points of a curve.
"""

import os
from collections.abc import Mapping
from typing import Any, NamedTuple

import numpy as np

from jfed import _validate, messages
from jfed.plot._canvas import COLOURS, GREY, INK, add_legend, as_written, draw_band, save

_COLUMN, _PAGE, _HEIGHT = 3.25, 6.75, 2.1  # inches; the widths of ICML's text, which other two-column styles exceed
_ACROSS = 3  # panels in a row, at most
_INSIDE = 8  # names in a legend that still fits into its panel
_LEGEND_ROW = 0.15  # inches
_DASHES = ("-", (0, (5, 1.5)), (0, (4, 1, 1, 1)), (0, (1, 1)))  # so that curves also differ in grey


class Panel(NamedTuple):
    """The curves of one setting."""

    curves: Mapping[str, tuple[Any, Any]]  # {name: (x [P], y [K, P])}
    target: float | None = None  # a y that is drawn as a line
    reached: Mapping[str, float] | None = None  # the x at which each curve reaches it; NaN if it does not
    notes: Mapping[str, str] | None = None  # stand beside names in the legend, such as "diverged"


def plot_bands(
    path: str | os.PathLike,
    panels: Mapping[str, Panel],
    *,
    xlabel: str,
    ylabel: str,
    log_x: bool = False,
    log_y: bool = False,
    smooth: int = 1,
    ylim: tuple[float | None, float | None] | None = None,
    size: tuple[float, float] | None = None,
    description: str = "",
) -> None:
    """Plots the mean over seeds of each curve in a band of one standard deviation, with a panel for each title.

    Args:
      path: the file to write, whose folder is created. Its suffix chooses the format, by default PNG.
      panels: `{title: Panel}`. The legend of a panel with a target says where each curve reaches it.
      xlabel: the label of the x axis.
      ylabel: the label of the y axis.
      log_x: whether the x axis is logarithmic.
      log_y: whether the y axis is logarithmic.
      smooth: the window of a moving average in points, rounded up to an odd number; it is shorter at both ends.
      ylim: the lower and upper limit of the y axis; either may be None.
      size: width and height in inches. By default one panel fits a column of a paper and several fit its page, with
        text of 7 to 8 points.
      description: a text for the file's metadata.
    """
    from matplotlib.figure import Figure

    _validate.at_least_one("plot_bands", "smooth", smooth, "1 leaves the curves as they are")
    if not panels or not all(panel.curves for panel in panels.values()):
        raise ValueError("plot_bands(panels): each needs at least one curve; check that there are results.")
    across = 2 if len(panels) == 4 else min(len(panels), _ACROSS)
    down = -(-len(panels) // across)
    figure = Figure(size or (_COLUMN if across == 1 else _PAGE, down * _HEIGHT + 0.2), dpi=300, layout="constrained")
    names = list(dict.fromkeys(name for panel in panels.values() for name in panel.curves))
    looks = {name: {"color": COLOURS[i % 7], "linestyle": _DASHES[i % 4]} for i, name in enumerate(names)}
    lines = {}
    for place, (title, panel) in enumerate(panels.items()):
        axes = figure.add_subplot(down, across, place + 1)
        axes.set(xscale="log" if log_x else "linear", yscale="log" if log_y else "linear")
        for name, (x, y) in panel.curves.items():
            y = _smoothed(np.atleast_2d(np.asarray(y, float)), smooth)
            if (log_x and np.all(np.asarray(x) <= 0)) or (log_y and np.all(y <= 0)):
                messages.warn(
                    messages.Notice,
                    f"plot_bands: {name} has no value above 0, so a log axis cannot show it",
                    "Use a linear one",
                )
            marker = "o" if y.shape[1] == 1 else None
            lines[name] = draw_band(axes, np.asarray(x, float), y, linewidth=1.2, marker=marker, **looks[name])
        if panel.target is not None:
            _draw_target(axes, panel, lines, " %" if ylabel.endswith("%") else "")
        if ylim is not None:
            axes.set_ylim(*ylim)
        _style(axes, title, xlabel, ylabel if place % across == 0 else "")
    if any(panel.target is None for panel in panels.values()):
        columns = 2 if across == 1 else min(len(names), 6)
        beside = {"loc": "outside upper center", "ncols": columns}
        is_long = len(names) > _INSIDE
        parent, where = (axes, {"loc": "best"}) if len(panels) == 1 and not is_long else (figure, beside)
        if is_long and size is None:
            figure.set_figheight(figure.get_figheight() + _LEGEND_ROW * len(names) / columns)
        add_legend(
            parent, [lines[name] for name in names], [_noted(name, panels) for name in names], fontsize=7, **where
        )
    save(figure, path, description)


def _noted(name: str, panels: Mapping[str, Panel]) -> str:
    """A name for the legend of all panels, with its notes and the panels that they are about."""
    notes = {title: note for title, panel in panels.items() if (note := (panel.notes or {}).get(name))}
    if not notes:
        return name
    about = [f"{title}: {note}" if len(panels) > 1 else note for title, note in notes.items()]
    return f"{name} ({'; '.join(about)})"


def _smoothed(y: np.ndarray, window: int) -> np.ndarray:
    """Moving means over the last axis, whose windows shrink at the ends so that they stay centred."""
    count = y.shape[1]
    reach = [min(window // 2, i, count - 1 - i) for i in range(count)]
    return np.stack([y[:, i - r : i + r + 1].mean(1) for i, r in enumerate(reach)], 1)


def _draw_target(axes: Any, panel: Panel, lines: Mapping[str, Any], unit: str) -> None:
    axes.axhline(panel.target, color=GREY, linewidth=0.7, zorder=1)
    labels = []
    for name in panel.curves:
        at = (panel.reached or {}).get(name, np.nan)
        axes.plot(at, panel.target, "o", color=lines[name].get_color(), markersize=4, markeredgecolor="white", mew=0.5)
        where = f"{at:.{0 if at >= 10 else 1 if at >= 1 else 3}f}" if np.isfinite(at) else ""
        said = ", ".join(filter(None, [where, (panel.notes or {}).get(name)]))
        labels.append(f"{name} ({said or '–'})")
    heading = {
        "title": f"reaches {panel.target:g}{unit} at",
        "title_fontsize": 7,
        "alignment": "left",
        "labelspacing": 0.3,
    }
    box = {"frameon": True, "edgecolor": "none", "framealpha": 0.9}  # over the line of the target
    add_legend(axes, [lines[name] for name in panel.curves], labels, fontsize=7, loc="best", **heading, **box)


def _style(axes: Any, title: str, xlabel: str, ylabel: str) -> None:
    from matplotlib import ticker

    as_written(axes.set_title(title, fontsize=8, color=INK, pad=3))
    as_written(axes.set_xlabel(xlabel, fontsize=8, color=INK, labelpad=2))
    as_written(axes.set_ylabel(ylabel, fontsize=8, color=INK, labelpad=2))
    axes.grid(axis="y", color="#E8E8E8", linewidth=0.5)
    axes.set_axisbelow(True)
    axes.margins(x=0.02)
    for axis in (axes.xaxis, axes.yaxis):
        low, high = sorted(axis.get_view_interval())
        if axis.get_scale() == "linear":
            is_count = axis is axes.xaxis and all(np.all(np.mod(line.get_xdata(), 1) == 0) for line in axes.lines)
            axis.set_major_locator(ticker.MaxNLocator("auto", steps=[1, 2, 5, 10], integer=is_count))  # no round 2.5
            axis.get_major_formatter().set_powerlimits((-5, 5))  # longer numbers would touch
            axis.get_offset_text().set_fontsize(7)
        elif high < 300 * low:  # too few powers of ten
            axis.set_major_locator(ticker.LogLocator(subs=(1, 2, 5) if high > 5 * low else range(1, 10)))
            axis.set_major_formatter("{x:g}")
            axis.set_minor_formatter(ticker.NullFormatter())
    axes.spines[["top", "right"]].set_visible(False)
    axes.spines[["left", "bottom"]].set(color=GREY, linewidth=0.6)
    axes.tick_params(which="both", color=GREY, labelcolor=INK, labelsize=7, length=2, width=0.6, pad=2)
