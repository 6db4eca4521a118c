"""A pretrained language model that clients fine-tune by LoRA: distilgpt2 among Shakespeare's roles, or your own.

Claim: LoRA matrices of 0.2 % of the model's bytes lower its perplexity on held-out speeches in every round.

Source: FedIT (Zhang et al. 2023, arXiv:2305.05644); the other methods are those of `jfed.algorithms.ranks`. Their
clients have the whole, half and a quarter of the rank, in turn. `docs/pretrained.md` has the command with FlowerTune's
values.

Command: python -m jfed fine_tune_lm  # two minutes on two CPU cores, and a download of 353 MB

Expected: a perplexity of 191 after three rounds, from 285.
"""

import dataclasses
import functools
from collections.abc import Callable
from pathlib import Path
from typing import Any, Literal

import jax
import jax.numpy as jnp
import numpy as np
import optax

from jfed import algorithms, core, data, experiment, local, models, report, run, sampling


@dataclasses.dataclass(frozen=True)
class Config(experiment.Options):
    """Settings."""

    model: str = "distilbert/distilgpt2"  # a name on huggingface.co, or a folder
    dtype: Literal["float32", "bfloat16"] = "float32"
    texts: Path | None = None  # a file or folder for data.read_texts; by default Shakespeare's longest roles
    text: str = "text"  # its column of texts, questions or conversations
    answer: str | None = None  # its column of answers, which alone are learned
    client: str | None = None  # its column of clients; without one, examples are assigned at random
    length: int = 32  # tokens of an example
    held_out: int = 128  # examples to evaluate on
    methods: tuple[Literal["fedavg", "hetlora", "flexlora", "flora", "fedex_lora"], ...] = ("fedavg",)
    rank: int = 8
    alpha: float = 16.0
    num_clients: int = 20
    cohort: int = 20  # clients a round
    rounds: int = 3
    steps: int = 1  # of a client, a round
    batch_size: int = 8
    learning_rate: float = 3e-3  # of the clients' Adam
    last_rate: float | None = None  # the rate falls to it along a cosine over the rounds
    bits: Literal[4, 8] | None = None  # of the frozen matrices
    context: str | None = None  # the column of texts that follows each question, such as Alpaca's "input"


SMOKE = {"length": 8, "held_out": 8, "num_clients": 2, "cohort": 2, "rounds": 2, "batch_size": 2}


def main(config: Config) -> None:
    """Fine-tunes by each method, then shows perplexities and bytes, and writes a plot."""
    train, test = clients_of(config)
    model, frozen = models.pretrained(config.model, **config.named("dtype", "bits"))
    small = models.lora(model, frozen, rank=config.rank, alpha=config.alpha)
    metrics = models.metrics(small)

    def perplexity(params: core.Tree) -> dict[str, jax.Array]:
        found = run.evaluate(metrics, params, test, batch_size=config.batch_size)
        return found | {"perplexity": jnp.exp(found["loss"])}

    falls = optax.cosine_decay_schedule(
        1.0, config.rounds, (config.last_rate or config.learning_rate) / config.learning_rate
    )
    optimizer = optax.chain(optax.adam(config.learning_rate), local.scale_by_round(falls))
    work = local.sgd(models.cross_entropy(small), optimizer, batch_size=config.batch_size)
    ranks = [max(config.rank >> (i % 3), 1) for i in range(len(train.size))]

    def method(name: str) -> str | Callable:
        return name if name == "fedavg" else functools.partial(getattr(algorithms, name), ranks=ranks)

    before = float(perplexity(small.init(jax.random.key(0)))["perplexity"])
    given: dict[str, Any] = {"work": work, "rounds": config.rounds, "metric": "perplexity"}
    given["sampler"] = lambda: sampling.uniform(config.cohort, steps=lambda size: jnp.full_like(size, config.steps))
    given["evaluate"] = lambda algorithm, state: perplexity(algorithm.params(state))
    methods = {name: method(name) for name in config.methods}
    result = experiment.compare("fine_tune_lm", config, methods, small, train, test, **given)
    result.figure(result.folder / "perplexity.png")
    curves = {(name, ""): ", ".join(f"{x:.1f}" for x in result[name]["perplexity"].mean(0)[-5:]) for name in methods}
    print(f"Perplexity of the published model: {before:.1f}\n")
    print(result.table(columns=["perplexity", "bytes_up"], beside={"last evaluations": curves}), "\n")
    summary = {f"{name}_perplexity": float(result.final(name).mean()) for name in methods}
    report.finish(result.run, summary | {"perplexity_before": before, "seconds": result.seconds})


def clients_of(config: Config) -> tuple[core.Population, core.Tree]:
    """The clients, and examples that none of them has."""
    source = config.texts or data.speeches(roles=config.num_clients)
    columns = config.named("length", "text", "answer") | {"client": config.client if config.texts else "role"}
    if config.context:
        columns["text"] = config.text, config.context
    texts = data.read_texts(source, data.tokenizer(config.model), pack=config.texts is None, **columns)
    count = len(texts.examples["y"])
    if config.held_out >= count:
        raise ValueError(f"fine_tune_lm(held_out={config.held_out}): there are {count} examples; hold out fewer.")
    owner = texts.owner
    if owner is None:
        owner = data.partition.iid(jax.random.key(0), count, num_clients=config.num_clients)
    held = np.random.default_rng(0).permutation(count)[: config.held_out]
    train = data.by_owner(texts.examples, np.where(np.isin(np.arange(count), held), -1, owner), allow_empty=True)
    return train, jax.tree.map(lambda x: x[held], texts.examples)


if __name__ == "__main__":
    experiment.cli(main, Config, smoke=SMOKE)
