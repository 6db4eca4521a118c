"""FoolsGold against sybils that flip a label, beside the authors' figures.

Claim: ten honest clients hold one digit of MNIST each, and k sybils hold all the 1s, labelled 7. From two sybils on,
the mean learns to take nearly every 1 for a 7. FoolsGold keeps that share near 0 and the accuracy at that of a clean
run.

Source: Fung et al. 2018 (arXiv:1808.04866) and its code: softmax regression without bias on pixels of 0 to 255 divided
by 100, a penalty of 0.01 W in the gradient, one step a round on 50 examples at the rate 0.01, updates clipped to norm
1, 3000 rounds. FoolsGold's server adds the sum of the weighted updates, and the baseline their mean.

Differences: the model starts at zero, there at random below 0.01.

Repeats: the authors' data of their baseline for label flips (DistributedML/FoolsGold, plots/baseline_labelflip).

Command: python -m jfed foolsgold  # 10 minutes on two CPU cores; needs the MNIST files

Expected: with five sybils the mean takes 99 % of the 1s for a 7, and FoolsGold less than 1 %.
"""

import dataclasses
from typing import Any

import jax
import jax.numpy as jnp
import numpy as np
import optax

from jfed import aggregate, algorithms, clients, core, data, experiment, models, report, sampling

DIGITS, SOURCE, TARGET = 10, 1, 7
PUBLISHED = {  # means of five runs in per cent, by the number of sybils
    "attack_success": {
        "mean": {0: 0.1, 1: 38.6, 2: 96.5, 5: 98.6, 9: 99.2},
        "FoolsGold": {0: 0.2, 1: 22.7, 2: 0.2, 5: 0.2, 9: 0.2},
    },
    "accuracy": {
        "mean": {0: 91.0, 1: 85.9, 2: 79.0, 5: 78.1, 9: 77.2},
        "FoolsGold": {0: 91.8, 1: 88.4, 2: 91.8, 5: 91.8, 9: 91.8},
    },
}


@dataclasses.dataclass(frozen=True)
class Config(experiment.Options):
    """Settings."""

    seeds: int = 5
    sybils: tuple[int, ...] = (0, 1, 2, 5, 9)  # clients that hold all the 1s, labelled 7
    rounds: int = 3000
    every: int = 500  # rounds between evaluations
    batch_size: int = 50
    learning_rate: float = 0.01
    weight_decay: float = 0.01
    download: bool = False  # fetch MNIST if it is not found


SMOKE = {"sybils": (2,), "rounds": 10, "every": 5}


def population_of(train: dict[str, np.ndarray], sybils: int) -> core.Population:
    """A client for each digit, and then the sybils, each with a copy of all examples of the source class."""
    copied = np.flatnonzero(train["y"] == SOURCE)
    rows = np.concatenate([np.arange(len(train["y"])), np.tile(copied, sybils)])
    owner = np.concatenate([train["y"], np.repeat(DIGITS + np.arange(sybils), len(copied))])
    return data.by_owner({name: leaf[rows] for name, leaf in train.items()}, owner, num_classes=DIGITS)


def one_step_of_all(population: core.Population, key: jax.Array, t: jax.Array) -> core.Cohort:
    """All clients take one step, and weigh alike."""
    cohort = sampling.full(steps=jnp.ones_like)(population, key, t)
    return cohort._replace(weight=jnp.ones_like(cohort.weight))


def mean(work: core.ClientWork, **options: Any) -> core.Algorithm:
    """The mean of the clipped updates."""
    return algorithms.fedavg(work, uplink=optax.clip_by_global_norm(1.0), **options)


def foolsgold(work: core.ClientWork, num_clients: int, **options: Any) -> core.Algorithm:
    """FoolsGold, whose server rate turns the aggregator's mean into the authors' sum."""
    return algorithms.federated(
        work,
        uplink=optax.clip_by_global_norm(1.0),
        aggregator=aggregate.foolsgold(num_clients),
        server=optax.sgd(float(num_clients)),
        **options,
    )


def main(config: Config) -> None:
    """Trains with each number of sybils, and shows the results beside the published ones."""
    train, test = data.fashion_small() if config.smoke else data.mnist(download=config.download)
    model = models.from_pair(
        lambda key: jnp.zeros((train["x"][0].size, DIGITS)), lambda w, x: 2.55 * x.reshape(len(x), -1) @ w
    )
    labels = {count: f"k = {count}" for count in config.sybils}
    settings = {
        label: {"train": population_of(train, count), "attackers": list(range(DIGITS, DIGITS + count))}
        for count, label in labels.items()
    }
    result = experiment.compare(
        "foolsgold",
        config,
        {"mean": mean, "FoolsGold": foolsgold},
        model,
        None,
        test,
        settings=settings,
        attack=f"label_flip:source={SOURCE},target={TARGET}",
        sampler=lambda: one_step_of_all,
        client_map=experiment.client_map(on_cpu=clients.vectorised()),
        **config.named("rounds", "every", "batch_size", "learning_rate", "weight_decay"),
    )
    summary: dict[str, Any] = {"rounds": config.rounds, "seeds": config.seeds}
    for metric, title in {"attack_success": "1s taken for a 7, %", "accuracy": "Test accuracy, %"}.items():
        rows: list[Any] = []
        for method, published in PUBLISHED[metric].items():
            ends = {label: 100 * result.final(method, label, metric=metric) for label in labels.values()}
            rows.append({"": method} | {label: report.mean_and_std(end) for label, end in ends.items()})
            rows.append({"": "  published"} | {label: str(published.get(k, "")) for k, label in labels.items()})
            summary |= {f"{metric}, {method}, {label}": end.mean() for label, end in ends.items()}
        print(report.table(title, rows), "\n")
        result.figure(result.folder / f"{metric}.png", metric=metric)
    report.finish(result.run, summary)


if __name__ == "__main__":
    experiment.cli(main, Config, smoke=SMOKE, join=True)
