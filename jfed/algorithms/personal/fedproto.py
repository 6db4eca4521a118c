"""FedProto: clients keep their own models, and share only a prototype of each class, the mean of its features.

Tan et al. 2022, arXiv:2105.00243, as in the authors' code (yuetan031/FedProto).

Notation: z features, P_c the prototype of class c, D features, K classes; lambda.
"""

from typing import Any, NamedTuple

import jax
import jax.numpy as jnp

from jfed import declare, models, tree
from jfed._base import _validate
from jfed.algorithms.builder import Client, Forward, Server, Share, build
from jfed.core import Algorithm, ClientWork, Tree

_NEVER = -1e4  # the logit of a class that cannot be predicted; finite, so that losses are


class Own(NamedTuple):
    """What a client of FedProto remembers."""

    params: Tree
    classes: jax.Array  # [K] bool, those that it has examples of


@declare.method("FedProto", paper="Tan et al. 2022, arXiv:2105.00243", tested="personal", global_model=False)
def fedproto(
    work: ClientWork,
    model: Any,
    *,
    num_clients: int,
    strength: float = 1.0,
    predict_by: str = "prototypes",
    **options: Any,
) -> Algorithm:
    """FedProto: clients descend `loss + lambda mean((z - P_y)^2)`, and predict the class of the nearest prototype.

    A prototype is the plain mean over the clients that have its class, as in the authors' code. Distances to prototypes
    are a linear layer, `2 z P_c - |P_c|^2`, which is the head of a personal model; a client that has not trained yet
    keeps its own. Clients measure their class means after training, in evaluation mode, where the authors collect them
    during the last epoch. Their clients all take part in every round; here a class that no client sends keeps its
    prototype. A class without a prototype has the logit -10,000, so the test loss can be in the thousands.

    The paper's equation 6 weighs a client by its examples of the class, and its penalty compares a client's class means
    with the prototypes. Here, as in the authors' code, the penalty is on each example's features.

    Args:
      work: the local training.
      model: the classifier of the work's loss; its head is a dense layer with a bias.
      num_clients: the size of the population.
      strength: lambda; the authors take 0.1 for CIFAR-10.
      predict_by: "prototypes", the nearest of all, as in PFLlib; "own_prototypes", only those of the client's classes,
        as in the authors' code; or "head", the layer that the client has trained, which the authors report too.
      **options: those of `federated`, except `server`, `aggregator` and differential privacy.

    Returns:
      The method. The field `server` of its state is a `Share` of the prototypes [K, D], and which there are [K].
    """
    _validate.at_least_zero("fedproto", "strength", strength, "1 is usual, and with 0 each client trains alone")
    if predict_by not in ("prototypes", "own_prototypes", "head"):
        raise ValueError(f"fedproto(predict_by={predict_by!r}): it must be 'prototypes', 'own_prototypes' or 'head'.")

    def state(params: Tree) -> Share:
        if models.dense_head(model, params).bias is None and predict_by != "head":
            raise ValueError(
                "fedproto(model): the model's head has no bias, which is needed to predict by the nearest prototype. "
                "Add a bias to the last layer, or give predict_by='head'."
            )
        return no_prototypes(model, params)

    def loss(batch: Forward, prototypes: Share) -> jax.Array:
        return batch.loss + strength * distance_to_prototype(batch, prototypes)

    def up(first: Tree, last: Tree, context: Tree, client: Client) -> tuple[Share, Own]:
        means, counts = client.class_means(last)
        return Share(means, counts > 0), Own(last, counts > 0)

    def update(mean: Share, params: Tree, old: Share, server: Server) -> tuple[Tree, Share]:
        return params, renewed(old, mean)

    def personal(prototypes: Share, own: Own) -> Tree:
        if predict_by == "head":
            return own.params
        allowed = prototypes.weight & own.classes if predict_by == "own_prototypes" else prototypes.weight
        by_distance = models.with_dense_head(model, own.params, _nearest(prototypes.value, allowed))
        return tree.select(jnp.any(own.classes), by_distance, own.params)

    return build(
        work,
        model,
        name="fedproto",
        num_clients=num_clients,
        state=state,
        memory=lambda params: Own(params, no_prototypes(model, params).weight),
        down=lambda params, prototypes, i: prototypes,
        begin=lambda prototypes, client: (client.memory.params, prototypes),
        loss=loss,
        up=up,
        update=update,
        personal=personal,
        equal_weights=True,
        global_model=False,
        **options,
    )


def _nearest(prototypes: jax.Array, allowed: jax.Array) -> models.DenseHead:
    """The head whose logits are minus the squared distances to the allowed [K] prototypes [K, D], less their mean.

    So the largest logit is at least 0, and beats `_NEVER` at any scale of the features. What all prototypes have in
    common drops out, and does not use up the digits of a head in half precision.
    """

    def mean(rows: jax.Array) -> jax.Array:
        return tree.ratio(jnp.sum(tree.select(allowed, rows, jnp.zeros_like(rows)), 0, keepdims=True), jnp.sum(allowed))

    centre = mean(prototypes)
    offsets = prototypes - centre
    squares = jnp.sum(offsets**2, 1)
    bias = mean(squares) - squares - 2 * jnp.sum(centre * offsets, 1)
    return models.DenseHead(jnp.where(allowed[None], 2 * offsets.T, 0), jnp.where(allowed, bias, _NEVER))


def distance_to_prototype(batch: Forward, prototypes: Share) -> jax.Array:
    """The mean of `(z - P_y)^2` over the features of each example, [B]; 0 if its class has no prototype."""
    labels = jax.nn.one_hot(batch["y"], len(prototypes.value))
    squares = jnp.mean((batch.features - jnp.matmul(labels, prototypes.value, precision="highest")) ** 2, -1)
    counted = squares * jnp.matmul(labels, prototypes.weight > 0, precision="highest")
    return jnp.mean(counted.reshape(len(counted), -1), 1)


def no_prototypes(model: Any, params: Tree) -> Share:
    """The prototypes before the first round: zeros [K, D], and False [K] for which there are."""
    kernel = models.dense_head(model, params).kernel
    return Share(jnp.zeros(kernel.T.shape, tree.wide_dtype(kernel)), jnp.zeros(kernel.shape[1], bool))


def renewed(old: Share, new: Share) -> Share:
    """The new prototypes of the classes that have a weight, and the old ones of the others."""
    return Share(tree.select(new.weight > 0, new.value, old.value), old.weight | (new.weight > 0))
