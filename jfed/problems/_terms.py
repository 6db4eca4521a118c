"""The loss of a prediction z for a label y, and the penalty of a parameter, each with its derivatives in numpy."""

from collections.abc import Callable
from typing import Any, NamedTuple

import jax
import jax.numpy as jnp
import numpy as np


class Term(NamedTuple):
    """An elementwise function."""

    in_jax: Callable
    on_host: Callable[..., tuple[Any, Any, Any]]  # its value, and its first and second derivative
    least: float  # of the second derivative
    most: float


@jax.custom_jvp
def _softplus(z: jax.Array) -> jax.Array:
    """log(1 + e^z), whose derivative does not need it: the logarithm would take as long as the rest of a round."""
    return jnp.logaddexp(z, 0)


_softplus.defjvps(lambda tangent, value, z: tangent * jax.nn.sigmoid(z))


def _logistic(z: np.ndarray, y: np.ndarray) -> tuple[Any, Any, Any]:
    value = np.logaddexp(0, -y * z)
    wrong = -np.expm1(-value)  # the probability of the other class
    return value, -y * wrong, wrong * (1 - wrong)


def _saturating(x: np.ndarray) -> tuple[Any, Any, Any]:
    return x**2 / (1 + x**2), 2 * x / (1 + x**2) ** 2, (2 - 6 * x**2) / (1 + x**2) ** 3


SQUARES = Term(lambda z, y: (z - y) ** 2 / 2, lambda z, y: ((z - y) ** 2 / 2, z - y, np.ones_like(z)), 1.0, 1.0)
LOGISTIC = Term(lambda z, y: _softplus(-y * z), _logistic, 0.0, 0.25)
L2 = Term(lambda x: x**2 / 2, lambda x: (x**2 / 2, x, np.ones_like(x)), 1.0, 1.0)
SATURATING = Term(lambda x: x**2 / (1 + x**2), _saturating, -0.5, 2.0)
