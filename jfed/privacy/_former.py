"""The defaults of version 0.6 for privacy, by which the runs that it began go on.

A program makes its method before it opens a run folder, so a mechanism chooses its rules when its round is traced.
"""

from typing import Any

import jax
import jax.numpy as jnp

from jfed import _marks, tree
from jfed._training import _declaration
from jfed.core import Algorithm
from jfed.privacy import _grid, _norms

applies = jax.make_user_context(default_value=False)
"""Whether these defaults hold now. It is a context of JAX, which keeps the traces of both apart."""

_RATE = 0.25  # of the logarithm of a norm, after the first round
_CHANGE = 16.0  # of a range in a round, at most
_HEADROOM = 1.25  # of a range over the root mean square of the clients' largest magnitudes


def continued(algorithm: Algorithm) -> Algorithm:
    """The same method, whose rounds have these defaults."""

    def round_fn(*arguments: Any, **named: Any) -> Any:
        with applies(True):
            return algorithm.round(*arguments, **named)

    return _declaration.wrapped(algorithm, round=_marks.in_place_of(algorithm.round, round_fn))


class Median:
    """Clips at the median norm whatever the noise; it stands for a `_norms.ByNoise`."""

    def factor(self, typical: jax.Array, numbers: int, t: jax.Array, votes: _norms.Votes) -> jax.Array:
        """The clipping norm over the median."""
        return jnp.ones(())

    def rate(self, t: jax.Array, votes: _norms.Votes) -> jax.Array:
        """The weight of the votes of round t."""
        return jnp.where(t == 0, 1.0, _RATE)


def _shares(weights: jax.Array, most: int) -> _grid.Shares:
    """All clients have the levels and the range of the heaviest."""
    heaviest = jnp.where(jnp.max(weights) > 0, jnp.max(weights), 1.0)
    levels = jnp.tile(jnp.array([_grid.levels_of(bits) for bits in _grid.BITS], jnp.int32), (len(weights), 1))
    votes = (weights > 0).astype(jnp.uint32)
    return _grid.Shares(jnp.full(len(weights), heaviest), votes, levels, jnp.full(levels.shape, heaviest))


def _report(peaks: jax.Array, beyond: jax.Array, own: _grid.Shares, most: int) -> dict:
    return {"peaks": jnp.ceil(jnp.minimum(peaks, _CHANGE) ** 2 * _unit_of_peaks(most)).astype(jnp.uint32)}


def _next_ranges(ranges: jax.Array, total: dict, this: _grid.Round) -> jax.Array:
    usual = jnp.sqrt(tree.ratio(total["peaks"].astype(float) / _unit_of_peaks(this.most), this.reports))
    return jnp.where(total["peaks"] > 0, ranges * jnp.clip(_HEADROOM * usual, 1 / _CHANGE, _CHANGE), ranges)


def _unit_of_peaks(most: int) -> float:
    return 2.0 ** (31 - most.bit_length()) / _CHANGE**2


GRID = _grid.Rule(_shares, _report, _next_ranges)
