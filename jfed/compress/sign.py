"""Compresses numbers to one bit, their sign: signSGD, and signs with a scale.

Notation: d numbers, delta of |C(x) - x|^2 <= (1 - delta) |x|^2.
"""

from typing import Literal

import jax
import jax.numpy as jnp
import optax

from jfed._base import _origins, _tangents
from jfed.compress import _groups, _sharded
from jfed.compress._encoded import Bound
from jfed.compress._groups import Per
from jfed.compress.message import Decoder, Encoded, operator


@_origins.recorded
def sign() -> optax.GradientTransformationExtraArgs:
    """Compresses each number to its sign, +1 or -1 (signSGD, Bernstein et al. 2018, arXiv:1802.04434).

    The sign of 0 is +1. This is no contraction, so error feedback around it diverges. With `majority_vote` on the
    server it is signSGD with majority vote.

    On the wire: d bits, and 32 of a scale, which is 1, or NaN if the sum of the array's magnitudes is not finite.
    """
    return _signs("sign", lambda y, axis: 1 + 0 * jnp.sum(jnp.abs(y), axis, keepdims=True), None, contraction=False)


@_origins.recorded
def scaled_sign(
    *, scale: Literal["mean", "unbiased"] = "mean", per: Per = None
) -> optax.GradientTransformationExtraArgs:
    """Compresses numbers to their signs and their mean magnitude, (|x|_1 / d) sign(x).

    Source: Karimireddy et al. 2019 (arXiv:1901.09847). The sign of 0 is +1; in the authors' code 0 stays 0.

    Guarantees:
      * `scale="mean"` is the scale of least error, and a contraction with delta = |x|_1^2 / (d |x|_2^2): 2/pi for
        normal numbers.
      * If the sum of a group's magnitudes is not finite, the group decodes to numbers that are not.

    On the wire: d bits and 32 a group.

    `scale="unbiased"` is |x|_2^2 / |x|_1, with which signs are unbiased after a random rotation. `per` is that of
    `quantize`.

    >>> signs = scaled_sign()
    >>> message, _ = signs.update(jnp.array([1.0, -3.0]), signs.init(jnp.zeros(2)))
    >>> print(message.rest)
    {'codes': Array([2], dtype=uint8), 'scale': Array([2.], dtype=float32)}
    """
    _groups.check("scaled_sign", per)
    if scale not in ("mean", "unbiased"):
        raise ValueError(f"scaled_sign(scale={scale!r}): it must be 'mean' or 'unbiased'.")

    def size(y, axis):
        total = jnp.sum(jnp.abs(y), axis, keepdims=True)
        if scale == "mean":
            return total / (y.size // total.size)
        return jnp.sum(y * y, axis, keepdims=True) / jnp.where(total == 0, 1, total)

    return _signs("scaled_sign", size, per, contraction=scale == "mean")


@_origins.recorded
def majority_vote() -> optax.GradientTransformation:
    """Takes the sign of the mean of clients' signs, the server's step of signSGD with majority vote; 0 for a tie.

    >>> vote = majority_vote()
    >>> print(vote.update(jnp.array([0.2, -0.6, 0.0]), vote.init(jnp.zeros(3)))[0])
    [ 1. -1.  0.]
    """
    return optax.stateless(lambda updates, params: _tangents.straight_through(jax.tree.map(jnp.sign, updates), updates))


def _signs(name, scale, per, *, contraction):
    def encode(x, source):
        coded = _groups.encode(
            x,
            per,
            1,
            lambda y, axis: {"scale": scale(y, axis)},
            lambda y, s, noise: (y < 0).astype(jnp.uint8),
            keeps_axes=source.keeps_axes,
        )
        settings = (x.shape, jnp.dtype(x.dtype).name, per)
        decoder = Decoder(name, _decode, settings, contraction, False, _groups.packed(x, per, 1))
        return Encoded({}, coded, decoder, Bound(1 - 1 / _groups.size(x, per)) if contraction else None)

    return _sharded.by_shards(operator(name, encode))


def _decode(payload, rest, shape, dtype, per):
    return _groups.decode(rest, lambda c, s: jnp.where(c == 1, -s["scale"], s["scale"]), shape, dtype, per, 1)
