"""Diagrams of communication graphs, all-reduces and pipeline schedules, and images in rows."""

import os
from collections.abc import Mapping, Sequence
from typing import Any, NamedTuple

import numpy as np

from jfed.plot._canvas import COLOURS, GREY, INK, add_legend, as_written, path_is_optional, save, titled_figure


class Graph(NamedTuple):
    """A communication graph and the positions of its peers in a plot."""

    rounds: Sequence[Sequence[tuple[int, int]]]  # edges (from, to) of each round; each round has its own colour
    positions: Any  # [n, 2], coordinates of the peers, y upwards; of any scale
    note: str = ""  # a line of text below the graph


def circle(n: int) -> np.ndarray:
    """Places n peers on a circle, clockwise from the top, and returns their positions [n, 2].

    >>> print(circle(4).round(9) + 0.0)
    [[ 0.  1.]
     [ 1.  0.]
     [ 0. -1.]
     [-1.  0.]]
    """
    angle = 2 * np.pi * np.arange(n) / n
    return np.stack([np.sin(angle), np.cos(angle)], axis=1)


@path_is_optional
def plot_graphs(path: str | os.PathLike | None, graphs: Mapping[str, Graph], *, title: str, across: int = 6) -> Any:
    """Plots communication graphs, one per panel.

    A line joins two peers that receive from each other; an arrow points to a peer that only receives. An edge is bent
    if it would cross another peer or cover an edge of an earlier round.

    Args:
      path: the file to write, or none. Its folder is created, and its suffix chooses the format, by default PNG.
      graphs: `{name: Graph}`, with the edges and the positions of the peers.
      title: the title of the plot, one line.
      across: the number of panels in a row.

    Returns:
      The path, or without one the matplotlib figure. A notebook shows both as the plot.
    """
    from matplotlib.lines import Line2D

    if not graphs:
        raise ValueError(
            "plot_graphs(graphs={}): needs at least one graph. Give graphs={name: plot.Graph(rounds, positions)}."
        )
    for name, graph in graphs.items():
        shape, ends = np.shape(graph.positions), np.array([end for edges in graph.rounds for end in edges], int)
        if len(shape) != 2 or shape[1] != 2:
            raise ValueError(
                f"plot_graphs({name!r}): positions have the shape {shape}, but must have the shape [peers, 2]. Give an "
                "x and a y for each peer."
            )
        if (unknown := ends[(ends < 0) | (ends >= shape[0])]).size:
            raise ValueError(
                f"plot_graphs({name!r}): an edge has the peer {unknown[0]}, but there are positions only for the peers "
                f"0 to {shape[0] - 1}. Number the peers from 0, and give a position for each."
            )
    across = min(across, len(graphs))
    down = -(-len(graphs) // across)
    most = max(len(graph.rounds) for graph in graphs.values())
    figure = titled_figure(title, (1.9 * across + 0.2, 2.3 * down + 0.8))
    panels = figure.subplots(down, across, squeeze=False).ravel()
    for axes, (name, graph) in zip(panels, graphs.items(), strict=False):
        _draw_graph(axes, name, graph)
    for axes in panels[len(graphs) :]:
        axes.set_axis_off()
    if most > 1:
        lines = [Line2D([], [], color=COLOURS[r % len(COLOURS)], label=f"round {r + 1}") for r in range(most)]
        figure.legend(handles=lines, loc="outside lower left", ncols=most, frameon=False, fontsize=9)
    return save(figure, path)


def _draw_graph(axes: Any, name: str, graph: Graph) -> None:
    """Draws one panel."""
    from matplotlib.patches import FancyArrowPatch

    x = np.asarray(graph.positions, float)
    middle, half = (x.max(0) + x.min(0)) / 2, max(float(np.ptp(x, axis=0).max()) / 2, 1e-9)
    x = (x - middle) / half
    axes.set(xlim=(-1.25, 1.25), ylim=(-1.25, 1.25), aspect="equal", xticks=[], yticks=[])
    axes.spines[:].set_visible(False)
    as_written(axes.set_title(name, loc="center", fontsize=10, color=INK, pad=2))
    as_written(axes.set_xlabel(graph.note, fontsize=8, color=GREY, labelpad=1))
    size = 5.5 if len(x) <= 20 else 3.0
    drawn: dict[tuple[int, int], int] = {}
    for r, pairs in enumerate(graph.rounds):
        edges = {(int(i), int(j)) for i, j in pairs}
        for i, j in sorted(edges):
            both, pair = (j, i) in edges, (min(i, j), max(i, j))
            if both and i > j:
                continue
            bend = 0.2 * _crosses(x, i, j) + 0.14 * drawn.get(pair, 0)
            drawn[pair] = drawn.get(pair, 0) + 1
            look: dict[str, Any] = {"arrowstyle": "-"} if both else {"arrowstyle": "-|>", "mutation_scale": 6}
            look |= {"color": COLOURS[r % len(COLOURS)], "linewidth": 0.9, "alpha": 0.8, "zorder": 1, "clip_on": False}
            look |= {"shrinkA": size / 2, "shrinkB": size / 2, "connectionstyle": f"arc3,rad={bend}"}
            axes.add_patch(FancyArrowPatch(tuple(x[i]), tuple(x[j]), **look))
    axes.plot(*x.T, "o", color=INK, markersize=size, markeredgecolor="white", markeredgewidth=0.6, zorder=2)


def _crosses(x: np.ndarray, i: int, j: int) -> bool:
    """Whether another peer lies on the straight line between peers i and j."""
    way = x[j] - x[i]
    length = max(float(np.hypot(*way)), 1e-9)
    along = (x - x[i]) @ way / length**2
    aside = np.abs((x - x[i]) @ np.array([-way[1], way[0]])) / length
    near = (along > 0.02) & (along < 0.98) & (aside < 0.06)
    near[[i, j]] = False
    return bool(near.any())


class Chunks(NamedTuple):
    """The sums that n devices hold for m chunks after a step, and the messages of the step."""

    counts: Any  # [n, m] int, the number of devices whose parts are summed; 0 if a device holds nothing
    words: Sequence[Sequence[str]]  # [n, m], the text of each cell
    messages: Sequence[tuple[int, int, int]]  # (sender, receiver, chunk)


@path_is_optional
def plot_chunks(path: str | os.PathLike | None, phases: Mapping[str, Mapping[str, Chunks]], *, title: str) -> Any:
    """Plots the chunks of an all-reduce on every device, with a panel for each step and an arrow for each message.

    Args:
      path: the file to write, or none. Its folder is created, and its suffix chooses the format, by default PNG.
      phases: `{phase: {step: Chunks}}`, the chunks after each step. Each phase starts a new row of panels.
      title: the title of the plot, one line.

    Returns:
      The path, or without one the matplotlib figure. A notebook shows both as the plot.
    """
    titled = [[(f"{phase}: {name}", step) for name, step in named.items()] for phase, named in phases.items()]
    steps = [panel for panels in titled for panel in panels]
    if not steps:
        raise ValueError(
            "plot_chunks(phases={}): needs at least one step. Give phases={phase: {step: plot.Chunks(...)}}."
        )
    for name, step in steps:
        if np.ndim(step.counts) != 2 or np.shape(step.counts) != np.shape(step.words):
            shapes = f"{np.shape(step.counts)} and {np.shape(step.words)}"
            raise ValueError(
                f"plot_chunks({name!r}): counts and words have shapes {shapes}. Give both the shape [devices, chunks]."
            )
    wide = min(4, max(map(len, titled)))
    lines = [panels[i : i + wide] for panels in titled for i in range(0, len(panels), wide)]
    high, across = (max(np.shape(step.counts)[i] for _, step in steps) for i in (0, 1))
    most = max(1, *(int(np.max(step.counts)) for _, step in steps))
    size = (wide * (0.56 * across + 0.5) + 0.4, len(lines) * (0.56 * high + 0.8) + 1.1)
    figure: Any = titled_figure(title, size)
    figure.get_layout_engine().set(w_pad=0.08, h_pad=0.1)
    grid = figure.subplots(len(lines), wide, squeeze=False)
    for line, row in zip(lines, grid, strict=True):
        for axes in row[len(line) :]:
            axes.set_axis_off()
        for axes, (name, step) in zip(row, line, strict=False):
            _draw_chunks(axes, name, step, most)
        row[0].set_ylabel("device", fontsize=10, color=INK)
    for axes in grid[-1]:
        axes.set_xlabel("chunk", fontsize=10, color=INK)
    _chunks_legend(figure, most)
    return save(figure, path)


def _draw_chunks(axes: Any, name: str, step: Chunks, most: int) -> None:
    """Draws a panel: a cell for each device and chunk, and an arrow for each message."""
    from matplotlib.patches import FancyArrowPatch, Rectangle
    from matplotlib.path import Path as Line

    n, m = np.shape(step.counts)
    wide, high, middle = 0.76, 0.6, 0.5  # width and height of a cell; offset of the arrows that pass beside cells
    axes.set(xlim=(-0.5, m - 0.36), ylim=(n - 0.5, -0.5), aspect="equal", xticks=range(m), yticks=range(n))
    as_written(axes.set_title(name, loc="left", fontsize=10, color=INK, pad=5))
    axes.tick_params(colors=GREY, labelsize=8, length=0)
    axes.spines[:].set_visible(False)
    received = {(to, chunk) for _, to, chunk in step.messages}
    for (device, chunk), count in np.ndenumerate(step.counts):
        edge = COLOURS[1] if (device, chunk) in received else "#B0B0B0"
        corner = (chunk - wide / 2, device - high / 2)
        line = 1.6 if edge == COLOURS[1] else 0.7
        shade = _paler(COLOURS[0], 1 - count / most)
        axes.add_patch(Rectangle(corner, wide, high, facecolor=shade, edgecolor=edge, linewidth=line))
        word = step.words[device][chunk]
        ink = "white" if count > 0.55 * most else INK
        look: dict[str, Any] = {"ha": "center", "va": "center_baseline", "color": ink}
        as_written(axes.text(chunk, device, word, fontsize=9 - max(0, len(word) - 4), **look))
    for sender, receiver, chunk in step.messages:
        if abs(sender - receiver) == 1:  # straight to the next cell
            way = np.sign(receiver - sender) * high / 2
            points: list[tuple[float, float]] = [(chunk, sender + way), (chunk, receiver - way)]
        else:  # beside the cells between
            out, side = chunk + wide / 2, chunk + middle
            points = [(out, sender), (side, sender), (side, receiver), (out, receiver)]
        look = {"arrowstyle": "-|>", "mutation_scale": 8, "joinstyle": "miter"}
        look |= {"color": COLOURS[1], "linewidth": 1.3}
        axes.add_patch(FancyArrowPatch(path=Line(points), shrinkA=0, shrinkB=0, **look))


def _chunks_legend(figure: Any, most: int) -> None:
    from matplotlib.lines import Line2D
    from matplotlib.patches import Patch

    counts = range(1, most + 1)
    marks: list[Any] = [Patch(facecolor=_paler(COLOURS[0], 1 - i / most), edgecolor="#B0B0B0") for i in counts]
    marks.append(Line2D([], [], color=COLOURS[1], marker=">", markersize=5))
    title = {"title": "devices whose parts are summed, named in the cell", "title_fontsize": 9, "alignment": "left"}
    names = [*map(str, counts), "sent in this step"]
    add_legend(figure, marks, names, loc="outside lower left", ncols=most + 1, **title)


def _paler(colour: str, share: float) -> Any:
    """Mixes a colour with a share of white."""
    from matplotlib.colors import to_rgb

    return tuple(c + share * (1 - c) for c in to_rgb(colour))


@path_is_optional
def plot_schedule(
    path: str | os.PathLike | None,
    schedules: Mapping[str, tuple[Any, Any, Any]],
    *,
    title: str,
    names: Sequence[str] = ("idle", "forward", "backward", "input gradient", "weight gradient"),
    lasts: Sequence[float] = (0.0, 1.0, 1.0, 1.0, 1.0),
) -> Any:
    """Plots pipeline schedules: a panel for each schedule, a line for each device, and the microbatches as numbers.

    Args:
      path: the file to write, or none. Its folder is created, and its suffix chooses the format, by default PNG.
      schedules: `{name: (op, chunk, microbatch)}`, each [ticks, devices]; op 0 is idle. Later chunks are paler.
      title: the title of the plot, one line.
      names: the name of each op, by its number.
      lasts: the duration of each op, by its number; a tick takes as long as its slowest op.

    Returns:
      The path, or without one the matplotlib figure. A notebook shows both as the plot.
    """
    from matplotlib.patches import Patch

    if not schedules:
        raise ValueError(
            "plot_schedule(schedules={}): it needs at least one schedule. Give schedules={name: (op, chunk, "
            "microbatch)}, with three arrays of the shape [ticks, devices]."
        )
    if len(names) != len(lasts):
        raise ValueError(
            f"plot_schedule: names has {len(names)} operations, but lasts has {len(lasts)} durations. Give lasts= with "
            f"one duration for each of the {len(names)} names."
        )
    tables = {name: [np.asarray(table, int) for table in three] for name, three in schedules.items()}
    for name, three in tables.items():
        shapes = [table.shape for table in three]
        if len(three) != 3 or len(shapes[0]) != 2 or len(set(shapes)) > 1 or not three[0].size:
            raise ValueError(
                f"plot_schedule({name!r}: shapes {shapes}): a schedule must be three arrays (op, chunk, microbatch) "
                "that are not empty and have the same shape [ticks, devices]."
            )
        if three[0].min() < 0 or three[0].max() >= len(names):
            wrong, fix = three[0].max(), "Correct the op, or add entries to names= and lasts="
            if three[0].min() < 0:
                wrong, fix = three[0].min(), "Correct the op, and write 0 where a device is idle"
            raise ValueError(
                f"plot_schedule({name!r}): the schedule has the op {wrong}, but each op must be 0 to {len(names) - 1}, "
                f"because it is an index into names. {fix}."
            )
    durations = np.asarray(lasts, float)
    ends = max(durations[op].max(axis=1).sum() for op, _, _ in tables.values())
    lines = [op.shape[1] for op, _, _ in tables.values()]
    size = (float(np.clip(0.2 * ends + 1, 6, 16)), sum(0.24 * n + 0.42 for n in lines) + 0.9)
    figure = titled_figure(title, size)
    grid = figure.subplots(len(tables), squeeze=False, sharex=True, height_ratios=lines)[:, 0]
    for axes, (name, three) in zip(grid, tables.items(), strict=True):
        _draw_schedule(axes, name, three, durations, 1.0 if ends < 80 else 80 / ends)
    grid[0].set_xlim(0, ends)
    grid[-1].set_xlabel("time", fontsize=10, color=INK)
    seen = sorted({int(op) for three in tables.values() for op in np.unique(three[0])} - {0})
    patches = [Patch(facecolor=COLOURS[op - 1]) for op in seen]
    add_legend(figure, patches, [names[op] for op in seen], loc="outside lower left", ncols=len(seen))
    return save(figure, path)


def _draw_schedule(axes: Any, name: str, tables: Sequence[Any], lasts: Any, scale: float) -> None:
    """Draws a panel: a box for each op, and a grey line while a device is idle."""
    from matplotlib.patches import Rectangle

    op, chunk, microbatch = tables
    begins = np.concatenate([[0.0], lasts[op].max(axis=1).cumsum()])
    as_written(axes.set_title(name, loc="left", fontsize=10, color=INK, pad=3))
    axes.set(ylim=(op.shape[1] - 0.5, -0.5), yticks=range(op.shape[1]), ylabel="device")
    axes.tick_params(colors=GREY, labelsize=8, length=0)
    axes.spines[:].set_visible(False)
    for device in range(op.shape[1]):
        axes.plot([0, begins[-1]], [device] * 2, color="#D5D5D5", linewidth=1, zorder=1)
    for (tick, device), kind in np.ndenumerate(op):
        if kind == 0:
            continue
        pale = 0.45 * chunk[tick, device] / max(1, chunk.max())
        colour = _paler(COLOURS[kind - 1], pale)
        corner, wide = (float(begins[tick]), device - 0.42), lasts[kind]
        axes.add_patch(Rectangle(corner, wide, 0.84, facecolor=colour, edgecolor="white", linewidth=0.5, zorder=2))
        at = (begins[tick] + wide / 2, device)
        ink = "white" if pale < 0.2 else INK
        look = {"fontsize": 7 * scale, "color": ink, "ha": "center", "va": "center_baseline", "zorder": 3}
        axes.text(*at, str(microbatch[tick, device] + 1), **look)


@path_is_optional
def plot_images(
    path: str | os.PathLike | None,
    rows: Mapping[str, Any],
    *,
    title: str,
    captions: Mapping[str, Sequence[str]] | None = None,
) -> Any:
    """Plots rows of images, each with a name on its left and captions below its images.

    Args:
      path: the file to write, or none. Its folder is created, and its suffix chooses the format, by default PNG.
      rows: `{name: images}`, [B, height, width] or [B, height, width, channels], with values in [0, 1].
      title: the title of the plot, one line.
      captions: `{name of a row: a caption for each image}`.

    Returns:
      The path, or without one the matplotlib figure. A notebook shows both as the plot.
    """
    if not rows:
        raise ValueError("plot_images(rows={}): it needs at least one row of images. Give rows={name: images}.")
    most = max(len(images) for images in rows.values())
    figure = titled_figure(title, (2.4 + 1.0 * most, 0.6 + 1.2 * len(rows)))
    grid = figure.subplots(len(rows), most + 1, squeeze=False, width_ratios=[2.2, *[1] * most])
    for places, (name, images) in zip(grid, rows.items(), strict=True):
        for axes in places:
            axes.axis("off")
        as_written(places[0].text(1, 0.5, name, ha="right", va="center", fontsize=10, color=INK))
        below = (captions or {}).get(name, [""] * most)
        for axes, image, caption in zip(places[1:], np.clip(np.asarray(images, float), 0, 1), below, strict=False):
            axes.imshow(image.squeeze(-1) if image.shape[-1:] == (1,) else image, cmap="gray", vmin=0, vmax=1)
            place = {"transform": axes.transAxes, "ha": "center", "va": "top"}
            as_written(axes.text(0.5, -0.03, caption, fontsize=8, color=GREY, **place))
    return save(figure, path)
