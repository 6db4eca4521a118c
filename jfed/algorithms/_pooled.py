"""A pass over the examples of all clients, for stages after training whose result is a sum over clients.

Notation: E examples, B examples at once.
"""

from collections.abc import Callable

import jax
import jax.numpy as jnp

from jfed import shuffle, tree
from jfed._training import _linked
from jfed.core import Population, Tree

_CHUNK = 256


def pooled_sum(
    function: Callable[[Tree, jax.Array], Tree],
    population: Population,
    batch_size: int = _CHUNK,
    *,
    key: jax.Array | None = None,
) -> Tree:
    """Adds up `function(examples [B, ...], real [B])` over all rows that belong to a client; `key` shuffles them."""
    rows = jax.tree.leaves(population.examples)[0].shape[0]
    batch_size = _linked.at_once(population.examples, batch_size, by_client=False)
    start, size = jnp.asarray(population.start), jnp.asarray(population.size)
    is_owned = jnp.cumsum(jnp.zeros(rows + 1, jnp.int32).at[start].add(1).at[start + size].add(-1)) > 0

    def chunk(t: jax.Array) -> Tree:
        row = t * batch_size + jnp.arange(batch_size)
        if key is not None:
            row = jnp.where(row < rows, shuffle.position(shuffle.draw(key), jnp.minimum(row, rows - 1), rows), row)
        return function(tree.take(population.examples, row), tree.take(is_owned, row))

    nothing = tree.zeros(jax.eval_shape(chunk, jnp.int32(0)))
    return jax.lax.fori_loop(0, -(-rows // batch_size), lambda t, sums: jax.tree.map(jnp.add, sums, chunk(t)), nothing)
