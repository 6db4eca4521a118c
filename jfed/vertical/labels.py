"""Labels that leak through gradients: attacks of a party without labels, and defences of the label holder.

A party is sent a gradient for each example. Those of the two classes differ in length and direction, so that the party
can tell the labels (Li et al. 2022, arXiv:2102.08504). Defences are rules for `Crossing(down=...)`.

Notation: B examples, H numbers in a gradient; two classes, 1 the rarer one.
"""

from collections.abc import Callable

import jax
import jax.numpy as jnp
from jax import lax

from jfed._base import _origins, _validate
from jfed._programs import _nan
from jfed._training import _labels
from jfed.core import Tree


def by_norm(gradients: jax.Array) -> jax.Array:
    """Scores examples by the length of their gradients [B, H]: that of the rarer class is longer."""
    return jnp.linalg.norm(gradients, axis=1)


def by_cosine(gradients: jax.Array, known: jax.Array) -> jax.Array:
    """Scores examples by how alike their gradients [B, H] are to that of a known example of class 1, [H]."""
    lengths = jnp.linalg.norm(gradients, axis=1) * jnp.linalg.norm(known)
    return jnp.matmul(gradients, known, precision="highest") / jnp.maximum(lengths, 1e-30)


def auc(scores: jax.Array, y: Tree) -> jax.Array:
    """The probability that an example of class 1 scores higher than one of class 0; ties count half.

    Examples without a label, -100, do not count. It is NaN if any other has no score.

    >>> print(auc(jnp.array([0.1, 0.4, 0.4, 0.9]), jnp.array([0, 0, 1, 1])))
    0.875
    """
    y, missing = _labels.two("auc", y)
    zero = (y == 0) & ~missing
    zeros, count = jnp.sort(jnp.where(zero, scores, jnp.inf)), jnp.sum(zero)
    below = jnp.searchsorted(zeros, scores) + jnp.minimum(jnp.searchsorted(zeros, scores, side="right"), count)
    found = jnp.mean(below / (2 * count), where=y == 1)
    return _nan.where(jnp.any(jnp.isnan(scores + y) & ~missing), jnp.nan, found)


@_origins.recorded
def max_norm() -> Callable:
    """Stretches each gradient at random along itself, so that all have the expected length of the longest."""

    def rule(gradients: jax.Array, y: jax.Array, real: jax.Array, key: jax.Array) -> jax.Array:
        lengths = jnp.where(real, jnp.linalg.norm(gradients, axis=1), 0.0)
        missing = jnp.square(jnp.max(lengths) / jnp.where(lengths > 0, lengths, 1.0)) - 1.0
        factor = 1.0 + jnp.sqrt(jnp.maximum(missing, 0.0)) * jax.random.normal(key, lengths.shape)
        return jnp.where(real, factor, 0.0)[:, None] * gradients

    return rule


@_origins.recorded
def isotropic(scale: float) -> Callable:
    """Adds Gaussian noise whose expected length is `scale` times that of the longest gradient."""
    _validate.positive("isotropic", "scale", scale, "1 to 4 is usual")

    def rule(gradients: jax.Array, y: jax.Array, real: jax.Array, key: jax.Array) -> jax.Array:
        longest = jnp.max(jnp.where(real, jnp.linalg.norm(gradients, axis=1), 0.0))
        noise = scale * longest / jnp.sqrt(gradients.shape[1]) * jax.random.normal(key, gradients.shape)
        return jnp.where(real[:, None], gradients + noise, 0.0)

    return rule


