"""SCAFFOLD, FedAvg, FedProx and SGD: rounds to a target accuracy by similarity of the clients' data.

Claim: if clients have one digit or two (0 % similarity), SCAFFOLD needs fewer rounds than FedAvg for every number of
local epochs E, and FedAvg needs more rounds as E grows.

Source: Karimireddy et al. 2020 (arXiv:1910.06378), section 7, table 3: 100 clients, 20 a round, logistic regression,
batches of a fifth of a client's data, FedProx with mu 1, and learning rates tuned in every cell on test data.
Differences: the digits of MNIST instead of EMNIST's, and a target of 90 % instead of 50 %. For two CPU cores, images
are averaged to 14 x 14 pixels and clients have 100 each.

Repeats: table 3 of Karimireddy et al. 2020.

Command: python -m jfed scaffold_similarity  # 29 minutes on two CPU cores; needs the MNIST files

Expected: SCAFFOLD needs about 50 rounds at 0 % similarity and E = 5.
"""

import dataclasses
import itertools

import jax
import numpy as np

from jfed import algorithms, data, experiment, local, plot, report, run, sampling


@dataclasses.dataclass(frozen=True)
class Config(experiment.DataOptions):
    """Settings."""

    seeds: int = 3
    similarities: tuple[float, ...] = (0.0, 0.1, 1.0)  # shares of IID data in each client; the rest is sorted by label
    rounds: tuple[int, ...] = (300, 300, 60)  # at most, for each similarity
    epochs: tuple[int, ...] = (1, 5, 10, 20)  # over a client's digits, a round
    num_clients: int = 100
    cohort: int = 20  # clients a round
    examples: int = 100  # of each client
    batches: int = 5  # in an epoch, so that a batch is a fifth of a client's digits
    side: int = 14  # pixels a side to which images are averaged, without --data; 28 keeps them
    learning_rates: tuple[float, ...] = (0.1, 0.3, 1.0, 3.0, 10.0, 30.0)  # to try in every cell
    sgd_learning_rates: tuple[float, ...] = (1.0, 3.0, 10.0, 30.0)  # to try for SGD
    mu: float = 1.0  # of FedProx, fixed as in the paper
    target: float = 0.9  # test accuracy
    every: int = 2  # rounds between evaluations
    model: str = "logistic_regression"  # a name as in `jfed compare`, or net.py:Net


SMOKE = {
    "similarities": (0.0,),
    "rounds": (20,),
    "epochs": (2,),
    "num_clients": 20,
    "cohort": 5,
    "examples": 20,
    "side": 7,
    "learning_rates": (0.1, 0.3),
    "sgd_learning_rates": (0.3, 1.0),
    "target": 0.5,
}
METHODS = {"scaffold": "SCAFFOLD", "fedavg": "FedAvg", "fedprox": "FedProx"}
PAPER = {  # rounds to 50 % on EMNIST at 0 % similarity, by local epochs
    "scaffold": {1: "77", 5: "152", 10: "286", 20: "266"},
    "fedavg": {1: "258", 5: "428", 10: "711", 20: "1000+"},
}


