"""Quantizes numbers to codes of 1 to 8 bits: uniform, QSGD, TernGrad and Lloyd-Max.

Sums of squares are float32. Therefore `qsgd` with the Euclidean norm, `lloyd_max` and `eden` need magnitudes from 1e-19
to 1e19.

A group that contains a NaN or an infinity decodes to numbers that are not finite.

Notation of the papers: d numbers, b bits, s levels above zero, omega of E|Q(x) - x|^2 <= omega |x|^2.
"""

import functools
import math
from itertools import pairwise
from statistics import NormalDist
from typing import Literal

import jax
import jax.numpy as jnp
import numpy as np
import optax

from jfed._base import _origins, _tangents, _validate
from jfed.compress import _groups, _never_empty, _sharded
from jfed.compress._encoded import Bound
from jfed.compress._groups import Per
from jfed.compress.message import Decoder, Encoded, Source, operator

_TINY = float(jnp.finfo(jnp.float32).tiny)


@_origins.recorded
def quantize(
    bits: int, *, rounding: Literal["stochastic", "nearest"] = "stochastic", per: Per = None
) -> optax.GradientTransformationExtraArgs:
    """Quantizes each group of numbers to codes of 1 to 8 bits with stochastic or nearest rounding.

    The 2^b levels are spaced evenly from the group's smallest number to its largest (Suresh et al. 2017,
    arXiv:1611.00429). Stochastic rounding picks one of the two nearest levels such that the expectation is the number
    itself (Alistarh et al. 2017, arXiv:1610.02132). Nearest rounding first moves the levels by at most half a step, so
    that 0 is one of them.

    Guarantees:
      * stochastic: unbiased, |Q(x) - x|^2 <= d (max - min)^2 / (4 (2^b - 1)^2) in expectation.
      * nearest: 0 stays 0, and a number x changes by at most half a step and at most |x|. From 2 bits on this is a
        contraction, as `error_feedback` needs.
      * A group decodes to NaN if it contains a NaN or an infinity, or its range exceeds float32.

    On the wire: b d bits, and 64 bits a group.

    `bits` is b. Stochastic rounding reads `key` at `update`. `per` sets the groups: None is the whole array, `"row"`
    each row along the last axis, a number the length of blocks. Statistics of short groups take more bits than they
    save.

    Under `privacy.secure_aggregation` all clients round to one grid instead, stochastically and with at least 2 bits.

    >>> from jfed.compress import decode
    >>> nearest = quantize(2, rounding="nearest")
    >>> message, _ = nearest.update(jnp.array([-1.0, 0.0, 0.4, 2.0]), nearest.init(jnp.zeros(4)))
    >>> print(message.rest["codes"], decode(message))
    [212] [-1.  0.  0.  2.]
    """
    _bits("quantize", bits)
    _groups.check("quantize", per)
    if rounding not in ("stochastic", "nearest"):
        raise ValueError(f"quantize(rounding={rounding!r}): it must be 'stochastic' or 'nearest'.")
    top = 2**bits - 1

    def statistics(y, axis):
        low, high = jnp.min(y, axis, keepdims=True), jnp.max(y, axis, keepdims=True)
        if rounding == "stochastic":
            return {"low": low, "step": (high - low) / top}
        low, high = jnp.minimum(low, 0), jnp.maximum(high, 0)
        step = (high - low) / top
        # Sending the code of 0, not the least level, makes step (c - zero) exactly 0 whatever the compiler fuses.
        return {"zero": jnp.round(-low / jnp.maximum(step, _TINY)), "step": step}

    def code(y, s, noise):
        per_step = 1 / jnp.maximum(s["step"], _TINY)
        if noise is None:
            level = jnp.floor(y * per_step + 0.5) + s["zero"]
        else:
            level = jnp.floor((y - s["low"]) * per_step + noise)
        return jnp.clip(level, 0, top).astype(jnp.uint8)

    def encode(x: jax.Array, source: Source) -> Encoded:
        if source.rounds_in_sum and rounding == "stochastic" and per is None and bits > 1:
            return Encoded({"values": x}, {}, Decoder("quantize", _unrounded, (bits,), contraction=False, linear=True))
        noise = source.noise if rounding == "stochastic" else None
        contraction = bits > 1 if noise is None else _groups.size(x, per) < 2 * top**2
        coded = _groups.encode(x, per, bits, statistics, code, noise, keeps_axes=source.keeps_axes)
        settings = (x.shape, jnp.dtype(x.dtype).name, per, bits)
        decoder = Decoder("quantize", _affine, settings, contraction, False, _groups.packed(x, per, bits))
        return Encoded({}, coded, decoder, _uniform_bound(_groups.size(x, per), top, rounding))

    return _sharded.rounding(operator("quantize", encode, draws=rounding == "stochastic"))


