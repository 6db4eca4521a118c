"""Trains one module of first_round.py by FedAvg, in jfed or in PyTorch, and prints when each round has ended.

Each peer imports only its own libraries, since its first round includes that.
"""

import copy
import json
import resource
import sys
import time
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor

import numpy as np
import torch
from torch import nn

CLIENTS, BATCHES, CLASSES, TOKENS, CORES, RATE, MOMENTUM = 4, 2, 10, 5000, 2, 0.01, 0.9


class TextCnn(nn.Module):
    """Kim 2014 (arXiv:1408.5882), whose kernels are as wide as the embeddings."""

    def __init__(self) -> None:
        super().__init__()
        self.embedding, self.dropout, self.head = nn.Embedding(TOKENS, 128), nn.Dropout(), nn.Linear(192, CLASSES)
        self.layers = nn.ModuleList(nn.Conv2d(1, 64, (words, 128)) for words in (3, 4, 5))

    def forward(self, x: torch.Tensor) -> torch.Tensor:
        """Tokens [B, T] -> logits."""
        x = self.embedding(x)[:, None]
        return self.head(self.dropout(torch.cat([layer(x).relu()[..., 0].max(2)[0] for layer in self.layers], 1)))


class Encoder(nn.Module):
    """Three layers of `nn.TransformerEncoder`, with dropout."""

    def __init__(self) -> None:
        super().__init__()
        self.embedding, self.head = nn.Embedding(TOKENS, 128), nn.Linear(128, CLASSES)
        self.layers = nn.TransformerEncoder(nn.TransformerEncoderLayer(128, 4, 512, batch_first=True), 3)

    def forward(self, x: torch.Tensor) -> torch.Tensor:
        """Tokens [B, T] -> logits."""
        return self.head(self.layers(self.embedding(x)).mean(1))


def task(name: str) -> tuple[Callable[[], nn.Module], np.ndarray, np.ndarray]:
    """The function that makes a module, and inputs and labels [clients, batches, B, ...]."""
    rng, rows = np.random.default_rng(0), (CLIENTS, BATCHES, 32 if name in ("text_cnn", "resnet18") else 16)
    y = rng.integers(CLASSES, size=rows)
    if name in ("text_cnn", "encoder"):
        return TextCnn if name == "text_cnn" else Encoder, rng.integers(TOKENS, size=(*rows, 100)), y
    from torchvision.models import get_model

    side = 64 if name in ("alexnet", "squeezenet1_1") else 32
    return lambda: get_model(name, num_classes=CLASSES), rng.random((*rows, 3, side, side), np.float32), y


def in_jfed(make: Callable[[], nn.Module], x: np.ndarray, y: np.ndarray, rounds: int) -> Iterator[None]:
    """Yields after each round, with jfed's defaults."""
    import jax
    import optax

    from jfed import algorithms, data, local, models, run, sampling

    size, examples = x.shape[2], {"x": x.reshape(-1, *x.shape[3:]), "y": y.ravel()}
    model = models.from_torch(make, x[0, 0])
    work = local.sgd(models.cross_entropy(model), optax.sgd(RATE, MOMENTUM), batch_size=size)
    fedavg, clients = algorithms.fedavg(work), data.population(examples, [BATCHES * size] * CLIENTS)
    arguments = fedavg, sampling.full(steps=work.steps), clients, fedavg.init(model.init(jax.random.key(0)))
    for moment in run.iterate(*arguments, jax.random.key(1), rounds=rounds, donate=True):
        jax.block_until_ready(moment.state)
        yield


def in_torch(make: Callable[[], nn.Module], x: np.ndarray, y: np.ndarray, rounds: int) -> Iterator[None]:
    """The same with a client on each core."""
    server = make()
    modules = [copy.deepcopy(server) for _ in range(CORES)]

    def on_core(core: int) -> dict[str, torch.Tensor]:
        torch.set_num_threads(1)  # a setting of each thread
        module, total = modules[core], dict[str, torch.Tensor]()
        for client in range(core, CLIENTS, CORES):
            module.load_state_dict(server.state_dict())
            optimizer = torch.optim.SGD(module.parameters(), RATE, MOMENTUM)
            for inputs, labels in zip(x[client], y[client], strict=True):
                optimizer.zero_grad()
                nn.functional.cross_entropy(module(torch.from_numpy(inputs)), torch.from_numpy(labels)).backward()
                optimizer.step()
            total = {name: total.get(name, 0) + w for name, w in module.state_dict().items()}
        return total

    with ThreadPoolExecutor(CORES) as threads:
        for _ in range(rounds):
            totals = list(threads.map(on_core, range(CORES)))
            server.load_state_dict({name: sum(total[name] for total in totals) / CLIENTS for name in totals[0]})
            yield


if __name__ == "__main__":
    peer, model_name, count = sys.argv[1:]
    ends = [time.time() for _ in {"jfed": in_jfed, "PyTorch": in_torch}[peer](*task(model_name), int(count))]
    print(json.dumps({"ends": ends, "memory": resource.getrusage(resource.RUSAGE_SELF).ru_maxrss}))
