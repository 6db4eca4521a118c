"""Two parties that know different things about the same people: each alone, and both together.

Claim: one party knows age, family and origin of 30,162 people, the other their work. To tell who earns more than 50,000
dollars a year, each alone reaches an AUC of about .83; together they reach .90 with a split network and .91 with
boosted trees, as if all columns were in one place.

Source: split networks: Vepakomma et al. 2018 (arXiv:1812.00564); trees: SecureBoost, Cheng et al. 2019
(arXiv:1901.08755). Data: UCI Adult, which comes with jfed.

Command: python -m jfed vertical_adult  # 80 seconds on two CPU cores

Expected: an AUC of .91 with trees over both parties' columns.
"""

import dataclasses
import functools
from typing import Any

import jax
import numpy as np
import optax

from jfed import core, data, experiment, local, models, plot, report, vertical


@dataclasses.dataclass(frozen=True)
class Config(experiment.PartyOptions):
    """Settings."""

    seeds: int = 5  # of the networks; trees draw nothing at random
    epochs: int = 8
    batch_size: int = 256
    learning_rate: float = 0.001  # of Adam
    hidden: int = 64  # units of a party's layer
    sent: int = 16  # numbers that a party sends for each person
    trees: int = 40
    depth: int = 6
    rows: int | None = None  # training rows; by default all
    model: str | None = None  # of each party: a name as in `jfed compare`, or net.py:Net; by default one hidden layer


SMOKE = {"epochs": 1, "trees": 2, "depth": 2, "rows": 1000}


def main(config: Config) -> None:
    """Trains networks and trees on each party's columns and on both, then shows a table and a plot."""
    config.refuse_beside("model", "hidden")
    train, test, networks = config.two_parties(config.model or f"mlp:{config.hidden}", embedding=config.sent)
    groups = {name: (name,) for name in networks} | {"both": tuple(networks)}
    train = {name: x[: config.rows] for name, x in train.items()}

    def network(parties: tuple[str, ...]) -> vertical.Split:
        own = {name: networks[name] for name in parties}
        return vertical.split(own, models.mlp(config.sent * len(parties), 32, 2), holder=parties[-1])

    def evaluate(model: vertical.Split, state: Any, examples: core.Tree) -> dict[str, jax.Array]:
        scores = model.apply(state.params, examples)
        return {"auc": vertical.auc(scores[:, 1] - scores[:, 0], examples["y"])}

    def boosted(parties: tuple[str, ...]) -> float:
        limits = {name: vertical.trees.edges(train[name]) for name in parties}
        bins, unseen = (
            {name: vertical.trees.binned(part[name], limits[name]) for name in parties} for part in (train, test)
        )
        fit = jax.jit(functools.partial(vertical.trees.boost, trees=config.trees, depth=config.depth))
        scores = vertical.trees.logits(fit(bins, train["y"]), unseen)
        return float(vertical.auc(scores, test["y"]))

    both = network(groups["both"])
    result = experiment.compare(
        "vertical_adult",
        config,
        {name: {"method": "centralised", "model": network(parties)} for name, parties in groups.items()},
        both,
        data.population(train, [len(train["y"])]),
        test,
        rounds=config.epochs,
        every=config.epochs,
        work=lambda model: local.sgd(model.loss, optax.adam(config.learning_rate), batch_size=config.batch_size),
        evaluate=evaluate,
        metric="auc",
        client_map=experiment.client_map(),
    )
    auc = {
        "network": {name: result.final(name) for name in groups},
        "trees": {name: np.array([boosted(parties)]) for name, parties in groups.items()},
    }
    rows: list[Any] = [
        {"columns of": name} | {way: report.mean_and_std(auc[way][name], 3) for way in auc} for name in groups
    ]
    print(report.table("AUC on rows not trained on", rows), "\n")
    batch = {name: x[: config.batch_size] for name, x in train.items()}
    a_step = sum(jax.tree.leaves(vertical.nbytes(both, both.init(jax.random.key(0)), batch)))
    steps = config.epochs * -(-len(train["y"]) // config.batch_size)
    print(f"sent between both parties in training: {report.human_bytes(steps * a_step)}\n")
    title = "What parties gain by joining"
    plot.plot_bars(result.folder / "auc.png", auc, low=0.5, xlabel="columns of", ylabel="AUC", title=title)
    means = {f"{way}, {name}": auc[way][name].mean() for way in auc for name in groups}
    report.finish(result.run, {"seeds": config.seeds} | means)


if __name__ == "__main__":
    experiment.cli(main, Config, smoke=SMOKE, join=True)
