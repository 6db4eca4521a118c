"""A server and nodes that may be killed at any moment, for `test_kills.py`."""

import functools
import json
import os
import time

import jax
import jax.numpy as jnp
import numpy as np
import optax

from jfed import core, deploy, experiment, report, sampling
from jfed._training import _keys
from jfed.algorithms import federated

AUTHKEY = b"a key of the tests"
KEY = jax.random.key(2)
PAUSE = 0.25  # seconds after each round, so that there are moments to be killed in, until a file "spared" exists
PARAMS = {"w": np.zeros(4, np.float32)}
ROWS = [np.random.default_rng(i).normal(i, 1, (8 + i, 4)).astype(np.float32) for i in range(3)]


def towards_a_row(shared, client, carry, t):
    """A step that draws a row, and compiles in no time."""
    row = jax.random.randint(jax.random.fold_in(_keys.of_client(shared, client), t), (), 0, client.size)
    return jax.tree.map(lambda w: 0.9 * w + 0.1 * shared.examples[client.start + row], carry)


WORK = core.ClientWork(
    steps=lambda size: 2 * jnp.ones_like(size),
    start=lambda shared, client: shared.params,
    step=towards_a_row,
    finish=lambda shared, client, carry: (
        jax.tree.map(jnp.subtract, shared.params, carry),
        {"loss": jnp.float32(client.size), "examples": jnp.float32(client.size)},
    ),
)
SAMPLER = sampling.full(steps=WORK.steps)
# Server and clients both remember something.
make = functools.partial(federated, WORK, server=optax.adam(0.1), uplink=optax.trace(0.5), num_clients=3)


class Noted:
    """A transport that also writes down which nodes answered in a round."""

    def __init__(self, nodes, file):
        self.nodes, self.file = nodes, file

    def exchange(self, requests, timeout):
        answers = self.nodes.exchange(requests, timeout)
        (asked, *_) = requests.values()
        with open(self.file, "a") as lines:
            lines.write(json.dumps([asked.round, sorted(answers)]) + "\n")
        return answers


def serve(folder, port, rounds):
    opened = report.open_run(folder / "run", {}, resume=True)
    with deploy.listen(("127.0.0.1", port), authkey=AUTHKEY, nodes=3) as nodes:
        method = make(client_map=deploy.over(Noted(nodes, folder / "answers.jsonl")))
        sizes = deploy.population(nodes, ROWS[0])
        for _, params in experiment.record(opened, method, SAMPLER, sizes, PARAMS, KEY, rounds=rounds):
            time.sleep(0 if (folder / "spared").exists() else PAUSE)
    np.savez(folder / "model.npz", **params)


def train(folder, port, client):
    node = deploy.Node(make, PARAMS, ROWS[client], client=client)
    deploy.run_node(node, ("127.0.0.1", port), authkey=AUTHKEY, memory=folder / f"{client}.memory")


if __name__ == "__main__":
    folder, role, port, rounds = arguments  # noqa: F821 - as `runpy` is given them
    os.dup2(os.open(folder / f"{role}.log", os.O_WRONLY | os.O_CREAT | os.O_APPEND), 2)
    if role == "server":
        serve(folder, port, rounds)
    else:
        train(folder, port, role)
