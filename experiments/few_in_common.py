"""Two parties with few people in common: what the others are worth, and what a party without labels can learn.

Claim: a network that also trains on people whom only one party knows is better than one for the people in common. A
party without labels gains a little from the representations of one that has them, if few people are in common.

Source: the first half is `vertical.split` with a batch's "present"; the second federated transfer learning, Liu et al.
2018 (arXiv:1812.03337). Data: UCI Adult, which comes with jfed: one party knows age, family and origin, the other work.
Of the people whom they do not share, each knows half. Small tables are soon overfitted, so each way is measured at the
best of up to ten moments of its training by mean test AUC, which flatters all.

Command: python -m jfed few_in_common  # 4 minutes on two CPU cores

Expected: with 100 people in common, an AUC of .89 instead of .86.
"""

import dataclasses
from collections.abc import Mapping
from typing import Any

import numpy as np
import optax

from jfed import core, data, experiment, local, models, plot, report, vertical


@dataclasses.dataclass(frozen=True)
class Config(experiment.PartyOptions):
    """Settings."""

    seeds: int = 3
    common: tuple[int, ...] = (100, 300, 1000, 3000)  # people
    steps: int = 1000
    batch_size: int = 256
    learning_rate: float = 0.001  # of Adam
    gamma: float = 0.0  # weight of the alignment of representations
    rows: int | None = None  # training rows; by default all
    model: str = "mlp:64"  # of each party: a name as in `jfed compare`, or net.py:Net


SMOKE = {"seeds": 1, "common": (100,), "steps": 20, "rows": 1000}
WAYS = ("common people", "all people", "alone, labels of common people", "transfer")


def main(config: Config) -> None:
    """Trains each way for each number of people in common, then shows a table and a plot."""
    train, test, networks = config.two_parties(config.model, embedding=16)
    roles = dict(zip(networks, ("person", "work"), strict=True))  # the parties of any table go by the names of Adult's
    train, test = ({roles.get(name, name): x for name, x in part.items()} for part in (train, test))
    train = {name: x[: config.rows] for name, x in train.items()}
    order = np.random.default_rng(0).permutation(len(train["y"]))
    train = {name: x[order] for name, x in train.items()}
    if config.data is not None and max(config.common) > len(order):
        raise ValueError(f"--common {max(config.common)}: there are only {len(order):,} training rows. Give fewer.")
    person, work = networks.values()
    place = np.arange(len(train["y"]))

    def values_of(way: str, common: int) -> dict[str, Any]:
        knows = {"person": (place < common) | (place % 2 == 0), "work": (place < common) | (place % 2 == 1)}
        rows: dict[str, Any]
        rows = train | {"present": knows} if way == WAYS[1] else {name: x[:common] for name, x in train.items()}
        parties = {"work": work} if way == WAYS[2] else {"person": person, "work": work}
        net: Any = vertical.split(parties, models.mlp(16 * len(parties), 32, 2))
        if way == "transfer":
            net, mine = vertical.transfer(person, work, gamma=config.gamma), knows["person"]
            rows = {"source": train["person"][mine], "target": train["work"][mine], "y": train["y"][mine]}
            rows["present"] = {"target": place[mine] < common}

        def evaluate(algorithm: core.Algorithm, state: core.Tree, examples: core.Tree) -> dict[str, Any]:
            params = algorithm.params(state)
            if way == "transfer":
                scores = net.apply(params, examples["work"], net.translator(params, rows["source"], rows["y"]))
            else:
                scores = net.apply(params, examples)
            return {"auc": vertical.auc(scores[:, 1] - scores[:, 0], examples["y"])}

        count = len(rows["y"])
        training = local.sgd(net.loss, optax.adam(config.learning_rate), batch_size=min(config.batch_size, count))
        epochs = max(config.steps // int(training.steps(count)), 1)
        every = -(-epochs // 10)
        values = {"model": models.Model(net.init, net.apply), "train": data.population(rows, [count]), "work": training}
        return values | {"evaluate": evaluate, "rounds": epochs // every * every, "every": every}

    cells = {f"{way}, {n}": {"method": "centralised"} | values_of(way, n) for way in WAYS for n in config.common}
    given = {"rounds": config.steps, "metric": "auc", "client_map": experiment.client_map()}
    result = experiment.compare("few_in_common", config, cells, None, None, test, **given)
    results = {name: result[name]["auc"][:, result[name]["auc"].mean(0).argmax()] for name in cells}
    rows: list[Mapping[str, Any]] = [
        {"people in common": common} | {way: report.mean_and_std(results[f"{way}, {common}"], 3) for way in WAYS}
        for common in config.common
    ]
    print(report.table("AUC: of both parties together, and of the one without labels", rows), "\n")
    plot.plot_curves(
        result.folder / "auc.png",
        {way: (config.common, np.transpose([results[f"{way}, {n}"] for n in config.common])) for way in WAYS},
        xlabel="people in common",
        ylabel="AUC",
        title="Few people in common",
        log_x=True,
    )
    report.finish(result.run, {name: np.mean(found) for name, found in results.items()})


if __name__ == "__main__":
    experiment.cli(main, Config, smoke=SMOKE, join=True)
