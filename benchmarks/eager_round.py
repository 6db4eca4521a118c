"""Time and memory of a round whose clients are a loop in PyTorch, beside the same loop without jfed.

Claim: a client in plain Python costs what its own loop costs, and clients without a state take no memory.

Command: python benchmarks/eager_round.py

Expected: at most 1.15 times the plain loop, no compilation after the first round, and as much memory for 1000 clients
as for 100, their data aside. It needs PyTorch.
"""

import copy
import json
import statistics
import sys
from typing import Any

import jax
import numpy as np
import optax
import torch
from measuring import in_a_process, in_turns, median_ratio, peak_memory
from torch import nn
from torch.utils.data import DataLoader, TensorDataset

from jfed import algorithms, compress, data, local, models, report, run, sampling, tree

COHORT, BATCH, RATE, TURNS, KEY = 10, 10, 0.05, 7, jax.random.key(0)
SIZES = np.arange(60, 241, 20)  # of the ten clients


def cnn() -> nn.Module:
    """The CNN of McMahan et al. 2017, with 1,663,370 parameters."""
    first, second = ([nn.Conv2d(a, b, 5, padding=2), nn.ReLU(), nn.MaxPool2d(2)] for a, b in ((1, 32), (32, 64)))
    return nn.Sequential(*first, *second, nn.Flatten(), nn.Linear(3136, 512), nn.ReLU(), nn.Linear(512, 10))


def client(net: nn.Module, dataset: Any) -> nn.Module:
    """One epoch of SGD."""
    optimizer = torch.optim.SGD(net.parameters(), RATE)
    for x, y in DataLoader(dataset, BATCH, shuffle=True):
        optimizer.zero_grad()
        nn.functional.cross_entropy(net(x), y).backward()
        optimizer.step()
    return net


def images(count: int) -> dict[str, np.ndarray]:
    """Random ones, with their labels."""
    rng = np.random.default_rng(0)
    return {"x": rng.random((count, 1, 28, 28), np.float32), "y": rng.integers(0, 10, count)}


def rounds_of(population: Any, rounds: int, **options: Any) -> Any:
    """The moments of a run with eager clients."""
    model = models.from_torch(cnn, torch.zeros(2, 1, 28, 28))
    work = local.sgd(models.cross_entropy(model), optax.sgd(RATE), batch_size=BATCH)
    method, sampler = algorithms.eager(client, work, model, **options), sampling.uniform(COHORT, steps=work.steps)
    return run.iterate(method, sampler, population, method.init(model.init(KEY)), KEY, rounds=rounds)


def timed() -> list[dict[str, str]]:
    """Times rounds in turns, and counts the programs that compile after the first."""
    examples, server, compiled = images(int(SIZES.sum())), cnn(), list[str]()
    datasets = [*map(TensorDataset, *(torch.tensor(examples[name]).split(SIZES.tolist()) for name in "xy"))]

    def plain_round() -> None:
        states = [client(copy.deepcopy(server), dataset).state_dict() for dataset in datasets]
        shares = (SIZES / SIZES.sum()).tolist()
        server.load_state_dict(
            {name: sum(p * x[name] for p, x in zip(shares, states, strict=True)) for name in states[0]}
        )

    uplinks = {"eager": None, "eager, with an uplink of 8 bits": compress.quantize(8)}
    runs = {name: rounds_of(data.population(examples, SIZES), TURNS + 2, uplink=x) for name, x in uplinks.items()}
    for moments in runs.values():
        next(moments)
    jax.monitoring.register_event_duration_secs_listener(lambda event, *_, **__: compiled.append(event))
    seconds = in_turns({"plain": plain_round} | {name: moments.__next__ for name, moments in runs.items()}, TURNS)
    programs = sum(event.endswith("backend_compile_duration") for event in compiled)
    common = {"plain loop": report.human_seconds(statistics.median(seconds["plain"])), "compiled later": str(programs)}
    return [
        {"round": name, "over it": f"{median_ratio(seconds[name], seconds['plain']):.2f}"} | common for name in runs
    ]


def memory(clients: int) -> dict[str, int]:
    """The bytes of the examples, and the peak memory of this process after a hundred rounds."""
    population = data.population(images(2 * clients), [2] * clients)
    for _ in rounds_of(population, 100):
        pass
    return {"data": tree.nbytes(population), "peak": peak_memory()}


def main() -> None:
    """Prints a table of times and one of memory."""
    print(report.table("Ten eager clients with a CNN, over the plain loop", timed()))  # type: ignore[arg-type]
    found = {clients: in_a_process(__file__, str(clients)) for clients in (100, 1000)}
    rows: Any = [
        {"clients": n, "peak without data": report.human_bytes(x["peak"] - x["data"])} for n, x in found.items()
    ]
    print(report.table("Memory after a hundred rounds of ten clients", rows))


if __name__ == "__main__":
    if len(sys.argv) == 2:
        print(json.dumps(memory(int(sys.argv[1]))))
    else:
        main()
