"""Hierarchical FedAvg: edge servers average their clients in each round, and a cloud averages the edges now and then.

Liu et al. 2020, arXiv:1905.06641, as in the authors' code (LuminLiu/HierFL). A round here is one aggregation at the
edges. The authors' clients take a fixed number of local steps before it; here the work decides.

Notation: N clients, E edges; kappa_2 rounds between two aggregations in the cloud.
"""

from collections.abc import Sequence
from typing import Any, NamedTuple

import jax
import jax.numpy as jnp
import numpy as np
import optax

from jfed import declare, tree
from jfed._base import _validate
from jfed._training._declaration import wrapped
from jfed.algorithms._round.round import FederatedState
from jfed.algorithms.builder import Client, Server, Share, build
from jfed.algorithms.personal import _rows
from jfed.core import Algorithm, ClientWork, Cohort, Tree


class Edges(NamedTuple):
    """The state of the edge servers."""

    params: Tree  # leaves [E, ...]
    weights: jax.Array  # [E], each edge's shares of the weight of the rounds since the cloud last averaged
    rounds: jax.Array  # [] int32, rounds in which a client has reported


@declare.method("Hierarchical FedAvg", paper="Liu et al. 2020, arXiv:1905.06641")
def hierarchical(
    work: ClientWork, *, num_clients: int, edges: int | Sequence[int] = 5, edge_rounds: int = 2, **options: Any
) -> Algorithm:
    """Hierarchical FedAvg: clients train their edge's model, and every `edge_rounds` rounds the cloud averages these.

    Both means are by the clients' weights, so with `edge_rounds=1` it is FedAvg. An edge weighs as much as the clients
    that reported to it since the last mean. The authors weigh it by the examples of all its clients, which is the same
    if all take part, and sample at each edge, where here one sampler draws from all. `params` of the method is the
    cloud's model, as of the last mean.

    Bytes are counted by tier: `"traffic"` is that between clients and edges, and the metrics `"cloud_bytes_up"` and
    `"cloud_bytes_down"` are those of a round between edges and cloud, where models travel uncompressed.

    Args:
      work: the local training.
      num_clients: N.
      edges: their number, each with a run of consecutive clients; or the edge of each client, [N] integers from 0.
      edge_rounds: kappa_2. The authors' example has 5 edges and takes 1.
      **options: those of `federated`, except `server`, `aggregator` and `privacy.gaussian`.

    Returns:
      The method. The field `server` of its state is an `Edges`.
    """
    _validate.at_least_one("hierarchical", "edge_rounds", edge_rounds, "1 gives FedAvg")
    edge_of = _edge_of(edges, num_clients)
    count = int(edge_of.max()) + 1

    def up(first: Tree, last: Tree, context: Tree, client: Client) -> Share:
        change = jax.tree.map(lambda x: x[None], optax.tree.sub(first, last))
        return Share(change, jnp.arange(count) == tree.take(edge_of, client.id))

    def update(mean: Share, params: Tree, held: Edges, server: Server) -> tuple[Tree, Edges]:
        held = Edges(optax.tree.sub(held.params, mean.value), held.weights + mean.weight, held.rounds + 1)
        weights = jnp.where(held.weights.any(), held.weights, 1.0)  # under noise, all counts may be taken for 0
        cloud = _rows.mixed(weights / jnp.sum(weights), held.params)
        averaged = cloud, Edges(_rows.repeated(cloud, count), jnp.zeros(count), held.rounds)
        return tree.select(held.rounds % edge_rounds == 0, averaged, (params, held))

    method = build(
        work,
        name="hierarchical",
        num_clients=num_clients,
        state=lambda params: Edges(_rows.repeated(params, count), jnp.zeros(count), jnp.int32(0)),
        down=lambda params, held, i: tree.take(held.params, tree.take(edge_of, i)),
        up=up,
        update=update,
        nbytes=lambda params, i, round: (tree.number_of_bytes(tree.nbytes(params)),) * 2,
        **options,
    )

    def round_fn(before: FederatedState, cohort: Cohort, key: jax.Array) -> tuple[FederatedState, dict]:
        after, metrics = method.round(before, cohort, key)
        has_averaged = (after.server.rounds > before.server.rounds) & (after.server.rounds % edge_rounds == 0)
        sent = tree.count_bytes(count * tree.nbytes(after.params), has_averaged)
        return after, metrics | {"cloud_bytes_up": sent, "cloud_bytes_down": sent}

    return wrapped(method, round=round_fn)


def _edge_of(edges: int | Sequence[int], num_clients: int) -> np.ndarray:
    """The edge of each client, [N]."""
    _validate.at_least_one("hierarchical", "num_clients", num_clients, "it is the number of clients in the population")
    if np.ndim(edges) == 0:
        _validate.at_least_one(
            "hierarchical",
            "edges",
            edges,
            "give the number of edge servers, or a list with the edge server of each client",
        )
        if edges > num_clients:  # type: ignore[operator]
            raise ValueError(
                f"hierarchical(edges={edges}): there are only {num_clients} clients, and each edge server needs one. "
                f"Use at most {num_clients} edges."
            )
        return (np.arange(num_clients) * edges // num_clients).astype(np.int32)
    edge_of = np.asarray(edges)
    is_list = edge_of.shape == (num_clients,) and np.issubdtype(edge_of.dtype, np.integer)
    if not is_list or not np.array_equal(np.unique(edge_of), np.arange(edge_of.max() + 1)):
        raise ValueError(
            f"hierarchical(edges={_validate.shown(edges, str)}): the list must give the index of an edge server for "
            f"each of the {num_clients} clients. Number the edge servers 0, 1, 2 and so on, without skipping an index."
        )
    return edge_of.astype(np.int32)
