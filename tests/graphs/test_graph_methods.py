"""FED-PUB, FedGTA, FedGCN and GCFL+ agree with plain loops over dense matrices."""

import functools
import itertools

import jax
import jax.numpy as jnp
import numpy as np
import optax
import pytest
from helpers.cases import cases
from helpers.small_graphs import (
    KEY,
    LAYERS,
    MOLECULES,
    SMALL,
    close,
    linear,
    matrix,
    normalised,
    some_params,
    two_layers,
)
from scipy.special import softmax, xlogy

from jfed import algorithms, clients, core, data, graphs, local, models, privacy, tree
from jfed.algorithms.on_graphs.fedpub import random_graph
from jfed.algorithms.on_graphs.gcfl import minimum_cut, warping_distances

RATE, STEPS = 0.3, 2
GCN = graphs.gcn(5, 3, 8, dropout=0.0)
TRAIN, A = graphs.subgraphs(SMALL).train, matrix(SMALL, SMALL.owner)
TRAINS = np.isin(np.arange(len(A)), SMALL.train)
MASKS = [TRAINS & (SMALL.owner == i) for i in range(4)]
OPTIONS = {"num_clients": 4, "client_map": clients.lanes(1)}
ALL = [0, 1, 2, 3]


def work_of(model):
    return local.sgd(models.cross_entropy(model), optax.sgd(RATE), batch_size=16, epochs=STEPS)


def rounds(method, model, cohorts, population=TRAIN):
    state = method.init(some_params(model))
    for ids in cohorts:
        state, metrics = method.round(
            state, core.make_cohort(population, jnp.array(ids), steps=work_of(model).steps), KEY
        )
        yield ids, state, metrics


def entropy(logits, mask, y=SMALL.y):
    return -jnp.sum(jax.nn.log_softmax(logits)[np.arange(len(y)), y] * mask) / mask.sum()


def descent(loss):
    gradient = jax.jit(jax.grad(loss))

    def train(w, *given):
        for _ in range(STEPS):
            w = jax.tree.map(lambda w, g: w - RATE * np.asarray(g), w, gradient(w, *given))
        return w

    return train


def mean(trees, weights):
    return jax.tree.map(lambda *each: np.average(each, 0, weights), *trees)


def cosines(rows):
    rows = rows / np.linalg.norm(rows, axis=1, keepdims=True)
    return rows @ rows.T


def test_fedpub_agrees_with_a_plain_loop():
    model, proxy = graphs.gcn(5, 3, 8, dropout=0.0, dense_head=True), random_graph(5)

    def embedded(w, a, x):
        return LAYERS["gcn"](w["layers"]["1"], a, jax.nn.relu(LAYERS["gcn"](w["layers"]["0"], a, x)))

    def masked(w, m, least=0.0):
        return jax.tree.map(lambda w, m: w * m * (abs(m) >= least) if w.ndim == 2 else w, w, m)

    def loss(own, mask, got, pull):
        w = masked(*own)
        distances = jax.tree.map(lambda a, b: jnp.sqrt(jnp.sum((a - b) ** 2) + 1e-30), own[0], got)
        penalty = 0.02 * sum(abs(m).sum() for m in jax.tree.leaves(own[1])) + pull * sum(jax.tree.leaves(distances))
        return entropy(linear(w["head"], jax.nn.relu(embedded(w, A, SMALL.x))), mask) + penalty

    train, got = descent(loss), [some_params(model)] * 4
    masks = [jax.tree.map(np.ones_like, got[0])] * 4
    method = algorithms.fedpub(work_of(model), model, tau=5.0, l1=0.02, proximal=0.05, prune_below=0.97, **OPTIONS)
    for t, (_, state, metrics) in enumerate(rounds(method, model, [[2, 0, 3, 1]] * 3)):
        own, masks = zip(*(train((got[i], masks[i]), MASKS[i], got[i], 0.05 * (t > 0)) for i in ALL), strict=True)
        tested = [masked(own[i], masks[i], 0.97) for i in ALL]
        weights = softmax(5 * cosines(np.array([embedded(w, matrix(proxy), proxy.x).mean(0) for w in tested])), 1)
        got = [mean(own, row) for row in weights]
        close((state.server.attention, [method.personal(state, i) for i in ALL]), (weights, tested))
    assert np.ptp(weights) > 0.1 and metrics["traffic"].up[0] == tree.nbytes(state.params) + 4 * 8


