"""FedProx and FedAvg with stragglers: averaging partial work beats dropping it.

Claim: with 90 % stragglers, who complete between one and all of their epochs, FedProx is 22 points of test accuracy
better than FedAvg, which drops them. On IID data it gains next to nothing.

Source: Li et al. 2020 (arXiv:1812.06127), section 5.2, figures 1, 2, 5 and 7, and its published code: logistic
regression, 10 clients a round, drawn uniformly and weighted by their sizes, as section 5.1 and the code have it (not
drawn by size as in Algorithm 2). Test accuracy is over all clients' test examples together. The best mu has the lowest
training loss in the last ten rounds.

Differences: the paper averages over Synthetic(1,1), MNIST, FEMNIST, Shakespeare and Sent140; here it is three Synthetic
sets, their IID set, and MNIST. Each data set is drawn once, as in the paper, but is not the same; `--data-seed` draws
others. Here mu is chosen for each share of stragglers, in the paper for each data set. A straggler may complete all
epochs here, never in the published code. Batches are shuffled anew in every epoch.

Command: python -m jfed fedprox_stragglers  # 70 minutes on two CPU cores; needs the MNIST files

Shorter: `--seeds 1 --settings 1_1 --stragglers 0.9 --mus 0 1` takes a minute and needs no files. On Synthetic(1,1),
FedProx then ends 17 points above FedAvg.

Expected: at 90 % stragglers a gain of 20 points by the paper's reading of curves.
"""

import dataclasses
from typing import Any, Literal

import jax
import numpy as np

from jfed import availability, data, experiment, report, sampling, tree

SETTINGS = {
    "iid": "Synthetic IID",
    "0_0": "Synthetic(0,0)",
    "0.5_0.5": "Synthetic(.5,.5)",
    "1_1": "Synthetic(1,1)",
    "mnist": "MNIST",
}


@dataclasses.dataclass(frozen=True)
class Config(experiment.DataOptions):
    """Settings."""

    seeds: int = 3
    settings: tuple[Literal["iid", "0_0", "0.5_0.5", "1_1", "mnist"], ...] = tuple(SETTINGS)
    stragglers: tuple[float, ...] = (0.0, 0.5, 0.9)  # shares of the clients of a round
    mus: tuple[float, ...] = (0.0, 0.001, 0.01, 0.1, 1.0)  # factors of the proximal term; 0 only averages partial work
    num_clients: int = 30  # in the Synthetic sets; also, with two classes each, for --data without clients
    mnist_clients: int = 1000
    cohort: int = 10  # clients a round
    epochs: int = 20  # over a client's data, a round
    batch_size: int = 10
    learning_rate: float = 0.01
    mnist_learning_rate: float = 0.03
    rounds: int = 200
    mnist_rounds: int = 100
    judged: int = 10_000  # randomly chosen training examples for the training loss; fewer if there are fewer
    data_seed: int = 0  # seed of the data sets, which are the same in every run
    lanes: int | None = None  # clients at once on each device; by default 1 on a CPU core, else as many as fit
    model: str = "logistic_regression"  # a name as in `jfed compare`, or net.py:Net


SMOKE = {
    "settings": ("mnist",),
    "stragglers": (0.9,),
    "mus": (0.0, 1.0),
    "mnist_clients": 50,
    "epochs": 2,
    "rounds": 20,
    "mnist_rounds": 20,
}
LAST = 10  # rounds over which the final accuracy and loss are averaged
GAINS = {
    "gain": "gain over FedAvg",
    "partial_work_gain": "by partial work alone",
    "gain_over_all_rounds": "over all rounds",
    "gain_as_read": "by the paper's reading of curves",
}


