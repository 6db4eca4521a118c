"""Clients, workers and peers whose optimizers start from one state draw noise of their own."""

import functools

import jax
import jax.numpy as jnp
import numpy as np
import optax
import pytest

from jfed import algorithms, core, gossip, local, parallel
from jfed.clients import vectorised
from jfed.gossip import topology

N, D = 20, 400
NOISE = optax.add_noise(eta=1.0, gamma=0.0, key=0)
NOISY = optax.chain(NOISE, optax.sgd(1.0))


def same_key():
    """An optimizer with a key of the old kind, which it never changes."""

    def update_fn(updates, state, params=None):
        return updates + jax.random.normal(state["key"], updates.shape), state

    return optax.GradientTransformation(lambda params: {"key": jax.random.PRNGKey(0)}, update_fn)


def still(w, batch, key=None):
    return 0.0 * (batch @ w)


TRAIN = functools.partial(local.full_batch, still, chunk_size=1)
POPULATION = core.Population(np.ones((N, D), np.float32), np.arange(N), np.ones(N, np.int32))
CLIENTS = core.Cohort(np.arange(N), POPULATION.start, POPULATION.size, POPULATION.size, np.ones(N), POPULATION.examples)
OPTIONS = {"client_map": vectorised()}


@pytest.mark.parametrize(
    ("method", "given", "sources"),
    [
        (algorithms.fedavg(TRAIN(NOISY), uplink=NOISE, num_clients=N, **OPTIONS), CLIENTS, 2),
        pytest.param(algorithms.fedavg(TRAIN(same_key()), **OPTIONS), CLIENTS, 1, marks=pytest.mark.slow),
        (algorithms.mimelite(TRAIN(NOISY), **OPTIONS), CLIENTS, 1),
        (parallel.local_sgd(still, NOISY, workers=N, steps=1, uplink=NOISE), POPULATION.examples, 2),
        pytest.param(
            gossip.dpsgd(local.gradient(still), topology.ring(N), optimizer=NOISY, **OPTIONS),
            CLIENTS,
            1,
            marks=pytest.mark.slow,
        ),
    ],
    ids=["clients", "clients, an old key", "mimelite", "workers", "peers"],
)
def test_noise_averages_out_over_all_who_draw_it_and_over_rounds(method, given, sources):
    one_round, state, means = jax.jit(method.round), method.init(jnp.zeros(D)), [np.zeros(D)]
    for t in range(2):
        state, _ = one_round(state, given, jax.random.key(t))
        means.append(np.asarray(method.params(state)))
    first, second = np.diff(means, axis=0)
    np.testing.assert_allclose([first.std(), second.std()], np.sqrt(sources / N), rtol=0.15)
    assert abs(np.corrcoef(first, second)[0, 1]) < 0.2