def test_the_random_graph_of_fedpub_has_five_separate_communities():
    ends = random_graph(3).edges // 100
    assert (ends[:, 0] == ends[:, 1]).all() and np.allclose(np.bincount(ends[:, 0]), [495] * 5, atol=65)


def summary_of_fedgta(w, i):
    own = SMALL.owner == i
    a, trains, labels = A[own][:, own], TRAINS[own, None], np.eye(3)[SMALL.y[own]]
    spread = first = softmax(np.asarray(two_layers("gcn", w, A, SMALL.x))[own], 1) * trains
    for _ in range(5):
        spread = np.clip(0.7 * normalised(a) @ spread + 0.3 * first, 0, 1)
    p, q = (np.where(trains, labels, softmax(spread / temperature, 1)) for temperature in (1, 0.5))
    moments = [np.mean(x**order, 0) for x in (p, p - p.mean(0)) for order in range(1, 11)]
    return np.concatenate(moments), a.sum(1) @ (1 / np.e + xlogy(q, q)).sum(1)


def test_fedgta_agrees_with_a_plain_loop_also_with_absent_clients():
    train = descent(lambda w, mask: entropy(two_layers("gcn", w, A, SMALL.x), mask))
    own, weights = [some_params(GCN)] * 4, np.full((4, 4), [1, 1, 0, 1]) / 3
    method = algorithms.fedgta(work_of(GCN), GCN, threshold=0.6, alpha=0.7, temperature=0.5, **OPTIONS)
    for ids, state, _ in rounds(method, GCN, [[3, 0, 1], [1, 2, 3], [0, 3, 2]]):
        own = [train(mean(own, weights[i]), MASKS[i]) if i in ids else own[i] for i in ALL]
        moments, confidence = map(np.array, zip(*map(summary_of_fedgta, own, ALL), strict=True))
        found = ((cosines(moments) > 0.6) * confidence * np.isin(ALL, ids))[ids]
        weights[ids] = found / found.sum(1, keepdims=True)
        close((state.server.attention, [method.personal(state, i) for i in ALL]), (weights, own))
    assert 3 < np.count_nonzero(found) < 9


def test_the_moments_of_fedgta_leave_out_padding():
    from jfed.algorithms.on_graphs.fedgta import _moments

    close(_moments(jnp.array([[1.0], [3.0], [9.0]]), jnp.array([True, True, False]), 2), np.array([[2, 0], [5, 1]]))


@pytest.mark.parametrize("hops", cases(2, further=[0, 1]))
def test_fedgcn_agrees_with_a_plain_loop_and_counts_its_sums_once(hops):
    first = normalised((matrix(SMALL) if hops else A) + np.eye(len(A)))
    second = first * (1 if hops == 2 else SMALL.owner[:, None] == SMALL.owner[None])
    train = descent(
        lambda w, mask: entropy(
            linear(w["head"], second @ jax.nn.relu(linear(w["layers"]["0"], first @ SMALL.x))), mask
        )
    )
    sent = np.array([first[:, SMALL.owner == i].any(1).sum() for i in ALL])
    owed = 4 * 5 * np.stack([sent, sent if hops == 2 else np.bincount(SMALL.owner)]) * (hops > 0)
    w = some_params(GCN)
    for ids, state, metrics in rounds(
        algorithms.fedgcn(work_of(GCN), hops=hops, **OPTIONS), GCN, [[3, 0, 1], [1, 2, 3]]
    ):
        w = mean([train(w, MASKS[i]) for i in ids], None)
        close(state.params, w)
        np.testing.assert_array_equal(metrics["traffic"][1:3], tree.nbytes(state.params) + owed[:, ids])
        owed[:, ids] = 0


def test_fedgcn_says_that_noise_does_not_cover_its_sums():
    with pytest.raises(ValueError, match="sums of their features"):
        algorithms.fedgcn(work_of(GCN), summed_as=privacy.gaussian(clip=1.0, noise=1.0, clients=4), **OPTIONS)


