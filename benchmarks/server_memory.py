"""The peak memory of a deployment's server for each further node, in models of 45 MB.

The server is a process of its own, and runs three recorded rounds of FedAvg. All nodes share another process.

Command: python benchmarks/server_memory.py
"""

import argparse
import concurrent.futures
import functools
import json
import socket
import tempfile

import jax
import measuring
import numpy as np
import optax

from jfed import algorithms, deploy, experiment, local, privacy, report, sampling

AUTHKEY, ROWS = b"a key of this benchmark", np.ones((4, 1), np.float32)
WORK = local.sgd(lambda w, x, key: x[:, 0] * sum((leaf**2).mean() for leaf in w), optax.sgd(0.1), batch_size=4)
METHODS = {
    "plain": functools.partial(algorithms.fedavg, WORK),
    "secure": functools.partial(algorithms.fedavg, WORK, summed_as=privacy.secure_aggregation()),
}
MODEL_BYTES = 45 * 10**6


def model(arrays: int) -> list[np.ndarray]:
    """Parameters in so many arrays."""
    return [np.ones(MODEL_BYTES // 4 // arrays, np.float32) for _ in range(arrays)]


def serve(kind: str, arrays: int, count: int, port: int) -> int:
    """Runs the server, and returns the most bytes that it has held."""
    with (
        tempfile.TemporaryDirectory() as folder,
        deploy.listen(("127.0.0.1", port), authkey=AUTHKEY, nodes=count) as nodes,
    ):
        method, sizes = METHODS[kind](client_map=deploy.over(nodes)), deploy.population(nodes, ROWS)
        given = method, sampling.full(steps=WORK.steps), sizes, model(arrays), jax.random.key(0)
        for row, _ in experiment.record(report.open_run(f"{folder}/run", {}), *given, rounds=3, description=None):
            assert row["reports"] == count
    return measuring.peak_memory()


def peak(kind: str, arrays: int, count: int) -> int:
    """The peak of a server with so many nodes."""
    with socket.create_server(("127.0.0.1", 0)) as probe:
        address = probe.getsockname()
    first = deploy.Node(METHODS[kind], model(arrays), ROWS, client=0)
    with concurrent.futures.ThreadPoolExecutor(count) as threads:
        for client in range(count):
            threads.submit(deploy.run_node, first.alike(ROWS, client=client), address, authkey=AUTHKEY, timeout=120)
        options = "--kind", kind, "--arrays", str(arrays), "--serve", str(count), str(address[1])
        return measuring.in_a_process(__file__, *options)


def main() -> None:
    """Prints the peaks for few nodes and for many, and their difference for each node."""
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--kind", choices=METHODS, default="plain")
    parser.add_argument("--arrays", type=int, default=10, help="of the model")
    parser.add_argument("--nodes", "--num-clients", type=int, nargs=2, default=(3, 11))
    parser.add_argument("--serve", type=int, nargs=2, help=argparse.SUPPRESS)
    options = parser.parse_args()
    if options.serve:
        print(json.dumps(serve(options.kind, options.arrays, *options.serve)))
        return
    few, many = options.nodes
    low, high = (peak(options.kind, options.arrays, count) for count in (few, many))
    print(f"{low / 1e6:.0f} MB for {few} nodes, {high / 1e6:.0f} MB for {many}")
    print(f"{(high - low) / (many - few) / MODEL_BYTES:.2f} models for each further node")


if __name__ == "__main__":
    main()
