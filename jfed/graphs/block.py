"""What a graph neural network sees of a batch: the subgraphs of its nodes, or its graphs, as one padded graph.

Notation: M nodes, Z directed edges and U graphs, each with padding; F features, D channels.
"""

import dataclasses
from typing import NamedTuple

import jax
import jax.numpy as jnp

from jfed._cpu._kernels import sparse
from jfed.graphs._store import Store


class Edges(NamedTuple):
    """Each edge in both directions, ordered by receiver.

    Attributes:
      senders: [Z] int32; 0 for padding.
      receivers: [Z] int32; M for padding, which `jax.ops.segment_sum(messages, receivers, M)` leaves out.
    """

    senders: jax.Array
    receivers: jax.Array


@jax.tree_util.register_dataclass
@dataclasses.dataclass(frozen=True)
class Block:
    """The input of a graph neural network. Its padding nodes have the features 0 and no edges.

    Attributes:
      rows: [M] int32, where the store has each node.
      graph_of: [M] int32, the graph or subgraph of each node; U for padding.
      store: the features and edges of all.
      num_edges: Z.
      num_graphs: U.
    """

    rows: jax.Array
    graph_of: jax.Array
    store: Store = dataclasses.field(metadata={"static": True})
    num_edges: int = dataclasses.field(metadata={"static": True})
    num_graphs: int = dataclasses.field(metadata={"static": True})

    @property
    def num_nodes(self) -> int:
        """M."""
        return len(self.rows)

    @property
    def real(self) -> jax.Array:
        """[M] bool, False for padding."""
        return self.graph_of < self.num_graphs

    @property
    def sizes(self) -> jax.Array:
        """The nodes of each graph, [U]; 0 for padding."""
        return jnp.bincount(self.graph_of, length=self.num_graphs)

    @property
    def x(self) -> jax.Array:
        """The features of the nodes, [M, F]."""
        return self.store.x.at[self.store.index.node[self.rows]].get(mode="fill", fill_value=0)

    @property
    def degree(self) -> jax.Array:
        """The number of each node's neighbours, [M] int32."""
        return self.store.index.degree[self.rows]

    @property
    def edges(self) -> Edges:
        """The list of edges, for messages that depend on both ends; sums of neighbours are faster without it."""
        starts, columns, _ = map(jnp.asarray, self.store.index.adjacency)
        receivers, entry = sparse.ranges(starts[self.rows], starts[self.rows + 1] - starts[self.rows], self.num_edges)
        return Edges(jnp.where(receivers < self.num_nodes, columns[entry] + self._shifts[receivers], 0), receivers)

    def project(self, kernel: jax.Array) -> jax.Array:
        """Computes `x @ kernel` for a kernel [F, D]; for sparse features, such as words, only with their nonzeros."""
        features, matrix = self.store.graph.x.shape[1], self.store.sparse_x
        if len(kernel) != features:
            raise ValueError(
                f"The model expects {len(kernel)} features for each node, but the nodes have {features}. Give "
                f"num_features={features} when you create the model."
            )
        if matrix is None:
            return self.x @ kernel
        return sparse.product(matrix, self.store.index.node[self.rows], kernel)

    def sum_neighbours(self, h: jax.Array) -> jax.Array:
        """Computes `A h` for h [M, D] and the adjacency matrix A, which has no self-loops."""
        if h.ndim != 2 or len(h) != self.num_nodes or not jnp.issubdtype(h.dtype, jnp.floating):
            raise ValueError(
                f"sum_neighbours(h of {h.dtype}{list(h.shape)}): h must be a float array with one row for each node of "
                f"the block, of the shape [{self.num_nodes}, channels]."
            )
        return sparse.shifted_product(self.store.index.adjacency, self.rows, self._shifts, h, self.num_edges)

    def mean_neighbours(self, h: jax.Array) -> jax.Array:
        """Averages h [M, D] over each node's neighbours; 0 for an isolated node."""
        return self.sum_neighbours(h) / jnp.maximum(self.degree, 1)[:, None]

    def propagate(self, h: jax.Array, *, self_loops: bool = True) -> jax.Array:
        """Computes GCN's `D^-1/2 (A + I) D^-1/2 h` for h [M, D], or the same without I."""
        scale = (jnp.maximum(self.degree + self_loops, 1) ** -0.5)[:, None].astype(jnp.result_type(h, 1.0))
        total = self.sum_neighbours(scale * h)
        return scale * (total + scale * h if self_loops else total)

    def pool(self, h: jax.Array, *, mean: bool = False) -> jax.Array:
        """Sums or averages h [M, D] over the nodes of each graph, [U, D]."""
        total = jax.ops.segment_sum(h, self.graph_of, self.num_graphs)
        return total / jnp.maximum(self.sizes, 1)[:, None] if mean else total

    @property
    def _shifts(self) -> jax.Array:
        return jnp.arange(self.num_nodes, dtype=jnp.int32) - self.rows
