"""FedAMP: each client's model is pulled towards its own mixture of all models, in which similar ones weigh more.

Huang et al. 2021, arXiv:2007.03797.

Notation: w_i the model of client i, u_i its mixture, xi_ij the weight of w_j in it; N clients; alpha, sigma, lambda.
"""

from typing import Any

import jax
import jax.numpy as jnp
import optax

from jfed import declare, tree
from jfed._base import _validate
from jfed.algorithms.builder import Client
from jfed.algorithms.personal import _rows
from jfed.algorithms.personal._mixtures import Cloud, mixing
from jfed.core import Algorithm, ClientWork, Tree

__all__ = ["Cloud", "fedamp"]


@declare.method("FedAMP", paper="Huang et al. 2021, arXiv:2007.03797", tested="personal", global_model=False)
def fedamp(
    work: ClientWork,
    *,
    num_clients: int,
    strength: float = 0.1,
    sigma: float = 10.0,
    alpha: float | None = None,
    self_weight: float | None = None,
    **options: Any,
) -> Algorithm:
    """FedAMP: client i goes on from w_i, and descends `loss + strength |w - u_i|^2 / 2`, where `u_i = sum_j xi_ij w_j`.

    For another client `xi_ij = alpha exp(-|w_i - w_j|^2 / sigma) / sigma`, and xi_ii is what remains of 1. If the
    others add up to more than 1, they are scaled down to 1, so that u_i is always a convex combination. A mixture has
    the last model of every client that has ever reported. Running statistics stay local, and do not count in distances.

    The defaults are jfed's. PFLlib takes `alpha = sigma = lambda = 1`, but its penalty has no gradient, so its clients
    train alone. Clients send the changes of their models, which the server applies to its copies; with a lossy uplink,
    `compress.error_feedback` keeps these copies close.

    Args:
      work: the local training.
      num_clients: N; each client has a model, and the server a copy of it.
      strength: the paper's lambda / alpha; 0 trains alone.
      sigma: the squared distance at which a model's weight has fallen by the factor e.
      alpha: by default sigma over the number of clients that have reported, so that equal models weigh alike.
      self_weight: makes it the paper's HeurFedAMP. It is xi_ii, and the others share the rest in proportion to
        `exp(sigma cos(w_i, w_j))`.
      **options: those of `federated`, except `server`, `aggregator` and `summed_as`.

    Returns:
      The method. The field `server` of its state is a `Cloud`.
    """
    _validate.at_least_zero("fedamp", "strength", strength, "the default is 0.1, and with 0 each client trains alone")
    _validate.positive("fedamp", "sigma", sigma, "the default is 10")
    if alpha is not None:
        _validate.positive("fedamp", "alpha", alpha, "leave it out to use sigma divided by the number of clients")
    if self_weight is not None:
        _validate.within(
            "fedamp",
            "self_weight",
            self_weight,
            0.0,
            1.0,
            "a good start is 1 divided by the number of clients with similar data",
        )
    if alpha is not None and self_weight is not None:
        raise ValueError(
            "fedamp(alpha=..., self_weight=...): self_weight selects the variant HeurFedAMP, which does not use alpha. "
            "Leave out alpha or self_weight."
        )

    def attention(models: Tree, has_reported: jax.Array) -> jax.Array:
        is_other = has_reported[None] & ~jnp.eye(num_clients, dtype=bool)
        if self_weight is None:
            largest = tree.ratio(1.0, jnp.sum(has_reported)) if alpha is None else alpha / sigma
            others = jnp.where(is_other, largest * jnp.exp(-_squared_distances(models) / sigma), 0)
            others = others / jnp.maximum(jnp.sum(others, 1, keepdims=True), 1)
        else:
            others = (1 - self_weight) * jax.nn.softmax(sigma * _rows.cosines(models), 1, where=is_other)
        return others + jnp.diag(jnp.maximum(1 - jnp.sum(others, 1), 0))

    def gradient_term(gradient: Tree, params: Tree, mixture: Tree) -> Tree:
        return optax.tree.scale(strength, optax.tree.sub(params, mixture))

    def up(first: Tree, last: Tree, mixture: Tree, client: Client) -> tuple[Tree, Tree]:
        return optax.tree.sub(first, last), last

    return mixing(
        work,
        name="fedamp",
        num_clients=num_clients,
        attention=attention,
        sends_summary=False,
        memory=lambda params: params,
        begin=lambda mixture, client: (client.memory, mixture),
        gradient_term=gradient_term,
        up=up,
        personal=lambda mixture, own: own,
        **options,
    )


def _squared_distances(models: Tree) -> jax.Array:
    """Between all pairs of models, [N, N]."""
    # Models lie close together, so without centring the difference of their products would be mostly rounding.
    inner = _rows.products(jax.tree.map(lambda x: x - jnp.mean(x, 0, keepdims=True), tree.wide(models)))
    squares = jnp.diag(inner)
    return jnp.maximum(squares[:, None] + squares[None] - 2 * inner, 0)
