"""Personal models: pFedMe, Per-FedAvg, Ditto and APFL beside FedAvg and clients that train alone.

Claim: pFedMe's personal models are better than Per-FedAvg's model after a local step, and that is better than FedAvg's
model, which has to serve all clients.

Source: Dinh et al. 2020 (arXiv:2006.08848), section 5 and the commands of its repository: multinomial logistic
regression; batches of 20, 20 local steps; MNIST over 20 clients of two digits each, 5 of them a round, and
Synthetic(.5, .5) over 100 clients, 10 of them a round; pFedMe with K = 5, lambda = 15 (20 for Synthetic), beta = 1.
Per-FedAvg: Fallah et al. 2020 (arXiv:2002.07948), evaluated after one local step. Ditto: Li et al. 2021
(arXiv:2012.04221). APFL: Deng et al. 2020 (arXiv:2003.13461). Accuracy is over all clients' test examples together, a
quarter of MNIST's training images and a tenth of Synthetic.

Differences: 200 rounds instead of 800, and only the clients of a round train. Each method has its best setting by final
test accuracy, which flatters all: of four learning rates; for pFedMe of three times three with eta lambda below 1; for
Ditto and APFL of four times two. The script says which settings lie at an end of their grid.

Command: python -m jfed personalisation  # 11 minutes on two CPU cores; needs the MNIST files

Expected: on MNIST, pFedMe's own models reach 96 %.
"""

import dataclasses
from typing import Any, Literal

import jax
import jax.numpy as jnp
import optax

from jfed import data, experiment, local, report, run, sampling

METHODS = ("alone", "FedAvg", "Per-FedAvg", "pFedMe", "Ditto", "APFL")
TITLES = {"mnist": "MNIST, two digits a client", "synthetic": "Synthetic(.5, .5)"}
STRENGTHS = {"mnist": 15.0, "synthetic": 20.0, "data": 15.0}  # pFedMe's lambda
KINDS = ("global", "adapted")  # the global model, and that after a local step
DECIDES = {"FedAvg": "global", "Per-FedAvg": "adapted"}  # the model whose accuracy counts; for others their own


@dataclasses.dataclass(frozen=True)
class Config(experiment.DataOptions):
    """Settings."""

    seeds: int = 3
    rounds: int = 200
    every: int = 20  # rounds between evaluations
    steps: int = 20  # local steps, the same for clients of any size
    batch_size: int = 20
    sets: tuple[Literal["mnist", "synthetic"], ...] = ("mnist", "synthetic")  # synthetic needs no files
    methods: tuple[Literal["alone", "FedAvg", "Per-FedAvg", "pFedMe", "Ditto", "APFL"], ...] = METHODS
    learning_rates: tuple[float, ...] = (0.01, 0.03, 0.1, 0.3)  # to try for all methods except pFedMe
    pfedme_rates: tuple[float, ...] = (0.003, 0.01, 0.03)  # to try for pFedMe (eta); times lambda they must be below 1
    personal_rates: tuple[float, ...] = (0.03, 0.1, 0.3)  # to try for pFedMe's K inner steps
    strengths: tuple[float, ...] = (0.1, 1.0)  # to try for Ditto (lambda)
    alphas: tuple[float, ...] = (0.5, 0.75)  # to try for APFL: the share of a client's own model
    adapting: float = 0.03  # learning rate of the local step before evaluation, and Per-FedAvg's alpha
    model: str = "logistic_regression"  # a name as in `jfed compare`, or net.py:Net


SMOKE = {
    "rounds": 4,
    "every": 2,
    "sets": ("synthetic",),
    "methods": ("FedAvg", "pFedMe"),
    "learning_rates": (0.03,),
    "pfedme_rates": (0.03,),
    "personal_rates": (0.03,),
}


def mnist(config: Config) -> dict[str, Any]:
    """Twenty clients of two digits each."""
    train, _ = data.fashion_small() if config.smoke else data.mnist(download=config.download)
    owner = data.partition.classes(jax.random.key(0), train["y"], num_clients=20, classes_per_client=2)
    population = data.by_owner(train, owner, num_classes=10)
    kept, held = data.split(population, 0.75, key=jax.random.key(1))
    return {"train": kept, "test": held, "cohort": 5}


