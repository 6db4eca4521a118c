"""FedAvg, FedAvgM, FedAdagrad, FedAdam and FedYogi, with client and server learning rates tuned on a grid.

Claim: when clients' data differ, an adaptive server reaches a given accuracy in fewer rounds than FedAvg, and depends
less on its learning rates.

Source: Reddi et al. 2021 (arXiv:2003.00295). The grids are the paper's half decades, cut to the range in which each
method works. Differences: the paper trains deep models on CIFAR-10 and -100, EMNIST, Shakespeare and Stack Overflow.
For two CPU cores the tasks here are logistic regression on 10,000 images, and a table that predicts the next character
from the last two. Final accuracy is the mean over the last quarter of a run. Settings are compared by accuracy on the
test data, which flatters all methods. On skewed labels the adaptive methods also choose among three values of tau: they
have 75 settings, FedAvg has 25.

Command: python -m jfed adaptive_servers  # half an hour on two CPU cores

Expected: with labels split by Dirichlet(.1), FedAdagrad reaches 80 % in about half of FedAvg's rounds.
"""

import dataclasses
import itertools
from typing import Any, Literal

import jax
import jax.numpy as jnp
import numpy as np
import optax

from jfed import algorithms, data, experiment, messages, models, report


@dataclasses.dataclass(frozen=True)
class Config(experiment.DataOptions):
    """Settings."""

    seeds: int = 3
    tasks: tuple[Literal["skewed", "even", "shakespeare"], ...] = ("skewed", "even", "shakespeare")
    num_clients: int = 100  # in the two image tasks
    alpha: float = 0.1  # Dirichlet concentration over labels in the task `skewed`
    cohort: int = 10  # clients a round
    rounds: int | None = None  # by default 200 for images and 60 for text
    coarse: int = 1  # 2 tries every second learning rate of each grid, and so on
    tau: tuple[float, ...] = (1e-4, 1e-3, 1e-2)  # adaptivity; the task `skewed` tries all, others the middle one
    model: str = "logistic_regression"  # of the two image tasks: a name as in `jfed compare`, or net.py:Net


SMOKE = {"tasks": ("skewed",), "num_clients": 50, "rounds": 10, "coarse": 4, "tau": (1e-3,)}

METHODS = {
    "fedavg": "FedAvg",
    "fedavgm": "FedAvgM",
    "fedadagrad": "FedAdagrad",
    "fedadam": "FedAdam",
    "fedyogi": "FedYogi",
}
# Half decades. The server's are shifted to the range in which each method works.
IMAGE_RATES = {
    "client": (0.01, 0.03, 0.1, 0.3, 1.0),
    "fedavg": (0.03, 0.1, 0.3, 1.0, 3.0),
    "fedavgm": (0.01, 0.03, 0.1, 0.3, 1.0),
    "fedadagrad": (0.003, 0.01, 0.03, 0.1, 0.3),
    "fedadam": (0.001, 0.003, 0.01, 0.03, 0.1),
    "fedyogi": (0.001, 0.003, 0.01, 0.03, 0.1),
}
TEXT_RATES = {
    "client": (1.0, 3.0, 10.0, 30.0),
    "fedavg": (0.1, 0.3, 1.0, 3.0),
    "fedavgm": (0.03, 0.1, 0.3, 1.0),
    "fedadagrad": (0.03, 0.1, 0.3, 1.0),
    "fedadam": (0.01, 0.03, 0.1, 0.3),
    "fedyogi": (0.01, 0.03, 0.1, 0.3),
}


