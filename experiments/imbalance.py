"""One client with 10,000 examples and 10,000 clients with one each, trained in one compiled program.

Claim: FedAvg trains such a population like any other. Whether clients are drawn uniformly and weighted by their
examples, or drawn by size and weighted equally, it ends within half a point of the same network trained with all 20,000
examples in one place, and above the large client alone. The time of a round grows with its local steps, not with the
steps of the longest client times the number of clients.

Source: McMahan et al. 2017 (arXiv:1602.05629), Algorithm 1, for uniform draws; Li et al. 2020 (arXiv:1907.02189),
scheme I, for draws by size; the images are MNIST's. Uniform rounds include the large client once in a hundred rounds,
and are otherwise a step along the mean gradient of a hundred examples. By size the large client is half of all draws,
and trains as often as it is drawn. The two runs without a federation have a learning rate of .03, the others of .1; no
learning rate was tuned.

Command: python -m jfed imbalance  # seven minutes on two CPU cores; needs the MNIST files

Expected: 96.8 % with uniform draws, give or take half a point.
"""

import dataclasses
import functools
import time
from collections.abc import Callable
from typing import Any, NamedTuple

import jax
import numpy as np
import optax

from jfed import algorithms, clients, core, data, experiment, local, models, plot, report, run, sampling


@dataclasses.dataclass(frozen=True)
class Config(experiment.DataOptions):
    """Settings."""

    large: int = 10_000  # examples of the one large client
    small: int = 10_000  # clients with one example each
    cohort: int = 100  # clients a round, drawn uniformly
    rounds: int = 1000  # with clients drawn uniformly
    by_size_cohort: int = 10  # clients a round, drawn by size
    passes: int = 30  # rounds with clients drawn by size, and epochs of the two runs without a federation
    batch_size: int = 10
    learning_rate: float = 0.1
    centralised_learning_rate: float = 0.03  # without a federation; with 0.1 the end of training is noisy
    lanes: int | None = None  # clients at once on each device; by default 1 on a CPU core, else as many as fit
    repeats: int = 5  # of each timed round; the fastest counts
    model: str = "two_nn"  # a name as in `jfed compare`, or net.py:Net


SMOKE = {"large": 300, "small": 300, "cohort": 20, "rounds": 20, "passes": 2, "repeats": 1}


class Task(NamedTuple):
    """The data, on all devices, and the model."""

    population: core.Population  # the large client is the first
    pooled: core.Population  # of the same shape, so that one program trains either; the first client has all examples
    test: core.Tree
    model: models.Model


class Way(NamedTuple):
    """A way to train: a method, and the clients that it draws."""

    method: core.Algorithm
    sampler: core.Sampler
    population: core.Population
    rounds: int
    every: int  # rounds between evaluations


def main(config: Config) -> None:
    """Trains in four ways and times rounds with different clients, then shows both."""
    client_map, place = experiment.over_devices(experiment.client_map(config.lanes))
    side_by_side, _ = experiment.over_devices(clients.vectorised())
    in_lanes, _ = experiment.over_devices(clients.lanes(config.lanes or 1))
    task = task_of(config, place)
    loss, metrics = models.cross_entropy(task.model), models.metrics(task.model)
    work = local.sgd(loss, optax.sgd(config.learning_rate), batch_size=config.batch_size)
    calm = local.sgd(loss, optax.sgd(config.centralised_learning_rate), batch_size=config.batch_size)
    ways = ways_of(config, task, work, calm, client_map)

    def one_seed(folder: report.Run, key: jax.Array) -> dict[str, Any]:
        init_key, train_key = jax.random.split(key)
        initial, train_key = place((task.model.init(init_key), train_key))
        curves, found = {}, {}
        for name, way in ways.items():
            curves[name.replace("_", " ")], summary = trained(
                way, name, folder, initial, train_key, lambda params: run.evaluate(metrics, params, task.test)
            )
            found |= summary
        plot.plot_curves(
            folder.folder / "accuracy.png",
            curves,
            xlabel="local steps",
            ylabel="test accuracy, %",
            title=f"One client with {config.large} examples, {config.small} with one",
        )
        times = rounds_timed(config, work, (in_lanes, side_by_side), task.population, initial, train_key)
        print(report.table("Time of a round", [{k: readable(v) for k, v in row.items()} for row in times]), "\n")
        return found | {f"round_of_{row['cohort'].replace(' ', '_')}": row["seconds"] for row in times}

    whole, summary = experiment.over_seeds("imbalance", config, one_seed)
    table = {}
    for name in ways:
        steps, accuracy = summary[f"{name}_steps"], 100 * summary[f"{name}_accuracy"]
        table[f"{name.replace('_', ' ')}, {steps:,.0f} local steps"] = f"{accuracy:.2f} %"
    experiment.conclude(whole, "One large client and many with one example: test accuracy", table, summary)


