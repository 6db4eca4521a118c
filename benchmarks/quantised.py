"""A language model with frozen weights of 32, 8 and 4 bits: its size, its perplexity, and what LoRA learns on it.

Claim: 8 bits keep the perplexity, and LoRA learns with 8 and with 4.

Four of Shakespeare's roles take two Adam steps of 4 x 64 tokens in each of five rounds, with rank 8 on query and value.
The perplexity is that of 64 held-out examples of theirs.

Command: python benchmarks/quantised.py  # needs the extra "quantised"; five minutes on two CPU cores

Expected: the table in docs/results/pretrained.md.
"""

import argparse
import math
import statistics
import time
from typing import Any

import jax
import jax.numpy as jnp
import numpy as np
import optax

from jfed import algorithms, core, data, local, models, report, run, sampling, tree

CLIENTS, STEPS, BATCH, LENGTH, ROUNDS, HELD_OUT = 4, 2, 4, 64, 5, 64


def measured(name: str, bits: int | None, train: core.Population, test: core.Tree) -> dict[str, Any]:
    """The row of one precision."""
    model = models.lora(*models.pretrained(name, bits=bits), rank=8, alpha=16)

    def perplexity(params: core.Tree) -> float:
        return math.exp(run.evaluate(models.metrics(model), params, test, batch_size=8)["loss"])

    fedavg = algorithms.fedavg(local.sgd(models.cross_entropy(model), optax.adam(3e-3), batch_size=BATCH))
    sampler = sampling.full(steps=lambda size: jnp.full_like(size, STEPS))
    start = model.init(jax.random.key(0))
    state, seconds = fedavg.init(start), []
    for key in jax.random.split(jax.random.key(1), ROUNDS):
        began = time.perf_counter()
        state, _ = jax.block_until_ready(run.scan_rounds(fedavg, sampler, train, state, key, rounds=1))
        seconds.append(time.perf_counter() - began)
    return {
        "bits": bits or 32,
        "model, MB": tree.nbytes(model.frozen) / 1e6,
        "perplexity": perplexity(start),
        "after LoRA": perplexity(fedavg.params(state)),
        "round, s": statistics.median(seconds[1:]),
    }


def main(name: str) -> None:
    """Prints a row for each precision."""
    texts = data.read_texts(data.speeches(roles=CLIENTS), data.tokenizer(name), length=LENGTH, client="role", pack=True)
    is_held_out = np.random.default_rng(0).permutation(len(texts.examples["y"])) < HELD_OUT
    train = data.by_owner(texts.examples, np.where(is_held_out, -1, np.asarray(texts.owner)))
    test = jax.tree.map(lambda x: x[is_held_out], texts.examples)
    print(report.table(name, [measured(name, bits, train, test) for bits in (None, 8, 4)]))


if __name__ == "__main__":
    parser = argparse.ArgumentParser(description=__doc__.partition("\n")[0])
    parser.add_argument("--model", default="HuggingFaceTB/SmolLM2-135M", help="a name on huggingface.co, or a folder")
    main(parser.parse_args().model)
