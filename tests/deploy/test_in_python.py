"""A round in Python gives the same model with nodes as in a simulation, and no code travels."""

import functools
import os

import jax
import jax.numpy as jnp
import numpy as np
import optax
import pytest
from helpers import python_rounds
from helpers.cases import cases
from helpers.plain_net import PARAMS, RATE, WORK
from helpers.python_rounds import averaging, fedavg, growing, scaffold
from problem import CLIENTS, NET, POPULATION, close

from jfed import (
    algorithms,
    availability,
    clients,
    compress,
    deploy,
    experiment,
    local,
    models,
    privacy,
    report,
    run,
    sampling,
)
from jfed._training._influence import OwnNoise
from jfed.algorithms._python._references import References

KEY = jax.random.key(1)
SAMPLER = availability.partial_work(sampling.uniform(4, steps=WORK.steps), 0.5, 2)


def branching(work, mu=0.1, **options):
    """Its exchanges depend on the round, and its functions read the round's variables."""

    def pulled(strength, gradient, params, first):
        return jax.tree.map(lambda g, p, f: strength * (p - f), gradient, params, first)

    def round(params, state, server):
        scale = np.float32(1 + server.round // 2)
        if server.round % 3 == 2:
            losses = server.ask_clients(lambda got, client: scale * client.sum(lambda b: b.loss, got), params)
            worst = max(losses, key=lambda reply: float(reply.message)).id
            for _ in range(2):
                (reply,) = server.train_clients(params, scale, clients=[worst], trains=NET.is_head, steps=2)
                params = reply.message
            return params, state
        term = functools.partial(pulled, mu * scale)
        optimizer = optax.chain(optax.clip_by_global_norm(1.0), optax.sgd(RATE, 0.5))
        own = lambda i: jax.tree.map(lambda x: x * (1 + i / 100), params)  # noqa: E731
        return server.mean(server.train_clients(own, gradient_term=term, optimizer=optimizer)), state

    return algorithms.in_python(round, work, NET, **options)


def trains_twice(params, state, server):
    return averaging(averaging(params, state, server)[0], state, server)


KEEPING = local.sgd(models.cross_entropy(NET), optax.sgd(RATE, 0.5), batch_size=4, epochs=2, keep_optimizer=True)
METHODS = {
    "branches": functools.partial(branching, WORK),
    "a growing state": functools.partial(growing, WORK),
    "scaffold": functools.partial(scaffold, WORK, CLIENTS),
    "residuals": functools.partial(
        algorithms.in_python, trains_twice, WORK, uplink=compress.error_feedback(compress.top_k(0.3))
    ),
    "a kept optimizer": functools.partial(fedavg, KEEPING),
}


def trained(method, population=POPULATION, rounds=4, sampler=SAMPLER):
    return run.scan_rounds(method, sampler, population, method.init(PARAMS), KEY, rounds=rounds)


def deployed(make, nodes, **options):
    return trained(make(client_map=deploy.over(nodes)), deploy.population(nodes, POPULATION.examples), **options)


@pytest.mark.parametrize("name", cases("branches", further=list(METHODS)[1:]))
def test_nodes_give_the_model_and_the_metrics_of_the_simulation(name):
    make = METHODS[name]
    (expected, of_simulation), (state, log) = (
        trained(make(client_map=clients.lanes(1))),
        deployed(make, deploy.here(make, PARAMS, POPULATION)),
    )
    close(state.params, expected.params)
    close({name: log[name] for name in of_simulation}, of_simulation)
    assert not any(state.at_clients.value.values())


class Without:
    """A transport to which some nodes are not connected."""

    def __init__(self, nodes, absent):
        self.nodes, self.rows, self.absent = nodes, nodes.rows, absent

    def exchange(self, requests, timeout):
        return self.nodes.exchange({i: one for i, one in requests.items() if i not in self.absent}, timeout)


@pytest.mark.slow
def test_a_silent_node_gives_no_reply_and_its_steps_do_not_count():
    make, everyone = METHODS["scaffold"], sampling.full(steps=WORK.steps)

    def without_three(population, key, t):
        cohort = everyone(population, key, t)
        return cohort._replace(steps=cohort.steps * (cohort.ids != 3), weight=cohort.weight * (cohort.ids != 3))

    expected, of_simulation = trained(make(client_map=clients.lanes(1)), sampler=without_three, rounds=2)
    state, log = deployed(make, Without(deploy.here(make, PARAMS, POPULATION), {3}), sampler=everyone, rounds=2)
    close(state.params, expected.params)
    assert log["steps"].tolist() == of_simulation["steps"].tolist()
    assert not log["answered"][:, 3].any() and log["answered"][:, 0].all()


@pytest.mark.slow
def test_a_server_that_dies_between_two_exchanges_goes_on_with_restarted_nodes(tmp_path):
    make, asked = METHODS["a growing state"], []

    class Dying(deploy.Here):
        def exchange(self, requests, timeout):
            asked.append(requests)
            if len(asked) == 6:
                raise KeyboardInterrupt
            return super().exchange(requests, timeout)

    def recorded(nodes):
        opened, sizes = (
            report.open_run(tmp_path / "run", {}, resume=True),
            deploy.population(nodes, POPULATION.examples),
        )
        *_, (_, params) = experiment.record(
            opened, make(client_map=deploy.over(nodes)), SAMPLER, sizes, PARAMS, KEY, rounds=5
        )
        return params

    first, second = (deploy.here(make, PARAMS, POPULATION) for _ in range(2))
    with pytest.raises(KeyboardInterrupt):
        recorded(Dying(list(first._nodes.values())))
    with pytest.raises(Exception, match="has no record of its client state"):
        recorded(second)
    for client, node in second._nodes.items():
        node.memory = first._nodes[client].memory
    opened = report.open_run(tmp_path / "simulated", {})
    *_, (_, expected) = experiment.record(opened, make(), SAMPLER, POPULATION, PARAMS, KEY, rounds=5)
    close(recorded(second), expected)


@pytest.mark.parametrize(
    ("at_server", "match"),
    [
        (functools.partial(scaffold, WORK, CLIENTS), "which this node cannot find in its own code"),
        (functools.partial(algorithms.fedavg, WORK), "only this node has a round in Python"),
    ],
)
def test_a_node_refuses_another_method(at_server, match):
    with pytest.raises(Exception, match=match):
        deployed(at_server, deploy.here(METHODS["branches"], PARAMS, POPULATION))


def with_penalty(mu):
    def round(params, state, server):
        return server.mean(server.train_clients(params, loss=lambda batch, _: mu * batch.loss)), state

    return functools.partial(algorithms.in_python, round, WORK)


def test_a_node_names_a_variable_of_its_own_method_that_differs():
    with pytest.raises(Exception, match=r"different `mu` than this node \(0.5 there and 2.0 here\)"):
        deployed(with_penalty(0.5), deploy.here(with_penalty(2.0), PARAMS, POPULATION))


@pytest.mark.parametrize(("held", "match"), [(np.ones(2000), "a ndarray of float64"), (os.getcwd, "a builtin")])
def test_what_a_function_reads_and_cannot_travel_is_named(held, match):
    def round(params, state, server):
        own = held
        return server.ask_clients(lambda got, client: jnp.ones(()) * bool(own is None)), state

    make = functools.partial(algorithms.in_python, round, WORK)
    with pytest.raises(ValueError, match=f"function reads `own`, which is {match}.*as the context"):
        deployed(make, deploy.here(make, PARAMS, POPULATION))


@pytest.mark.parametrize(
    "node",
    [
        ["known", "round.os"],
        ["known", "round.os.system"],
        ["function", ["optax", "os", "makedirs"], "makedirs", 0, {}, [], ["list", [None, None]]],
        ["local", "_terms", ["list", [["tuple", []], ["dict", []]]], None],
        ["record", [["fileobj", 1], ["fd", 1], ["events", 1], ["data", 1]], "selectors", "SelectorKey"],
        ["method", "text", "format"],
    ],
)
def test_a_description_makes_nothing_but_the_methods_own_functions(node):
    references = References({"round": lambda: os.getcwd()})
    with pytest.raises(LookupError):
        references.made([[["loss", node]], []], PARAMS)


@pytest.fixture
def careless_server(monkeypatch):
    """One that does not refuse what voids local DP."""
    monkeypatch.setattr(OwnNoise, "refuse_in", lambda *_: None)


def asks_for_the_sum(params, state, server):
    server.ask_clients(lambda got, client: client.sum(lambda batch: batch.loss, got), params)
    return params, state


@pytest.mark.slow
@pytest.mark.parametrize(("round", "match"), [(asks_for_the_sum, "does not cover"), (trains_twice, "budget is spent")])
def test_a_node_holds_its_budget_whatever_the_round_asks(round, match, careless_server):
    uplink, everyone = privacy.local_gaussian(clip=1.0, noise=0.5), sampling.full(steps=WORK.steps)
    make = functools.partial(algorithms.in_python, round, WORK, NET, uplink=uplink)
    with pytest.raises(Exception, match=match):
        deployed(make, deploy.here(make, PARAMS, POPULATION, budget=3), rounds=2, sampler=everyone)


@pytest.mark.slow
def test_the_noise_of_a_node_is_its_secret_and_its_loss_stays_there():
    make = functools.partial(fedavg, privacy.private_examples(WORK, clip=1.0, noise=1.0, batch_size=4))
    expected, _ = trained(make(client_map=clients.lanes(1)), rounds=1)
    known, _ = trained(
        make(client_map=deploy.over(deploy.here(make, PARAMS, POPULATION, simulated_noise=True), simulated_noise=True)),
        rounds=1,
    )
    secret, log = deployed(make, deploy.here(make, PARAMS, POPULATION, budget=1), rounds=1)
    close(known.params, expected.params)
    assert np.abs(secret.params["head"]["b"] - expected.params["head"]["b"]).max() > 1e-3
    assert np.isnan(log["loss"]).all()


@pytest.mark.slow
def test_an_exchange_without_noise_costs_nothing_and_shows_no_loss(careless_server):
    def round(params, state, server):
        server.train_clients(params, compressed=False, up=lambda first, last, context, client: ((), last))
        return params, state

    uplink = privacy.local_gaussian(clip=1.0, noise=0.5)
    make = functools.partial(algorithms.in_python, round, WORK, memory=lambda params: params, uplink=uplink)
    _, log = deployed(make, deploy.here(make, PARAMS, POPULATION, budget=1), rounds=3)
    assert np.isnan(log["loss"]).all() and log["reports"].all()


@pytest.mark.slow
def test_longer_training_under_dp_sgd_costs_several_updates():
    def round(params, state, server):
        return server.mean(server.train_clients(params, clients=[3], epochs=4)), state

    make = functools.partial(algorithms.in_python, round, privacy.private_examples(WORK, clip=1, noise=1, batch_size=4))
    nodes = deploy.here(make, PARAMS, POPULATION, budget=3)
    deployed(make, nodes, rounds=1, sampler=sampling.full(steps=WORK.steps))
    with pytest.raises(Exception, match="budget is spent"):
        deployed(make, nodes, rounds=1, sampler=sampling.full(steps=WORK.steps))


@pytest.mark.slow
@pytest.mark.filterwarnings("ignore::jfed.messages.JfedWarning")
def test_a_variable_that_changes_at_the_server_only_is_refused():
    class Anchored:
        anchor = np.zeros(3, np.float32)

        def round(self, params, state, server):
            self.anchor = params["head"]["b"] + 1
            return server.mean(server.train_clients(params, loss=self.loss)), state

        def loss(self, batch, context):
            return batch.loss + jnp.sum((batch.params["head"]["b"] - self.anchor) ** 2)

    def make(**options):
        return algorithms.in_python(Anchored().round, WORK, NET, **options)

    with pytest.raises(ValueError, match="clients read `.*anchor`, which has changed at the server only"):
        deployed(make, deploy.here(make, PARAMS, POPULATION))


def test_only_the_functions_that_a_method_names_in_a_module_are_known():
    known = References({"round": lambda: python_rounds.averaging}).values.values()
    assert python_rounds.averaging in known and python_rounds.record not in known
