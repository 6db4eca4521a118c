"""What papers do to a graph before they train: a random split, the largest component, and scaled features."""

import dataclasses
from typing import Any

import jax
import numpy as np
import scipy

from jfed._base import _validate
from jfed.data._checks import numpy_generator
from jfed.data._parts import ranks
from jfed.graphs._store import adjacency
from jfed.graphs.graph import Graph


def split(key: jax.Array, graph: Graph, *, validation: float = 0.4, test: float = 0.4, groups: Any = None) -> Graph:
    """Splits the labelled examples of a graph at random, in place of any split that it has.

    Args:
      key: draws the split.
      graph: one graph, or a set of graphs.
      validation: the share to validate on.
      test: the share to test on. The rest is for training, rounded down.
      groups: a number for each example, such as its class or client; each group is split by itself.

    Returns:
      The graph with `train`, `validation` and `test`.
    """
    for name, share in (("validation", validation), ("test", test)):
        _validate.within("split", name, share, 0.0, 1.0, "0.4 is usual for nodes")
    if validation + test >= 1:
        raise ValueError(
            f"split(validation={validation}, test={test}): nothing is left to train on. Lower validation or test, so "
            "that their sum is below 1."
        )
    labelled = np.flatnonzero(graph.is_labelled).astype(np.int32)
    groups = np.zeros(len(labelled)) if groups is None else np.asarray(groups)[labelled]
    _, group, sizes = np.unique(groups, return_inverse=True, return_counts=True)
    place = (ranks(group, numpy_generator("split", key).random(len(labelled))) + 1) / sizes[group]
    part = np.searchsorted([1 - validation - test, 1 - test], place - 1e-12)  # 1 - 0.4 - 0.4 is below 0.2
    return dataclasses.replace(
        graph, train=labelled[part == 0], validation=labelled[part == 1], test=labelled[part == 2]
    )


def largest_component(graph: Graph) -> Graph:
    """The largest connected part of one graph. Its nodes are numbered anew, and `names` has their former ids."""
    if graph.graph_of is not None:
        raise ValueError(
            "largest_component(graph): it works only on a single graph whose nodes are the examples, but this is a set "
            "of whole graphs. Use the set without largest_component."
        )
    _, component = scipy.sparse.csgraph.connected_components(adjacency(graph), directed=False)
    is_kept = component == np.bincount(component).argmax()
    number = np.cumsum(is_kept, dtype=np.int32) - 1

    def renumbered(nodes: np.ndarray | None) -> np.ndarray | None:
        return None if nodes is None else number[nodes[is_kept[nodes]]]

    return dataclasses.replace(
        graph,
        x=graph.x[is_kept],
        y=graph.y[is_kept],
        edges=number[graph.edges[is_kept[graph.edges[:, 0]]]],
        train=renumbered(graph.train),
        validation=renumbered(graph.validation),
        test=renumbered(graph.test),
        owner=None if graph.owner is None else graph.owner[is_kept],
        names=[graph.names[node] if len(graph.names) else str(node) for node in np.flatnonzero(is_kept).tolist()],
    )


def normalised(graph: Graph) -> Graph:
    """Subtracts the smallest feature, and divides each row by its sum or by 1, as PyG's `NormalizeFeatures` does."""
    return dataclasses.replace(graph, x=_with_normalised_rows(graph.x, graph.x.min()))


def _with_normalised_rows(x: np.ndarray, smallest: float) -> np.ndarray:
    x = x - smallest
    return x / np.maximum(x.sum(1, keepdims=True), 1)


def standardised(graph: Graph) -> Graph:
    """Gives each feature the mean 0 and the deviation 1 over all nodes; a constant one becomes 0."""
    mean, deviation = _moments(graph.x)
    return dataclasses.replace(graph, x=(graph.x - mean) / deviation)


def _moments(x: np.ndarray) -> tuple[np.ndarray, np.ndarray]:
    """The mean and the deviation of each feature; a constant one gets the deviation 1."""
    mean = x.mean(0, dtype=float).astype(np.float32)
    centred = x - mean
    return mean, np.where(np.ptp(centred, 0) > 0, centred.std(0), 1)
