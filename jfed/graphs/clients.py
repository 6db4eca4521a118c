"""Turns a graph into examples and populations, whose sizes count labelled nodes or graphs.

Notation: V nodes, N clients.
"""

import dataclasses
from collections.abc import Callable
from typing import Any, NamedTuple

import jax
import numpy as np

from jfed import data
from jfed._base import _validate
from jfed._training._linked import InGraph, are_nodes, is_in_graph
from jfed.core import Population, Tree
from jfed.graphs._store import Store
from jfed.graphs.graph import Graph
from jfed.graphs.partition import Cut, checked_owner, cut


class Subgraphs(NamedTuple):
    """The nodes of a graph at their clients. Each part sees all nodes of a client, and the edges between these.

    Attributes:
      train: the labelled training nodes of each client.
      validation: None if the graph has none.
      test: None if the graph has none.
      cut: the edges between clients, which no client sees.
    """

    train: Population
    validation: Population | None
    test: Population | None
    cut: Cut


def subgraphs(graph: Graph, owner: Any = None, *, num_clients: int | None = None) -> Subgraphs:
    """Cuts a graph among clients.

    A step computes the client's whole subgraph whatever its batch, so give `batch_size=int(train.size.max())`.

    Args:
      graph: with labelled nodes and a split; `split` draws one.
      owner: [V], the client of each node, as from `metis`; by default `graph.owner`.
      num_clients: N; by default up to the largest owner.

    Returns:
      The populations, whose examples are `{"x": InGraph, "y": labels}`.
    """
    owner = checked_owner("subgraphs", graph, graph.owner if owner is None else owner)
    if graph.train is None or not graph.is_labelled[graph.train].any():
        raise ValueError(
            "subgraphs(graph): the graph has no labelled training nodes. Split its labelled nodes first, with graph = "
            "graphs.split(key, graph)."
        )
    store = Store(graph, owner)

    def population(nodes: np.ndarray | None) -> Any:
        if nodes is None or not graph.is_labelled[nodes].any():
            return None
        rows = _labelled(graph, store, nodes)
        return data.by_owner(rows, owner[rows["x"].ids], num_clients=num_clients or store.parts, allow_empty=True)

    return Subgraphs(population(graph.train), population(graph.validation), population(graph.test), cut(graph, owner))


def examples(graph: Graph) -> dict[str, Any]:
    """All graphs of a set, or all nodes of one uncut graph, as examples `{"x": InGraph, "y": labels}`.

    They are partitioned and split like any others. `model.apply(params, examples(graph)["x"])` predicts for all, also
    for those without a label.
    """
    store = Store(graph, np.zeros(len(graph.x)) if graph.graph_of is None else graph.graph_of)
    return {"x": InGraph(np.arange(len(graph.y), dtype=np.int32), store), "y": graph.y}


def uncut(examples: Tree) -> Tree:
    """The same examples or populations with the edges between clients, as central training sees them."""
    return _in_store(examples, lambda store: store.uncut)


def with_neighbour_sums(examples: Tree, hops: int = 2) -> Tree:
    """The same nodes or populations after the exchange of `algorithms.fedgcn`, on which its model is tested."""
    check_hops("with_neighbour_sums", hops)
    if not are_nodes(examples):
        raise ValueError(
            "fedgcn: its examples must be the nodes of a graph. Use a node classification data set such as cora, or "
            "use another method such as fedavg."
        )
    return _in_store(examples, lambda store: store.with_hops(hops))


def check_hops(where: str, hops: int) -> None:
    """Refuses what FedGCN does not define."""
    if not _validate.is_whole(hops) or hops > 2:
        raise ValueError(
            f"{where}(hops={hops!r}): it must be 1 or 2, or 0 to exchange no neighbour features between clients."
        )


def _in_store(examples: Tree, change: Callable[[Store], Store]) -> Tree:
    return jax.tree.map(
        lambda x: dataclasses.replace(x, store=change(x.store)) if is_in_graph(x) else x, examples, is_leaf=is_in_graph
    )


def _labelled(graph: Graph, store: Store, nodes: np.ndarray) -> dict[str, Any]:
    nodes = nodes[graph.is_labelled[nodes]]
    return {"x": InGraph(nodes.astype(np.int32), store), "y": graph.y[nodes]}
