"""A client of five examples and batches of eight: what fills them must not matter, whatever the loss."""

import jax
import jax.numpy as jnp
import numpy as np
import optax
import problem
import pytest

from jfed import algorithms, data, local, run, sampling, statistics
from jfed.core import Population

RNG = np.random.default_rng(0)
X = {"x": jnp.asarray(RNG.normal(size=(5, 3)), jnp.float32), "y": jnp.asarray(RNG.normal(size=5), jnp.float32)}
W = jnp.asarray(RNG.normal(size=3), jnp.float32)
TOKENS = {
    "x": jnp.asarray(RNG.normal(size=(5, 4, 3)), jnp.float32),
    "there": jnp.arange(4)[None] < jnp.array([[4], [1], [2], [0], [3]]),
}


def after_a_round(work, params=W, examples=X):
    """What a client keeps that owns all examples."""
    population = Population(examples, jnp.zeros(1, jnp.int32), jnp.full(1, 5, jnp.int32))
    return problem.run_client(work, params=params, population=population)


def normalised(w, batch, key, real=None):
    real = None if real is None else real[:, None]
    mean, var = (f(batch["x"], 0, keepdims=True, where=real) for f in (jnp.mean, jnp.var))
    return ((batch["x"] - mean) / jnp.sqrt(var + 1e-5) @ w - batch["y"]) ** 2


def contrastive(w, batch, key, real=None):
    z = batch["x"] * w[None]
    alike = z @ z.T if real is None else jnp.where(real[None], z @ z.T, -jnp.inf)
    return jax.nn.logsumexp(alike, 1) - jnp.sum(z * z, 1)


@pytest.mark.parametrize(
    ("work", "loss"),
    [
        (lambda loss: local.sgd(loss, optax.sgd(1.0), batch_size=8), normalised),
        pytest.param(lambda loss: local.gradient(loss, chunk_size=8), contrastive, marks=pytest.mark.slow),
    ],
)
def test_a_loss_whose_examples_influence_each_other_must_take_real_and_learns_from_the_real_rows_alone(work, loss):
    kept, _ = after_a_round(work(loss))
    np.testing.assert_allclose(kept, jax.grad(lambda w: loss(w, X, None).mean())(W), rtol=1e-4, atol=1e-5)
    with pytest.raises(ValueError, match="influence each other.* an argument `real`"):
        after_a_round(work(lambda w, batch, key: loss(w, batch, key)))


def test_totals_and_counts_make_a_mean_over_tokens_whatever_the_chunks():
    """Counts may be weights, which add up to less than one."""

    def by_token(w, batch, key):
        there = batch["there"] / 100
        return jnp.sum(there * (batch["x"] @ w - 1) ** 2, 1), jnp.sum(there, 1)

    kept, added = after_a_round(local.full_batch(by_token, optax.sgd(1.0), chunk_size=2), examples=TOKENS)
    tokens = np.asarray(TOKENS["x"], float)[np.asarray(TOKENS["there"])]
    off = tokens @ np.asarray(W, float) - 1
    np.testing.assert_allclose(kept, 2 * off @ tokens / len(tokens), rtol=1e-4)
    np.testing.assert_allclose(added["loss"] / added["examples"], np.mean(off**2), rtol=1e-4)


def running(p, batch, key, real):
    """A line through centred inputs that keeps their running mean."""
    mean = jnp.mean(batch["x"], 0, where=real[:, None])
    prediction = (batch["x"] - mean[None]) @ p["w"]
    new = statistics.Running(0.5 * p["mean"].value + 0.5 * mean)
    return (statistics.measure(prediction, p["mean"], new) - batch["y"]) ** 2


STATISTICS = {"w": W, "mean": statistics.Running(jnp.ones(3))}


@pytest.mark.parametrize(
    ("work", "share"),
    [
        (local.sgd(running, optax.adam(0.1), batch_size=8, epochs=2), 0.75),
        (local.full_batch(running, optax.sgd(0.1), chunk_size=2), 0.5),  # the mean over its chunks
    ],
)
def test_running_statistics_are_measured_whatever_descends_the_weights(work, share):
    kept, _ = after_a_round(work, STATISTICS)
    np.testing.assert_allclose(1 - kept["mean"].value, 1 - share + share * X["x"].mean(0), rtol=1e-5)
    assert np.all(np.abs(kept["w"]) > 1e-3)


def test_statistics_measured_without_knowing_what_is_real_are_refused_but_may_be_read():
    def reads(p, batch, key):
        return ((batch["x"] - jax.lax.stop_gradient(p["mean"].value)[None]) @ p["w"] - batch["y"]) ** 2

    def measures(p, batch, key):  # no prediction depends on another example, and yet the mean is one of a filled batch
        new = statistics.Running(batch["x"].mean(0))
        return statistics.measure(batch["x"] @ p["w"], p["mean"], new) ** 2

    kept, _ = after_a_round(local.sgd(reads, optax.sgd(1.0), batch_size=8), STATISTICS)
    np.testing.assert_array_equal(kept["mean"].value, 0)
    with pytest.raises(ValueError, match="an argument `real`"):
        after_a_round(local.sgd(measures, optax.sgd(1.0), batch_size=8), STATISTICS)


def test_with_drop_last_such_a_loss_needs_no_real_except_for_a_gradient_over_all_examples():
    def loss(w, batch, key):
        return normalised(w, batch, key)

    work = local.sgd(loss, optax.sgd(1.0), batch_size=4, shuffle=False, drop_last=True)
    first = jax.tree.map(lambda x: x[:4], X)
    right = jax.grad(lambda w: loss(w, first, None).mean())(W)
    np.testing.assert_allclose(after_a_round(work)[0], right, rtol=1e-4, atol=1e-5)
    method, population = algorithms.qfedavg(work, q=1.0, learning_rate=1.0), data.population(X, [5])
    cohort = sampling.full(steps=work.steps)(population, jax.random.key(0), 0)
    with pytest.raises(ValueError, match="influence each other"):
        jax.eval_shape(method.round, method.init(W), cohort, jax.random.key(0))


def test_it_trains_on_clients_that_the_batch_size_divides_and_never_counts_another():
    work = local.sgd(lambda w, batch, key: normalised(w, batch, key), optax.sgd(1.0), batch_size=5)
    method, sampler, key = algorithms.fedavg(work), sampling.full(steps=work.steps), jax.random.key(0)
    population, right = data.population(X, [5]), W - jax.grad(lambda w: normalised(w, X, None).mean())(W)
    state, _ = method.round(method.init(W), sampler(population, key, 0), key)
    for found in (state.params, local.train(work, W, X, key)):
        np.testing.assert_allclose(found, right, rtol=1e-4, atol=1e-5)

    def after(size):
        own = population._replace(size=jnp.array([size], jnp.int32))
        return run.scan_rounds(method, sampler, own, method.init(W), key, rounds=1)

    np.testing.assert_allclose(after(5)[0].params, right, rtol=1e-4, atol=1e-5)
    with pytest.raises(ValueError, match="influence each other"):
        after(4)
