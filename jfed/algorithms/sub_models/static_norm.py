"""Static batch normalisation: running statistics are measured after training, in one pass over all clients' examples.

Diao et al. 2021, arXiv:2010.01264.

A model moves its statistics by `new = old + m (b - old)`, and their gradient is `old - new`. So the gradient at
`old = 0` is `-m b`, and a second value of `old` tells m, whatever the library and the layer.

Notation: b the statistics of a batch, m their momentum, B examples in a batch.
"""

from typing import Any

import jax
import jax.numpy as jnp

from jfed import tree
from jfed._base import _validate
from jfed._base._running import as_step
from jfed.algorithms._pooled import pooled_sum
from jfed.core import Population, Tree

_FAR = 2.0**12  # the second value of `old`; large, so that m is not lost in the rounding of b


def measure_statistics(model: Any, params: Tree, population: Population, *, batch_size: int = 256) -> Tree:
    """Replaces the running statistics of a model by their means over shuffled batches of a population.

    The model runs in training mode. A batch mixes the examples of all clients, as in HeteroFL's code, and counts by its
    examples. The old statistics have no influence.

    Args:
      model: any model; without running statistics nothing changes.
      params: its parameters.
      population: the clients' training examples, with inputs under "x".
      batch_size: B.

    Returns:
      The parameters with the new statistics.
    """
    _validate.at_least_one("measure_statistics", "batch_size", batch_size, "256 is usual")
    if not tree.has_running(params):
        return params
    order_key, key = jax.random.split(jax.random.key(0))
    # A weight's place holds a number without influence, whose momentum of 0 then keeps the weight.
    statistics = tree.wide(tree.with_running(jax.tree.map(lambda x: jnp.zeros(()), params), params))

    @as_step
    def gradient(old: float, examples: Tree, real: jax.Array) -> Tree:
        def output(held: Tree) -> jax.Array:
            told = {"real": real} if _validate.takes(model.apply, "real") else {}
            predictions = model.apply(tree.with_running(params, held), examples["x"], key, **told)
            return jnp.sum(jax.tree.leaves(predictions)[0])

        return jax.grad(output)(jax.tree.map(lambda x: jnp.full_like(x, old), statistics))

    def sums(examples: Tree, real: jax.Array) -> tuple[Tree, jax.Array]:
        count = jnp.sum(real)
        return jax.tree.map(lambda g: jnp.where(count > 0, -count * g, 0), gradient(0.0, examples, real)), count

    some = tree.take(population.examples, jnp.arange(2)), jnp.ones(2, bool)
    momenta = jax.tree.map(lambda far, near: (far - near) / _FAR, gradient(_FAR, *some), gradient(0.0, *some))
    totals, count = pooled_sum(sums, population, batch_size, key=order_key)

    def mean(total: jax.Array, momentum: jax.Array, old: jax.Array) -> jax.Array:
        return jnp.where(momentum * count > 0, tree.ratio(total, momentum * count), old).astype(old.dtype)

    return jax.tree.map(mean, totals, momenta, params)
