"""FedSR, GA and FPL agree with plain loops in numpy, whose gradients are finite differences."""

import functools

import jax
import numpy as np
import pytest
from helpers import plain_net
from helpers.cases import cases
from helpers.plain_net import FIRST, MODEL_BYTES, RATE, WORK, check_bytes, check_close, features, vector
from problem import NET, SIZES, cohort_of, examples_of
from scipy.sparse.csgraph import connected_components
from scipy.spatial.distance import cdist

from jfed import algorithms, core, data
from jfed.algorithms.domains._first_neighbours import clustered
from jfed.clients import lanes

OPTIONS = {"num_clients": 12, "client_map": lanes(1)}


def slope(loss, w, *given, **named):
    steps = 1e-6 * np.eye(len(w))
    return np.array([loss(w + h, *given, **named) - loss(w - h, *given, **named) for h in steps]) / 2e-6


def fedsr_loss(v, x, y, noise):
    w, kernel, bias, means, deviations, c = np.split(v, [31, 47, 51, 63, 75])
    mu = features(w, x)
    sigma = np.logaddexp(0, mu @ kernel.reshape(4, 4) + bias)
    z = mu + sigma * noise
    p = plain_net.probabilities(z @ w[16:28].reshape(4, 3) + w[28:])[np.arange(len(y)), y]
    m, s = means.reshape(3, 4)[y], np.logaddexp(0, deviations.reshape(3, 4)[y])
    divergence = np.log(s / (c * sigma)) + ((c * sigma) ** 2 + (c * mu - m) ** 2) / (2 * s**2) - 0.5
    return np.mean(-np.log(p) + 0.2 * np.linalg.norm(z, axis=1) + 0.1 * divergence.sum(1))


@pytest.mark.slow
def test_fedsr_agrees_with_a_plain_loop():
    method = algorithms.fedsr(WORK, NET, l2r=0.2, cmi=0.1, **OPTIONS)
    own = np.tile(np.concatenate([FIRST, np.zeros(20 + 12), np.ones(12 + 1)]), (12, 1))
    for ids, key, state, metrics in plain_net.rounds(method, [[3, 0, 12], [0, 5, 3]]):
        for i in ids:
            for t, (x, y) in enumerate(plain_net.batches(key, i)):
                noise = np.asarray(
                    jax.random.normal(functools.reduce(jax.random.fold_in, (i, t, 2**31 - 4), key), (16,))
                )
                own[i] -= RATE * slope(fedsr_loss, own[i], x, y, noise.reshape(4, 4)[: len(y)])
        own[:, :51] = own[ids, :51].mean(0)
        check_close(vector(method.params(state)), own[0, :31])
        check_close(np.hstack([np.reshape(x, (12, -1)) for x in state.memory]), own[:, 51:])
        check_bytes(metrics, up=4 * 51, down=4 * 51)


@pytest.mark.slow
def test_fedl2r_agrees_with_a_plain_loop():
    def loss(w, x, y):
        return plain_net.loss(w, x, y) + 0.2 * np.linalg.norm(features(w, x), axis=1).mean()

    w = FIRST
    for ids, key, state, _ in plain_net.rounds(algorithms.fedsr(WORK, NET, l2r=0.2, cmi=None), [[3, 0], [0, 5]]):
        w = np.mean([plain_net.trained(w, key, i, functools.partial(slope, loss)) for i in ids], 0)
        check_close(vector(state.params), w)


def error_rate(w, x, y):
    return np.mean(plain_net.logits(w, x).argmax(1) != y)


@pytest.mark.parametrize(("gap", "step_size"), cases(("accuracy", 0.5), further=[("loss", 20.0)]))  # which is clipped
def test_ga_agrees_with_a_plain_loop(gap, step_size):
    method = algorithms.fed_ga(WORK, NET, rounds=4, step_size=step_size, gap=gap, **OPTIONS)
    risk = error_rate if gap == "accuracy" else plain_net.loss
    w, a, of_local = FIRST, np.full(12, 1 / 12), {}
    cohorts = [[3, 0, 5, 12], [3, 0, 5, 7], [7, 12, 3, 0]]
    for t, (ids, key, state, metrics) in enumerate(plain_net.rounds(method, cohorts)):
        if t:
            gaps = np.array([risk(w, **examples_of(i)) - of_local[i] if i in of_local else 0 for i in ids])
            a[ids] += (step_size - (t - 2) * step_size / 4) / 12 * gaps / abs(gaps).max()
            a = a.clip(0, 1) / a.clip(0, 1).sum()
        trained = {i: plain_net.trained(w, key, i) for i in ids}
        of_local |= {i: risk(v, **examples_of(i)) for i, v in trained.items()}
        w = np.average(list(trained.values()), 0, a[ids])
        check_close(state.server, a)
        check_close(vector(state.params), w)
        check_bytes(metrics, up=MODEL_BYTES + 4, down=MODEL_BYTES)


