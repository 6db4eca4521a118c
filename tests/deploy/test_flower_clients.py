"""Flower's `NumPyClient` runs as it is, and gives the model of Flower's own aggregation."""

import jax
import numpy as np
import optax
import pytest

from jfed import algorithms, data, local, run, sampling

flower = pytest.importorskip("flwr.client")
aggregate = pytest.importorskip("flwr.server.strategy.aggregate").aggregate

X = np.random.default_rng(0).normal(size=(30, 3)).astype(np.float32)
POPULATION = data.population({"x": X, "y": X.sum(1)}, np.array([5, 10, 15]))
WORK = local.sgd(lambda w, batch, key: batch["y"], optax.sgd(1.0), batch_size=4)


class Client(flower.NumPyClient):
    def __init__(self, x, y):
        self.x, self.y = x[:-2], y[:-2]  # it holds some out, so its count is not its size

    def fit(self, parameters, config):
        bias, kernel = parameters
        error = self.x @ kernel + bias - self.y
        step = config["rate"] / len(error)
        return [bias - step * error.sum(), kernel - step * error @ self.x], len(error), {"mse": float(error @ error)}


@pytest.mark.parametrize("made", [lambda client: client, flower.NumPyClient.to_client])
def test_a_numpy_client_gives_the_model_of_flowers_fedavg(made):
    def config(round):
        return {"rate": 0.5 / (1 + round), "name": "any text"}

    method = algorithms.eager(lambda dataset: made(Client(dataset.x, dataset.y)), WORK, context=config)
    expected = [np.zeros((), np.float32), np.zeros(3, np.float32)]
    first, everyone = method.init(dict(zip(("bias", "kernel"), expected, strict=True))), sampling.full(steps=WORK.steps)
    state, log = run.scan_rounds(method, everyone, POPULATION, first, jax.random.key(0), rounds=3)
    for t in range(3):
        replies = [Client(x, x.sum(1)).fit(expected, config(t)) for x in np.split(X, [5, 15])]
        expected = aggregate([reply[:2] for reply in replies])
    np.testing.assert_allclose(np.hstack(jax.tree.leaves(state.params)), np.hstack(expected), atol=1e-6)
    assert log["terms"]["mse"].shape == (3,)


def test_a_client_that_tests_no_example_does_not_count():
    class Testing(Client):
        def fit(self, parameters, config):
            return parameters, 1, {}

        def evaluate(self, parameters, config):
            return (0.0, 0, {"accuracy": 0.0}) if self.is_first else (0.5, 3, {"accuracy": 1.0})

    def ours(work, **options):
        def client(id):
            made = Testing(X, X)
            made.is_first = id == 0
            return made

        return algorithms.eager(client, work, test=True, **options)

    table = {"x": X, "y": (X[:, 0] > 0).astype(np.int32)}
    result = run.compare([ours], "logistic_regression", table, 0.3, num_clients=3, rounds=1, seeds=1, out=None)
    assert result.final("ours")[0] == 1.0
