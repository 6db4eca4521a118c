"""Holds the parts of a graph end to end, without padding: the subgraphs of clients, or whole graphs.

Compiled programs read its arrays as constants. A last row without features and edges stands for padding.

The store is part of the tree structure of an `InGraph`, so rounds, samplers and splits need no code for graphs, and
models hold no data. Central training and FedGCN only swap the store.

Notation: V nodes, F features; P parts with R rows in all, and Z edges, each counted in both directions.
"""

import dataclasses
import functools
from concurrent.futures import ThreadPoolExecutor
from typing import Any, NamedTuple

import jax
import jax.numpy as jnp
import numpy as np
import scipy  # which loads scipy.sparse on first use

from jfed._cpu._kernels.sparse import Matrix
from jfed.graphs.graph import Graph

_SPARSE = 0.1  # the share of nonzero features below which their product is faster in sparse form


class Index(NamedTuple):
    """Where the parts and the examples lie; all are int32 but the values of the matrix."""

    node: Any  # [R + 1], of each row
    degree: Any  # [R + 1]
    adjacency: Matrix  # [R + 1, R]
    first: Any  # [P], the first row of each part
    nodes: Any  # [P]
    edges: Any  # [P]
    part: Any  # of each example
    place: Any  # [V], of each node within its own part


class Store:
    """A graph without the edges between its parts. Stores are compared by identity, and each needs its own programs.

    Attributes:
      graph: the whole one, without labels and split, since methods hold the store of their training examples.
      outputs: the number of classes, if the labels are classes.
      part: [V], of each node.
      hops: those of FedGCN. From 1 on, features are the normalised sums over all neighbours, and degrees count cut
        edges. With 2, a part also has a row for each neighbour of its nodes.
    """

    def __init__(self, graph: Graph, part: np.ndarray, hops: int = 0):
        """Keeps its arguments; arrays are made when they are first needed.

        Args:
          graph: the whole one.
          part: [V], of each node.
          hops: 0, 1 or 2.
        """
        has_amounts = graph.y.dtype.kind == "f"
        unlabelled = np.full_like(graph.y, np.nan if has_amounts else -1)
        self.graph = dataclasses.replace(graph, y=unlabelled, train=None, validation=None, test=None)
        self.outputs = int(graph.y[graph.is_labelled].max(initial=-1)) + 1
        self.part, self.hops = np.array(part, np.int64), hops
        self._with_hops: dict[int, Store] = {}

    def __repr__(self) -> str:
        return f"Store({self.graph}, parts={self.parts}, hops={self.hops})"

    @property
    def of_nodes(self) -> bool:
        """Whether the examples are nodes, and not the parts themselves."""
        return self.graph.graph_of is None

    @functools.cached_property
    def parts(self) -> int:
        """P."""
        return int(self.part.max()) + 1 if self.of_nodes else len(self.graph.y)

    @functools.cached_property
    def largest(self) -> int:
        """The most nodes that a part owns."""
        return int(np.bincount(self.part).max())

    @functools.cached_property
    def uncut(self) -> "Store":
        """The store with all edges."""
        return self._like(self.graph, np.zeros_like(self.part), 0) if self.of_nodes else self

    def with_hops(self, hops: int) -> "Store":
        """The store after FedGCN's exchange; each is made once, so that programs are reused."""
        return self if hops == self.hops else self._with_hops.setdefault(hops, self._like(self.graph, self.part, hops))

    def with_features(self, x: np.ndarray) -> "Store":
        """The store with other features, [V, F]."""
        return self._like(dataclasses.replace(self.graph, x=x), self.part, self.hops)

    def _like(self, graph: Graph, part: np.ndarray, hops: int) -> "Store":
        other = Store(graph, part, hops)
        other.outputs = self.outputs
        return other

    @functools.cached_property
    def reached(self) -> np.ndarray:
        """`part * V + node` for the nodes of each part and for their neighbours, ascending."""
        size, (one, other) = len(self.part), self.graph.edges.T
        own = self.part * size + np.arange(size)
        return np.unique(np.concatenate([own, self.part[one] * size + other, self.part[other] * size + one]))

    @functools.cached_property
    def on_host(self) -> Index:
        """The index in numpy."""
        size, edges = len(self.part), self.graph.edges
        own = self.part * size + np.arange(size)
        rows = self.reached if self.hops == 2 else np.sort(own)
        row_of = np.searchsorted(rows, own).astype(np.int32)
        if self.hops == 2:
            receiver, sender = both_ways(edges)
            column = np.searchsorted(rows, self.part[receiver] * size + sender)
        else:
            receiver, sender = both_ways(edges[self.part[edges[:, 0]] == self.part[edges[:, 1]]])
            column = row_of[sender]
        entries = np.ones(len(column), np.float32), (row_of[receiver], column)
        links = _matrix(scipy.sparse.csr_array(entries, (len(rows), len(rows))))
        node, first = np.append(rows % size, [size]), np.searchsorted(rows, np.arange(self.parts + 1) * size)
        index = Index(
            node=node,
            degree=np.bincount(edges.ravel(), minlength=size + 1)[node] if self.hops else np.diff(links.starts),
            adjacency=links,
            first=first[:-1],
            nodes=np.diff(first),
            edges=np.diff(links.starts[first]),
            part=self.part if self.of_nodes else np.arange(self.parts),
            place=row_of - first[self.part],
        )
        return jax.tree.map(lambda x: x.astype(np.int32) if x.dtype == np.int64 else x, index)

    @functools.cached_property
    def index(self) -> Index:
        """The index on the device."""
        return _on_device(self.on_host)

    @functools.cached_property
    def x(self) -> jax.Array:
        """The features, [V, F]."""
        return _on_device(self._features)

    @functools.cached_property
    def sparse_x(self) -> Matrix | None:
        """The features as a sparse matrix [V + 1, F]; None if too few are 0."""
        if np.count_nonzero(self._features) > _SPARSE * self._features.size:
            return None
        return _on_device(_matrix(scipy.sparse.csr_array(self._features)))

    @functools.cached_property
    def _features(self) -> np.ndarray:
        if not self.hops:
            return self.graph.x
        links = adjacency(self.graph)
        scale = (1 + links.sum(1))[:, None] ** -0.5
        scaled = scale * self.graph.x
        return scale * (scaled + links @ scaled)


def both_ways(edges: np.ndarray) -> np.ndarray:
    """The two ends [2, 2 E] of edges [E, 2] in both directions."""
    return np.concatenate([edges.T, edges.T[::-1]], 1)


def adjacency(graph: Graph) -> Any:
    """The symmetric matrix [V, V] of a graph's edges, in scipy's CSR form."""
    entries = np.ones(2 * len(graph.edges), np.float32), both_ways(graph.edges)
    return scipy.sparse.csr_array(entries, (len(graph.x), len(graph.x)))


def _matrix(csr: Any) -> Matrix:
    """With an empty last row, and an unused last entry, since JAX cannot index an empty array."""
    starts, columns = np.pad(csr.indptr, (0, 1), "edge"), np.pad(csr.indices, (0, 1))
    return Matrix(starts.astype(np.int32), columns.astype(np.int32), np.pad(csr.data, (0, 1)))


def _on_device(arrays: Any) -> Any:
    """A new thread is in no trace and on no mesh, so its arrays serve every later program."""
    with ThreadPoolExecutor(1) as thread:
        return thread.submit(jax.tree.map, jnp.asarray, arrays).result()
