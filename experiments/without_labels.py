"""Encoders that 539 writers train without labels, evaluated by a linear classifier.

Claim: an encoder that 539 writers train by SimCLR tells digits apart better than pixels do, most clearly if few labels
are known. With BYOL it becomes better than an untrained encoder, and about as good as pixels.

Source: SimCLR: Chen et al. 2020 (arXiv:2002.05709); BYOL: Grill et al. 2020 (arXiv:2006.07733); FedEMA: Zhuang et al.
2022 (arXiv:2204.04385), who train ResNets on CIFAR for 100 rounds; here the encoder is a dense network with one hidden
layer. Projector and predictor normalise over the batch, as in BYOL's paper.

Command: python -m jfed without_labels  # 2 minutes on two CPU cores; needs the MNIST files

Expected: 76 % with 10 labels a digit on the codes of SimCLR.
"""

import dataclasses
import functools
from collections.abc import Callable, Mapping
from typing import Any

import jax
import jax.numpy as jnp
import numpy as np
import optax

from jfed import algorithms, core, data, experiment, local, models, plot, report, run, sampling
from jfed.data import augment
from jfed.local import unlabelled

WAYS = ("pixels", "an untrained encoder", "SimCLR, FedAvg", "BYOL, FedAvg", "BYOL, FedEMA")


@dataclasses.dataclass(frozen=True)
class Config(experiment.DataOptions):
    """Settings."""

    seeds: int = 1
    labels: tuple[int, ...] = (10, 100)  # of each digit, to train the linear classifier
    rounds: int = 60
    cohort: int = 20  # writers a round
    epochs: int = 2
    batch_size: int = 64
    learning_rate: float = 0.003  # of Adam
    temperature: float = 0.2  # of SimCLR
    unseen: int = 5000  # test images
    ways: tuple[str, ...] = WAYS
    model: str = "mlp:256"  # the encoder, with 64 outputs: a name as in `jfed compare`, or net.py:Net
    num_clients: int = 100  # if --data has no clients of its own


SMOKE = {"seeds": 1, "labels": (2,), "rounds": 1, "cohort": 2, "unseen": 100, "ways": WAYS[1::3]}
CODE, HIDDEN = 64, 256  # numbers of a representation, and units of hidden layers


def head() -> models.Model:
    """The projector and the predictor: two dense layers, and between them batch normalisation and a ReLU."""

    def normalised(params: core.Tree, x: jax.Array, key: Any = None, real: jax.Array | None = None) -> jax.Array:
        rows = None if real is None else real[:, None]
        mean, variance = (moment(x, 0, keepdims=True, where=rows) for moment in (jnp.mean, jnp.var))
        x = (x - mean) * jax.lax.rsqrt(variance + 1e-5)
        return jax.nn.relu(params["scale"][None] * x + params["bias"][None])

    between = models.Model(lambda key: {"scale": jnp.ones(HIDDEN), "bias": jnp.zeros(HIDDEN)}, normalised)
    return models.chain(models.mlp(CODE, HIDDEN), between, models.mlp(HIDDEN, CODE))


def main(config: Config) -> None:
    """Trains an encoder in each way, then shows the accuracy of linear classifiers on its codes."""
    if odd := set(config.ways) - set(WAYS):
        raise ValueError(f"without_labels(ways={sorted(odd)}): choose among {', '.join(WAYS)}.")
    dataset = config.given_dataset()
    if dataset is None:
        train, test, writers = data.mnist_by_writer(embedded=config.smoke, download=config.download)
        dataset = experiment.ClassificationData("MNIST", train, test, num_classes=10, clients=writers)
    dataset.require_images()
    train, test = dataset.train, dataset.test
    population = config.population(dataset, num_clients=config.num_clients, partition="iid")
    unseen = {name: values[: config.unseen] for name, values in test.items()}
    encoder, predictor = dataset.model(config.model, outputs=CODE), head()
    projected = models.chain(encoder, head())  # losses compare projections, and classifiers see what is projected
    augmented = augment.chain(augment.crop(0.6), augment.shift(2), augment.hole(7))
    client_map, place = experiment.over_devices(experiment.client_map())
    spread = place(population)
    num_clients = population.size.shape[0]

    def probed(encode: Callable[[jax.Array], jax.Array], key: jax.Array) -> list[float]:
        known = [data.few_of_each(key, train, each=labels) for labels in config.labels]
        return [
            100 * run.linear_probe(encode, few, unseen, num_classes=dataset.num_classes, penalty=0.01) for few in known
        ]

    def learnt(loss: Callable, make: Callable[..., core.Algorithm], key: jax.Array) -> list[float]:
        work = local.sgd(loss, optax.adam(config.learning_rate), batch_size=config.batch_size, epochs=config.epochs)
        method, sampler = make(work, client_map=client_map), sampling.uniform(config.cohort, steps=work.steps)
        keys = jax.random.split(key, 4)
        params = unlabelled.byol_params(projected.init(keys[0]), predictor.init(keys[1]))
        state = place(method.init(params))
        state, _ = run.scan_rounds(method, sampler, spread, state, place(keys[2]), rounds=config.rounds)
        trained = jax.tree.map(np.asarray, method.params(state)["encoder"]["0"])
        return probed(lambda x: encoder.apply(trained, x), keys[3])

    simclr = unlabelled.simclr(
        lambda params, x, key, real: projected.apply(params["encoder"], x, key, real),
        augmented,
        temperature=config.temperature,
    )
    byol = unlabelled.byol(projected.apply, predictor.apply, augmented)
    fedema = functools.partial(algorithms.fedema, num_clients=num_clients)
    ways: dict[str, Callable[[jax.Array], list[float]]] = {
        "pixels": lambda key: probed(lambda x: jnp.asarray(x), jax.random.split(key, 4)[3]),
        "an untrained encoder": lambda key: probed(
            functools.partial(encoder.apply, projected.init(jax.random.split(key, 4)[0])["0"]),
            jax.random.split(key, 4)[3],
        ),
        "SimCLR, FedAvg": functools.partial(learnt, simclr, algorithms.fedavg),
        "BYOL, FedAvg": functools.partial(learnt, byol, functools.partial(fedema, strength=0.0)),
        "BYOL, FedEMA": functools.partial(learnt, byol, fedema),
    }

    def cell(way: Callable[[jax.Array], list[float]]) -> dict[str, Any]:
        return {"accuracy": [way(jax.random.key(seed)) for seed in range(config.seeds)]}

    whole, results = experiment.over_cells(
        "without_labels", config, {name: functools.partial(cell, ways[name]) for name in config.ways}
    )
    found = {name: np.array(cells["accuracy"]) for name, cells in results.items()}
    rows: list[Mapping[str, Any]] = [
        {"codes of": name}
        | {f"{labels} labels a digit": report.mean_and_std(seeds[:, i]) for i, labels in enumerate(config.labels)}
        for name, seeds in found.items()
    ]
    print(report.table("Accuracy of a linear classifier, %", rows), "\n")
    plot.plot_bars(
        whole.folder / "probe.png",
        {
            f"{labels} labels a digit": {name.replace(", ", ",\n"): seeds[:, i] for name, seeds in found.items()}
            for i, labels in enumerate(config.labels)
        },
        ylabel="accuracy, %",
        title="A linear classifier on codes that were learnt without labels",
    )
    summary = {
        f"{name}, {labels} labels": float(seeds[:, i].mean())
        for name, seeds in found.items()
        for i, labels in enumerate(config.labels)
    }
    report.finish(whole, {"seeds": config.seeds} | summary)


if __name__ == "__main__":
    experiment.cli(main, Config, smoke=SMOKE, join=True)
