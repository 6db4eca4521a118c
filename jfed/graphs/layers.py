"""The layers of GCN, GraphSAGE, GAT and GIN, as PyTorch Geometric computes them by default.

Each takes `(layer, block, h)`, where h is None for the block's own features. They multiply by the kernel before they
aggregate, so sparse features stay sparse.

Notation: M nodes, Z directed edges, D input channels, K output channels, H attention heads.
"""

import jax
import jax.numpy as jnp

from jfed.core import Tree
from jfed.graphs.block import Block
from jfed.models.layers import dense


def gcn(layer: Tree, block: Block, h: jax.Array | None = None) -> jax.Array:
    """Computes `D^-1/2 (A + I) D^-1/2 h W + b`; Kipf and Welling 2017, arXiv:1609.02907.

    Args:
      layer: `"kernel"` [D, K] and `"bias"` [K].
      block: the graph.
      h: [M, D]; by default the features.

    Returns:
      [M, K].
    """
    projected = _times(block, h, layer["kernel"])
    is_summed = h is None and block.store.hops  # by FedGCN, before training
    return (projected if is_summed else block.propagate(projected)) + layer["bias"][None]


def graphsage(layer: Tree, block: Block, h: jax.Array | None = None) -> jax.Array:
    """Computes `[h, mean of the neighbours' h] W + b`; Hamilton et al. 2017, arXiv:1706.02216, without sampling.

    Args:
      layer: `"kernel"` [2 D, K] and `"bias"` [K].
      block: the graph.
      h: [M, D]; by default the features.

    Returns:
      [M, K].
    """
    own, of_neighbours = (_times(block, h, half) for half in jnp.split(layer["kernel"], 2))
    return own + block.mean_neighbours(of_neighbours) + layer["bias"][None]


def gat(layer: Tree, block: Block, h: jax.Array | None = None) -> jax.Array:
    """Averages `h W` over each node and its neighbours by attention; Veličković et al. 2018, arXiv:1710.10903.

    Args:
      layer: `"kernel"` [D, K], `"bias"` [K], and the attention vectors `"sender"` and `"receiver"`, [H, K / H].
      block: the graph.
      h: [M, D]; by default the features.

    Returns:
      [M, K], the heads side by side.
    """
    projected = _times(block, h, layer["kernel"]).reshape(-1, *layer["sender"].shape)
    return _attended(layer, block, projected, projected) + layer["bias"][None]


def gin(layer: Tree, block: Block, h: jax.Array | None = None) -> jax.Array:
    """Computes `MLP(h + sum of the neighbours' h)`; Xu et al. 2019, arXiv:1810.00826, GIN-0.

    Args:
      layer: `"kernel"` and `"bias"` of the MLP's second layer, and those of its first under `"inner"`.
      block: the graph.
      h: [M, D]; by default the features.

    Returns:
      [M, K].
    """
    return dense(layer, _before_gin(layer, block, h))


def _before_gcn(layer: Tree, block: Block, h: jax.Array) -> jax.Array:
    return block.propagate(h)


def _before_graphsage(layer: Tree, block: Block, h: jax.Array) -> jax.Array:
    return jnp.concatenate([h, block.mean_neighbours(h)], 1)


def _before_gat(layer: Tree, block: Block, h: jax.Array) -> jax.Array:
    return _attended(layer, block, (h @ layer["kernel"])[:, None], h[:, None])


def _before_gin(layer: Tree, block: Block, h: jax.Array | None) -> jax.Array:
    projected = _times(block, h, layer["inner"]["kernel"])
    return jax.nn.relu(projected + block.sum_neighbours(projected) + layer["inner"]["bias"][None])


BEFORE_KERNEL = {gcn: _before_gcn, graphsage: _before_graphsage, gat: _before_gat, gin: _before_gin}
"""For each layer, what its kernel and bias turn into its output; these are the features if it is a model's last."""


def _times(block: Block, h: jax.Array | None, kernel: jax.Array) -> jax.Array:
    return block.project(kernel) if h is None else h @ kernel


def _attended(layer: Tree, block: Block, keys: jax.Array, values: jax.Array) -> jax.Array:
    """The means of values [M, H, D] by the attention between keys [M, H, K / H], [M, H D]."""
    (senders, receivers), size = block.edges, block.num_nodes
    as_sender, as_receiver = (jnp.sum(keys * layer[end][None], 2) for end in ("sender", "receiver"))
    of_loops = jax.nn.leaky_relu(as_sender + as_receiver, 0.2)
    of_edges = jax.nn.leaky_relu(as_sender[senders] + as_receiver[receivers], 0.2)
    of_edges = jnp.where(receivers[:, None] < size, of_edges, -jnp.inf)
    largest = jax.ops.segment_max(jax.lax.stop_gradient(of_edges), receivers, size)
    largest = jnp.maximum(largest, jax.lax.stop_gradient(of_loops))
    own, weights = jnp.exp(of_loops - largest)[..., None], jnp.exp(of_edges - largest[receivers])[..., None]
    total = own * values + jax.ops.segment_sum(weights * values[senders], receivers, size)
    return (total / (own + jax.ops.segment_sum(weights, receivers, size))).reshape(size, -1)
