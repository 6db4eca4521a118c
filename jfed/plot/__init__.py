"""Plots of training curves, results by client, communication graphs, all-reduces and pipelines.

Each function writes a file to `path`, PDF, SVG or PNG by its ending, and creates its folder. If `path` is None or left
out, it returns a matplotlib figure that you can edit. A title has one line; labels of axes name the unit.

The functions use matplotlib without its global state, so that they work in threads and without a screen. Titles,
labels and names may hold formulas in matplotlib's mathtext, such as `$x^2$`; other dollar signs, as in "$5 or $6", are
drawn as they are written. If no installed font has a letter, a warning names it. Arabic letters are joined by
matplotlib 3.11 and newer.

    plot_curves  plot_points  plot_distribution     runs
    plot_bands  Panel                               the figure of a paper
    plot_bars                                       numbers by category
    plot_graphs  Graph  circle                      topologies
    plot_subgraphs                                  a graph that is cut among clients
    plot_chunks  Chunks                             all-reduces
    plot_schedule                                   pipelines
    plot_images                                     images in rows
"""

from jfed.plot._canvas import COLOURS
from jfed.plot.bands import Panel, plot_bands
from jfed.plot.curves import plot_bars, plot_curves, plot_distribution, plot_points
from jfed.plot.diagrams import Chunks, Graph, circle, plot_chunks, plot_graphs, plot_images, plot_schedule
from jfed.plot.subgraphs import plot_subgraphs

__all__ = [
    "COLOURS",
    "Chunks",
    "Graph",
    "Panel",
    "circle",
    "plot_bands",
    "plot_bars",
    "plot_chunks",
    "plot_curves",
    "plot_distribution",
    "plot_graphs",
    "plot_images",
    "plot_points",
    "plot_schedule",
    "plot_subgraphs",
]