def task_of(config: Config, place: Callable[[core.Tree], core.Tree]) -> Task:
    """Draws the examples and assigns them to clients; `place` puts a tree on all devices.

    Raises:
      ValueError: if there are fewer examples than the clients need.
    """
    dataset = config.dataset("fashion_small" if config.smoke else "mnist")
    train, test = dataset.train, dataset.test
    used = config.large + config.small
    if used > len(train["y"]):
        raise ValueError(
            f"imbalance(large={config.large}, small={config.small}): there are {len(train['y'])} examples; lower one."
        )
    drawn = np.asarray(jax.random.permutation(jax.random.key(0), len(train["y"])))[:used]
    rows = {name: leaf[drawn] for name, leaf in train.items()}
    population = data.population(rows, [config.large] + [1] * config.small, num_classes=dataset.num_classes)
    pooled = data.population(rows, [used] + [0] * config.small, allow_empty=True)
    return Task(*place((population, pooled, test)), dataset.model(config.model))


def ways_of(
    config: Config, task: Task, work: core.ClientWork, calm: core.ClientWork, client_map: core.ClientMap
) -> dict[str, Way]:
    """Two ways to draw clients for FedAvg, and two without a federation, which train by `calm`."""
    fedavg = algorithms.fedavg(work, client_map=client_map)
    one_place = algorithms.fedavg(calm, client_map=client_map)
    uniform = sampling.uniform(config.cohort, steps=work.steps)
    by_size = sampling.by_size(config.by_size_cohort, steps=work.steps)
    first = sampling.schedule(np.array([[0]]), steps=calm.steps)
    return {
        "uniform": Way(fedavg, uniform, task.population, config.rounds, max(config.rounds // 20, 1)),
        "by_size": Way(fedavg, by_size, task.population, config.passes, 1),
        "large_alone": Way(one_place, first, task.population, config.passes, 1),
        "centralised": Way(one_place, first, task.pooled, config.passes, 1),
    }


def trained(
    way: Way,
    name: str,
    folder: report.Run,
    initial: core.Tree,
    key: jax.Array,
    evaluate: Callable[[core.Tree], dict[str, jax.Array]],
) -> tuple[tuple[np.ndarray, list[float]], dict[str, Any]]:
    """Trains in one way.

    Returns:
      `(curve, summary)`: accuracies in per cent by local steps, and this way's part of the seed's summary.
    """
    # The first way records into the seed's own folder, and the others into folders within it.
    own = folder
    if name != "uniform":
        own = report.open_run(folder.folder / name, folder.config, resume=True, track=folder.track)
    for row, _ in experiment.record(
        own,
        way.method,
        way.sampler,
        way.population,
        initial,
        key,
        rounds=way.rounds,
        every=way.every,
        evaluate=evaluate,
        description=name.replace("_", " "),
    ):
        pass
    rows = report.rows(own.folder)
    steps = np.cumsum([r["steps"] for r in rows])
    summary = {f"{name}_accuracy": row["accuracy"], f"{name}_steps": int(steps[-1]), f"{name}_seconds": row["seconds"]}
    if name == "uniform":
        summary |= {key: row[key] for key in ("accuracy", "bytes_up", "bytes_down", "seconds")}
        summary["rounds"] = row["round"]
    else:
        report.finish(own, summary, show=False)
    return (steps, [100 * r["accuracy"] for r in rows]), summary


def rounds_timed(config, work, maps, population, initial, key) -> list[dict]:
    """Times rounds of FedAvg with different clients in one program, and in another with clients side by side."""
    client_map, side_by_side = maps

    def timed(name, client_map, ids, repeats):
        seconds = []
        for _ in range(1 + repeats):  # the first compiles
            began = time.perf_counter()
            state, metrics = jax.block_until_ready(one_round(work, client_map, population, initial, ids, key))
            seconds.append(time.perf_counter() - began)
        longest = config.large // config.batch_size if 0 in ids else 1
        clients = int(metrics["reports"])
        return {
            "cohort": name,
            "local steps": int(metrics["steps"]),
            "steps of the longest x clients": longest * clients,
            "seconds": min(seconds[1:]),
        }

    slots = np.arange(config.cohort)
    cohorts = {
        "small ones": slots + 1,
        "large alone": np.where(slots == 0, 0, -1),
        "large and small": slots,
        "large ten times": np.where(slots < 10, 0, -1),
        "large and nine small": np.where(slots < 10, slots, -1),
    }
    found = [timed(name, client_map, ids, config.repeats) for name, ids in cohorts.items()]
    return [*found, timed("the same side by side", side_by_side, slots[:10], 1)]


@functools.partial(jax.jit, static_argnames=("work", "client_map"))
def one_round(work, client_map, population, params, ids, key):
    """A round of FedAvg with the clients `ids`."""
    fedavg = algorithms.fedavg(work, client_map=client_map)
    return fedavg.round(fedavg.init(params), core.make_cohort(population, ids, steps=work.steps), key)


def readable(value: str | float) -> str:
    """Formats a number for the table."""
    return f"{value:.4f}" if isinstance(value, float) else f"{value:,}" if isinstance(value, int) else value


if __name__ == "__main__":
    experiment.cli(main, Config, smoke=SMOKE, join=True)
