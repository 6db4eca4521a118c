"""Synthetic problems: FedProx's Synthetic(alpha, beta), and quadratics with known optimum and dissimilarity.

In `synthetic` each client labels Gaussian rows with a linear model of its own; alpha is meant to vary the
models, beta the rows (Li et al. 2020, arXiv:1812.06127, section 5.1). In `quadratics` each client has a
quadratic with a prescribed curvature and a prescribed gradient at the common optimum, as in assumption
(A1) of Karimireddy et al. 2020 (arXiv:1910.06378). The data are generated in numpy, seeded by the JAX key.

Notation: N clients, E examples, n_k rows of client k, D dimensions.
"""

from typing import Any

import jax
import jax.numpy as jnp
import numpy as np

from jfed._base import _validate
from jfed.core import Population, Tree
from jfed.data._checks import numpy_generator
from jfed.data.population import from_clients, population

FEATURES, CLASSES = 60, 10
_TRAIN = 0.9
_DEVIATION = np.arange(1, FEATURES + 1) ** -0.6  # variances j ** -1.2


def synthetic(
    key: jax.Array, alpha: float, beta: float, *, num_clients: int = 30, size_factor: int = 1, size_sigma: float = 2.0
) -> tuple[Population, Population]:
    """Generates FedProx's Synthetic(alpha, beta) classification data, as its published code does.

    Client k: `n_k = size_factor (int(lognormal(4, size_sigma)) + 50)`, `u_k ~ N(0, alpha^2)`, `B_k ~ N(0, beta^2)`,
    `v_k[j] ~ N(B_k, 1)`, `W_k [60, 10]` and `b_k [10] ~ N(u_k, 1)`; its rows are `x ~ N(v_k, diag(j^-1.2))`,
    `y = argmax(x W_k + b_k)`.

    Two properties are surprising:

      * alpha and beta are standard deviations. The paper writes `N(0, alpha)` and `N(0, beta)`, which reads as
        variances, but its code, which made the published curves, takes standard deviations. The two agree for 0 and
        1, but not for Synthetic(0.5, 0.5).
      * alpha has no effect. `u_k` is added to all of `W_k` and `b_k`, so it adds the same number to all ten logits of a
        row and changes no label. The published sets differ only in beta.

    The 100 users of pFedMe's Synthetic(0.5, 0.5) are `num_clients=100, size_factor=5` (Dinh et al. 2020,
    arXiv:2006.08848, and its code).

    The published q-FedAvg code (arXiv:1905.10497) has these sizes too, with which a few clients hold most of the rows.
    The accuracies of its paper fit better to the sizes of `num_clients=100, size_sigma=0.8`, about 127 rows on
    average (`experiments/fairness_qfedavg.py`).

    Returns:
      `(train, test)`: `int(0.9 n_k)` random rows of each client, and its other rows; leaves `x` [E, 60] float32 and
      `y` [E] int32, labels in [0, 10).

    >>> train, test = synthetic(jax.random.key(0), 1.0, 1.0)
    >>> train.size.shape, train.examples["x"].shape[1:], int(test.size.min())
    ((30,), (60,), 5)
    """
    _validate.at_least_zero("synthetic", "alpha", alpha, "the FedProx paper uses 0, 0.5 and 1")
    _validate.at_least_zero("synthetic", "beta", beta, "the FedProx paper uses 0, 0.5 and 1")
    _validate.at_least_zero(
        "synthetic", "size_sigma", size_sigma, "FedProx uses 2, and 0 gives all clients the same size"
    )
    rng = numpy_generator("synthetic", key)
    size = _sizes("synthetic", rng, num_clients, size_factor, size_sigma)
    u, b = float(alpha) * rng.standard_normal(num_clients), float(beta) * rng.standard_normal(num_clients)
    v = b[:, None] + rng.standard_normal((num_clients, FEATURES))
    return _labelled(rng, size, v, lambda k: _model(rng, u[k]))


def synthetic_iid(key: jax.Array, *, num_clients: int = 30, size_factor: int = 1) -> tuple[Population, Population]:
    """Generates FedProx's Synthetic-IID data, in which all clients share one model and one distribution of rows.

    The model is `W, b ~ N(0, 1)` and the mean of the rows is 0; all else is as in `synthetic`.
    """
    rng = numpy_generator("synthetic_iid", key)
    size = _sizes("synthetic_iid", rng, num_clients, size_factor)
    model = _model(rng, 0.0)
    return _labelled(rng, size, np.zeros((num_clients, FEATURES)), lambda k: model)


