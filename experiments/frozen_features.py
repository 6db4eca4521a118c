"""Clients train a linear head on the features of a frozen image model, beside the same head on pixels.

Claim: with few images and skewed labels, published features beat pixels, and clients still send a linear head alone.

Source: DINOv2 (Oquab et al. 2023, arXiv:2304.07193), whose linear evaluation this is. The data are images of
Fashion-MNIST that come with jfed, enlarged from 28 pixels. The model runs once on each image; rounds train the head
alone. Each input has the best of four learning rates on validation data.

Command: python -m jfed frozen_features  # a minute and a half on two CPU cores, and a download of 88 MB

Expected: 81 % on features, and 76 % on pixels.
"""

import dataclasses

import jax
import numpy as np

from jfed import core, experiment, models, report


@dataclasses.dataclass(frozen=True)
class Config(experiment.DataOptions):
    """Settings."""

    seeds: int = 3
    model: str = "facebook/dinov2-small"  # a name on huggingface.co, or a folder
    side: int = 84  # pixels to which images are enlarged; the model was trained on 224
    examples: int = 2000  # to train on; half as many test
    num_clients: int = 20
    partition: str = "dirichlet:0.1"
    rounds: int = 40
    learning_rates: tuple[float, ...] = (0.1, 0.3, 1.0, 3.0)


SMOKE = {"side": 28, "examples": 200, "num_clients": 4, "rounds": 2, "learning_rates": (0.03,)}
AT_ONCE = 50  # images


def shuffled(examples: dict) -> dict:
    """The examples in a fixed random order."""
    order = np.random.default_rng(0).permutation(len(examples["y"]))
    return {name: x[order] for name, x in examples.items()}


def main(config: Config) -> None:
    """Computes the features, trains on them and on pixels, then shows a table and writes a plot."""
    dataset = config.dataset("fashion_small")
    dataset.require_images()
    model, params = models.pretrained(config.model, side=config.side)
    features = jax.jit(model.features)

    def with_features(examples: core.Tree) -> core.Tree:
        found = []
        with report.progress(len(examples["x"]), "features", unit="images") as advance:
            for first in range(0, len(examples["x"]), AT_ONCE):
                found.append(np.asarray(features(params, examples["x"][first : first + AT_ONCE])))
                advance(len(found[-1]))
        return examples | {"x": np.concatenate(found)}

    train, test = dataset.train, dataset.test
    if config.data is not None:  # a folder is sorted by class, so its first images would lack some
        train, test = (shuffled(x) for x in (train, test))
    train, test = (
        {name: x[:n] for name, x in part.items()}
        for part, n in ((train, config.examples), (test, config.examples // 2))
    )
    methods = {
        "pixels": {"method": "fedavg"},
        "features": {"method": "fedavg", "train": with_features(train), "test": with_features(test)},
    }
    given = config.named("num_clients", "partition", "rounds") | {"tune": {"learning_rate": config.learning_rates}}
    result = experiment.compare("frozen_features", config, methods, "logistic_regression", train, test, **given)
    result.figure(result.folder / "accuracy.png")
    print(result.table(), "\n")
    report.finish(
        result.run, {name: float(result.final(name).mean()) for name in methods} | {"seconds": result.seconds}
    )


if __name__ == "__main__":
    experiment.cli(main, Config, smoke=SMOKE, join=True)
