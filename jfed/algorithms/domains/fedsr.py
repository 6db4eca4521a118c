"""FedSR: clients learn simple representations, which generalise to unseen domains.

Nguyen, Torr and Lim, NeurIPS 2022, as in the authors' code (atuannguyen/FedSR).

Notation: z the representation, with mean mu and standard deviation sigma; r_y the reference distribution of class y; c
a scale; B examples in a batch, D features, K classes.
"""

from typing import Any, NamedTuple

import jax
import jax.numpy as jnp
import optax

from jfed import declare, models, tree
from jfed._base import _validate
from jfed._training import _labels
from jfed.algorithms._by_example import by_example
from jfed.algorithms.builder import Client, Forward, Server, build
from jfed.core import Algorithm, ClientWork, Tree

_DRAW = 2**31 - 4  # the stream of a batch's key that draws z; the model draws from the key itself
_LEAST_VARIANCE = 1e-30  # keeps the logarithm finite where a softplus underflows


class Reference(NamedTuple):
    """What a client of FedSR trains and never sends: a normal distribution for each class, and the scale c."""

    mean: jax.Array  # [K, D]
    deviation: jax.Array  # [K, D], before a softplus
    scale: jax.Array  # []


@declare.method("FedSR", paper="Nguyen et al. 2022, NeurIPS")
def fedsr(work: ClientWork, model: Any, *, l2r: float = 0.01, cmi: float | None = 0.001, **options: Any) -> Algorithm:
    """FedSR: clients draw `z ~ N(mu, sigma^2)`, and descend `loss(z) + l2r |z| + cmi KL(N(c mu, c^2 sigma^2) || r_y)`.

    As in the authors' code, the norm is not squared, each client trains its own r and c, and clients weigh alike. The
    authors also keep each client's momentum, for which `local.sgd` has `keep_optimizer=True`.

    The authors add a dense layer before the head that returns both mu and sigma. Here the model stays as it is: mu is
    its features, and sigma the softplus of a further dense layer on them, which starts at 0 and is averaged with the
    model. The global model predicts from mu, where the authors average the probabilities of 20 draws.

    Args:
      work: the local training. Its optimizer gets a dict, whose entry "model" holds the model, unless `cmi` is None.
      model: the classifier of the work's loss; its head is a dense layer.
      l2r: the weight of the representation's norm.
      cmi: the weight of the bound on the conditional mutual information. None gives FedL2R, in which z is mu.
      **options: those of `federated`. FedSR needs `num_clients`, and only FedL2R takes `server`.

    Returns:
      The method. In FedSR's state, `server` is the layer of sigma, and `memory` the clients' `Reference`.
    """
    _validate.at_least_zero("fedsr", "l2r", l2r, "0.01 is usual")

    def loss_of_l2r(batch: Forward, context: Tree) -> jax.Array:
        return batch.loss + l2r * by_example(_norm(batch.features))

    if cmi is None:
        return build(work, model, name="fedsr", loss=loss_of_l2r, equal_weights=True, **options)
    _validate.at_least_zero("fedsr", "cmi", cmi, "0.001 is usual, and None gives FedL2R")

    def state(params: Tree) -> dict[str, jax.Array]:
        kernel = tree.wide(models.dense_head(model, params).kernel)
        width = len(kernel)
        return {"kernel": jnp.zeros((width, width), kernel.dtype), "bias": jnp.zeros(width, kernel.dtype)}

    def memory(params: Tree) -> Reference:
        by_class = tree.wide(models.dense_head(model, params).kernel.T)
        return Reference(jnp.zeros_like(by_class), jnp.ones_like(by_class), jnp.ones((), by_class.dtype))

    def loss(batch: Forward, context: Tree) -> jax.Array:
        assert batch.key is not None
        forward, layer = batch.at(batch.params["model"]), batch.params["sigma"]
        _labels.check_classes("fedsr", forward.logits, batch["y"])
        mu = tree.wide(forward.features)
        bias = jnp.broadcast_to(layer["bias"], mu.shape)
        sigma = jax.nn.softplus(jnp.matmul(mu, layer["kernel"], precision="highest") + bias)
        # Drawn as a vector: XLA takes seconds to compile draws of narrow matrices for a CPU.
        noise = sigma * jax.random.normal(jax.random.fold_in(batch.key, _DRAW), (mu.size,), jnp.float32).reshape(
            mu.shape
        )
        logits = forward.logits + jnp.matmul(
            noise, models.dense_head(model, forward.params).kernel, precision="highest"
        )
        divergence = _divergence(mu, sigma, batch.params["reference"], batch["y"])
        return forward.loss_of(logits) + by_example(l2r * _norm(mu + noise) + cmi * divergence)

    def up(first: Tree, last: Tree, context: Tree, client: Client) -> tuple[Tree, Reference]:
        return {name: optax.tree.sub(first[name], last[name]) for name in ("model", "sigma")}, last["reference"]

    def update(mean: Tree, params: Tree, layer: Tree, server: Server) -> tuple[Tree, Tree]:
        return optax.tree.sub(params, mean["model"]), optax.tree.sub(layer, mean["sigma"])

    return build(
        work,
        model,
        name="fedsr",
        state=state,
        memory=memory,
        down=lambda params, layer, i: {"model": params, "sigma": layer},
        begin=lambda got, client: (got | {"reference": client.memory}, ()),
        loss=loss,
        up=up,
        update=update,
        equal_weights=True,
        **options,
    )


def _norm(z: jax.Array) -> jax.Array:
    """The norms of rows, with a gradient of 0 where all features are 0."""
    return optax.safe_norm(tree.wide(z), 0.0, axis=-1)


def _divergence(mu: jax.Array, sigma: jax.Array, reference: Reference, y: jax.Array) -> jax.Array:
    """The KL divergence of each scaled representation from the reference of its label; 0 where there is no label."""
    mean, deviation = tree.take((reference.mean, jax.nn.softplus(reference.deviation)), y)
    variances = jnp.maximum((reference.scale * sigma / deviation) ** 2, _LEAST_VARIANCE)
    distances = ((reference.scale * mu - mean) / deviation) ** 2
    return jnp.where(y >= 0, jnp.sum(variances - jnp.log(variances) + distances - 1, -1) / 2, 0)
