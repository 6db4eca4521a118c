"""Baselines with one global model against plain loops in numpy, over two rounds with different clients.

The loops hold a model as one vector of float64, and differentiate each loss as its authors write it by central
differences. Of the kit they take only the order of batches and random draws.
"""

import functools

import jax
import jax.numpy as jnp
import numpy as np
import optax
import problem
import pytest
from helpers.cases import cases
from helpers.small_comparisons import TEST, cells_of, compared
from problem import CLASSES, CLIENTS, FEATURES, NET, SIZES

from jfed import algorithms, core, data, experiment, local, models, shuffle
from jfed._training import _keys
from jfed.algorithms.non_iid.ccvr import _moments
from jfed.algorithms.non_iid.fedgen import _GENERATE
from jfed.clients import lanes

RATE, BATCH, EPOCHS = 0.2, 4, 2
WORK = local.sgd(models.cross_entropy(NET), optax.sgd(RATE), batch_size=BATCH, epochs=EPOCHS)
COHORTS = ([0, 4, 2], [2, 1, 0])  # two clients return and one is new; clients 1 and 4 lack classes
KEYS = [jax.random.key(3), jax.random.key(4)]
START = NET.init(None)


def flat(params):
    arrays = params["body"], params["head"]["w"], params["head"]["b"]
    return np.concatenate([np.asarray(x, np.float64).ravel() for x in arrays])


W0 = flat(START)
ZERO, MODEL_BYTES = np.zeros_like(W0), 4 * W0.size


def features(w, x):
    return np.tanh(x @ w[:16].reshape(4, 4))


def head(w, z):
    return z @ w[16:28].reshape(4, 3) + w[28:]


def logits(w, x):
    return head(w, features(w, x))


def log_softmax(s):
    s = s - s.max(1, keepdims=True)
    return s - np.log(np.exp(s).sum(1, keepdims=True))


def entropies(s, y):
    return -log_softmax(s)[np.arange(len(y)), y]


def divergence(teacher, student):
    return np.mean(np.sum(np.exp(log_softmax(teacher)) * (log_softmax(teacher) - log_softmax(student)), 1))


def derivative(function, w):
    return np.array([function(w + e) - function(w - e) for e in 1e-6 * np.eye(len(w))]) / 2e-6


def gradient(v, x, y):
    return derivative(lambda u: entropies(logits(u, x), y).mean(), v)


def sam_gradient(v, x, y, rho):
    g = gradient(v, x, y)
    return gradient(v + rho * g / np.linalg.norm(g), x, y)


def counts_of(i):
    return np.bincount(problem.examples_of(i)["y"], minlength=CLASSES)


def batches(t, i):
    data = problem.examples_of(i)
    for epoch in range(EPOCHS):
        order = problem.order_of(KEYS[t], i, epoch)
        for first in range(0, len(order), BATCH):
            rows = order[first : first + BATCH]
            yield data["x"][rows].astype(np.float64), data["y"][rows]


def path_of(i):
    return RATE * EPOCHS * np.ceil(SIZES[i] / BATCH)


def trained(v, t, i, direction, *given):
    """The model of client i after it has descended `direction(v, x, y, *given)` in round t."""
    for x, y in batches(t, i):
        v = v - RATE * direction(v, x, y, *given)
    return v


def of_loss(loss):
    return lambda v, x, y, *given: derivative(lambda u: loss(u, x, y, *given), v)


def by_size(values, ids):
    return np.average(values, axis=0, weights=SIZES[ids])


def fedavg_along(direction):
    """Two rounds of FedAvg whose clients descend `direction(v, x, y, global model, client)`."""
    w = W0
    for t, ids in enumerate(COHORTS):
        w = by_size([trained(w, t, i, direction, w, i) for i in ids], ids)
    return w


def two_rounds(make, *model, down=MODEL_BYTES, up=MODEL_BYTES, **given):
    """The kit's method and its three states; each client must receive and send these bytes."""
    method = make(WORK, *model, client_map=lanes(1), **given)
    states, one_round = [jax.jit(method.init)(START)], jax.jit(method.round)
    for ids, key in zip(COHORTS, KEYS, strict=True):
        state, metrics = one_round(states[-1], problem.cohort_of(ids, WORK), key)
        assert metrics["traffic"].down.tolist() == [down] * 3 and metrics["traffic"].up.tolist() == [up] * 3
        states.append(state)
    return method, states


def after_two_rounds(make, *model, **given):
    return two_rounds(make, *model, **given)[1][-1]


def assert_same(params, w):
    np.testing.assert_allclose(flat(params), w, rtol=0, atol=1e-5)


