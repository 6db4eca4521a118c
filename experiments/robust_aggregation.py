"""Robust aggregation: six rules against six attacks, on IID data and on data sorted by label.

Claim: with 5 of 25 workers Byzantine and IID data, every robust rule withstands every attack. On data sorted by label
an honest worker has one or two digits. There the rules, which look for typical messages, fail even without an attack,
and bucketing two workers at a time repairs part of it.

Source: Karimireddy et al. 2022 (arXiv:2006.09365), who use the same 25 workers, splits, attacks, rules (except for the
trimmed mean and the larger sign flip), 600 rounds, batches of 32, workers' momentum of 0.9 and learning rate of 0.01.
Differences: the paper trains a CNN, this script logistic regression. The radius of centred clipping is therefore 1,
about the norm of its gradients, instead of 10. Mimic copies the first honest worker, in the paper the most influential
one. Without an attack the Byzantine workers are absent; otherwise they attack from the first round and have IID data,
in every split.

Command: python -m jfed robust_aggregation  # 12 minutes on two CPU cores; needs the MNIST files

Expected: on IID data the median reaches 89 % under the worst attack.
"""

import dataclasses
from collections.abc import Callable
from typing import Any, Literal

import jax
import jax.numpy as jnp
import numpy as np
import optax

from jfed import aggregate, algorithms, clients, core, data, experiment, local, report, sampling

ATTACKS = ("none", "label flip", "sign flip", "sign flip x 10", "IPM", "ALIE", "mimic")
RULES = ("mean", "median", "trimmed mean", "Krum", "geometric median", "centred clipping")


@dataclasses.dataclass(frozen=True)
class Config(experiment.Options):
    """Settings."""

    seeds: int = 3
    model: Literal["logistic", "2nn"] = "logistic"
    workers: int = 25
    byzantine: int = 5  # workers that attack, the last ones
    rounds: int = 600
    batch_size: int = 32
    learning_rate: float = 0.01
    momentum: float = 0.9  # of each worker
    bucket: int = 2  # workers in a bucket
    radius: float = 1.0  # of centred clipping
    every: int = 60  # rounds between evaluations
    rules: tuple[Literal["mean", "median", "trimmed mean", "Krum", "geometric median", "centred clipping"], ...] = (
        RULES  # aggregation rules
    )
    download: bool = False  # fetch MNIST if it is not found

    @property
    def honest(self) -> int:
        """Workers that do not attack, the first ones."""
        return self.workers - self.byzantine


SMOKE = {"rounds": 10, "every": 5, "batch_size": 8, "rules": ("centred clipping",)}


