"""What a round drops or does not select has no part in its derivative, which is that of a plain loop."""

import jax
import jax.numpy as jnp
import numpy as np
import optax
import pytest
from helpers.cases import cases

from jfed import algorithms, clients, data, local, sampling

KEY = jax.random.key(0)
X = np.random.default_rng(0).normal(size=(3, 2, 3)).astype(np.float32)  # [clients, examples, features]
W = np.float32([[0.3, -0.2], [0.1, 0.4], [-0.5, 0.2]])
MAPS = {"one_lane": clients.lanes(1), "lanes": clients.lanes(2), "vectorised": clients.vectorised(), "default": None}


def by_jfed(loss, client_map, w, rate, x):
    work = local.sgd(loss, optax.sgd(rate), batch_size=2, epochs=2)
    method = algorithms.fedavg(work, client_map=client_map)
    cohort = sampling.full(steps=work.steps)(data.population(x.reshape(-1, 3), [2] * len(x)), KEY, 0)
    return jnp.sum(jnp.sin(method.round(method.init(w), cohort, KEY)[0].params))


def by_hand(loss, w, rate, x):
    def trained(w, rows):
        for _ in range(2):
            w = w - rate * jax.grad(lambda w: loss(w, rows, KEY).mean())(w)
        return w

    return jnp.sum(jnp.sin(sum(trained(w, rows) for rows in x) / len(x)))


def squashed(w, x, key):
    return jnp.sum(jnp.tanh(x @ w) ** 2, 1) / (1 + jnp.sum(x**2, 1))


@pytest.mark.parametrize("client_map", cases("one_lane", further=list(MAPS)[1:]))
def test_a_dropped_client_adds_nothing_to_the_derivative(client_map):
    x = X.copy()
    x[1, 0, 2] = np.nan
    found = jax.jit(jax.grad(lambda *args: by_jfed(squashed, MAPS[client_map], *args), (0, 1, 2)))(W, 0.3, x)
    right = jax.jit(jax.grad(lambda w, rate, x: by_hand(squashed, w, rate, x[::2]), (0, 1, 2)))(W, 0.3, X)
    for one, other in zip(found, right, strict=True):
        np.testing.assert_allclose(one, other, atol=1e-5)


def guarded(w, x, key):
    def of_example(x):
        return jax.lax.cond(x[0] > 0, lambda: jnp.sum((w * jnp.log(x[0]) - x[1]) ** 2), lambda: jnp.sum(w**2))

    return jax.vmap(of_example)(x)


def test_a_guarded_logarithm_adds_no_nan():
    found = jax.jit(jax.grad(lambda w: by_jfed(guarded, MAPS["one_lane"], w, 0.1, X)))(W)
    np.testing.assert_allclose(found, jax.jit(jax.grad(lambda w: by_hand(guarded, w, 0.1, X)))(W), atol=1e-5)


def with_a_ref(w, x, key):
    scale = jax.new_ref(jnp.ones(()))
    scale[...] += 1
    return scale[...] * jnp.sum(x @ w * jax.lax.stop_gradient(x @ w), 1)


def test_a_round_with_a_ref_has_the_finite_difference():
    def tested(rate):
        return by_jfed(with_a_ref, MAPS["one_lane"], W, rate, X)

    above, below = (by_hand(with_a_ref, W, 0.1 + step, X) for step in (0.01, -0.01))
    np.testing.assert_allclose(jax.jit(jax.jacfwd(tested))(0.1), (above - below) / 0.02, rtol=2e-3)
