"""FedLC: each client calibrates its logits by its label counts (Zhang et al. 2022, arXiv:2209.00189).

Notation: n_c the client's examples of class c; tau.
"""

from typing import Any

import jax
import jax.numpy as jnp

from jfed import declare
from jfed._base import _validate
from jfed.algorithms.builder import Client, Forward, build
from jfed.core import Algorithm, ClientWork, Tree

_ABSENT = 1e-8  # the count of a class that a client lacks


@declare.method("FedLC", paper="Zhang et al. 2022, arXiv:2209.00189")
def fedlc(work: ClientWork, model: Any, *, tau: float = 1.0, **options: Any) -> Algorithm:
    """FedLC: FedAvg whose clients train with the logits `s_c - tau n_c^(-1/4)`; tests see the plain logits.

    The loss is FL-bench's: a cross-entropy over all classes, in which a class that the client lacks counts 1e-8. The
    counts are the client's own. PFLlib adds up those of all clients, so on balanced data its FedLC is FedAvg.

    Args:
      work: the local training.
      model: the classifier of the work's loss.
      tau: the strength of the calibration; FL-bench takes 1, FedDecorr's code 0.1, and 0 is FedAvg.
      **options: those of `federated`.

    Returns:
      The method.
    """
    _validate.at_least_zero("fedlc", "tau", tau, "0.1 to 1 are usual")

    def begin(got: Tree, client: Client) -> tuple[Tree, jax.Array]:
        return got, tau * jnp.maximum(client.label_counts(got), _ABSENT) ** -0.25

    def loss(batch: Forward, margins: jax.Array) -> jax.Array:
        return batch.loss_of(batch.logits - jnp.broadcast_to(margins, batch.logits.shape))

    return build(work, model, name="fedlc", begin=begin, loss=loss, **options)