def warped(a, b):
    @functools.cache
    def least(i, j):
        if i < 0 or j < 0:
            return 0 if i == j else np.inf
        return (a[i] - b[j]) ** 2 + min(least(i - 1, j), least(i, j - 1), least(i - 1, j - 1))

    return np.sqrt(least(len(a) - 1, len(b) - 1))


def best_half(weights, members):
    halves = (list(half) for size in range(1, len(members)) for half in itertools.combinations(members[1:], size))
    return min(halves, key=lambda half: sum(weights[i, j] for i in half for j in members if j not in half))


def test_the_cut_and_the_distances_of_gcfl_equal_an_exhaustive_search():
    random, members = np.random.default_rng(0), [1, 2, 3, 5, 6, 7]
    for _ in range(30):
        weights = random.random((8, 8)) ** 12
        found = jax.jit(minimum_cut)(weights + weights.T, np.isin(range(8), members))
        assert np.flatnonzero(found).tolist() == best_half(weights + weights.T, members)
    series = random.random((4, 6))
    close(jax.jit(warping_distances)(series), np.array([[warped(a, b) for b in series] for a in series]))


def test_gcfl_plus_agrees_with_a_plain_loop():
    model, owner = graphs.gin(5, 2, 8, depth=1, dropout=0.0, pool="mean"), np.repeat(ALL, [5, 14, 9, 12])
    pooling = (MOLECULES.graph_of[None] == np.arange(40)[:, None]) / np.bincount(MOLECULES.graph_of)[:, None]

    def loss(w, mask):
        h = jax.nn.relu(LAYERS["gin"](w["layers"]["0"], matrix(MOLECULES), linear(w["input"], MOLECULES.x)))
        return entropy(linear(w["head"], jax.nn.relu(linear(w["pooled"], pooling @ h))), mask, MOLECULES.y)

    train, own, clusters, history, counts = descent(loss), [some_params(model)] * 4, [ALL], [], []
    given = {"mean_below": 9.0, "max_above": 1e-3, "warmup_rounds": 2, "length": 2}
    method = algorithms.gcfl_plus(work_of(model), is_local=lambda path: "layers" not in path, **given, **OPTIONS)
    population = data.by_owner(graphs.examples(MOLECULES), owner)
    for t, (_, state, metrics) in enumerate(rounds(method, model, [[2, 0, 3, 1]] * 5, population)):
        before, own = own, [train(own[i], owner == i) for i in ALL]
        history.append([float(optax.tree.norm(optax.tree.sub(own[i]["layers"], before[i]["layers"]))) for i in ALL])
        for cluster in list(clusters):
            if t >= 2 and len(cluster) > 2 and len(history) >= 2:
                recent = np.array(history[-2:]).T
                distances = np.array([[warped(a, b) for b in recent] for a in recent])
                half = best_half(distances[cluster][:, cluster].max() - distances, cluster)
                clusters, history = [*([i for i in one if i not in half] for one in clusters), half], []
        for cluster in clusters:
            shared = mean([own[i]["layers"] for i in cluster], np.bincount(owner)[cluster])
            own = [w | {"layers": shared} if i in cluster else w for i, w in enumerate(own)]
        close([method.personal(state, i) for i in ALL], own)
        counts.append(int(metrics["server"]["clusters"]))
    assert counts == [1, 1, 2, 2, 3]


@pytest.mark.parametrize(("mean_below", "max_above", "clusters"), [(1.1, 2.9, 2), (0.9, 2.9, 1), (1.1, 3.1, 1)])
@pytest.mark.slow
def test_gcfl_plus_splits_only_if_the_mean_update_is_small_and_the_largest_is_large(mean_below, max_above, clusters):
    work = local.full_batch(lambda w, x, key: w * x, optax.sgd(1.0))
    method = algorithms.gcfl_plus(
        work, mean_below=mean_below, max_above=max_above, warmup_rounds=0, length=1, **OPTIONS
    )
    cohort = core.make_cohort(
        data.population(np.array([3, 3, 1, 1, -1], "f"), [2, 1, 1, 1]), jnp.arange(4), steps=work.steps
    )
    assert method.round(method.init(0.0), cohort, KEY)[1]["server"]["clusters"] == clusters
