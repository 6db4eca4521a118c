"""Ditto: each client also trains a personal model, regularised towards the global one.

Client k's model solves `min_v F_k(v) + lambda / 2 |v - w|^2`, a local step of it for each local step of
FedAvg (Li et al. 2021, arXiv:2012.04221, Algorithm 1 with s = the local steps).

Notation of the paper: w global model, v_k client k's own, lambda.
"""

from typing import NamedTuple

import optax

from jfed import declare
from jfed._base import _validate
from jfed.algorithms._declaring import declared
from jfed.algorithms._work import personalised, remade
from jfed.core import Algorithm, ClientWork, Tree
from jfed.local import proximal


class _Carry(NamedTuple):
    model: Tree  # carry of FedAvg's work
    personal: Tree  # carry of the work on v_k


@declare.method("Ditto", paper="Li et al. 2021, arXiv:2012.04221", usual={"strength": 0.1}, tested="personal")
def ditto(work: ClientWork, *, strength: float, num_clients: int, **options) -> Algorithm:
    """Ditto: FedAvg, and personal models regularised towards the global model.

    A personal model starts from the initial global one. `strength` is lambda, the pull towards the global model; the
    paper tunes it in {0.05, 0.1, 0.2, 1, 2}. With 0 each personal model is trained as if alone. The authors' mean
    is unweighted (`equal_weights`).

    `work`, `local.sgd(...)` or `local.full_batch(...)`, trains both models on the same batches. `num_clients` is the
    size of the population. Options are `server` and those of `fedavg`.
    """
    _validate.at_least_zero("ditto", "strength", strength, "0.1 to 1 is usual, and with 0 each client trains alone")
    own = remade("ditto", work, optimizer=lambda optimizer: optax.chain(proximal(strength), optimizer))

    def start_fn(shared, client):
        return _Carry(work.start(shared, client), own.start(shared._replace(params=client.state), client))

    def step_fn(shared, client, carry, t):
        return _Carry(work.step(shared, client, carry.model, t), own.step(shared, client, carry.personal, t))

    def finish_fn(shared, client, carry):
        kept, added = work.finish(shared, client, carry.model)
        return (kept, carry.personal.params), added

    both = work._replace(start=start_fn, step=step_fn, finish=finish_fn)
    return declared(personalised("ditto", both, options, num_clients=num_clients), gradients=2)
