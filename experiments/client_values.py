"""The value of each of 100 clients from one gradient through training, beside 100 runs that each leave one out.

Claim: the derivative of the validation loss by a client's weight ranks the clients as leaving them out does, with a
rank correlation of at least 0.95, and training without the clients of the lowest value raises the test accuracy.

Source: federated automatic differentiation, Rush et al. 2023 (arXiv:2301.07806). Data: Fashion-MNIST, the images that
come with jfed, among non-IID clients of which a fifth have wrong labels. Model: logistic regression. One half of the
test images gives the validation loss, and the other half the accuracy.

Command: python -m jfed client_values  # 2 minutes on two CPU cores

Expected: a rank correlation above 0.95.
"""

import dataclasses
import functools
import time
from collections.abc import Callable
from typing import Any

import jax
import jax.numpy as jnp
import numpy as np
import optax
from scipy import stats

from jfed import algorithms, core, data, experiment, local, models, plot, report, run, sampling


@dataclasses.dataclass(frozen=True)
class Config(experiment.DataOptions):
    """Settings."""

    seeds: int = 3
    clients: int = 100
    flipped: int = 20  # clients whose label y becomes 9 - y, if there are ten classes
    rounds: int = 20
    batch_size: int = 20
    learning_rate: float = 0.05
    model: str = "logistic_regression"  # a name as in `jfed compare`, or net.py:Net


SMOKE = {"seeds": 1, "clients": 10, "flipped": 2, "rounds": 2}
GRADIENT, LEFT_OUT = "one gradient", "leave one out"


def population_of(config: Config, dataset: experiment.ClassificationData, key: jax.Array) -> core.Population:
    """Clients with label skew, the first of which have wrong labels."""
    train = dataset.train
    owner = data.partition.dirichlet(key, train["y"], num_clients=config.clients, alpha=1.0)
    labels = np.where(np.asarray(owner) < config.flipped, dataset.num_classes - 1 - train["y"], train["y"])
    return data.by_owner(train | {"y": labels}, owner, num_classes=dataset.num_classes)


def trained(
    config: Config, model: models.Model, population: core.Population, key: jax.Array, factors: jax.Array
) -> core.Tree:
    """The model of FedAvg if the weight of each client is multiplied by its factor."""
    work = local.sgd(models.cross_entropy(model), optax.sgd(config.learning_rate), batch_size=config.batch_size)
    fedavg, everyone = algorithms.fedavg(work), sampling.full(steps=work.steps)

    def sampler(population: core.Population, key: jax.Array, t: jax.Array) -> core.Cohort:
        cohort = everyone(population, key, t)
        return cohort._replace(weight=cohort.weight * factors[cohort.ids])

    first_key, run_key = jax.random.split(key)
    first = fedavg.init(model.init(first_key))
    state, _ = run.scan_rounds(fedavg, sampler, population, first, run_key, rounds=config.rounds)
    return fedavg.params(state)


def timed(function: Callable[[], Any]) -> tuple[np.ndarray, float]:
    """The result of a function, and its seconds."""
    began = time.perf_counter()
    return np.asarray(function()), time.perf_counter() - began


def of_seed(config: Config, dataset: experiment.ClassificationData, model: models.Model, seed: int) -> dict[str, Any]:
    """Values the clients in both ways, and trains without the least valuable ones."""
    validation, test = ({name: x[half::2] for name, x in dataset.test.items()} for half in (0, 1))
    partition_key, key = jax.random.split(jax.random.key(seed))
    population, ones = population_of(config, dataset, partition_key), jnp.ones(config.clients)

    def metrics(factors: jax.Array, population: core.Population, examples: dict) -> dict:
        return run.evaluate(models.metrics(model), trained(config, model, population, key, factors), examples)

    measured = jax.jit(metrics)
    slopes = jax.jit(jax.grad(lambda *given: metrics(*given)["loss"])).lower(ones, population, validation).compile()
    with_all = measured(ones, population, validation)["loss"]

    def left_out() -> list[jax.Array]:
        return [measured(ones.at[i].set(0), population, validation)["loss"] - with_all for i in range(config.clients)]

    found: dict[str, Any] = {"accuracy": float(measured(ones, population, test)["accuracy"])}
    for name, valued in {GRADIENT: lambda: -slopes(ones, population, validation), LEFT_OUT: left_out}.items():
        values, seconds = timed(valued)
        worst = np.argsort(values)[: config.flipped]
        found[name] = {
            "values": values.tolist(),
            "seconds": seconds,
            "found": int(np.sum(worst < config.flipped)),
            "accuracy": float(measured(ones.at[worst].set(0), population, test)["accuracy"]),
        }
    return found | {"correlation": float(stats.spearmanr(found[GRADIENT]["values"], found[LEFT_OUT]["values"])[0])}


def main(config: Config) -> None:
    """Values the clients for each seed, then shows a table and a plot."""
    dataset = config.dataset("fashion_small")
    model = dataset.model(config.model)
    cells = {f"seed {seed}": functools.partial(of_seed, config, dataset, model, seed) for seed in range(config.seeds)}
    whole, results = experiment.over_cells("client_values", config, cells, deal=True)
    seeds = list(results.values())
    seconds = {name: sum(x[name]["seconds"] for x in seeds) for name in (GRADIENT, LEFT_OUT)}
    rows: list = [
        {
            "valued by": name,
            "cost in runs": f"{config.clients * seconds[name] / seconds[LEFT_OUT]:.1f}",
            f"flipped among the worst {config.flipped}": report.mean_and_std([x[name]["found"] for x in seeds], 1),
            "accuracy without those, %": report.mean_and_std([100 * x[name]["accuracy"] for x in seeds], 1),
        }
        for name in (GRADIENT, LEFT_OUT)
    ]
    accuracy, lowest = np.mean([x["accuracy"] for x in seeds]), min(x["correlation"] for x in seeds)
    print(report.table(f"With all clients {100 * accuracy:.1f} %; lowest rank correlation {lowest:.3f}", rows), "\n")
    order = np.argsort(seeds[0][LEFT_OUT]["values"])
    plot.plot_curves(
        whole.folder / "values.png",
        {name: (np.arange(config.clients), np.take(seeds[0][name]["values"], order)) for name in (GRADIENT, LEFT_OUT)},
        xlabel="clients, sorted by leaving one out",
        ylabel="validation loss saved, nats",
        title="The value of each client",
    )
    report.finish(whole, {"lowest rank correlation": lowest, "accuracy with all clients": float(accuracy)})


if __name__ == "__main__":
    experiment.cli(main, Config, smoke=SMOKE, join=True, participants="clients")
