"""The optimum of a problem is scipy's, its constants bound its Hessians, and sparse rows compute like dense ones."""

import jax
import jax.numpy as jnp
import numpy as np
import pytest
from helpers.cases import cases
from helpers.float64 import enable_x64
from scipy import optimize, sparse

from jfed import core, problems
from jfed._cpu._kernels.sparse import Matrix, product
from jfed.problems import _solve, linear

RANDOM = np.random.default_rng(0)
SIZES = np.array([10, 40, 30])
X = RANDOM.normal(size=(80, 7)) * (RANDOM.random((80, 7)) < 0.4)
Y = RANDOM.choice([1.0, 2.0], 80)
CLIENTS = core.Population({"x": X, "y": Y}, SIZES.cumsum() - SIZES, SIZES)
LOSSES = {
    "least_squares": lambda x: (X @ x - Y) ** 2 / 2 + 0.01 * x @ x / 2,
    "logistic": lambda x: np.log(1 + np.exp((3 - 2 * Y) * (X @ x))) + 0.01 * x @ x / 2,
    "nonconvex_logistic": lambda x: np.log(1 + np.exp((3 - 2 * Y) * (X @ x))) + 0.01 * np.sum(x * x / (1 + x * x)),
}


@pytest.fixture(autouse=True)
def float64():
    with enable_x64(True):
        yield


def of_clients(name, x):
    return np.array([part.mean() for part in np.split(LOSSES[name](x), SIZES.cumsum()[:-1])])


def gradients(name, x):
    return np.array([of_clients(name, x + 1e-30j * step).imag * 1e30 for step in np.eye(7)]).T


@pytest.mark.parametrize("large", cases(False, further=[True]))
@pytest.mark.parametrize("name", LOSSES)
def test_the_minimum_is_that_of_scipy_and_the_constants_are_those_of_the_hessians(name, large, monkeypatch):
    if large:
        monkeypatch.setattr(_solve, "DENSE", 2)
        monkeypatch.setattr(linear, "_SMALL", 0)
    problem, zero = getattr(problems, name)(CLIENTS, 0.01), np.zeros(7)
    assert ("row" in problem.population.examples) == large
    best = optimize.minimize(lambda x: of_clients(name, x).mean(), zero, jac="cs", tol=1e-12)
    assert problem.minimum == pytest.approx(best.fun, abs=1e-14, rel=0)
    assert np.abs(gradients(name, problem.optimum).mean(0)).max() < 1e-15

    hessians = np.stack([gradients(name, step) - gradients(name, -step) for step in 1e-5 * np.eye(7)], 1) / 2e-5
    least, *_, most = np.linalg.eigvalsh(hessians.mean(0))  # all three have their largest curvature at 0
    mu = {"least_squares": 0.01 if large else least, "logistic": 0.01}.get(name, 0)
    np.testing.assert_allclose(problem.constants.L_i, np.linalg.eigvalsh(hessians)[:, -1], rtol=1e-8)
    assert (problem.constants.L, problem.constants.mu, problem.constants.convex) == pytest.approx((most, mu, mu > 0))

    x, evaluate = np.linspace(-1, 2, 7), jax.jit(problem.evaluate)
    found = evaluate(x)
    assert found["suboptimality"] == pytest.approx(of_clients(name, x).mean() - best.fun, rel=1e-12)
    assert found["squared_gradient_norm"] == pytest.approx(np.sum(gradients(name, x).mean(0) ** 2), rel=1e-12)
    assert found.get("squared_distance") == (pytest.approx(np.sum((x - best.x) ** 2)) if mu else None)
    assert not mu or 1e-16 < evaluate(problem.optimum)["suboptimality"] < 1e-14


def test_least_squares_takes_repeated_empty_and_unscaled_columns():
    x = np.hstack([X * 10.0 ** np.arange(-3, 4), X[:, :1], 0 * X[:, :1]])
    problem = problems.least_squares(CLIENTS._replace(examples={"x": x, "y": Y}))
    assert problem.constants.mu == 0
    assert problem.minimum == pytest.approx(problems.least_squares(CLIENTS).minimum, rel=1e-13)


def test_the_condition_number_decides_the_penalty():
    constants = problems.logistic(CLIENTS, condition=30).constants
    assert constants.L / constants.mu == pytest.approx(30)


def test_quadratics_have_the_chosen_condition_and_heterogeneity():
    problem = problems.quadratics(1000, num_clients=5, dimension=6, heterogeneity=3)
    a, y = (problem.population.examples[name].reshape(5, 6, -1) for name in "xy")
    hessians = a.mT @ a / 6
    np.testing.assert_allclose(np.linalg.eigvalsh([*hessians, hessians.mean(0)])[:, [0, -1]], [[1e-3, 1]] * 6)
    assert np.sum((a.mT @ (a @ problem.optimum[:, None] - y) / 6) ** 2) / 5 == pytest.approx(9)
    variance = (hessians @ hessians).mean(0) - hessians.mean(0) @ hessians.mean(0)
    assert 0.01 < problem.constants.L_pm == pytest.approx(np.linalg.norm(variance, 2) ** 0.5)


@pytest.mark.parametrize(("kernels", "vectors"), cases(("1", 19), ("0", 3), further=[("1", 1), ("1", 16)]))
def test_sparse_rows_multiply_like_dense_ones_in_value_and_gradient(kernels, vectors, monkeypatch):
    monkeypatch.setenv("JFED_KERNELS", kernels)
    dense = RANDOM.normal(size=(9, 40)) * (RANDOM.random((9, 40)) < np.linspace(0, 1, 9)[:, None])
    held, rows, x = sparse.csr_array(dense), np.array([[0, 8, 8], [3, 5, 1]]), RANDOM.normal(size=(vectors, 40))
    one = jax.value_and_grad(
        lambda x, rows: jnp.sin(product(Matrix(held.indptr, held.indices, held.data), rows, x)).sum()
    )
    value, gradient = jax.jit(jax.vmap(jax.vmap(one, (None, 0)), (0, None)))(x, rows)
    z = np.einsum("gbd,sd->sgb", dense[rows], x)
    np.testing.assert_allclose(value, np.sin(z).sum(-1), atol=1e-12)
    np.testing.assert_allclose(gradient, np.einsum("gbd,sgb->sgd", dense[rows], np.cos(z)), atol=1e-12)


@pytest.mark.parametrize(
    ("clients", "words"),
    [
        (CLIENTS._replace(examples={"x": X, "y": np.arange(80) % 3}), "exactly two classes, but the data have 3"),
        (CLIENTS._replace(examples={"x": X * np.nan, "y": Y}), "not finite"),
        (CLIENTS._replace(size=np.array([10, 0, 30])), "client 1 has no examples"),
    ],
)
def test_clients_that_make_no_problem_are_refused(clients, words):
    with pytest.raises(ValueError, match=words):
        problems.logistic(clients)
