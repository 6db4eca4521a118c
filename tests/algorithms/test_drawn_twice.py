"""A client that is drawn twice takes part once if the server keeps a sum over all clients."""

import functools

import jax
import jax.numpy as jnp
import optax
import problem
import pytest
from helpers.cases import cases

from jfed import algorithms, compress, core, data, local
from jfed.clients import vectorised

CLIENTS = data.population(jnp.array([1.0, 4.0, 20.0]), [1, 1, 1])
WORK = local.sgd(lambda w, x, key: (w - x) ** 2 / 2, optax.sgd(0.1), batch_size=1)
METHODS = {
    "scaffold": algorithms.scaffold,
    "feddyn": functools.partial(algorithms.feddyn, alpha=0.1),
    "afl": functools.partial(algorithms.afl, learning_rate=0.001),
    "ef21": functools.partial(
        algorithms.federated,
        uplink=compress.ef21(compress.scaled_sign()),
        server=optax.chain(compress.ef21_server(total_weight=3), optax.sgd(1.0)),
    ),
}


@pytest.mark.parametrize("name", cases("scaffold", "ef21", further=["feddyn", "afl"]))
def test_the_round_is_that_without_the_second_slot(name):
    method = METHODS[name](WORK, num_clients=3, client_map=vectorised())

    def after(ids):
        cohort = core.make_cohort(CLIENTS, jnp.array(ids), steps=WORK.steps)
        state, metrics = method.round(method.init(jnp.array(0.0)), cohort, jax.random.key(0))
        return state, metrics["reports"], metrics["traffic"].up, metrics["traffic"].down

    problem.close(after([2, 0, 2, 2]), after([2, 0, -1, -1]))
