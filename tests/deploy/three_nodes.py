"""A node of `test_processes.py`, started as `three_nodes.py CLIENT PORT:KIND ...`."""

import contextlib
import functools
import socket
import sys
from pathlib import Path

sys.path.insert(0, str(Path(__file__).parents[1]))

import jax
import numpy as np
import optax

from jfed import algorithms, compress, data, deploy, local, models, run, sampling

AUTHKEY = b"a key of the tests"
MODEL = models.mlp(60, 300, 10)
CLIENTS, _ = data.synthetic(jax.random.key(1), 0.5, 0.5, num_clients=3)
WORK = local.sgd(models.cross_entropy(MODEL), optax.sgd(0.05), batch_size=10)
SAMPLER = sampling.full(steps=WORK.steps)


@functools.cache
def params():
    return MODEL.init(jax.random.key(0))


def make(kind, client_map):
    if kind == "scaffold":
        return algorithms.scaffold(WORK, num_clients=3, client_map=client_map)
    if kind == "fedavg":
        return algorithms.fedavg(WORK, client_map=client_map)
    assert kind == "compressed"
    uplink = compress.error_feedback(optax.chain(compress.top_k(0.1), compress.quantize(8)))
    return algorithms.fedavg(WORK, uplink=uplink, num_clients=3, client_map=client_map)


def free_ports(count):
    with contextlib.ExitStack() as all_:
        probes = [all_.enter_context(socket.socket()) for _ in range(count)]
        for probe in probes:
            probe.bind(("127.0.0.1", 0))
        return [probe.getsockname()[1] for probe in probes]


def trained(kind, client_map=None, population=CLIENTS, sampler=SAMPLER):
    method = make(kind, client_map)
    state = method.init(params())
    state, log = run.scan_rounds(method, sampler, population, state, jax.random.key(2), rounds=3)
    return method.params(state), log


def check_same(found, expected):
    """Models are equal, up to the order of additions and a few codes.

    Nodes and the simulation are different programs, which round differently. A number on the edge between two codes of
    the quantizer may thus be sent as either, and the model's then differs by a step of that client's message: 1/255 of
    its range, which is less than the model has moved.
    """
    for a, b, start in zip(*map(jax.tree.leaves, (found, expected, params())), strict=True):
        apart, step = np.abs(a - b), np.abs(b - start).max() / 255
        assert np.sum(apart > 1e-6) <= a.size / 1000 and apart.max() <= max(step, 1e-6)


class Counted:
    """A transport that also adds up the size of all arrays."""

    def __init__(self, others, size=lambda x: x.nbytes):
        self.others, self.size, self.bytes = others, size, 0
        self.rows = others.rows

    def exchange(self, requests, timeout):
        answers = self.others.exchange(requests, timeout)
        lists = [*(one.arrays for one in requests.values()), *answers.values()]
        self.bytes += sum(self.size(x) for arrays in lists for x in arrays)
        return answers


def node(kind, client):
    return deploy.Node(functools.partial(make, kind), params(), data.client(CLIENTS, client), client=client)


def main(client, servers):
    """Serves one server after another, `PORT:KIND` each."""
    for server in servers:
        port, kind = server.split(":")
        deploy.run_node(node(kind, client), ("127.0.0.1", int(port)), authkey=AUTHKEY, timeout=300)


if __name__ == "__main__":
    main(int(sys.argv[1]), sys.argv[2:])
