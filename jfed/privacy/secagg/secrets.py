"""Keys, encryption, random masks and shared secrets.

X25519 (RFC 7748) makes a secret for two clients from the private key of one and the public key of the other. HKDF (RFC
5869) derives the keys for single uses from it. ChaCha20 (RFC 8439) expands a key to a mask; with Poly1305 it encrypts.
They come from the package `cryptography`.

In Shamir's secret sharing t shares restore a secret, and fewer say nothing about it (Shamir 1979). A secret of 32 bytes
is cut into 11 numbers of 24 bits. Each is the value at 0 of a random polynomial of degree t - 1 modulo the prime
2^31 - 1, and a share is the values of all 11 polynomials at one point.
"""

from collections.abc import Callable, Mapping, Sequence

import numpy as np

from jfed._host import _machine

_PRIMITIVES = "cryptography.hazmat.primitives"


def public_key(private: bytes) -> bytes:
    """The X25519 public key, 32 bytes, of a private one, any 32 bytes."""
    x25519 = _machine.optional(f"{_PRIMITIVES}.asymmetric.x25519", "privacy")
    return x25519.X25519PrivateKey.from_private_bytes(private).public_key().public_bytes_raw()


def agree(private: bytes, public: bytes) -> bytes:
    """The X25519 secret of two clients: both compute the same 32 bytes.

    Raises:
      ValueError: if the public key is none that an honest client could have sent.

    >>> one, other = bytes(range(32)), bytes(range(1, 33))
    >>> agree(one, public_key(other)) == agree(other, public_key(one))
    True
    """
    x25519 = _machine.optional(f"{_PRIMITIVES}.asymmetric.x25519", "privacy")
    return x25519.X25519PrivateKey.from_private_bytes(private).exchange(
        x25519.X25519PublicKey.from_public_bytes(public)
    )


def derive(secret: bytes, use: bytes) -> bytes:
    """A key of 32 bytes for one use of a secret, by HKDF with SHA-256."""
    hashes = _machine.optional(f"{_PRIMITIVES}.hashes", "privacy")
    hkdf = _machine.optional(f"{_PRIMITIVES}.kdf.hkdf", "privacy")
    return hkdf.HKDF(hashes.SHA256(), 32, salt=None, info=use).derive(secret)


def expand(key: bytes, words: int) -> np.ndarray:
    """A mask: uint32 words, uniform over all 2^32 values, by ChaCha20 with counter and nonce 0.

    A key must be used once only. `chacha20.expand` computes the same words inside a compiled program.
    """
    ciphers = _machine.optional(f"{_PRIMITIVES}.ciphers", "privacy")
    encryptor = ciphers.Cipher(ciphers.algorithms.ChaCha20(key, bytes(16)), mode=None).encryptor()
    return np.frombuffer(encryptor.update(bytes(4 * words)), "<u4")


def seal(key: bytes, message: bytes) -> bytes:
    """Encrypts a message, with a tag that shows changes. The key must be used once only."""
    aead = _machine.optional(f"{_PRIMITIVES}.ciphers.aead", "privacy")
    return aead.ChaCha20Poly1305(key).encrypt(bytes(12), message, None)


def unseal(key: bytes, sealed: bytes) -> bytes:
    """Decrypts a message.

    Raises:
      ValueError: if it was changed, or encrypted under another key.
    """
    aead = _machine.optional(f"{_PRIMITIVES}.ciphers.aead", "privacy")
    exceptions = _machine.optional("cryptography.exceptions", "privacy")
    try:
        return aead.ChaCha20Poly1305(key).decrypt(bytes(12), sealed, None)
    except exceptions.InvalidTag as error:
        raise ValueError(
            "secure aggregation: a secret share cannot be decrypted, so it was altered in transit or meant for another "
            "client. Repeat the round; if this recurs, the server or the network alters messages."
        ) from error


PRIME = 2**31 - 1
_LIMBS = 11


def split(secret: bytes, points: Sequence[int], threshold: int, random: Callable[[int], bytes]) -> np.ndarray:
    """Shares of a secret of 32 bytes.

    Args:
      secret: the bytes to split by Shamir's secret sharing.
      points: the points at which the polynomials are evaluated, distinct numbers in [1, 2^31 - 1).
      threshold: the number of shares that reconstruct a secret, t.
      random: maps a number to as many cryptographically random bytes, as `os.urandom` does.

    Returns:
      A share for each point, [points, 11] uint32.
    """
    limbs = np.frombuffer(secret + b"\0", np.uint8).reshape(_LIMBS, 3).astype(np.uint64) @ np.array(
        [1, 2**8, 2**16], np.uint64
    )
    coefficients = _below_prime(random, (threshold - 1) * _LIMBS).reshape(threshold - 1, _LIMBS)
    x = np.asarray(points, np.uint64)[:, None]
    value = np.zeros((len(points), _LIMBS), np.uint64)
    for coefficient in coefficients:
        value = (value + coefficient) * x % np.uint64(PRIME)
    return ((value + limbs) % np.uint64(PRIME)).astype(np.uint32)


def join(shares: Mapping[int, np.ndarray]) -> bytes:
    """The secret that at least t shares restore, each given by its point.

    With fewer shares, or shares of different secrets, the result is random.

    >>> import os
    >>> shares = split(bytes(range(32)), [1, 2, 3, 4], 3, os.urandom)
    >>> join({1: shares[0], 3: shares[2], 4: shares[3]}) == bytes(range(32))
    True
    """
    weights = []
    for x in shares:
        above = below = 1
        for other in shares:
            if other != x:
                above, below = above * other % PRIME, below * (other - x) % PRIME
        weights.append(above * pow(below, -1, PRIME) % PRIME)
    values = np.stack(list(shares.values())).astype(np.uint64)
    limbs = np.sum(values * np.array(weights, np.uint64)[:, None] % np.uint64(PRIME), axis=0) % np.uint64(PRIME)
    return (limbs[:, None] >> np.array([0, 8, 16], np.uint64) & np.uint64(255)).astype(np.uint8).tobytes()[:32]


def _below_prime(random: Callable[[int], bytes], count: int) -> np.ndarray:
    """Numbers [count], uniform below the prime."""
    numbers = np.frombuffer(random(4 * count), "<u4") & np.uint32(PRIME)
    while np.any(again := numbers == PRIME):
        numbers = np.where(again, np.frombuffer(random(4 * count), "<u4") & np.uint32(PRIME), numbers)
    return numbers.astype(np.uint64)
