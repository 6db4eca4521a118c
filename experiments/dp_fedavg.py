"""Accuracy against privacy: FedAvg with differential privacy for users.

Claim: with 6,000 clients of ten images, a guarantee of epsilon = 1 costs FedAvg hardly any accuracy, and epsilon = .1
much. The non-private run and the same run with clipping alone stand beside them.

Source: DP-FedAvg of McMahan et al. 2018 (arXiv:1710.06963), the clipping norm by Andrew et al. 2021 (arXiv:1905.03871),
which follows the median norm of the updates. Epsilon is that of `dp-accounting` for Poisson sampling, at
delta = clients^-1.1. Data: Fashion-MNIST, split at random. Model: a hidden layer of 32 units.

Command: python -m jfed dp_fedavg  # 5 minutes on two CPU cores; needs the Fashion-MNIST files

Expected: 81 % at epsilon = 1.
"""

import dataclasses
import math
from typing import Any

import jax
import numpy as np
import optax

from jfed import core, data, experiment, local, models, plot, privacy, report, run, sampling


@dataclasses.dataclass(frozen=True)
class Config(experiment.DataOptions):
    """Settings."""

    seeds: int = 3
    num_clients: int = 6000
    rate: float = 0.1  # probability that a client takes part in a round
    rounds: int = 200
    epsilons: tuple[float, ...] = (0.1, 0.3, 1.0, 3.0)
    hidden: int = 32
    epochs: int = 2  # over a client's images, a round
    learning_rate: float = 0.3  # of the clients
    model: str | None = None  # a name as in `jfed compare`, or net.py:Net; by default one layer of `hidden` units


SMOKE = {"num_clients": 400, "rate": 0.2, "rounds": 3, "epsilons": (0.3,), "epochs": 1}
NO_NOISE, PLAIN = "clipped, no noise", "FedAvg"


def main(config: Config) -> None:
    """Trains for each epsilon, then shows a table and a plot of accuracy against epsilon."""
    config.refuse_beside("model", "hidden")
    dataset = config.dataset("fashion_small" if config.smoke else "fashion_mnist")
    train, test = dataset.train, dataset.test
    expected, delta = config.rate * config.num_clients, config.num_clients**-1.1
    capacity = min(config.num_clients, math.ceil(expected + 5 * math.sqrt(expected)))
    owner = data.partition.iid(jax.random.key(0), len(train["y"]), num_clients=config.num_clients)
    model = dataset.model(config.model or f"mlp:{config.hidden}")
    work = local.sgd(models.cross_entropy(model), optax.sgd(config.learning_rate), batch_size=10, epochs=config.epochs)
    sampler = sampling.equally_weighted(sampling.poisson(config.rate, capacity=capacity, steps=work.steps))
    given: dict[str, Any] = {"rounds": config.rounds, "delta": delta, "rate": sampler, "clients": config.num_clients}
    epsilons = [epsilon for epsilon in dict.fromkeys(config.epsilons) if math.isfinite(epsilon)]  # others: NO_NOISE
    noises = {f"epsilon {epsilon:g}": privacy.noise_for(epsilon, **given) for epsilon in epsilons}
    sums = {
        name: privacy.gaussian(clip=privacy.AdaptiveClip(), noise=noise, clients=expected)
        for name, noise in (noises | {NO_NOISE: 0.0}).items()
    }

    def evaluate(state: Any, examples: core.Tree, summed_as: Any = None) -> dict[str, jax.Array]:
        clip = {} if summed_as is None else {"clip": state.aggregator}
        return run.evaluate(models.metrics(model), state.params, examples) | clip

    result = experiment.compare(
        "dp_fedavg",
        config,
        {name: {"method": "fedavg", "summed_as": summed} for name, summed in sums.items()} | {PLAIN: "fedavg"},
        model,
        data.by_owner(train, owner, num_classes=dataset.num_classes),
        test,
        rounds=config.rounds,
        every=config.rounds,
        work=work,
        sampler=lambda: sampler,
        evaluate=evaluate,
    )
    noises |= {name: result[name]["noise"][0, -1] for name in noises if "noise" in result[name]}  # of migrated cells
    accuracy = {name: 100 * result.final(name) for name in (*sums, PLAIN)}
    rows: list[Any] = [
        {
            "": name,
            "epsilon": f"{privacy.epsilon(noise=noises[name], **given):.2f}" if name in noises else "-",
            "noise multiplier": f"{noises.get(name, 0.0):.2f}",
            "final clipping norm": f"{result.final(name, metric='clip').mean():.2f}" if name in sums else "-",
            "test accuracy, %": report.mean_and_std(found),
        }
        for name, found in accuracy.items()
    ]
    print(report.table(f"{config.rounds} rounds, delta = {delta:.1e}", rows), "\n")
    means = {name: float(found.mean()) for name, found in accuracy.items()}
    plot.plot_curves(
        result.folder / "accuracy.png",
        {"DP-FedAvg": (epsilons, np.transpose([accuracy[name] for name in noises]))},
        xlabel="epsilon",
        ylabel="test accuracy, %",
        title=f"Privacy for {config.num_clients} users",
        reference={name: means[name] for name in (NO_NOISE, PLAIN)},
        log_x=True,
    )
    seconds = sum(result.final(name, metric="seconds").sum() for name in accuracy)
    summary = {"rounds": config.rounds, "seeds": config.seeds, "delta": delta} | means
    report.finish(result.run, summary | {"seconds": round(seconds, 3)})


if __name__ == "__main__":
    experiment.cli(main, Config, smoke=SMOKE, join=True)
