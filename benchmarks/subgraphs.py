"""Times a round of FedAvg on the subgraphs of clients, in jfed and in PyTorch Geometric.

    python benchmarks/subgraphs.py cora --clients 100 --pyg
    python benchmarks/subgraphs.py random --edges 1200000 12000000

Each client takes 3 full-batch steps on a GCN of width 64 with dropout and weight decay, on a fifth of its nodes. A
random graph has 128 normal features and 40 classes, and all its edges lie within clients, so none is dropped. PyG's
clients run on two threads with one core each, and cache their normalised edges; the faster of its edge list and its
sparse matrix counts. Times are medians of `--repeats`, taken in turn after a first call.
"""

import argparse
import functools
import resource
import sys
import timeit
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from typing import Any

import jax
import numpy as np
import optax

from jfed import algorithms, graphs, local, models, run, sampling

NODES, STEPS, WIDTH, DECAY = 170_000, 3, 64, 5e-4
RATES = {"sgd": 0.2, "adam": 0.01, "kept-adam": 0.01}


def random_graph(nodes: int, edges: int, clients: int, skew: float) -> tuple[graphs.Graph, np.ndarray]:
    """A graph and its owners; the size of client i follows `(i + 1)^-skew`."""
    random, shares = np.random.default_rng(0), np.arange(1, clients + 1) ** -skew
    sizes = random.multinomial(nodes, shares / shares.sum())
    owner, one = np.repeat(np.arange(clients), sizes), random.integers(nodes, size=edges)
    other = np.cumsum(sizes)[owner[one]] - 1 - random.integers(sizes[owner[one]])
    x, y = random.standard_normal((nodes, 128), np.float32), random.integers(40, size=nodes)
    return graphs.from_arrays(x, y, np.stack([one, other], 1)), owner


def by_jfed(graph: graphs.Graph, owner: np.ndarray, optimizer: str, rounds: int) -> Callable[[], float]:
    """Returns a function that trains further rounds, and returns the last training loss."""
    train, model = graphs.subgraphs(graph, owner).train, graphs.gcn(graph.x.shape[1], int(graph.y.max()) + 1, WIDTH)
    descent = (optax.sgd if optimizer == "sgd" else optax.adam)(RATES[optimizer])
    work = local.sgd(
        models.cross_entropy(model),
        optax.chain(optax.add_decayed_weights(DECAY), descent),
        batch_size=int(train.size.max()),
        epochs=STEPS,
        keep_optimizer=optimizer == "kept-adam",
    )
    method, sampler = algorithms.fedavg(work, num_clients=len(train.size)), sampling.full(steps=work.steps)
    state = method.init(model.init(jax.random.key(0)))

    def further() -> float:
        nonlocal state
        state, metrics = run.scan_rounds(
            method, sampler, train, state, jax.random.key(1), rounds=rounds, start=int(state.round)
        )
        return float(metrics["loss"][-1])

    return further


