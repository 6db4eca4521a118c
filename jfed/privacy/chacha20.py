"""ChaCha20 inside a compiled program: masks for secure aggregation (RFC 8439, section 2.3)."""

import jax

from jfed._training import _chacha20


def expand(key: jax.Array, words: int) -> jax.Array:
    """A mask: at most 2^32 uint32 words, the keystream of a key [8] uint32 with counter and nonce 0.

    >>> print(expand(jax.numpy.zeros(8, "uint32"), 2))
    [2917185654 2419978656]
    """
    return _chacha20.stream(key, words)
