"""Coordinate-wise robust rules: the median and the trimmed mean.

Both drop the k smallest and the k largest of m values in each coordinate and average the rest (Yin et al. 2018,
arXiv:1803.01498); they differ in k.

On a CPU, XLA sorts one value at a time. For up to 32 clients a sorting network, here Batcher's odd-even merge sort
(1968, Sorting networks and their applications), applies the same minima and maxima to every coordinate, in one pass
over whole vectors. More clients, and large stacks, take such a network in a kernel, `_cpu/_kernels/sorted.h`.

Notation: C slots, m clients present, k dropped at each end.
"""

import itertools
from collections.abc import Callable

import jax
import jax.numpy as jnp
import numpy as np
import optax

from jfed._base import _origins, _validate
from jfed._host._xla_cpu import on_cpu
from jfed.aggregate._columns import Operation, apply
from jfed.aggregate._rows import slots, stateless
from jfed.core import Tree

_ONE_PASS = 32  # slots; above about 40 XLA no longer fuses the network
_SLOW_SORT = 2**13  # numbers in a stack, which XLA takes about a millisecond to sort


@_origins.recorded
def median() -> optax.GradientTransformationExtraArgs:
    """The coordinate-wise median (Yin et al. 2018, arXiv:1803.01498, Definition 1).

    Guarantees:
      * With f < m / 2 malicious clients every coordinate lies between two honest ones.
      * For an even number of clients it is the mean of the middle two; all weights above 0 count the same.

    >>> agg = median()
    >>> aggregate, _ = jax.jit(agg.update)(jnp.array([0.0, 1.0, 3.0, 1e6]), agg.init(0.0), weights=jnp.ones(4))
    >>> print(aggregate)
    2.0
    """
    return _middle(lambda m: jnp.maximum(m - 1, 0) // 2)


@_origins.recorded
def trimmed_mean(trim: float) -> optax.GradientTransformationExtraArgs:
    """Trimmed mean: the coordinate-wise mean without the extremes (Yin et al. 2018, arXiv:1803.01498, Definition 2).

    In each coordinate the `k = floor(trim * m)` largest and smallest of the m values are dropped, the
    others averaged. `trim`, in [0, 0.5), is the largest fraction of malicious clients.

    Guarantees:
      * With f <= k malicious clients every coordinate lies between two honest ones.
      * `trim=0` is the unweighted mean; all weights above 0 count the same.

    Running statistics are trimmed like any coordinate.

    >>> agg = trimmed_mean(0.25)
    >>> aggregate, _ = jax.jit(agg.update)(jnp.array([0.0, 1.0, 3.0, 99.0]), agg.init(0.0), weights=jnp.ones(4))
    >>> print(aggregate)
    2.0
    """
    most = float(np.nextafter(0.5, 0))
    _validate.within(
        "trimmed_mean",
        "trim",
        trim,
        0.0,
        most,
        "it is the fraction trimmed from each end, and for 0.5 use aggregate.median()",
    )

    def dropped(m: jax.Array) -> jax.Array:
        # In floats 0.29 * 100 may be a little less than 29.
        k = jnp.floor(trim * m.astype(float) * (1 + 1e-6)).astype(jnp.int32)
        return jnp.minimum(k, jnp.maximum(m - 1, 0) // 2)

    return _middle(dropped)


def _middle(dropped: Callable[[jax.Array], jax.Array]) -> optax.GradientTransformationExtraArgs:
    """The mean of each coordinate without the `dropped(m)` smallest and largest values."""

    def rule(stack: Tree, weights: jax.Array, ids: jax.Array) -> Tree:
        present = weights > 0
        m = jnp.sum(present, dtype=jnp.int32)
        large = None if present.size <= _ONE_PASS else _SLOW_SORT
        operation = Operation(_mean_in_middle, "mean_in_middle")
        return apply(operation, stack, present, m - 2 * dropped(m), large=large)

    return stateless(rule)


def mean_around_median(stack: Tree, chosen: jax.Array, count: jax.Array) -> Tree:
    """Averages, in each coordinate, the values that are nearest to the median.

    Args:
      stack: leaves [C, ...].
      chosen: [C] bool, the rows that count.
      count: [] int32, how many of their values to average.

    Returns:
      One message, in float32 or better; any numbers if no row is chosen.
    """
    return apply(Operation(_mean_around_median, "mean_around_median"), stack, chosen, count)


def _chosen_first(x: jax.Array, chosen: jax.Array) -> jax.Array:
    """The leaf as a matrix [C, D], with values that a sort puts last in the rows that are not chosen."""
    return jnp.where(chosen.astype(bool)[:, None], x.reshape(chosen.size, -1), jnp.inf)


def _mean_in_middle(x: jax.Array, chosen: jax.Array, count: jax.Array) -> jax.Array:
    count, place = count.astype(jnp.int32), slots(chosen)
    first = (jnp.sum(chosen, dtype=jnp.int32) - count) // 2
    kept = (place >= first) & (place < first + count)
    fast = _by_network if chosen.size <= _ONE_PASS else _by_sort
    total = on_cpu(_chosen_first(x, chosen), kept, cpu=fast, default=_by_sort)
    return (total / jnp.maximum(count, 1).astype(x.dtype)).reshape(x.shape[1:])


def _mean_around_median(x: jax.Array, chosen: jax.Array, count: jax.Array) -> jax.Array:
    m, count, place = jnp.sum(chosen, dtype=jnp.int32), count.astype(jnp.int32), slots(chosen)[:, None]
    ordered = jnp.sort(_chosen_first(x, chosen), axis=0)
    middle = (ordered[(m - 1) // 2] / 2 + ordered[m // 2] / 2)[None]
    # The nearest values are consecutive. They begin after each value that is farther than the one `count` later.
    is_passed = (place < m - count) & (middle - ordered > jnp.roll(ordered, -count, axis=0) - middle)
    first = jnp.sum(is_passed, axis=0)[None]
    total = jnp.sum(jnp.where((place >= first) & (place < first + count), ordered, 0.0), axis=0)
    return (total / jnp.maximum(count, 1).astype(x.dtype)).reshape(x.shape[1:])


def _by_network(x: jax.Array, kept: jax.Array) -> jax.Array:
    """The sum of the sorted rows that `kept` [C] bool selects, in one pass."""
    # XLA fuses all comparisons into one pass only if nothing in it is broadcast; else it may run 15 times slower and
    # compile 20 times longer. No value is a NaN, but the test makes `kept` as large as `x`, under `vmap` as well.
    x, kept = jax.lax.optimization_barrier((x, kept[:, None] & ~jnp.isnan(x)))
    rows = list(x)
    for low, high in itertools.chain(*network(len(rows))):
        rows[low], rows[high] = jnp.minimum(rows[low], rows[high]), jnp.maximum(rows[low], rows[high])
    return sum(jnp.where(yes, row, 0.0) for yes, row in zip(kept, rows, strict=True))


def _by_sort(x: jax.Array, kept: jax.Array) -> jax.Array:
    return jnp.sum(jnp.where(kept[:, None], jnp.sort(x, axis=0), 0.0), axis=0)


def network(n: int) -> list[list[tuple[int, int]]]:
    """A sorting network for n values: layers of pairs (low, high) to put in order, one layer after another.

    >>> network(3)
    [[(0, 1)], [(0, 2)], [(1, 2)]]
    """
    layers = []
    run = 1  # runs of this length are sorted, and merged in pairs
    while run < n:
        step = run
        while step:
            starts = range(step % run, n - step, 2 * step)
            lows = [low for start in starts for low in range(start, min(start + step, n - step))]
            layers.append([(low, low + step) for low in lows if low // (2 * run) == (low + step) // (2 * run)])
            step //= 2
        run *= 2
    return layers
