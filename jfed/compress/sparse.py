"""Sparsification: sends a few numbers of an array and their positions.

Positions are sent as indices of floor(log2 d) + 1 bits or as a bitmap, whichever is smaller; this is known at trace
time. An index may also be d, which marks an empty slot, so it takes one bit more if d is a power of two. Both forms are
padded to whole bytes.

Notation: d numbers, k of them kept, delta of |C(x) - x|^2 <= (1 - delta) |x|^2.
"""

import functools
import math
from typing import Literal

import jax
import jax.numpy as jnp
import optax

from jfed import shuffle
from jfed._base import _noise, _origins, _validate
from jfed._user_code._values import has_value
from jfed.compress import _few, _groups, _never_empty, _scheduled, _select, _sharded, _slots
from jfed.compress._encoded import Bound
from jfed.compress._slots import as_bitmap as as_bitmap
from jfed.compress._slots import by_row as _by_row
from jfed.compress._slots import width as width
from jfed.compress.message import Decoder, Encoded, Source, operator
from jfed.compress.sign import scaled_sign

Method = Literal["exact", "sampled"]
_SAMPLE = 2**15  # least size of a sample


@_origins.recorded
def top_k(
    fraction: optax.ScalarOrSchedule | None = None,
    *,
    block: int | tuple[int, int] | None = None,
    method: Method = "exact",
    k: int | None = None,
    max_fraction: float | None = None,
) -> optax.GradientTransformationExtraArgs:
    """Sends the k numbers of largest magnitude of each array (Aji and Heafield 2017, arXiv:1704.05021).

    Put it in `over_tree` for the largest of the whole model.

    Guarantees:
      * `"exact"`: a contraction with delta = k / d. Of equal magnitudes the first are sent; a NaN counts as largest.
      * `"sampled"`: sends the first k numbers above a threshold, which is estimated from one number in 64. Arrays of
        fewer than two million numbers use a denser sample, of at least 32768; below 65536 numbers it is exact.

    On the wire: k values, and k (floor(log2 d) + 1) or d bits of positions. Later links compress the values.

    Args:
      fraction: k / d, in (0, 1]; at least one number is kept.
      block: ranks each block of so many numbers by itself; the last is padded with zeros and has as many slots as the
        others. A pair, such as (64, 64), cuts matrices into tiles of so many rows and columns, and other arrays into
        blocks of that size.
      method: "sampled" is faster for millions of numbers.
      k: the number to keep, in place of `fraction`. Up to 6 positions are sent as indices of 1, 2 or 4 bytes.
      max_fraction: an upper bound that fixes the shapes. With it, `fraction` may be traced, or a schedule of the extra
        argument `round`. Unused slots hold zeros, and `sent_nbytes` does not count them. A fraction outside
        (0, max_fraction] raises a `ValueError`, or if it is traced makes the message NaN.

    Returns:
      The compressor.

    >>> halves = top_k(0.5)
    >>> message, _ = halves.update(jnp.array([1.0, -3.0, 2.0, 0.0]), halves.init(jnp.zeros(4)))
    >>> print(message.payload["values"], message.rest["positions"])
    [-3.  2.] [6]
    """
    if max_fraction is not None:
        make = functools.partial(top_k, block=block, method=method)
        return _scheduled.bounded(make, "top_k", fraction, max_fraction, k)
    amount = _few.amount_of("top_k", fraction, k)
    sides = () if block is None else block if isinstance(block, tuple) and len(block) == 2 else (block,)
    for side in sides:
        _validate.at_least_one(
            "top_k",
            "block",
            side,
            "use a block length such as 1024, or leave out block= to choose the top k of the whole array",
        )
    if method not in ("exact", "sampled"):
        raise ValueError(f"top_k(method={method!r}): it must be 'exact' or 'sampled'.")
    if k is not None and k <= _few.FEW and not sides and method == "exact":
        return operator("top_k", lambda x, source: _few.largest(x, k))

    def encode(x: jax.Array, source: Source) -> Encoded:
        if len(sides) == x.ndim == 2:
            tile = min(sides[0], x.shape[0]), min(sides[1], x.shape[1])
            found = in_blocks(_tiles(x, *tile), math.prod(tile), source)
            decoder = found.decoder._replace(function=_scatter_tiles, settings=(x.shape, *found.decoder.settings))
            return Encoded(found.payload, found.rest, decoder, found.bound)
        return in_blocks(x, min(int(math.prod(sides)), x.size) if sides else x.size, source)

    def in_blocks(x: jax.Array, b: int, source: Source) -> Encoded:
        d = x.size
        kept = _few.kept(amount, b)

        def of_block(row):
            stride = min(64, b // _SAMPLE) if method == "sampled" else 1
            words = _select.over_sample(row, kept, stride) if stride > 1 else _select.largest(row, kept)
            return _sparse(row, words, kept)

        if source.keeps_axes and d > b and d % b == 0:
            values, positions = _by_row(of_block, _groups.in_blocks(x, b))
        else:
            rows = jnp.pad(x.reshape(-1), (0, -d % b)).reshape(-1, b)
            values, positions = _by_row(of_block, rows[0] if len(rows) == 1 else rows)
        return _message("top_k", x, values, positions, b, contraction=method == "exact" or b < 2 * _SAMPLE)

    compressor = operator("top_k", encode, stacks=True)
    return _sharded.by_shards(compressor, after_others=len(sides) == 1) if sides else compressor


@_origins.recorded
def threshold(least: float, *, capacity: float) -> optax.GradientTransformationExtraArgs:
    """Sends the numbers whose magnitude exceeds a threshold, up to a fixed capacity (adapted from Strom 2015).

    If more numbers exceed it, the largest are sent and the others dropped without notice. With `least=0` a sparse array
    that fits is sent exactly; for a pruned model use `nonzeros`.

    On the wire: as `top_k(capacity)`, including empty slots. `lossless.encode` omits these, unless a later link with
    stochastic rounding has filled them.

    Magnitudes up to `least` are not sent. `capacity` is the number of slots, as a fraction of the array.
    """
    _validate.at_least_zero("threshold", "least", least, "use 0 to send all nonzero values")
    _fraction("threshold", capacity, "capacity")

    def encode(x: jax.Array, source: Source) -> Encoded:
        del source
        d, k = x.size, max(1, math.ceil(capacity * x.size - 1e-9))
        row = x.reshape(-1)
        over = _select.bitmap(~(jnp.abs(row) <= least))  # a NaN is over it
        values, positions = _sparse(row, _select.largest(row, k) & over, k)
        return _message("threshold", x, values, positions, d, contraction=False)

    return operator("threshold", encode, stacks=True)


@_origins.recorded
def random_k(
    fraction: optax.ScalarOrSchedule | None = None,
    *,
    scale: Literal["unbiased", "none"] = "unbiased",
    seed: int = 0,
    k: int | None = None,
    max_fraction: float | None = None,
) -> optax.GradientTransformationExtraArgs:
    """Sends k random coordinates, the same for all senders of a round.

    Source: Konecny et al. 2016 (arXiv:1610.05492), section 3. The mean of n messages keeps the whole variance; the
    Rand-k of convergence theorems is `rand_k`.

    Guarantees:
      * Linear: the sum of messages decodes to the sum of updates, so messages can be summed before decoding.
      * `scale="unbiased"` multiplies by d / k: omega = d / k - 1. `"none"` does not: a contraction in expectation with
        delta = k / d, as `error_feedback` needs.

    On the wire: k values, and the seed of the positions.

    Args:
      fraction: k / d, rounded up.
      scale: "unbiased" or "none".
      seed: determines the positions, with the extra argument `round`.
      k: the number of coordinates, in place of `fraction`.
      max_fraction: an upper bound that fixes the shapes, as in `top_k`. `fraction` may then be traced or a schedule.

    Returns:
      The compressor.
    """
    if max_fraction is not None:
        make = functools.partial(random_k, scale=scale, seed=seed)
        return _scheduled.bounded(make, "random_k", fraction, max_fraction, k)
    amount = _few.amount_of("random_k", fraction, k)
    if scale not in ("unbiased", "none"):
        raise ValueError(f"random_k(scale={scale!r}): it must be 'unbiased' or 'none'.")

    salt = _noise.seeded(seed)

    def encode(x: jax.Array, source: Source) -> Encoded:
        d, kept = x.size, _few.kept(amount, x.size)
        words = _noise.scramble(source.shared ^ salt)
        if source.repeats:
            words, factors = _never_empty.seed(words, lambda words: _drawn(words, kept, d), x, kept)
            x = factors * x if scale == "unbiased" else x
        values = _few.at_shuffled(x, _drawn(words, kept, d)) * (d / kept if scale == "unbiased" else 1.0)
        settings = (x.shape, jnp.dtype(x.dtype).name)
        contraction = scale == "none" or d < 2 * kept
        bound = Bound.of_keeping(kept / d, scale == "unbiased")
        bound = bound._replace(covariance=bound.error if bound.unbiased else 0.0)
        decoder = Decoder("random_k", _scatter_drawn, settings, contraction, linear=True)
        return Encoded({"values": values}, {"seed": words}, decoder, bound)

    return operator("random_k", encode, shares=True)


@_origins.recorded
def ternary(fraction: float, *, method: Method = "exact") -> optax.GradientTransformationExtraArgs:
    """Sends the k numbers of largest magnitude as plus or minus their mean magnitude (sparse ternary compression).

    Sattler et al. 2019 (arXiv:1903.02891), Algorithm 1: `top_k`, then `scaled_sign` of the values; a contraction.

    A zero among the k numbers becomes plus the mean. Empty slots of `"sampled"` count as zeros in the mean.

    On the wire: k bits of signs, 32 of the mean, and positions, which `lossless.encode` shortens to the paper's Golomb
    code.

    Arguments are those of `top_k`; with `"sampled"` it is no contraction.
    """
    has_value("ternary", "fraction", fraction, "Give a Python float, such as 0.01")
    return optax.chain(top_k(fraction, method=method), scaled_sign())


def _sparse(row: jax.Array, words: jax.Array, k: int) -> tuple[jax.Array, jax.Array]:
    """Returns the values [k] at the positions in a bitmap, 0 in empty slots, and the packed positions."""
    d = row.shape[0]
    positions = _select.positions(words, k, d)
    values = jnp.where(positions < d, row[jnp.minimum(positions, d - 1)], 0)
    return values, _slots.packed(positions, d)


def _message(name: str, x: jax.Array, values: jax.Array, positions: jax.Array, b: int, *, contraction: bool) -> Encoded:
    places = _groups.Places(-(-x.size // b), b, values.shape[-1])
    settings = (x.shape, jnp.dtype(x.dtype).name, b, places.k)
    bound = Bound.of_keeping(places.k / b) if contraction else None
    decoder = Decoder(name, _scatter, settings, contraction, linear=False, packed=(("positions", places),))
    return Encoded({"values": values}, {"positions": positions}, decoder, bound)


def _scatter(payload, rest, shape, dtype, b, k):
    d, values = math.prod(shape), payload["values"]

    def of_block(values, packed):
        positions = _slots.unpacked(packed, b, k)
        return jnp.zeros(b, values.dtype).at[positions].set(values, mode="drop")

    blocks = _by_row(of_block, values, rest["positions"])
    return (blocks if blocks.size == d else blocks.reshape(-1)[:d]).reshape(shape).astype(dtype)


def _tiles(x: jax.Array, height: int, width: int) -> jax.Array:
    """Cuts a matrix, padded with zeros, into tiles [down, across, height, width]."""
    x = jnp.pad(x, ((0, -x.shape[0] % height), (0, -x.shape[1] % width)))
    return x.reshape(-1, height, x.shape[1] // width, width).swapaxes(1, 2)


def _scatter_tiles(payload, rest, shape, *settings):
    tiles = _scatter(payload, rest, *settings).swapaxes(1, 2)
    return tiles.reshape(tiles.shape[0] * tiles.shape[1], -1)[: shape[0], : shape[1]]


def _scatter_drawn(payload, rest, shape, dtype):
    d, values = math.prod(shape), payload["values"]
    flat = jnp.zeros(d, values.dtype).at[_drawn(rest["seed"], values.shape[0], d)].set(values, unique_indices=True)
    return flat.reshape(shape).astype(dtype)


def _drawn(words: jax.Array, k: int, d: int) -> jax.Array:
    """Draws k different positions below d, the first ones of a shuffle."""
    return shuffle.position(shuffle.draw(words), jnp.arange(k, dtype=jnp.int32), d)


def _fraction(where: str, value: float, name: str = "fraction") -> None:
    has_value(where, name, value, "Give a Python float, such as 0.01")
    if not 0 < value <= 1:
        raise ValueError(
            f"{where}({name}={value!r}): {name} must lie in (0, 1]. For example, use 0.01 to keep 1 % of the "
            "coordinates."
        )
