"""Accuracy against bytes: whole models at the clients, networks cut after each layer, or all data sent.

Claim: a network that is cut near its input sends three times as much as FedAvg, since activations are larger than
images, and the server can recover the images from them. With one upper part that learns from all clients in turn, it is
also more accurate. Sending all images once costs least.

Source: SplitFed, Thapa et al. 2020 (arXiv:2004.12088). Its version 1 trains the same model as FedAvg, whatever the cut;
its version 2, with one upper part at the server, is measured for each cut and sends as much. The data are 10,000 images
of Fashion-MNIST that come with jfed, for 50 clients (Dirichlet(1) over kinds of clothing).

Command: python -m jfed split_costs  # 8 minutes on two CPU cores

Expected: 81 % with FedAvg after 40 rounds.
"""

import dataclasses
import functools
import math
from collections.abc import Callable, Mapping
from typing import Any, Literal

import jax
import jax.numpy as jnp
import numpy as np
import optax

from jfed import algorithms, clients, core, data, experiment, local, models, plot, report, run, sampling, vertical
from jfed.models import layers
from jfed.privacy import attacks

Cut = Literal["convolution 1", "convolution 2", "dense 1"]
CUTS: tuple[Cut, ...] = ("convolution 1", "convolution 2", "dense 1")  # what clients hold the network up to


@dataclasses.dataclass(frozen=True)
class Config(experiment.DataOptions):
    """Settings."""

    seeds: int = 1
    num_clients: int = 50
    cohort: int = 10  # clients a round
    rounds: int = 40
    batch_size: int = 20
    learning_rate: float = 0.05
    images: int = 8  # to recover from the activations of each cut
    steps: int = 500  # of this search
    cuts: tuple[Cut, ...] = CUTS


SMOKE = {"num_clients": 50, "cohort": 2, "rounds": 2, "images": 1, "steps": 5, "cuts": ("dense 1",)}


def block(inputs: int, outputs: int) -> models.Model:
    """A convolution, ReLU, and half the height and width."""
    return models.from_pair(
        layers.initialiser(lambda keys: layers.new_conv(keys, 5, inputs, outputs)),
        lambda params, x: jax.nn.relu(models.max_pool(layers.conv(params, x))),
    )


def dense(inputs: int, outputs: int) -> models.Model:
    """A dense layer and ReLU."""
    inner = models.mlp(inputs, outputs)
    return models.from_pair(inner.init, lambda params, x: jax.nn.relu(inner.apply(params, x)))


