"""Recovers images from what clients send, under several defences.

Claim: from the plain gradient of one image, or from the update of several local steps, an attacker recovers the image.
Clipping, and sending only the largest tenth of the numbers, do not stop it. Noise does, at a level that costs no
accuracy. In the sum of ten clients, shapes remain.

Source: the attack is that of Geiping et al. 2020 (arXiv:2003.14053). Data: Fashion-MNIST, the images that come with
jfed. Model: two convolutions with tanh, at its initial values, where attacks work best. The attacker knows the labels,
and differentiates the client's own `local.train`.

Accuracy is that of FedAvg with the defence as its uplink, with 100 clients, 20 a round.

Command: python -m jfed gradient_inversion  # 6 minutes on two CPU cores

Expected: above 60 dB from a plain gradient.
"""

import dataclasses
import functools
import math
from collections.abc import Callable, Mapping
from typing import Any, NamedTuple

import jax
import jax.numpy as jnp
import numpy as np
import optax
from jax import lax

from jfed import (
    algorithms,
    compress,
    core,
    data,
    experiment,
    local,
    models,
    plot,
    privacy,
    report,
    run,
    sampling,
)


class Defence(NamedTuple):
    """What is done to an update before the server sees it."""

    uplink: optax.GradientTransformation | None = None
    local_steps: int = 1
    together: int = 1  # images whose mean gradient is sent


DEFENCES = {
    "plain gradient": Defence(),
    "5 local steps": Defence(local_steps=5),
    "clipped": Defence(privacy.local_gaussian(clip=1.0, noise=0.0)),
    "top 10 %": Defence(compress.over_tree(compress.top_k(0.1))),
    "top 1 %": Defence(compress.over_tree(compress.top_k(0.01))),
    "signs": Defence(compress.scaled_sign()),
    "noise .001": Defence(privacy.local_gaussian(clip=1.0, noise=0.001)),
    "noise .01": Defence(privacy.local_gaussian(clip=1.0, noise=0.01)),
    "noise .1": Defence(privacy.local_gaussian(clip=1.0, noise=0.1)),
    "sum of 10": Defence(together=10),
}


@dataclasses.dataclass(frozen=True)
class Config(experiment.DataOptions):
    """Settings."""

    defences: tuple[str, ...] = tuple(DEFENCES)
    victims: int = 4  # images to recover under each defence
    steps: int = 1000  # of each search
    rounds: int = 40  # of FedAvg, for the accuracy under each defence
    learning_rate: float = 0.1
    model: str | None = None  # in place of the smooth CNN: a name as in `jfed compare`, or net.py:Net
    num_clients: int = 100  # of FedAvg, of which a fifth train in a round


SMOKE = {"defences": ("noise .01",), "victims": 2, "steps": 20, "rounds": 2}


def smooth_cnn(image_shape: tuple[int, ...], num_classes: int) -> models.Model:
    """Two convolutions with tanh, and a linear layer: 9,814 parameters for Fashion-MNIST."""
    height, width, channels = image_shape
    features = math.ceil(height / 4) * math.ceil(width / 4) * 12
    shapes: dict[str, tuple[int, ...]] = {"c1": (5, 5, channels, 12), "b1": (12,), "c2": (5, 5, 12, 12), "b2": (12,)}
    shapes |= {"w": (features, num_classes), "b": (num_classes,)}

    def init(key: jax.Array) -> core.Tree:
        keys = dict(zip(shapes, jax.random.split(key, len(shapes)), strict=True))
        glorot = jax.nn.initializers.glorot_uniform()
        return {name: glorot(keys[name], s) if len(s) > 1 else jnp.zeros(s) for name, s in shapes.items()}

    def apply(params: core.Tree, x: jax.Array) -> jax.Array:
        x = x.reshape(-1, *image_shape)
        for layer in "12":
            x = lax.conv_general_dilated(
                x, params[f"c{layer}"], (2, 2), "SAME", dimension_numbers=("NHWC", "HWIO", "NHWC")
            )
            x = jnp.tanh(x + params[f"b{layer}"][None, None, None])
        return x.reshape(len(x), -1) @ params["w"] + params["b"][None]

    return models.from_pair(init, apply)


