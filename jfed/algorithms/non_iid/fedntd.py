"""FedNTD: clients distil the global model's predictions for the classes other than the label.

Lee et al. 2022, arXiv:2106.03097.

Notation: q and q_g the softmaxes of the local and the global model over the not-true classes; beta, tau.
"""

from typing import Any

import jax
import jax.numpy as jnp

from jfed import declare, tree
from jfed._base import _validate
from jfed._training import _labels
from jfed.algorithms.builder import Forward, build
from jfed.core import Algorithm, ClientWork, Tree


@declare.method("FedNTD", paper="Lee et al. 2022, arXiv:2106.03097")
def fedntd(work: ClientWork, model: Any, *, beta: float = 1.0, temperature: float = 1.0, **options: Any) -> Algorithm:
    """FedNTD: FedAvg whose clients descend `loss + beta tau^2 KL(q_g || q)`.

    The global model teaches in evaluation mode; the authors' very first teacher is left in training mode. For sequences
    the term is a mean over the labelled positions.

    Args:
      work: the local training.
      model: the classifier of the work's loss.
      beta: the weight of the distillation; 0 is FedAvg.
      temperature: tau, which divides the logits; the authors' configuration has 1, and their loss by default 3.
      **options: those of `federated`.

    Returns:
      The method.
    """
    _validate.at_least_zero("fedntd", "beta", beta, "1 is usual")
    _validate.positive("fedntd", "temperature", temperature, "1 to 3 are usual")

    def loss(batch: Forward, teacher: Tree) -> jax.Array:
        _labels.check_classes("fedntd", batch.logits, batch["y"])
        is_true = jax.nn.one_hot(batch["y"], batch.logits.shape[-1], dtype=bool)

        def log_softmax(logits: jax.Array) -> jax.Array:
            scaled = tree.wide(logits) / temperature
            return scaled - jax.nn.logsumexp(scaled, -1, keepdims=True, where=~is_true)

        log_q, log_q_g = log_softmax(batch.logits), log_softmax(batch.evaluated(teacher).logits)
        divergence = jnp.sum(jnp.exp(jnp.where(is_true, -jnp.inf, log_q_g)) * (log_q_g - log_q), -1)
        labelled = jnp.any(is_true, -1).reshape(len(is_true), -1)
        mean = tree.ratio(jnp.sum(divergence.reshape(labelled.shape), 1, where=labelled), jnp.sum(labelled, 1))
        return batch.loss + beta * temperature**2 * mean

    return build(work, model, name="fedntd", loss=loss, **options)
