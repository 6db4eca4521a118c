"""FedAvg on MNIST with the two models and the two splits of its paper: rounds to a target accuracy.

Claim: with a tenth of 100 clients a round, FedAvg reaches its paper's target accuracy in about its paper's number of
rounds or fewer, with digits split at random (iid) and with two digits a client (shards).

| model | split  | epochs E | batch B | target | rounds in the paper |
|-------|--------|----------|---------|--------|---------------------|
| cnn   | iid    | 5        | 10      | 99 %   | 20                  |
| cnn   | shards | 5        | 10      | 99 %   | 229                 |
| 2nn   | iid    | 1        | 10      | 97 %   | 87                  |
| 2nn   | shards | 1        | 10      | 97 %   | 664                 |

Source: McMahan et al. 2017 (arXiv:1602.05629), tables 1 and 2. Rounds are counted as in the paper, by linear
interpolation of the best accuracy so far. The paper tunes a learning rate for each cell and does not print it.

Repeats: tables 1 and 2 of McMahan et al. 2017.

Command: python -m jfed fedavg_mnist --seeds 3  # half a minute a seed on two CPU cores; needs the MNIST files

Expected: 49 rounds for the 2nn with the iid split.
"""

import dataclasses
from typing import Literal

import jax
import optax

from jfed import algorithms, data, experiment, local, models, plot, report, run, sampling


@dataclasses.dataclass(frozen=True)
class Config(experiment.Options):
    """Settings; the defaults of those that are None depend on model and split."""

    model: Literal["2nn", "cnn"] = "2nn"  # cnn with iid takes 10 minutes on two cores, and with shards an accelerator
    split: Literal["iid", "shards"] = "iid"
    cohort: int = 10  # clients a round, of 100: C = 0.1
    batch_size: int = 10
    epochs: int | None = None  # over a client's data, a round
    rounds: int | None = None  # at most; training stops at the target
    learning_rate: float | None = None
    decay: float | None = None  # factor of the learning rate every `decay_rounds`
    decay_rounds: int | None = None
    every: int | None = None  # rounds between evaluations
    lanes: int | None = None  # clients at once on each device; by default 1 on a CPU core, else as many as fit
    download: bool = False  # fetch MNIST if it is not found


CELLS = {
    ("cnn", "iid"): {"epochs": 5, "rounds": 50, "learning_rate": 0.215, "decay": 0.95, "decay_rounds": 25, "every": 1},
    ("cnn", "shards"): {
        "epochs": 5,
        "rounds": 500,
        "learning_rate": 0.1,
        "decay": 0.99,
        "decay_rounds": 10,
        "every": 1,
    },
    ("2nn", "iid"): {"epochs": 1, "rounds": 200, "learning_rate": 0.1, "decay": 1.0, "decay_rounds": 1, "every": 1},
    ("2nn", "shards"): {"epochs": 1, "rounds": 800, "learning_rate": 0.1, "decay": 1.0, "decay_rounds": 1, "every": 5},
}
TARGET = {"cnn": 0.99, "2nn": 0.97}
PAPER = {("cnn", "iid"): 20, ("cnn", "shards"): 229, ("2nn", "iid"): 87, ("2nn", "shards"): 664}
SMOKE = {"rounds": 2, "epochs": 1, "every": 1}


def main(config: Config) -> None:
    """Trains to the target accuracy, then shows the number of rounds beside the paper's."""
    cell, target = (config.model, config.split), TARGET[config.model]
    unset = {name: value for name, value in CELLS[cell].items() if getattr(config, name) is None}
    config = dataclasses.replace(config, **unset)
    train, test = data.fashion_small() if config.smoke else data.mnist(download=config.download)
    split_key = jax.random.key(0)
    if config.split == "iid":
        owner = data.partition.iid(split_key, len(train["y"]), num_clients=100)
    else:
        owner = data.partition.shards(split_key, train["y"], num_clients=100, shards_per_client=2)
    population = data.by_owner(train, owner, num_classes=10)
    print(data.skew.table(data.skew.skew(population, num_classes=10)), "\n")

    model = models.two_nn() if config.model == "2nn" else models.fedavg_cnn()
    metrics = models.metrics(model)
    optimizer = optax.chain(
        optax.sgd(config.learning_rate),
        local.scale_by_round(lambda t: config.decay ** (t // config.decay_rounds)),
    )
    work = local.sgd(models.cross_entropy(model), optimizer, batch_size=config.batch_size, epochs=config.epochs)
    client_map, place = experiment.over_devices(experiment.client_map(config.lanes))
    fedavg = algorithms.fedavg(work, client_map=client_map)
    population, test = place((population, test))
    sampler = sampling.uniform(config.cohort, steps=work.steps)

    def one_seed(folder: report.Run, key: jax.Array) -> dict:
        init_key, train_key = jax.random.split(key)
        best = 0.0
        for row, params in experiment.record(
            folder,
            fedavg,
            sampler,
            population,
            place(model.init(init_key)),
            place(train_key),
            rounds=config.rounds,
            every=config.every,
            evaluate=lambda params: run.evaluate(metrics, params, test),
            description=folder.folder.name,
        ):
            best = max(best, row["accuracy"])
            if best >= target:
                break
        rows = report.rows(folder.folder)
        own = run.evaluate_clients(metrics, params, population, client_map=client_map)["accuracy"]
        return {
            "accuracy": max(r["accuracy"] for r in rows),
            **report.costs_to(rows, "accuracy", target),
            **{name: row[name] for name in ("bytes_up", "bytes_down", "seconds")},
            **experiment.fairness(folder, own, evaluated_on="the client's training images"),
            "rounds": row["round"],
        }

    whole, summary = experiment.over_seeds("fedavg_mnist", config, one_seed)
    curves = {}
    for seed, folder in enumerate(report.seed_folders(whole.folder)[: config.seeds]):
        rows = report.rows(folder)
        curves[f"seed {seed}"] = [r["round"] for r in rows], [100 * r["accuracy"] for r in rows]
    plot.plot_curves(
        whole.folder / "accuracy.png",
        curves,
        xlabel="round",
        ylabel="test accuracy, %",
        title=f"FedAvg, {config.model}, {config.split}",
        reference={f"target {100 * target:.0f} %": 100 * target},
    )
    reached = summary["rounds_to_target"]
    shown = {
        "best test accuracy": f"{100 * summary['accuracy']:.2f} %",
        f"rounds to {100 * target:.0f} %": "not reached" if reached is None else f"{reached:.1f}",
        "rounds in the paper": str(PAPER[cell]),
    }
    experiment.conclude(whole, f"FedAvg, {config.model}, {config.split}", shown, summary)


if __name__ == "__main__":
    experiment.cli(main, Config, smoke=SMOKE, join=True)
