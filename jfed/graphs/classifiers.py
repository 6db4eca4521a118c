"""GCN, GraphSAGE, GAT and GIN as classifiers of nodes or of whole graphs.

The defaults are OpenFGL's; `dense_head` gives FED-PUB's architecture, and `pool` GCFL's. Parameters start as in PyTorch
Geometric. The head is always the last kernel and bias, and the features are what they turn into logits.
"""

import functools
import itertools
from collections.abc import Callable, Iterator
from typing import Literal, NamedTuple

import jax
import jax.numpy as jnp

from jfed._base import _marks, _origins, _validate
from jfed.core import Tree
from jfed.graphs import layers
from jfed.graphs.block import Block
from jfed.graphs.networks import Parts, adapted
from jfed.models.interface import Model, classifier
from jfed.models.layers import dense

Pool = Literal["sum", "mean"] | None


class _Design(NamedTuple):
    layer: Callable
    num_features: int
    num_classes: int
    width: int
    depth: int
    dropout: float
    dense_head: bool
    pool: Pool
    heads: int = 1

    @property
    def hidden(self) -> int:
        """The graph layers that are not the head."""
        return self.depth if self.dense_head or self.pool else self.depth - 1


@_origins.recorded
def gcn(
    num_features: int,
    num_classes: int,
    width: int = 64,
    *,
    depth: int = 2,
    dropout: float = 0.5,
    dense_head: bool = False,
    pool: Pool = None,
) -> Model:
    """A graph convolutional network; Kipf and Welling 2017, arXiv:1609.02907.

    Args:
      num_features: of a node.
      num_classes: the number of logits.
      width: the channels of a hidden layer.
      depth: the number of graph layers.
      dropout: the rate after each ReLU.
      dense_head: whether a dense layer makes the logits of nodes; by default the last graph layer does.
      pool: "sum" or "mean" classifies whole graphs, with a dense layer before the graph layers and two after pooling.

    Returns:
      A classifier for the examples of `subgraphs`, or with `pool` for those of `examples`.
    """
    return _classifier(_Design(layers.gcn, num_features, num_classes, width, depth, dropout, dense_head, pool))


@_origins.recorded
def graphsage(
    num_features: int,
    num_classes: int,
    width: int = 64,
    *,
    depth: int = 2,
    dropout: float = 0.5,
    dense_head: bool = False,
    pool: Pool = None,
) -> Model:
    """GraphSAGE with the mean over all neighbours; Hamilton et al. 2017, arXiv:1706.02216.

    Args:
      num_features: of a node.
      num_classes: the number of logits.
      width: the channels of a hidden layer.
      depth: the number of graph layers.
      dropout: the rate after each ReLU.
      dense_head: whether a dense layer makes the logits of nodes; by default the last graph layer does.
      pool: "sum" or "mean" classifies whole graphs, with a dense layer before the graph layers and two after pooling.

    Returns:
      A classifier for the examples of `subgraphs`, or with `pool` for those of `examples`.
    """
    return _classifier(_Design(layers.graphsage, num_features, num_classes, width, depth, dropout, dense_head, pool))


@_origins.recorded
def gat(
    num_features: int,
    num_classes: int,
    width: int = 64,
    *,
    depth: int = 2,
    heads: int = 1,
    dropout: float = 0.5,
    dense_head: bool = False,
    pool: Pool = None,
) -> Model:
    """A graph attention network, without dropout of attention; Veličković et al. 2018, arXiv:1710.10903.

    Args:
      num_features: of a node.
      num_classes: the number of logits.
      width: the channels of a hidden layer.
      depth: the number of graph layers.
      heads: of attention in a hidden layer, which share its width.
      dropout: the rate after each ReLU.
      dense_head: whether a dense layer makes the logits of nodes; by default the last graph layer does.
      pool: "sum" or "mean" classifies whole graphs, with a dense layer before the graph layers and two after pooling.

    Returns:
      A classifier for the examples of `subgraphs`, or with `pool` for those of `examples`.
    """
    return _classifier(_Design(layers.gat, num_features, num_classes, width, depth, dropout, dense_head, pool, heads))


@_origins.recorded
def gin(
    num_features: int,
    num_classes: int,
    width: int = 64,
    *,
    depth: int = 2,
    dropout: float = 0.5,
    dense_head: bool = False,
    pool: Pool = None,
) -> Model:
    """A graph isomorphism network, GIN-0 without BatchNorm; Xu et al. 2019, arXiv:1810.00826.

    Args:
      num_features: of a node.
      num_classes: the number of logits.
      width: the channels of a hidden layer.
      depth: the number of graph layers.
      dropout: the rate after each ReLU.
      dense_head: whether a dense layer makes the logits of nodes; by default the last graph layer does.
      pool: "sum" or "mean" classifies whole graphs, with a dense layer before the graph layers and two after pooling.

    Returns:
      A classifier for the examples of `subgraphs`, or with `pool` for those of `examples`.
    """
    return _classifier(_Design(layers.gin, num_features, num_classes, width, depth, dropout, dense_head, pool))


