"""A server knows the sizes of its nodes, and none of their rows."""

from types import SimpleNamespace

import jax
import methods
import numpy as np
import optax
import problem
import pytest

from jfed import algorithms, availability, clients, data, deploy, local, run, sampling, systems

KEY, ZERO, ROWS = jax.random.key(0), np.float32(0), np.arange(6, dtype=np.float32)
WORK = local.full_batch(lambda w, x, key: (w - x) ** 2 / 2, optax.sgd(1.0))
FULL = sampling.full(steps=WORK.steps)


def make(client_map=None):
    return algorithms.fedavg(WORK, client_map=client_map)


def test_nodes_train_on_the_window_of_the_round():
    simulated = data.population(ROWS, [3, 3])
    nodes = deploy.here(make, ZERO, simulated)
    sampler = jax.jit(availability.over_time(FULL, availability.sliding(1, 1)))
    method = make(deploy.over(nodes))

    def trained(population):
        return method.params(method.round(method.init(ZERO), sampler(population, KEY, 2), KEY)[0])

    assert trained(deploy.population(nodes, ROWS)) == trained(simulated) == (2 + 5) / 2
    with pytest.raises(ValueError, match="the population from deploy.population"):
        trained(simulated._replace(start=simulated.start[::-1]))


@pytest.mark.parametrize("allowed", [range(11), range(100, 10_000)])
def test_a_node_builds_methods_that_need_few_clients_or_many(allowed):
    def round_fn(state, cohort, key):
        if len(cohort.ids) not in allowed:
            raise ValueError("as exact Shapley values and Krum do")
        return state, {}

    assert deploy.Node(lambda client_map: make(client_map)._replace(round=round_fn), ZERO, ROWS, client=0).rows == 6


def test_methods_without_labels_refuse_to_read_the_rows_of_nodes():
    rows = {"x": ROWS[:, None]}
    sizes = deploy.population(SimpleNamespace(rows=lambda: {0: 3, 1: 3}), rows)
    with pytest.raises(ValueError, match="stay at the nodes"):
        algorithms.kfed(sizes, KEY, clusters=2, own=1, client_map=clients.lanes(1))
    method = algorithms.semifl(
        WORK, logits=lambda w, x: w * x, augment=lambda key, x: x, labelled=rows, at_server=WORK, threshold=None
    )
    with pytest.raises(ValueError, match="stay at the nodes"):
        jax.eval_shape(method.round, method.init(ZERO), jax.eval_shape(FULL, sizes, KEY, 0), KEY)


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
