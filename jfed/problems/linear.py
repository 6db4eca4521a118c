"""Least squares and logistic regression on the clients of a data set.

Notation: E examples with features a and a label y, D parameters x, lambda the factor of the penalty.
"""

from collections.abc import Callable, Mapping
from typing import Any

import jax
import jax.numpy as jnp
import numpy as np

from jfed._base import _marks, _origins, _validate
from jfed._cpu._kernels import sparse
from jfed._host import _machine
from jfed.core import Population, Tree
from jfed.problems._terms import L2, LOGISTIC, SATURATING, SQUARES, Term
from jfed.problems.problem import Constants, Problem, rows_of, weights_of

_SPARSE = 0.5  # the share of nonzeros up to which a CPU multiplies sparse rows faster
_SMALL, _LARGE = (
    2**16,
    2**28,
)  # numbers of a matrix that is not worth the kernels, and of one that stays sparse anywhere


@_origins.recorded
def least_squares(clients: Population, penalty: float = 0.0, *, features: Any = None) -> Problem:
    """Least squares: the mean of (a x - y)^2 / 2, plus lambda |x|^2 / 2.

    Beyond 1000 features, mu is only the lower bound lambda.

    Args:
      clients: their examples are `{"x": [E, ...], "y": [E]}`.
      penalty: lambda.
      features: a matrix of scipy or numpy; examples then have the numbers of its rows under "row", in place of "x".

    Returns:
      The problem.

    >>> examples = {"x": np.array([[1.0], [2.0]]), "y": np.array([3.0, 6.0])}
    >>> problem = least_squares(Population(examples, np.array([0, 1]), np.array([1, 1])))
    >>> print(problem.optimum, problem.constants.L_i)
    [3.] [1. 4.]
    """
    a, y = _arrays("least_squares", clients, features)
    return _problem("least squares with an L2 penalty", clients, a, y, SQUARES, L2, penalty)


@_origins.recorded
def logistic(
    clients: Population, penalty: float | None = None, *, condition: float | None = None, features: Any = None
) -> Problem:
    """Logistic regression: the mean of log(1 + exp(-y a x)), plus lambda |x|^2 / 2.

    Args:
      clients: their examples are `{"x": [E, ...], "y": [E]}`. Of the two labels, the larger is y = 1 and the other -1.
      penalty: lambda, which is mu; by default 0.001. With 0 there may be no minimiser, and f* is the infimum.
      condition: L / mu, which then decides lambda.
      features: a matrix of scipy or numpy; examples then have the numbers of its rows under "row", in place of "x".

    Returns:
      The problem.
    """
    from jfed.problems import _solve

    a, y = _arrays("logistic", clients, features)
    if condition is not None:
        if penalty is not None:
            raise ValueError(
                f"logistic(penalty={penalty}, condition={condition}): the condition number determines the penalty, so "
                "the two cannot be given together. Leave out one of them."
            )
        if not condition > 1:
            raise ValueError(
                f"logistic(condition={condition}): the condition number must be above 1. Give a number such as 1e4."
            )
        penalty = LOGISTIC.most * _solve.largest_eigenvalue(a, weights_of(clients)) / (condition - 1)
    name = "logistic regression with an L2 penalty"
    return _problem(name, clients, a, _signs("logistic", y), LOGISTIC, L2, 1e-3 if penalty is None else penalty)


@_origins.recorded
def nonconvex_logistic(clients: Population, penalty: float = 0.1, *, features: Any = None) -> Problem:
    """Logistic regression with the non-convex penalty lambda sum_j x_j^2 / (1 + x_j^2), as in the EF21 paper.

    Args:
      clients: their examples are `{"x": [E, ...], "y": [E]}`. Of the two labels, the larger is y = 1 and the other -1.
      penalty: lambda.
      features: a matrix of scipy or numpy; examples then have the numbers of its rows under "row", in place of "x".

    Returns:
      The problem, whose f* may be a local minimum.
    """
    a, y = _arrays("nonconvex_logistic", clients, features)
    name = "logistic regression with a non-convex penalty"
    return _problem(name, clients, a, _signs("nonconvex_logistic", y), LOGISTIC, SATURATING, penalty)