def by_pyg(
    graph: graphs.Graph, owner: np.ndarray, optimizer: str, rounds: int, *, as_matrix: bool
) -> Callable[[], float]:
    """The same in PyTorch Geometric."""
    import torch
    from torch.nn import functional
    from torch_geometric import nn, utils

    torch.set_num_threads(1)
    edges, trains = utils.to_undirected(torch.tensor(graph.edges.T).long()), np.isin(np.arange(len(owner)), graph.train)  # type: ignore[arg-type]
    sizes = (graph.x.shape[1], WIDTH), (WIDTH, int(graph.y.max()) + 1)
    shared = torch.nn.ModuleList(nn.GCNConv(*size) for size in sizes).state_dict()

    def client(own: np.ndarray) -> Callable[[], tuple[dict, float]]:
        x, y, mask = torch.tensor(graph.x[own]), torch.tensor(graph.y[own & trains]).long(), torch.tensor(trains[own])
        links = utils.subgraph(torch.tensor(own), edges, relabel_nodes=True)[0]
        links = utils.to_torch_csr_tensor(links, size=len(x)) if as_matrix else links
        model = torch.nn.ModuleList(nn.GCNConv(*size, cached=True) for size in sizes)
        kind: Any = torch.optim.SGD if optimizer == "sgd" else torch.optim.Adam
        descent = kind(model.parameters(), RATES[optimizer], weight_decay=DECAY)

        def train() -> tuple[dict, float]:
            model.load_state_dict(shared)
            if optimizer == "adam":
                descent.state.clear()
            total = 0.0
            for _ in range(STEPS):
                descent.zero_grad()
                loss = functional.cross_entropy(model[1](functional.dropout(model[0](x, links).relu()), links)[mask], y)
                loss.backward()
                descent.step()
                total += loss.item() / STEPS
            return model.state_dict(), total

        return train

    ids, counts = np.unique(owner[trains], return_counts=True)
    clients, weights = [client(owner == i) for i in ids], (counts / counts.sum()).tolist()

    def further() -> float:
        with ThreadPoolExecutor(2) as threads:
            for _ in range(rounds):
                trained, losses = zip(*threads.map(lambda train: train(), clients), strict=True)
                for name in shared:
                    shared[name] = sum(weight * one[name] for weight, one in zip(weights, trained, strict=True))
        return float(np.dot(weights, losses))

    return further


def measured(graph: graphs.Graph, owner: np.ndarray, optimizer: str, options: argparse.Namespace) -> str:
    """A line with the milliseconds of a round, and the training loss after the first call."""
    makers: dict[str, Callable] = {"jfed": by_jfed}
    if options.pyg:
        makers["PyG's list"] = functools.partial(by_pyg, as_matrix=False)
        makers["PyG's matrix"] = functools.partial(by_pyg, as_matrix=True)
    functions = [make(graph, owner, optimizer, options.rounds) for make in makers.values()]
    losses = [further() for further in functions]
    seconds = np.median([[timeit.timeit(one, number=1) for one in functions] for _ in range(options.repeats)], 0)
    each = zip(makers, 1000 * seconds / options.rounds, losses, strict=True)
    line = ", ".join(f"{name} {time:.1f} ms (loss {loss:.3f})" for name, time, loss in each)
    return line + (f"; {min(seconds[1:]) / seconds[0]:.1f} times as fast" if options.pyg else "")


def main() -> None:
    """Prints a line for each graph and optimizer, and the peak memory of the process."""
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("graph", choices=["cora", "random"])
    parser.add_argument("--clients", "--num-clients", type=int, default=10)
    parser.add_argument("--edges", type=int, nargs="+", default=[1_200_000])
    parser.add_argument("--skew", type=float, default=0.0, help="of the sizes of a random graph's clients")
    parser.add_argument("--optimizers", nargs="+", choices=list(RATES), default=list(RATES))
    parser.add_argument("--rounds", type=int, default=5)
    parser.add_argument("--repeats", type=int, default=3)
    parser.add_argument("--pyg", action="store_true")
    parser.add_argument("--smoke", action="store_true", help="makes a random graph 1,000 times smaller")
    options, key = parser.parse_args(), jax.random.key(0)
    for edges in options.edges:
        if options.graph == "cora":
            graph = graphs.cora()
            owner = graphs.metis(key, graph, num_clients=options.clients)
        else:
            scale = 1000 if options.smoke else 1
            graph, owner = random_graph(NODES // scale, edges // scale, options.clients, options.skew)
        print(f"{graph}: {graphs.cut(graph, owner)}")
        for optimizer in options.optimizers:
            print(f"  {optimizer}: {measured(graphs.split(key, graph), owner, optimizer, options)}")
        peak = resource.getrusage(resource.RUSAGE_SELF).ru_maxrss * (1 if sys.platform == "darwin" else 1024)
        print(f"  peak memory so far: {peak / 1e9:.2f} GB", flush=True)


if __name__ == "__main__":
    main()
