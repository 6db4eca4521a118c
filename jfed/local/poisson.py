"""Poisson batches: each example of a client is in each batch independently, as the accounting of DP-SGD assumes.

As in Opacus, the probability is one over the number of batches in an epoch, so the steps stay the same.

Notation: n examples of the client, B batch size, q the probability.
"""

import math
from typing import NamedTuple

import jax
import jax.numpy as jnp

from jfed._base import _marks, _origins, _validate
from jfed.core import ClientWork, Cohort, Shared, Tree
from jfed.local.gradients import num_batches


class Poisson(NamedTuple):
    """Stands in a carry for the order of examples."""

    rate: jax.Array  # [] float, q


@_origins.recorded
def poisson_batches(work: ClientWork, *, largest_rate: float = 1.0) -> ClientWork:
    """The same `local.sgd`, whose batches hold each example with probability `q = min(1 / ceil(n / B), largest_rate)`.

    A batch has `rows_for(B)` rows, whose first ones are real. They suffice except with a probability below 1e-20.
    `privacy.private_examples` skips the others, and its guarantee is `privacy.epsilon(rate=q, rounds=steps, ...)`.

    >>> import optax
    >>> from jfed import local
    >>> work = poisson_batches(local.sgd(lambda w, x, key: (w - x) ** 2, optax.sgd(0.1), batch_size=10))
    """
    _validate.parts("poisson_batches", work=work)
    _validate.within(
        "poisson_batches",
        "largest_rate",
        largest_rate,
        1e-9,
        1.0,
        "it caps the probability that an example is in a batch, and 1 sets no cap",
    )
    marks, remake = _marks.of(work.steps).local_steps, work.remake
    if marks.batching is not None:
        raise ValueError(
            "poisson_batches(work): Poisson sampling draws its own batches, but this work sets how batches are "
            "formed. Leave out drop_last, shuffle and batches in local.sgd."
        )
    if not marks.shuffles or remake is None or marks.batch_size is None:
        raise ValueError(
            "poisson_batches(work): this work does not train on mini-batches. Build the work with local.sgd."
        )
    batch_size = marks.batch_size

    def start_fn(shared: Shared, client: Cohort) -> Tree:
        rate = jnp.minimum(1 / num_batches(client.size, batch_size), largest_rate)
        return work.start(shared, client)._replace(order=Poisson(rate))

    return work._replace(
        start=start_fn, remake=lambda change: poisson_batches(remake(change), largest_rate=largest_rate)
    )


def rows_for(batch_size: int) -> int:
    """The rows of a Poisson batch of this expected size, by Bernstein's inequality."""
    return batch_size + math.ceil(10 * math.sqrt(batch_size)) + 34


def places(key: jax.Array, order: Poisson, size: jax.Array, batch_size: int) -> tuple[jax.Array, jax.Array]:
    """Draws the places of a batch among a client's examples, by their geometric distances.

    Args:
      key: of this batch alone.
      order: has q.
      size: n.
      batch_size: B.

    Returns:
      The places, and which of them are real.
    """
    exponential = jax.random.exponential(key, (rows_for(batch_size),), jnp.float32)
    skipped = jnp.minimum(jnp.floor(exponential / -jnp.log1p(-order.rate)), size).astype(jnp.int32)
    place = jnp.cumsum(skipped + 1) - 1
    real = jnp.cumsum(place >= size) == 0  # also where later sums overflow
    return jnp.where(real, place, 0), real
