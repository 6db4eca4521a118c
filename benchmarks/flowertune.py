"""The memory of a round of FlowerTune's setting on a T4, as XLA's GPU compiler estimates it.

Claim: with frozen weights of 4 bits, it takes less than 14 GB.

The model has the sizes of Mistral-7B and computes in bfloat16, with LoRA of rank 32 on query and value. Two of 20
clients take ten Adam steps of 16 x 512 tokens, one client after the other. Nothing runs, so only shapes matter.

Command: python benchmarks/flowertune.py  # needs the compiler that gpus.py names; five minutes on two CPU cores

Expected: the table in docs/results/pretrained.md.
"""

import argparse
import dataclasses
import json
import tempfile
from pathlib import Path
from typing import Any

import gpus
import jax
import jax.numpy as jnp
import numpy as np
import optax
from safetensors.numpy import save_file

from jfed import algorithms, clients, core, data, local, models, report, run, sampling

WIDTH, KEYS, HIDDEN, VOCABULARY = 4096, 1024, 14336, 32768
CONFIG = {"model_type": "mistral", "hidden_size": WIDTH, "num_attention_heads": 32, "num_key_value_heads": 8}
BLOCK = {
    "input_layernorm": (WIDTH,),
    "self_attn.q_proj": (WIDTH, WIDTH),
    "self_attn.k_proj": (KEYS, WIDTH),
    "self_attn.v_proj": (KEYS, WIDTH),
    "self_attn.o_proj": (WIDTH, WIDTH),
    "post_attention_layernorm": (WIDTH,),
    "mlp.gate_proj": (HIDDEN, WIDTH),
    "mlp.up_proj": (HIDDEN, WIDTH),
    "mlp.down_proj": (WIDTH, HIDDEN),
}
CLIENTS, EXAMPLES, LENGTH = 20, 2600, 512


def mistral(
    layers: int, bits: int | None, vocabulary: int = VOCABULARY, mesh: jax.sharding.Mesh | None = None
) -> tuple[models.Pretrained, core.Tree]:
    """Loads a model of one block, and repeats that block."""
    ends = {"model.embed_tokens": (vocabulary, WIDTH), "model.norm": (WIDTH,), "lm_head": (vocabulary, WIDTH)}
    shapes = ends | {f"model.layers.0.{name}": shape for name, shape in BLOCK.items()}
    with tempfile.TemporaryDirectory() as folder:
        tensors = {f"{name}.weight": np.ones(shape, np.float16) for name, shape in shapes.items()}
        save_file(tensors, Path(folder, "model.safetensors"))
        Path(folder, "config.json").write_text(json.dumps(CONFIG | {"num_hidden_layers": 1}))
        model, params = models.pretrained(folder, dtype=jnp.bfloat16, bits=bits, mesh=mesh)
    model = dataclasses.replace(model, architecture=model.architecture._replace(layers=layers))
    return model, params | {f"block_{i}": params["block_0"] for i in range(layers)}


def main(layers: int, bits: int, batch_size: int) -> None:
    """Prints the bytes of the compiled round."""
    (model, frozen), key = mistral(layers, bits), jax.random.key(0)
    tokens = np.ones((CLIENTS * EXAMPLES, LENGTH), np.int32)
    population = data.population({"x": tokens, "y": tokens}, [EXAMPLES] * CLIENTS)
    adapted = models.lora(model, frozen, rank=32, alpha=64)

    def fedavg(frozen: core.Tree) -> core.Algorithm:
        loss = models.cross_entropy(dataclasses.replace(adapted, frozen=frozen))
        return algorithms.fedavg(local.sgd(loss, optax.adam(5e-5), batch_size=batch_size), client_map=clients.waves(1))

    def one_round(frozen: core.Tree, population: core.Population, state: core.Tree, key: jax.Array) -> core.Tree:
        sampler = sampling.uniform(2, steps=lambda size: jnp.full_like(size, 10))
        return run.scan_rounds(fedavg(frozen), sampler, population, state, key, rounds=1)

    state = jax.eval_shape(lambda: fedavg(frozen).init(adapted.init(key)))
    memory = gpus.compiled(one_round, frozen, population, state, key).memory_analysis()
    print(report.table(f"Estimated GB on a T4, with {layers} blocks of {bits} bits", [gigabytes(memory)]))


def gigabytes(memory: Any) -> dict[str, float]:
    """The parts of a compiled program's `memory_analysis`, and their sum."""
    sizes = {
        "model, data and state": memory.argument_size_in_bytes,
        "results": memory.output_size_in_bytes,
        "temporaries": memory.temp_size_in_bytes,
    }
    return {name: size / 1e9 for name, size in (sizes | {"all": sum(sizes.values())}).items()}


if __name__ == "__main__":
    parser = argparse.ArgumentParser(description=__doc__.partition("\n")[0])
    parser.add_argument("--layers", type=int, default=32)
    parser.add_argument("--bits", type=int, choices=(4, 8), default=4)
    parser.add_argument("--batch-size", type=int, default=16)
    main(**vars(parser.parse_args()))
