"""FedDecorr: a penalty on the correlation of features prevents their dimensional collapse.

Shi et al. 2023, arXiv:2210.00226, with the scale of the authors' code.

Notation: B real examples in a batch, D features, Z [B, D] the features standardised over the batch; beta.
"""

from typing import Any

import jax
import jax.numpy as jnp

from jfed import declare, tree
from jfed._base import _validate
from jfed._training._traffic import UPDATE
from jfed.algorithms._declaring import declared
from jfed.algorithms.builder import Forward, build
from jfed.core import Algorithm, ClientWork, Tree

_EPSILON = 1e-8


@declare.method("FedDecorr", paper="Shi et al. 2023, arXiv:2210.00226")
def feddecorr(work: ClientWork, model: Any, *, beta: float = 0.1, **options: Any) -> Algorithm:
    """FedDecorr: FedAvg whose clients descend `loss + beta mean((Z^T Z)^2 off the diagonal) / B`.

    As in the authors' code the term is about B times the mean squared correlation, so it grows with the batch size. A
    batch of one example has none.

    Args:
      work: the local training.
      model: the classifier of the work's loss.
      beta: the weight of the penalty; 0 is FedAvg.
      **options: those of `federated`.

    Returns:
      The method.
    """
    _validate.at_least_zero("feddecorr", "beta", beta, "0.1 is usual")

    def loss(batch: Forward, context: Tree) -> jax.Array:
        features, real = tree.wide(batch.features).reshape(len(batch.real), -1), batch.real[:, None]
        count, width = jnp.sum(real), features.shape[1]
        centred = jnp.where(real, features - jnp.mean(features, 0, where=real, keepdims=True), 0.0)
        variance = tree.ratio(jnp.sum(centred**2, 0, keepdims=True), count - 1)
        z = centred * jax.lax.rsqrt(variance + _EPSILON)
        # Z Z^T has the same sum of squares as Z^T Z, and only B x B entries.
        off_diagonal = jnp.sum(jnp.matmul(z, z.T, precision="highest") ** 2) - jnp.sum(jnp.sum(z**2, 0) ** 2)
        return batch.loss + beta * off_diagonal / max(width * (width - 1), 1) / count

    update = UPDATE._replace(reads_examples="its penalty compares the examples of a batch")
    return declared(build(work, model, name="feddecorr", loss=loss, **options), update)
