"""The inputs of examples that lie in a graph, and what they mean for batches and for DP-SGD.

Notation: E examples.
"""

import dataclasses
from typing import Any

import jax

from jfed.core import Tree


@jax.tree_util.register_dataclass
@dataclasses.dataclass(frozen=True)
class InGraph:
    """The `"x"` of examples that are nodes of a graph, or whole graphs. As a pytree it has the one leaf `ids`.

    Features and edges are part of the tree's structure, so rows are chosen, shuffled and split like any others.

    Attributes:
      ids: [E] int32, the number of each node or graph in its `graphs.Graph`.
      store: the features, and the edges that the clients see.
      is_pooled: whether one client holds the examples of all, so that a batch usually touches several subgraphs.
    """

    ids: Any
    store: Any = dataclasses.field(metadata={"static": True})
    is_pooled: bool = dataclasses.field(default=False, metadata={"static": True})

    def __len__(self) -> int:
        return len(self.ids)

    def __getitem__(self, rows: Any) -> "InGraph":
        return dataclasses.replace(self, ids=self.ids[rows])


def is_in_graph(node: Any) -> bool:
    """The `is_leaf` that stops at such inputs."""
    return isinstance(node, InGraph)


def store_of(examples: Tree) -> Any:
    """The store of the graph in which examples lie; None if they lie in none."""
    return next((x.store for x in jax.tree.leaves(examples, is_leaf=is_in_graph) if is_in_graph(x)), None)


def are_nodes(examples: Tree) -> bool:
    """Whether examples are nodes, whose predictions depend on their neighbours."""
    store = store_of(examples)
    return store is not None and store.of_nodes


def as_pooled(examples: Tree) -> Tree:
    """Declares that one client holds these examples of all clients."""

    def one(x: Any) -> Any:
        return dataclasses.replace(x, is_pooled=True) if is_in_graph(x) and x.store.parts > 1 else x

    return jax.tree.map(one, examples, is_leaf=is_in_graph) if are_nodes(examples) else examples


def at_once(examples: Tree, batch_size: int, *, by_client: bool = True) -> int:
    """The batch size of a pass whose result does not depend on it.

    Args:
      examples: leaves [E, ...].
      batch_size: for examples other than nodes.
      by_client: whether each batch lies at one client.

    Returns:
      For nodes all that a batch can have, since it computes their whole subgraphs however few it has.
    """
    if not are_nodes(examples):
        return batch_size
    rows = max(jax.tree.leaves(examples)[0].shape[0], 1)
    return min(rows, store_of(examples).largest) if by_client else rows


def check_apart(where: str, examples: Tree) -> None:
    """Refuses nodes for DP-SGD."""
    if are_nodes(examples):
        raise ValueError(
            f"{where}: in a graph, a node enters the gradients of its neighbours, so per-example clipping does not "
            "bound its influence and DP-SGD gives no guarantee. Use user-level DP, which protects a client's whole "
            "subgraph."
        )


def check_changeable(where: str, examples: Tree) -> None:
    """Refuses to change inputs that are only the numbers of nodes or graphs."""
    if store_of(examples) is not None:
        raise ValueError(
            f"{where}: this option changes each example's inputs, but the examples of a graph dataset are only indices "
            "of nodes or graphs. Remove the option, or change the graph's `x` or `edges` before training."
        )