def main(config: Config) -> None:
    """Trains every method in every setting, then shows accuracies and the gain of FedProx."""
    if 0.0 not in config.mus or max(config.mus) <= 0.0:
        raise ValueError(f"fedprox_stragglers(mus={config.mus}): 0 and a number above 0 are compared; name both.")
    if not config.settings or not config.stragglers:
        raise ValueError("fedprox_stragglers: there is nothing to compare; name a setting and a share of stragglers.")
    config.refuse_beside("data", "settings", "mnist_clients", "mnist_learning_rate", "mnist_rounds")
    dataset = config.given_dataset()
    names = {name: SETTINGS[name] for name in config.settings} if dataset is None else {"data": dataset.name}
    tasks = {name: task_of(config, name, dataset) for name in names}
    titles = {(name, share): f"{names[name]}, {share:.0%} stragglers" for name in tasks for share in config.stragglers}

    def dropped(work, cohort, stragglers):
        return availability.drop(sampling.uniform(cohort, steps=work.steps), stragglers)

    def partial(work, cohort, stragglers, epochs):
        return availability.partial_work(sampling.uniform(cohort, steps=work.steps), stragglers, epochs)

    def lowest_loss(grid):
        return np.argmin(np.nan_to_num(grid.curves["train_loss"][:, :, -LAST:].mean((1, 2)), nan=np.inf))

    methods = {
        "FedAvg": {"method": "fedprox", "grid": {"mu": [0.0]}, "sampler": dropped},
        "mu = 0": {"method": "fedprox", "grid": {"mu": [0.0]}},
        "FedProx": {"method": "fedprox", "grid": {"mu": [mu for mu in config.mus if mu > 0]}, "pick": lowest_loss},
    }
    result = experiment.compare(
        "fedprox_stragglers",
        config,
        methods,
        config.model,
        settings={title: tasks[name] | {"stragglers": share} for (name, share), title in titles.items()},
        sampler=partial,
        every=1,
        last=LAST,
        client_map=experiment.client_map(config.lanes),
        **config.named("cohort", "epochs", "batch_size") | next(iter(tasks.values())),
    )
    gains = {title: gains_of(result, title) for title in titles.values()}
    for (name, share), title in titles.items():
        for metric, file in (("accuracy", "accuracy.png"), ("train_loss", "loss.png")):
            result.figure(result.folder / f"{name}_{100 * share:g}" / file, metric=metric, settings=[title])
    beside = {
        words: {("FedProx", title): report.mean_and_std(100 * found[name]) for title, found in gains.items()}
        for name, words in GAINS.items()
    }
    beside["as the paper reads"] = {cell[:2]: f"{100 * readings(cell.curves).mean():.1f}" for cell in result.cells}
    print(result.table(columns=["accuracy", "tuned"], beside=beside), "\n")
    most = {name: gains[titles[name, max(config.stragglers)]] for name in tasks}
    summary = {"seeds": config.seeds, "stragglers": max(config.stragglers), "seconds": result.seconds}
    for name in next(iter(most.values())):
        summary |= report.spread(name, np.mean([found[name] for found in most.values()], 0))
    for name, found in most.items():
        summary |= report.spread(f"gain_{name}", found["gain"])
    shown = {f"FedProx at {summary['stragglers']:.0%} stragglers": f"{100 * summary['accuracy']:.1f} %"}
    shown |= {words: f"{100 * summary[name]:.1f} points" for name, words in GAINS.items()}
    shown["gain in the paper, on its five data sets"] = "22 points"
    experiment.conclude(result.run, f"Mean of {len(tasks)} data sets", shown, summary)


def task_of(config: Config, name: str, dataset: experiment.ClassificationData | None) -> dict[str, Any]:
    """The values of a data set."""
    if dataset is None:
        train, held_out = mnist(config) if name == "mnist" else synthetic(config, name)
        test = held_out.examples
    else:
        train = config.population(dataset, num_clients=config.num_clients, partition="classes:2", seed=config.data_seed)
        test = dataset.test
    seen = tree.take(train.examples, np.random.default_rng(0).permutation(len(train.examples["y"]))[: config.judged])

    def evaluate(algorithm, state, examples, metrics):
        """Takes all examples at once: for a small model one product compiles faster than a loop over batches."""
        value, count = metrics(algorithm.params(state), seen)["loss"]
        hits, of = metrics(algorithm.params(state), examples)["accuracy"]
        return {"train_loss": value.sum() / count.sum(), "accuracy": hits.sum() / of.sum()}

    own = {"rounds": config.mnist_rounds, "learning_rate": config.mnist_learning_rate} if name == "mnist" else {}
    return {"train": train, "test": test, "evaluate": evaluate} | config.named("rounds", "learning_rate") | own