def _arrays(where: str, clients: Population, features: Any) -> tuple[Any, np.ndarray]:
    """The features, dense or sparse as suits them, and the labels."""
    from scipy.sparse import csr_array, issparse

    _validate.parts(where, population=clients)
    examples, leaf = clients.examples, "x" if features is None else "row"
    if not isinstance(examples, Mapping) or not {leaf, "y"} <= examples.keys() or np.ndim(examples["y"]) != 1:
        raise ValueError(
            f"{where}(clients): the examples must be a dict with the keys {leaf!r} and 'y', where 'y' is a vector with "
            "one label for each example."
        )
    if np.min(clients.size) == 0:
        raise ValueError(
            f"{where}(clients): client {np.argmin(clients.size)} has no examples. Split the data among fewer clients, "
            "so that each has at least one example."
        )
    y = np.asarray(examples["y"], np.float64)
    if features is None:
        _validate.one_input(f"{where}(clients)", examples["x"])
        a: Any = np.asarray(examples["x"], np.float64).reshape(len(y), -1)
    else:
        a = csr_array(features, dtype=np.float64)[np.asarray(examples["row"])]
    numbers, size = a.data if issparse(a) else a, len(y) * a.shape[1]
    if not (np.isfinite(numbers).all() and np.isfinite(y).all()):
        raise ValueError(
            f"{where}(clients): the features or labels contain a value that is not finite (NaN or infinity). Fill in "
            "those values, or remove their examples."
        )
    if not numbers.any():
        raise ValueError(
            f"{where}(clients): all features are 0, so there is nothing to fit. Pass data with at least one nonzero "
            "feature."
        )
    if size > (_LARGE if _machine.on_accelerator() else _SMALL) and np.count_nonzero(numbers) <= _SPARSE * size:
        return csr_array(a), y
    return a.toarray() if issparse(a) else a, y


def _signs(where: str, y: np.ndarray) -> np.ndarray:
    labels = np.unique(y)
    if len(labels) != 2:
        raise ValueError(
            f"{where}(clients): binary classification needs exactly two classes, but the data have {len(labels)}. Pass "
            "data with two different labels, or use problems.least_squares."
        )
    return np.where(y == labels[1], 1.0, -1.0)


def _problem(name: str, clients: Population, a: Any, y: np.ndarray, fit: Term, penalty: Term, factor: float) -> Problem:
    from jfed.problems import _solve

    _validate.at_least_zero("problem", "penalty", factor, "0.001 is a good start")
    weights, parts = weights_of(clients), [a[rows] for rows in rows_of(clients)]
    of_clients = np.array([_solve.largest_eigenvalue(part, np.ones(part.shape[0])) / part.shape[0] for part in parts])
    least = factor * penalty.least + (fit.least * _solve.least_eigenvalue(a, weights) if fit.least else 0.0)
    constants = Constants(
        L=fit.most * _solve.largest_eigenvalue(a, weights) + factor * penalty.most,
        L_i=fit.most * of_clients + factor * penalty.most,
        mu=max(least, 0.0),
        convex=least >= 0,
    )
    inputs, predictions = _inputs(a)

    def loss(x: jax.Array, batch: Tree, key: jax.Array | None = None) -> jax.Array:
        return fit.in_jax(predictions(x, batch), batch["y"]) + factor * jnp.sum(penalty.in_jax(x))

    places: list[Any] = [np.asarray(x, np.int32) for x in (clients.start, clients.size)]
    population = Population(inputs | {"y": y}, *places)
    optimum, minimum = _solve.minimised(a, y, weights, fit, penalty, factor)
    return Problem(
        f"{name} of {factor:.4g}", population, _marks.add(loss, independent=True), constants, optimum, minimum
    )


def _inputs(a: Any) -> tuple[dict[str, np.ndarray], Callable[[jax.Array, Tree], jax.Array]]:
    """What examples hold of the features, and the function from parameters and a batch to a x."""
    if isinstance(a, np.ndarray):
        return {"x": a}, lambda x, batch: jnp.matmul(batch["x"], x, precision="highest")
    a.check_format()
    if a.nnz >= 2**31:
        raise ValueError(
            f"problem: the features have {a.nnz:,} nonzeros, more than int32 can index. Use fewer examples."
        )
    matrix = sparse.Matrix(a.indptr.astype(np.int32), a.indices.astype(np.int32), a.data)

    def predictions(x: jax.Array, batch: Tree) -> jax.Array:
        if x.shape != a.shape[1:]:
            raise ValueError(
                f"problem.loss(x of shape {x.shape}): x must be a vector with one weight for each of the {a.shape[1]} "
                "features. Use problem.init() as the initial parameters."
            )
        return sparse.product(matrix, batch["row"], x)

    return {"row": np.arange(a.shape[0], dtype=np.int32)}, predictions
