"""NIID-Bench: FedAvg, FedProx, SCAFFOLD and FedNova with five splits of the labels over clients.

Claim: on IID data the four methods reach the same accuracy. With few classes a client all of them lose accuracy, and no
method is best on every split.

Source: Li et al. 2022 (arXiv:2102.02079), section 5 and table 3: ten clients, all in every round, 50 rounds, 10 local
epochs, batches of 64, SGD with momentum 0.9, and FedProx with its best mu. Differences: the benchmark trains a CNN on
all 60,000 images of Fashion-MNIST. For two CPU cores the script trains one hidden layer of 32 units on the 10,000
images that come with jfed, averaged to 14 x 14 pixels; `--full --model cnn` is nearer to the benchmark, on an
accelerator. Each method and split has the better of two learning rates and FedProx the best of four mu, by final test
accuracy, which flatters all and FedProx most. With momentum SCAFFOLD divides by the length of a client's path, as
FedNova does. In the benchmark one class a client is by far the hardest split; for this small network it is only a
little harder than two classes, if the learning rate is the lower one.

Command: python -m jfed niid_bench  # eight minutes on two CPU cores

Expected: 86 % by all four methods on IID data.
"""

import dataclasses
from typing import Any, Literal

import jax

from jfed import core, data, experiment, report

METHODS = ("FedAvg", "FedProx", "SCAFFOLD", "FedNova")
MODELS = {"mlp": "mlp:32", "2nn": "two_nn", "cnn": "fedavg_cnn"}
SPLITS = {
    "iid": "IID",
    "dirichlet": "Dirichlet(.5)",
    "three": "three classes a client",
    "two": "two classes a client",
    "one": "one class a client",
}


@dataclasses.dataclass(frozen=True)
class Config(experiment.DataOptions):
    """Settings."""

    seeds: int = 3
    rounds: int = 50
    every: int = 2  # rounds between evaluations
    epochs: int = 10  # over a client's data, a round
    batch_size: int = 64
    num_clients: int = 10
    momentum: float = 0.9
    splits: tuple[Literal["iid", "dirichlet", "three", "two", "one"], ...] = tuple(SPLITS)
    methods: tuple[Literal["FedAvg", "FedProx", "SCAFFOLD", "FedNova"], ...] = METHODS
    learning_rates: tuple[float, ...] = (0.003, 0.01)  # to try for each method and split
    mus: tuple[float, ...] = (0.001, 0.01, 0.1, 1.0)  # to try for FedProx
    model: str = "mlp"  # or 2nn, cnn, a name as in `jfed compare`, or net.py:Net
    side: int = 14  # pixels a side to which images are averaged, for the mlp and without --data; 28 keeps them
    full: bool = False  # train on all of Fashion-MNIST


SMOKE = {
    "rounds": 2,
    "every": 1,
    "epochs": 1,
    "splits": ("two",),
    "methods": ("FedAvg", "SCAFFOLD"),
    "learning_rates": (0.01,),
}


def main(config: Config) -> None:
    """Trains every method on every split, then shows a table, and a plot for each split."""
    config.refuse_beside("data", "full", "side")
    if config.model not in MODELS:
        config.refuse_beside("model", "side")
    dataset = config.dataset("fashion_mnist" if config.full else "fashion_small")
    train, test = dataset.train, dataset.test
    if config.model == "mlp" and config.data is None:
        train, test = ({"x": data.downscale(part["x"], config.side), "y": part["y"]} for part in (train, test))
    result = experiment.compare(
        "niid_bench",
        config,
        {name: name.lower() for name in config.methods},
        MODELS.get(config.model, config.model),
        train,
        test,
        settings={
            SPLITS[split]: {"train": population_of(config, split, train, dataset.num_classes)}
            for split in config.splits
        },
        grid={"learning_rate": config.learning_rates} | ({"mu": config.mus} if "FedProx" in config.methods else {}),
        client_map=experiment.client_map(),
        cohort=None,
        **config.named("rounds", "every", "epochs", "batch_size", "momentum"),
    )
    summary: dict[str, Any] = {"seeds": config.seeds}
    for split in config.splits:
        result.figure(result.folder / f"{split}.png", settings=[SPLITS[split]])
        for name in config.methods:
            summary |= report.spread(f"{split}_{name}", result.final(name, SPLITS[split]))
    print(result.table(columns=["accuracy"]), "\n")
    report.finish(result.run, summary)


def population_of(config: Config, split: str, train: dict, num_classes: int) -> core.Population:
    """The examples, assigned to clients by one of the five splits."""
    key, n = jax.random.key(0), config.num_clients
    if split == "iid":
        owner = data.partition.iid(key, len(train["y"]), num_clients=n)
    elif split == "dirichlet":
        owner = data.partition.dirichlet(key, train["y"], num_clients=n, alpha=0.5, min_size=10)
    else:
        classes = {"three": 3, "two": 2, "one": 1}[split]
        owner = data.partition.classes(key, train["y"], num_clients=n, classes_per_client=classes)
    return data.by_owner(train, owner, num_classes=num_classes)


if __name__ == "__main__":
    experiment.cli(main, Config, smoke=SMOKE, join=True)
