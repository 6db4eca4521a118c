"""ChaCha20 (RFC 8439, section 2.3) inside a compiled program, and as a generator of `jax.random` for secret keys.

A key has the 256 bits of the cipher's. Its random bits are the keystream with the nonce 0. `fold_in` and `split` take
new keys from the streams with the nonces 1 and 2, so no draw and no derived key tells anything about another.
"""

import math
from typing import Any

import jax
import jax.numpy as jnp
import numpy as np
from jax import lax
from jax.extend.random import define_prng_impl

NAME = "chacha20"
WORDS = 8
"""The uint32 of a key."""

_CONSTANTS = np.frombuffer(b"expand 32-byte k", "<u4")
_BLOCKS = 256  # computed at once, so that they stay in a core's cache
_OF_BITS, _OF_FOLDING, _OF_SPLITTING = range(3)

State = tuple[jax.Array, jax.Array, jax.Array, jax.Array]  # rows of four words, each [4, blocks] uint32


def stream(key: jax.Array, words: int) -> jax.Array:
    """At most 2^32 uint32 words, the keystream of a key [8] uint32 with counter and nonce 0."""
    blocks = min(_BLOCKS, max(-(-words // 16), 1))

    def some(first: jax.Array) -> jax.Array:
        return _blocks(key, first * np.uint32(blocks) + jnp.arange(blocks, dtype=jnp.uint32), _OF_BITS).reshape(-1)

    parts = -(-words // (16 * blocks))
    return lax.map(some, jnp.arange(parts, dtype=jnp.uint32)).reshape(-1)[:words]


def _blocks(key: jax.Array, counters: jax.Array, nonce: int) -> jax.Array:
    """The block of each counter, [B, 16]."""
    wide = jnp.zeros((4, len(counters)), jnp.uint32)
    given = [jnp.asarray(_CONSTANTS), key[:4], key[4:]]
    start = (*(wide + row[:, None] for row in given), wide.at[0].set(counters).at[1].set(nonce))
    end = lax.fori_loop(0, 10, lambda _, state: _two_rounds(state), start)
    return jnp.concatenate([a + b for a, b in zip(start, end, strict=True)]).T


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


def _seed(seed: jax.Array) -> jax.Array:
    return jnp.zeros(WORDS, jnp.uint32).at[0].set(seed.astype(jnp.uint32))


def _split(key: jax.Array, shape: tuple[int, ...]) -> jax.Array:
    counters = jnp.arange(math.prod(shape), dtype=jnp.uint32)
    return _blocks(key, counters, _OF_SPLITTING)[:, :WORDS].reshape(*shape, WORDS)


def _fold_in(key: jax.Array, data: jax.Array | int) -> jax.Array:
    return _blocks(key, jnp.asarray(data, jnp.uint32)[None], _OF_FOLDING)[0, :WORDS]


def _random_bits(key: jax.Array, bit_width: int, shape: tuple[int, ...]) -> jax.Array:
    size = math.prod(shape)
    if bit_width == 64:
        return lax.bitcast_convert_type(stream(key, 2 * size).reshape(*shape, 2), jnp.uint64)
    return stream(key, size).astype(f"uint{bit_width}").reshape(shape)


GENERATOR = define_prng_impl(
    key_shape=(WORDS,), seed=_seed, split=_split, random_bits=_random_bits, fold_in=_fold_in, name=NAME, tag=NAME
)


def is_secret(key: jax.Array) -> bool:
    """Whether a key draws by this generator."""
    return jnp.issubdtype(key.dtype, jax.dtypes.prng_key) and str(jax.random.key_impl(key)) == NAME


def generator_named(name: str) -> Any:
    """The `impl` of a stored key; JAX knows only its own generators by name."""
    return GENERATOR if name == NAME else name
