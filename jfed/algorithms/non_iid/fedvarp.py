"""FedVARP: the last updates of absent clients reduce the variance of partial participation.

Jhunjhunwala et al. 2022, arXiv:2207.14130.

Notation: Delta_i the pseudo-gradient of client i, y_i its last one, y the mean of all N of these.
"""

from typing import Any

import optax

from jfed import declare, tree
from jfed.algorithms.builder import Client, Server, build
from jfed.core import Algorithm, ClientWork, Tree


@declare.method("FedVARP", paper="Jhunjhunwala et al. 2022, arXiv:2207.14130")
def fedvarp(work: ClientWork, *, num_clients: int, **options: Any) -> Algorithm:
    """FedVARP: the server descends `y + mean(Delta_i - y_i)`, the mean over the round's clients; then `y_i <- Delta_i`.

    Clients weigh alike, and with all of them in each round it is FedAvg. The paper's server stores all y_i. Here each
    client remembers its own and sends the difference, which gives the same model and needs only a sum.

    Args:
      work: the local training.
      num_clients: N.
      **options: those of `federated`, except `server` and user-level DP.

    Returns:
      The method.
    """

    def up(first: Tree, last: Tree, context: Tree, client: Client) -> tuple[Tree, Tree]:
        change = optax.tree.sub(first, last)
        return optax.tree.sub(change, client.memory), change

    def update(mean: Tree, params: Tree, y: Tree, server: Server) -> tuple[Tree, Tree]:
        step = optax.tree.add(y, mean)
        return optax.tree.sub(params, step), optax.tree.add_scale(y, server.reports / num_clients, mean)

    return build(
        work,
        name="fedvarp",
        num_clients=num_clients,
        state=lambda params: optax.tree.zeros_like(tree.wide(params)),
        memory=optax.tree.zeros_like,
        up=up,
        update=update,
        equal_weights=True,
        needs_mean=True,
        **options,
    )