def assert_same_rows(memory, rows):
    memory = jax.tree.map(np.asarray, memory)
    for i in range(CLIENTS):
        assert_same(jax.tree.map(lambda x, i=i: x[i], memory), rows[i])


def test_moon_contrasts_with_the_global_and_the_clients_last_model():
    def cosine(a, b):
        return np.sum(a * b, 1) / np.linalg.norm(a, axis=1) / np.linalg.norm(b, axis=1)

    def loss(v, x, y, w, last):
        candidates = np.stack([cosine(features(v, x), features(other, x)) for other in (w, last)], 1)
        return np.mean(entropies(logits(v, x), y) + 3.0 * entropies(candidates / 0.3, 0 * y))

    w, last = W0, np.tile(W0, (CLIENTS, 1))
    for t, ids in enumerate(COHORTS):
        last[ids] = [trained(w, t, i, of_loss(loss), w, last[i]) for i in ids]
        w = by_size(last[ids], ids)
    state = after_two_rounds(algorithms.moon, NET, num_clients=CLIENTS, mu=3.0, temperature=0.3)
    assert_same(state.params, w)
    assert_same_rows(state.memory, last)


def test_fedsam_descends_the_gradient_at_the_perturbed_model():
    wanted = fedavg_along(lambda v, x, y, w, i: sam_gradient(v, x, y, 0.3))
    assert_same(after_two_rounds(algorithms.fedsam, rho=0.3).params, wanted)


def test_fedlc_lowers_logits_by_the_clients_label_counts():
    margins = [0.7 * np.where(counts_of(i) > 0, counts_of(i), 1e-8) ** -0.25 for i in range(CLIENTS)]
    wanted = fedavg_along(of_loss(lambda v, x, y, w, i: entropies(logits(v, x) - margins[i], y).mean()))
    assert_same(after_two_rounds(algorithms.fedlc, NET, tau=0.7).params, wanted)


@pytest.mark.parametrize("by_counts", [False, pytest.param(True, marks=pytest.mark.slow)])
def test_fedrs_scales_the_logits_of_classes_that_a_client_lacks(by_counts):
    counts = np.array([counts_of(i) for i in range(CLIENTS)])
    factors = counts / counts.max(1, keepdims=True) * 0.7 + 0.3 if by_counts else np.where(counts > 0, 1.0, 0.3)
    wanted = fedavg_along(of_loss(lambda v, x, y, w, i: entropies(logits(v, x) * factors[i], y).mean()))
    assert_same(after_two_rounds(algorithms.fedrs, NET, alpha=0.3, by_counts=by_counts).params, wanted)


def test_fedntd_distils_the_classes_other_than_the_label():
    def loss(v, x, y, w, i):
        others = np.arange(CLASSES) != y[:, None]
        teacher, student = (logits(u, x)[others].reshape(len(y), -1) / 2.5 for u in (w, v))
        return entropies(logits(v, x), y).mean() + 1.5 * 2.5**2 * divergence(teacher, student)

    state = after_two_rounds(algorithms.fedntd, NET, beta=1.5, temperature=2.5)
    assert_same(state.params, fedavg_along(of_loss(loss)))


def test_feddecorr_penalises_the_correlations_among_the_real_rows_of_a_batch():
    def loss(v, x, y, w, i):
        if len(y) == 1:
            return entropies(logits(v, x), y).mean()
        z = features(v, x)
        z = (z - z.mean(0)) / np.sqrt(1e-8 + z.var(0, ddof=1))
        off_diagonal = (z.T @ z)[~np.eye(FEATURES, dtype=bool)]
        return entropies(logits(v, x), y).mean() + 0.05 * np.mean(off_diagonal**2) / len(y)

    assert_same(after_two_rounds(algorithms.feddecorr, NET, beta=0.05).params, fedavg_along(of_loss(loss)))


@pytest.mark.parametrize("rho", [None, 0.3], ids=["plain", "sharp"])
def test_fedcm_mixes_the_last_rounds_direction_into_each_step(rho):
    def direction(v, x, y, delta):
        return 0.4 * (gradient(v, x, y) if rho is None else sam_gradient(v, x, y, rho)) + 0.6 * delta

    w, delta = W0, ZERO
    for t, ids in enumerate(COHORTS):
        change = by_size([trained(w, t, i, direction, delta) - w for i in ids], ids)
        w, delta = w + change, -change / by_size(path_of(ids), ids)
    sent = {"down": 2 * MODEL_BYTES, "up": MODEL_BYTES + 3 * 4}  # with a path length for each array
    state = after_two_rounds(algorithms.fedcm, alpha=0.4, rho=rho, **sent)
    assert_same(state.params, w)
    assert_same(state.server, delta)


