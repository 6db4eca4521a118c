"""The figure of a paper: means and bands over seeds, in panels that fit a column or a page.

Notation: K seeds, P points of a curve.
"""

import os
import textwrap
from collections.abc import Callable, Mapping, Sequence
from typing import Any, NamedTuple

import numpy as np

from jfed import messages
from jfed._base import _validate
from jfed._host._terminal import human_number
from jfed.plot._canvas import GREY, INK, as_written, draw_band, path_is_optional, save, unit_in
from jfed.plot._fitting import fitted_legend, size_of, wrap
from jfed.plot._legible import PALETTE, nest_dots, set_ticks, show_hidden

_COLUMN, _PAGE, _HEIGHT = 3.25, 6.75, 2.1  # inches; the widths of ICML's text, which other two-column styles exceed
_ACROSS = 3  # panels in a row, at most
_INSIDE = 8  # names in a legend that may stand inside a single panel
_BESIDE, _BELOW = 0.4, 0.33  # inches that the ticks and the label of an axis take
_COVERED = 0.3  # the share of a panel that a legend may cover; a larger one stands outside
_KEY_ROW, _KEY_LETTERS = 0.11, 19  # inches of a line of the key, and its characters in an inch
_DASHES = ("-", (0, (5, 1.5)), (0, (4, 1, 1, 1)), (0, (1, 1)))  # so that curves also differ in grey


class Panel(NamedTuple):
    """The curves of one setting."""

    curves: Mapping[str, tuple[Any, Any]]  # {name: (x [P], y [K, P])}
    target: float | None = None  # a y that is drawn as a line
    reached: Mapping[str, float] | None = None  # the x at which each curve reaches it; NaN if it does not
    notes: Mapping[str, str] | None = None  # stand beside names in the legend, such as "diverged"


class _Drawn(NamedTuple):
    """What a panel holds."""

    axes: Any
    lines: list[Any]
    dots: list[Any]  # on its target


class _Legend(NamedTuple):
    """That of a panel with a target."""

    axes: Any
    lines: list[Any]
    names: list[str]
    heading: str


