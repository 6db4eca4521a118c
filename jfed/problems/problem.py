"""A problem, and the constants from which theorems take their step sizes.

Notation: N clients, D parameters.
"""

from collections.abc import Callable
from typing import NamedTuple

import jax
import jax.numpy as jnp
import numpy as np

from jfed.core import Population


class Constants(NamedTuple):
    """The curvature of f = mean_i f_i.

    Attributes:
      L: the gradient of f is L-Lipschitz.
      L_i: [N], the same for each client.
      mu: f is mu-strongly convex; 0 if it is not known to be.
      convex: whether all f_i are.
      L_pm: the root of the Hessian variance (Szlendak et al. 2022), if it is known; `L_rms` bounds it.
    """

    L: float
    L_i: np.ndarray
    mu: float
    convex: bool = True
    L_pm: float | None = None

    @property
    def L_max(self) -> float:
        """The largest L_i."""
        return float(np.max(self.L_i))

    @property
    def L_rms(self) -> float:
        """The root of the mean of all L_i^2."""
        return float(np.sqrt(np.mean(np.square(self.L_i))))


class Problem(NamedTuple):
    """Clients, their loss, and its minimum. JAX computes it in float64 if `jax_enable_x64` is on.

    Attributes:
      name: for captions.
      population: the clients.
      loss: `(x, batch, key) -> [B]`, with the penalty.
      constants: L, L_i and mu.
      optimum: [D], a minimiser x*; of a non-convex problem, the stationary point that Newton's method reaches from 0.
      minimum: f* = f(x*).
    """

    name: str
    population: Population
    loss: Callable
    constants: Constants
    optimum: np.ndarray
    minimum: float

    def init(self, key: jax.Array | None = None) -> jax.Array:
        """The first iterate, which is 0 for every key."""
        return jnp.zeros(self.optimum.shape)

    def value(self, x: jax.Array, population: Population | None = None) -> jax.Array:
        """f(x); in a compiled function, give the problem's `population` as an argument, so that it is no constant."""
        examples = jax.tree.map(jnp.asarray, (population or self.population).examples)
        return jnp.sum(weights_of(self.population) * self.loss(x, examples, None))

    def evaluate(self, x: jax.Array, population: Population | None = None) -> dict[str, jax.Array]:
        """Returns `loss` f(x), `suboptimality` f(x) - f*, `squared_gradient_norm` and, if mu > 0, `squared_distance`.

        A suboptimality within the rounding error of f* is reported as that error, for logarithmic axes.
        """
        value, gradient = jax.value_and_grad(self.value)(x, population)
        gap, rounding = value - self.minimum, 8 * jnp.finfo(value.dtype).eps * abs(self.minimum)
        found = {
            "loss": value,
            "suboptimality": jnp.maximum(gap, rounding) if self.constants.convex else gap,
            "squared_gradient_norm": jnp.sum(gradient**2),
        }
        if self.constants.mu > 0:
            found["squared_distance"] = jnp.sum((x - self.optimum) ** 2)
        return found


def rows_of(population: Population) -> list[slice]:
    """The rows of each client."""
    starts, sizes = np.asarray(population.start).tolist(), np.asarray(population.size).tolist()
    return [slice(start, start + size) for start, size in zip(starts, sizes, strict=True)]


def weights_of(population: Population) -> np.ndarray:
    """The weight of each example in f."""
    weights = np.zeros(len(jax.tree.leaves(population.examples)[0]))
    for rows in rows_of(population):
        weights[rows] += 1 / (len(population.size) * (rows.stop - rows.start))
    return weights