def bits_of_grid(node: Encoded) -> int | None:
    """The bits to which a secure sum is to round the payload of a node, if `quantize` has left that to it."""
    return node.decoder.settings[0] if node.decoder.function is _unrounded else None


def _unrounded(payload, rest, bits):
    return payload["values"]


@_origins.recorded
def qsgd(levels: int, *, norm: Literal["l2", "max"] = "l2", per: Per = None) -> optax.GradientTransformationExtraArgs:
    """Quantizes numbers to their sign and one of s levels of the norm, with stochastic rounding (QSGD).

    Source: Alistarh et al. 2017 (arXiv:1610.02132), section 3.1.

    Guarantees:
      * Unbiased, with omega <= min(d / s^2, sqrt(d) / s) for the Euclidean norm; zeros stay zeros.

    On the wire: `ceil(log2(2 s + 1))` bits a number and 32 a group; `lossless.encode` shortens them further.

    `levels` is s, 1 to 127; 1, 3, 7, 15 ... use all codes of 2, 3, 4, 5 ... bits. Magnitudes are divided by `norm`:
    `"l2"`, the Euclidean norm, as in the paper's analysis, or `"max"`, the largest magnitude, as in its experiments.
    `per` sets the groups with a norm of their own, as in `quantize`.

    >>> signs = qsgd(1)
    >>> message, _ = signs.update(jnp.array([3.0, -4.0]), signs.init(jnp.zeros(2)), key=jax.random.key(0))
    >>> print(message.rest["norm"])
    [5.]
    """
    _validate.at_least_one(
        "qsgd", "levels", levels, "for example, use levels=7 for 4 bits per value, or levels=127 for 8 bits"
    )
    if levels > 127:
        raise ValueError(
            f"qsgd(levels={levels}): levels must be at most 127, so that a value fits into 8 bits. Use fewer levels."
        )
    if norm not in ("l2", "max"):
        raise ValueError(f"qsgd(norm={norm!r}): it must be 'l2' or 'max'.")
    _groups.check("qsgd", per)

    def statistics(y, axis):
        if norm == "max":
            return {"norm": jnp.max(jnp.abs(y), axis, keepdims=True)}
        return {"norm": jnp.sqrt(jnp.sum(y * y, axis, keepdims=True))}

    def omega(d):
        return min(d / levels**2, math.sqrt(d) / levels) if norm == "l2" else d / (4 * levels**2)

    return _signed_levels("qsgd", levels, statistics, per, omega, may_be_empty=norm == "l2")


@_origins.recorded
def terngrad(*, clip: float | None = None, per: Per = None) -> optax.GradientTransformationExtraArgs:
    """Quantizes numbers to -1, 0 or 1 times the largest magnitude, with stochastic rounding (TernGrad).

    Source: Wen et al. 2017 (arXiv:1705.07878), Algorithm 1.

    Guarantees:
      * Unbiased without clipping; zeros stay zeros.

    On the wire: 2 bits a number and 32 a group.

    `clip` first clips magnitudes at so many standard deviations, 2.5 in the paper; the result is then biased. Groups of
    equal numbers are not clipped, since their standard deviation is 0. `per` is that of `quantize`.
    """
    if clip is not None:
        _validate.positive("terngrad", "clip", clip, "use 2.5 as in the paper, or None for no clipping")
    _groups.check("terngrad", per)

    def statistics(y, axis):
        largest = jnp.max(jnp.abs(y), axis, keepdims=True)
        if clip is None:
            return {"norm": largest}
        deviation = jnp.std(y, axis, keepdims=True)
        bound = clip * _tangents.derived_from(deviation, lambda y: _tangents.root(jnp.var(y, axis, keepdims=True)), y)
        return {"norm": jnp.where(bound > 0, jnp.minimum(largest, bound), largest)}

    # E|Q(x) - x|^2 = max|x| |x|_1 - |x|^2, at most (sqrt(d) - 1) / 2 of |x|^2.
    return _signed_levels(
        "terngrad", 1, statistics, per, lambda d: (math.sqrt(d) - 1) / 2 if clip is None else math.inf
    )


