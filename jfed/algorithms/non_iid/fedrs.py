"""FedRS: a restricted softmax slows the updates of classes that a client lacks (Li and Zhan 2021, KDD).

Notation: n_c the client's examples of class c; alpha.
"""

from typing import Any

import jax
import jax.numpy as jnp

from jfed import declare, tree
from jfed._base import _validate
from jfed.algorithms.builder import Client, Forward, build
from jfed.core import Algorithm, ClientWork, Tree


@declare.method("FedRS", paper="Li and Zhan 2021, doi:10.1145/3447548.3467254")
def fedrs(work: ClientWork, model: Any, *, alpha: float = 0.5, by_counts: bool = False, **options: Any) -> Algorithm:
    """FedRS: FedAvg whose clients multiply the logits of classes that they lack by `alpha`, in training only.

    This is the rule of FedDecorr's code; the authors' own grades the factor by the label counts, as `by_counts` does.
    The factor also scales the bias of the head; the authors' models have none.

    Args:
      work: the local training.
      model: the classifier of the work's loss.
      alpha: in [0, 1]; the authors try 0.1 to 0.9, and 1 is FedAvg.
      by_counts: whether the factor is `alpha + (1 - alpha) n_c / max n`, as in the authors' code.
      **options: those of `federated`.

    Returns:
      The method.
    """
    _validate.within("fedrs", "alpha", alpha, 0.0, 1.0, "0.5 is usual")
    _validate.flags("fedrs", by_counts=by_counts)

    def begin(got: Tree, client: Client) -> tuple[Tree, jax.Array]:
        counts = client.label_counts(got)
        presence = tree.ratio(counts, jnp.max(counts)) if by_counts else jnp.sign(counts)
        return got, alpha + (1 - alpha) * presence

    def loss(batch: Forward, factors: jax.Array) -> jax.Array:
        return batch.loss_of(batch.logits * jnp.broadcast_to(factors, batch.logits.shape))

    return build(work, model, name="fedrs", begin=begin, loss=loss, **options)
