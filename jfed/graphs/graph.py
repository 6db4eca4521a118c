"""A graph on the host, as the readers return it: one graph with labelled nodes, or many labelled graphs.

Notation: V nodes, F features, E undirected edges, G graphs.
"""

import dataclasses
from collections.abc import Sequence

import numpy as np


@dataclasses.dataclass(frozen=True, eq=False, repr=False)
class Graph:
    """An undirected, unweighted graph. Make it by `from_arrays` or by a reader, which check and clean their input.

    Its examples are its nodes. With `graph_of` it is the disjoint union of many graphs, and these are the examples.

    Attributes:
      x: [V, F] float32, finite.
      y: [V] or [G] int32 classes from 0, and -1 for no label; or float32 numbers to predict, and NaN for none.
      edges: [E, 2] int32, sorted; each edge once with the smaller node first, and no self-loop.
      graph_of: [V] int32, the graph of each node, ascending; None if the nodes are the examples.
      train: int32 numbers of the examples to train on, if the data have a split.
      validation: those to validate on.
      test: those to test on.
      owner: [V] or [G] int32, the client of each example, if the data name one.
      classes: the names of the classes, if the data have any.
      clients: the names of the clients.
      names: the ids that the nodes have in their source, unless these are their numbers.
    """

    x: np.ndarray
    y: np.ndarray
    edges: np.ndarray
    graph_of: np.ndarray | None = None
    train: np.ndarray | None = None
    validation: np.ndarray | None = None
    test: np.ndarray | None = None
    owner: np.ndarray | None = None
    classes: Sequence[str] = ()
    clients: Sequence[str] = ()
    names: Sequence[str] = ()

    @property
    def is_labelled(self) -> np.ndarray:
        """Whether each example has a label."""
        return ~np.isnan(self.y) if self.y.dtype.kind == "f" else self.y >= 0

    def __repr__(self) -> str:
        graphs = "" if self.graph_of is None else f"{len(self.y):,} graphs, "
        return f"Graph({graphs}{len(self.x):,} nodes, {len(self.edges):,} edges, {self.x.shape[1]:,} features)"
