"""Plans, bytes, time and memory of `parallel.on_mesh` for models that were not written for a mesh.

Claim: their stages and shards are nearly even, they cost little more than the handwritten `parallel.transformer`, and a
model that is too large for one T4 fits on four.

Command: python benchmarks/own_model.py --parts plans handwritten first t4

The part "plans" needs torchvision, timm and transformers, and "t4" the compiler that `gpus.py` describes.

Expected: the slowest stage takes at most 1.25 times the mean, and a device holds at most 1.3 times an even share. Bytes
are at most 1.25 times, and a pipeline's step 1.15 times, those of the handwritten model. The first step of a pipeline
takes at most twice as long as that of one device.
"""

import argparse
import dataclasses
import functools
import json
import statistics
import time
from collections.abc import Callable
from typing import Any

import gpus
import jax
import jax.numpy as jnp
import numpy as np
import optax
from flax import linen
from jax.sharding import Mesh
from measuring import in_a_process

from jfed import analysis, mesh, models, parallel, report, tree

SIZES: dict[str, Any] = {"vocabulary_size": 512, "width": 128, "layers": 8, "heads": 4, "context": 64}
LARGE = {"vocabulary_size": 32000, "width": 2048, "layers": 24, "heads": 16, "context": 512}
STRATEGIES: dict[str, tuple[str, dict[str, Any]]] = {
    "FSDP": ("data", {"fully_sharded": True}),
    "tensor": ("tensor", {}),
    "pipeline": ("pipe", {}),
}
ADAM, TURNS = optax.adam(1e-3), 9


class Transformer(linen.Module):
    """A decoder as a user writes it."""

    vocabulary_size: int
    width: int
    layers: int
    heads: int
    context: int

    @linen.compact
    def __call__(self, tokens: jax.Array) -> jax.Array:
        """The logits of the next tokens."""
        positions = self.param("positions", linen.initializers.normal(), (1, self.context, self.width))
        h, mask = linen.Embed(self.vocabulary_size, self.width)(tokens) + positions, linen.make_causal_mask(tokens)
        for _ in range(self.layers):
            h += linen.MultiHeadDotProductAttention(self.heads)(linen.LayerNorm()(h), mask=mask)
            h += linen.Dense(self.width)(linen.gelu(linen.Dense(4 * self.width)(linen.LayerNorm()(h))))
        return linen.Dense(self.vocabulary_size)(linen.LayerNorm()(h))


def in_flax(sizes: dict[str, Any], examples: int) -> tuple[Any, dict[str, np.ndarray]]:
    """The model, and a batch of random tokens."""
    x, y = np.random.default_rng(0).integers(0, sizes["vocabulary_size"], (2, examples, sizes["context"]), np.int32)
    return models.from_linen(Transformer(**sizes), x[:1]), {"x": x, "y": y}


def in_pytorch(name: str) -> tuple[Any, dict[str, Any]]:
    """A model of its library in its usual size, and the shapes of a batch."""
    import timm
    import torch
    import torchvision
    import transformers

    if name == "GPT-2":
        module = transformers.GPT2LMHeadModel(transformers.GPT2Config(use_cache=False))
        model = models.from_torch(module, torch.zeros(2, 256, dtype=torch.long), output="logits", pretrained=True)
        return model, dict.fromkeys("xy", jax.ShapeDtypeStruct((16, 256), jnp.int32))
    module = timm.create_model(name) if name.startswith("vit") else torchvision.models.get_model(name)
    batch = {"x": jax.ShapeDtypeStruct((16, 3, 224, 224), jnp.float32), "y": jax.ShapeDtypeStruct((16,), jnp.int32)}
    return models.from_torch(module, torch.zeros(2, 3, 224, 224), pretrained=True), batch


def method_of(model: Any, batch: Any, axis: str, devices: Any = 4, **options: Any) -> tuple[Any, Any]:
    """The method on one axis, and the shapes and shardings of its state."""
    devices = mesh.make((devices,), (axis,)) if isinstance(devices, int) else Mesh(np.array(devices), (axis,))
    options |= {} if isinstance(model, parallel.Layered) else {"batch": batch}
    method = parallel.on_mesh(model, ADAM, mesh=devices, **options)
    state = jax.eval_shape(lambda: method.init(model.init(jax.random.key(0))))
    if isinstance(model, parallel.Layered):
        return method, state
    frozen = dataclasses.replace(state.frozen, shards=state.frozen.shards.layout.specs())
    specs = state._replace(
        params=state.params.layout.specs(), optimizer=state.optimizer.layout.specs(), step=jax.P(), frozen=frozen
    )
    return method, jax.tree.map(lambda x, spec: x.update(sharding=jax.NamedSharding(devices, spec)), state, specs)


