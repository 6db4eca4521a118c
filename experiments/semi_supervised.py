"""A few labels at the server, none at 539 writers: how much their images still teach.

Claim: with 100 labelled digits a network reaches 78 % on MNIST. If the server's model labels the writers' images, they
train on augmentations of them, and the server trains on its labels again after each round (SemiFL), it reaches 85 %,
and 88 % with the thresholds of (FL)^2. Without the server's training it falls to 70 %.

Source: Diao et al. 2022 (arXiv:2106.01432); thresholds by client and class: Lee et al. 2024 (arXiv:2410.23227). The
papers train larger networks on CIFAR-10 and SVHN for 800 rounds. Writers are those of QMNIST.

Command: python -m jfed semi_supervised  # 10 minutes on two CPU cores; needs the MNIST files

Expected: 88 % with 100 labels and a threshold for each client and class.
"""

import dataclasses
import functools
from collections.abc import Callable, Mapping
from typing import Any

import jax
import numpy as np
import optax

from jfed import algorithms, clients, core, data, experiment, local, models, plot, report, run, sampling
from jfed.data import augment


@dataclasses.dataclass(frozen=True)
class Config(experiment.DataOptions):
    """Settings."""

    seeds: int = 5
    labels: tuple[int, ...] = (10, 100, 1000)  # at the server, as many of each digit
    rounds: int = 30
    cohort: int = 20  # writers a round
    epochs: int = 2
    batch_size: int = 20
    learning_rate: float = 0.1
    server_steps: int = 25  # on its labels, after each round; at least one pass over them
    every: int = 5  # rounds between evaluations
    model: str = "two_nn"  # a name as in `jfed compare`, or net.py:Net
    num_clients: int = 100  # if --data has no clients of its own


SMOKE = {"seeds": 1, "labels": (100,), "rounds": 4, "cohort": 3, "every": 2}
WAYS: dict[str, dict[str, Any]] = {
    "the server alone": {},
    "threshold .95": {"threshold": 0.95},
    "threshold by client and class": {"threshold": None},
    "no threshold": {"threshold": 0.0},
    "no threshold, the server does not train": {"threshold": 0.0},
}
ALL = "all images labelled, FedAvg"


def main(config: Config) -> None:
    """Trains each way with each number of labels, then shows a table and the accuracy by round."""
    dataset = config.given_dataset()
    if dataset is None:
        train, test, writers = data.mnist_by_writer(embedded=config.smoke, download=config.download)
        dataset = experiment.ClassificationData("MNIST", train, test, num_classes=10, clients=writers)
    dataset.require_images()
    train, test = dataset.train, dataset.test
    population = config.population(dataset, num_clients=config.num_clients, partition="iid")
    model = dataset.model(config.model)
    loss, metrics = models.cross_entropy(model), models.metrics(model)
    optimizer = optax.sgd(config.learning_rate)
    augmented = augment.chain(augment.shift(2), augment.hole(8))
    work = local.sgd(loss, optimizer, batch_size=config.batch_size, epochs=config.epochs)
    sampler = sampling.uniform(config.cohort, steps=work.steps)
    client_map, place = experiment.over_devices(experiment.client_map())
    spread, test = place((population, test))

    def evaluate(params: core.Tree) -> float:
        return 100 * float(run.evaluate(metrics, params, test)["accuracy"])

    def trained(method: core.Algorithm, params: core.Tree, key: jax.Array) -> dict[str, list[float]]:
        rounds: list[float] = [0]
        scores = [evaluate(place(params))]
        state = place(method.init(params))
        for moment in run.iterate(method, sampler, spread, state, place(key), rounds=config.rounds, every=config.every):
            rounds.append(moment.round)
            scores.append(evaluate(method.params(moment.state)))
        return {"rounds": rounds, "accuracy": scores}

    def cell(name: str, labels: int) -> dict[str, Any]:
        found: list[dict[str, list[float]]] = []
        for seed in range(config.seeds):
            keys = jax.random.split(jax.random.key(seed), 4)
            known = data.few_of_each(keys[0], train, each=labels // dataset.num_classes)
            batch = min(config.batch_size, labels)
            epochs = max(round(config.server_steps * batch / labels), 1)
            at_server = local.sgd(loss, optimizer, batch_size=batch, epochs=epochs)
            alone = algorithms.centralised(at_server, client_map=clients.lanes(1))
            own = data.population(known, [len(known["y"])])
            state, _ = run.scan_rounds(
                alone,
                sampling.full(steps=at_server.steps),
                own,
                alone.init(model.init(keys[1])),
                keys[2],
                rounds=config.rounds if WAYS[name] else 2 * config.rounds,  # the others go on training at the server
            )
            params = alone.params(state)
            if not WAYS[name]:
                found.append({"rounds": [0], "accuracy": [evaluate(place(params))]})
                continue
            if name.endswith("does not train"):
                at_server = local.sgd(loss, optax.sgd(0.0), batch_size=batch)
            method = algorithms.semifl(
                work,
                logits=model.apply,
                augment=augmented,
                labelled=place(known),
                at_server=at_server,
                client_map=client_map,
                **WAYS[name],
            )
            found.append(trained(method, params, keys[3]))
        return {"rounds": found[0]["rounds"], "accuracy": [one["accuracy"] for one in found]}

    def with_labels() -> dict[str, Any]:
        method, found = algorithms.fedavg(work, client_map=client_map), []
        for seed in range(config.seeds):
            keys = jax.random.split(jax.random.key(seed), 3)
            found.append(trained(method, model.init(keys[1]), keys[2]))
        return {"rounds": found[0]["rounds"], "accuracy": [one["accuracy"] for one in found]}

    cells: dict[str, Callable] = {
        f"{labels} labels, {name}": functools.partial(cell, name, labels) for labels in config.labels for name in WAYS
    }
    whole, results = experiment.over_cells("semi_supervised", config, cells | {ALL: with_labels})
    ends = {name: np.array([seed[-1] for seed in found["accuracy"]]) for name, found in results.items()}
    rows: list[Mapping[str, Any]] = [
        {"way": name}
        | {f"{labels} labels": report.mean_and_std(ends[f"{labels} labels, {name}"]) for labels in config.labels}
        for name in WAYS
    ]
    print(report.table("Test accuracy, %", rows), "\n")
    print(f"{ALL}: {report.mean_and_std(ends[ALL])} %\n")
    middle = config.labels[len(config.labels) // 2]
    curves = {name: results[f"{middle} labels, {name}"] for name in WAYS if WAYS[name]} | {ALL: results[ALL]}
    plot.plot_curves(
        whole.folder / "accuracy.png",
        {name: (found["rounds"], found["accuracy"]) for name, found in curves.items()},
        xlabel="round",
        ylabel="test accuracy, %",
        title=f"{middle} labels at the server, none at the clients",
        reference={"the server alone": float(ends[f"{middle} labels, the server alone"].mean())},
    )
    summary = {name: float(values.mean()) for name, values in ends.items()}
    lowest = {f"{name}, lowest seed": float(values.min()) for name, values in ends.items()}
    report.finish(whole, {"seeds": config.seeds} | summary | lowest)


if __name__ == "__main__":
    experiment.cli(main, Config, smoke=SMOKE, join=True)
