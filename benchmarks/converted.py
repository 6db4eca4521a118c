"""Time of a federated round for PyTorch modules that `models.from_torch` has converted.

Claim: a converted module trains nearly as fast as the same architecture in flax, and mostly faster than in PyTorch
with a client on each core.

Command: python benchmarks/converted.py  # needs `pip install torch`

Expected: `converted / JAX` from 1.0 to 1.5, and `PyTorch / converted` about 2 for ResNet-18.
"""

import argparse
import functools
import queue
import statistics
import sys
import time
from collections.abc import Callable
from pathlib import Path
from typing import Any, NamedTuple

import jax
import numpy as np
import optax
import torch
from measuring import in_turns, median_ratio
from torch import nn

from jfed import algorithms, data, local, models, report, run, sampling

sys.path.insert(0, str(Path(__file__).parent / "peers"))
import beside_torch
import torch_models
import torch_threads
import users
from flax_resnets import NnxResNet
from protocol import RESNETS, Job
from users import in_torch

CORES = 2


class Task(NamedTuple):
    """An architecture in PyTorch and in JAX, and the clients of a round."""

    module: Callable[[], nn.Module]
    in_jax: Callable[[], models.Model]
    shape: tuple[int, ...]  # of one input; images have their channels last
    clients: int
    batch_size: int
    batches: int  # of each client


def pfllib_cnn() -> nn.Module:
    """The CNN that PFLlib trains on MNIST."""
    body = [layer for n, m in ((1, 32), (32, 64)) for layer in (nn.Conv2d(n, m, 5), nn.ReLU(True), nn.MaxPool2d(2))]
    return nn.Sequential(*body, nn.Flatten(), nn.Linear(1024, 512), nn.ReLU(True), nn.Linear(512, 10))


def logistic(features: int, clients: int, batches: int) -> Task:
    """Logistic regression, which in PFLlib ends with `log_softmax`."""
    in_jax = functools.partial(models.logistic_regression, features, 10)
    return Task(
        lambda: nn.Sequential(nn.Linear(features, 10), nn.LogSoftmax(1)), in_jax, (features,), clients, 10, batches
    )


def of_users(name: str) -> Task:
    """An architecture of architectures.py."""
    task = users.TASKS[name]
    return Task(in_torch.MODULES[name], users.JAX[name], task.shape, users.CLIENTS, task.batch_size, users.BATCHES)


RESNET = RESNETS["resnet18_bn"]
TASKS = {
    "resnet18": Task(
        lambda: torch_models.resnet(RESNET, {"head/bias": torch.zeros(10)}).cpu(),
        lambda: models.from_nnx(functools.partial(NnxResNet, RESNET)),
        (32, 32, 3),
        clients=4,
        batch_size=50,
        batches=2,
    ),
    **{name: of_users(name) for name in ("mobilenet", "vit", "lstm")},
    "pfllib_cnn": Task(pfllib_cnn, lambda: models.pfllib_cnn((28, 28, 1)), (28, 28, 1), 20, 10, 10),
    "2nn": Task(lambda: torch_models.MLP(784, 200, 200, 10), models.two_nn, (784,), 20, 10, 10),
    "logistic_784": logistic(784, clients=20, batches=100),
    "logistic_60": logistic(60, clients=1000, batches=1),
}


def round_in_jfed(model: models.Model, job: Job) -> Callable[[], Any]:
    """Returns a function that trains the next round of FedAvg, with jfed's defaults."""
    work = local.sgd(models.cross_entropy(model), optax.sgd(job.learning_rate), batch_size=job.batch_size)
    fedavg, sampler = algorithms.fedavg(work), sampling.uniform(len(job.size), steps=work.steps)
    population = data.population({"x": job.x, "y": job.y}, job.size)
    state = fedavg.init(model.init(jax.random.key(0)))
    moments = run.iterate(fedavg, sampler, population, state, jax.random.key(1), rounds=len(job.cohorts))
    return lambda: next(moments).state


class Client(torch_models.Client):
    """Trains a module in PyTorch on one thread, with channels last."""

    def __init__(self, module: nn.Module, job: Job):
        self.job, self.model = job, module.to(memory_format=torch.channels_last)
        self.x, self.y = inputs_of(job), torch.from_numpy(job.y).long()
        self.trained = list(module.parameters())

    def train(self, i: int) -> None:
        """Trains one epoch on client `i`."""
        torch.set_num_threads(1)  # a setting of each thread
        super().train(i)


def inputs_of(job: Job) -> torch.Tensor:
    """All inputs as the module takes them."""
    x = torch.from_numpy(job.x)
    return x.movedim(-1, 1) if x.ndim == 4 else x


def round_in_torch(module: nn.Module, job: Job) -> Callable[[], Any]:
    """Returns a function that trains the next round with a client on each core."""
    server, free = Client(module, job), queue.SimpleQueue[torch_models.Client]()
    for _ in range(job.cores):
        free.put(torch_threads.another(server))
    return functools.partial(torch_threads.by_hand(job, server, free), job.cohorts[0])


def job_of(task: Task, rounds: int) -> Job:
    """Random examples for the clients of a task."""
    rng, size, ids = np.random.default_rng(0), task.batch_size * task.batches, np.arange(task.clients)
    x = rng.standard_normal((task.clients * size, *task.shape), np.float32)
    y = rng.integers(0, 10, len(x), np.int32)
    clients = size * ids, np.full(task.clients, size), np.tile(ids, (rounds, 1))
    return Job("", "", "", task.batch_size, users.LEARNING_RATE, CORES, x, y, *clients, {})


def measure(task: Task, repeats: int) -> dict[str, str]:
    """Trains the three in turns, and returns their row."""
    job, began = job_of(task, 1 + repeats), time.perf_counter()
    model = models.from_torch(task.module, inputs_of(job)[: task.batch_size], channels_last=job.x.ndim == 4)
    row = {"converting": report.human_seconds(time.perf_counter() - began)}
    rounds = {"converted": round_in_jfed(model, job), "JAX": round_in_jfed(task.in_jax(), job)}
    seconds = in_turns(rounds | {"PyTorch": round_in_torch(task.module(), job)}, repeats)
    row |= {name: report.human_seconds(statistics.median(times)) for name, times in seconds.items()}
    pairs = ("converted", "JAX"), ("PyTorch", "converted")
    return row | {f"{a} / {b}": f"{median_ratio(seconds[a], seconds[b]):.2f}" for a, b in pairs}


def main() -> None:
    """Prints a row for each architecture."""
    parser = argparse.ArgumentParser(description=__doc__.splitlines()[0])
    parser.add_argument("--models", nargs="+", choices=TASKS, default=list(TASKS), help="what to train")
    parser.add_argument("--repeats", type=int, default=9, help="timed rounds after the first")
    parser.add_argument("--smoke", action="store_true", help="two small clients, once")
    options = parser.parse_args()
    beside_torch.prepare(CORES)
    torch.set_num_threads(1)
    small = {"clients": 2, "batch_size": 2, "batches": 1} if options.smoke else {}
    rows: list[Any] = []
    repeats = 1 if options.smoke else options.repeats
    with report.progress(len(options.models), "measuring", unit="models") as advance:
        for name in options.models:
            rows.append({"model": name} | measure(TASKS[name]._replace(**small), repeats))  # type: ignore[arg-type]
            advance(1)
    print(report.table(f"The median round of FedAvg on {CORES} cores", rows))


if __name__ == "__main__":
    main()
