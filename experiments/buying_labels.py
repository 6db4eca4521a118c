"""Accuracy on MNIST against the budget for labels, bought from 539 writers by auction or at random.

Claim: a truthful auction that keeps to its budget buys more labels than a random purchase at the prices asked for, and
leads to a more accurate model. Buying where the model is uncertain adds little to that.

Source: proportional share: Singer 2010 (arXiv:1002.2334). Writers need two seconds a digit in the median, the quickest
tenth under .8 and the slowest over 4.9. The server has 100 labels, from which the first model is trained.

Command: python -m jfed buying_labels  # 3 minutes on two CPU cores; needs the MNIST files

Expected: 2700 labels for 30 minutes by auction.
"""

import dataclasses
import functools
from collections.abc import Callable, Mapping
from typing import Any

import jax
import numpy as np
import optax

from jfed import algorithms, clients, data, experiment, incentives, local, models, plot, report, run, sampling


@dataclasses.dataclass(frozen=True)
class Config(experiment.DataOptions):
    """Settings."""

    seeds: int = 3
    minutes: tuple[float, ...] = (10.0, 30.0, 100.0, 300.0)  # budgets
    seconds: float = 2.0  # that the median writer needs for a label
    differ: float = 0.7  # standard deviation of the logarithm of these seconds
    labels: int = 100  # at the server from the start, as many of each digit
    rounds: int = 30
    cohort: int = 20
    epochs: int = 2
    batch_size: int = 20
    learning_rate: float = 0.1
    model: str = "two_nn"  # a name as in `jfed compare`, or net.py:Net
    num_clients: int = 100  # if --data has no clients of its own


SMOKE = {"seeds": 1, "minutes": (5.0, 20.0), "rounds": 3, "cohort": 3}


def main(config: Config) -> None:
    """Buys labels in each way with each budget and trains on them, then shows accuracy and labels by budget."""
    dataset = config.given_dataset()
    if dataset is None:
        train, test, writers = data.mnist_by_writer(embedded=config.smoke, download=config.download)
        dataset = experiment.ClassificationData("MNIST", train, test, num_classes=10, clients=writers)
    train, test = dataset.train, dataset.test
    population = config.population(dataset, num_clients=config.num_clients, partition="iid")
    sizes = np.asarray(population.size)
    model = dataset.model(config.model)
    loss, metrics = models.cross_entropy(model), models.metrics(model)
    work = local.sgd(loss, optax.sgd(config.learning_rate), batch_size=config.batch_size, epochs=config.epochs)
    client_map, place = experiment.over_devices(experiment.client_map())
    method = algorithms.fedavg(work, client_map=client_map)
    sampler = sampling.by_size(config.cohort, steps=work.steps)  # draws no writer without examples
    spread, shared_test = place((population, test))

    def first_model(key: jax.Array) -> Any:
        keys = jax.random.split(key, 3)
        known = data.few_of_each(keys[0], train, each=config.labels // dataset.num_classes)
        alone = algorithms.centralised(work, client_map=clients.lanes(1))
        rows = data.population(known, [len(known["y"])])
        start = alone.init(model.init(keys[1]))
        state, _ = run.scan_rounds(alone, sampling.full(steps=work.steps), rows, start, keys[2], rounds=60)
        return alone.params(state)

    def bought(way: str, asks: np.ndarray, params: Any, budget: float, seed: int) -> tuple[np.ndarray, float]:
        """Which writers label their digits, and what that costs, in minutes."""
        if way == "at random, at the prices asked for":
            chosen, left = np.zeros(len(asks), bool), budget
            for i in np.random.default_rng([seed, 1]).permutation(len(asks)):
                if asks[i] <= left:
                    chosen[i], left = True, left - asks[i]
            return chosen, budget - left
        values = sizes.astype(float)
        if way == "auction, by uncertainty":
            uncertainties = np.asarray(incentives.uncertainty(model.apply(params, population.examples["x"])))
            values = np.bincount(data.owner(population), uncertainties, len(sizes))
        found = incentives.proportional_share(budget)(jax.numpy.asarray(asks), jax.numpy.asarray(values))
        return np.asarray(found.chosen), float(found.payments.sum())

    def cell(way: str) -> dict[str, Any]:
        found: dict[str, list] = {"accuracy": [], "labels": [], "paid": []}
        for seed in range(config.seeds):
            keys = jax.random.split(jax.random.key(seed))
            params = first_model(keys[0])
            minutes = config.seconds / 60 * np.exp(config.differ * np.random.default_rng(seed).normal(size=len(sizes)))
            rows: dict[str, list[float]] = {name: [] for name in found}
            for budget in config.minutes:
                chosen, paid = bought(way, minutes * sizes, params, budget, seed)
                part = spread._replace(size=place(np.where(chosen, sizes, 0)))
                start = place(method.init(params))
                state, _ = run.scan_rounds(method, sampler, part, start, place(keys[1]), rounds=config.rounds)
                rows["accuracy"].append(
                    100 * float(run.evaluate(metrics, method.params(state), shared_test)["accuracy"])
                )
                rows["labels"].append(int(sizes[chosen].sum()))
                rows["paid"].append(paid)
            for name, values in rows.items():
                found[name].append(values)
        return found

    ways = ("auction, by number of digits", "auction, by uncertainty", "at random, at the prices asked for")
    cells: dict[str, Callable] = {way: functools.partial(cell, way) for way in ways}
    whole, results = experiment.over_cells("buying_labels", config, cells)
    table: list[Mapping[str, Any]] = []
    summary: dict[str, Any] = {"seeds": config.seeds}
    for way, found in results.items():
        for i, budget in enumerate(config.minutes):
            of = {name: np.array(values)[:, i] for name, values in found.items()}
            summary |= {f"{way}, {budget:g} minutes, {name}": float(values.mean()) for name, values in of.items()}
            table.append(
                {
                    "bought": way,
                    "budget, minutes": f"{budget:g}",
                    "paid": f"{of['paid'].mean():.1f}",
                    "labels": f"{of['labels'].mean():.0f}",
                    "accuracy, %": report.mean_and_std(of["accuracy"]),
                }
            )
    print(report.table("Labels bought from writers", table), "\n")
    plot.plot_curves(
        whole.folder / "accuracy.png",
        {way: (config.minutes, found["accuracy"]) for way, found in results.items()},
        xlabel="budget, minutes of writers' time",
        ylabel="test accuracy, %",
        title="Accuracy against the budget for labels",
        log_x=True,
    )
    report.finish(whole, summary)


if __name__ == "__main__":
    experiment.cli(main, Config, smoke=SMOKE, join=True)
