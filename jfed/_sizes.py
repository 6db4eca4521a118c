"""How unequal the clients of a population are, from which an accelerator's programs take their shapes.

A compiled round gets the sizes of its clients as arguments, so whoever starts it describes them beforehand, by a
`Spread`. Any spread gives the same results, up to rounding.
"""

import contextlib
import dataclasses
from typing import Any, NamedTuple

import jax
import numpy as np

from jfed import _machine

SHARES = (1.0, 7 / 8, 3 / 4, *(2.0**-i for i in range(1, 13)))
"""Of the clients that have at least the sizes of a `Spread`."""


class Spread(NamedTuple):
    """The sizes of a population's clients."""

    relative: tuple[float, ...]  # the size for each of `SHARES`, over the mean size
    mean: int = 0  # of a `Source`, whose cohorts do not show it; else 0


_ASSUMED = (0.15, 0.5, 0.63, 0.88, 1.24, 1.57, 1.9, 2.24, 2.59, 2.96, 3.34, 3.74, 4.15, 4.59, 5.05)
"""Where sizes cannot be read: those of a log-normal distribution with sigma = 0.5."""

_MOST = 2**14  # clients whose sizes are sorted
_EQUAL = 0.1  # the deviation of sizes over their mean, below which clients count as equal

_current = jax.make_user_context(default_value=None)  # of JAX, so that it keeps the traces of different spreads apart


def mean_size(population: Any) -> int:
    """The rows of examples for each client, which shapes tell even if sizes are traced; 0 if that is not known."""
    rows = [np.shape(leaf)[0] for leaf in jax.tree.leaves(population.examples) if np.ndim(leaf)]
    if not rows:
        return 0 if _current.value is None else _current.value.mean
    return max(rows[0] // np.shape(population.size)[0], 1)


def measured(population: Any) -> Spread | None:
    """The spread of a `Population` or a `Source`; None on a CPU, and if its sizes cannot be read."""
    size = getattr(population, "size", None)
    is_readable = isinstance(size, np.ndarray | jax.Array) and not isinstance(size, jax.core.Tracer)
    if not is_readable or not _machine.on_accelerator() or not getattr(size, "is_fully_addressable", True):
        return None
    sizes = np.asarray(size)
    if sizes.ndim != 1 or not sizes.any():
        return None
    quantiles = np.quantile(sizes[:: -(-sizes.size // _MOST)], 1 - np.array(SHARES), method="higher")
    has_examples = bool(jax.tree.leaves(getattr(population, "examples", ())))
    mean = mean_size(population) if has_examples else max(round(float(sizes.mean())), 1)
    return Spread(tuple(round(float(x), 3) for x in quantiles / max(mean, 1)), 0 if has_examples else mean)


def of_run(population: Any) -> Spread | None:
    """The spread with which a run is compiled: that of an outer run, or the nearest of a few gamma distributions.

    So the partitions of most seeds share one program.
    """
    own = measured(population) if _current.value is None else None
    if own is None:
        return _current.value
    from scipy.special import gammainccinv

    sizes = np.asarray(population.size)[:: -(-len(population.size) // _MOST)]
    if sizes.std() < _EQUAL * sizes.mean():
        return own._replace(relative=(1.0,) * len(SHARES))
    shape = 2.0 ** round(np.log2(sizes.mean() ** 2 / sizes.var()))
    return own._replace(relative=tuple(round(float(x), 3) for x in gammainccinv(shape, SHARES) / shape))


def using(spread: Spread | None) -> contextlib.AbstractContextManager:
    """Within this block, this thread traces its cohorts for a spread."""
    return contextlib.nullcontext() if spread is None else _current(spread)


def typical(population: Any) -> np.ndarray:
    """The size of a client for each of `SHARES`, as far as it is known while a cohort is made."""
    spread = _current.value or measured(population) or Spread(_ASSUMED)
    return np.maximum(np.round(np.array(spread.relative) * mean_size(population)), 1).astype(np.int32)


def kept(drawn: Any, before: Any) -> Any:
    """A new `Drawn` of a cohort, with what the one before it knows of the clients' steps."""
    return dataclasses.replace(drawn, usual_steps=before.usual_steps, typical_steps=before.typical_steps)
