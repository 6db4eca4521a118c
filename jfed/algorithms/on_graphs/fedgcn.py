"""FedGCN: before training, clients exchange sums of their nodes' features, which make up for the edges between them.

Yao et al. 2023, arXiv:2201.12433. The authors' code (yh-yao/FedGCN) hands over the raw subgraph within so many hops
instead, in which one hop also reaches the second layer.

Notation: S the normalised adjacency matrix of the whole graph, with self-loops; X the features [V, F].
"""

from typing import Any

import jax
import jax.numpy as jnp
import numpy as np
import optax

from jfed import declare, tree
from jfed._training._declaration import wrapped
from jfed._training._linked import store_of
from jfed._training._traffic import Message, Round
from jfed.algorithms._declaring import declared
from jfed.algorithms._round.round import FederatedState
from jfed.algorithms.builder import build
from jfed.core import Algorithm, ClientWork, Cohort
from jfed.graphs._store import Store
from jfed.graphs.clients import check_hops, with_neighbour_sums


@declare.method(
    "FedGCN", paper="Yao et al. 2023, arXiv:2201.12433", usual={"hops": 2}, test_examples=with_neighbour_sums
)
def fedgcn(work: ClientWork, *, num_clients: int, hops: int = 2, **options: Any) -> Algorithm:
    """FedGCN: FedAvg with equal weights, on a GCN with two layers whose clients have received rows of `S X`.

    Each client sends its share of the rows of its nodes and of their neighbours. With one hop it gets the rows of its
    nodes, and its second layer uses the entries of S among them. With two it gets the neighbours' rows too, and
    computes exactly what a central GCN does. A row costs 4 F bytes, without the paper's encryption; they count in a
    client's first round.

    Test the model on `graphs.with_neighbour_sums(test, hops)`, as `compare` does.

    Args:
      work: the local training of a `graphs.gcn`.
      num_clients: N.
      hops: 1 or 2; 0 exchanges nothing.
      **options: those of `federated`.

    Returns:
      The method. A client's memory says whether its sums have been counted.
    """
    check_hops("fedgcn", hops)
    averaging = build(
        work,
        name="fedgcn",
        num_clients=num_clients,
        memory=lambda params: jnp.zeros((), bool),
        up=lambda first, last, context, client: (optax.tree.sub(first, last), jnp.ones((), bool)),
        equal_weights=True,
        **options,
    )

    def bytes_of_rows(now: Round) -> jax.Array:
        """Those that each client sends and receives, [2, C]."""
        state, cohort, store = now.before, now.cohort, store_of(now.cohort.examples)
        if store.parts > num_clients:
            raise ValueError(
                f"fedgcn(num_clients={num_clients}): the graph is cut into {store.parts} subgraphs, and all must be "
                f"clients, because they exchange sums of neighbours' features. Use {store.parts} clients without "
                "hold_out, or give hops=0."
            )
        is_new = (cohort.without_repeats().weight > 0) & ~tree.take(state.memory, cohort.ids)
        is_new |= (cohort.size == 0) & (state.round == 0)  # a client without training nodes never reports
        rows = jnp.asarray(_exchanged(store)).at[:, cohort.ids].get(mode="fill", fill_value=0)
        return jnp.where(is_new[None], rows, 0).astype(now.measured.up.dtype) * 4 * store.graph.x.shape[1]

    sums = Message(
        "sums of their features",
        when="setup",
        up=lambda now: bytes_of_rows(now)[0],
        down=lambda now: bytes_of_rows(now)[1],
        reads_examples="clients send sums of their features",
    )
    method = declared(averaging, sums) if hops else averaging

    def round_fn(state: FederatedState, cohort: Cohort, key: jax.Array) -> tuple[FederatedState, dict]:
        return method.round(state, cohort._replace(examples=with_neighbour_sums(cohort.examples, hops)), key)

    return wrapped(method, round=round_fn)


def _exchanged(store: Store) -> np.ndarray:
    """The rows that each client sends, and those that it gets, [2, N]."""
    return np.stack([np.bincount(store.reached // len(store.part), minlength=store.parts), store.on_host.nodes])
