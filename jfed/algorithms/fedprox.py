"""FedProx: clients are held near the global model, and their partial work counts.

Each local step descends `F_k(w) + mu / 2 |w - w_t|^2` (Li et al. 2020, arXiv:1812.06127, Algorithm 2).
How much work a straggler completes is the cohort's `steps` (`jfed.availability.partial_work`); FedAvg as
the paper compares it drops stragglers instead (`jfed.availability.drop`).

Notation of the paper: w_t global model, F_k loss of client k, mu.
"""

import optax

from jfed import declare
from jfed.algorithms._work import remade
from jfed.algorithms.federated import federated
from jfed.core import Algorithm, ClientWork
from jfed.local import proximal


@declare.method("FedProx", paper="Li et al. 2020, arXiv:1812.06127", usual={"mu": 0.01})
def fedprox(work: ClientWork, *, mu: float, **options) -> Algorithm:
    """FedProx: FedAvg with a proximal term in every local step; `mu=0` is FedAvg.

    `mu` is the strength of the pull towards the global model; the paper tunes it in {0.001, 0.01, 0.1, 1}. `work` is
    `local.sgd(...)` or `local.full_batch(...)`. Options are `server` and those of `fedavg`.
    """
    pulled = remade("fedprox", work, optimizer=lambda optimizer: optax.chain(proximal(mu), optimizer))
    return federated(pulled, **options)
