"""The count of a loss's pair (total, count) may depend on the parameters, and is never differentiated."""

import jax
import jax.numpy as jnp
import numpy as np
import optax
import pytest

from jfed import algorithms, clients, core, local, mesh, models, parallel, privacy, run

X, FIRST, RATE, KEY = np.float32([1.0, 2.0, -1.0, 0.5]), np.float32(0.3), 0.1, jax.random.key(0)
POPULATION = core.Population(jnp.asarray(X), jnp.zeros(1, int), jnp.full(1, 4))
ONE_LANE = {"client_map": clients.lanes(1)}


def weighted(as_count):
    def loss(w, x, key):
        confidence = jax.nn.sigmoid(w * x)
        return jax.lax.stop_gradient(confidence) * (w - x) ** 2, as_count(confidence)

    return loss


def after_round(loss, make=algorithms.fedavg, change=lambda work: work):
    work = change(local.sgd(loss, optax.sgd(RATE), batch_size=4))
    method, cohort = make(work, **ONE_LANE), core.make_cohort(POPULATION, jnp.arange(1), steps=work.steps)
    return method.params(jax.jit(method.round)(method.init(FIRST), cohort, KEY)[0])


def with_penalty(work, **options):
    return algorithms.build(work, loss=lambda batch, context: batch.loss + batch.params**2, **options)


def after_step_on_mesh(loss):
    model = models.from_pair(lambda key: jnp.asarray(FIRST), jnp.multiply)
    method = parallel.on_mesh(model, optax.sgd(RATE), mesh=mesh.make((2,), ("data",)), loss=loss)
    return method.params(jax.jit(method.round)(method.init(model.init(KEY)), jnp.asarray(X), KEY)[0])


RESULTS = {
    "build": lambda loss: after_round(loss, with_penalty),
    "perfedavg": lambda loss: after_round(
        loss, lambda work, **options: algorithms.perfedavg(work, alpha=0.2, **options)
    ),
    "dp_sgd": lambda loss: after_round(
        loss, change=lambda work: privacy.private_examples(work, clip=2.0, noise=0.0, batch_size=4)
    ),
    "on_mesh": after_step_on_mesh,
    "evaluate": lambda loss: run.evaluate(lambda w, x: {"loss": loss(w, x, None)}, FIRST, X)["loss"],
}


def test_a_step_descends_the_mean_that_is_weighted_by_confidence():
    confidence = 1 / (1 + np.exp(-FIRST * X))
    with pytest.raises(ValueError, match="has a gradient.*stop_gradient"):
        after_round(weighted(lambda count: count))
    trained = after_round(weighted(jax.lax.stop_gradient))
    np.testing.assert_allclose(trained, FIRST - RATE * np.average(2 * (FIRST - X), weights=confidence), rtol=1e-5)


@pytest.mark.parametrize("name", RESULTS)
def test_a_count_with_a_gradient_is_refused_or_gives_the_result_of_a_constant_one(name):
    expected = RESULTS[name](weighted(jax.lax.stop_gradient))
    if name in ("on_mesh", "evaluate"):
        np.testing.assert_allclose(RESULTS[name](weighted(lambda count: count)), expected, rtol=1e-6)
        return
    with pytest.raises(ValueError, match="has a gradient"):
        RESULTS[name](weighted(lambda count: count))
