"""A published text encoder among clients with few classes each: DistilBERT tells which play a speech is from.

Claim: where each client has two of four classes, factors whose B and head stay with the client (FedSA-LoRA) predict its
held-out examples better than a model that all share, with a tenth of the bytes.

Source: FedSA-LoRA (Guo et al. 2024, arXiv:2410.01463), which shares A alone. Each client is evaluated on its own
held-out examples, so a personal head gains by knowing the client's classes; "local head" shows how much.
`docs/pretrained.md` has the command with the authors' values.

Command: python -m jfed fine_tune_classifier  # several minutes on two CPU cores, and a download of 268 MB

Expected: 75 % by FedSA-LoRA, and 40 % with everything shared.
"""

import dataclasses
import functools
from pathlib import Path
from typing import Any, Literal

import jax
import jax.numpy as jnp
import numpy as np
import optax

from jfed import algorithms, core, data, experiment, local, models, report, sampling

PLAYS = ("coriolanus", "henry-v", "romeo-and-juliet", "the-merry-wives-of-windsor")
LOCAL = {  # the parameters that stay with a client
    "local head": lambda path: path.startswith("head"),
    "FedSA-LoRA": lambda path: path.startswith("head") or path.endswith("/b"),
}


@dataclasses.dataclass(frozen=True)
class Config(experiment.Options):
    """Settings."""

    model: str = "distilbert/distilbert-base-uncased"  # a name on huggingface.co, or a folder
    texts: Path | None = None  # a file or folder for data.read_texts; by default speeches of four plays
    text: tuple[str, ...] = ("text",)  # its column of texts, or the two of a pair
    label: str = "play"  # its column of classes
    length: int = 32  # tokens of an example
    examples: int | None = 800  # drawn from all
    held_out: float = 0.2  # share of each client's examples
    partition: str = "classes:2"  # or "dirichlet:0.5", and so on
    methods: tuple[Literal["FedIT", "local head", "FedSA-LoRA"], ...] = ("FedIT", "local head", "FedSA-LoRA")
    rank: int = 8
    alpha: float = 16.0
    dropout: float = 0.0  # before the LoRA matrices
    num_clients: int = 4  # all train in every round
    rounds: int = 4
    every: int = 2  # rounds between evaluations
    steps: int = 8  # of a client, a round
    batch_size: int = 8
    optimizer: Literal["adam", "sgd"] = "adam"
    learning_rate: float = 1e-3


SMOKE = {"length": 8, "examples": 60, "num_clients": 3, "rounds": 2, "steps": 1, "methods": ("FedSA-LoRA",)}


def main(config: Config) -> None:
    """Fine-tunes by each method, then shows accuracies and bytes, and writes a plot."""
    source = config.texts or [row for row in data.speeches() if row["play"] in PLAYS and len(row["text"]) > 100]
    texts = data.read_texts(source, data.tokenizer(config.model), **config.named("length", "text", "label"))
    if not texts.classes:
        raise ValueError(f"fine_tune_classifier(label={config.label!r}): these are scores; name a column of classes.")
    rows = np.random.default_rng(0).permutation(len(texts.examples["y"]))[: config.examples]
    model, frozen = models.pretrained(config.model, classes=texts.classes)
    small = models.lora(model, frozen, **config.named("rank", "alpha", "dropout"))
    optimizer = getattr(optax, config.optimizer)(config.learning_rate)

    def sampler() -> core.Sampler:
        return sampling.full(steps=lambda size: jnp.full_like(size, config.steps))

    methods = {
        name: functools.partial(algorithms.partially_local, is_local=LOCAL[name]) if name in LOCAL else "fedavg"
        for name in config.methods
    }
    given: dict[str, Any] = config.named("partition", "num_clients", "rounds", "every") | {"sampler": sampler}
    given["work"] = local.sgd(models.cross_entropy(small), optimizer, batch_size=config.batch_size)
    examples = jax.tree.map(lambda x: x[rows], texts.examples)
    result = experiment.compare("fine_tune_classifier", config, methods, small, examples, config.held_out, **given)
    result.figure(result.folder / "accuracy.png")
    print(result.table(columns=["accuracy", "bytes_up"]), "\n")
    report.finish(
        result.run, {name: float(result.final(name).mean()) for name in methods} | {"seconds": result.seconds}
    )


if __name__ == "__main__":
    experiment.cli(main, Config, smoke=SMOKE, join=True)
