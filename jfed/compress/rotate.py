"""Rotates arrays at random before quantization: rotated numbers are nearly normal, so few bits lose little.

The rotation H D multiplies by random signs, then by a Walsh-Hadamard matrix (Suresh et al. 2017, arXiv:1611.00429,
section 3). An array is cut into blocks whose lengths are powers of two, so nothing is padded: d = 1000 with blocks of
256 gives three of these and one each of 128, 64, 32 and 8.

Scales of rotated numbers use sums of squares in float32, so magnitudes must lie between 1e-19 and 1e19.

Notation: d numbers, B of a block.
"""

import math
from typing import Literal

import jax
import jax.numpy as jnp
import numpy as np
import optax

from jfed._base import _noise, _origins, _validate
from jfed.compress import _groups, _sharded
from jfed.compress._encoded import Bound
from jfed.compress.message import Decoder, Encoded, Source, operator
from jfed.compress.quantize import lloyd_max
from jfed.compress.sign import scaled_sign

_FACTOR = 64  # a transform of 4096 is two products with this matrix


@_origins.recorded
def rotate(
    *, block: int | None = 4096, signs: Literal["shared", "own"] = "shared", seed: int = 0
) -> optax.GradientTransformationExtraArgs:
    """Rotates each array by random signs and a Hadamard transform, so that later links quantize it with less error.

    Guarantees:
      * Orthogonal: lengths and inner products are preserved. With shared signs it is linear: the sum of messages
        decodes to the sum of updates.
      * The number of elements stays the same.

    On the wire: the rotated numbers, which later links compress, and a seed of 64 bits.

    Args:
      block: the longest block, a power of two; None makes blocks as long as possible.
      signs: `"shared"`: all senders of a round use the same rotation, from the extra argument `round`. `"own"`: each
        uses its own, from `key`, so that the quantization errors of different senders are independent.
      seed: seed of the signs, together with `round` or `key`; two rotations in one chain need different seeds.

    >>> spread = rotate()
    >>> message, _ = spread.update(jnp.array([1.0, 0.0, 0.0, 0.0]), spread.init(jnp.zeros(4)), round=0)
    >>> print(abs(message.payload["4"]))
    [[0.5 0.5 0.5 0.5]]
    """
    if block is not None:
        _validate.at_least_one("rotate", "block", block, "a good block length is 4096")
        block = int(block)
        if block & (block - 1):
            raise ValueError(f"rotate(block={block}): it must be a power of two; try {2 ** block.bit_length() // 2}.")

    if signs not in ("shared", "own"):
        raise ValueError(f"rotate(signs={signs!r}): signs must be 'shared' or 'own'.")
    shared, salt = signs == "shared", _noise.seeded(seed)

    def encode(x: jax.Array, source: Source) -> Encoded:
        words = _noise.scramble((source.shared if shared else source.own) ^ salt)
        (_, count, length), *shorter = blocks = _blocks(x.size, block)
        if source.keeps_axes and count > 1 and not shorter:
            flipped = x.astype(jnp.float32) * _noise.signs(words, x.size).reshape(x.shape)
            payload = {str(length): _hadamard(_groups.in_blocks(flipped, length))}
        else:
            flat = x.reshape(-1).astype(jnp.float32) * _noise.signs(words, x.size)
            payload = {str(b): _hadamard(flat[first : first + n * b].reshape(n, b)) for first, n, b in blocks}
        decoder = Decoder("rotate", _back, (x.shape, jnp.dtype(x.dtype).name, block), contraction=True, linear=shared)
        return Encoded(payload, {"seed": words}, decoder, Bound(0.0))

    return _sharded.by_shards(operator("rotate", encode, draws=not shared, shares=shared))


@_origins.recorded
def drive(*, block: int | None = 4096) -> optax.GradientTransformationExtraArgs:
    """Compresses numbers to one bit after a random rotation (DRIVE, Vargaftik et al. 2021, arXiv:2105.08339).

    It is `rotate` by the sender's own `key`, then `scaled_sign` with the unbiased scale |x|^2 / |Rx|_1 for each block.

    Guarantees:
      * Nearly unbiased over rotations. In long blocks the squared error tends to pi/2 - 1 = .571 times |x|^2, and that
        of the mean of n senders to 1 / n of it.

    On the wire: d bits, 32 bits a block, and a seed of 64 bits. Blocks of fewer than 8 numbers, at the end of an array,
    take a whole byte.

    `block` is that of `rotate`; None is the whole array, as in the paper.
    """
    return optax.chain(rotate(block=block, signs="own"), scaled_sign(scale="unbiased", per="row"))


@_origins.recorded
def eden(bits: int, *, block: int | None = 4096) -> optax.GradientTransformationExtraArgs:
    """Quantizes numbers to 1 to 8 bits after a random rotation (EDEN, Vargaftik et al. 2022, arXiv:2108.08842).

    It is `rotate` by the sender's own `key`, then `lloyd_max` for each block. With one bit it is `drive`.

    On the wire: b d bits, 32 bits a block, and a seed of 64 bits. Short blocks, at the end of an array, are padded to
    whole bytes.

    `bits` is 1 to 8, and `block` that of `rotate`; None is the whole array, as in the paper. The authors' code pads an
    array to a power of two instead of cutting it. From 5 bits on its levels differ slightly, with 0.01 % less error.
    """
    return optax.chain(rotate(block=block, signs="own"), lloyd_max(bits, per="row"))


def _back(payload, rest, shape, dtype, block):
    d = math.prod(shape)
    parts = [_hadamard(payload[str(b)]) for _, _, b in _blocks(d, block)]
    y = parts[0] if len(parts) == 1 else jnp.concatenate([part.reshape(-1) for part in parts])
    return (y * _noise.signs(rest["seed"], d).reshape(y.shape)).reshape(shape).astype(dtype)


def _blocks(d: int, block: int | None) -> list[tuple[int, int, int]]:
    """Returns `(first index, count, length)` of the blocks of each length, longest first."""
    b = 1 << (d.bit_length() - 1)
    b = b if block is None else min(b, block)
    rest = [1 << bit for bit in reversed(range(b.bit_length())) if (d % b) & (1 << bit)]  # the binary digits of d mod b
    return [(0, d // b, b)] + [(d - d % (2 * length), 1, length) for length in rest]


def _hadamard(y: jax.Array) -> jax.Array:
    """Returns the Walsh-Hadamard transform of each row [..., B], divided by sqrt(B) to be its own inverse."""
    *rows, b = y.shape
    factors = []
    while b > _FACTOR:
        factors.append(_FACTOR)
        b //= _FACTOR
    factors.append(b)
    shape = y.shape
    y = y.reshape(*rows, *factors)
    for axis, f in enumerate(factors, len(rows)):
        # The Hadamard matrix of length a b is the Kronecker product of those of lengths a and b.
        y = jnp.moveaxis(jnp.tensordot(y, _matrix(f), [[axis], [0]], precision=jax.lax.Precision.HIGHEST), -1, axis)
    return y.reshape(shape)


def _matrix(n: int) -> np.ndarray:
    h = np.ones((1, 1), np.float32)
    while len(h) < n:
        h = np.block([[h, h], [h, -h]])
    return h / np.float32(math.sqrt(n))
