"""How soon phones reach an accuracy: rules for the end of a round, and choices of clients, on one simulated fleet.

Claim: a round that ends when the first 100 of 130 phones are back reaches 80 % six times sooner than one that waits for
all of 100, and the slowest phones hardly take part. Choosing clients by loss and speed (Oort) is again 1.4 times sooner
than a random choice, and leaves out more of the slow ones.

Source: over-selection: Bonawitz et al. 2019 (arXiv:1902.01046). Power-of-choice: Cho et al. 2020 (arXiv:2010.01243).
TiFL: Chai et al. 2020 (arXiv:2001.09249). Oort: Lai et al. 2021 (arXiv:2010.06081). The phones' speeds and links have
the percentiles of FedScale; they need as long for an example as for the model with which they were measured. Data and
training are those of `quickstart.py`.

Command: python -m jfed time_to_accuracy  # 8 minutes on two CPU cores

Expected: 80 % after 1.9 simulated hours with all of 100, and after .3 with the first 100 of 130.
"""

import dataclasses
from collections.abc import Callable
from typing import Any, NamedTuple

import jax
import jax.numpy as jnp
import numpy as np
import optax

from jfed import algorithms, clients, core, data, experiment, local, models, plot, report, run, sampling, systems


class Way(NamedTuple):
    """How clients are chosen, and when a round ends; shares are of the wanted number of clients."""

    offered: float = 1.3  # clients that the sampler offers
    first: bool = True  # whether a round ends when the wanted number is back
    selection: Callable | None = None  # (number of clients to ask, losses, number of all clients) -> selection
    sampler: Callable = sampling.uniform


WAYS = {
    "all of 100": Way(offered=1.0, first=False),
    "first 100 of 130": Way(),
    "TiFL": Way(
        4.0,
        False,
        lambda count, losses, n: systems.tifl(round(count / 1.3), losses, num_clients=n, speeds=3, credits=60),
    ),
    "highest loss": Way(
        2.6, True, lambda count, losses, n: systems.power_of_choice(count, losses), sampling.distinct_by_size
    ),
    "Oort": Way(2.6, True, lambda count, losses, n: systems.oort(count, losses, num_clients=n)),
    "tiers of speed": Way(4.0, False, lambda count, losses, n: systems.tiers(round(count / 1.3), speeds=3)),
}
COLUMNS = {  # of the table, by metric
    "accuracy": "accuracy in the end",
    "slow_share": "updates by the slowest tenth",
    "slow_accuracy": "its accuracy",
    "others_accuracy": "that of others",
    "never": "phones that never reported",
    "never_accuracy": "their accuracy",
}


@dataclasses.dataclass(frozen=True)
class Config(experiment.DataOptions):
    """Settings."""

    seeds: int = 3
    num_clients: int = 1000
    wanted: int = 100  # clients whose updates a round averages
    rounds: int = 120
    every: int = 5  # rounds between evaluations
    target: float = 0.8  # test accuracy
    epochs: int = 5
    batch_size: int = 10
    learning_rate: float = 0.1
    ways: tuple[str, ...] = tuple(WAYS)[:-1]  # "tiers of speed", a simpler TiFL, runs only if it is named
    phones: int = 20_000  # in the plot of a day
    country: str = "world"  # whose electricity the phones use
    model: str = "two_nn"  # a name as in `jfed compare`, or net.py:Net


SMOKE = {
    "seeds": 1,
    "num_clients": 50,
    "wanted": 10,
    "rounds": 4,
    "every": 2,
    "epochs": 1,
    "target": 0.3,
    "ways": ("first 100 of 130", "Oort"),
    "phones": 500,
}


