"""MOON: a contrastive term keeps a client's features near the global model's, and away from its own last model's.

Li et al. 2021, arXiv:2103.16257. With two candidates their contrastive loss is a softplus.

Notation: z, z_glob and z_prev features under the local, the global and the client's last model; mu, tau.
"""

from typing import Any

import jax
import jax.numpy as jnp
import optax

from jfed import declare, tree
from jfed._base import _validate
from jfed.algorithms.builder import Client, Forward, build
from jfed.core import Algorithm, ClientWork, Tree


@declare.method("MOON", paper="Li et al. 2021, arXiv:2103.16257")
def moon(
    work: ClientWork, model: Any, *, num_clients: int, mu: float = 1.0, temperature: float = 0.5, **options: Any
) -> Algorithm:
    """MOON: FedAvg whose clients descend `loss + mu softplus((cos(z, z_prev) - cos(z, z_glob)) / tau)`.

    The features are the input of the model's head. The authors put a projection head of two dense layers before it, as
    `models.projected` does; in a comparison write `lenet5:projection=256`.

    Until a client has trained, its last model is the initial global one. In the first round the term is thus the
    constant `mu log 2`, where the authors' code has none; later that code takes a random model for such a client.

    Args:
      work: the local training.
      model: the classifier of the work's loss.
      num_clients: the size of the population; each client remembers a model.
      mu: the weight of the contrastive term; the authors take 5 for CIFAR-10, and advise to tune it from 0.001 to 10.
      temperature: tau.
      **options: those of `federated`.

    Returns:
      The method.
    """
    _validate.at_least_zero("moon", "mu", mu, "1 is usual, and 0 gives FedAvg")
    _validate.positive("moon", "temperature", temperature, "0.5 is usual")

    def begin(got: Tree, client: Client) -> tuple[Tree, Tree]:
        return got, (got, client.memory)

    def loss(batch: Forward, others: tuple[Tree, Tree]) -> jax.Array:
        z_glob, z_prev = (_unit(batch.evaluated(params).features) for params in others)
        gap = jnp.sum(_unit(batch.features) * (z_prev - z_glob), 1)
        return batch.loss + mu * jax.nn.softplus(gap / temperature)

    def up(first: Tree, last: Tree, context: Tree, client: Client) -> tuple[Tree, Tree]:
        return optax.tree.sub(first, last), last

    return build(
        work,
        model,
        name="moon",
        num_clients=num_clients,
        memory=lambda params: params,
        begin=begin,
        loss=loss,
        up=up,
        **options,
    )


def _unit(features: jax.Array) -> jax.Array:
    rows = tree.wide(features).reshape(len(features), -1)
    return rows / optax.safe_norm(rows, 1e-8, axis=1, keepdims=True)
