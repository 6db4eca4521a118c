"""A batch has the places of its examples among those of its client, however it was drawn."""

import jax
import jax.numpy as jnp
import numpy as np
import optax
import pytest
from helpers.cases import cases

from jfed import algorithms, clients, core, data, local, models, privacy

SIZES = [5, 3, 7]
PLACES = np.concatenate([np.arange(size) for size in SIZES])
POPULATION = data.population({"x": np.ones((15, 2), np.float32), "y": PLACES % 2, "place": PLACES}, SIZES)
MODEL, KEY = models.logistic_regression(2, 2), jax.random.key(0)
LOSS = models.cross_entropy(MODEL)
SGD = local.sgd(LOSS, optax.sgd(0.1), batch_size=2, epochs=2)
WORKS = {
    "sgd": SGD,
    "full batch": local.full_batch(LOSS, optax.sgd(0.1)),
    "dp-sgd": privacy.private_examples(SGD, clip=1.0, noise=0.1, batch_size=2),
}


def after_a_round(method, work=SGD):
    cohort = core.make_cohort(POPULATION, jnp.array([2, 0, 1]), steps=work.steps)
    return method.round(method.init(MODEL.init(KEY)), cohort, KEY)


@pytest.mark.parametrize("name", cases("sgd", further=["full batch", "dp-sgd"]))
def test_a_loss_gets_the_indices_of_its_examples(name):
    def trained(places_of):
        def loss(batch, context):
            assert batch.examples.keys() == POPULATION.examples.keys()
            return batch.loss * places_of(batch.evaluated(context))

        method = algorithms.build(WORKS[name], MODEL, loss=loss, client_map=clients.lanes(2))
        return after_a_round(method, WORKS[name])[0].params

    found, wanted = trained(lambda batch: batch.indices), trained(lambda batch: batch["place"])
    jax.tree.map(np.testing.assert_allclose, found, wanted)


def test_a_client_can_count_the_visits_of_each_example():
    def after_step(batch, params, visits):
        return params, visits.at[batch.indices].add(batch.real)

    def up(first, last, visits, client):
        once = client.sum(lambda batch: jax.nn.one_hot(batch.indices, 7))
        return optax.tree.sub(first, last), visits + 10 * once

    parts = {"memory": lambda params: jnp.zeros(7), "begin": lambda got, client: (got, client.memory)}
    state, _ = after_a_round(algorithms.build(SGD, MODEL, num_clients=3, after_step=after_step, up=up, **parts))
    [visits] = [x for x in jax.tree.leaves(state) if x.shape == (3, 7)]
    np.testing.assert_array_equal(visits, 12 * (np.arange(7) < np.array(SIZES)[:, None]))


def test_a_question_of_a_round_in_python_reads_indices():
    def question(got, client):
        return client.sum(lambda batch: batch.indices)

    def one_round(params, state, server):
        return params, {reply.id: int(reply.message) for reply in server.ask_clients(question)}

    state, _ = after_a_round(algorithms.in_python(one_round, SGD, MODEL))
    assert state.server == {0: 10, 1: 3, 2: 21}
