"""q-FedAvg: one model for all clients, with accuracy spread more evenly over them.

Claim: from q = 0, which is FedAvg, to q = 1 the variance of the clients' test accuracies falls by a third and the worst
tenth of the clients gains ten points, while the mean loses less than three.

Source: Li et al. 2020 (arXiv:1905.10497), table 1, and its published code, on its data set Synthetic(1,1): logistic
regression on 100 clients, 10 a round, drawn by size and then weighted equally, one epoch in batches of 10, 20,000
rounds. Agnostic federated learning (AFL), which trains for the worst mixture of clients, is Mohri et al. 2019
(arXiv:1902.00146).

Differences: the data set is drawn anew by the published code, with sizes that differ less (`--size-sigma 0.8`, 127 rows
on average). With the code's own sigma of 2, FedAvg is far from the paper's accuracy. The learning rate is .1 and was
not tuned. If clients are drawn by size, a large one may occur twice in a round, which the code avoids. As in the paper,
each seed splits the data anew, 80/10/10 for every client. The paper compares AFL on other data, with all clients in
every round and one gradient each. Here it has FedAvg's local training, 10 uniformly drawn clients a round, and the rate
of its mixture that is best for the worst tenth on validation data. AFL and uniformly drawn clients train for 5,000
rounds.

Repeats: table 1 of Li et al. 2020, for Synthetic(1,1).

Command: python -m jfed fairness_qfedavg  # 11 minutes on two CPU cores

Expected: the variance falls by about a quarter from q = 0 to q = 1.
"""

import dataclasses
import functools
import time
from collections.abc import Callable, Mapping, Sequence
from typing import Any, NamedTuple

import jax
import numpy as np
import optax

from jfed import algorithms, core, data, experiment, local, mesh, models, plot, report, run, sampling, tree


@dataclasses.dataclass(frozen=True)
class Config(experiment.DataOptions):
    """Settings."""

    seeds: int = 3
    num_clients: int = 100  # also, by Dirichlet(.5), for --data without clients
    alpha: float = 1.0  # of Synthetic(alpha, beta): spread of the clients' true models
    beta: float = 1.0  # spread of the clients' inputs
    cohort: int = 10  # clients a round
    size_sigma: float = 0.8  # of the logarithm of the sizes; with 2 a few clients have most of the data
    rounds: int = 20_000  # with clients drawn by size
    alike_rounds: int = 5_000  # with clients drawn uniformly, and of AFL
    epochs: int = 1  # over a client's data, a round
    batch_size: int = 10
    qs: tuple[float, ...] = (0.0, 1.0, 2.0, 5.0)  # a client counts by its loss to the power of q; 0 is FedAvg
    fair: float = 1.0  # the q that is compared with 0
    learning_rates: tuple[float, ...] = (0.1,)  # of the clients; the best of several is chosen at q = 0
    mixture_rates: tuple[float, ...] = (0.0001, 0.001, 0.01, 0.1)  # of AFL's mixture; the best is chosen
    data_seed: int = 0  # seed of the data set, which every run splits anew
    lanes: int | None = None  # clients at once on each device; by default 1 on a CPU core, else as many as fit
    model: str = "logistic_regression"  # a name as in `jfed compare`, or net.py:Net


SMOKE = {
    "num_clients": 20,
    "cohort": 5,
    "rounds": 20,
    "alike_rounds": 20,
    "qs": (0.0, 1.0),
    "learning_rates": (0.1,),
    "mixture_rates": (0.001, 0.01),
}
# Ways to draw clients, as results name them, and their titles.
ALIKE, BY_SIZE = "clients alike", "by size"
TITLES = {ALIKE: "clients drawn uniformly", BY_SIZE: "clients drawn by size"}
MEASURES = {"mean": "mean", "worst_tenth": "worst 10 %", "best_tenth": "best 10 %", "variance": "variance"}
PAPER = {"variance": "-35", "worst_tenth": "+12.3", "mean": "-1.8"}  # changes from q = 0 to q = 1
PUBLISHED = {f"q = 0, {BY_SIZE}": "80.8, 18.8, 100.0, 724", f"q = 1, {BY_SIZE}": "79.0, 31.1, 100.0, 472"}  # MEASURES


