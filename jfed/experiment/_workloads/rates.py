"""The default learning rate of a regression, whose curvature the inputs decide.

A step of SGD on a squared error is stable below 2 / L. For a linear model and batches of B examples, L is about
2 (l + t / B), where l is the largest eigenvalue and t the trace of a client's second moments of the inputs and a 1.
"""

import math
from collections.abc import Mapping, Sequence

import jax
import jax.numpy as jnp
import numpy as np

from jfed.core import Population
from jfed.experiment.options import OPTIONS

_ROWS = 256  # of a client, which tell its moments
_CLIENTS = 16  # those with the largest inputs, whose eigenvalues are computed


def stable(population: Population, moments: Sequence[Sequence[float]] | None) -> float | None:
    """The usual rate, halved until it is at most 1 / L for every client; None unless inputs are rows of floats.

    Args:
      population: the clients, with their training examples.
      moments: the mean and deviation by which the model standardises it, if it does.
    """
    usual, batch_size = OPTIONS["learning_rate"].default, OPTIONS["batch_size"].default
    x = population.examples.get("x") if isinstance(population.examples, Mapping) else None
    if not isinstance(x, np.ndarray | jax.Array) or x.ndim != 2 or not jnp.issubdtype(x.dtype, jnp.floating):
        return None
    x, (mean, deviation) = np.asarray(x), np.asarray(moments or ([0.0], [1.0]), float)
    clients = [
        x[start : start + size : -(-size // _ROWS)]
        for start, size in zip(np.asarray(population.start), np.asarray(population.size), strict=True)
        if size
    ]

    if not clients:
        return None

    def inputs(rows: np.ndarray) -> np.ndarray:
        seen = np.nan_to_num((rows - mean) / deviation, posinf=0, neginf=0)
        return np.c_[seen, np.ones(len(rows))] / math.sqrt(len(rows))

    largest = sorted(clients, key=lambda rows: np.sum(inputs(rows) ** 2))[-_CLIENTS:]
    curvature = max(2 * (np.linalg.norm(one, 2) ** 2 + np.sum(one**2) / batch_size) for one in map(inputs, largest))
    return usual / 2 ** max(math.ceil(math.log2(usual * curvature)), 0)