def given(config: Config, dataset: experiment.ClassificationData) -> dict[str, Any]:
    """The clients of `--data`, or else twenty of two classes each; they are split and drawn as MNIST's are."""
    population = config.population(dataset, num_clients=20, partition="classes:2")
    kept, held = data.split(population, 0.75, key=jax.random.key(1))
    return {"train": kept, "test": held, "cohort": min(5, len(population.size))}


def synthetic(config: Config) -> dict[str, Any]:
    """A hundred clients whose true models and inputs differ."""
    num_clients, factor = (20, 1) if config.smoke else (100, 5)
    train, test = data.synthetic(jax.random.key(0), 0.5, 0.5, num_clients=num_clients, size_factor=factor)
    return {"train": train, "test": test, "cohort": 10}


def main(config: Config) -> None:
    """Trains every method on both data sets, then shows accuracies of global and personal models."""
    config.refuse_beside("data", "sets")
    dataset = config.given_dataset()
    if dataset is None:
        titles, tasks = TITLES, {name: {"mnist": mnist, "synthetic": synthetic}[name](config) for name in config.sets}
    else:
        titles, tasks = {"data": dataset.name}, {"data": given(config, dataset)}
    pfedme = {"learning_rate": config.pfedme_rates, "personal_learning_rate": config.personal_rates}
    strengths = {titles[name]: {"strength": STRENGTHS[name]} for name in tasks}
    methods = {
        "alone": {"method": "local_only"},
        "FedAvg": {"method": "fedavg"},
        "Per-FedAvg": {"method": "perfedavg_hf", "alpha": config.adapting},
        "pFedMe": {"method": "pfedme:inner_steps=5", "grid": pfedme, "settings": strengths},
        "Ditto": {"method": "ditto", "grid": {"strength": config.strengths}},
        "APFL": {"method": "apfl", "grid": {"alpha": config.alphas}},
    }

    def evaluate(algorithm, state, examples, train, loss, metrics, decides):
        """Accuracy over all test examples of the global model, of that after a local step, and of personal models."""
        params, share = algorithm.params(state), examples.size / jnp.sum(examples.size)
        work = local.sgd(loss, optax.sgd(config.adapting), batch_size=config.batch_size)
        each = {
            "global": run.evaluate_clients(metrics, params, examples),
            "adapted": run.evaluate_adapted(metrics, work, params, train, examples, jax.random.key(7), steps=1),
        }
        if algorithm.personal is not None:
            each["own"] = run.evaluate_clients(metrics, state, examples, personal=algorithm.personal)
        means = {kind: jnp.sum(jnp.where(share > 0, share * x["accuracy"], 0.0)) for kind, x in each.items()}
        return {f"{kind}_accuracy": means[kind] for kind in KINDS} | {"accuracy": means[decides]}

    result = experiment.compare(
        "personalisation",
        config,
        {name: methods[name] | {"decides": DECIDES.get(name, "own")} for name in config.methods},
        config.model,
        settings={titles[name]: task for name, task in tasks.items()},
        grid={"learning_rate": config.learning_rates},
        sampler=lambda cohort: sampling.uniform(cohort, steps=lambda size: jnp.full(size.shape, config.steps)),
        evaluate=evaluate,
        client_map=experiment.client_map(),
        **config.named("rounds", "every", "batch_size") | next(iter(tasks.values())),
    )
    summary: dict[str, Any] = {"seeds": config.seeds}
    for where in tasks:
        result.figure(result.folder / f"{where}.png", settings=[titles[where]])
        for name in config.methods:
            summary |= report.spread(f"{where}_{name}", result.final(name, titles[where]))
    print("Test accuracy is that of own models; for FedAvg of the global one, for Per-FedAvg after a step.")
    print(result.table(columns=["accuracy", *(f"{kind}_accuracy" for kind in KINDS), "tuned"]), "\n")
    report.finish(result.run, summary)


if __name__ == "__main__":
    experiment.cli(main, Config, smoke=SMOKE, join=True)