def rule(name: str, config: Config, bucket: int) -> optax.GradientTransformationExtraArgs:
    """The aggregator, set to tolerate all Byzantine workers; with `bucket` above 1, on the means of buckets."""
    f, messages = config.byzantine, -(-config.workers // bucket)
    known = {
        "mean": lambda: aggregate.mean(),
        "median": lambda: aggregate.median(),
        "trimmed mean": lambda: aggregate.trimmed_mean(f / messages),
        "Krum": lambda: aggregate.krum(f),
        "geometric median": lambda: aggregate.geometric_median(iterations=8, smoothing=0.1),
        "centred clipping": lambda: aggregate.centred_clipping(config.radius),
    }
    return known[name]() if bucket == 1 else aggregate.bucketing(known[name](), bucket)


def attack(number: jax.Array, config: Config) -> aggregate.Attack:
    """The attack `ATTACKS[number]` on messages; flipped labels are part of the data."""
    on_messages = {
        "sign flip": aggregate.sign_flip(),
        "sign flip x 10": aggregate.sign_flip(10.0),
        "IPM": aggregate.ipm(0.1),
        "ALIE": aggregate.alie(aggregate.alie_z(config.workers, config.byzantine)),
        "mimic": aggregate.mimic(),
    }
    branches = [on_messages.get(name, lambda stack, *_: stack) for name in ATTACKS]
    return lambda *given: jax.lax.switch(number, branches, *given)


def population_of(train: dict, split: str, config: Config) -> core.Population:
    """Splits all examples over honest workers; Byzantine ones have copies, and "flipped" has their false labels."""
    split_key, extra_key = jax.random.split(jax.random.key(0))
    rows, n = len(train["y"]), config.honest
    if split == "iid":
        owner = data.partition.iid(split_key, rows, num_clients=n)
    else:
        owner = data.partition.shards(split_key, train["y"], num_clients=n, shards_per_client=1)
    again = data.partition.iid(extra_key, rows, num_clients=n)
    extra = np.flatnonzero(again < config.byzantine)
    row, owner = np.concatenate([np.arange(rows), extra]), np.concatenate([owner, n + again[extra]])
    clean = data.by_owner({name: leaf[row] for name, leaf in train.items()}, owner, num_classes=10)
    flipped = data.shift.flip_labels(clean, range(n, config.workers), num_classes=10)
    return clean._replace(examples=clean.examples | {"flipped": flipped.examples["y"]})


def method(loss: Callable, aggregator: optax.GradientTransformation, number: jax.Array, config: Config):
    """Training under the attack `ATTACKS[number]`; the number is traced, so that all attacks run side by side."""

    def on_labels(params, batch, key):
        y = jnp.where(number == ATTACKS.index("label flip"), batch["flipped"], batch["y"])
        return loss(params, {"x": batch["x"], "y": y}, key)

    algorithm = algorithms.federated(
        # With one local step and learning rate 1 the message is the gradient of a random batch.
        local.sgd(on_labels, optax.sgd(1.0), batch_size=config.batch_size),
        uplink=optax.ema(config.momentum, debias=False),
        aggregator=aggregate.attacked(aggregator, attack(jnp.int32(number), config), lambda ids: ids >= config.honest),
        server=optax.sgd(config.learning_rate / (1 - config.momentum)),  # the paper's momentum is a sum, `ema` a mean
        client_map=experiment.client_map(on_cpu=clients.vectorised()),
        num_clients=config.workers,
    )

    def round_fn(state, cohort, key):
        weight = jnp.where((cohort.ids < config.honest) | (number > 0), 1.0, 0.0)
        return algorithm.round(state, cohort._replace(weight=weight), key)

    return algorithm._replace(round=round_fn)


def main(config: Config) -> None:
    """Trains with every rule under every attack, then shows tables, and plots the worst attack."""
    train, test = data.fashion_small() if config.smoke else data.mnist(download=config.download)
    settings = {split: {"train": population_of(train, split, config), "bucket": 1} for split in ("iid", "sorted")}
    settings["sorted, buckets"] = settings["sorted"] | {"bucket": config.bucket}

    def attacked(loss, name, bucket, attack):
        return method(loss, rule(name, config, bucket), attack, config)

    result = experiment.compare(
        "robust_aggregation",
        config,
        {name: {"method": attacked, "name": name} for name in config.rules},
        "logistic_regression" if config.model == "logistic" else "two_nn",
        None,
        test,
        settings=settings,
        grid={"attack": np.arange(len(ATTACKS), dtype=float)},
        pick=lambda grid: np.argmin(grid.curves["accuracy"][:, :, -1].mean(1)),
        sampler=lambda: sampling.full(steps=lambda size: jnp.minimum(size, 1)),
        **config.named("rounds", "every"),
    )
    summary: dict[str, Any] = {"rounds": config.rounds, "seeds": config.seeds}
    for setting in settings:
        rows = []
        for name in config.rules:
            ends = dict(zip(ATTACKS, 100 * result.grid(name, setting).curves["accuracy"][:, :, -1], strict=True))
            rows.append({"": name} | {attack: report.mean_and_std(end) for attack, end in ends.items()})
            summary |= {f"{setting}, {name}, {attack}": end.mean() for attack, end in ends.items()}
        print(report.table(f"Test accuracy, %, {setting}", rows), "\n")
        path = result.folder / f"{setting.replace(', ', '_')}.png"
        result.figure(path, settings=[setting], ylabel="accuracy under the attack that ends worst, %")
    report.finish(result.run, summary)


if __name__ == "__main__":
    experiment.cli(main, Config, smoke=SMOKE, join=True, participants="workers")
