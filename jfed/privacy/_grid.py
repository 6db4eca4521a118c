"""The grid to which the clients of a secure sum round an array.

All clients have the same step, and the sum has room for L C levels above 0. The weights are public, so each client gets
a share of these levels by its weight. The range then bounds an update before it is weighted, whatever its client's
size:

    L_i = 1 + floor((L - 1) C w_i / sum of w),    step = range times the largest w_i / L_i

Within the sum, clients vote in a histogram of their largest magnitudes. A client has one vote, or k if it has about k
times the mean weight; exact weights would tell the server who is in which bin. The range rises at once to hold all but
1 / (L + 1) of these magnitudes, since outliers would make a coarse grid noisy for all. With more than 4 bits it falls
only slowly, since a client with many local steps may be absent for some rounds.

Notation: S slots of a cohort, C updates of a sum at most, A arrays, L = 2^(b - 1) - 1 for b bits, w weights.
"""

from typing import NamedTuple

import jax
import jax.numpy as jnp
import numpy as np

from jfed import tree

BITS = range(2, 9)
"""Those of the quantisers whose rounding a sum can do."""

_MOST_LEVELS = 2**14  # of one client, which rounds with 16 further bits
_EDGES = 2.0 ** (np.arange(-7, 9, dtype=np.float32) / 2)  # the upper ends of the histogram's bins, in ranges
_DECAY = 0.98
_FIRST_ROUNDS = 3  # in which a range falls at once, since the first one is a guess
_FEWEST_LEVELS = 8  # below the largest magnitude; a range that leaves fewer falls at once


class Shares(NamedTuple):
    """What each client may send, with a column for each of `BITS`.

    Attributes:
      weight: [S], times the range the largest magnitude of its weighted update.
      votes: [S] uint32, those in the histogram.
      levels: [S, 7], L_i.
      unit: [S, 7], the weight whose range has L levels; the same for all.
    """

    weight: jax.Array
    votes: jax.Array
    levels: jax.Array
    unit: jax.Array


class Round(NamedTuple):
    """What the server knows of a sum beside its values."""

    number: jax.Array
    reports: jax.Array
    most: int  # C
    bits: tuple[int, ...]  # of each array


def levels_of(bits: int) -> int:
    """L."""
    return 2 ** (bits - 1) - 1


def shares(weights: jax.Array, most: int) -> Shares:
    relative = tree.ratio(weights, jnp.max(weights))
    of_heaviest = jnp.sum(relative if most == len(weights) else jax.lax.top_k(relative, most)[0])
    nominal = np.array([[levels_of(bits) for bits in BITS]])
    spare = (nominal - 1) * most
    spare -= spare // 10**5  # more than float32 can add to the sum of the shares
    levels = 1 + jnp.floor(relative[:, None] * spare / jnp.maximum(of_heaviest, 1))
    levels = jnp.minimum(levels, _MOST_LEVELS)
    unit = jnp.max(weights[:, None] * nominal / levels, 0)
    over_mean = tree.ratio(relative * jnp.sum(weights > 0), jnp.sum(relative))
    return Shares(
        weight=jnp.where(weights > 0, weights, 1.0),
        votes=jnp.where(weights > 0, jnp.maximum(jnp.round(over_mean), 1), 0).astype(jnp.uint32),
        levels=levels.astype(jnp.int32),
        unit=jnp.broadcast_to(jnp.where(unit > 0, unit, 1.0), levels.shape),
    )


def report(peaks: jax.Array, beyond: jax.Array, own: Shares, most: int) -> dict:
    """An array of zeros says nothing about its range."""
    bins = jnp.sum(peaks[:, None] > _EDGES[None, :-1], 1)
    is_in_bin = (bins[:, None] == np.arange(len(_EDGES))[None]) & (peaks[:, None] > 0)
    return {"peaks": jnp.where(is_in_bin, own.votes, 0), "beyond": beyond}


def next_ranges(ranges: jax.Array, total: dict, this: Round) -> jax.Array:
    magnitudes = total["peaks"].astype(float) * _EDGES[None]
    from_bin_on = jnp.cumsum(magnitudes[:, ::-1], 1)[:, ::-1]
    levels = np.array([levels_of(bits) + 1 for bits in this.bits])
    needed = jnp.max(jnp.where(from_bin_on > from_bin_on[:, :1] / levels[:, None], _EDGES[None], 0), 1)
    slack = jnp.where(this.number < _FIRST_ROUNDS, 1.0, np.maximum(levels / _FEWEST_LEVELS, 1))
    return jnp.where(needed > 0, ranges * jnp.clip(_DECAY, needed, slack * needed), ranges)
