"""FedExP: the server extrapolates, further the more its clients disagree (Jhunjhunwala et al. 2023, arXiv:2301.09604).

Notation: Delta_i the pseudo-gradient of client i, Delta their mean, m clients in the round, eta_g the server's rate.
"""

from typing import Any

import jax
import jax.numpy as jnp
import numpy as np
import optax

from jfed import declare, tree
from jfed._base import _validate
from jfed.algorithms._round.round import FederatedState
from jfed.algorithms.builder import Client, Server, build
from jfed.core import Algorithm, ClientWork, Tree


@declare.method("FedExP", paper="Jhunjhunwala et al. 2023, arXiv:2301.09604")
def fedexp(work: ClientWork, *, eps: float = 0.001, eps_decay: float | None = None, **options: Any) -> Algorithm:
    """FedExP: FedAvg with the server rate `eta_g = max(1, mean |Delta_i|^2 / (2 (|Delta|^2 + m eps)))`.

    The iterates oscillate, so from round 2 on `params` of the method is the mean of the last two global models.
    This and the factor m follow the authors' code, which also lets `eps` decay with the square of the clients' rate.
    Their clients take 20 local steps and clip gradients to norm 10; both are up to `work`.

    Args:
      work: the local training.
      eps: the authors take 0.001 for CIFAR and 0.1 for EMNIST; a large one gives FedAvg's iterates.
      eps_decay: round t, from 0, multiplies `eps` by `eps_decay^t`. The authors take 0.998^2, with `decay=0.998`.
      **options: those of `federated`, except `server` and user-level DP.

    Returns:
      The method. The field `server` of its state is the global model of the round before.
    """
    _validate.at_least_zero("fedexp", "eps", eps, "0.001 is usual")
    if eps_decay is not None:
        _validate.within(
            "fedexp",
            "eps_decay",
            eps_decay,
            0.0,
            1.0,
            "use the square of the decay of the clients' learning rate, such as 0.998**2",
        )
    is_damped = eps_decay is None and _validate.is_concrete(eps) and bool(np.asarray(eps) > 0)

    def up(first: Tree, last: Tree, context: Tree, client: Client) -> Tree:
        change = optax.tree.sub(first, last)
        return {"update": change, "squared_norm": _squared_norm(change)}

    def update(mean: Tree, params: Tree, previous: Tree, server: Server) -> tuple[Tree, Tree]:
        squared_norm, damping = _squared_norm(mean["update"]), server.reports * eps
        if eps_decay is not None:
            damping = damping * jnp.asarray(eps_decay, float) ** server.round
        damped = squared_norm + damping
        if not is_damped:  # updates that cancel make no step, at any finite rate
            damped = jnp.where(damped > 0, damped, 1)
        rate = jnp.maximum(1, mean["squared_norm"] / (2 * damped))
        return optax.tree.add_scale(params, -rate, mean["update"]), params

    def averaged(state: FederatedState) -> Tree:
        mean = jax.tree.map(lambda last, previous: (last + previous) / 2, state.params, state.server)
        return tree.select(state.round > 1, mean, state.params)

    method = build(
        work,
        name="fedexp",
        state=lambda params: jax.tree.map(jnp.copy, params),
        up=up,
        update=update,
        compressed=["update"],
        needs_mean=True,
        **options,
    )
    return method._replace(params=averaged)


def _squared_norm(change: Tree) -> jax.Array:
    return optax.tree.norm(tree.wide(tree.without_running(change)), squared=True)
