"""TurboSVM-FL of the page "Write a method" equals a plain loop in numpy."""

import itertools

import jax
import numpy as np
import optax
import torch
from helpers import method_guide
from problem import SIZES, cohort_of, examples_of, numpy_gradient
from sklearn.svm import SVC

from jfed import clients, local, models


def network():
    net = torch.nn.Sequential()
    net.head = torch.nn.Linear(4, 3)
    return net


def rows_of(params):
    return np.column_stack([params["head"]["weight"], params["head"]["bias"]]).astype(float)


def stepped(rows, i):
    gradient = numpy_gradient({"w": rows[:, :4].T, "b": rows[:, 4]}, **examples_of(i))
    return rows - 0.5 * np.column_stack([gradient["w"].T, gradient["b"]])


def test_it_equals_a_plain_loop():
    model, ids = models.from_torch(network, torch.zeros(2, 4)), [0, 2, 3, 5, 7, 8, 9, 11]
    work = local.sgd(models.cross_entropy(model), optax.sgd(0.5), batch_size=16)
    method = method_guide.functions("turbosvm")["turbosvm"](work, model, rounds=4, client_map=clients.lanes(1))
    state = method.init(jax.tree.map(lambda x: 8 * x, model.init(jax.random.key(0))))
    rows, first, second = rows_of(state.params), 0, 0
    for t in (1, 2, 3):
        state, metrics = method.round(state, cohort_of(ids, work), jax.random.key(t))
        points, labels = np.concatenate([stepped(rows, i) for i in ids]), np.tile(range(3), len(ids))
        svm = SVC(kernel="linear", C=1 - (t - 1) / 4, max_iter=50).fit(points, labels)
        weights = np.repeat(SIZES[ids], 3) * np.isin(range(len(points)), svm.support_)
        rows = np.array([np.average(points, 0, weights * (labels == k)) for k in range(3)])
        gradient = np.zeros_like(rows)
        for (a, b), normal in zip(itertools.combinations(range(3), 2), svm.coef_, strict=True):
            unit = normal / np.linalg.norm(normal)
            gap = (rows[a] - rows[b]) @ unit
            gradient[[a, b]] += np.outer([-1, 1], gap * np.exp(-(gap**2) / 2) * unit)
        first, second = 0.9 * first + 0.1 * gradient, 0.999 * second + 0.001 * gradient**2
        rows = rows - 0.01 * first / (1 - 0.9**t) / (np.sqrt(second / (1 - 0.999**t)) + 1e-5)
        np.testing.assert_allclose(rows_of(state.params), rows, atol=1e-4)
        assert metrics["server"] == {"support_vectors": len(svm.support_)}
        assert len(svm.support_) < len(points)
        assert np.abs(gradient).max() > 1e-4
