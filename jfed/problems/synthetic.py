"""Quadratic problems with a chosen condition number and heterogeneity.

Notation: N clients, D parameters.
"""

import numpy as np

from jfed._base import _origins, _validate
from jfed._host import _machine
from jfed.core import Population
from jfed.problems.linear import least_squares
from jfed.problems.problem import Problem


@_origins.recorded
def quadratics(
    condition: float = 100.0,
    *,
    num_clients: int,
    dimension: int = 20,
    heterogeneity: float = 1.0,
    hessian_heterogeneity: float = 1.0,
    seed: int = 0,
) -> Problem:
    """Quadratics f_i(x) = (x - b_i)' H_i (x - b_i) / 2, each with L = 1 and mu = 1 / condition, as their mean has.

    Eigenvalues are spaced geometrically. Clients share the eigenvectors of the least and the largest, so averaging
    keeps the condition number. A client holds its function as D examples of least squares.

    Args:
      condition: L / mu.
      num_clients: N, at least 2.
      dimension: D, at least 2.
      heterogeneity: the root of mean_i |grad f_i(x*)|^2; with 0 all clients have the same optimum.
      hessian_heterogeneity: 0 gives all clients the same H, and 1 gives each its own other eigenvectors.
      seed: draws the problem.

    Returns:
      The problem, whose x* is 1 along each eigenvector of the common H.

    >>> constants = quadratics(50, num_clients=4).constants
    >>> round(constants.L / constants.mu)
    50
    """
    _validate.within("quadratics", "condition", condition, 1, 1e10, "100 is a good start")
    _validate.at_least_zero("quadratics", "heterogeneity", heterogeneity, "1 is a good start")
    _validate.within("quadratics", "hessian_heterogeneity", hessian_heterogeneity, 0, 1, "0 makes all Hessians equal")
    _validate.whole_number("quadratics", "num_clients", num_clients, "100 is a good start", low=2)
    _validate.whole_number("quadratics", "dimension", dimension, "20 is a good start", low=2)
    n, d = num_clients, dimension
    if 64 * n * d * d > _machine.host_memory():
        raise ValueError(
            f"quadratics(num_clients={n}, dimension={d}): the clients' Hessians need {64 * n * d * d / 1e9:.3g} GB "
            f"while they are computed, but this machine has {_machine.host_memory() / 1e9:.3g} GB of memory. Lower "
            "dimension or num_clients."
        )
    random = np.random.RandomState(seed)  # numpy never changes this stream
    spectrum = np.diag(np.geomspace(1 / condition, 1, d))
    own = np.tile(np.eye(d), (n, 1, 1))
    own[:, 1:-1, 1:-1] = np.linalg.qr(random.normal(size=(n, d - 2, d - 2)))[0]
    common = np.linalg.qr(random.normal(size=(d, d)))[0]
    hessians = common @ (spectrum + hessian_heterogeneity * (own @ spectrum @ own.mT - spectrum)) @ common.T
    features = np.sqrt(d) * np.linalg.cholesky(hessians).mT

    # Gradients at the optimum are small where the curvature is, so that f* stays near 1 and keeps its digits.
    gradients = features.mT @ random.normal(size=(n, d, 1))
    gradients -= gradients.mean(0)
    gradients *= heterogeneity / np.sqrt(np.sum(gradients**2) / n)
    labels = features @ (common.sum(1)[:, None] - np.linalg.solve(hessians, gradients))

    examples = {"x": features.reshape(n * d, d), "y": labels.ravel()}
    problem = least_squares(Population(examples, d * np.arange(n), np.full(n, d)))  # type: ignore[arg-type]
    deviations = hessians - hessians.mean(0)
    variance = float(np.linalg.eigvalsh((deviations @ deviations).mean(0))[-1])
    constants = problem.constants._replace(mu=1 / condition, L_pm=variance**0.5)
    name = f"quadratics with heterogeneity {heterogeneity:g} of gradients and {hessian_heterogeneity:g} of Hessians"
    return problem._replace(name=name, constants=constants)
