"""Vertical federated learning as a row of a comparison: a network that is split between the parties of a table.

Split networks are those of Vepakomma et al. 2018 (arXiv:1812.00564); `jfed.vertical` has them.
"""

import jax
import jax.numpy as jnp

from jfed import algorithms, declare, shuffle
from jfed._base import _marks
from jfed._training._traffic import Message, Round
from jfed.algorithms._declaring import declared
from jfed.core import Algorithm, ClientMap, ClientWork


@declare.method("Vertical FL", paper="Vepakomma et al. 2018, arXiv:1812.00564", clients="pooled")
def vertical(
    work: ClientWork, *, bytes_of_example: int | None = None, client_map: ClientMap | None = None
) -> Algorithm:
    """Vertical learning: in each step the parties send embeddings to the label holder, which returns their gradients.

    The model is the split network of the options `parties`, `embedding` and `holder`. Its parties compute exactly what
    that network computes in one place, so it is trained there, and a round is an epoch over all aligned examples.

    Args:
      work: the training of the split network.
      bytes_of_example: of the embeddings that all parties send for one example; a comparison computes them.
      client_map: as in `algorithms.federated`.

    Returns:
      The method, whose "traffic" has the embeddings as `up` and their gradients as `down`.
    """
    if bytes_of_example is None:
        raise ValueError(
            "compare(vertical): it needs a table whose columns are split among parties. As `train` (--data), "
            "give 'adult', or a table together with the columns of each party as `parties`."
        )
    marks = _marks.of(work.steps).local_steps
    batch_size = marks.batch_size
    if batch_size is None:
        raise ValueError(
            "compare(vertical): this method computes the bytes sent from the batch size, but the `work` that you give "
            "does not declare one. Build the local training with local.sgd, or leave `work` out."
        )

    def exchanged(now: Round) -> jax.Array:
        size, steps = now.cohort.size, now.cohort.steps
        in_epoch = size if marks.batching is None else marks.batching.visits(size)
        return shuffle.visited(in_epoch, steps, batch_size) * marks.gradients * jnp.float32(bytes_of_example)

    embeddings = Message("embeddings", up=exchanged, down=exchanged, reads_examples="parties send embeddings")
    return declared(algorithms.centralised(work, client_map=client_map), embeddings, name="vertical")
