"""A personal model that needs a client's state is made at its node, and refused at the server."""

import functools

import jax
import numpy as np
import optax
import pytest
from helpers.cases import cases

from jfed import algorithms, clients, data, deploy, experiment, local, models, report, run, sampling, tree
from jfed.algorithms._round.client import ReadByServer

KEY, MODEL = jax.random.key(0), models.mlp(2, 3, 2)
X = np.random.default_rng(0).normal(size=(12, 2)).astype(np.float32)
CLIENTS = data.population({"x": X, "y": (X[:, 0] > 0).astype(np.int32)}, [4] * 3)
PARAMS = MODEL.init(KEY)
WORK = local.sgd(models.cross_entropy(MODEL), optax.sgd(0.5), batch_size=4)
SAMPLER = sampling.full(steps=WORK.steps)


def ditto(**options):
    return algorithms.ditto(WORK, strength=0.1, num_clients=3, **options)


def fedper(**options):
    return algorithms.fedper(WORK, is_local=MODEL.is_head, num_clients=3, **options)


def last_model(personal=lambda got, memory: memory, **options):
    def up(first, last, context, client):
        return optax.tree.sub(first, last), last

    return algorithms.build(WORK, memory=lambda params: params, up=up, personal=personal, num_clients=3, **options)


def by_hand(memory=lambda params: params, **options):
    def finish(shared, client, carry):
        update, sums = WORK.finish(shared, client, carry)
        return (update, carry.params), sums

    method = algorithms.federated(WORK._replace(finish=finish), memory=memory, num_clients=3, **options)
    return method._replace(personal=lambda state, i: tree.take(state.memory, i))


def in_python(**options):
    def round(params, state, server):
        replies = server.train_clients(params, up=lambda first, last, context, client: (last, last))
        return server.mean(replies), state

    def personal(params, state, memory, i):
        return memory

    return algorithms.in_python(round, WORK, memory=lambda params: params, personal=personal, **options)


def trained(make, client_map):
    method = make(client_map=client_map)
    return method, run.scan_rounds(method, SAMPLER, CLIENTS, method.init(PARAMS), KEY, rounds=2)[0]


def assert_close(found, expected):
    jax.tree.map(functools.partial(np.testing.assert_allclose, atol=1e-6), found, expected)


@pytest.mark.parametrize("make", cases(ditto, in_python, further=[fedper, last_model, by_hand]))
def test_a_model_that_needs_the_clients_state_is_made_only_at_its_node(make):
    nodes = deploy.here(make, PARAMS, CLIENTS)
    (deployed, state), (simulated, expected) = (trained(make, one) for one in (deploy.over(nodes), clients.lanes(1)))
    with pytest.raises(ValueError, match=r"stays at its node.*`node.personal\(state\)`"):
        deployed.personal(state, 1)
    assert_close(nodes.node(1).personal(state), simulated.personal(expected, 1))


@pytest.mark.parametrize(
    "make",
    [
        functools.partial(by_hand, memory=ReadByServer(lambda params: params)),
        functools.partial(last_model, personal=lambda got, memory: got),
    ],
)
def test_a_server_returns_the_personal_models_that_it_can_make(make):
    client_maps = deploy.over(deploy.here(make, PARAMS, CLIENTS)), clients.lanes(1)
    assert_close(*(method.personal(state, 1) for method, state in (trained(make, one) for one in client_maps)))


def test_the_global_model_of_such_a_method_is_recorded_and_evaluated(tmp_path):
    method, metrics = ditto(client_map=deploy.over(deploy.here(ditto, PARAMS, CLIENTS))), models.metrics(MODEL)
    evaluate = functools.partial(run.evaluate, metrics, examples=CLIENTS.examples)
    opened = report.open_run(tmp_path, {})
    *_, (row, _) = experiment.record(opened, method, SAMPLER, CLIENTS, PARAMS, KEY, rounds=2, evaluate=evaluate)
    simulated, state = trained(ditto, clients.lanes(1))
    assert row["loss"] == pytest.approx(float(evaluate(simulated.params(state))["loss"]), abs=1e-6)
    with pytest.raises(ValueError, match="stays at its node"):
        run.evaluate_clients(metrics, state, CLIENTS, personal=method.personal)