class Task(NamedTuple):
    """The model, the methods, and the ways to draw clients, the same for all seeds."""

    model: models.Model
    metrics: Callable
    qfedavg: Callable[..., core.Algorithm]  # (q, learning_rate)
    afl: Callable[..., core.Algorithm]  # (mixture_rate, learning_rate)
    samplers: dict[str, tuple[core.Sampler, int]]  # each with its number of rounds
    rows: list[dict[str, np.ndarray]]  # the examples of each client
    num_classes: int


def main(config: Config) -> None:
    """Trains with every q and by AFL, then shows how accuracy is spread over clients."""
    if not {0.0, config.fair} <= set(config.qs):
        raise ValueError(
            f"fairness_qfedavg(qs={config.qs}, fair={config.fair}): 0 and {config.fair} are compared; name both."
        )
    task = task_of(config)
    cells = {f"seed_{seed}": functools.partial(trained, config, task, seed) for seed in range(config.seeds)}
    whole, results = experiment.over_cells("fairness_qfedavg", config, cells, deal=True)
    spreads = spreads_of(results)
    show_spreads(spreads, results, PUBLISHED if config.data is None else {})
    found, summary = changes(config, spreads)
    messages, nbytes = config.rounds * config.cohort, tree.nbytes(jax.eval_shape(task.model.init, jax.random.key(0)))
    summary |= {
        "rounds": config.rounds,
        "bytes_up": messages * (nbytes + 4),  # Delta_k and h_k
        "bytes_down": messages * nbytes,
        "seconds": round(sum(result["seconds"] for result in results.values()), 3),
    }
    draw(whole, config, spreads, results)
    experiment.conclude(whole, f"From q = 0 to q = {config.fair:g}", found, summary)


def task_of(config: Config) -> Task:
    """The clients' examples, the model, q-FedAvg and AFL."""
    dataset, rows = clients_of(config)
    model = dataset.model(config.model)
    loss, client_map = models.cross_entropy(model), experiment.client_map(config.lanes)

    def work(learning_rate: float) -> core.ClientWork:
        return local.sgd(loss, optax.sgd(learning_rate), batch_size=config.batch_size, epochs=config.epochs)

    def qfedavg(q: float, learning_rate: float) -> core.Algorithm:
        return algorithms.qfedavg(work(learning_rate), q=q, learning_rate=learning_rate, client_map=client_map)

    def afl(mixture_rate: float, learning_rate: float) -> core.Algorithm:
        return algorithms.afl(
            work(learning_rate), learning_rate=mixture_rate, num_clients=len(rows), client_map=client_map
        )

    steps = work(0.1).steps
    samplers = {
        BY_SIZE: (sampling.by_size(config.cohort, steps=steps), config.rounds),
        ALIKE: (sampling.equally_weighted(sampling.uniform(config.cohort, steps=steps)), config.alike_rounds),
    }
    return Task(model, models.metrics(model), qfedavg, afl, samplers, rows, dataset.num_classes)