def main(config: Config) -> None:
    """Trains each way, then shows a table, the accuracy over time, and a day of the fleet."""
    if odd := set(config.ways) - set(WAYS):
        raise ValueError(f"time_to_accuracy(ways={sorted(odd)}): choose among {', '.join(WAYS)}.")
    systems.carbon(0.0, config.country)  # an unknown one is refused before anything trains
    dataset = config.dataset("fashion_small")
    train, test = dataset.train, dataset.test
    owner = data.partition.dirichlet(jax.random.key(0), train["y"], num_clients=config.num_clients, alpha=0.3)
    population = data.by_owner(train, owner, num_classes=dataset.num_classes)
    model = dataset.model(config.model)
    loss, metrics = models.cross_entropy(model), models.metrics(model)
    work = local.sgd(loss, optax.sgd(config.learning_rate), batch_size=config.batch_size, epochs=config.epochs)
    fleet = systems.phones(jax.random.key(1), config.num_clients)
    slow = fleet.seconds >= np.quantile(fleet.seconds, 0.9)

    def method(way: Way, **options: Any) -> core.Algorithm:
        selection = None
        if way.selection is not None:
            selection = way.selection(round(1.3 * config.wanted), systems.losses_of(work), config.num_clients)
        fedavg, first = algorithms.fedavg(work, **options), config.wanted if way.first else None
        clocked = systems.clocked(fedavg, fleet, batch_size=config.batch_size, first=first, selection=selection)
        return counting(clocked, config.num_clients)

    def sampler(way: Way) -> core.Sampler:
        return way.sampler(min(round(way.offered * config.wanted), config.num_clients), steps=work.steps)

    def evaluate(algorithm: core.Algorithm, state: core.Tree, examples: core.Tree) -> dict[str, jax.Array]:
        params, (_, updates) = algorithm.params(state), state
        own = run.evaluate_clients(metrics, params, population)["accuracy"]
        return run.evaluate(metrics, params, examples) | {
            "slow_share": jnp.sum(updates, where=slow) / jnp.sum(updates),
            "slow_accuracy": jnp.nanmean(own, where=slow),
            "others_accuracy": jnp.nanmean(own, where=~slow),
            "never": jnp.mean(updates == 0),
            "never_accuracy": jnp.nanmean(own, where=updates == 0),
        }

    result = experiment.compare(
        "time_to_accuracy",
        config,
        {name: {"method": method, "way": WAYS[name]} for name in config.ways},
        model,
        population,
        test,
        rounds=config.rounds,
        every=config.every,
        target=config.target,
        sampler=sampler,
        evaluate=evaluate,
    )
    rows: list[Any] = []
    summary = {"seeds": config.seeds, "target": config.target}
    for name in config.ways:
        hours, joules = result.to_target(name, cost="simulated_seconds") / 3600, result.to_target(name, cost="joules")
        summary |= {f"{name}, hours": hours.mean(), f"{name}, joules": joules.mean()}
        ends = {title: 100 * result.final(name, metric=metric) for metric, title in COLUMNS.items()}
        rows.append(
            {
                "way": name,
                f"hours to {100 * config.target:g} %": report.mean_and_std(hours, 2),
                "kilojoules": report.mean_and_std(joules / 1000, 0),
                "g CO2e": f"{systems.carbon(float(joules.mean()), config.country):.0f}",
            }
            | {f"{title}, %": report.mean_and_std(x[np.isfinite(x)]) for title, x in ends.items()}
        )
    print(report.table("Simulated phones", rows), "\n")
    plot.plot_curves(
        result.folder / "day.png",
        a_day(config),
        xlabel="hour of the day",
        ylabel="%",
        title="A day of phones that train while charging",
    )
    result.figure(result.folder / "accuracy.png", x="simulated_seconds", log_x=True)
    report.finish(result.run, summary)


def counting(algorithm: core.Algorithm, num_clients: int) -> core.Algorithm:
    """The same method, whose state is a pair of its own and the number of updates from each client, [N]."""

    def round_fn(state: core.Tree, cohort: core.Cohort, key: jax.Array) -> tuple[core.Tree, dict]:
        inner, metrics = algorithm.round(state[0], cohort, key)
        return (inner, state[1].at[metrics["traffic"].ids].add(metrics["traffic"].up > 0)), metrics

    return algorithm._replace(
        init=lambda params: (algorithm.init(params), jnp.zeros(num_clients, jnp.int32)),
        round=round_fn,
        params=lambda state: algorithm.params(state[0]),
    )


def a_day(config: Config) -> dict[str, tuple[np.ndarray, np.ndarray]]:
    """Which phones are available by the hour, and which of those asked are late or leave, in per cent."""
    n, asked = config.phones, min(2000, config.phones)
    each = core.Population(jnp.zeros((200, 1)), jnp.zeros(n, jnp.int32), jnp.full(n, 200, jnp.int32))
    work = local.gradient(lambda w, x, key: (w - x[:, 0]) ** 2, chunk_size=200)
    available = systems.charging(jax.random.key(2))
    method = systems.clocked(
        algorithms.fedsgd(work, learning_rate=0.1, client_map=experiment.client_map(on_cpu=clients.lanes(16))),
        systems.phones(jax.random.key(1), n),
        batch_size=200,
        deadline=270.0,
        available=available,
    )
    sampler, state = sampling.uniform(asked, steps=work.steps), method.init(jnp.zeros(()))
    counts = np.zeros((24, 3))  # phones that were available, late, gone
    for moment in range(24 * 10):  # rounds all over the day
        begins = 360.0 * (moment + moment * 0.618 % 1)  # at any distance from the next half-hour
        now = state._replace(seconds=jnp.float32(begins))
        _, log = run.scan_rounds(method, sampler, each, now, jax.random.key(moment), rounds=1)
        found = np.sum(log["traffic"].down > 0), log["late"][0], log["interrupted"][0]
        counts[moment // 10] += np.array(found, float)
    hours, there = np.arange(24), counts[:, 0]
    return {
        "available": (hours, 100 * there / (10 * asked)),
        "late, of those asked": (hours, 100 * counts[:, 1] / np.maximum(there, 1)),
        "gone before the end": (hours, 100 * counts[:, 2] / np.maximum(there, 1)),
    }


if __name__ == "__main__":
    experiment.cli(main, Config, smoke=SMOKE, join=True)
