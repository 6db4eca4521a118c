"""Eigenvalues and Newton's method for a linear model on the host, with a dense or a sparse matrix A.

Notation: E examples, D parameters.
"""

from typing import Any

import numpy as np
from scipy import linalg, sparse
from scipy.sparse.linalg import LinearOperator, cg, eigsh

from jfed.problems._terms import Term

DENSE = 1000  # the side of the largest matrix that is formed and decomposed
_STEPS = 200
_EPSILON = np.finfo(np.float64).eps


def gram(a: Any, weights: np.ndarray) -> np.ndarray:
    """A' diag(weights) A, [D, D]."""
    product = a.T @ (a * weights[:, None])
    return product.toarray() if sparse.issparse(product) else product


def largest_eigenvalue(a: Any, weights: np.ndarray) -> float:
    """That of `gram`."""
    a = a * np.sqrt(weights)[:, None]
    a = a if a.shape[1] <= a.shape[0] else a.T
    side = a.shape[1]
    if side <= DENSE:
        return float(linalg.eigvalsh(gram(a, np.ones(a.shape[0])))[-1])
    product = LinearOperator((side, side), lambda v: a.T @ (a @ v), dtype=float)
    return float(eigsh(product, 1, v0=np.random.RandomState(0).normal(size=side), return_eigenvectors=False)[0])


def least_eigenvalue(a: Any, weights: np.ndarray) -> float:
    """That of `gram`; 0 if it is lost in rounding, or the matrix is too large."""
    if a.shape[1] > DENSE:
        return 0.0
    values = linalg.eigvalsh(gram(a, weights))
    return float(values[0]) if values[0] > 10 * len(values) * _EPSILON * values[-1] else 0.0


def minimised(
    a: Any, y: np.ndarray, weights: np.ndarray, fit: Term, penalty: Term, factor: float
) -> tuple[np.ndarray, float]:
    """The point at which damped Newton steps from 0 end, and its value.

    scipy's minimisers stop when values no longer differ, which leaves x* with half its digits. This goes on while the
    Newton decrement falls.
    """

    def at(x: np.ndarray) -> tuple[float, np.ndarray, np.ndarray, np.ndarray]:
        (loss, slope, curvature), (cost, pull, bend) = fit.on_host(a @ x, y), penalty.on_host(x)
        value = float(np.sum(weights * loss) + factor * np.sum(cost))
        return value, a.T @ (weights * slope) + factor * pull, weights * curvature, factor * np.abs(bend)

    x, before = np.zeros(a.shape[1]), np.inf
    rounding = 8 * _EPSILON * at(x)[0]
    for _ in range(_STEPS):
        value, gradient, *hessian = at(x)
        step = _newton_step(a, gradient, *hessian)
        decrement = gradient @ step
        if decrement <= rounding and not rounding * _EPSILON < decrement < before / 2:
            return x, value
        length, before = 1.0, decrement
        while at(x - length * step)[0] > value - length * decrement / 4 + rounding:
            length /= 2
        x = x - length * step
    if decrement > rounding:
        raise ValueError(
            f"problem: the optimal value f* is not known, since Newton's method has not converged after {_STEPS} steps "
            f"(its decrement is still {decrement:.1e}). Give a larger penalty (a smaller `condition`, if you set "
            "that), or standardise the features."
        )
    return x, at(x)[0]


def _newton_step(a: Any, gradient: np.ndarray, weights: np.ndarray, diagonal: np.ndarray) -> np.ndarray:
    """Solves (gram + diag) step = gradient, with columns scaled to a curvature of 1."""
    size, curvatures = len(gradient), (a * a).T @ weights + diagonal
    scale = 1 / np.sqrt(np.where(curvatures > 0, curvatures, 1))
    if size <= DENSE:
        hessian = (gram(a, weights) + np.diag(diagonal)) * scale[:, None] * scale
        return scale * (linalg.pinvh(hessian, rtol=10 * size * _EPSILON) @ (scale * gradient))

    def times(v: np.ndarray) -> np.ndarray:
        return scale * (a.T @ (weights * (a @ (scale * v))) + diagonal * scale * v)

    return scale * cg(LinearOperator((size, size), times, dtype=float), scale * gradient, rtol=1e-3, maxiter=1000)[0]
