"""FedACG: the server sends a model that looks ahead along its momentum (Kim et al. 2024, arXiv:2201.03172).

Notation: theta global model, m momentum, lambda, beta.
"""

from typing import Any

import optax

from jfed import declare, tree
from jfed._base import _validate
from jfed.algorithms.builder import Server, build
from jfed.core import Algorithm, ClientWork, Tree


@declare.method("FedACG", paper="Kim et al. 2024, arXiv:2201.03172", at_server=("momentum",))
def fedacg(work: ClientWork, *, momentum: float = 0.85, beta: float = 0.001, **options: Any) -> Algorithm:
    """FedACG: clients start at `theta + lambda m`, then `m <- lambda m + mean change` and `theta <- theta + m`.

    As in the authors' code, a client with the model v adds `beta |v - (theta + lambda m)|^2` to its loss, without a
    factor 1/2, and clients weigh alike. Messages are as large as FedAvg's. The authors also clip gradients to norm 10,
    which is up to `work`. Their decay of the learning rate applies after each local epoch too, not only each round.

    Args:
      work: the local training.
      momentum: lambda, the server's.
      beta: the strength of the pull towards the model that was sent.
      **options: those of `federated`, except `server`.

    Returns:
      The method.
    """
    _validate.within("fedacg", "momentum", momentum, 0.0, 1.0, "0.85 is usual")
    _validate.at_least_zero("fedacg", "beta", beta, "0.001 is usual")

    def down(params: Tree, velocity: Tree, i: Any) -> Tree:
        return optax.tree.cast_like(optax.tree.add_scale(params, momentum, velocity), params)

    def gradient_term(gradient: Tree, params: Tree, sent: Tree) -> Tree:
        return optax.tree.scale(2 * beta, optax.tree.sub(params, sent))

    def update(mean: Tree, params: Tree, velocity: Tree, server: Server) -> tuple[Tree, Tree]:
        velocity = optax.tree.sub(optax.tree.scale(momentum, velocity), mean)
        return optax.tree.add(params, velocity), velocity

    return build(
        work,
        name="fedacg",
        state=lambda params: optax.tree.zeros_like(tree.wide(params)),
        down=down,
        gradient_term=gradient_term,
        update=update,
        equal_weights=True,
        **options,
    )
