"""A round of federated LoRA in jfed, beside the same round in PEFT.

Claim: PEFT takes at least 1.3 times as long.

Four clients take two Adam steps of 4 x 128 tokens, with rank 8 on query and value. PEFT trains the clients in turn on
all cores, without gradient checkpointing, and starts from the adapter that jfed saves. In GPT-2, that is one pair of
rank 16 for the joint matrix of queries, keys and values, so there the losses drift apart.

Command: python benchmarks/lora_round.py  # needs torch, transformers and peft; five minutes on two CPU cores

Expected: the ratios in docs/results/pretrained.md.
"""

import argparse
import itertools
import statistics
import tempfile
from collections.abc import Iterator
from typing import Any

import jax
import optax
from measuring import in_turns, median_ratio

from jfed import algorithms, core, data, local, models, report, run, sampling

CLIENTS, STEPS, BATCH, LENGTH, RATE = 4, 2, 4, 128, 1e-3


def in_jfed(model: models.Part, start: core.Tree, examples: core.Tree) -> Iterator[float]:
    """Yields the training loss of each round."""
    work = local.sgd(models.cross_entropy(model), optax.adam(RATE), batch_size=BATCH)
    fedavg, population = algorithms.fedavg(work), data.population(examples, [STEPS * BATCH] * CLIENTS)
    state, sampler = fedavg.init(start), sampling.full(steps=work.steps)
    for number in itertools.count():
        state, history = run.scan_rounds(fedavg, sampler, population, state, jax.random.key(number), rounds=1)
        yield float(history["loss"][0])


def in_peft(model: models.Part, start: core.Tree, examples: core.Tree) -> Iterator[float]:
    """Yields the training loss of each round."""
    import peft
    import torch

    with tempfile.TemporaryDirectory() as folder:
        models.save_adapter(folder, model, start)
        network = peft.AutoPeftModelForCausalLM.from_pretrained(folder, is_trainable=True, dtype=torch.float32).eval()
    trained = [parameter for parameter in network.parameters() if parameter.requires_grad]
    inputs, labels = (torch.tensor(examples[name]).long().reshape(CLIENTS, STEPS, BATCH, LENGTH) for name in "xy")
    at_server = torch.nn.utils.parameters_to_vector(trained).detach()
    while True:
        results, losses = [], []
        for client in range(CLIENTS):
            torch.nn.utils.vector_to_parameters(at_server.clone(), trained)
            adam = torch.optim.Adam(trained, RATE)
            for x, y in zip(inputs[client], labels[client], strict=True):
                logits = network(input_ids=x, use_cache=False).logits
                loss = torch.nn.functional.cross_entropy(logits.flatten(0, 1), y.flatten())
                adam.zero_grad()
                loss.backward()
                adam.step()
                losses.append(loss.item())
            results.append(torch.nn.utils.parameters_to_vector(trained).detach())
        at_server = torch.stack(results).mean(0)
        yield statistics.mean(losses)


def measured(name: str, turns: int) -> dict[str, Any]:
    """The row of one model."""
    texts = data.read_texts(data.speeches(roles=1), data.tokenizer(name), length=LENGTH, pack=True)
    examples = jax.tree.map(lambda x: x[: CLIENTS * STEPS * BATCH], texts.examples)
    model = models.lora(*models.pretrained(name), rank=8, alpha=16)
    start = model.init(jax.random.key(0))
    ours, theirs = in_jfed(model, start, examples), in_peft(model, start, examples)
    losses: dict[str, float] = {}
    runs = {"jfed": lambda: losses.update(jfed=next(ours)), "PEFT": lambda: losses.update(PEFT=next(theirs))}
    seconds = in_turns(runs, turns)
    row: dict[str, Any] = {"model": name}
    row |= {f"{peer}, s": statistics.median(seconds[peer]) for peer in runs}
    row["PEFT / jfed"] = median_ratio(seconds["PEFT"], seconds["jfed"])
    return row | {f"loss, {peer}": losses[peer] for peer in runs}


if __name__ == "__main__":
    parser = argparse.ArgumentParser(description=__doc__.partition("\n")[0])
    parser.add_argument("--models", nargs="+", default=["distilbert/distilgpt2", "HuggingFaceTB/SmolLM2-135M-Instruct"])
    parser.add_argument("--turns", type=int, default=3)
    given = parser.parse_args()
    print(report.table("A round of LoRA", [measured(name, given.turns) for name in given.models]))