def main(config: Config) -> None:
    """Sweeps every method on every task, then shows the best settings and how much the learning rates matter."""
    has_own_task = config.data or config.label or config.client or config.model != Config.model
    if set(config.tasks) == {"shakespeare"} and has_own_task:
        raise ValueError("--data, its columns and --model are for the tasks skewed and even. Add one to --tasks.")
    if "shakespeare" in config.tasks and has_own_task:
        messages.note("The task shakespeare has its own data and model. To leave it out, give --tasks skewed even.")
    tasks = {name: shakespeare(config) if name == "shakespeare" else images(config, name) for name in config.tasks}
    # With a server rate of 1, this is FedAvg as in its paper.
    fedavg = lambda work, server_rate, **options: algorithms.federated(work, server=optax.sgd(server_rate), **options)  # noqa: E731
    methods = {label: {"method": fedavg if name == "fedavg" else name} for name, label in METHODS.items()}
    for name, label in METHODS.items():
        methods[label]["settings"] = {}
        for task in tasks:
            rates = TEXT_RATES if task == "shakespeare" else IMAGE_RATES
            grid = {"learning_rate": rates["client"][:: config.coarse], "server_rate": rates[name][:: config.coarse]}
            if name not in ("fedavg", "fedavgm"):
                grid["tau"] = config.tau if task == "skewed" else (config.tau[len(config.tau) // 2],)
            methods[label]["settings"][task] = {"grid": grid}
    given = {"settings": tasks, "cohort": config.cohort, "client_map": experiment.client_map(), "last": 0.25}
    result = experiment.compare("adaptive_servers", config, methods, **tasks[config.tasks[0]], **given)
    summary = {"seeds": config.seeds, "rounds": tasks[config.tasks[0]]["rounds"]}
    fastest, within = {}, {}
    for task, (name, label) in itertools.product(tasks, METHODS.items()):
        grid = result.grid(label, task)
        accuracy = grid.curves["accuracy"]
        final = 100 * accuracy[:, :, -max(accuracy.shape[2] // 4, 1) :].mean((1, 2))
        reached = [[report.reached(grid.rounds, c, tasks[task]["target"]) for c in seeds] for seeds in accuracy]
        rounds = [None if None in seeds else np.mean(seeds) for seeds in reached]
        fewest = min(filter(None, rounds), default=None)
        fastest[label, task] = "not reached" if fewest is None else f"{fewest:.0f}"
        within[label, task] = f"{np.mean(final > final.max() - 3):.0%}"
        summary |= {f"{task}_{name}_accuracy_std": 0.0} | report.spread(
            f"{task}_{name}_accuracy", result.final(label, task)
        )
        summary |= {f"{task}_{name}_rounds": rounds[final.argmax()], f"{task}_{name}_fewest_rounds": fewest}
        rows: dict[tuple, dict] = {}
        for setting, value, needed in zip(grid.settings, final, rounds, strict=True):
            row = {key: setting[key] for key in ("tau", "learning_rate") if key in setting}
            entry = f"{value:.1f}" if needed is None else f"{value:.1f} ({needed:.0f})"
            rows.setdefault(tuple(row.values()), row)[f"{setting['server_rate']:g}"] = entry
        title = f"{task}, {label}: final accuracy, % (rounds to the target), by server rate"
        print(report.table(title, [rows[key] for key in sorted(rows)]), "\n")
    beside = {"rounds, fastest setting": fastest, "settings within 3 points": within}
    print(result.table(columns=["accuracy", "round_to_target", "tuned"], beside=beside), "\n")
    for task in tasks:
        result.figure(result.folder / task / "accuracy.png", settings=[task])
    best = max(summary[f"{config.tasks[0]}_{name}_accuracy"] for name in METHODS)
    report.finish(result.run, summary | {"accuracy": best, "seconds": result.seconds})


def images(config: Config, name: str) -> dict[str, Any]:
    """By default logistic regression on the images that come with jfed, with labels skewed over clients or IID."""
    dataset = config.dataset("fashion_small")
    train = dataset.train
    key, labels = jax.random.key(0), train["y"]
    if name == "skewed":
        owner = data.partition.dirichlet(key, labels, num_clients=config.num_clients, alpha=config.alpha)
    else:
        owner = data.partition.iid(key, len(labels), num_clients=config.num_clients)
    population = data.by_owner(train, owner, num_classes=dataset.num_classes)
    task = {"model": config.model, "train": population, "test": dataset.test}
    target = 0.8 if name == "skewed" else 0.82
    return task | {"batch_size": 20, "rounds": config.rounds or 200, "every": 5, "target": target}


def shakespeare(config: Config) -> dict[str, Any]:
    """Prediction of the next character from the last two; each client is a role. Rare characters: sparse gradients."""
    train, test, vocabulary = data.shakespeare()
    symbols = len(vocabulary) + 1
    some = np.asarray(jax.random.permutation(jax.random.key(0), len(test.examples["y"]))[:500])

    def apply(params, x):
        before = jnp.pad(x, ((0, 0), (1, 0)))[:, :-1]
        return params["last"][x] + params["before"][before]

    model = models.from_pair(lambda key: {name: jnp.zeros((symbols, symbols)) for name in ("last", "before")}, apply)
    task = {"model": model, "train": train, "test": jax.tree.map(lambda leaf: leaf[some], test.examples)}
    return task | {"batch_size": 10, "rounds": config.rounds or 60, "every": 2, "target": 0.33}


if __name__ == "__main__":
    experiment.cli(main, Config, smoke=SMOKE, join=True)
