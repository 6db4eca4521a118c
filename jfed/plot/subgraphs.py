"""Pictures of a graph whose nodes are cut among clients."""

import math
import os
from collections.abc import Mapping
from typing import Any

import numpy as np

from jfed.plot._canvas import COLOURS, GREY, INK, as_written, path_is_optional, save, titled_figure

_MOST_EDGES = 20_000  # that are drawn
_GOLDEN_ANGLE = math.pi * (3 - math.sqrt(5))


@path_is_optional
def plot_subgraphs(path: str | os.PathLike | None, graph: Any, owners: Mapping[str, Any], *, title: str) -> Any:
    """Plots partitions of a graph: each client is a disc of nodes, coloured by class, and lines are the cut edges.

    Args:
      path: the file to write, or none. Its folder is created, and its suffix chooses the format, by default PNG.
      graph: a `graphs.Graph`. Of more than 20,000 edges an even sample is drawn, and colours repeat after 7 classes.
      owners: `{name: the client of each node}`, a panel each.
      title: the title of the plot, one line.

    Returns:
      The path, or without one the matplotlib figure. A notebook shows both as the plot.
    """
    from matplotlib.collections import LineCollection

    from jfed.graphs import cut

    if not isinstance(owners, Mapping) or not owners:
        raise ValueError(
            "plot_subgraphs(owners): it must be a dict with at least one named partition, as in {'METIS': owner}, "
            "where owner gives the client of each node."
        )
    classes = graph.y if graph.y.dtype.kind == "i" else np.zeros(len(graph.y), int)
    colours = np.where(graph.is_labelled, np.array(COLOURS)[classes % len(COLOURS)], GREY)
    edges = graph.edges[:: len(graph.edges) // _MOST_EDGES + 1]
    figure = titled_figure(title, (3.6 * len(owners), 4.4))
    for axes, (name, owner) in zip(figure.subplots(1, len(owners), squeeze=False)[0], owners.items(), strict=True):
        lost, owner = cut(graph, owner), np.asarray(owner)
        positions, spacing = _positions(owner, classes)
        lines: Any = positions[edges[owner[edges[:, 0]] != owner[edges[:, 1]]]]
        axes.add_collection(LineCollection(lines, colors=GREY, linewidths=0.3, alpha=0.25, zorder=1, rasterized=True))
        axes.scatter(*positions.T, s=min((150 * spacing) ** 2, 40), c=colours, linewidths=0, zorder=2, rasterized=True)
        axes.set(aspect="equal", xticks=[], yticks=[])
        axes.spines[:].set_visible(False)
        as_written(axes.set_title(name, loc="center", fontsize=10, color=INK))
        axes.set_xlabel(f"{lost.edges:,} of {lost.of:,} edges are cut", fontsize=9, color=INK)
    return save(figure, path)


def _positions(owner: np.ndarray, classes: np.ndarray) -> tuple[np.ndarray, float]:
    """Places each client's nodes [V, 2] on a sunflower's spiral, sorted by class; also returns the spiral's scale."""
    sizes = np.bincount(owner)
    rank = np.argsort(np.lexsort((classes, owner))) - (np.cumsum(sizes) - sizes)[owner]
    spacing = 0.85 * math.sin(math.pi / max(len(sizes), 2)) / math.sqrt(sizes.max())
    points = np.exp(2j * np.pi * owner / len(sizes)) + spacing * np.sqrt(rank + 0.5) * np.exp(1j * _GOLDEN_ANGLE * rank)
    return np.stack([points.imag, points.real], 1), spacing
