"""FedCM: every local step mixes in the mean gradient of the last round (Xu et al. 2021, arXiv:2106.10874).

Notation: Delta the server's direction, alpha, K local steps at the rate eta_l.
"""

from typing import Any

import jax
import optax

from jfed import declare, local, tree
from jfed._base import _validate
from jfed.algorithms.builder import Client, Server, build
from jfed.core import Algorithm, ClientWork, Tree


@declare.method("FedCM", paper="Xu et al. 2021, arXiv:2106.10874")
def fedcm(work: ClientWork, *, alpha: float = 0.1, rho: float | None = None, **options: Any) -> Algorithm:
    """FedCM: local steps descend `alpha g + (1 - alpha) Delta`, and `Delta <- mean(w - w_i) / mean(K eta_l)`.

    `K eta_l` is measured, so clients may differ in their steps and rates may decay. The downlink is twice FedAvg's.

    The rule and the default are those of FL-Simulator, which also clips the mixed gradient to norm 10. Its means over
    clients are plain, as with `sampling.equally_weighted`; here they are by the cohort's weights.

    Args:
      work: the local training, with an optimizer that is linear in the gradients.
      alpha: in [0, 1]; 1 is FedAvg.
      rho: makes it MoFedSAM (Qu et al. 2022, arXiv:2206.02618), whose g is that of `local.sam` with this radius.
      **options: those of `federated`, except `server` and user-level DP.

    Returns:
      The method.
    """
    _validate.within("fedcm", "alpha", alpha, 0.0, 1.0, "0.1 is usual")

    def gradient_term(gradient: Tree, params: Tree, direction: Tree) -> Tree:
        return optax.tree.scale(1 - alpha, optax.tree.sub(direction, gradient))

    def up(first: Tree, last: Tree, context: Tree, client: Client) -> Tree:
        return {"update": optax.tree.sub(first, last), "length": client.path_length}

    def update(mean: Tree, params: Tree, direction: Tree, server: Server) -> tuple[Tree, Tree]:
        return optax.tree.sub(params, mean["update"]), jax.tree.map(tree.ratio, mean["update"], mean["length"])

    return build(
        work if rho is None else local.sam(work, rho),
        name="fedcm",
        state=optax.tree.zeros_like,
        down=lambda params, direction, i: (params, direction),
        begin=lambda got, client: got,
        gradient_term=gradient_term,
        up=up,
        update=update,
        compressed=["update"],
        needs_mean=True,
        path_length=True,
        **options,
    )
