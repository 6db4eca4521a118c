"""Cuts the nodes of a graph among clients, and counts the edges that this loses.

METIS and Louvain need the extra `jfed[graphs]`. Notation: V nodes, N clients.
"""

import importlib
from typing import Any, NamedTuple

import jax
import numpy as np

from jfed import data, messages
from jfed._base import _validate
from jfed._host import _display
from jfed.data._checks import numpy_generator
from jfed.graphs._store import adjacency
from jfed.graphs.graph import Graph

_SLACK = 20  # OpenFGL cuts communities to so many nodes below an equal share
_MANY_EDGES = 200_000  # for networkx, which computes in Python
_MOST_EDGES = 5_000_000


@_display.as_printed
class Cut(NamedTuple):
    """What a partition does to a graph; as a text it is a sentence.

    Attributes:
      edges: those between two clients.
      of: all edges of the graph.
      nodes: [N], of each client.
      isolated: the nodes that have no neighbour at their client.
    """

    edges: int
    of: int
    nodes: np.ndarray
    isolated: int

    def __str__(self) -> str:
        return (
            f"{self.edges:,} of {self.of:,} edges ({100 * self.edges / max(self.of, 1):.1f} %) are cut. Clients have "
            f"{self.nodes.min():,} to {self.nodes.max():,} nodes, and {self.isolated:,} nodes have no neighbour at "
            "their own client."
        )


def cut(graph: Graph, owner: Any) -> Cut:
    """Counts the edges between clients, for the client [V] of each node."""
    owner = checked_owner("cut", graph, owner)
    kept = graph.edges[owner[graph.edges[:, 0]] == owner[graph.edges[:, 1]]]
    isolated = int(np.sum(np.bincount(kept.ravel(), minlength=len(owner)) == 0))
    return Cut(len(graph.edges) - len(kept), len(graph.edges), np.bincount(owner), isolated)


def metis(key: jax.Array, graph: Graph, *, num_clients: int) -> np.ndarray:
    """Cuts a graph into nearly equal parts with few edges between them; Karypis and Kumar 1998, by `pymetis`.

    This is the k-way method, as in FED-PUB. OpenFGL takes recursive bisection for up to eight clients, whose parts are
    more equal in size.

    Args:
      key: seeds METIS.
      graph: one graph.
      num_clients: N.

    Returns:
      The client of each node, [V] int32; `cut` counts the edges between them.
    """
    _check("metis", graph, num_clients)
    pymetis, links = _library("metis", "pymetis"), adjacency(graph)
    neighbours, options = pymetis.CSRAdjacency(links.indptr, links.indices), pymetis.Options(seed=_seed("metis", key))
    for recursive in (False, True):  # the k-way method leaves parts empty if they are small
        owner = np.array(pymetis.part_graph(num_clients, neighbours, options=options, recursive=recursive)[1], np.int32)
        if len(np.unique(owner)) == num_clients:
            return owner
    raise ValueError(
        f"metis(num_clients={num_clients}): METIS leaves some clients without nodes. Lower num_clients, or use the "
        "partition louvain."
    )


