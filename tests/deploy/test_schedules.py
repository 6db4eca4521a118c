"""Seeded schedules of kills, pauses and lost files, at a server and its nodes in one process, with default options."""

import collections
import functools
import random
import shutil

import jax
import numpy as np
import optax
import pytest

from jfed import algorithms, checkpoint, data, deploy, experiment, local, privacy, report, sampling
from jfed._storage._checkpoints import steps
from jfed._training import _declaration, _keys

ROUNDS, KEY, PARAMS, SIZES = 8, jax.random.key(0), np.zeros(4, np.float32), np.array([8, 12, 20])
ROWS = [np.random.default_rng(i).normal(2 * i, 1, (size, 4)).astype(np.float32) for i, size in enumerate(SIZES)]
WORK = local.sgd(lambda w, x, key: ((w[None] - x) ** 2).sum(1), optax.sgd(0.05), batch_size=4)
SAMPLER = sampling.full(steps=WORK.steps)
CAUSES = "has no record of", "cannot be read", "budget is spent", "has lost its", "has a damaged file", "metrics.jsonl"


class Killed(BaseException):
    """Ends a server, which cannot react."""


@functools.cache
def prepared(kind):
    """The nodes' programs and the server's, which all schedules share."""
    make, budget = functools.partial(algorithms.scaffold, WORK, num_clients=3), None
    if kind == "dp_sgd":
        budget = privacy.mechanism(privacy.example_dp(8.0), WORK, SIZES, rounds=ROUNDS)  # without a spare round
        make = functools.partial(algorithms.fedavg, budget.work)
    machines = Machines(deploy.Node(make, PARAMS, ROWS[0], client=0, budget=budget))
    return machines, make(client_map=deploy.over(machines)), make()


class Machines:
    """A transport whose nodes keep their memory in files; chance decides what befalls them and the server.

    Attributes:
      counted: the answers that the server got, when it last asked for each round.
      sent: the different updates that have left each node.
      renewed: those of them after which a node lost its file.
    """

    def __init__(self, first):
        self.first = first

    def begin(self, folder, seed):
        self.folder, self.chance, self.loses_files = folder, random.Random(seed), seed % 2
        self.nodes, self.down, self.refusals, self.events = {}, collections.Counter(), {}, collections.Counter()
        self.counted, self.sent, self.renewed = {}, collections.defaultdict(set), collections.Counter()

    def happens(self, event, probability):
        happens = self.chance.random() < probability and (self.loses_files or "loses" not in event)
        self.events[event] += bool(happens)
        return happens

    def rows(self):
        has_checkpoint = checkpoint.latest(self.folder / "run" / "checkpoints") is not None  # else all must join
        present = [client for client in range(3) if not self.down[client] and client not in self.refusals]
        return {client: int(SIZES[client]) for client in (present if has_checkpoint else range(3))}

    def exchange(self, requests, timeout):
        if self.happens("server dies before a round", 0.08):
            raise Killed
        answers = {client: self.answer(client, one) for client, one in requests.items() if client not in self.refusals}
        if len(self.refusals) == 3:
            raise ValueError(self.refusals[0])
        if self.happens("server dies within a round", 0.12):
            raise Killed
        self.counted[requests[0].round] = answers = {client: one for client, one in answers.items() if one}
        return answers

    def answer(self, client, request):
        file = self.folder / f"{client}.memory"
        if self.down[client]:
            self.down[client] -= 1
            return None
        try:
            if client not in self.nodes:
                self.nodes[client] = self.first.alike(ROWS[client], client=client)
                deploy.processes.remember(self.nodes[client], file)
            answer = self.nodes[client].answer(request)
        except ValueError as error:
            self.refusals[client] = str(error)
            return None
        if self.happens("node dies before it saves", 0.05):
            return self.kill(client, file)
        deploy.processes.save(self.nodes[client], file)
        self.sent[client].add(answer[0].tobytes())
        if self.happens("node dies as it sends", 0.05):
            return self.kill(client, file)
        if self.happens("node is paused", 0.08):
            self.down[client] = self.chance.randrange(4)
            if self.chance.random() < 0.5:  # it reads that it was late, unless the server has died
                self.nodes[client].forget(request.number)
            return None
        if self.happens("node dies between rounds", 0.08):
            self.kill(client, file)
        return answer

    def kill(self, client, file):
        del self.nodes[client]
        self.down[client] = self.chance.randrange(5)
        if file.exists() and self.happens("node loses its file", 0.25):
            file.unlink()
            self.renewed[client] = len(self.sent[client])
        elif file.exists() and self.happens("node loses a part of its file", 0.1):
            file.write_bytes(file.read_bytes()[:-9])

    def lose_server_files(self, run):
        if (newest := checkpoint.latest(run.checkpoints)) is None:
            return
        path = steps.path_of(run.checkpoints, newest)
        if self.happens("server loses its newest checkpoint", 0.2):
            shutil.rmtree(path)
        elif self.happens("server loses all checkpoints", 0.1):
            shutil.rmtree(run.checkpoints)
        elif self.happens("server loses a file of a checkpoint", 0.05):
            self.chance.choice(sorted(x for x in path.rglob("*") if x.is_file())).unlink()