def test_fedacg_sends_a_model_that_looks_ahead_and_pulls_clients_towards_it():
    def loss(v, x, y, sent):
        return entropies(logits(v, x), y).mean() + 0.2 * np.sum((v - sent) ** 2)

    w, momentum = W0, ZERO
    for t, ids in enumerate(COHORTS):
        sent = w + 0.6 * momentum
        w = np.mean([trained(sent, t, i, of_loss(loss), sent) for i in ids], 0)
        momentum = 0.6 * momentum + (w - sent)
    state = after_two_rounds(algorithms.fedacg, momentum=0.6, beta=0.2)
    assert_same(state.params, w)
    assert_same(state.server, momentum)


def test_fedspeed_corrects_its_proximal_term_by_the_clients_past():
    def direction(v, x, y, correction):
        return sam_gradient(v, x, y, 0.2) + 0.4 * correction + 0.4 * v

    w, h = W0, np.zeros((CLIENTS, W0.size))
    for t, ids in enumerate(COHORTS):
        last = np.array([trained(w, t, i, direction, h[i] - w) for i in ids])
        h[ids] += last - w
        w = last.mean(0) + h.mean(0)
    state = after_two_rounds(algorithms.fedspeed, num_clients=CLIENTS, strength=0.4, rho=0.2)
    assert_same(state.params, w)
    assert_same(state.server, h.mean(0))
    assert_same_rows(state.memory, h)


def test_feddc_tracks_drifts_and_control_variates():
    def loss(v, x, y, centre, correction):
        return entropies(logits(v, x), y).mean() + 0.3 / 2 * np.sum((v - centre) ** 2) + v @ correction

    w, h, c = W0, np.zeros((CLIENTS, W0.size)), np.zeros((CLIENTS, W0.size))
    for t, ids in enumerate(COHORTS):
        last = np.array([trained(w, t, i, of_loss(loss), w - h[i], c.mean(0) - c[i]) for i in ids])
        h[ids] += last - w
        c[ids] += (w - last) / path_of(ids)[:, None] - c.mean(0)
        w = last.mean(0) + h.mean(0)
    state = after_two_rounds(algorithms.feddc, num_clients=CLIENTS, alpha=0.3, down=2 * MODEL_BYTES, up=2 * MODEL_BYTES)
    assert_same(state.params, w)
    for found, of_clients, rows in zip(state.server, state.memory, (h, c), strict=True):
        assert_same(found, rows.mean(0))
        assert_same_rows(of_clients, rows)


@pytest.mark.parametrize(("eps", "extrapolates"), cases((0.002, True), further=[(5.0, False), (0.0, True)]))
def test_fedexp_extrapolates_and_offers_the_mean_of_its_last_two_models(eps, extrapolates):
    iterates, rates = [W0], []
    for t, ids in enumerate(COHORTS):
        changes = np.array([trained(iterates[-1], t, i, gradient) - iterates[-1] for i in ids])
        mean = by_size(changes, ids)
        rates.append(max(1, 0.5 * by_size(np.sum(changes**2, 1), ids) / (mean @ mean + len(ids) * eps)))
        iterates.append(iterates[-1] + rates[-1] * mean)
    assert (max(rates) > 1.05) == extrapolates
    method, states = two_rounds(algorithms.fedexp, eps=eps, up=MODEL_BYTES + 4)
    offered = jax.jit(method.params)
    assert_same(states[2].params, iterates[2])
    assert_same(offered(states[1]), iterates[1])
    assert_same(offered(states[2]), (iterates[1] + iterates[2]) / 2)


@pytest.mark.slow
def test_fedexp_without_eps_stays_where_updates_cancel():
    work = local.full_batch(lambda w, x, key: (w - x) ** 2, optax.sgd(0.1))
    cohort = core.make_cohort(data.population(np.float32([-1, 1]), [1, 1]), np.arange(2), steps=work.steps)
    method = algorithms.fedexp(work, eps=0)
    assert method.round(method.init(0.0), cohort, jax.random.key(0))[0].params == 0


def test_fedvarp_equals_a_server_that_stores_the_last_update_of_each_client():
    w, stored = W0, np.zeros((CLIENTS, W0.size))
    for t, ids in enumerate(COHORTS):
        updates = np.array([w - trained(w, t, i, gradient) for i in ids])
        w = w - stored.mean(0) - np.mean(updates - stored[ids], 0)
        stored[ids] = updates
    state = after_two_rounds(algorithms.fedvarp, num_clients=CLIENTS)
    assert_same(state.params, w)
    assert_same(state.server, stored.mean(0))
    assert_same_rows(state.memory, stored)


