"""Selects the k largest of d numbers, as a bitmap, and lists the positions in a bitmap.

The k-th largest magnitude is found bit by bit: positive floats are ordered as their bits are, so at most 31 counts of
the numbers above a threshold determine it, or 63 in float64. In large arrays, a sample first gives two bounds for it,
and only numbers between them are counted repeatedly (Floyd and Rivest 1975). If the sample misleads, or many numbers
are equal, all numbers are counted. This moves few numbers in memory, where a sort moves all.

These searches end when they have found it, so a GPU would wait for its host in every turn. There a search always takes
8 turns of 4 bits, or 16 in float64, and small arrays are sorted.

A GPU selects the same numbers as a CPU.

Notation: d numbers, k kept; word w of a bitmap holds numbers 32 w to 32 w + 31, lowest bit first.
"""

import math

import jax
import jax.numpy as jnp
import numpy as np
from jax import lax

from jfed._base import _noise
from jfed._host import _machine

_FEW = 2**13  # least size of the sample that gives the bounds
_MANY = 2**16  # size of an array from which on a sample is faster
_SORTED = 2**11  # size of an array up to which a GPU sorts it in one kernel
_DIGIT = 4  # bits that a GPU finds in one pass; with more, comparing would take much longer than reading


def largest(x: jax.Array, k: int) -> jax.Array:
    """Returns a bitmap of the k largest magnitudes of `x` [d]; the first of equal ones, and NaN above all.

    >>> print(jax.jit(largest, static_argnums=1)(jnp.array([1.0, -3.0, 2.0, 2.0]), 2))
    [6]
    """
    b = _magnitude(x)
    return _of_threshold(b, k, _kth(b, k) if b.size < _MANY or _machine.host_runs_loops() else _bracketed(b, k))


def few_largest(x: jax.Array, k: int) -> jax.Array:
    """Returns the positions [k] of the numbers that `largest` marks, in two passes over `x` [d] for each."""
    b, index, found = _magnitude(x), jnp.arange(x.size, dtype=jnp.int32), []
    for _ in range(k):
        found.append(jnp.min(jnp.where(b == jnp.max(b), index, x.size)))
        b = jnp.where(index == found[-1], -1, b)
    return jnp.stack(found)


def _of_threshold(b, k, least):
    """Returns a bitmap of the numbers above `least`, and of the first ones equal to it, k in all."""
    above, equal = bitmap(b > least), bitmap(b == least)
    count = lax.population_count(equal).astype(jnp.int32)
    wanted = k - jnp.sum(lax.population_count(above).astype(jnp.int32))
    wanted = jnp.clip(wanted - (jnp.cumsum(count) - count), 0, count)
    before = (jnp.uint32(1) << _bit(equal, wanted).astype(jnp.uint32)) - 1
    return above | jnp.where(wanted == count, equal, equal & before)


def over_sample(x: jax.Array, k: int, stride: int) -> jax.Array:
    """Returns a bitmap of about the k largest magnitudes, by the threshold of a sample of one number in `stride`."""
    sample = _sample(x, stride)
    least = _kth(_magnitude(sample), max(1, round(k * sample.size / x.size)))
    return _of_threshold(_magnitude(x), k, least)