@_origins.recorded
def marvell(power: float, *, steps: int = 10) -> Callable:
    """Adds the noise that hides the classes best for its power (Marvell, Li et al. 2022, section 4).

    The noise differs by class, and along and across the difference of the classes' mean gradients. Its four variances
    minimise the sum of both Kullback-Leibler divergences between the noisy classes. In a batch with one class alone,
    the noise is isotropic, and its power relates to the longest gradient.

    `power` is the expected squared norm of the noise, relative to the squared distance between the classes' mean
    gradients. Each of the `steps` of the search for the best noise narrows it down to an eighth.
    """
    _validate.positive("marvell", "power", power, "1 to 10 is usual")
    _validate.at_least_one("marvell", "steps", steps, "10 steps are enough to find the optimal noise")

    def rule(gradients: jax.Array, y: jax.Array, real: jax.Array, key: jax.Array) -> jax.Array:
        y, missing = _labels.two("marvell", y)
        gradients = _nan.where(jnp.isnan(y)[:, None], jnp.nan, gradients)
        ones, zeros = real & (y == 1), real & (y == 0) & ~missing
        share = jnp.sum(ones) / jnp.maximum(jnp.sum(real), 1)
        means = [jnp.mean(gradients, 0, where=some[:, None]) for some in (ones, zeros)]
        spreads = [jnp.mean(jnp.var(gradients, 0, where=some[:, None])) for some in (ones, zeros)]
        apart = means[0] - means[1]
        distance = jnp.sum(jnp.square(apart))
        several = jnp.any(ones) & jnp.any(zeros) & (distance > 0)
        share = jnp.where(several, share, 0.5)
        spread_1, spread_0 = (x / jnp.where(several, distance, 1.0) for x in spreads)
        found = distance * _best_noise(power, spread_1, spread_0, share, gradients.shape[1], steps)
        drawn = jax.random.normal(key, gradients.shape)
        direction = apart / jnp.sqrt(jnp.maximum(distance, 1e-30))
        along = jnp.matmul(drawn, direction, precision="highest")[:, None] * direction[None]
        of_class = [jnp.sqrt(jnp.where((y == 1)[:, None], found[i], found[i + 1])) for i in (0, 2)]
        noisy = gradients + of_class[0] * along + of_class[1] * (drawn - along)
        longest = jnp.max(jnp.where(real, jnp.linalg.norm(gradients, axis=1), 0.0))
        alike = gradients + jnp.sqrt(power / gradients.shape[1]) * longest * drawn
        return jnp.where(real[:, None], jnp.where(several, noisy, alike), 0.0)

    return rule


def _best_noise(power: float, v: jax.Array, u: jax.Array, p: jax.Array, d: int, steps: int) -> jax.Array:
    """Variances of the noise [4]: along the difference for classes 1 and 0, then across it for both.

    In the paper's notation l11, l10, l21 and l20, with the spreads v of class 1 and u of class 0, all in units of g,
    the squared difference. With a = l11 + v and b = l10 + u, and c and e across, the noise minimises

        a / b + b / a + 1 / a + 1 / b + (d - 1) (c / e + e / c)

    Across, only the class with the smaller spread needs noise, and at most up to the other's. Given how much, the best
    a / b has a closed form. The minimum over the logarithm of that amount is unique, as the problem is a geometric
    program.
    """
    v, u = jnp.clip(v, 1e-12, 1e6), jnp.clip(u, 1e-12, 1e6)  # beyond, float32 loses the power, or both ends are 0
    low, high, cost = jnp.minimum(v, u), jnp.maximum(v, u), (d - 1) * jnp.where(v < u, p, 1 - p)

    def along(across: jax.Array) -> tuple[jax.Array, jax.Array]:
        """The best a and b for the power that is left."""
        total = jnp.maximum(power - cost * (across - low), 0.0) + p * v + (1 - p) * u  # p a + (1 - p) b
        ratio = jnp.sqrt((total + p) / (total + 1 - p))  # b / a
        ratio = jnp.clip(ratio, p * u / (total - (1 - p) * u), (total / v - p) / (1 - p))  # a >= v, b >= u
        a = total / (p + (1 - p) * ratio)
        return a, ratio * a

    def divergence(across: jax.Array) -> jax.Array:
        a, b = along(across)
        return (jnp.square(a - b) + a + b) / (a * b) + (d - 1) * jnp.square(high - across) / (high * across)

    def narrowed(_: int, ends: tuple[jax.Array, jax.Array]) -> tuple[jax.Array, jax.Array]:
        tried = jnp.linspace(*ends, 17)
        best = jnp.argmin(divergence(jnp.exp(tried)))
        return tried[jnp.maximum(best - 1, 0)], tried[jnp.minimum(best + 1, 16)]

    most = jnp.minimum(high, low + power / jnp.maximum(cost, 1e-12))
    ends = lax.fori_loop(0, steps, narrowed, (jnp.log(low), jnp.log(most)))
    across = jnp.clip(jnp.exp((ends[0] + ends[1]) / 2), low, most)
    a, b = along(across)
    added = across - low
    return jnp.maximum(jnp.stack([a - v, b - u, jnp.where(v < u, added, 0.0), jnp.where(v < u, 0.0, added)]), 0.0)