NOISE, HIDDEN, GENERATED, GENERATOR_STEPS = 2, 5, 6, 3


@jax.jit
def client_draws(key, i, step):
    """Labels [B], and noise [2 B Z] for them and then for the labels of the batch."""
    of_batch = jax.random.fold_in(jax.random.fold_in(key, i), step)
    labels, noise = jax.random.split(jax.random.fold_in(of_batch, _GENERATE))
    return jax.random.randint(labels, (BATCH,), 0, CLASSES), jax.random.uniform(noise, (2 * BATCH * NOISE,))


@jax.jit
def server_draws(key, step, is_held):
    labels, noise = jax.random.split(jax.random.fold_in(jax.random.fold_in(key, _keys.SERVER), step))
    return jax.random.choice(labels, CLASSES, (GENERATED,), p=is_held), jax.random.uniform(noise, (GENERATED * NOISE,))


def vector_of(arrays):
    return np.concatenate([np.asarray(x, np.float64).ravel() for x in jax.tree.leaves(arrays)])


def generated(g, y, noise, running=None):
    """Features, and the hidden units before their norm, which takes the batch's statistics without running ones."""
    kernel, scale, shift, output, bias = np.split(g, np.cumsum([NOISE + CLASSES, 1, 1, FEATURES]) * HIDDEN)
    hidden = np.hstack([noise, np.eye(CLASSES)[y]]) @ kernel.reshape(-1, HIDDEN)
    mean, variance = (hidden.mean(0), hidden.var(0)) if running is None else running
    active = np.maximum((hidden - mean) / np.sqrt(variance + 1e-5) * scale + shift, 0)
    return active @ output.reshape(HIDDEN, -1) + bias, hidden


def fedgen_client(v, t, i, g, running):
    def loss(u, x, y, z_drawn, drawn, teacher):
        terms = 2.0 * entropies(head(u, z_drawn), drawn).mean() + 3.0 * divergence(teacher, logits(u, x))
        return entropies(logits(u, x), y).mean() + (0.7**t * terms if t else 0)

    for step, (x, y) in enumerate(batches(t, i)):
        drawn, noise = map(np.asarray, client_draws(KEYS[t], i, step))
        drawn, noise = drawn[: len(y)], noise.reshape(2, BATCH, NOISE)[:, : len(y)]
        teacher = head(v, generated(g, y, noise[1], running)[0])
        v = v - RATE * of_loss(loss)(v, x, y, generated(g, drawn, noise[0], running)[0], drawn, teacher)
    return v


def generator_loss(g, y, noise, clients, counts):
    z = generated(g, y, noise)[0]
    of_teachers = sum(
        np.mean(n[y] / counts.sum(0)[y] * entropies(head(v, z), y)) for v, n in zip(clients, counts, strict=True)
    )
    products = np.abs(z[:, None] - z).mean(2) * np.square(noise[:, None] - noise).mean(2)
    return of_teachers + 1.5 * np.exp(-products.mean())


def test_fedgen_trains_a_generator_on_the_clients_heads_and_clients_on_its_features():
    sizes = {"generator_noise": NOISE, "generator_hidden": HIDDEN, "generator_batch": GENERATED}
    given = {"alpha": 2.0, "beta": 3.0, "annealing": 0.7, "diversity": 1.5, "generator_rate": 0.05}
    numbers = (NOISE + CLASSES + 4 + FEATURES) * HIDDEN + FEATURES  # the norm has four arrays
    sent = {"down": MODEL_BYTES + 4 * numbers, "up": MODEL_BYTES + 4 * CLASSES}
    _, states = two_rounds(algorithms.fedgen, NET, generator_steps=GENERATOR_STEPS, **sizes, **given, **sent)

    w, g, running = W0, vector_of(states[0].server.generator.weights), np.array([[0.0], [1.0]])
    first_moment = second_moment = 0
    for t, ids in enumerate(COHORTS):
        clients, counts = [fedgen_client(w, t, i, g, running) for i in ids], np.array([counts_of(i) for i in ids])
        for step in range(GENERATOR_STEPS):
            y, noise = map(np.asarray, server_draws(KEYS[t], step, np.float32(counts.any(0))))
            noise = noise.reshape(GENERATED, NOISE)
            hidden = generated(g, y, noise)[1]
            running = 0.9 * running + 0.1 * np.array([hidden.mean(0), hidden.var(0, ddof=1)])
            loss = functools.partial(generator_loss, y=y, noise=noise, clients=clients, counts=counts)
            slope, taken = derivative(loss, g) + 0.01 * g, t * GENERATOR_STEPS + step + 1
            first_moment, second_moment = 0.9 * first_moment + 0.1 * slope, 0.999 * second_moment + 0.001 * slope**2
            size = np.sqrt(second_moment / (1 - 0.999**taken)) + 1e-8
            g = g - 0.05 * 0.7**t * first_moment / (1 - 0.9**taken) / size
        w = by_size(clients, ids)
    assert_same(states[2].params, w)
    np.testing.assert_allclose(vector_of(states[2].server.generator), [*g, *running.ravel()], rtol=0, atol=2e-5)