def trained(config: Config, task: Task, seed: int) -> dict[str, Any]:
    """Trains by all methods on one split of the data; returns all clients' accuracies and the learning rates chosen."""
    began = time.monotonic()
    train, validation, test = split(task, seed)

    def best(values: Sequence[float], found: list[core.Tree], measure: str) -> tuple[float, core.Tree]:
        """The value whose model is best on the clients' validation data, and that model."""
        i = int(np.argmax([report.fairness(accuracies(task, params, validation))[measure] for params in found]))
        return values[i], found[i]

    final: dict[str, core.Tree] = {}
    chosen: dict[str, float] = {}
    for way, (sampler, rounds) in task.samplers.items():
        chosen[way] = config.learning_rates[0]
        if len(config.learning_rates) > 1:
            rates = {"q": (0.0,), "learning_rate": config.learning_rates}
            tuned = final_models(task, task.qfedavg, rates, sampler, max(rounds // 5, 1), train)
            chosen[way], _ = best(config.learning_rates, tuned, "mean")
        grid = {"q": config.qs, "learning_rate": (chosen[way],)}
        found = final_models(task, task.qfedavg, grid, sampler, rounds, train)
        final |= {f"q = {q:g}, {way}": params for q, params in zip(config.qs, found, strict=True)}
    grid = {"mixture_rate": config.mixture_rates, "learning_rate": (chosen[ALIKE],)}
    found = final_models(task, task.afl, grid, *task.samplers[ALIKE], train)
    chosen["AFL's mixture"], final["AFL"] = best(config.mixture_rates, found, "worst_tenth")
    return {
        "chosen": chosen,
        "accuracies": {name: accuracies(task, params, test) for name, params in final.items()},
        "seconds": round(time.monotonic() - began, 3),
    }


def final_models(
    task: Task,
    make: Callable[..., core.Algorithm],
    grid: Mapping[str, Sequence[float]],
    sampler: core.Sampler,
    rounds: int,
    population: core.Population,
) -> list[core.Tree]:
    """The final model of each setting. Seeds differ only in their data, so that they share a compiled program."""
    result = run.sweep(
        make,
        grid,
        init=task.model.init,
        sampler=sampler,
        population=population,
        evaluate=lambda params: {},
        rounds=rounds,
        keep_params=True,
        mesh=mesh.make(),
        progress=False,
    )
    leaves, structure = jax.tree.flatten(result.params)  # [settings, 1, ...]
    return [structure.unflatten(one) for one in zip(*(leaf[:, 0] for leaf in leaves), strict=True)]


def accuracies(task: Task, params: core.Tree, population: core.Population) -> np.ndarray:
    """Accuracy on each client's data, [N], in per cent."""
    return 100 * np.asarray(run.evaluate_clients(task.metrics, params, population)["accuracy"])


def spreads_of(results: dict[str, dict[str, Any]]) -> dict[str, dict[str, np.ndarray]]:
    """For each method and measure of fairness, its values [seeds]."""
    spreads = {}
    for method in next(iter(results.values()))["accuracies"]:
        each = [report.fairness(result["accuracies"][method]) for result in results.values()]
        spreads[method] = {measure: np.array([one[measure] for one in each]) for measure in MEASURES}
    return spreads


def show_spreads(
    spreads: dict[str, dict[str, np.ndarray]], results: dict[str, dict[str, Any]], published: dict[str, str]
) -> None:
    """Shows a table of accuracies over clients, and the learning rates chosen for each seed."""
    rows = [
        {"": titled(method)}
        | {title: report.mean_and_std(found[measure]) for measure, title in MEASURES.items()}
        | ({"paper, on its own draw of the data": published.get(method, "")} if published else {})
        for method, found in spreads.items()
    ]
    print(report.table("Clients' test accuracies in per cent, mean ± standard deviation over seeds", rows), "\n")
    for name in next(iter(results.values()))["chosen"]:
        rates = ", ".join(f"{result['chosen'][name]:g}" for result in results.values())
        print(f"learning rates chosen, {titled(name)}: {rates}")
    print()


def changes(config: Config, spreads: dict[str, dict[str, np.ndarray]]) -> tuple[dict[str, str], dict[str, Any]]:
    """Changes from q = 0 to the fair q, as rows of a table and as entries of the summary."""
    found: dict[str, str] = {}
    summary: dict[str, Any] = {"seeds": config.seeds}
    for way in (BY_SIZE, ALIKE):
        fedavg, fair = spreads[f"q = 0, {way}"], spreads[f"q = {config.fair:g}, {way}"]
        change = {
            "variance": 100 * (fair["variance"] / fedavg["variance"] - 1.0),
            "worst_tenth": fair["worst_tenth"] - fedavg["worst_tenth"],
            "mean": fair["mean"] - fedavg["mean"],
        }
        for measure, values in change.items():
            summary |= report.spread(f"change of {measure}, {way}", values)
            unit = "%" if measure == "variance" else "points"
            paper = f"  (paper: {PAPER[measure]})" if config.fair == 1.0 and config.data is None else ""
            found[f"{MEASURES[measure]}, {TITLES[way]}"] = f"{report.mean_and_std(values)} {unit}{paper}"
        if way == BY_SIZE:
            summary |= report.spread("accuracy", fair["mean"] / 100)
    return found, summary


def titled(method: str) -> str:
    """The name of a method in tables and plots."""
    for way, title in TITLES.items():
        method = method.replace(way, title)
    return method


def clients_of(config: Config) -> tuple[experiment.ClassificationData, list[dict[str, np.ndarray]]]:
    """The data, by default Synthetic(alpha, beta), and the examples of each client."""
    config.refuse_beside("data", "alpha", "beta", "size_sigma")
    dataset = config.given_dataset()
    if dataset is not None:
        skewed = "dirichlet:alpha=0.5,min_size=10"
        whole = config.population(dataset, num_clients=config.num_clients, partition=skewed, seed=config.data_seed)
        return dataset, [data.client(whole, i) for i in range(len(whole.size))]
    parts = data.synthetic(
        jax.random.key(config.data_seed),
        config.alpha,
        config.beta,
        num_clients=config.num_clients,
        size_sigma=config.size_sigma,
    )
    own = [[data.client(part, i) for part in parts] for i in range(config.num_clients)]
    rows = [{name: np.concatenate([part[name] for part in both]) for name in ("x", "y")} for both in own]
    return experiment.ClassificationData("Synthetic", parts[0].examples, parts[1].examples, num_classes=10), rows


def split(task: Task, seed: int) -> tuple[core.Population, core.Population, core.Population]:
    """Splits the examples into `(train, validation, test)`, 80/10/10 of each client.

    Each seed also reorders the clients, so that samplers draw different ones.
    """
    order_key, test_key, validation_key = jax.random.split(jax.random.key(seed), 3)
    order = jax.random.permutation(order_key, len(task.rows))
    whole = data.from_clients([task.rows[i] for i in order], num_classes=task.num_classes)
    rest, test = data.split(whole, 0.9, key=test_key)
    train, validation = data.split(rest, 8 / 9, key=validation_key)
    return train, validation, test


def draw(whole: report.Run, config: Config, spreads: dict, results: dict) -> None:
    """Plots accuracy by q, and in each seed's folder the distribution of each method's accuracy over clients."""
    for way, name in ((BY_SIZE, "accuracy.png"), (ALIKE, "accuracy_alike.png")):
        found = [spreads[f"q = {q:g}, {way}"] for q in config.qs if f"q = {q:g}, {way}" in spreads]
        if not found:
            continue
        plot.plot_curves(
            whole.folder / name,
            {
                MEASURES[measure]: (config.qs, np.transpose([one[measure] for one in found]))
                for measure in ("best_tenth", "mean", "worst_tenth")
            },
            xlabel="q",
            ylabel="clients' test accuracy, %",
            title=f"q-FedAvg, {TITLES[way]}",
        )
    for name, result in results.items():
        for method, values in result["accuracies"].items():
            plot.plot_distribution(
                whole.folder / name / f"{method.replace(' = ', '_').replace(', ', '_').replace(' ', '_')}.png",
                values,
                xlabel="accuracy on the client's test data, %",
                title=titled(method),
                bins=np.linspace(0, 100, 21),
            )


if __name__ == "__main__":
    experiment.cli(main, Config, smoke=SMOKE, join=True)
