"""Clusters in one round."""

import jax
import jax.numpy as jnp
import numpy as np
import pytest

from jfed import algorithms, core, data
from jfed.clients import lanes, vectorised

KEY = jax.random.key(2)


def blobs(rng, labels, centres):
    return (centres[labels] + rng.normal(size=(len(labels), centres.shape[1]))).astype(np.float32)


def purity(found, labels, clusters):
    table = np.zeros((clusters, labels.max() + 1))
    np.add.at(table, (found, labels), 1)
    return table.max(1).sum() / len(labels)


@pytest.mark.slow
def test_clients_with_few_clusters_each_find_all_sixteen():
    scores = []
    for seed in range(2):
        rng = np.random.default_rng(seed)
        centres = rng.normal(size=(16, 20)) * 2
        labels = np.concatenate([rng.choice(rng.permutation(16)[:4], 100) for _ in range(30)])
        population = data.population({"x": blobs(rng, labels, centres)}, [100] * 30)
        found = algorithms.kfed(population, jax.random.key(seed), clusters=16, own=4, client_map=lanes(8))
        scores.append(purity(np.asarray(found.examples), labels, 16))
    assert np.mean(scores) > 0.9


def test_one_client_runs_lloyds_method():
    """Of a single client the centres are fixed points: each the mean of its examples."""
    rng = np.random.default_rng(0)
    x = blobs(rng, np.repeat(np.arange(3), 50), 8 * np.eye(3, 5))
    population = core.Population({"x": x}, np.int32([0, 70]), np.int32([150, 0]))  # an empty client owns no row
    found = algorithms.kfed(population, KEY, clusters=3, own=3, iterations=20, client_map=vectorised())
    assert np.min(found.examples) == 0
    means = [x[np.asarray(found.examples) == i].mean(0) for i in range(3)]
    np.testing.assert_allclose(found.centres, means, atol=1e-4)
    np.testing.assert_allclose(found.own[0], found.centres, atol=1e-6)


@pytest.mark.slow
def test_one_client_map_is_like_another_and_clients_with_few_examples_do_no_harm():
    rng = np.random.default_rng(1)
    sizes = [1, 0, 2, 40, 70]
    population = data.population({"x": rng.normal(size=(113, 3)).astype(np.float32)}, sizes, allow_empty=True)
    one, other = (
        algorithms.kfed(population, KEY, clusters=5, own=3, client_map=each) for each in (lanes(2), vectorised())
    )
    np.testing.assert_allclose(one.centres, other.centres, atol=1e-5)
    assert np.isfinite(one.centres).all() and one.sizes.sum(1).tolist() == sizes
    assert jnp.all((one.examples >= 0) & (one.examples < 5))
