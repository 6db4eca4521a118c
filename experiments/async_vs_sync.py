"""FedAvg, FedBuff and FedAsync on a simulated clock, with clients of unequal speed.

Claim: if the speeds of clients differ by orders of magnitude, FedBuff reaches a given accuracy in less simulated time
than FedAvg, which waits for the slowest client of every round.

Source: Nguyen et al. 2022 (arXiv:2106.06639), section 5, for FedBuff: a client's time is drawn from a half-normal
distribution, and the buffer is K = 10. Xie et al. 2019 (arXiv:1903.03934) for FedAsync with its polynomial discount of
staleness. Differences: each client also has a speed of its own, log-normal over clients, and its time grows with its
local steps. All methods train at most 50 clients at a time and receive equally many updates, except that the first
rounds of FedBuff and FedAsync only start clients. Learning rates are the best of four for each method, by the time to
the target on test data: 0.2 for FedAvg, 0.1 for the others. Messages take no time.

Command: python -m jfed async_vs_sync  # 13 minutes on two CPU cores

Shorter: `--seeds 1 --methods FedAvg FedBuff --learning-rates 0.1` takes a minute, and shows a factor of about 30.

Expected: FedBuff reaches 80 % about 40 times as fast as FedAvg.
"""

import dataclasses
from typing import Any, Literal

import jax
import jax.numpy as jnp

from jfed import algorithms, availability, core, data, experiment, report, run, sampling

METHODS = ("FedAvg", "FedBuff", "FedAsync")


@dataclasses.dataclass(frozen=True)
class Config(experiment.DataOptions):
    """Settings."""

    seeds: int = 3
    methods: tuple[Literal["FedAvg", "FedBuff", "FedAsync"], ...] = METHODS
    num_clients: int = 500
    alpha: float = 0.3  # Dirichlet concentration over labels
    concurrency: int = 50  # clients training at any moment; FedAvg's cohort
    buffer: int = 10  # updates in a step of FedBuff's server
    mixing: float = 0.6  # FedAsync's alpha
    updates: int = 10_000  # received by the server from clients, the same for all methods
    epochs: int = 2  # over a client's data, an update
    batch_size: int = 10
    learning_rates: tuple[float, ...] = (0.05, 0.1, 0.2, 0.4)  # to try for the clients; each method has its best
    sigma: float = 1.5  # of the logarithm of a client's seconds a step
    target: float = 0.8  # test accuracy
    points: int = 50  # evaluations on each curve
    model: str = "mlp:50"  # a name as in `jfed compare`, or net.py:Net


SMOKE = {
    "methods": ("FedAvg", "FedBuff"),
    "num_clients": 40,
    "concurrency": 10,
    "buffer": 5,
    "updates": 100,
    "epochs": 1,
    "learning_rates": (0.05,),
    "target": 0.2,
    "points": 10,
}


def main(config: Config) -> None:
    """Trains each method for the same number of updates, then shows the time to the target accuracy."""
    dataset = config.dataset("fashion_small")
    train, test = dataset.train, dataset.test
    owner = data.partition.dirichlet(jax.random.key(0), train["y"], num_clients=config.num_clients, alpha=config.alpha)
    result = experiment.compare(
        "async_vs_sync",
        config,
        {name: methods_of(config)[name] for name in config.methods},
        config.model,
        data.by_owner(train, owner, num_classes=dataset.num_classes),
        test,
        rounds=config.updates,
        grid={"learning_rate": config.learning_rates},
        pick=lambda grid: run.quickest_setting(grid, "accuracy", config.target, at="simulated_seconds").index,
        client_map=experiment.client_map(),
        **config.named("epochs", "batch_size", "target"),
    )
    summary = {"seeds": config.seeds, "target": config.target}
    for name in config.methods:
        summary |= report.spread(f"{name}_hours", result.to_target(name, cost="simulated_seconds") / 3600)
        summary |= report.spread(f"{name}_accuracy", result.final(name))
    result.figure(result.folder / "accuracy.png", x="simulated_seconds", log_x=True)
    print(result.table(columns=["simulated_seconds_to_target", "accuracy", "simulated_seconds", "tuned"]), "\n")
    report.finish(result.run, summary)


def methods_of(config: Config) -> dict[str, dict[str, Any]]:
    """The three methods, with clients of the same simulated speeds."""
    pace = jnp.exp(config.sigma * jax.random.normal(jax.random.key(1), (config.num_clients,)))  # seconds a step

    def duration(key: jax.Array, cohort: core.Cohort) -> jax.Array:
        """Half-normal, times the client's own pace and its local steps."""
        chance = availability.per_client(jax.random.normal)(key, cohort)
        return cohort.steps * pace[jnp.minimum(cohort.ids, config.num_clients - 1)] * jnp.abs(chance)

    def fedavg(work, client_map):
        return availability.timed(algorithms.fedavg(work, client_map=client_map), duration)

    def alike(work, cohort):
        return sampling.equally_weighted(sampling.uniform(cohort, steps=work.steps))

    def receiving(updates: int) -> dict[str, int]:
        """The length of a run whose server receives so many updates a round."""
        every = max(config.updates // updates // config.points, 1)
        return {"rounds": config.updates // updates // every * every, "every": every}

    # Asynchronous methods draw clients for the places that become free: twice the updates, to fill all places soon.
    timed, few = {"concurrency": config.concurrency, "duration": duration}, config.buffer
    return {
        "FedAvg": {"method": fedavg, "cohort": config.concurrency} | receiving(config.concurrency),
        "FedBuff": {"method": "fedbuff", "buffer": few, "cohort": 2 * few, "sampler": alike} | timed | receiving(few),
        "FedAsync": {"method": "fedasync", "mixing": config.mixing, "cohort": 2} | timed | receiving(1),
    }


if __name__ == "__main__":
    experiment.cli(main, Config, smoke=SMOKE, join=True)
