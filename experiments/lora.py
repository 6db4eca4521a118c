"""A pretrained model that clients fine-tune: its head, LoRA matrices of all layers, or the whole model.

Claim: a network that knows five kinds of clothing learns all ten from federated clients. LoRA matrices
of all layers (FedIT) come nearer to the whole model than the last layer does, with a sixteenth of the bytes. The mean
of the clients' LoRA matrices is not the mean of their updates, but exact aggregation gains nothing here.

Source: FedIT (Zhang et al. 2023, arXiv:2305.05644), FFA-LoRA (Sun et al. 2024, arXiv:2403.12313), FedEx-LoRA (Singhal
et al. 2024, arXiv:2410.09432), FLoRA (Wang et al. 2024, arXiv:2409.05976). The data are 10,000 images of Fashion-MNIST
that come with jfed: the model is trained on 1,000 images of each of the first five classes, and 50 clients have images
of all (Dirichlet(0.5)). Each method has the best of three learning rates by final accuracy, which flatters all.

Command: python -m jfed lora  # 10 minutes on two CPU cores

Expected: 84 % for the whole model.
"""

import dataclasses
import functools
from collections.abc import Callable, Mapping
from typing import Any

import jax
import numpy as np
import optax

from jfed import algorithms, clients, core, data, experiment, local, models, plot, report, run, sampling


def is_head(path: str) -> bool:
    """Whether a leaf belongs to the last layer."""
    return path.startswith("dense_2")


WAYS: dict[str, Callable[..., core.Algorithm]] = {
    "head": functools.partial(algorithms.fine_tune, trains=is_head),
    "FedIT": algorithms.fedit,
    "FFA-LoRA": algorithms.ffa_lora,
    "FedEx-LoRA": functools.partial(algorithms.fedex_lora, count_missed=True),
    "FLoRA": functools.partial(algorithms.flora, count_missed=True),
    "whole": algorithms.fedavg,
}


@dataclasses.dataclass(frozen=True)
class Config(experiment.Options):
    """Settings."""

    seeds: int = 3
    num_clients: int = 50
    cohort: int = 10  # clients a round
    rounds: int = 10
    epochs: int = 5  # of a client, a round
    batch_size: int = 20
    rank: int = 8  # of the LoRA matrices
    learning_rates: tuple[float, ...] = (0.03, 0.1, 0.3)
    pretraining: int = 10  # epochs
    ways: tuple[str, ...] = tuple(WAYS)


SMOKE = {"rounds": 2, "epochs": 1, "learning_rates": (0.1,), "pretraining": 1, "ways": ("head", "FLoRA")}


def main(config: Config) -> None:
    """Trains each way from the same model, then shows a table and a plot."""
    if odd := set(config.ways) - set(WAYS):
        raise ValueError(f"lora(ways={sorted(odd)}): choose among {', '.join(WAYS)}.")
    train, test = data.fashion_small()
    known = train["y"] < 5
    owner = data.partition.dirichlet(jax.random.key(0), train["y"], num_clients=config.num_clients, alpha=0.5)
    population = data.by_owner(train, owner, num_classes=10)
    model = models.two_nn()
    loss, metrics = models.cross_entropy(model), models.metrics(model)

    before = local.sgd(loss, optax.sgd(0.05), batch_size=config.batch_size)
    centralised = algorithms.centralised(before, client_map=clients.lanes(1))
    pretrained, _ = run.scan_rounds(
        centralised,
        sampling.full(steps=before.steps),
        data.population({name: x[known] for name, x in train.items()}, [int(known.sum())]),
        centralised.init(model.init(jax.random.key(1))),
        jax.random.key(2),
        rounds=config.pretraining,
    )
    initial = centralised.params(pretrained)

    def way(name: str) -> dict[str, Any]:
        factors = {"rank": config.rank, "num_clients": config.num_clients}
        options = factors if "LoRA" in name or name == "FedIT" else {}
        best: dict[str, Any] = {"accuracy": [[-np.inf]]}
        for rate in config.learning_rates:
            work = local.sgd(loss, optax.sgd(rate), batch_size=config.batch_size, epochs=config.epochs)
            method = WAYS[name](work, **options)
            sampler = sampling.uniform(config.cohort, steps=work.steps)
            curves = []
            for seed in range(config.seeds):
                _, log = run.scan_rounds(
                    method,
                    sampler,
                    population,
                    method.init(initial),
                    jax.random.key(10 + seed),
                    rounds=config.rounds,
                    every=max(config.rounds // 10, 1),
                    metrics=metrics,
                    examples=test,
                )
                curves.append((100 * log["evaluation"]["accuracy"]).tolist())
            if np.mean([curve[-1] for curve in curves]) > np.mean([curve[-1] for curve in best["accuracy"]]):
                traffic = log["traffic"]
                sent = (np.sum(np.asarray(way_, float)) for way_ in (traffic.up, traffic.down))
                best = {"accuracy": curves, "rate": rate, "bytes": sum(sent)}
        return best

    cells: dict[str, Callable] = {name: functools.partial(way, name) for name in config.ways}
    whole, results = experiment.over_cells("lora", config, cells, deal=True)
    start = float(run.evaluate(metrics, initial, test)["accuracy"])
    rows: list[Mapping[str, Any]] = [
        {
            "trained": name,
            "accuracy, %": report.mean_and_std(np.array(found["accuracy"])[:, -1]),
            "sent": report.human_bytes(found["bytes"]),
            "learning rate": f"{found['rate']:g}",
        }
        for name, found in results.items()
    ]
    print(report.table(f"From a model that has {100 * start:.1f} %, {config.rounds} rounds", rows), "\n")
    every = max(config.rounds // 10, 1)
    plot.plot_curves(
        whole.folder / "accuracy.png",
        {
            name: (np.arange(1, 1 + len(found["accuracy"][0])) * every, found["accuracy"])
            for name, found in results.items()
        },
        xlabel="round",
        ylabel="test accuracy, %",
        title="A pretrained model, trained further",
    )
    report.finish(whole, {"pretrained": 100 * start} | {n: np.mean(f["accuracy"], 0)[-1] for n, f in results.items()})


if __name__ == "__main__":
    experiment.cli(main, Config, smoke=SMOKE, join=True)