def quadratics(
    key: jax.Array,
    *,
    num_clients: int,
    dimension: int,
    dissimilarity: float,
    curvature: tuple[float, float] = (0.1, 1.0),
    hessian_dissimilarity: float = 1.0,
    noise: float = 0.0,
    examples_per_client: int = 1,
) -> tuple[Population, jax.Array]:
    """Generates clients with quadratic losses `F_i(x) = 1/2 (x - b_i)^T A_i (x - b_i)` and the optimum of their mean.

    Train on them with `quadratic_loss`; the model is an array [D]. F is the mean of all F_i, and x* its optimum.

    Guarantees, up to rounding to float32:
      * `mean_i |grad F_i(x*)|^2 = G^2`, where G is the `dissimilarity`: the G of (A1) at the optimum.
      * The eigenvalues of every `A_i` lie within `curvature = (mu, L)`; with D > 1 and a
        `hessian_dissimilarity` of 0 or 1 both are reached.
      * The mean of a client's examples is `F_i` up to a constant; the gradients of its examples deviate from
        their mean by `noise`: `mean_e |grad f_e(x) - grad F_i(x)|^2 = noise^2` for every x.
      * Curvatures and optimum do not depend on `dissimilarity` and `noise`. The optimum is exact for the
        returned float32 arrays, and each of its coordinates is about 1 in size.

    Args:
      key: random key.
      num_clients: N, at least 2.
      dimension: D.
      dissimilarity: G, at least 0; with 0 all clients have the same optimum.
      curvature: `(mu, L)`, `0 < mu <= L`.
      hessian_dissimilarity: 0 gives all clients the same A, 1 gives each client an A with axes of its own, and values
        between mix the two. If all clients have the same A and number of local steps, FedAvg is unbiased.
      noise: standard deviation of the gradient of an example, at least 0.
      examples_per_client: rows of each client; noise needs two.

    Returns:
      `(population, optimum)`: leaves `A` [E, D, D] and `b` [E, D] float32, and [D] float32.

    >>> population, optimum = quadratics(jax.random.key(0), num_clients=8, dimension=3, dissimilarity=2.0)
    >>> gradients = jax.vmap(jax.grad(lambda x, one: quadratic_loss(x, one, None)[0]), (None, 0))
    >>> each = gradients(optimum, jax.tree.map(lambda leaf: leaf[:, None], population.examples))
    >>> print(jnp.round(jnp.linalg.norm(each.mean(0)), 3), jnp.round(jnp.sum(each**2, 1).mean(), 3))
    0.0 4.0
    """
    where = "quadratics"
    _validate.at_least_one(where, "num_clients", num_clients, "use 2 or more, so that clients can differ")
    _validate.at_least_one(where, "dimension", dimension, "10 is a good start")
    _validate.at_least_one(
        where, "examples_per_client", examples_per_client, "use 1 without gradient noise, and at least 2 with it"
    )
    _validate.at_least_zero(where, "dissimilarity", dissimilarity, "0 gives all clients the same optimum")
    _validate.within(
        where, "hessian_dissimilarity", hessian_dissimilarity, 0.0, 1.0, "0 gives all clients the same Hessian"
    )
    _validate.at_least_zero(where, "noise", noise, "0 means no gradient noise")
    mu, smoothness = curvature
    if not 0 < mu <= smoothness < np.inf:
        raise ValueError(
            f"quadratics(curvature={curvature}): curvature is the pair (mu, L) of strong convexity and smoothness, and "
            "needs 0 < mu <= L. Give finite values such as (0.1, 1.0)."
        )
    for name, value, count in (("dissimilarity", dissimilarity, num_clients), ("noise", noise, examples_per_client)):
        if value > 0 and count < 2:
            raise ValueError(
                f"quadratics({name}={value}): {name} is a spread around a mean, which needs at least two values. Raise "
                f"{'num_clients' if name == 'dissimilarity' else 'examples_per_client'} to 2 or more, or set {name} to "
                "0."
            )
    rng = numpy_generator(where, key)
    shape = (num_clients, dimension)
    optimum = rng.standard_normal(dimension)
    spectrum = np.geomspace(mu, smoothness, dimension) if dimension > 1 else np.array([smoothness])
    own = _rotated(rng, spectrum, num_clients)
    a = (1 - hessian_dissimilarity) * _rotated(rng, spectrum, 1) + hessian_dissimilarity * own
    gradient = float(dissimilarity) * _centred(rng, shape)
    deviation = float(noise) * np.stack([_centred(rng, (examples_per_client, dimension)) for _ in range(num_clients)])
    offset = np.linalg.solve(a[:, None], (gradient[:, None] + deviation)[..., None])[..., 0]
    b = (optimum - offset).astype(np.float32)
    a = np.repeat(a.astype(np.float32)[:, None], examples_per_client, 1)
    rows = {"A": a.reshape(-1, dimension, dimension), "b": b.reshape(-1, dimension)}
    # The optimum of the rounded arrays.
    exact = {name: leaf.astype(np.float64) for name, leaf in rows.items()}
    exact_optimum = np.linalg.solve(exact["A"].sum(0), np.einsum("eij,ej->i", exact["A"], exact["b"]))
    return population(rows, [examples_per_client] * num_clients), jnp.asarray(exact_optimum, jnp.float32)