@_origins.recorded
def lloyd_max(bits: int, *, per: Per = None) -> optax.GradientTransformationExtraArgs:
    """Quantizes numbers to the 2^b levels with least error for a normal distribution (Lloyd-Max).

    This is the quantizer of EDEN (Vargaftik et al. 2022, arXiv:2108.08842, section 3). The numbers y of a group are
    scaled to variance 1, and each is replaced by the nearest centroid c of the normal distribution. The scale
    S = |y|^2 / <y, c> is sent with the codes, and makes the result unbiased after a random rotation. After `rotate`
    numbers are nearly normal; see `eden`.

    On the wire: b bits a number and 32 a group.

    `bits` is 1 to 8, and `per` that of `quantize`.
    """
    _bits("lloyd_max", bits)
    _groups.check("lloyd_max", per)
    centroids = _centroids(bits)
    bounds = [(a + b) / 2 for a, b in pairwise(centroids)]

    def nearest(y, norm):
        z = y * (1 / jnp.maximum(norm, _TINY))
        if bits > 4:
            return jnp.searchsorted(np.asarray(bounds, np.float32), z, method="scan_unrolled").astype(jnp.uint8)
        return sum((z > bound).astype(jnp.uint8) for bound in bounds)

    def statistics(y, axis):
        norm = jnp.sqrt(jnp.mean(y * y, axis, keepdims=True))
        c = _at(centroids, nearest(y, norm))
        product = jnp.sum(y * c, axis, keepdims=True)
        return {"norm": norm, "scale": jnp.sum(y * y, axis, keepdims=True) / jnp.where(product == 0, 1, product)}

    def encode(x: jax.Array, source: Source) -> Encoded:
        coded = _groups.encode(
            x, per, bits, statistics, lambda y, s, noise: nearest(y, s["norm"]), keeps_axes=source.keeps_axes
        )
        del coded["norm"]
        settings = (x.shape, jnp.dtype(x.dtype).name, per, bits, centroids)
        return Encoded({}, coded, Decoder("lloyd_max", _centroid, settings, False, False, _groups.packed(x, per, bits)))

    return _sharded.by_shards(operator("lloyd_max", encode))


@_origins.recorded
def bin_means(bits: int, *, per: Per = None) -> optax.GradientTransformationExtraArgs:
    """Sorts numbers into 2^b bins and sends the mean of each bin; `parallel.sparseloco` codes its values with it.

    The bins are equally wide between minus and plus twice the root mean square, with an edge at 0; the outermost are
    open. The levels follow the numbers, so none is wasted near 0 after `top_k`. It is a contraction.
    SparseLoCo's authors place their three edges otherwise: at the mean plus -2.25, -0.75 and 0.75 standard deviations.

    On the wire: b bits a number, and 32 for each bin of a group.

    `bits` is 1 to 4, and `per` that of `quantize`.

    >>> from jfed.compress import decode
    >>> print(decode(bin_means(2).update(jnp.array([-3.0, -1.0, 1.0, 2.0, 5.0]), optax.EmptyState())[0]))
    [-3.  -1.   1.5  1.5  5. ]
    """
    if not _validate.is_whole(bits, 1) or bits > 4:
        raise ValueError(
            f"bin_means(bits={bits!r}): bits must be a whole number from 1 to 4. For 5 to 8 bits, use "
            "compress.quantize."
        )
    _groups.check("bin_means", per)
    edges = np.linspace(-2, 2, 2**bits + 1)[1:-1].tolist()

    def code(y, s, noise=None):
        return sum((y > edge * s["norm"]).astype(jnp.uint8) for edge in edges)

    def statistics(y, axis):
        largest = jnp.max(jnp.abs(y), axis, keepdims=True)  # squares of the numbers themselves might not fit float32
        s = {"norm": largest * jnp.sqrt(jnp.mean(jnp.square(y / jnp.maximum(largest, _TINY)), axis, keepdims=True))}
        for i in range(2**bits):
            inside = code(y, s) == i
            s[f"mean {i}"] = jnp.sum(y * inside, axis, keepdims=True) / jnp.maximum(inside.sum(axis, keepdims=True), 1)
        return s

    def encode(x: jax.Array, source: Source) -> Encoded:
        coded = _groups.encode(x, per, bits, statistics, code, keeps_axes=source.keeps_axes)
        del coded["norm"]
        settings = (x.shape, jnp.dtype(x.dtype).name, per, bits)
        decoder = Decoder("bin_means", _bin_mean, settings, True, False, _groups.packed(x, per, bits))
        return Encoded({}, coded, decoder, Bound(1 - 1 / _groups.size(x, per)))

    return _sharded.by_shards(operator("bin_means", encode))