@path_is_optional
def plot_bands(
    path: str | os.PathLike | None,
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
    order: Sequence[str] = (),
    marks: Mapping[str, Mapping[str, float]] | None = None,
    cost_text: Callable[[float], str] | None = None,
    key: bool | None = None,
    points: bool = False,
    shared_axes: Sequence[Sequence[str]] = (),
) -> Any:
    """Plots the mean over seeds of each curve in a band of one standard deviation, with a panel for each title.

    Args:
      path: the file to write, or none. Its folder is created, and its suffix chooses the format, by default PNG.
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
      order: names in the order of their colours, so that a name keeps its colour in figures that leave others out.
      marks: `{title: {words: x}}` of dotted vertical lines, such as `{"": {"the attack ends after round 20": 20}}`.
      cost_text: writes the x at which a curve reaches the target; by default three digits and the unit of `xlabel`.
      key: whether a note below the panels explains bands, lines and dots; by default it does unless `size` is given.
      points: whether a dot marks each point of a curve.
      shared_axes: groups of titles, whose panels have the same limits on both axes.

    Returns:
      The path, or without one the matplotlib figure. A notebook shows both as the plot.
    """
    from matplotlib.backends.backend_agg import FigureCanvasAgg

    from jfed.plot._figure import Figure

    _validate.at_least_one("plot_bands", "smooth", smooth, "give 1 for no smoothing")
    if not panels:
        raise ValueError("plot_bands(panels={}): it needs at least one panel. Give panels={title: plot.Panel(curves)}.")
    if empty := [title for title, panel in panels.items() if not panel.curves]:
        raise ValueError(
            f"plot_bands(panels): the panel {empty[0]!r} needs at least one curve. Add a curve, or remove the panel."
        )
    across = 2 if len(panels) == 4 else min(len(panels), _ACROSS)
    down = -(-len(panels) // across)
    figure = Figure(size or (_COLUMN if across == 1 else _PAGE, down * _HEIGHT + 0.2), dpi=300, layout="constrained")
    FigureCanvasAgg(figure)  # which measures texts
    room = figure.get_figwidth() / across - _BESIDE, figure.get_figheight() / down - _BELOW  # of a panel
    names = list(dict.fromkeys(name for panel in panels.values() for name in panel.curves))
    looks = {name: _look(i) for i, name in enumerate(dict.fromkeys([*order, *names]))}
    cost_text = cost_text or (
        lambda x: human_number(x) + (unit_in(xlabel) or {"round": " rounds"}.get(xlabel, f" {xlabel}".rstrip()))
    )
    lines, marks, coincide, legends = {}, marks or {}, False, []
    drawn: dict[str, _Drawn] = {}
    for place, (title, panel) in enumerate(panels.items()):
        like = next((drawn[x].axes for group in shared_axes if title in group for x in group if x in drawn), None)
        axes = figure.add_subplot(down, across, place + 1, sharex=like, sharey=like)
        axes.set(xscale="log" if log_x else "linear", yscale="log" if log_y else "linear")
        for name, (x, y) in panel.curves.items():
            y = _smoothed(np.atleast_2d(np.asarray(y, float)), smooth)
            if (log_x and np.all(np.asarray(x) <= 0)) or (log_y and np.all(y <= 0)):
                messages.warn(
                    messages.Notice,
                    f"plot_bands: {name} has no value above 0, so a log axis cannot show it",
                    "Use a linear axis, with log_x=False or log_y=False",
                )
            marker = "o" if np.isfinite(y.mean(0)).sum() == 1 else "." if points else None
            lines[name] = draw_band(axes, np.asarray(x, float), y, linewidth=1.2, marker=marker, **looks[name])
        own = [lines[name] for name in panel.curves]
        dots = [] if panel.target is None else _draw_target(axes, panel, lines)
        if panel.target is not None:
            heading = f"reaches {panel.target:g}{unit_in(ylabel)} after"
            legends.append(_Legend(axes, own, _with_costs(panel, cost_text), heading))
        for x in marks.get(title, {}).values():
            axes.axvline(x, color=GREY, linewidth=0.7, linestyle=":", zorder=1)
        if ylim is not None:
            axes.set_ylim(*ylim)
        _style(axes, title, xlabel, ylabel if place % across == 0 else "")
        drawn[title] = _Drawn(axes, own, dots)
    for axes, own, dots in drawn.values():  # shared limits are final only now
        set_ticks(axes.xaxis, is_count=all(np.all(np.mod(line.get_xdata(), 1) == 0) for line in own))
        set_ticks(axes.yaxis)
        coincide |= show_hidden(axes, own)
        nest_dots(axes, [line for line in own if line.get_marker() == "o"])
        nest_dots(axes, dots)
    added = down * max(wrap(axes.title, room[0]) for axes in figure.axes)
    added += down * _add_legends_of_targets(legends, room, may_grow=size is None)
    if len(legends) < len(panels):
        noted = [_noted(name, panels) for name in names]
        added += _add_legend_of_all(figure, [lines[name] for name in names], noted, room, may_grow=size is None)
    has_key = size is None if key is None else key
    if has_key and (text := _key(panels, marks, unit_in(ylabel), smooth, coincide)):
        rows = textwrap.wrap(text, int(_KEY_LETTERS * figure.get_figwidth()))
        as_written(figure.supxlabel("\n".join(rows), fontsize=6, color=GREY))
        added += _KEY_ROW * len(rows)
    if size is None:
        figure.set_figheight(figure.get_figheight() + added)
    return save(figure, path, description)


def _look(place: int) -> dict[str, Any]:
    """The colour and the dashes of a curve. A colour that returns has other dashes."""
    turn, colour = divmod(place, len(PALETTE))
    return {"color": PALETTE[colour], "linestyle": _DASHES[(place + turn) % len(_DASHES)]}


def _key(
    panels: Mapping[str, Panel], marks: Mapping[str, Mapping[str, float]], unit: str, smooth: int, coincide: bool
) -> str:
    """The sentences that explain all that is drawn besides the named curves."""
    seeds = sorted({len(np.atleast_2d(y)) for panel in panels.values() for _, y in panel.curves.values()})
    targets = dict.fromkeys(f"{panel.target:g}{unit}" for panel in panels.values() if panel.target is not None)
    marked = dict.fromkeys(words for title in panels for words in marks.get(title, {}))
    sentences = {
        f"Mean ± standard deviation of {' or '.join(map(str, seeds))} seeds.": seeds[-1] > 1,
        f"Moving average of {smooth // 2 * 2 + 1} points.": smooth > 1,
        f"Grey line: the target of {' or '.join(targets)}. Dots on it: where it is reached"
        + f"{', as a mean over seeds' * (seeds[-1] > 1)}.": bool(targets),
        f"Dotted vertical line{'s' * (len(marked) > 1)}: {'; '.join(marked)}.": bool(marked),
        "Where curves coincide, their colours alternate.": coincide,
    }
    return " ".join(sentence for sentence, applies in sentences.items() if applies)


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


def _draw_target(axes: Any, panel: Panel, lines: Mapping[str, Any]) -> list[Any]:
    """Draws the line of the target, and returns the dots at which curves reach it."""
    axes.axhline(panel.target, color=GREY, linewidth=0.7, zorder=1)
    dots = []
    for name in panel.curves:
        look = {"color": lines[name].get_color(), "markersize": 4, "markeredgecolor": "white", "mew": 0.5, "zorder": 3}
        dots += axes.plot((panel.reached or {}).get(name, np.nan), panel.target, "o", **look)
    return dots


def _with_costs(panel: Panel, cost_text: Callable[[float], str]) -> list[str]:
    """The names of the curves, each with the x at which it reaches the target, and its note."""
    labels = []
    for name in panel.curves:
        at = (panel.reached or {}).get(name, np.nan)
        said = ", ".join(filter(None, [cost_text(at) if np.isfinite(at) else "", (panel.notes or {}).get(name)]))
        labels.append(f"{name} ({said or 'not reached'})" if said or name in (panel.reached or {}) else name)
    return labels


def _covers(legend: Any, room: tuple[float, float]) -> bool:
    return bool(np.prod(size_of(legend)) > _COVERED * np.prod(room))


def _add_legends_of_targets(legends: Sequence[_Legend], room: tuple[float, float], *, may_grow: bool) -> float:
    """Adds them inside their panels, or all below if one is too large, and returns the inches that a row gains."""
    from matplotlib.transforms import ScaledTranslation

    def add(one: _Legend, columns: int, **where: Any) -> Any:
        look = {"fontsize": 7, "title_fontsize": 7, "alignment": "left", "labelspacing": 0.3, "columnspacing": 1}
        return fitted_legend(one.axes, one.lines, one.names, room[0], columns, title=one.heading, **look, **where)

    box = {"frameon": True, "edgecolor": "none", "framealpha": 0.9}  # over the line of the target
    inside = [add(one, 1, loc="best", **box) for one in legends]
    for legend in inside:
        legend.set_in_layout(False)  # else one that is larger than its panel leaves the panel no room
    if not (may_grow and any(_covers(legend, room) for legend in inside)):
        return 0.0
    heights = []
    for one in legends:
        below = one.axes.transAxes + ScaledTranslation(0, -_BELOW, one.axes.figure.dpi_scale_trans)
        where = {"loc": "upper center", "bbox_to_anchor": (0.5, 0), "bbox_transform": below, "borderaxespad": 0}
        heights.append(size_of(add(one, 2, **where))[1])
    return max(heights)


def _add_legend_of_all(
    figure: Any, lines: list[Any], names: list[str], room: tuple[float, float], *, may_grow: bool
) -> float:
    """Adds it inside a single panel if it is small, and else above; returns the inches that it takes there."""
    if len(figure.axes) == 1:
        legend = fitted_legend(figure.axes[0], lines, names, room[0], fontsize=7, loc="best")
        if len(names) <= _INSIDE and not (may_grow and _covers(legend, room)):
            legend.set_in_layout(False)
            return 0.0
        legend.remove()
    columns = 2 if len(figure.axes) == 1 else min(len(names), 6)
    width = figure.get_figwidth() - 0.1
    return size_of(fitted_legend(figure, lines, names, width, columns, fontsize=7, loc="outside upper center"))[1]


def _style(axes: Any, title: str, xlabel: str, ylabel: str) -> None:
    as_written(axes.set_title(title, fontsize=8, color=INK, pad=3))
    as_written(axes.set_xlabel(xlabel, fontsize=8, color=INK, labelpad=2))
    as_written(axes.set_ylabel(ylabel, fontsize=8, color=INK, labelpad=2))
    axes.grid(axis="y", color="#E8E8E8", linewidth=0.5)
    axes.set_axisbelow(True)
    axes.margins(x=0.02)
    for axis in (axes.xaxis, axes.yaxis):
        axis.get_offset_text().set_fontsize(7)
    axes.spines[["top", "right"]].set_visible(False)
    axes.spines[["left", "bottom"]].set(color=GREY, linewidth=0.6)
    axes.tick_params(which="both", color=GREY, labelcolor=INK, labelsize=7, length=2, width=0.6, pad=2)
