"""Methods whose clients are plain Python, with a state and random draws, for a linear classifier."""

import random
import sys
import time

import jax
import numpy as np

from helpers.small_comparisons import compared
from jfed import algorithms
from jfed.experiment.training._saver import Saver

ROUNDS = 10


def _bias_and_matrix(weights):
    return sorted(jax.tree.leaves(weights), key=np.ndim)


class Drawing:
    """Takes a step with momentum on a random batch; it draws from its own generator and from the global ones."""

    def __init__(self, id):
        self.rng, self.rates = np.random.default_rng(id), []

    def fit(self, weights, dataset, state, steps):
        self.rates.append((0.2 + 0.1 * np.random.rand() + 0.1 * random.random()) * (steps > 0))
        (b, w), (x, y) = _bias_and_matrix(weights), dataset[self.rng.integers(len(dataset), size=8)]
        chances = np.exp(x @ w + b) / np.exp(x @ w + b).sum(1, keepdims=True)
        state["velocity"] = state.get("velocity", 0.0) / 2 + x.T @ (chances - np.eye(len(b))[y]) / len(y)
        w -= np.mean(self.rates) * state["velocity"]
        return weights, None, {"loss": -np.log(chances[range(len(y)), y]).mean()}

    def evaluate(self, weights, test_dataset):
        b, w = _bias_and_matrix(weights)
        return {"accuracy": np.mean((test_dataset.x @ w + b).argmax(1) == test_dataset.y)}


def drawing(work, **options):
    return algorithms.eager(Drawing, work, **options)


def self_testing(work, **options):
    return algorithms.eager(Drawing, work, test=True, **options)


def under_own_server(work, **options):
    def round(params, state, server):
        return server.mean(server.train_clients(params)), state

    return algorithms.in_python(round, work, client=Drawing, **options)


def comparison(folder):
    """Starts or resumes two seeds, whose uplink has a state too."""
    values = {"rounds": ROUNDS, "every": 1, "seeds": 2, "uplink": "top_k:0.5+error_feedback", "keep_models": True}
    return compared([drawing], folder, resume=True, **values)


def to_be_killed():
    """Runs that comparison with a checkpoint of round 4, and says when round 6 has ended; then it waits."""
    show = Saver.show

    def show_fn(saver, step, tree, **options):
        show(saver, step, tree, **options | {"must": step == 4})
        if step == 6:
            print("now", flush=True)
            time.sleep(300)

    Saver.show = show_fn
    comparison(sys.argv[1])