def _uniform_bound(d: int, top: int, rounding: str) -> Bound:
    error = d / (2 * top**2)  # since (max - min)^2 <= 2 |x|^2
    if rounding == "stochastic":
        return Bound(error, unbiased=True)
    return Bound(min(error, 1 - (1 - 1 / top**2) / d))  # the largest changes by 1 / top of itself at most


def _bin_mean(payload, rest, shape, dtype, per, bits):
    def value(c, s):
        return sum(jnp.where(c == i, s[f"mean {i}"], 0) for i in range(2**bits))

    return _groups.decode(rest, value, shape, dtype, per, bits)


def _signed_levels(name, levels, statistics, per, omega, may_be_empty=False):
    width = math.ceil(math.log2(2 * levels + 1))

    def code(y, s, noise):
        # Rounds up with the probability of the fractional part, which is unbiased below 0 as above it.
        level = jnp.floor(y * (levels / jnp.maximum(s["norm"], _TINY)) + noise)
        return jnp.clip(level + levels, 0, 2 * levels).astype(jnp.uint8)

    def encode(x: jax.Array, source: Source) -> Encoded:
        noise = _never_empty.noise(source.noise, x, per, levels) if may_be_empty and source.repeats else source.noise
        coded = _groups.encode(x, per, width, statistics, code, noise, keeps_axes=source.keeps_axes)
        settings = (x.shape, jnp.dtype(x.dtype).name, per, width, levels)
        error = omega(_groups.size(x, per))
        decoder = Decoder(name, _signed, settings, error < 1, False, _groups.packed(x, per, width, levels))
        bound = Bound(error, unbiased=True) if math.isfinite(error) else None
        return Encoded({}, coded, decoder, bound, rounds=_within_norm if name == "terngrad" else True)

    return _sharded.by_shards(operator(name, encode, draws=True))


def _affine(payload, rest, shape, dtype, per, bits):
    def value(c, s):
        c = c.astype(jnp.float32)
        return s["step"] * (c - s["zero"]) if "zero" in s else s["low"] + s["step"] * c

    return _groups.decode(rest, value, shape, dtype, per, bits)


def _signed(payload, rest, shape, dtype, per, width, levels):
    def value(c, s):
        return (c.astype(jnp.float32) - levels) * (s["norm"] / levels)

    return _groups.decode(rest, value, shape, dtype, per, width)


def _within_norm(x, rest, shape, dtype, per, width, levels):
    norm = _groups.decode(rest, lambda c, s: jnp.broadcast_to(s["norm"], c.shape), shape, "float32", per, width)
    return jnp.where(jnp.abs(x.astype(jnp.float32)) > norm, jnp.sign(x) * norm, x)


def _centroid(payload, rest, shape, dtype, per, bits, centroids):
    return _groups.decode(rest, lambda c, s: s["scale"] * _at(centroids, c), shape, dtype, per, bits)


def _at(centroids: tuple[float, ...], code: jax.Array) -> jax.Array:
    return jnp.asarray(centroids, jnp.float32)[code]


@functools.lru_cache(maxsize=8)
def _centroids(bits: int) -> tuple[float, ...]:
    """Returns the levels with least squared error for the standard normal distribution, by Lloyd's algorithm.

    It starts from the levels that are optimal in the limit of many: quantiles of the cube root of the density, which is
    normal with variance 3 (Panter and Dite 1951).
    """
    n, density, below = 2**bits, NormalDist().pdf, NormalDist().cdf
    c = [NormalDist(sigma=math.sqrt(3)).inv_cdf((i + 0.5) / n) for i in range(n)]
    for _ in range(1000):
        edges = [-math.inf, *((a + b) / 2 for a, b in pairwise(c)), math.inf]
        new = [(density(a) - density(b)) / (below(b) - below(a)) for a, b in pairwise(edges)]
        moved = max(abs(a - b) for a, b in zip(c, new, strict=True))
        c = new
        if moved < 1e-7:
            break
    return tuple(c)


def _bits(where: str, bits: int) -> None:
    _validate.at_least_one(where, "bits", bits, "use 1 to 8 bits, or low_precision('bfloat16') for 16 bits")
    if bits > 8:
        raise ValueError(
            f"{where}(bits={bits}): bits must be at most 8. For 16 bits, use compress.low_precision('bfloat16') "
            "instead."
        )