def cluster_means(points):
    labels, means = np.arange(len(points)), points
    while len(means) > 1:
        nearest = (cdist(means, means, "cosine") + 9 * np.eye(len(means))).argmin(1)
        count, joined = connected_components(np.eye(len(means))[nearest], directed=False)
        if count == 1 and means is not points:
            break
        labels = joined[labels]
        means = np.array([points[labels == label].mean(0) for label in range(count)])
    return means


def test_clusters_are_those_of_the_last_level_that_has_several():
    rng, program = np.random.default_rng(0), jax.jit(clustered)
    for count in range(65):
        points, is_real = rng.normal(size=(64, 3)).astype(np.float32), rng.permutation(64) < count
        means, sizes = map(np.asarray, program(points, is_real))
        check_close(np.sort(means[sizes > 0], 0), np.sort(cluster_means(points[is_real]), 0))


def fpl_loss(w, x, y, clusters):
    total = 0.0
    for z, label in zip(features(w, x), y, strict=True):
        if label in clusters:
            scores = {c: np.exp((1 - cdist(z[None], p, "cosine")) / 0.5).sum() for c, p in clusters.items()}
            total += np.mean((z - clusters[label].mean(0)) ** 2) - np.log(scores[label] / sum(scores.values()))
    return plain_net.loss(w, x, y) + total / len(y)


@pytest.mark.slow
def test_fpl_agrees_with_a_plain_loop():
    method = algorithms.fpl(WORK, NET, temperature=0.5, **OPTIONS)
    w, clusters, counts = FIRST, {}, set()
    for ids, key, state, metrics in plain_net.rounds(method, [[*range(12)], [1, 6] + [12] * 10, [3, 0] + [12] * 10]):
        down = MODEL_BYTES + 16 * sum(map(len, clusters.values())) + 4
        counts |= {len(clusters.get(c, ())) for c in range(3) if clusters}
        trained = [plain_net.trained(w, key, i, functools.partial(slope, fpl_loss, clusters=clusters)) for i in ids]
        sent = {}
        for v, own in zip(trained, map(examples_of, ids), strict=True):
            for c in set(own["y"]):
                sent.setdefault(c, []).append(features(v, own["x"][own["y"] == c]).mean(0))
        w, clusters = np.average(trained, 0, SIZES[ids]), {c: cluster_means(np.array(p)) for c, p in sent.items()}
        check_close(vector(state.params), w)
        check_bytes(metrics, up=[MODEL_BYTES + 16 * len(set(examples_of(i)["y"])) + 1 for i in ids], down=down)
    assert counts > {0, 1}  # classes had no cluster, one, and several


@pytest.mark.slow
def test_fpl_keeps_the_largest_of_too_many_clusters():
    x = np.eye(4, dtype=np.float32)[[0, 0, 1, 1, 1]]
    population = data.population({"x": x, "y": np.zeros(5, np.int32)}, [1] * 5)
    cohort = core.make_cohort(population, np.arange(5), steps=np.zeros_like)
    method = algorithms.fpl(WORK, NET, max_clusters=1, **OPTIONS)
    state, _ = method.round(method.init(plain_net.PARAMS), cohort, jax.random.key(0))
    check_close(state.server.value[0], features(FIRST, x[-1:]))


@pytest.mark.slow
@pytest.mark.parametrize("make", [algorithms.fpl, functools.partial(algorithms.fedsr, cmi=None)])
def test_features_of_zero_drop_no_client(make):
    method, cohort = make(WORK, NET, **OPTIONS), cohort_of([3, 0], WORK)
    cohort = cohort._replace(examples=cohort.examples | {"x": cohort.examples["x"].at[0].set(0)})
    state = method.init(plain_net.PARAMS)
    for t in range(2):
        state, metrics = method.round(state, cohort, jax.random.key(t))
        assert metrics["reports"] == 2
