"""Baselines with personal models against plain loops, which follow the formulas of papers and authors' code."""

import functools

import jax
import jax.numpy as jnp
import numpy as np
import optax
import problem
import pytest
import scipy.cluster.hierarchy
import scipy.optimize
import scipy.spatial.distance
from helpers import plain_net as net
from helpers.cases import cases
from helpers.plain_net import FIRST, IN_HEAD, MODEL_BYTES, RATE, WORK, check_bytes, check_close
from problem import NET, SIZES, examples_of

from jfed import algorithms, compress, local, models, statistics
from jfed.algorithms.personal import _simplex
from jfed.algorithms.personal.cfl import second_half
from jfed.clients import lanes

COHORTS = [[3, 0, 12, 5, 1], [9, 3, 7, 12, 5]]  # 12 is an empty slot
OPTIONS = {"num_clients": 12, "client_map": lanes(1)}


def copies(w):
    return np.tile(w, (12, 1))


def counts_of(i):
    return np.bincount(examples_of(i)["y"], minlength=3)


def class_means(w, i):
    x, y = examples_of(i)["x"], examples_of(i)["y"]
    return {c: net.features(w, x[y == c]).mean(0) for c in set(y)}


def with_prototypes(prototypes, strength):
    """The gradient of the cross-entropy plus `strength` times the mean squared error to the prototypes."""

    def direction(w, x, y):
        z = net.features(w, x)
        targets = np.array([prototypes.get(c, own) for c, own in zip(y, z, strict=True)])
        return net.gradient(w, x, y, by_features=strength * 2 * (z - targets) / 4)

    return direction


def test_fedproto_agrees_with_a_plain_loop_and_predicts_the_nearest_prototype():
    method = algorithms.fedproto(WORK, NET, strength=0.7, **OPTIONS)
    own, prototypes = copies(FIRST), {}
    cohorts = [[1, 12, 10, 12, 12], *COHORTS, [1, 12, 12, 12, 12]]  # the first and the last lack a class
    for ids, key, state, metrics in net.rounds(method, cohorts):
        for i in ids:
            own[i] = net.trained(own[i], key, i, with_prototypes(prototypes, 0.7))
        sent = [class_means(own[i], i) for i in ids]
        check_bytes(metrics, up=[16 * len(means) + 1 for means in sent], down=16 * len(prototypes) + 1)
        prototypes |= {c: np.mean([means[c] for means in sent if c in means], 0) for c in set().union(*sent)}
        check_close(np.asarray(state.server.value)[sorted(prototypes)], [prototypes[c] for c in sorted(prototypes)])

    x, found = np.asarray(problem.POPULATION.examples["x"]), net.personal(method, state)
    check_close(found[:, :16], own[:, :16])
    check_close(found[2], FIRST)  # it has never trained
    by_head = algorithms.fedproto(WORK, NET, predict_by="head", **OPTIONS)
    check_close(net.personal(by_head, state), own)
    of_own = net.personal(algorithms.fedproto(WORK, NET, predict_by="own_prototypes", **OPTIONS), state)
    for i in (3, 1, 9):
        distances = scipy.spatial.distance.cdist(net.features(own[i], x), [prototypes[c] for c in range(3)])
        np.testing.assert_array_equal(net.logits(found[i], x).argmax(1), distances.argmin(1))
        distances[:, counts_of(i) == 0] = np.inf
        np.testing.assert_array_equal(net.logits(of_own[i], x).argmax(1), distances.argmin(1))


def test_fedbabu_agrees_with_a_plain_loop_and_weight_decay_spares_its_head():
    optimizer = optax.chain(optax.add_decayed_weights(0.1), optax.sgd(RATE))
    work = local.sgd(models.cross_entropy(NET), optimizer, batch_size=net.BATCH, epochs=net.EPOCHS)
    method = algorithms.fedbabu(work, is_head=NET.is_head, client_map=lanes(1))

    def of_body(w, x, y):
        return ~IN_HEAD * (net.gradient(w, x, y) + 0.1 * w)

    w = FIRST
    for ids, key, state, metrics in net.rounds(method, COHORTS):
        w = np.average([net.trained(w, key, i, of_body) for i in ids], 0, SIZES[ids])
        check_close(net.vector(method.params(state)), w)
        check_bytes(metrics, up=4 * 16, down=4 * 16)