def gains_of(result: report.Comparison, setting: str) -> dict[str, np.ndarray]:
    """FedProx's accuracy and costs in a setting, and its gains over FedAvg, for each seed."""
    fedavg, fedprox = (result[name, setting] for name in ("FedAvg", "FedProx"))
    return {
        "accuracy": result.final("FedProx", setting),
        "gain": result.final("FedProx", setting) - result.final("FedAvg", setting),
        "partial_work_gain": result.final("mu = 0", setting) - result.final("FedAvg", setting),
        "gain_over_all_rounds": np.mean(fedprox["accuracy"] - fedavg["accuracy"], 1),
        "gain_as_read": readings(fedprox) - readings(fedavg),
        "rounds": fedprox["round"][:, -1],
    } | {name: fedprox[name][:, -1] for name in ("bytes_up", "bytes_down")}


def readings(curves: dict[str, np.ndarray]) -> np.ndarray:
    """The `reading` of each seed."""
    return np.array(list(map(reading, curves["train_loss"], curves["accuracy"])))


def reading(loss: np.ndarray, accuracy: np.ndarray) -> float:
    """The accuracy of a run as the paper reads it off the curves (appendix C.3.2).

    The paper takes the round in which a method converges (its loss moves by less than 0.0001), diverges (its loss is 1
    above that of ten rounds before) or ends. The accuracy of FedAvg with one client on time varies strongly before it
    settles, and this reading takes it early.
    """
    converged = np.abs(np.diff(loss, prepend=np.inf)) < 1e-4
    diverged = np.concatenate([np.zeros(10, bool), loss[10:] - loss[:-10] > 1.0])[: len(loss)]
    stops = np.flatnonzero(converged | diverged)
    return float(accuracy[stops[0] if stops.size else -1])


def synthetic(config: Config, setting: str):
    """One of FedProx's Synthetic sets. Those that are not IID share a key and differ only in alpha and beta."""
    key = jax.random.key(config.data_seed)
    if setting == "iid":
        return data.synthetic_iid(key, num_clients=config.num_clients)
    alpha, beta = map(float, setting.split("_"))
    return data.synthetic(key, alpha, beta, num_clients=config.num_clients)


def mnist(config: Config):
    """MNIST as in the paper's code: 70,000 images, standardised by pixel, 90 % of each client's for training."""
    parts = data.fashion_small() if config.smoke else data.mnist(download=config.download)
    x, y = (np.concatenate([part[name] for part in parts]) for name in ("x", "y"))
    x = 255.0 * x.reshape(len(x), -1)
    x = (x - x.mean(0)) / (x.std(0) + 0.001)
    owner = two_digits(np.random.default_rng(config.data_seed), y, config.mnist_clients)
    population = data.by_owner({"x": x, "y": y}, owner, num_classes=10)
    return data.split(population, 0.9, key=jax.random.key(config.data_seed))


def two_digits(rng: np.random.Generator, labels: np.ndarray, num_clients: int) -> np.ndarray:
    """The client of each image, [E]: client u has the digits u and u + 1 modulo 10, at least five rows of each.

    As in the paper's code, the remaining rows of a digit are split by lognormal(0, 2) shares, rounded down, so that a
    few rows have no client (-1).
    """
    if num_clients < 10 or num_clients % 10:
        raise ValueError(
            f"two_digits(num_clients={num_clients}): clients come in tens, one of each digit; 1000 is usual."
        )
    owner = np.full(len(labels), -1)
    tens = np.arange(0, num_clients, 10)
    for digit in range(10):
        rows = rng.permutation(np.flatnonzero(labels == digit))
        users = np.concatenate([tens + digit, tens + (digit - 1) % 10])
        left = len(rows) - 5 * len(users)
        if left < 0:
            raise ValueError(
                f"two_digits(num_clients={num_clients}): digit {digit} has too few images for {len(users)} clients to "
                "have five; use fewer clients."
            )
        shares = rng.lognormal(0.0, 2.0, len(users))
        size = 5 + (left * shares / shares.sum()).astype(int)
        owner[rows[: size.sum()]] = np.repeat(users, size)
    return owner


if __name__ == "__main__":
    experiment.cli(main, Config, smoke=SMOKE, join=True)
