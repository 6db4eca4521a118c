"""FedRoD: one body serves a generic head, trained with a balanced softmax, and a personal head at each client.

Chen and Chao 2022, arXiv:2107.00778, with a linear personal head. It follows PFLlib (clientrod.py).

Notation: z features, s the generic logits, h_i the personal head of client i, n_c its examples of class c.
"""

from typing import Any

import jax
import jax.numpy as jnp
import optax

from jfed import declare, models
from jfed.algorithms.builder import Client, Forward, build
from jfed.core import Algorithm, ClientWork, Tree

_ABSENT = 1e-30  # the count of a class that a client lacks, whose logarithm must be finite


@declare.method("FedRoD", paper="Chen and Chao 2022, arXiv:2107.00778", tested="personal")
def fedrod(work: ClientWork, model: Any, *, num_clients: int, **options: Any) -> Algorithm:
    """FedRoD: the model descends the loss of `s + log n_c` and is averaged; h_i that of `s + h_i(z)`, and stays local.

    No gradient of the second loss reaches s or z. The global model predicts by s, and a personal one by `s + h_i(z)`.
    A personal head starts as a copy of the initial generic one, and a client is tested with the current global model.
    The reported loss is the first.

    Args:
      work: the local training. Its optimizer sees the parameters `{"model": ..., "personal": a models.DenseHead}`.
      model: the classifier of the work's loss; its head is a dense layer.
      num_clients: the size of the population.
      **options: those of `federated`.

    Returns:
      The method.
    """

    def begin(got: Tree, client: Client) -> tuple[Tree, jax.Array]:
        return {"model": got, "personal": client.memory}, jnp.log(jnp.maximum(client.label_counts(got), _ABSENT))

    def loss(batch: Forward, log_counts: jax.Array) -> jax.Array:
        generic = batch.at(batch.params["model"])
        balanced = generic.loss_of(generic.logits + jnp.broadcast_to(log_counts, generic.logits.shape))
        z, s = jax.lax.stop_gradient((generic.features, generic.logits))
        personal = models.cross_entropy_of(s + batch.params["personal"](z), batch["y"])
        return balanced + personal - jax.lax.stop_gradient(personal)

    def up(first: Tree, last: Tree, context: Tree, client: Client) -> tuple[Tree, Tree]:
        return optax.tree.sub(first["model"], last["model"]), last["personal"]

    def personal(params: Tree, own: models.DenseHead) -> Tree:
        return models.with_dense_head(model, params, optax.tree.add(models.dense_head(model, params), own))

    return build(
        work,
        model,
        name="fedrod",
        num_clients=num_clients,
        memory=lambda params: models.dense_head(model, params),
        begin=begin,
        loss=loss,
        up=up,
        personal=personal,
        **options,
    )