def test_fedrod_agrees_with_a_plain_loop():
    method = algorithms.fedrod(WORK, NET, **OPTIONS)
    w, heads = FIRST, copies(IN_HEAD * FIRST)
    for ids, key, state, metrics in net.rounds(method, COHORTS):
        trained = []
        for i in ids:
            with np.errstate(divide="ignore"):
                v, log_counts = w, np.log(counts_of(i))
            for x, y in net.batches(key, i):
                heads[i] -= RATE * IN_HEAD * net.gradient(v + heads[i], x, y)  # two linear heads add up
                v = v - RATE * net.gradient(v, x, y, added_to_logits=log_counts)
            trained.append(v)
        w = np.average(trained, 0, SIZES[ids])
        check_close(net.vector(method.params(state)), w)
        check_close(net.personal(method, state), w + heads)
        check_bytes(metrics, up=MODEL_BYTES, down=MODEL_BYTES)


def test_fedala_agrees_with_a_plain_loop_whose_first_adaptation_converges_or_is_cut_off():
    given = {"eta": 2.5, "sample_share": 0.7, "batch_size": 3, "tolerance": 0.004, "max_passes": 13}
    method = algorithms.fedala(WORK, is_adaptive=NET.is_head, **given, **OPTIONS)
    w, own, weights, visits, passes = FIRST, copies(FIRST), np.ones((12, 31)), np.zeros(12, int), set()
    for ids, key, state, metrics in net.rounds(method, [*COHORTS, [3, 0, 9, 1, 7]]):
        for i in ids:
            gap, losses = w - own[i], []
            while visits[i] > 0:
                for x, y in net.batches(key, i, epochs=1, batch_size=3, size=max(int(0.7 * SIZES[i]), 1)):
                    mixed = own[i] + gap * weights[i]
                    weights[i] = np.clip(weights[i] - 2.5 * IN_HEAD * net.gradient(mixed, x, y) * gap, 0, 1)
                losses.append(net.loss(mixed, x, y))
                if visits[i] > 1 or len(losses) == 13 or (len(losses) > 10 and np.std(losses[-10:]) < 0.004):
                    break
            passes.add(len(losses))
            own[i] = net.trained(own[i] + gap * weights[i], key, i)
            visits[i] += 1
        w = np.average(own[ids], 0, SIZES[ids])
        check_close(net.vector(method.params(state)), w)
        check_close(net.personal(method, state), own + (w - own) * weights)
        check_bytes(metrics, up=MODEL_BYTES, down=MODEL_BYTES)
    assert passes == {0, 1, 11, 13} and weights.min() == 0


def on_simplex(form):
    """The minimiser of a quadratic form, by scipy."""
    size, form = len(form), form / np.min(np.diag(form)[np.diag(form) > 0])
    found = scipy.optimize.minimize(
        lambda a: (a @ form @ a, 2 * form @ a),
        np.full(size, 1 / size),
        jac=True,
        method="SLSQP",
        bounds=[(0, 1)] * size,
        constraints=scipy.optimize.LinearConstraint(np.ones(size), 1, 1),
        options={"ftol": 1e-15, "maxiter": 1000},
    )
    return found.x


def fedpac_statistics(w, i):
    """V and H of a client."""
    z, y = net.features(w, examples_of(i)["x"]), examples_of(i)["y"]
    variance, h = 0.0, np.zeros((3, 4))
    for c in set(y):
        share, mean = np.mean(y == c), z[y == c].mean(0)
        h[c] = share * mean
        variance += share * np.mean(np.sum(z[y == c] ** 2, 1)) - share**2 * mean @ mean
    return variance / len(y), h.ravel()


