"""Losses without labels, and what encoders learn from them."""

import functools

import jax
import jax.numpy as jnp
import numpy as np
import optax
import pytest
from helpers.steps import in_a_step

from jfed import algorithms, core, data, local, models, run, sampling
from jfed.clients import vectorised
from jfed.local import unlabelled

KEY = jax.random.key(3)
X = jnp.asarray(np.random.default_rng(0).normal(size=(6, 5)), jnp.float32)
W = jnp.asarray(np.random.default_rng(1).normal(size=(5, 3)), jnp.float32)
REAL = jnp.arange(6) < 4


def noisy(key, x):
    return x + 0.3 * jax.random.normal(key, x.shape)


def unit(x):
    return x / np.linalg.norm(x, axis=-1, keepdims=True)


@functools.cache
def codes():
    both = jax.jit(lambda: [noisy(k, X) @ W for k in jax.random.split(KEY)])()
    return [unit(np.asarray(z, float)) for z in both]


def test_simclr_is_the_papers_loss_over_the_real_rows():
    found = jax.jit(unlabelled.simclr(lambda w, x: x @ w, noisy, temperature=0.2))(W, {"x": X}, KEY, REAL)
    both = np.concatenate([z[:4] for z in codes()])
    alike = both @ both.T / 0.2
    np.fill_diagonal(alike, -np.inf)
    each = [np.log(np.exp(alike[i]).sum()) - alike[i, (i + 4) % 8] for i in range(8)]
    np.testing.assert_allclose(found[:4], np.reshape(each, (2, 4)).mean(0), rtol=1e-4)
    assert np.isfinite(found).all()


def test_simsiam_and_byol_compare_a_prediction_with_the_other_augmentation():
    def predict(p, z):
        return z @ p

    predictor = jnp.eye(3)
    one, other = codes()
    expected = 1 - np.sum(one * other, 1)
    siam = unlabelled.simsiam(lambda w, x: x @ w, predict, noisy)
    found = jax.jit(siam)({"encoder": W, "predictor": predictor}, {"x": X}, KEY)
    np.testing.assert_allclose(found, expected, atol=1e-5)
    loss = unlabelled.byol(lambda w, x: x @ w, predict, noisy, decay=0.9)
    params = unlabelled.byol_params(2 * W, predictor) | {"encoder": W}
    both = jax.jit(in_a_step(jax.value_and_grad(lambda params: jnp.sum(loss(params, {"x": X}, KEY)))))
    value, gradient = both(params)
    np.testing.assert_allclose(value, 2 * np.sum((one - other) ** 2), rtol=1e-5)  # both directions
    # An optimizer subtracts it: the target follows the encoder.
    np.testing.assert_allclose(gradient["target"].value, 0.1 * W, rtol=1e-5)


@pytest.mark.parametrize("make", [unlabelled.simsiam, pytest.param(unlabelled.byol, marks=pytest.mark.slow)])
def test_a_predictor_that_normalises_does_so_over_the_real_rows(make):
    def predict(p, z, key, real):
        return (z - jnp.mean(z, 0, keepdims=True, where=real[:, None])) @ p

    loss = jax.jit(make(lambda w, x: x @ w, predict, lambda key, x: x))
    params = unlabelled.byol_params(W, jnp.eye(3))
    alone = loss(params, {"x": X[:4]}, KEY, real=REAL[:4])
    np.testing.assert_allclose(loss(params, {"x": X}, KEY, real=REAL)[:4], alone, atol=1e-5)


@pytest.mark.slow
def test_the_target_network_begins_as_the_global_encoder_and_stays_on_the_client():
    loss = unlabelled.byol(lambda w, x: x @ w, lambda w, z: z @ w, noisy, decay=0.5)
    work = local.full_batch(loss, optax.sgd(0.5))  # one step, after which the target has seen the first encoder
    server = optax.sgd(1.0, momentum=0.5)
    method = algorithms.fedema(work, num_clients=3, strength=0.0, server=server, client_map=vectorised())
    population = data.population({"x": X}, [2, 2, 2])
    state = method.init(unlabelled.byol_params(W, jnp.eye(3)))
    encoders = []
    for ids in ([0, 1], [1, 2]):
        encoders.append(state.params["encoder"])
        cohort = core.make_cohort(population, jnp.array(ids), steps=work.steps)
        state, metrics = method.round(state, cohort, KEY)
    assert metrics["traffic"].up.tolist() == metrics["traffic"].down.tolist() == [W.nbytes + 4 * 9] * 2
    first, second = encoders
    targets = state.memory["model"]["target"].value
    np.testing.assert_allclose(targets, [first, (first + second) / 2, second], atol=1e-6)
    np.testing.assert_array_equal(state.params["target"].value, state.params["encoder"])


@pytest.mark.slow
def test_a_contrastive_encoder_learns_what_labels_would_tell():
    """Directions that an augmentation leaves alone hold the class; the others are noise."""
    rng = np.random.default_rng(2)
    y = np.arange(1200) % 4
    means = 3 * np.eye(4)[y]
    x = np.concatenate([means + rng.normal(size=(1200, 4)), rng.normal(size=(1200, 40))], 1).astype(np.float32)
    rows = {"x": jnp.asarray(x), "y": jnp.asarray(y, jnp.int32)}
    loud = jnp.concatenate([jnp.zeros(4), jnp.full(40, 1.5)])

    def augment(key, x):
        return x + loud[None] * jax.random.normal(key, x.shape)

    model = models.mlp(44, 32, 8)
    work = local.sgd(unlabelled.simclr(model.apply, augment), optax.adam(0.005), batch_size=40, epochs=2)
    method = algorithms.fedavg(work, client_map=vectorised())
    population = data.population(jax.tree.map(lambda v: v[:800], rows), [200] * 4)
    params = model.init(jax.random.key(0))
    state, _ = run.scan_rounds(method, sampling.full(steps=work.steps), population, method.init(params), KEY, rounds=15)

    def probe(encode):
        few, unseen = (jax.tree.map(lambda v, part=part: v[part], rows) for part in (slice(12), slice(800, None)))
        return run.linear_probe(encode, few, unseen, num_classes=4, penalty=0.1)

    inputs, learnt = probe(lambda x: x), probe(lambda x: model.apply(method.params(state), x))
    assert learnt > 0.8 > inputs + 0.1


def test_impossible_settings_are_refused():
    with pytest.raises(ValueError, match="temperature"):
        unlabelled.simclr(None, None, temperature=0.0)
    with pytest.raises(ValueError, match="decay"):
        unlabelled.byol(None, None, None, decay=2.0)