def louvain(key: jax.Array, graph: Graph, *, num_clients: int, resolution: float = 1.0) -> np.ndarray:
    """Deals the communities of a graph to clients; Blondel et al. 2008, arXiv:0803.0476, by `networkx`.

    As in OpenFGL, communities are cut to `V // N - 20` nodes, and dealt out from the largest. Here each goes to the
    client with the fewest nodes, so that sizes are more equal, and pieces have at least half of `V // N` nodes.

    Args:
      key: seeds the search.
      graph: one graph, of at most 5 million edges.
      num_clients: N.
      resolution: more of it gives smaller communities.

    Returns:
      The client of each node, [V] int32; `cut` counts the edges between them.
    """
    _check("louvain", graph, num_clients)
    _validate.positive("louvain", "resolution", resolution, "1 is usual")
    if len(graph.edges) > _MOST_EDGES:
        raise ValueError(
            f"louvain: the graph has more than {_MOST_EDGES:,} edges, for which this partition is too slow. Use the "
            "partition metis."
        )
    if len(graph.edges) > _MANY_EDGES:
        messages.note(
            f"The Louvain partition may take minutes for {len(graph.edges):,} edges. The partition metis takes only "
            "seconds."
        )
    networkx = _library("louvain", "networkx")
    linked = networkx.empty_graph(len(graph.x))
    linked.add_edges_from(graph.edges.tolist())
    communities = networkx.community.louvain_communities(linked, resolution=resolution, seed=_seed("louvain", key))
    share = len(graph.x) // num_clients
    most = max(share - _SLACK, -(-share // 2))
    pieces = [nodes[i : i + most] for nodes in sorted(map(sorted, communities)) for i in range(0, len(nodes), most)]
    owner, sizes = np.zeros(len(graph.x), np.int32), np.zeros(num_clients, int)
    for piece in sorted(pieces, key=len, reverse=True):
        client = sizes.argmin()
        owner[piece] = client
        sizes[client] += len(piece)
    return owner


def dirichlet_capped(key: jax.Array, graph: Graph, *, num_clients: int, alpha: float, min_size: int = 10) -> np.ndarray:
    """Deals nodes by their labels, whatever their edges: `data.partition.dirichlet_capped`, as in FedGCN.

    Args:
      key: draws the partition.
      graph: one graph; its nodes without a label count as one more class.
      num_clients: N.
      alpha: the concentration, FedGCN's beta; less of it gives more label skew.
      min_size: the nodes of a client, at least.

    Returns:
      The client of each node, [V] int32; `cut` counts the edges between them.
    """
    _check("dirichlet_capped", graph, num_clients)
    return data.partition.dirichlet_capped(
        key, labels_of(graph), num_clients=num_clients, alpha=alpha, min_size=min_size
    )


def labels_of(graph: Graph) -> np.ndarray:
    """The labels that a partition sees."""
    return np.where(graph.is_labelled, graph.y, np.nanmax(graph.y) + 1)


def checked_owner(where: str, graph: Graph, owner: Any) -> np.ndarray:
    """Checks the clients of a graph's nodes.

    Args:
      where: the caller, for errors.
      graph: one graph.
      owner: [V].

    Returns:
      The owners in numpy.
    """
    _check(where, graph, 1)
    owner = np.asarray(owner)
    if owner.shape != graph.y.shape or owner.dtype.kind not in "iu" or owner.min() < 0 or owner.max() >= len(owner):
        raise ValueError(
            f"{where}(owner): each of the {len(graph.y):,} nodes needs a client, so owner must be an array of one "
            "integer client id for each node, numbered from 0. Make it with a partition such as graphs.metis or "
            "graphs.louvain."
        )
    return owner.astype(np.int32)


def _check(where: str, graph: Graph, num_clients: int) -> None:
    if not isinstance(graph, Graph):
        fault = (
            "no such graph is given. Use a node classification data set such as cora, or a partition such as iid"
            if graph is None
            else f"it got a {type(graph).__name__}. Make a Graph with graphs.read or graphs.from_arrays"
        )
        raise ValueError(f"{where}: this function works only on the nodes of one graphs.Graph, but {fault}.")
    if graph.graph_of is not None:
        raise ValueError(
            f"{where}: this function works only on the nodes of one graph, but the data are a set of whole graphs. "
            "Partition such a set with data.partition.iid or data.partition.dirichlet."
        )
    _validate.at_least_one(where, "num_clients", num_clients, "10 is usual")
    if num_clients > len(graph.x):
        raise ValueError(
            f"{where}(num_clients={num_clients}): the graph has only {len(graph.x)} nodes, and each client needs at "
            "least one. Lower num_clients."
        )


def _seed(where: str, key: jax.Array) -> int:
    return int(numpy_generator(where, key).integers(2**31))


def _library(where: str, name: str) -> Any:
    try:
        return importlib.import_module(name)
    except ImportError as error:
        raise ImportError(f"{where} needs {name}; run: pip install {name}") from error
