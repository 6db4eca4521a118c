"""A server knows the sizes of its nodes, and none of their rows."""

from types import SimpleNamespace

import jax
import methods
import numpy as np
import optax
import problem
import pytest

from jfed import algorithms, availability, data, deploy, local, run, sampling, systems

KEY, ZERO, ROWS = jax.random.key(0), np.float32(0), np.arange(6, dtype=np.float32)
WORK = local.full_batch(lambda w, x, key: (w - x) ** 2 / 2, optax.sgd(1.0))
FULL = sampling.full(steps=WORK.steps)


def make(client_map=None):
    return algorithms.fedavg(WORK, client_map=client_map)


def test_nodes_train_on_the_window_of_the_round():
    nodes = deploy.here(make, ZERO, data.population(ROWS, [3, 3]))
    sampler = jax.jit(availability.over_time(FULL, availability.sliding(1, 1)))
    method = make(deploy.over(nodes))
    state, _ = method.round(method.init(ZERO), sampler(deploy.population(nodes, ROWS), KEY, 2), KEY)
    assert method.params(state) == (2 + 5) / 2


def test_the_server_refuses_to_read_the_rows_of_nodes():
    sizes = deploy.population(SimpleNamespace(rows=lambda: {0: 3, 1: 3}), ROWS)
    cohort = jax.eval_shape(FULL, sizes, KEY, 0)
    for function, first in ((systems.losses_of(WORK), ZERO), (make().round, make().init(ZERO))):
        with pytest.raises(ValueError, match="stay at the nodes"):
            jax.eval_shape(function, first, cohort, KEY)
    with pytest.raises(ValueError, match="nothing to evaluate on"):
        run.evaluate_clients(lambda w, x: {"x": (x, 1)}, ZERO, sizes)


def test_a_work_that_reads_all_rows_as_it_starts_needs_none_at_the_server():
    nodes = SimpleNamespace(rows=lambda: {0: 3, 1: 3})
    method = methods.make("qfedavg", deploy.over(nodes))
    cohort = jax.eval_shape(FULL, deploy.population(nodes, problem.examples_of(0)), KEY, 0)
    jax.eval_shape(method.round, jax.eval_shape(method.init, problem.PARAMS), cohort, KEY)