def test_fedpac_agrees_with_a_plain_loop():
    given = {"strength": 0.7, "head_rate": 0.2, "head_momentum": 0.6, "head_weight_decay": 0.05, "batch_size": 3}
    method = algorithms.fedpac(WORK, NET, **given, **OPTIONS)
    own, prototypes = copies(FIRST), {}
    for ids, key, state, metrics in net.rounds(method, COHORTS):
        variances, h = map(np.array, zip(*(fedpac_statistics(own[i], i) for i in ids), strict=True))
        direction = with_prototypes(prototypes, 0.7)
        for i in ids:
            velocity = 0.0
            for x, y in net.batches(key, i, epochs=1, batch_size=3):
                velocity = 0.6 * velocity + net.gradient(own[i], x, y) + 0.05 * own[i]
                own[i] -= 0.2 * IN_HEAD * velocity
            own[i] = net.trained(own[i], key, i, lambda *given, direction=direction: ~IN_HEAD * direction(*given))
        sent = {i: class_means(own[i], i) for i in ids}
        up = [MODEL_BYTES + 2 * 16 * len(sent[i]) + 4 * 3 + 4 for i in ids]
        check_bytes(metrics, up=up, down=MODEL_BYTES + 16 * len(prototypes) + 1)
        for c in range(3):
            holders = [i for i in ids if c in sent[i]]
            prototypes[c] = np.average([sent[i][c] for i in holders], 0, [counts_of(i)[c] for i in holders])
        trained = own[ids]
        for i, h_i in zip(ids, h, strict=True):
            weights = on_simplex(np.diag(variances) + (h_i - h) @ (h_i - h).T)
            own[i] = np.average(trained, 0, weights * (weights > 1e-3))
        own[:, ~IN_HEAD] = np.average(trained, 0, SIZES[ids])[~IN_HEAD]
        check_close(net.personal(method, state), own)
        check_close(state.server.prototypes.value, [prototypes[c] for c in range(3)])


@pytest.mark.parametrize("size", cases(20, further=[100]))
def test_the_weights_on_the_simplex_are_those_of_scipy_also_if_the_form_is_badly_conditioned(size):
    rng, minimiser = np.random.default_rng(0), jax.jit(_simplex.minimiser)
    for rank, spread, variance, unit in [(3, 0.1, 1e-3, 1), (50, 0.01, 1e-2, 1e-6), (50, 1, 1, 1e6), (2, 1, 0.1, 1)]:
        h = rng.normal(size=(4, rank))[rng.integers(0, 4, size)] + spread * rng.normal(size=(size, rank))
        form = unit * (np.diag(variance * rng.uniform(0.1, 1, size)) + (h[0] - h) @ (h[0] - h).T)
        allowed = np.arange(size) % 5 != 4
        found = np.asarray(minimiser(form.astype(np.float32), allowed))
        np.testing.assert_allclose(found[allowed], on_simplex(form[allowed][:, allowed]), atol=1e-3)
        assert not found[~allowed].any()
    assert np.sum(minimiser(np.zeros((size, size), np.float32), allowed)) == pytest.approx(1)


def by_distance(alpha):
    def weights(w, others, reported):
        found = (alpha or 0.8 / reported) * np.exp(-np.sum((others - w) ** 2, 1) / 0.8) / 0.8
        return found / max(found.sum(), 1)

    return weights


def by_angle(w, others, reported):
    found = np.exp(0.8 * others @ w / np.linalg.norm(others, axis=1) / np.linalg.norm(w))
    return 0.7 * found / found.sum()


ATTENTION = {
    "usual": ({}, by_distance(None)),
    "heuristic": ({"self_weight": 0.3}, by_angle),
    "more than 1 in some rows": ({"alpha": 0.9}, by_distance(0.9)),
}


@pytest.mark.parametrize("variant", cases("usual", further=list(ATTENTION)[1:]))
def test_fedamp_agrees_with_a_plain_loop(variant):
    given, weights_of = ATTENTION[variant]
    method = algorithms.fedamp(WORK, strength=0.6, sigma=0.8, **given, **OPTIONS)
    own, mixtures, known = copies(FIRST), copies(FIRST), set()
    for ids, key, state, metrics in net.rounds(method, COHORTS):
        for i in ids:
            own[i] = net.trained(own[i], key, i, lambda w, x, y, i=i: net.gradient(w, x, y) + 0.6 * (w - mixtures[i]))
        known |= set(ids)
        attention = np.zeros((12, 12))
        for i in range(12):
            others = sorted(known - {i})
            attention[i, others] = weights_of(own[i], own[others], len(known))
            attention[i, i] = 1 - attention[i].sum()
        mixtures[:] = attention @ own
        check_close(state.server.attention, attention)
        check_close(net.personal(method, state), own)
        check_bytes(metrics, up=MODEL_BYTES, down=MODEL_BYTES)
        assert np.min(state.server.attention) >= 0