def some_clients():
    """A population that leaves rows unowned and has no example of class 1, and the features of its other classes."""
    y = np.asarray(problem.POPULATION.examples["y"])
    ids, y = [0, 3, 5, 9], np.where(y == 1, 2, y)
    examples = problem.POPULATION.examples | {"y": jnp.asarray(y)}
    start = np.asarray(problem.POPULATION.start)
    rows = np.concatenate([start[i] + np.arange(SIZES[i]) for i in ids])
    z = features(W0, np.asarray(examples["x"], np.float64)[rows])
    return core.Population(examples, start[ids], SIZES[ids]), {c: z[y[rows] == c] for c in (0, 2)}


def test_ccvr_pools_the_moments_of_each_class_over_the_rows_of_clients():
    population, by_class = some_clients()
    pooled = jax.jit(lambda population: _moments(NET, START, population, CLASSES))(population)
    counts, means, covariances = map(np.asarray, pooled)
    assert counts.tolist() == [len(by_class[0]), 0, len(by_class[2])]
    for c, z in by_class.items():
        np.testing.assert_allclose(means[c], z.mean(0), atol=1e-6)
        np.testing.assert_allclose(covariances[c], np.cov(z.T), atol=1e-6)


def test_ccvr_trains_only_the_head_on_gaussian_features_of_the_classes_that_exist():
    population, by_class = some_clients()

    @jax.jit
    def draws(key):
        noise, training = jax.random.split(key)
        order = shuffle.draw(jax.random.fold_in(training, 0))
        orders = jax.vmap(lambda epoch: shuffle.position(order, jnp.arange(10), 10, epoch=epoch))(jnp.arange(2))
        return jax.random.normal(noise, (CLASSES * 5 * FEATURES,)), orders

    noise, orders = map(np.asarray, draws(KEYS[0]))
    virtual, y = [], np.repeat([0, 2], 5)
    for c, z in by_class.items():
        axes, variances, _ = np.linalg.svd(np.cov(z.T))
        virtual.extend(z.mean(0) + noise.reshape(CLASSES, 5, FEATURES)[c] @ (axes * np.sqrt(variances)) @ axes.T)
    w, velocity, slope = W0, ZERO, of_loss(lambda v, z, y: entropies(head(v, z), y).mean())
    for rows in (order[first : first + 4] for order in orders for first in (0, 4, 8)):
        velocity = 0.9 * velocity + slope(w, np.array(virtual)[rows], y[rows])
        w = w - 0.3 * velocity
    given = {"virtual_features": 5, "epochs": 2, "learning_rate": 0.3, "batch_size": 4}
    assert_same(jax.jit(functools.partial(algorithms.calibrate_head, NET, **given))(START, population, KEYS[0]), w)


@pytest.mark.slow
def test_ccvr_in_a_comparison_tests_and_keeps_the_calibrated_model_of_fedavg(tmp_path):
    given = {"model": NET, "partition": "classes:2"}
    own = "ccvr:virtual_features=20,calibration_epochs=3,calibration_rate=0.2"
    comparison = compared(["fedavg", f"ccvr={own}"], tmp_path, keep_models=True, metric="loss", **given)
    plain, kept = (experiment.load_model(tmp_path, name, model=NET)[1] for name in ("fedavg", "ccvr"))
    population, _ = cells_of(["fedavg"], **given)[0].clients.of_seed(0)
    values = {"virtual_features": 20, "epochs": 3, "learning_rate": 0.2}
    assert_same(kept, flat(algorithms.calibrate_head(NET, plain, population, jax.random.key(0), **values)))
    assert np.abs(flat(kept) - flat(plain)).max() > 0.1
    for name, params in (("fedavg", plain), ("ccvr", kept)):
        loss = entropies(logits(flat(params), TEST["x"]), TEST["y"]).mean()
        np.testing.assert_allclose(comparison.final(name), loss, rtol=1e-4)