def _sample(x: jax.Array, stride: int) -> jax.Array:
    """Takes one number of each `stride`, at a hashed place, so that all rows and columns of a matrix are sampled."""
    first = jnp.arange(x.size // stride, dtype=jnp.uint32)
    return x[first * stride + _noise.scramble(first) % jnp.uint32(stride)]


def bitmap(mask: jax.Array) -> jax.Array:
    """Packs flags [d] into words [ceil(d / 32)] uint32."""
    short = -mask.shape[0] % 32
    if short:
        mask = jnp.concatenate([mask, jnp.zeros(short, bool)])
    bits = mask.reshape(-1, 32).astype(jnp.uint32) << jnp.arange(32, dtype=jnp.uint32)[None]
    return jnp.sum(bits, axis=1, dtype=jnp.uint32)


def positions(words: jax.Array, k: int, d: int) -> jax.Array:
    """Returns the first k positions in a bitmap, ascending, [k] int32; d in the last ones if it has fewer.

    >>> print(jax.jit(positions, static_argnums=(1, 2))(jnp.array([6], jnp.uint32), 3, 4))
    [1 2 4]
    """
    count = lax.population_count(words).astype(jnp.int32)
    end = jnp.cumsum(count)
    begin = end - count
    # The word that holds entry j is the number of words that end at or before j.
    word = jnp.cumsum(jnp.zeros(k, jnp.int32).at[end].add(1, mode="drop", indices_are_sorted=True))
    found = word < words.shape[0]
    word = jnp.minimum(word, words.shape[0] - 1)
    place = _bit(words[word], jnp.arange(k) - begin[word])
    return jnp.where(found, 32 * word + place, d)


def among_largest(x: jax.Array, k: jax.Array) -> jax.Array:
    """Returns flags [d] of the k largest magnitudes of `x` [d], as `largest`, but k may be traced.

    >>> print(jax.jit(among_largest)(jnp.array([1.0, -1.0, 2.0]), 2))
    [ True False  True]
    """
    b = _magnitude(x)
    words = _of_threshold(b, k, _kth(b, k))
    bits = (words[:, None] >> jnp.arange(32, dtype=jnp.uint32)[None]) & 1
    return (bits == 1).reshape(-1)[: x.size]


def _magnitude(x: jax.Array) -> jax.Array:
    """Returns the bits of |x|, as int64 for float64 and as int32 for all else."""
    floats, bits = (jnp.float64, jnp.int64) if x.dtype == jnp.float64 else (jnp.float32, jnp.int32)
    return lax.bitcast_convert_type(x.astype(floats), bits) & jnp.iinfo(bits).max


def _bracketed(b: jax.Array, k: int) -> jax.Array:
    """Finds the threshold of `_kth` in a large array, with bounds from a sample."""
    d = b.size
    sample = _sample(b, d // _FEW)
    m = sample.size
    margin = 4 * math.sqrt(k / d * (1 - k / d) * m) + 1  # standard deviations of the rank among the sample
    low = _kth(sample, min(m, math.ceil(k / d * m + margin)))
    above_all = jnp.iinfo(b.dtype).max
    high = jnp.where(k / d * m > margin, _kth(sample, max(1, math.floor(k / d * m - margin))), above_all)
    room = min(d, math.ceil(3 * margin / m * d))
    above, between = jnp.sum(b >= high, dtype=jnp.int32), bitmap((b >= low) & (b < high))
    count = jnp.sum(lax.population_count(between).astype(jnp.int32))
    found = (above < k) & (above + count >= k) & (count <= room)
    where = positions(between, room, d)
    few = jnp.where(where < d, b[jnp.minimum(where, d - 1)], 0)
    least = _kth(few, jnp.clip(k - above, 1, room))
    return _kth(b, k, known=(found, least))


def _kth(b: jax.Array, k: int | jax.Array, *, known: tuple[jax.Array, jax.Array] | None = None) -> jax.Array:
    """Finds a threshold that at least k numbers reach, and exactly k unless others equal the k-th largest.

    `b` holds the bits of magnitudes, and `k` may be traced. `known` says whether the threshold is known already, and
    its value.
    """
    if _machine.host_runs_loops():
        return lax.sort(b, is_stable=False)[b.size - k] if b.size <= _SORTED else _kth_by_digits(b, k)

    def narrow(carry):
        i, least, reach = carry
        trial = least | (1 << i)
        count = jnp.sum(b >= trial, dtype=jnp.int32)
        return i - 1, jnp.where(count >= k, trial, least), jnp.where(count >= k, count, reach)

    zero = b.reshape(-1)[0] * 0  # zeros that have the varying type of `b` in a `shard_map`
    begin = (zero + (jnp.iinfo(b.dtype).bits - 2), zero, zero + b.size)
    if known is not None:
        begin = tuple(jnp.where(known[0], there, start) for there, start in zip((-1, known[1], 0), begin, strict=True))
    return lax.while_loop(lambda c: (c[0] >= 0) & (c[2] != k), narrow, begin)[1]


def _kth_by_digits(b: jax.Array, k: int | jax.Array) -> jax.Array:
    """Finds the k-th largest of `b` [d] in a loop of known length; a turn tries all values of the next digit."""
    width = jnp.iinfo(b.dtype).bits
    units = np.array([2**bit for bit in reversed(range(0, width, _DIGIT))], f"uint{width}")

    def narrow(least: jax.Array, unit: jax.Array) -> tuple[jax.Array, None]:
        reach = [(b.astype(unit.dtype) >= least + digit * unit).astype(jnp.int32) for digit in range(1, 2**_DIGIT)]
        # One reduction of all, since XLA would launch a kernel for each of several sums.
        counts = lax.reduce(reach, [np.int32(0)] * len(reach), lambda x, y: list(map(lax.add, x, y)), (0,))
        return least + unit * sum((count >= k).astype(unit.dtype) for count in counts), None

    return lax.scan(narrow, b[0].astype(units.dtype) * 0, units)[0].astype(b.dtype)


def _bit(word: jax.Array, r: jax.Array) -> jax.Array:
    """Returns the index of the set bit that follows r other set bits; any if a word has no more than r."""
    place = jnp.zeros(word.shape, jnp.int32)
    for half in (16, 8, 4, 2, 1):
        low = (word >> place.astype(jnp.uint32)) & jnp.uint32(2**half - 1)
        count = lax.population_count(low).astype(jnp.int32)
        past = r >= count
        r = jnp.where(past, r - count, r)
        place = place + jnp.where(past, half, 0)
    return place
