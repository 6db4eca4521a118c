"""Every federated method gives the same model on nodes as in a simulation."""

import contextlib
import functools
import types

import jax
import methods
import numpy as np
import optax
import problem
import pytest

from jfed import algorithms, data, deploy, experiment, local, privacy, report, run, sampling, systems
from jfed.clients import vectorised

NOISY = {"clipped and noisy", "noise that cancels", "noise at clients", "noise on LoRA", "private examples"}
# The server lacks parts of these models.
PERSONAL = {"fedper", "fedrep", "lg_fedavg", "fedbn", "local_only", "fedproto", "fedamp", "fedgh"}
KINDS = {"aggregator of the stack"}  # of what travels; the others are slow


@pytest.mark.parametrize(
    "method",
    [
        pytest.param(name, marks=() if name in KINDS else pytest.mark.slow)
        for name in methods.METHODS
        if name not in PERSONAL | methods.ON_NODES  # a program holds the graph of all clients
    ],
)
def test_nodes_train_the_model_of_the_simulation(method):
    noise = {"simulated_noise": method in NOISY}
    nodes = deploy.here(functools.partial(methods.make, method), problem.PARAMS, problem.POPULATION, **noise)
    found = []
    for client_map in (vectorised(), deploy.over(nodes, **noise)):
        algorithm = methods.make(method, client_map)
        state, metrics = methods.two_rounds(algorithm.round, method, algorithm.init(problem.PARAMS))
        found.append((algorithm.params(state), metrics))
    (expected, simulated), (trained, deployed) = found
    problem.close(trained, expected, 1e-6)
    assert int(deployed["reports"]) == int(simulated["reports"])


@pytest.mark.parametrize(
    "method", ["fedper", *(pytest.param(name, marks=pytest.mark.slow) for name in sorted(PERSONAL - {"fedper"}))]
)
def test_personal_parts_stay_at_their_nodes(method):
    nodes = deploy.here(functools.partial(methods.make, method), problem.PARAMS, problem.POPULATION)
    found = []
    for client_map in (vectorised(), deploy.over(nodes)):
        algorithm = methods.make(method, client_map)
        state, _ = methods.two_rounds(algorithm.round, method, algorithm.init(problem.PARAMS))
        found.append(state)
    problem.close(*((state.params, state.server) for state in found), 1e-6)
    own = jax.tree.leaves(found[1].memory)
    assert own and all(np.all(x == x[:1]) for x in own)  # as at first


def test_memory_moves_on_only_if_the_answer_was_used_and_goes_back_with_the_server(capfd):
    make = functools.partial(methods.make, "scaffold")
    nodes = deploy.here(make, problem.PARAMS, problem.POPULATION)

    class Breaks:
        """Gives two answers of the second round other shapes."""

        rows, calls = nodes.rows, 0

        def exchange(self, requests, timeout):
            self.calls += 1
            answers = nodes.exchange(requests, timeout)
            return answers | {i: [x[..., None] for x in answers[i]] for i in (3, 5) if self.calls == 2}

    method, others = make(deploy.over(Breaks())), make(vectorised())
    state, expected = method.init(problem.PARAMS), others.init(problem.PARAMS)
    cohort = problem.cohort_of([3, 0, 5], methods.WORK)
    absent = cohort._replace(weight=(cohort.ids == 0) * cohort.weight, steps=(cohort.ids == 0) * cohort.steps)
    states = [state]
    for t in range(4):
        key = jax.random.fold_in(methods.KEY, t)
        states.append(method.round(states[-1], cohort, key)[0])
        expected, _ = others.round(expected, absent if t == 1 else cohort, key)
    problem.close(method.params(states[-1]), others.params(expected), 1e-6)
    said = capfd.readouterr().err
    assert "node 3 answered with an array of shape" in said and "no answer from nodes 3, 5" in said

    state = states[2]  # as a server that resumes from an earlier checkpoint
    for t in (2, 3):
        state, _ = method.round(state, cohort, jax.random.fold_in(methods.KEY, t))
    problem.close(method.params(state), others.params(expected), 1e-6)


@pytest.mark.slow
def test_memory_starts_anew_with_a_run_and_goes_on_with_a_resumed_one():
    make = functools.partial(methods.make, "scaffold")
    nodes, others = deploy.here(make, problem.PARAMS, problem.POPULATION), make(vectorised())
    sampler = sampling.uniform(3, steps=methods.WORK.steps)  # some clients are first asked in a later round

    def run_(method, key, **options):
        return run.scan_rounds(method, sampler, problem.POPULATION, key=key, **options)[0]

    method = make(deploy.over(nodes))
    for seed in range(3):
        key = jax.random.key(seed)
        whole = run_(others, key, state=others.init(problem.PARAMS), rounds=6)
        half = run_(method, key, state=method.init(problem.PARAMS), rounds=3)
        if seed == 0:
            method = make(deploy.over(nodes))  # as after a restart of the server
        found = run_(method, key, state=half, rounds=3, start=3)
        problem.close(method.params(found), others.params(whole), 1e-5)