def quadratic_loss(params: jax.Array, batch: Tree, key: Any) -> jax.Array:
    """Computes the loss `1/2 (x - b)^T A (x - b)` of each example of `quadratics`.

    It has the form of all losses: `(params [D], batch, key) -> [B]`.
    """
    del key
    away = params[None] - batch["b"]
    return jnp.einsum("ei,eij,ej->e", away, batch["A"], away, precision=jax.lax.Precision.HIGHEST) / 2


def _sizes(where: str, rng: np.random.Generator, num_clients: int, size_factor: int, sigma: float = 2.0) -> np.ndarray:
    _validate.at_least_one(where, "num_clients", num_clients, "FedProx uses 30, and pFedMe uses 100")
    _validate.at_least_one(where, "size_factor", size_factor, "FedProx uses 1, and pFedMe uses 5")
    return (rng.lognormal(4.0, sigma, num_clients).astype(np.int64) + 50) * size_factor


def _model(rng: np.random.Generator, mean: float) -> tuple[np.ndarray, np.ndarray]:
    return rng.normal(mean, 1.0, (FEATURES, CLASSES)), rng.normal(mean, 1.0, CLASSES)


def _labelled(rng: np.random.Generator, size: np.ndarray, v: np.ndarray, model: Any) -> tuple[Population, Population]:
    """Draws all clients' rows and labels them by `model(k)`.

    Rows are independent, so the first 90 % of a client's rows are a random part.
    """
    parts: tuple[list, list] = ([], [])
    for k, n in enumerate(size):
        w, b = model(k)
        x = v[k] + _DEVIATION * rng.standard_normal((n, FEATURES))
        y = np.argmax(x @ w + b, axis=1)
        cut = int(_TRAIN * n)
        for part, rows in zip(parts, (slice(None, cut), slice(cut, None)), strict=True):
            part.append({"x": x[rows].astype(np.float32), "y": y[rows].astype(np.int32)})
    return from_clients(parts[0]), from_clients(parts[1])


def _rotated(rng: np.random.Generator, spectrum: np.ndarray, count: int) -> np.ndarray:
    """Draws symmetric matrices [count, D, D] with the given spectrum and random axes."""
    axes, r = np.linalg.qr(rng.standard_normal((count, spectrum.size, spectrum.size)))
    axes *= np.sign(np.diagonal(r, axis1=1, axis2=2))[:, None]  # without this, directions would not be uniform
    return np.einsum("nij,j,nkj->nik", axes, spectrum, axes)


def _centred(rng: np.random.Generator, shape: tuple[int, int]) -> np.ndarray:
    """Draws rows [count, D] that sum to 0 and whose squared norms are 1 on average; a single row is 0."""
    if shape[0] == 1:
        return np.zeros(shape)
    rows = rng.standard_normal(shape)
    rows -= rows.mean(0)
    return rows / np.sqrt(np.mean(np.sum(rows**2, 1)))
