"""Makes a network that computes on a `Block` a model of examples, such as every method trains.

Notation: B examples; M nodes and U graphs in a block; D channels.
"""

import functools
from collections.abc import Callable
from typing import Any, NamedTuple

import jax
import numpy as np

from jfed import tree
from jfed._base import _origins, _tracing, _validate
from jfed._training._linked import InGraph
from jfed.core import Tree
from jfed.graphs import _batching
from jfed.graphs._store import Store
from jfed.graphs.block import Block
from jfed.graphs.graph import Graph
from jfed.models._from_flax._flax import counting_pooled
from jfed.models.interface import Model, as_model, head_path, with_head


class Parts(NamedTuple):
    """What methods for graphs need to know about a network."""

    embedding: Callable[[Tree, Block], jax.Array]  # [M, D] or [U, D], whose mean FED-PUB compares
    graph_layers: tuple[str, ...] = ("",)  # the beginnings of the paths of the parameters that GCFL+ shares
    takes_sums: bool = False  # whether it computes right with FedGCN's sums in place of features


@_origins.recorded
def network(inner: Model) -> Model:
    """Makes a model for nodes or whole graphs of one whose input is a `Block`.

    `inner` returns a row for each node of the block, [M, ...], or after `block.pool` for each graph, [U, ...]. Its head
    stays the head. BatchNorm leaves out the padding.

    Models have reverse-mode derivatives and Hessian-vector products, but no plain `jax.jvp`. `jfed profile` shows the
    time of all their layers under the first. A step is padded to one of at most five sizes; clients that run side by
    side, as on an accelerator, share the largest of theirs.

    >>> from flax import linen
    >>> from jfed import models
    >>> class SGC(linen.Module):
    ...     @linen.compact
    ...     def __call__(self, block):
    ...         return linen.Dense(7, name="head")(block.propagate(block.propagate(block.x)))
    >>> model = network(models.from_linen(SGC(), sample_block(num_features=12), head="head"))
    >>> model.init(jax.random.key(0))["head"]["kernel"].shape
    (12, 7)
    """
    if not isinstance(inner, Model):
        raise ValueError(
            f"network({type(inner).__name__}): it needs a jfed Model. Convert your module first, with "
            "models.from_nnx(make) or models.from_linen(module, graphs.sample_block(num_features))."
        )
    if inner.head_path is None:
        return adapted(inner, Parts(inner.apply))
    return adapted(inner, Parts(lambda params, block: inner.features_and_logits(params, block)[0]))


def sample_block(num_features: int) -> Block:
    """A block of two linked nodes, with which `models.from_linen` initialises a module."""
    _validate.at_least_one(
        "sample_block", "num_features", num_features, "give graph.x.shape[1], the number of features of a node"
    )
    graph = Graph(np.ones((2, num_features), np.float32), np.zeros(2, np.int32), np.array([[0, 1]], np.int32))
    return _batching.whole(Store(graph, np.zeros(2)))


def parts_of(where: str, model: Any) -> Parts:
    """Those of a graph neural network; any other model is refused."""
    parts = as_model(model).graph_parts
    if parts is None:
        raise ValueError(
            f"{where}(model): the model is not a graph neural network. Use graphs.gcn, graphsage, gat or gin, or wrap "
            "your own model in graphs.network."
        )
    return parts


def adapted(inner: Model, parts: Parts) -> Model:
    """The model of `network`, with these parts."""

    def apply_fn(params: Tree, x: InGraph, key: jax.Array | None = None) -> Tree:
        return _of_examples(inner.apply, parts, params, x, key)

    model = Model(inner.init, apply_fn, graph_parts=parts)
    if inner.head_path is None:
        return model
    return with_head(model, functools.partial(_of_examples, inner.features_and_logits, parts), head_path(inner))


def _of_examples(function: Callable, parts: Parts, params: Tree, x: InGraph, key: jax.Array | None) -> Tree:
    """Computes a function of the block, and returns the rows [B, ...] of the examples."""
    if not isinstance(x, InGraph):
        raise ValueError(
            "A graph neural network got inputs without edges. Use a graph data set such as cora, or make the examples "
            "with graphs.subgraphs or graphs.examples."
        )
    if x.store.hops and not parts.takes_sums:
        raise ValueError(
            "fedgcn: this method works only with a two-layer GCN, because its sums of neighbour features replace the "
            "first propagation step. Use the model gcn with depth=2."
        )

    def of_block(block: Block, places: jax.Array, params: Tree, key: jax.Array | None) -> Tree:
        real = {"real": block.real} if _validate.takes(function, "real") else {}
        with counting_pooled(block.sizes > 0):
            found = function(params, block, key, **real)
        return jax.tree.map(lambda rows: _checked(block, rows)[places], found)

    is_at_a_client = key is not None and not x.is_pooled
    by_parts = is_at_a_client and not tree.has_running(params)  # batch normalisation needs all nodes at once
    # Dropout follows a node's place in the block, which a probe would take for an influence of other examples.
    return _batching.on_block(of_block, x, params, None if _tracing.now().is_probe else key, by_parts=by_parts)


def _checked(block: Block, rows: jax.Array) -> jax.Array:
    if block.store.of_nodes and rows.shape[:1] != (block.num_nodes,):
        raise ValueError(
            f"network: the model returned the shape {rows.shape} for {block.num_nodes} nodes. To classify nodes, "
            "return one row for each node of the block."
        )
    if not block.store.of_nodes and rows.shape[:1] != (block.num_graphs,):
        raise ValueError(
            f"network: the model returned the shape {rows.shape} for {block.num_graphs} graphs. To classify whole "
            "graphs, return one row for each graph, by pooling the nodes with block.pool."
        )
    return rows
