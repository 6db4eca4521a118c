"""How unequal the clients of a population are, from which an accelerator's programs take their shapes.

A compiled round gets the sizes of its clients as arguments, so whoever starts it describes them beforehand, by a
`Spread`. Any spread gives the same results, up to rounding.
"""

import contextlib
import dataclasses
from typing import Any, NamedTuple

import jax
import numpy as np

from jfed._base import _tracing
from jfed._host import _machine

SHARES = (1.0, 7 / 8, 3 / 4, *(2.0**-i for i in range(1, 13)))
"""Of the clients that have at least the sizes of a `Spread`."""


class Spread(NamedTuple):
    """The sizes of a population's clients."""

    relative: tuple[float, ...]  # the size for each of `SHARES`, over the mean size
    mean: int = 0  # of a `Source`, whose cohorts do not show it; else 0


_ASSUMED = (0.15, 0.5, 0.63, 0.88, 1.24, 1.57, 1.9, 2.24, 2.59, 2.96, 3.34, 3.74, 4.15, 4.59, 5.05)
"""Where sizes cannot be read: those of a log-normal distribution with sigma = 0.5."""

_EQUAL = 0.1  # the deviation of sizes over their mean, below which clients count as equal


def mean_size(population: Any) -> int:
    """The rows of examples for each client, which shapes tell even if sizes are traced; 0 if that is not known."""
    rows = [np.shape(leaf)[0] for leaf in jax.tree.leaves(population.examples) if np.ndim(leaf)]
    if not rows:
        return 0 if _tracing.now().spread is None else _tracing.now().spread.mean
    return max(rows[0] // np.shape(population.size)[0], 1)


def of_run(population: Any) -> Spread | None:
    """The spread with which a run is compiled: that of an outer run, or the nearest of a few gamma distributions.

    So the partitions of most seeds share one program. It is None on a CPU, and if the sizes cannot be read.
    """
    if _tracing.now().spread is not None:
        return _tracing.now().spread
    size = getattr(population, "size", None)
    is_readable = isinstance(size, np.ndarray | jax.Array) and not isinstance(size, jax.core.Tracer)
    if not is_readable or not _machine.on_accelerator() or not getattr(size, "is_fully_addressable", True):
        return None
    sizes = np.asarray(size)
    if sizes.ndim != 1 or not sizes.any():
        return None
    has_examples = bool(jax.tree.leaves(getattr(population, "examples", ())))
    return Spread(_relative(sizes), 0 if has_examples else max(round(float(sizes.mean())), 1))


def _relative(sizes: np.ndarray) -> tuple[float, ...]:
    from scipy.special import gammainccinv

    if sizes.std() < _EQUAL * sizes.mean():
        return (1.0,) * len(SHARES)
    shape = 2.0 ** round(np.log2(sizes.mean() ** 2 / sizes.var()))
    return tuple(round(float(x), 3) for x in gammainccinv(shape, SHARES) / shape)


def using(spread: Spread | None) -> contextlib.AbstractContextManager:
    """Within this block, this thread traces its cohorts for a spread."""
    return contextlib.nullcontext() if spread is None else _tracing.changed(spread=spread)


def typical(population: Any) -> np.ndarray:
    """The size of a client for each of `SHARES`, as far as it is known while a cohort is made."""
    spread = of_run(population) or Spread(_ASSUMED)
    return np.maximum(np.round(np.array(spread.relative) * mean_size(population)), 1).astype(np.int32)


def kept(drawn: Any, before: Any) -> Any:
    """A new `Drawn` of a cohort, with what the one before it knows of the clients' steps."""
    return dataclasses.replace(drawn, usual_steps=before.usual_steps, typical_steps=before.typical_steps)
