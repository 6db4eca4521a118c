"""Computes single entries of a random permutation, without storing it.

Clients in one compiled program have sizes known only at run time, so their shuffled order cannot be
stored in an array of fixed shape without padding to the largest client. `position` computes single
entries of a permutation instead, like a cipher: the swap-or-not shuffle of Hoang, Morris and
Rogaway (2012, arXiv:1208.1176). In each round a random pivot `K` pairs `i` with `K - i mod n`, and
one pseudorandom bit per pair decides whether the two are swapped.
"""

import jax
import jax.numpy as jnp

from jfed._base._noise import scramble
from jfed._host._xla_cpu import computed_once

ROUNDS = 24  # from 16 on, tests find no bias: in orders of 2 to 5 elements, in positions and neighbours of 50 and 600


def draw(key: jax.Array) -> jax.Array:
    """Draws the random words that define a permutation for every size: [2, ROUNDS] uint32, pivots and salts.

    They are hashed from the key's own words, so that a client costs one kernel. So do not use the key itself for
    anything else; keys folded from it are independent.
    """
    data = jax.random.key_data(key) if jnp.issubdtype(key.dtype, jax.dtypes.prng_key) else key
    count = jnp.arange(1, 2 * ROUNDS + 1, dtype=jnp.uint32).reshape(2, ROUNDS)
    return scramble(scramble(count * jnp.uint32(0x9E3779B9) + data[0]) ^ data[-1])


def position(words: jax.Array, index: jax.Array, size: jax.Array, *, epoch: jax.Array | int = 0) -> jax.Array:
    """Returns the position of `index` after a random permutation of `size` elements.

    `index` is int32 of any shape, each in
    [0, size), and so is the result; over all indices every position occurs once. `size`, [] int32, is at least 1 and
    may be traced. `words`, from `draw`, and `epoch`, [] int32, determine the permutation for each size, so each epoch
    has its own without a new draw.

    >>> print(sorted(position(draw(jax.random.key(0)), jnp.arange(5), 5).tolist()))
    [0, 1, 2, 3, 4]
    """
    size = jnp.asarray(size, jnp.uint32)
    index = jnp.asarray(index, jnp.uint32)
    pivots, salts = words ^ scramble(words * jnp.asarray(epoch, jnp.uint32))
    # Without the barrier XLA makes a separate kernel of every remainder.
    pivots, salts = jax.lax.optimization_barrier((pivots % size, salts))
    for r in range(ROUNDS):
        index = _swap_or_not(index, size, pivots[r], salts[r])
    return computed_once(index).astype(jnp.int32)


@jax.jit  # so that it is traced once, not ROUNDS times; XLA inlines it
def _swap_or_not(index: jax.Array, size: jax.Array, pivot: jax.Array, salt: jax.Array) -> jax.Array:
    partner = pivot + size - index
    partner = jnp.where(partner >= size, partner - size, partner)
    swap = scramble(jnp.maximum(index, partner) ^ salt) >> 31
    return jnp.where(swap == 1, partner, index)


def visited(size: jax.Array, steps: jax.Array, batch_size: int) -> jax.Array:
    """The number of examples in some local steps, in epochs whose last batch holds what is left over.

    >>> print(visited(jnp.array([5, 5, 0]), jnp.array([3, 4, 1]), 2))
    [5 7 0]
    """
    batches = jnp.maximum(-(-size // batch_size), 1)
    return steps // batches * size + jnp.minimum(steps % batches * batch_size, size)


def completed(size: jax.Array, examples: jax.Array, batch_size: int) -> jax.Array:
    """The number of local steps that are complete after training on some examples, the inverse of `visited`.

    >>> print(completed(jnp.array([5, 5, 5]), jnp.array([5, 7, 8]), 2))
    [3 4 4]
    """
    epochs, rest = jnp.divmod(examples, jnp.maximum(size, 1))
    return epochs * jnp.maximum(-(-size // batch_size), 1) + rest // batch_size