def test_a_node_refuses_if_the_server_resumes_before_its_oldest_memory():
    work = local.sgd(lambda w, x, key: (w - x) ** 2, optax.sgd(0.1), batch_size=1)
    make, clients = functools.partial(algorithms.scaffold, work, num_clients=1), data.population(np.ones(1, "f"), [1])
    method = make(client_map=deploy.over(deploy.here(make, 0.0, clients)))
    cohort = sampling.full(steps=work.steps)(clients, methods.KEY, 0)
    states = [method.init(0.0)]
    for _ in range(5):
        states.append(jax.block_until_ready(method.round(states[-1], cohort, methods.KEY)[0]))
    jax.block_until_ready(method.round(states[2], cohort, methods.KEY))
    with pytest.raises(
        ValueError, match="node 0: the server continues after round 1, .* no record of its client state"
    ):
        jax.block_until_ready(method.round(states[1], cohort, methods.KEY))


def test_a_node_whose_layers_have_other_operations_trains(monkeypatch):
    def loss_of_a_release(*args):
        return jax.tree.map(lambda x: x * 2 / 2, problem.loss(*args))

    def fedavg(loss, client_map):
        return algorithms.fedavg(local.sgd(loss, optax.sgd(0.1), batch_size=4), client_map=client_map)

    with monkeypatch.context() as release:
        release.setattr("jfed.deploy._works._LAYERS", 1)
        nodes = deploy.here(functools.partial(fedavg, loss_of_a_release), problem.PARAMS, problem.POPULATION)
    cohort, losses = problem.cohort_of([3], methods.WORK), []
    for method in (fedavg(problem.loss, deploy.over(nodes)), fedavg(problem.loss, None)):
        losses.append(float(method.round(method.init(problem.PARAMS), cohort, methods.KEY)[1]["loss"]))
    assert losses[0] == pytest.approx(losses[1], rel=1e-5)


def test_a_node_of_another_method_or_learning_rate_is_told_so():
    nodes = deploy.here(functools.partial(methods.make, "fedavg"), problem.PARAMS, problem.POPULATION)
    method = methods.make("scaffold", deploy.over(nodes))
    with pytest.raises(ValueError, match="other array shapes than this node's. Build the same"):
        method.round(method.init(problem.PARAMS), problem.cohort_of([3], methods.WORK), methods.KEY)
    faster = local.sgd(problem.loss, optax.sgd(0.3), batch_size=4, epochs=2)
    method = algorithms.fedavg(faster, client_map=deploy.over(nodes))
    with pytest.raises(ValueError, match="node 3: the server has other settings, such as another learning rate"):
        method.round(method.init(problem.PARAMS), problem.cohort_of([3], faster), methods.KEY)


@pytest.mark.parametrize("who", ["the server", "this node"])
def test_noise_on_one_side_between_other_versions_is_refused_only_if_the_node_lacks_it(who, monkeypatch):
    def fedavg(side, client_map):
        noise = privacy.local_gaussian(clip=1.0, noise=1.0) if side == who else None
        return algorithms.fedavg(methods.WORK, uplink=noise, client_map=client_map)

    with monkeypatch.context() as release:
        release.setattr("jfed.deploy._works._LAYERS", 1)
        nodes = deploy.here(functools.partial(fedavg, "this node"), problem.PARAMS, problem.POPULATION)
    method = fedavg("the server", deploy.over(nodes))
    refused = pytest.raises(ValueError, match="node 3: only the server's method adds differential privacy noise")
    with refused if who == "the server" else contextlib.nullcontext():
        method.round(method.init(problem.PARAMS), problem.cohort_of([3], methods.WORK), methods.KEY)


@pytest.mark.parametrize("clock", [False, pytest.param(True, marks=pytest.mark.slow)])
def test_silent_nodes_are_asked_once_and_add_no_steps_or_uploads(clock, tmp_path):
    asked, work = [], local.gradient(lambda w, x, key: w * x)
    make = functools.partial(algorithms.fedsgd, work, learning_rate=0.1)
    first = deploy.Here([deploy.Node(make, np.float32(0), np.ones(1, np.float32), client=0)])
    nodes = types.SimpleNamespace(
        exchange=lambda given, timeout: asked.append(sorted(given)) or first.exchange(given, 1)
    )
    method = make(client_map=deploy.over(nodes))
    if clock:
        method = systems.clocked(method, systems.devices(up=1.0), batch_size=1)
    given = sampling.full(steps=work.steps), data.population(np.ones(2, np.float32), [1, 1]), np.float32(0), methods.KEY
    ((row, _),) = experiment.record(report.open_run(tmp_path / "run", {}), method, *given, rounds=1)
    assert (asked, row["steps"], row["bytes_up"], row["bytes_down"]) == ([[0, 1]], 1, 4, 8)


def test_several_runs_at_once_are_refused():
    method = methods.make("fedavg", deploy.over(types.SimpleNamespace()))
    one_run = functools.partial(method.round, method.init(problem.PARAMS), problem.cohort_of([3], methods.WORK))
    with pytest.raises(ValueError, match="nodes serve one run at a time"):
        jax.eval_shape(jax.vmap(one_run), jax.random.split(methods.KEY))
