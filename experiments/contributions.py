"""Contributions of four hospitals to a common model, also with flipped labels, copied data and a free rider.

Claim: the Shapley value of a hospital whose labels are flipped is far below 0, and the others are above it. Leaving one
out at a time tells less: it is near 0 for most hospitals, since the others replace them. A free rider is worth nothing.

Source: exact values by training all coalitions, and values from the updates of one run, after Liu et al. 2021
(arXiv:2109.02053); free riders: Lin et al. 2019 (arXiv:1911.12560). The value of a model is minus its loss on all test
patients.

Command: python -m jfed contributions  # 1 minute on two CPU cores

Expected: with its labels flipped, Hungary falls from the first place to the last.
"""

import dataclasses
import functools
from collections.abc import Callable, Mapping
from typing import Any

import jax
import jax.numpy as jnp
import numpy as np
import optax

from jfed import (
    aggregate,
    algorithms,
    clients,
    core,
    data,
    experiment,
    incentives,
    local,
    models,
    plot,
    report,
    run,
    sampling,
)


@dataclasses.dataclass(frozen=True)
class Config(experiment.DataOptions):
    """Settings."""

    seeds: int = 3
    rounds: int = 30
    epochs: int = 2
    batch_size: int = 16
    learning_rate: float = 0.05
    model: str = "logistic_regression"  # a name as in `jfed compare`, or net.py:Net
    num_clients: int = 4  # if --data has no clients of its own


SMOKE = {"seeds": 1, "rounds": 3}
CASES = {
    "as they are": "every hospital sends what it learnt",
    "flipped labels": "{1}'s labels are wrong",
    "copied data": "{2} has {0}'s patients instead of its own",
    "free rider": "{2} sends the last change of the global model",
}


def main(config: Config) -> None:
    """Trains all coalitions in each case, then shows each hospital's contribution by three measures."""
    dataset = config.given_dataset()
    if dataset is None:
        train, test, names = data.heart()
        dataset = experiment.ClassificationData(
            "heart", train.examples, test.examples, 2, clients=train, client_names=names
        )
    train = config.population(dataset, num_clients=config.num_clients, partition="dirichlet:1")
    hospitals = list(dataset.client_names) or [f"client {i}" for i in range(len(train.size))]
    if not 3 <= len(hospitals) <= 10:
        raise ValueError(
            f"contributions: there are {len(hospitals)} clients, and it trains every coalition of 3 to 10. Give data "
            "with so many clients, or data without clients and --num-clients 4."
        )
    model = dataset.model(config.model)
    loss = models.cross_entropy(model)
    work = local.sgd(loss, optax.sgd(config.learning_rate), batch_size=config.batch_size, epochs=config.epochs)
    sampler = sampling.full(steps=work.steps)

    def value(params: core.Tree) -> jax.Array:
        return -jnp.mean(loss(params, dataset.test))

    def case(name: str) -> dict[str, Any]:
        rows = [jax.tree.map(np.asarray, data.client(train, i)) for i in range(len(hospitals))]
        if name == "flipped labels":
            rows[1] = rows[1] | {"y": dataset.num_classes - 1 - rows[1]["y"]}
        if name == "copied data":
            rows[2] = rows[0]
        population, riding = data.from_clients(rows), lambda ids: (ids == 2) & (name == "free rider")
        found: dict[str, list] = {"Shapley value": [], "left out": [], "round by round": [], "suspected": []}
        for seed in range(config.seeds):
            keys = jax.random.split(jax.random.key(seed))

            def trained(
                aggregator: optax.GradientTransformation, members: core.Sampler, keys: jax.Array = keys
            ) -> tuple[core.Tree, core.Tree]:
                method = algorithms.federated(
                    work,
                    aggregator=incentives.free_riding(aggregator, riding, noise=1e-3),
                    client_map=experiment.client_map(on_cpu=clients.vectorised()),
                )
                state = method.init(model.init(keys[0]))
                state, _ = run.scan_rounds(method, members, population, state, keys[1], rounds=config.rounds)
                return method.params(state), state.aggregator[0]

            def alone(members: core.Sampler, trained: Callable = trained) -> core.Tree:
                return trained(aggregate.mean(), members)[0]

            worth = incentives.value_by_training(alone, sampler, value, num_clients=len(hospitals))
            values = worth(incentives.coalitions(len(hospitals)))
            credit = incentives.shapley_by_round(value, num_clients=len(hospitals))
            watch = incentives.without_free_riders(aggregate.mean(), num_clients=len(hospitals))
            found["Shapley value"].append(incentives.shapley(values).tolist())
            found["left out"].append(incentives.leave_one_out(values).tolist())
            found["round by round"].append(np.asarray(trained(credit, sampler)[1].values).tolist())
            found["suspected"].append((np.asarray(trained(watch, sampler)[1].times) / config.rounds).tolist())
        return found

    whole, results = experiment.over_cells(
        "contributions", config, {name: functools.partial(case, name) for name in CASES}, deal=True
    )
    summary: dict[str, Any] = {"seeds": config.seeds}
    for name, found in results.items():
        rows: list[Mapping[str, Any]] = []
        for i, hospital in enumerate(hospitals):
            of = {what: np.array(seeds)[:, i] for what, seeds in found.items()}
            summary |= {f"{name}, {hospital}, {what}": float(seeds.mean()) for what, seeds in of.items()}
            row = {what: report.mean_and_std(of[what], 3) for what in ("Shapley value", "left out", "round by round")}
            rows.append(
                {"hospital": hospital} | row | {"suspected in rounds, %": f"{100 * of['suspected'].mean():.0f}"}
            )
        print(report.table(f"{name}: {CASES[name].format(*hospitals)}", rows), "\n")
    plot.plot_bars(
        whole.folder / "shapley.png",
        {
            name: {hospital: np.array(found["Shapley value"])[:, i] for i, hospital in enumerate(hospitals)}
            for name, found in results.items()
        },
        ylabel="Shapley value, nats",
        title="What each hospital contributes",
    )
    report.finish(whole, summary)


if __name__ == "__main__":
    experiment.cli(main, Config, smoke=SMOKE, join=True)
