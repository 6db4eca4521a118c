"""ChaCha20 inside a compiled program: masks for secure aggregation (RFC 8439, section 2.3)."""

import jax
import jax.numpy as jnp
import numpy as np
from jax import lax

_CONSTANTS = np.frombuffer(b"expand 32-byte k", "<u4")
_BLOCKS = 256  # computed at once, so that they stay in a core's cache

State = tuple[jax.Array, jax.Array, jax.Array, jax.Array]  # rows of four words, each [4, blocks] uint32


def expand(key: jax.Array, words: int) -> jax.Array:
    """A mask: at most 2^32 uint32 words, the keystream of a key [8] uint32 with counter and nonce 0.

    >>> print(expand(jnp.zeros(8, jnp.uint32), 2))
    [2917185654 2419978656]
    """
    blocks = min(_BLOCKS, -(-words // 16))

    def some(first: jax.Array) -> jax.Array:
        counter = first * np.uint32(blocks) + jnp.arange(blocks, dtype=jnp.uint32)
        wide = jnp.zeros((4, blocks), jnp.uint32)
        given = [jnp.asarray(_CONSTANTS), key[:4], key[4:]]
        start = (*(wide + row[:, None] for row in given), wide.at[0].set(counter))
        end = lax.fori_loop(0, 10, lambda _, state: _two_rounds(state), start)
        return jnp.concatenate([a + b for a, b in zip(start, end, strict=True)]).T.reshape(-1)

    parts = -(-words // (16 * blocks))
    return lax.map(some, jnp.arange(parts, dtype=jnp.uint32)).reshape(-1)[:words]


def _two_rounds(state: State) -> State:
    """A round on the columns of the 4 x 4 words, and one on their diagonals."""
    a, b, c, d = _quarters(*state)
    a, b, c, d = _quarters(a, jnp.roll(b, -1, 0), jnp.roll(c, -2, 0), jnp.roll(d, -3, 0))
    return a, jnp.roll(b, -3, 0), jnp.roll(c, -2, 0), jnp.roll(d, -1, 0)


def _quarters(a: jax.Array, b: jax.Array, c: jax.Array, d: jax.Array) -> State:
    """The quarter round of RFC 8439, section 2.1, for four columns."""
    for left_d, left_b in ((16, 12), (8, 7)):
        a = a + b
        d = _rotated(d ^ a, left_d)
        c = c + d
        b = _rotated(b ^ c, left_b)
    return a, b, c, d


def _rotated(x: jax.Array, left: int) -> jax.Array:
    return (x << np.uint32(left)) | (x >> np.uint32(32 - left))