def _classifier(design: _Design) -> Model:
    _check(design)

    def features_and_logits(params: Tree, block: Block, key: jax.Array | None) -> tuple[jax.Array, jax.Array]:
        if block.store.of_nodes == bool(design.pool):
            cure = (
                "nodes, but pool is for classifying whole graphs. Remove pool="
                if design.pool
                else "whole graphs, so the model must pool their nodes. Give pool='sum'"
            )
            raise ValueError(f"{design.layer.__name__}(pool={design.pool!r}): the examples are {cure}.")
        features, _ = _forward(design, params, block, key)
        return features, dense(params["head"], features)

    parts = Parts(
        embedding=lambda params, block: _forward(design, params, block, None)[1],
        graph_layers=("layers/",) if design.hidden == design.depth else ("layers/", "head/"),
        takes_sums=design.layer is layers.gcn and design.depth == 2,
    )
    model = adapted(classifier(functools.partial(_init, design), features_and_logits, head="head"), parts)
    _marks.add(model.apply, independent=True)
    return model


def _check(design: _Design) -> None:
    where = design.layer.__name__
    for name in ("num_features", "num_classes", "width", "depth", "heads"):
        _validate.at_least_one(where, name, getattr(design, name), "give a positive integer")
    _validate.within(where, "dropout", design.dropout, 0.0, 0.99, "0.5 is usual")
    _validate.flags(where, dense_head=design.dense_head)
    if design.pool not in (None, "sum", "mean"):
        raise ValueError(
            f"{where}(pool={design.pool!r}): it must be 'sum' or 'mean' to classify whole graphs, or None to classify "
            "nodes."
        )
    if design.width % design.heads:
        raise ValueError(
            f"{where}(heads={design.heads}): width={design.width} must be divisible by the number of attention heads. "
            f"Give a multiple of {design.heads}, such as width={8 * design.heads}."
        )


def _forward(design: _Design, params: Tree, block: Block, key: jax.Array | None) -> tuple[jax.Array, jax.Array]:
    """The input of the head, and the output of the last graph layer before its ReLU."""

    def activated(h: jax.Array, number: int) -> jax.Array:
        h = jax.nn.relu(h)
        return h if key is None or not design.dropout else _dropout(jax.random.fold_in(key, number), design.dropout, h)

    h = block.project(params["input"]["kernel"]) + params["input"]["bias"][None] if design.pool else None
    for number in range(design.hidden):
        embedding = design.layer(params["layers"][str(number)], block, h)
        h = activated(embedding, number)
    h = block.x if h is None else h
    if design.pool:
        return activated(dense(params["pooled"], block.pool(h, mean=design.pool == "mean")), design.depth), embedding
    if design.dense_head:
        return h, embedding
    last = params["layers"].get(str(design.hidden), {}) | params["head"]
    features = layers.BEFORE_KERNEL[design.layer](last, block, h)
    return features, dense(last, features)


def _dropout(key: jax.Array, rate: float, h: jax.Array) -> jax.Array:
    """Hashes a random word of the row and one of the column; a word for each entry would cost more than the layer."""
    words = jax.random.bits(key, (sum(h.shape),), jnp.uint32)
    mixed = words[h.shape[1] :, None] ^ words[None, : h.shape[1]]
    for shift, factor in ((16, 0x85EBCA6B), (13, 0xC2B2AE35)):  # MurmurHash3's finaliser
        mixed = (mixed ^ (mixed >> shift)) * jnp.uint32(factor)
    return jnp.where(mixed >> 8 >= round(rate * 2**24), h / (1 - rate), 0)


def _init(design: _Design, key: jax.Array) -> Tree:
    keys, width = (jax.random.fold_in(key, number) for number in itertools.count()), design.width
    inputs = [width if design.pool else design.num_features, *[width] * design.hidden]
    hidden = {str(i): _new_layer(design, keys, inputs[i], width) for i in range(design.hidden)}
    if design.hidden < design.depth:
        last = _new_layer(design._replace(heads=1), keys, inputs[-1], design.num_classes)
        head = {name: last.pop(name) for name in ("kernel", "bias")}
        return {"layers": hidden | ({str(design.hidden): last} if last else {}), "head": head}
    params = {"layers": hidden, "head": _new_dense(keys, width, design.num_classes)}
    if design.pool:
        params |= {"input": _new_dense(keys, design.num_features, width), "pooled": _new_dense(keys, width, width)}
    return params


def _new_layer(design: _Design, keys: Iterator[jax.Array], inputs: int, outputs: int) -> Tree:
    if design.layer is layers.gin:
        return {"inner": _new_dense(keys, inputs, design.width)} | _new_dense(keys, design.width, outputs)
    if design.layer is layers.graphsage:
        return _new_dense(keys, inputs, outputs, kernels=2)
    glorot = jax.nn.initializers.glorot_uniform()
    layer = {"kernel": glorot(next(keys), (inputs, outputs)), "bias": jnp.zeros(outputs)}
    if design.layer is layers.gat:
        layer |= {end: glorot(next(keys), (design.heads, outputs // design.heads)) for end in ("sender", "receiver")}
    return layer


def _new_dense(keys: Iterator[jax.Array], inputs: int, outputs: int, kernels: int = 1) -> Tree:
    shapes, bound = {"kernel": (kernels * inputs, outputs), "bias": (outputs,)}, inputs**-0.5
    return {name: jax.random.uniform(next(keys), shape, float, -bound, bound) for name, shape in shapes.items()}