def halves_of(updates):
    """Whether complete linkage on the cosines puts each update in another half than the first, by scipy."""
    merges = scipy.cluster.hierarchy.linkage(updates, "complete", "cosine")
    labels = scipy.cluster.hierarchy.fcluster(merges, 2, "maxclust")
    return labels != labels[0]


def test_cfl_agrees_with_a_plain_loop_in_which_clusters_split_until_there_is_no_room():
    method = algorithms.cfl(WORK, mean_below=0.45, max_above=0.6, warmup_rounds=1, max_clusters=3, **OPTIONS)
    cohorts = [[3, 0, 12, 5, 1, 8, 11, 2], [9, 3, 7, 12, 5, 2, 4, 11], *[[0, 1, 2, 3, 4, 5, 7, 9]] * 2]
    own, cluster_of, last, counts = copies(FIRST), np.zeros(12, int), {}, []
    for t, (ids, key, state, metrics) in enumerate(net.rounds(method, cohorts)):
        last |= {i: net.trained(own[i], key, i) - own[i] for i in ids}
        for cluster in sorted(set(cluster_of[ids])):
            updates = np.array([last[i] for i in ids if cluster_of[i] == cluster])
            mean_norm, max_norm = np.linalg.norm(updates.mean(0)), np.linalg.norm(updates, axis=1).max()
            check_close([state.server.mean_norms[cluster], state.server.max_norms[cluster]], [mean_norm, max_norm])
            members = np.array([i for i in sorted(last) if cluster_of[i] == cluster])
            if mean_norm < 0.45 and max_norm > 0.6 and len(members) > 2 and t >= 1 and cluster_of.max() < 2:
                cluster_of[members[halves_of([last[i] for i in members])]] = cluster_of.max() + 1
        for cluster in set(cluster_of[ids]):
            own[cluster_of == cluster] += np.mean([last[i] for i in ids if cluster_of[i] == cluster], 0)
        np.testing.assert_array_equal(state.server.cluster_of, cluster_of)
        check_bytes(metrics, up=MODEL_BYTES, down=MODEL_BYTES)
        counts.append(int(metrics["clusters"]))
    check_close(net.personal(method, state), own)
    assert counts == [1, 2, 3, 3]


def test_the_halves_of_a_cluster_are_those_of_complete_linkage_in_scipy():
    rng, halves = np.random.default_rng(0), jax.jit(second_half)
    for size in range(3, 31):
        updates, members = rng.normal(size=(30, 5)), rng.permutation(30) < size
        cosines = 1 - scipy.spatial.distance.cdist(updates, updates, "cosine")
        found = np.asarray(halves(cosines.astype(np.float32), members))
        np.testing.assert_array_equal(found[members], halves_of(updates[members]))
        assert not found[~members].any()


def _with_variance(params, x, key):
    """NET, which in training keeps a running variance that falls quickly, and differently at each client."""
    z = jnp.tanh(x @ params["body"])
    if key is not None:
        old = params["variance"].value
        z = statistics.measure(z, old, 0.1 * old + 1e-3 * jnp.mean(params["body"] ** 2))
    return z, problem.logits(params["head"], z)


TRACKING = models.classifier(None, _with_variance, head="head")
MIXING = {
    "fedala": functools.partial(algorithms.fedala, is_adaptive=lambda path: True, eta=100.0),
    "fedpac": functools.partial(algorithms.fedpac, model=TRACKING),
    "fedamp": functools.partial(algorithms.fedamp, alpha=100.0),
    "cfl": functools.partial(algorithms.cfl, mean_below=9.0, max_above=0.0, warmup_rounds=0),
}


@pytest.mark.slow
@pytest.mark.parametrize("name", MIXING)
def test_running_variances_of_mixed_models_stay_above_zero_under_a_lossy_uplink(name):
    work = local.sgd(models.cross_entropy(TRACKING), optax.sgd(RATE), batch_size=4, epochs=2)
    method = MIXING[name](work, uplink=compress.error_feedback(compress.scaled_sign()), **OPTIONS)
    state = method.init(net.PARAMS | {"variance": statistics.Running(jnp.array([1.0, 50.0]))})
    for t, ids in enumerate(COHORTS * 2):
        state, _ = method.round(state, problem.cohort_of(ids, work), jax.random.key(t))
        variances = np.array([method.personal(state, i)["variance"].value for i in range(12)])
        assert variances.min() > 0
    assert variances[3].max() < 0.1