def main(config: Config) -> None:
    """Tunes every method in every cell, then shows the rounds to the target."""
    config.refuse_beside("data", "side")
    dataset = config.dataset("fashion_small" if config.smoke else "mnist")
    train, test = dataset.train, dataset.test
    used = config.num_clients * config.examples
    if used > len(train["y"]):
        raise ValueError(
            f"scaffold_similarity: {config.num_clients} clients of {config.examples} examples need {used:,}, but "
            f"there are {len(train['y']):,} examples. Lower --num-clients or --examples."
        )
    if len(config.rounds) != len(config.similarities):
        raise ValueError(
            f"scaffold_similarity(rounds={config.rounds}): each of the {len(config.similarities)} similarities needs "
            "its number of rounds. Give as many --rounds as --similarities."
        )
    train = {name: x[:used] for name, x in train.items()}
    if config.data is None:
        train, test = ({"x": data.downscale(part["x"], config.side), "y": part["y"]} for part in (train, test))
    settings = {}
    for share, rounds in zip(config.similarities, config.rounds, strict=True):
        key, count = jax.random.key(0), config.num_clients
        owner = data.partition.similarity(key, train["y"], num_clients=count, similarity=share)
        population = data.by_owner(train, owner, num_classes=dataset.num_classes)
        settings[titled(share)] = {"train": population, "rounds": rounds}
    methods = {label(name, e): {"method": name, "epochs": e} for name in METHODS for e in config.epochs}
    sgd = {
        "method": lambda work, learning_rate, **options: algorithms.fedsgd(
            work, learning_rate=learning_rate, **options
        ),
        "work": lambda loss: local.gradient(loss, chunk_size=config.examples),
        "grid": {"learning_rate": config.sgd_learning_rates},
    }
    result = experiment.compare(
        "scaffold_similarity",
        config,
        {"SGD": sgd} | methods,
        config.model,
        train,
        test,
        rounds=max(config.rounds),
        settings=settings,
        grid={"learning_rate": config.learning_rates},
        pick=lambda grid: run.quickest_setting(grid, "accuracy", config.target).index,
        sampler=lambda work, cohort: sampling.equally_weighted(sampling.uniform(cohort, steps=work.steps)),
        batch_size=config.examples // config.batches,
        client_map=experiment.client_map(),
        **config.named("cohort", "every", "mu", "target"),
    )
    paper = {(label(name, e), titled(0)): rounds for name, row in PAPER.items() for e, rounds in row.items()}
    paper = {cell: rounds for cell, rounds in paper.items() if result.has(*cell)}
    beside = {"paper, to 50 % on EMNIST": paper} if config.data is None else None
    print(result.table(columns=["round_to_target", "tuned"], beside=beside), "\n")
    report.finish(result.run, summary_of(config, result) | least_similar(config, result))


def summary_of(config: Config, result: report.Comparison) -> dict:
    """The accuracy of every cell and its rounds, which are None if a seed did not reach the target."""
    summary = {"seeds": config.seeds, "target": config.target, "rounds": max(config.rounds), "seconds": result.seconds}
    for method, epochs in [("sgd", 1), *itertools.product(METHODS, config.epochs)]:
        for share in config.similarities:
            name, cell = f"{method}_{epochs}_{100 * share:g}", (label(method, epochs), titled(share))
            summary |= report.spread(f"{name}_rounds", result.to_target(*cell))
            summary[f"{name}_accuracy"] = result.final(*cell).mean()
    return summary


def least_similar(config: Config, result: report.Comparison) -> dict:
    """Plots accuracy, and rounds by local epochs, for the least similar clients; returns whether the claim holds."""
    least, epochs = titled(min(config.similarities)), sorted(config.epochs)
    longest = [label(name, epochs[-1]) for name in METHODS]
    result.figure(result.folder / "accuracy.png", methods=[*longest, "SGD"], settings=[least])
    rounds = {name: np.array([result.to_target(label(name, e), least).mean() for e in epochs]) for name in METHODS}
    plot.plot_curves(
        result.folder / "rounds.png",
        {METHODS[name]: (epochs, found) for name, found in rounds.items()},
        xlabel="local epochs a round",
        ylabel=f"rounds to {100 * config.target:.0f} % test accuracy",
        title=f"{least}, {config.cohort} of {config.num_clients} clients a round",
        reference={"SGD": sgd} if np.isfinite(sgd := result.to_target("SGD", least).mean()) else {},
    )
    comparable = np.all(np.isfinite(rounds["fedavg"])) and len(epochs) > 1
    return {
        # A method that never reached the target counts as slower than one that did.
        "scaffold_needs_fewer": np.all(rounds["scaffold"] < np.nan_to_num(rounds["fedavg"], nan=np.inf)),
        "fedavg_needs_more_with_epochs": np.all(np.diff(rounds["fedavg"]) >= 0) if comparable else None,
        "accuracy": result.final(longest[0], least).mean(),
    }


def label(method: str, epochs: int) -> str:
    """The name of a row; SGD takes one step a round."""
    return f"{METHODS[method]}, E = {epochs}" if method in METHODS else "SGD"


def titled(similarity: float) -> str:
    """The name of a setting."""
    return f"{100 * similarity:g} % similarity"


if __name__ == "__main__":
    experiment.cli(main, Config, smoke=SMOKE, join=True)