def plans() -> list[dict[str, Any]]:
    """The balance of four stages, and the compiler's bytes of a device's state over an even share."""
    makers: dict[str, Callable] = {"flax transformer": functools.partial(in_flax, SIZES, 16)}
    names = "GPT-2", "vit_small_patch16_224", "resnet18", "densenet121"
    rows = []
    for name, make in (makers | {name: functools.partial(in_pytorch, name) for name in names}).items():
        (model, batch), row = make(), dict[str, Any](model=name)
        share = 3 * tree.nbytes(jax.eval_shape(model.init, jax.random.key(0))) / 4
        for strategy, (axis, options) in STRATEGIES.items():
            method, state = method_of(model, batch, axis, microbatches=4, **options)
            program = jax.jit(lambda state: state).lower(state).compile()
            row[strategy] = f"{program.memory_analysis().argument_size_in_bytes / share:.2f}"  # type: ignore[union-attr]
        flops = [stage["flops"] for stage in parallel.explain(method).stages]
        rows.append(row | {"slowest stage / mean": f"{max(flops) / np.mean(flops):.2f}"})
    return rows


def handwritten() -> list[dict[str, Any]]:
    """Bytes under tensor parallelism, and the time of a pipeline's step in turns, over the handwritten model's."""
    model, batch = in_flax(SIZES, 32)
    both, key, rows = (model, parallel.transformer(**SIZES)), jax.random.key(0), []
    for recompute in (True, False):
        sent, steps = [], []
        for one in both:
            method, state = method_of(one, batch, "tensor", recompute=recompute)
            sent.append(analysis.count.traced(method.round, state, batch, key).sent.max())
            method, _ = method_of(one, batch, "pipe", microbatches=8, recompute=recompute)
            steps.append(functools.partial(jax.jit(method.round), method.init(one.init(key)), batch, key))
        ours, theirs = np.array([list(map(seconds, steps)) for _ in range(1 + TURNS)])[1:].T
        ratios = {
            "bytes, tensor": f"{sent[0] / sent[1]:.2f}",
            "step, pipeline": f"{statistics.median(ours / theirs):.2f}",
        }
        rows.append({"recompute": str(recompute)} | ratios)
    return rows


def seconds(function: Callable) -> float:
    """The time of one call."""
    began = time.perf_counter()
    jax.block_until_ready(function())
    return time.perf_counter() - began


def first_step(devices: int) -> float:
    """The time to plan, initialise, compile and run one step, in this process."""
    (model, batch), key = in_flax(SIZES, 32), jax.random.key(0)
    params = jax.block_until_ready(model.init(key))

    def step() -> Any:
        method = parallel.on_mesh(model, ADAM, mesh=mesh.make((devices,), ("pipe",)), batch=batch, microbatches=8)
        return jax.jit(method.round)(method.init(params), batch, key)

    return seconds(step)


def first() -> list[dict[str, Any]]:
    """The first step of four stages beside that of one device, each in a process of its own."""
    one, four = (in_a_process(__file__, "--first-step", str(devices)) for devices in (1, 4))
    return [
        {"one device": report.human_seconds(one), "pipeline": report.human_seconds(four), "ratio": f"{four / one:.2f}"}
    ]


def t4() -> list[dict[str, Any]]:
    """The compiler's memory of a T4 for a step of a large transformer, which is also lowered for a TPU."""
    (model, batch), rows = in_flax(LARGE, 4), []
    alone = 4 * tree.nbytes(jax.eval_shape(model.init, jax.random.key(0)))
    rows.append({"strategy": "one device, without activations", "memory": report.human_bytes(alone), "fits": "no"})
    assert alone > gpus.MEMORY["t4"]
    for strategy, (axis, options) in STRATEGIES.items():
        options = options | {"microbatches": 4 if axis == "pipe" else 1}
        with gpus.tracing_for("t4"):
            method, state = method_of(model, batch, axis, gpus.devices("t4", 4), **options)
        memory = gpus.compiled(method.round, state, batch, jax.random.key(0), donate=[0]).memory_analysis()
        needed = memory.argument_size_in_bytes + memory.output_size_in_bytes - memory.alias_size_in_bytes
        needed += memory.temp_size_in_bytes
        with gpus.tracing_for("v5e"):
            method, state = method_of(model, batch, axis, **options)
            jax.jit(method.round).trace(state, batch, jax.random.key(0)).lower(lowering_platforms=("tpu",))
        fits = "yes" if needed <= gpus.MEMORY["t4"] else "no"
        rows.append({"strategy": strategy, "memory": report.human_bytes(needed), "fits": fits, "TPU": "lowered"})
    return rows


PARTS: dict[str, tuple[str, Callable]] = {
    "plans": ("Four devices: parameters and optimizer state over an even share, and the stages", plans),
    "handwritten": ("A plain flax transformer over parallel.transformer", handwritten),
    "first": ("The first step", first),
    "t4": ("A transformer of 1.3 billion parameters on four T4s", t4),
}


def main() -> None:
    """Prints a table for each part."""
    parser = argparse.ArgumentParser(description=__doc__.partition("\n")[0])
    parser.add_argument("--parts", nargs="+", choices=PARTS, default=["handwritten", "first"])
    parser.add_argument("--smoke", action="store_true", help="a tiny transformer, to see that the script runs")
    parser.add_argument("--first-step", type=int, help=argparse.SUPPRESS)
    options = parser.parse_args()
    mesh.use_cores(4)
    if options.smoke:
        SIZES.update(vocabulary_size=32, width=16, layers=4, context=8)
    if options.first_step:
        print(json.dumps(first_step(options.first_step)))
        return
    for title, part in map(PARTS.get, options.parts):  # type: ignore[misc]
        print(report.table(title, part()), flush=True)


if __name__ == "__main__":
    main()
