"""FLAME keeps the cluster that scikit-learn's HDBSCAN finds."""

import functools

import jax
import numpy as np
import optax
import pytest
from helpers.cases import cases

from jfed import aggregate

SLOTS, NUMBERS = 12, 40


def make_round(count, size, seed):
    """A model of norm 1, and updates [C, D] of about that `size`, in three groups; the first `count` are present."""
    rng = np.random.RandomState(seed)  # whose numbers are the same in all versions of numpy
    model, centres = rng.normal(size=NUMBERS), rng.normal(size=(3, NUMBERS))
    x = centres[rng.choice(3, SLOTS, p=[0.5, 0.3, 0.2])] + rng.normal(size=(SLOTS, NUMBERS))
    x *= rng.lognormal(0.0, 0.3, (SLOTS, 1)) * size / np.sqrt(2 * NUMBERS)
    x[count:] = 1e30
    return (model / np.linalg.norm(model)).astype(np.float32), x.astype(np.float32)


@functools.partial(jax.jit, static_argnums=0)
def left_out(cluster, model, x, weights):
    noted = []
    aggregator = aggregate.flame(noise=0.0, cluster=cluster)
    aggregator.update(x, optax.EmptyState(), model, weights=weights, left_out=noted.append)
    return noted[0]


def kept_by_flame(cluster, count, size, seed):
    weights = (np.arange(SLOTS) < count).astype(np.float32)
    flags = np.asarray(left_out(cluster, *make_round(count, size, seed), weights))
    return "".join("0" if flag else "1" for flag in flags[:count])


def kept_by_hdbscan(cluster, count, size, seed):
    hdbscan = pytest.importorskip("sklearn.cluster").HDBSCAN
    model, x = (array.astype(float) for array in make_round(count, size, seed))
    points = model - x[:count] if cluster == "models" else x[:count]
    found = hdbscan(
        min_cluster_size=count // 2 + 1, min_samples=1, metric="cosine", allow_single_cluster=True, copy=True
    )
    return "".join("1" if label == 0 else "0" for label in found.fit_predict(points))


# Recorded from `kept_by_hdbscan`, which has the parameters, with scikit-learn 1.9.1: {(count, size, seed): labels}.
RECORDED = {
    "models": {
        (12, 3.0, 0): "110101110110",
        (11, 3.0, 1): "10011110100",
        (12, 0.1, 2): "101111101111",
        (9, 0.1, 3): "100101111",
        (12, 0.0001, 4): "001011110101",
        (11, 0.0001, 5): "10100101101",
        (10, 0.0001, 6): "0001111110",
        (7, 0.0001, 7): "1110110",
    },
    "updates": {
        (12, 3.0, 0): "110101110110",
        (11, 3.0, 1): "10011110100",
        (12, 0.1, 2): "111111111111",
        (9, 0.1, 3): "110111100",
        (12, 0.0001, 4): "000111111010",
        (11, 0.0001, 5): "10111001110",
        (10, 0.0001, 6): "1101111110",
        (7, 0.0001, 7): "1011010",
    },
}


@pytest.mark.parametrize("cluster", cases("models", further=["updates"]))
def test_the_cluster_is_the_one_recorded_from_hdbscan(cluster):
    assert {case: kept_by_flame(cluster, *case) for case in RECORDED[cluster]} == RECORDED[cluster]


@pytest.mark.slow
@pytest.mark.parametrize("cluster", ["models", "updates"])
@pytest.mark.parametrize("size", [3.0, 0.1, 1e-4])
def test_the_cluster_is_that_of_the_installed_hdbscan(cluster, size):
    for count in range(2, SLOTS + 1):
        for seed in range(10):
            case = cluster, count, size, seed
            assert kept_by_flame(*case) == kept_by_hdbscan(*case), case
