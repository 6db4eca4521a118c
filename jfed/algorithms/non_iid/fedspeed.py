"""FedSpeed: a proximal term that is corrected by the client's past, with the gradient of SAM.

Sun et al. 2023, arXiv:2302.10429, as in the authors' code, FL-Simulator.

Notation: w global model, v a client's model, h_i the sum of all changes of client i, N clients; lambda, rho.
"""

from typing import Any

import jax
import optax

from jfed import declare, local, tree
from jfed._base import _validate
from jfed.algorithms.builder import Client, Server, build
from jfed.core import Algorithm, ClientWork, Tree


@declare.method("FedSpeed", paper="Sun et al. 2023, arXiv:2302.10429")
def fedspeed(
    work: ClientWork, *, num_clients: int, strength: float = 0.1, rho: float = 0.1, **options: Any
) -> Algorithm:
    """FedSpeed: local steps descend SAM's gradient plus `lambda (v - w + h_i)`; `w <- mean v + mean h_i`.

    The first mean is over the round's clients, who weigh alike, and the second over all N. This is FedDyn with the
    gradient of `local.sam`. The authors' code also clips each step's gradient to norm 10, all but its part `lambda v`.

    Args:
      work: the local training; a step takes two gradients.
      num_clients: N.
      strength: lambda, which the authors' code calls `lamb`.
      rho: the radius of SAM.
      **options: those of `federated`, except `server` and user-level DP.

    Returns:
      The method.
    """
    _validate.positive("fedspeed", "strength", strength, "0.1 is usual")

    def begin(got: Tree, client: Client) -> tuple[Tree, Tree]:
        return got, (got, client.memory)

    def gradient_term(gradient: Tree, params: Tree, context: tuple[Tree, Tree]) -> Tree:
        return jax.tree.map(lambda v, w, h_i: strength * (v - w + h_i), params, *context)

    def up(first: Tree, last: Tree, context: Tree, client: Client) -> tuple[Tree, Tree]:
        change = optax.tree.sub(first, last)
        return change, optax.tree.sub(client.memory, change)

    def update(mean: Tree, params: Tree, h: Tree, server: Server) -> tuple[Tree, Tree]:
        h = optax.tree.add_scale(h, -server.reports / num_clients, mean)
        return optax.tree.add(optax.tree.sub(params, mean), h), h

    return build(
        local.sam(work, rho),
        name="fedspeed",
        num_clients=num_clients,
        state=lambda params: optax.tree.zeros_like(tree.wide(params)),
        memory=optax.tree.zeros_like,
        begin=begin,
        gradient_term=gradient_term,
        up=up,
        update=update,
        equal_weights=True,
        needs_mean=True,
        **options,
    )
