"""FedDC: each client learns its drift from the global model, beside SCAFFOLD's control variates.

Gao et al. 2022, arXiv:2203.11751.

Notation: w global model, v a client's model, h_i its drift, the sum of all its changes; c_i and c control variates;
K local steps at the rate eta; N clients; alpha.
"""

from typing import Any, NamedTuple

import jax
import jax.numpy as jnp
import optax

from jfed import declare, tree
from jfed._base import _validate
from jfed.algorithms.builder import Client, Server, build
from jfed.core import Algorithm, ClientWork, Tree


class Corrections(NamedTuple):
    """What a client of FedDC remembers; the server has the means over all clients."""

    drift: Tree  # h
    control: Tree  # c


@declare.method("FedDC", paper="Gao et al. 2022, arXiv:2203.11751")
def feddc(work: ClientWork, *, num_clients: int, alpha: float = 0.1, **options: Any) -> Algorithm:
    """FedDC: local steps descend `g + alpha (v - w + h_i) + c - c_i`; `w <- mean v + mean h_i`.

    The first mean is over the round's clients, and the second over all N. `c_i <- c_i - c + (w - v) / (K eta)`, and c
    is the mean of all c_i. Messages double in both directions.

    The authors' code divides `alpha` and c by a client's size over the mean size, and weighs the c_i by it. It takes
    the steps of a client of mean size for K, and the first round's rate for eta. Here clients weigh alike and `K eta`
    is measured, which is the same for equal sizes and a constant rate. The method's model is w; the authors also test
    `mean v`, and the mean of the last models of all clients.

    Args:
      work: the local training, with an optimizer that is linear in the gradients. The authors clip to norm 10.
      num_clients: N.
      alpha: the strength of the pull towards `w - h_i`; the authors take 0.1 for MNIST, and 0.01 for CIFAR.
      **options: those of `federated`, except `server` and user-level DP.

    Returns:
      The method.
    """
    _validate.positive("feddc", "alpha", alpha, "0.01 to 0.1 are usual")

    def begin(got: tuple[Tree, Tree], client: Client) -> tuple[Tree, Tree]:
        w, c = got
        return w, (w, c, client.memory)

    def gradient_term(gradient: Tree, params: Tree, context: Tree) -> Tree:
        w, c, own = context
        return jax.tree.map(lambda v, w, c, h_i, c_i: alpha * (v - w + h_i) + c - c_i, params, w, c, *own)

    def up(first: Tree, last: Tree, context: Tree, client: Client) -> tuple[Tree, Corrections]:
        _, c, own = context
        change = optax.tree.sub(first, last)
        control = jax.tree.map(_change_of_control, change, client.path_length, c)
        memory = Corrections(optax.tree.sub(own.drift, change), optax.tree.add(own.control, control))
        return {"update": change, "control": control}, memory

    def update(mean: Tree, params: Tree, held: Corrections, server: Server) -> tuple[Tree, Corrections]:
        share = server.reports / num_clients
        drift = optax.tree.add_scale(held.drift, -share, mean["update"])
        control = optax.tree.add_scale(held.control, share, mean["control"])
        return optax.tree.add(optax.tree.sub(params, mean["update"]), drift), Corrections(drift, control)

    return build(
        work,
        name="feddc",
        num_clients=num_clients,
        state=lambda params: _zeros(tree.wide(params)),
        memory=_zeros,
        down=lambda params, held, i: (params, optax.tree.cast_like(held.control, params)),
        begin=begin,
        gradient_term=gradient_term,
        up=up,
        update=update,
        compressed=["update", "control"],
        equal_weights=True,
        needs_mean=True,
        path_length=True,
        **options,
    )


def _zeros(params: Tree) -> Corrections:
    return Corrections(optax.tree.zeros_like(params), optax.tree.zeros_like(params))


def _change_of_control(change: jax.Array, length: jax.Array, c: jax.Array) -> jax.Array:
    """A client without a step has measured no gradient, and keeps its control variate."""
    return jnp.where(length > 0, tree.ratio(change, length) - c, 0).astype(change.dtype)