def cut(after: Cut, image: tuple[int, ...] = (28, 28, 1), num_classes: int = 10) -> vertical.Split:
    """The network for images of a shape, with its lower part, up to a layer, at the clients."""
    height, width, channels = image
    shapes = (height // 2, width // 2, 16), (height // 4, width // 4, 32), (128,)
    parts = block(channels, 16), block(16, 32), dense(math.prod(shapes[1]), 128), models.mlp(128, num_classes)
    place = CUTS.index(after) + 1
    lower, upper = models.chain(*parts[:place]), models.chain(*parts[place:])
    shape = shapes[place - 1]

    def flat(params: core.Tree, x: jax.Array) -> jax.Array:
        return lower.apply(params, x).reshape(x.shape[0], -1)

    def unflat(params: core.Tree, x: jax.Array) -> jax.Array:
        return upper.apply(params, x.reshape(-1, *shape))

    def initial(key: jax.Array) -> core.Tree:
        made = models.chain(*parts).init(key)  # the same for every cut
        halves = [{str(j): made[str(i)] for j, i in enumerate(part)} for part in (range(place), range(place, 4))]
        return {"parties": {"x": halves[0]}, "head": halves[1]}

    net = vertical.split({"x": models.from_pair(lower.init, flat)}, models.from_pair(upper.init, unflat))
    return net._replace(init=initial)


def main(config: Config) -> None:
    """Trains each way, then shows a table and two plots."""
    dataset = config.dataset("fashion_small")
    dataset.require_images()
    train, test, image = dataset.train, dataset.test, dataset.train["x"].shape[1:]
    cut_after = functools.partial(cut, image=image, num_classes=dataset.num_classes)
    owner = data.partition.dirichlet(jax.random.key(0), train["y"], num_clients=config.num_clients, alpha=1.0)
    population = data.by_owner(train, owner, num_classes=dataset.num_classes)
    everything = data.population(train, [len(train["y"])])
    optimizer = optax.sgd(config.learning_rate)
    options: dict[str, Any] = {"batch_size": config.batch_size}

    def curve(net: vertical.Split, method: core.Algorithm, rows: core.Population, sampler: core.Sampler) -> dict:
        """Accuracy and bytes every few rounds, means over seeds, and the last model."""
        runs = [one_seed(seed, net, method, rows, sampler) for seed in range(config.seeds)]
        means = {name: np.mean([one[name] for one in runs], axis=0).tolist() for name in ("bytes", "accuracy")}
        return means | {"params": runs[-1]["params"]}

    def one_seed(
        seed: int, net: vertical.Split, method: core.Algorithm, rows: core.Population, sampler: core.Sampler
    ) -> dict:

        @jax.jit
        def accuracy(params: core.Tree) -> jax.Array:
            return jnp.mean(net.apply(params, test).argmax(1) == test["y"])

        keys = jax.random.split(jax.random.key(seed))
        state, sent, found = method.init(net.init(keys[0])), 0.0, [(0.0, 1 / dataset.num_classes)]
        every = max(config.rounds // 10, 1)
        for first in range(0, config.rounds, every):
            last = min(first + every, config.rounds)
            state, metrics = run.scan_rounds(
                method, sampler, rows, state, jax.random.key(2), rounds=last - first, start=first
            )
            traffic = metrics["traffic"]
            sent += float(np.sum(np.asarray(traffic.up, float)) + np.sum(np.asarray(traffic.down, float)))
            found.append((sent, float(accuracy(method.params(state)))))
        sent_by, accuracies = zip(*found, strict=True)
        return {"bytes": sent_by, "accuracy": [100 * y for y in accuracies], "params": method.params(state)}

    def psnr(net: vertical.Split, lower: core.Tree) -> float:
        """How well images are recovered from the activations of the trained network, in dB."""

        def activations(images: jax.Array) -> jax.Array:
            return net.send("x", lower, images, jax.random.key(0))

        def one(x: jax.Array, key: jax.Array) -> jax.Array:
            return attacks.invert(activations(x[None]), activations, (1, *image), key, steps=config.steps)[0]

        images = jnp.asarray(test["x"][: config.images])
        found = jax.jit(jax.vmap(one))(images, jax.random.split(jax.random.key(3), len(images)))
        return float(jnp.mean(attacks.psnr(found, images)))

    def split(after: Cut) -> dict:
        net = cut_after(after)
        work = local.sgd(net.loss, optimizer, **options)
        method = algorithms.splitfed_v2(net, optimizer, **options)
        found = curve(net, method, population, sampling.uniform(config.cohort, steps=work.steps))
        return found | {"psnr": psnr(net, found.pop("params")["parties"]["x"])}

    def without(found: dict) -> dict:
        return {name: value for name, value in found.items() if name != "params"}

    def whole() -> dict:
        net = cut_after(CUTS[0])
        work = local.sgd(net.loss, optimizer, **options)
        method = algorithms.fedavg(work, client_map=experiment.client_map())
        return without(curve(net, method, population, sampling.uniform(config.cohort, steps=work.steps)))

    def sent_data() -> dict:
        net = cut_after(CUTS[0])
        work = local.sgd(net.loss, optimizer, **options)
        method = algorithms.centralised(work, client_map=clients.lanes(1))
        # As many steps a round as the clients together take.
        share = config.cohort / config.num_clients
        sampler = sampling.full(steps=lambda size: jnp.maximum(work.steps(size) * share, 1).astype(int))
        found = curve(net, method, everything, sampler)
        images = float(train["x"].size + train["y"].size)  # a byte each
        return without(found | {"bytes": [images] * len(found["bytes"])})

    cells: dict[str, Callable] = {"FedAvg": whole, "all data sent": sent_data}
    cells |= {f"split after {after}": functools.partial(split, after) for after in config.cuts}
    folder, results = experiment.over_cells("split_costs", config, cells, deal=True)
    rows: list[Mapping[str, Any]] = [
        {
            "way": name,
            "accuracy, %": f"{found['accuracy'][-1]:.1f}",
            "sent": report.human_bytes(found["bytes"][-1]),
            "images recovered, dB": f"{found['psnr']:.1f}" if "psnr" in found else "",
        }
        for name, found in results.items()
    ]
    print(report.table(f"After {config.rounds} rounds", rows), "\n")
    plot.plot_curves(
        folder.folder / "accuracy.png",
        {name: ([x / 1e6 for x in found["bytes"]], found["accuracy"]) for name, found in results.items()},
        xlabel="megabytes sent",
        ylabel="test accuracy, %",
        title="Accuracy against bytes",
    )
    report.finish(
        folder,
        {f"{name}, {what}": found[what][-1] for name, found in results.items() for what in ("accuracy", "bytes")},
    )


if __name__ == "__main__":
    experiment.cli(main, Config, smoke=SMOKE, join=True)