def recovered(defence: Defence, config: Config, model: models.Model, train: dict) -> tuple[jax.Array, jax.Array]:
    """The victims' images as the attacker finds them, and their quality in dB."""
    count, size = config.victims, defence.together
    images = jnp.asarray(train["x"][: count * size]).reshape(count, size, *train["x"].shape[1:])
    labels = jnp.asarray(train["y"][: count * size]).reshape(count, size)
    params, optimizer = model.init(jax.random.key(0)), optax.sgd(config.learning_rate)
    work = local.sgd(models.cross_entropy(model), optimizer, batch_size=size, epochs=defence.local_steps)

    def update(images: jax.Array, labels: jax.Array) -> core.Tree:
        trained = local.train(work, params, {"x": images, "y": labels}, jax.random.key(0))
        return optax.tree.scale(1 / config.learning_rate, optax.tree.sub(params, trained))

    def attack(images: jax.Array, labels: jax.Array, key: jax.Array) -> tuple[jax.Array, jax.Array]:
        sent = update(images, labels)
        if defence.uplink is not None:
            uplink = optax.with_extra_args_support(defence.uplink)
            message, _ = uplink.update(sent, uplink.init(params), params, key=key, round=0)
            sent = compress.decode(message)

        def simulate(images: jax.Array) -> core.Tree:  # compares only numbers that were sent
            return jax.tree.map(lambda s, u: jnp.where(s == 0, 0.0, u), sent, update(images, labels))

        found = privacy.attacks.invert(sent, simulate, images.shape, key, steps=config.steps)
        if defence.together > 1:
            found = privacy.attacks.matched(found, images)
        return found[0], privacy.attacks.psnr(found, images)[0]

    return jax.jit(jax.vmap(attack))(images, labels, jax.random.split(jax.random.key(1), count))


def accuracy(defence: Defence, config: Config, model: models.Model, train: dict, test: dict) -> float:
    """The test accuracy of FedAvg under the defence."""
    owner = data.partition.iid(jax.random.key(0), len(train["y"]), num_clients=config.num_clients)
    population = data.by_owner(train, owner)
    work = local.sgd(models.cross_entropy(model), optax.sgd(config.learning_rate), batch_size=10)
    client_map, place = experiment.over_devices(experiment.client_map())
    fedavg = algorithms.fedavg(work, uplink=defence.uplink, num_clients=config.num_clients, client_map=client_map)
    state, population, key = place((fedavg.init(model.init(jax.random.key(0))), population, jax.random.key(2)))
    sampler = sampling.uniform(max(config.num_clients // 5, 1), steps=work.steps)
    state, _ = run.scan_rounds(fedavg, sampler, population, state, key, rounds=config.rounds)
    return float(run.evaluate(models.metrics(model), fedavg.params(state), test)["accuracy"])


def main(config: Config) -> None:
    """Attacks and trains under each defence, then shows a table and the images."""
    if odd := set(config.defences) - set(DEFENCES):
        raise ValueError(f"gradient_inversion(defences={sorted(odd)}): choose among {', '.join(DEFENCES)}.")
    dataset = config.dataset("fashion_small")
    dataset.require_images()
    train, test, shape = dataset.train, dataset.test, dataset.train["x"].shape[1:]
    most = len(train["y"]) // max(DEFENCES[name].together for name in config.defences)
    if config.victims > most:
        raise ValueError(f"gradient_inversion(victims={config.victims}): the images suffice for {most}; give fewer.")
    model = dataset.model(config.model) if config.model else smooth_cnn(shape, dataset.num_classes)
    shown = shape[:2] if shape[2] == 1 else shape

    def cell(name: str) -> dict[str, Any]:
        images, quality = recovered(DEFENCES[name], config, model, train)
        pixels = np.round(255 * np.asarray(images)).astype(int).reshape(config.victims, *shown)
        return {
            "images": pixels.tolist(),
            "psnr": np.asarray(quality, float).tolist(),
            "accuracy": accuracy(DEFENCES[name], config, model, train, test),
        }

    cells: dict[str, Callable[[], dict]] = {name: functools.partial(cell, name) for name in config.defences}
    whole, results = experiment.over_cells("gradient_inversion", config, cells, deal=True)
    rows: list[Mapping[str, Any]] = [
        {
            "the server sees": name,
            "recovered, mean": f"{np.mean(found['psnr']):.1f} dB",
            "best": f"{np.max(found['psnr']):.1f} dB",
            "accuracy of FedAvg": f"{100 * found['accuracy']:.1f} %",
        }
        for name, found in results.items()
    ]
    print(report.table(f"Images recovered from {config.victims} clients", rows), "\n")
    images = {"images": np.reshape(train["x"][: config.victims], (-1, *shown))}
    plot.plot_images(
        whole.folder / "images.png",
        images | {name: np.array(found["images"]) / 255 for name, found in results.items()},
        captions={name: [f"{one:.0f} dB" for one in found["psnr"]] for name, found in results.items()},
        title="What an attacker recovers",
    )
    summary = {f"{name}, dB": float(np.mean(found["psnr"])) for name, found in results.items()}
    report.finish(whole, summary | {f"{name}, accuracy": found["accuracy"] for name, found in results.items()})


if __name__ == "__main__":
    experiment.cli(main, Config, smoke=SMOKE, join=True)