def served(machines, method, monkeypatch):
    """Starts the server again until its run ends; returns the model."""
    save = checkpoint.save

    def mortal_save(*given):
        if machines.happens("server dies as it saves", 0.08):
            raise Killed
        save(*given)

    monkeypatch.setattr(checkpoint, "save", mortal_save)
    session = _declaration.of(method).nodes.session
    while True:
        session.asker.__init__(machines, 600.0)  # it forgets all that a new process would not know
        session.__init__(session.asker)
        machines.down -= collections.Counter({machines.chance.randrange(3): 9})  # `listen` waits for a node
        run = report.open_run(machines.folder / "run", {}, resume=True)
        given = SAMPLER, deploy.population(machines, ROWS[0]) if machines.rows() else None, PARAMS, KEY
        try:
            if given[1] is not None:
                return [*experiment.record(run, method, *given, rounds=ROUNDS, description=None)][-1][1]
        except Killed:
            machines.lose_server_files(run)


def simulated(method, counted):
    """The model of a simulation in which only these clients take part."""
    state, clients = method.init(PARAMS), data.from_clients(ROWS)
    for t in range(ROUNDS):
        (sample_key, key), there = _keys.of_round(KEY, t), np.isin(np.arange(3), list(counted[t]))
        cohort = SAMPLER(clients, sample_key, t)
        state, _ = method.round(state, cohort._replace(steps=cohort.steps * there, weight=cohort.weight * there), key)
    return method.params(state)


def averaged(counted):
    """The model of FedAvg with these noisy updates."""
    updates = [np.average([one[0] for one in counted[t].values()], 0, SIZES[list(counted[t])]) for t in range(ROUNDS)]
    return PARAMS - np.sum(updates, 0)


@pytest.mark.slow
@pytest.mark.parametrize("seed", range(50))
@pytest.mark.parametrize("kind", ["scaffold", "dp_sgd"])
def test_a_run_ends_in_the_model_of_its_absences_or_in_an_error_that_names_the_cause(
    kind, seed, tmp_path, monkeypatch, capfd
):
    machines, method, simulation = prepared(kind)
    machines.begin(tmp_path, seed)
    try:
        model, ending = served(machines, method, monkeypatch), ""
    except ValueError as error:
        model, ending = None, str(error)
    said = capfd.readouterr().err
    has_lost_files = any(count for event, count in machines.events.items() if "loses" in event)
    print(f"ending: {'error' if ending else 'model'}; events: {machines.events.total()}")
    for error in filter(None, [ending, *machines.refusals.values()]):
        assert has_lost_files and any(cause in error for cause in CAUSES), error
    if model is not None:
        assert all(machines.counted[t] for t in range(ROUNDS))
        expected = simulated(simulation, machines.counted) if kind == "scaffold" else averaged(machines.counted)
        np.testing.assert_allclose(model, expected, atol=1e-5)
    for client, updates in machines.sent.items() if kind == "dp_sgd" else ():
        if len(updates) > ROUNDS:  # only if the server had counted none of them, and not in silence
            assert len(updates) - machines.renewed[client] <= ROUNDS
            assert said.count(f"node {client}: its saved state records no earlier update") > 1
