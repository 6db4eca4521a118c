import jax
import jax.numpy as jnp
import numpy as np
import optax
import pytest
import quadratic
from problem import POPULATION, close

from jfed import local, sampling
from jfed.algorithms import centralised, pooled
from jfed.clients import vectorised

KEY = jax.random.key(3)


@pytest.mark.parametrize("every", [1, pytest.param(2, marks=pytest.mark.slow)])
def test_centralised_training_is_gradient_descent_whose_optimizer_lasts(every):
    """With momentum, and with batches that add up over two rounds."""
    optimizer = optax.MultiSteps(optax.sgd(0.2, momentum=0.9), every)
    work = local.full_batch(quadratic.loss, optimizer, chunk_size=quadratic.CLIENTS)
    population = pooled(quadratic.population())
    a, b = (np.asarray(population.examples[name], np.float64) for name in "ab")
    algorithm, sampler = centralised(work, client_map=vectorised()), sampling.full(steps=work.steps)
    state = jax.jit(algorithm.init)(np.zeros(3, np.float32))
    advance = jax.jit(lambda state, t: algorithm.round(state, sampler(population, KEY, t), KEY))
    x = m = np.zeros(3)
    for t in range(4):
        state, metrics = advance(state, t)
        if t % every == every - 1:
            m = 0.9 * m + (a * (x - b)).mean(0)
            x = x - 0.2 * m
    close(state.params, x)
    assert metrics["traffic"].up.tolist() == metrics["traffic"].down.tolist() == [0]


def test_pooling_leaves_out_rows_that_are_nobodys():
    gaps = POPULATION._replace(start=jnp.array([0, 9], jnp.int32), size=jnp.array([2, 3], jnp.int32))
    one = pooled(gaps)
    np.testing.assert_array_equal(one.examples["x"], POPULATION.examples["x"][jnp.array([0, 1, 9, 10, 11])])
    assert one.size.tolist() == [5]
