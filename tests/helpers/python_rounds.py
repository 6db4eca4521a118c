"""Methods whose round is Python; as a script, a recorded run to be killed: python python_rounds.py FOLDER."""

import dataclasses
import sys
import time

import jax
import numpy as np
import optax
import problem

from helpers.plain_net import PARAMS, WORK
from jfed import algorithms, clients, compress, experiment, report, sampling

sub = optax.tree.sub
ROUNDS = 12


def averaging(params, state, server):
    return server.mean(server.train_clients(params)), state


def fedavg(work, **options):
    return algorithms.in_python(averaging, work, **options)


def scaffold(work, num_clients, **options):
    def up(first, last, c, client):
        control = jax.tree.map(lambda d, length, c: d / length - c, sub(first, last), client.path_length, c[0])
        return {"model": last, "control": control}, optax.tree.add(client.memory, control)

    def round(params, c, server):
        replies = server.train_clients(
            params,
            c,
            begin=lambda got, client: (got[0], (got[1], client.memory)),
            gradient_term=lambda gradient, params, context: sub(*context),
            up=up,
            path_length=True,
        )
        mean = server.mean(replies, [1] * len(replies))
        return mean["model"], optax.tree.add_scale(c, len(replies) / num_clients, mean["control"])

    zeros = optax.tree.zeros_like
    return algorithms.in_python(round, work, state=zeros, memory=zeros, **options)


def growing(work, **options):
    """A state of every kind: lists and records that grow, memories, and the errors of an uplink."""

    @dataclasses.dataclass
    class Seen:
        client: int
        bias: np.ndarray

    def up(first, last, context, client):
        return last, client.memory + last["head"]["b"]

    def round(params, seen, server):
        replies = server.train_clients(params, clients=[*server.sampled, np.random.randint(problem.CLIENTS)], up=up)
        seen += [Seen(reply.id, reply.message["head"]["b"]) for reply in replies]
        (oldest,) = server.ask_clients(lambda got, client: client.memory, clients=[seen[0].client])
        params = server.mean(replies)
        params["head"]["b"] += 0.01 * (oldest.message + server.rng.choice([one.bias for one in seen]))
        return params, seen

    uplink = compress.error_feedback(compress.top_k(0.5))
    return algorithms.in_python(round, work, state=lambda _: [], memory=lambda _: np.zeros(3), uplink=uplink, **options)


def record(name, folder):
    """Yields the rows and models of a run that starts or resumes in a folder."""
    method = globals()[name](WORK, num_clients=problem.CLIENTS, client_map=clients.lanes(1))
    opened, sampler = report.open_run(folder, {}, resume=True), sampling.uniform(4, steps=WORK.steps)
    given = method, sampler, problem.POPULATION, PARAMS, jax.random.key(8)
    return experiment.record(opened, *given, rounds=ROUNDS, save_every=2)


if __name__ == "__main__":
    for row, _ in record(*sys.argv[1:]):
        print(row["round"], flush=True)
        time.sleep(0.3)
