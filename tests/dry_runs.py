"""Holds the memory that a dry run predicts against the count of XLA's compiler for A100s. Nothing runs.

Claim: for twenty random plans on eight devices, the prediction is within 20 % of the compiler's count, and no plan that
it accepts is too large. A Llama of 8 B parameters needs at most 35 GB in each phase. The dry run of one of 70 B on 64
devices takes at most a minute and 2 GB.

Command: python tests/dry_runs.py [plans] [8b] [70b]  # 15 minutes; benchmarks/gpus.py says how to get the compiler

Expected: most plans within 20 %. Attention is computed in blocks, since cuDNN is absent.
"""

import argparse
import json
import math
import random
import resource
import subprocess
import sys
import tempfile
import time
from pathlib import Path
from typing import Any, NamedTuple

sys.path.append(str(Path(__file__).parents[1] / "benchmarks"))

# ruff: noqa: E402
import gpus
import jax
import numpy as np
import optax

from jfed import core, mesh, models, parallel, report, tree
from jfed._base import _tracing
from jfed._host import _hardware
from jfed._training import _declaration
from jfed.analysis import count
from jfed.experiment._workloads.distributed import costs
from jfed.parallel._traced.evaluation import Evaluator
from jfed.parallel.mesh._forecast import Forecast

DEVICES = 8
mesh.use_cores(DEVICES)
KEY = jax.random.key(0)
MESHES = [(8, 1, 1), (8, 1, 1), (8, 1, 1), (4, 1, 2), (2, 1, 4), (1, 1, 8), (4, 2, 1), (2, 2, 2)]


def llama(width: int, layers: int, vocabulary: int = 128_256) -> dict[str, Any]:
    """A config.json with the proportions of Llama 3."""
    sizes = {"hidden_size": width, "intermediate_size": width * 7 // 2, "num_hidden_layers": layers}
    heads = {"num_attention_heads": width // 128, "num_key_value_heads": 8}
    return {"model_type": "llama", "vocab_size": vocabulary, "max_position_embeddings": 8192} | sizes | heads


def gpt2(width: int, layers: int, vocabulary: int) -> dict[str, Any]:
    """Likewise, of GPT-2."""
    sizes = {"n_embd": width, "n_layer": layers, "n_head": width // 128}
    return {"model_type": "gpt2", "vocab_size": vocabulary, "n_positions": 4096} | sizes


class Plan(NamedTuple):
    """A model with its batch and its mesh."""

    config: dict[str, Any]
    length: int
    sizes: tuple[int, int, int]  # of the axes data, pipe and tensor
    microbatches: int = 1
    examples: int = 1  # of a device's microbatch
    fsdp: bool = True
    is_mixed: bool = True
    recompute: bool | None = None

    def made(self, devices: list) -> tuple[core.Algorithm, Any, core.Tree]:
        """The step of AdamW with clipping, the model, and the shapes of a batch."""
        model: Any = models.from_config(self.config, recompute=self.recompute)
        model = models.mixed_precision(model, "bfloat16") if self.is_mixed else model
        used = {axis: size for axis, size in zip(("data", "pipe", "tensor"), self.sizes, strict=True) if size > 1}
        shape = self.sizes[0] * self.microbatches * self.examples, self.length
        batch = dict.fromkeys("xy", jax.ShapeDtypeStruct(shape, np.int32))
        method = parallel.on_mesh(
            model,
            optax.chain(optax.clip_by_global_norm(1.0), optax.adamw(1e-3)),
            mesh=jax.sharding.Mesh(np.reshape(devices, tuple(used.values())), tuple(used)),
            microbatches=self.microbatches,
            fully_sharded=self.fsdp,
            recompute=False,
            batch=batch,
            gather_once=self.fsdp and "pipe" in used,
        )
        return method, model, batch


def random_plan(seed: int) -> Plan:
    """A few layers of a large model, which compile in seconds."""
    choose = random.Random(seed).choice
    family, sizes = choose([llama, llama, gpt2]), choose(MESHES)
    return Plan(
        config=family(choose([1024, 2048, 4096]), choose([2, 4, 8]), choose([32_000, 50_304, 128_256])),
        length=choose([512, 1024, 2048, 4096]),
        sizes=sizes,
        microbatches=choose([2, 4] if sizes[1] > 1 else [1, 1, 2, 4]),
        examples=choose([1, 2, 4]),
        fsdp=sizes[0] > 1 and choose([True, True, False]),
        is_mixed=choose([True, True, True, False]),
        recompute=choose([None, None, True, False]),
    )


def predicted(plan: Plan) -> dict[str, Any]:
    """The needs of each phase, as a dry run counts them on virtual devices."""
    with _tracing.changed(absent=_hardware.KNOWN["a100"]):
        method, model, batch = plan.made(jax.devices())
        evaluator = Evaluator(training_of(method), method.params, models.metrics(model))
        return Forecast(method, model, batch).phases(
            lambda state: evaluator.means(state, tree.zeros(batch), len(batch["x"]))
        )


def training_of(method: core.Algorithm) -> Any:
    """What `on_mesh` has decided."""
    return _declaration.of(method).on_mesh


def for_gpus(plan: Plan) -> tuple[core.Algorithm, Any, core.Tree, core.Tree]:
    """The method, the model, the batch, and the shapes of the state with their shardings."""
    with gpus.tracing_for("a100"):
        method, model, batch = plan.made(gpus.devices("a100", DEVICES))
        state = jax.eval_shape(lambda: method.init(model.init(KEY)))
    training = training_of(method)
    params, optimizer = jax.tree.map(
        lambda x, spec: x.update(sharding=jax.NamedSharding(training.request.mesh, spec)),
        tuple(state[:2]),
        (training.plan.layout.specs(), training.optimizer.layout.specs()),
    )
    return method, model, batch, state._replace(params=params, optimizer=optimizer)


def compiled(function: Any, *arguments: Any, donate: tuple[int, ...] = ()) -> Any:
    """With the scheduler that jfed takes on GPUs."""
    return gpus.compiled(function, *arguments, target="a100", donate=donate, quickly=True, overlap=True)


def of_plans(number: int) -> str:
    """A row for each random plan."""
    rows: list = []
    for plan in map(random_plan, range(number)):
        method, _, batch, state = for_gpus(plan)
        need = predicted(plan)["training"]
        counted = costs.device_bytes(compiled(method.round, state, batch, KEY, donate=(0,)))
        row = {"model": plan.config["model_type"], "mesh": str(plan.sizes), "FSDP": str(plan.fsdp), "GB": counted / 1e9}
        rows.append(row | {"predicted over it": need.total / counted, "with its margin": need.at_most / counted})
    near = sum(math.isclose(row["predicted over it"], 1, abs_tol=0.2) for row in rows)
    safe = sum(row["with its margin"] >= 1 for row in rows)
    table = report.table("The compiler's count for a step", rows)
    return f"{table}\n{near} of {number} are within 20 %, and {safe} are within the margin."


def of_phases(plan: Plan) -> str:
    """Drawing the weights, making the state of them, a step, and an evaluation of as many tokens."""
    method, model, batch, state = for_gpus(plan)
    training = training_of(method)
    params = training.plan.layout.spread()
    evaluator = Evaluator(training, method.params, models.metrics(model))
    places = jax.tree.map(lambda x: x.sharding, params)
    key = jax.ShapeDtypeStruct((), KEY.dtype, sharding=jax.NamedSharding(training.request.mesh, jax.P()))
    programs = {
        "drawing": compiled(lambda key: jax.lax.with_sharding_constraint(model.init(key), places), key),
        "loading": compiled(method.init, params, donate=(0,)),
        "training": compiled(method.round, state, batch, KEY, donate=(0,)),
        "evaluation": compiled(lambda *given: evaluator.means(*given, len(batch["x"])), state, batch),
    }
    needs, rows = predicted(plan), list[Any]()
    for name, program in programs.items():
        unread = needs["training"].held - program.memory_analysis().argument_size_in_bytes  # the optimizer's state
        row = {"phase": name, "GB": (costs.device_bytes(program) + unread * (name == "evaluation")) / 1e9}
        row |= {"predicted": needs[name].total / 1e9} if name in needs else {}
        rows.append(row | {"sent, GB": count.compiled(program.as_text()).sent.max(initial=0) / 1e9})
    return report.table("Llama under FSDP on eight A100s, with 4,096 tokens on each", rows)


def of_command(config: dict[str, Any], devices: int) -> str:
    """The output of the whole command, its time and its memory."""
    with tempfile.TemporaryDirectory() as name:
        Path(name, "config.json").write_text(json.dumps(config))
        np.save(Path(name, "tokens.npy"), np.random.default_rng(0).integers(0, config["vocab_size"], 10**6))
        command = "compare --data tokens.npy --model config.json --length 4096 --precision bfloat16 --dry-run h100 "
        command += f"--devices {devices} --batch-size {devices} --methods mesh:tensor=2,fsdp=true,microbatches=2"
        began = time.perf_counter()
        done = subprocess.run([sys.executable, "-m", "jfed", *command.split()], cwd=name, check=True, stdout=-1)
        seconds = time.perf_counter() - began
    gigabytes = resource.getrusage(resource.RUSAGE_CHILDREN).ru_maxrss / 1e6
    return f"{done.stdout.decode()}The dry run takes {seconds:.0f} s and {gigabytes:.1f} GB."


def main() -> None:
    """Prints the parts that are named, by default all."""
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("parts", nargs="*", help="some of plans, 8b and 70b")
    arguments = parser.parse_args()
    parts = {
        "70b": lambda: of_command(llama(8192, 80), 64),
        "plans": lambda: of_plans(20),
        "8b": lambda: of_phases(Plan(llama(4096, 32), 4096, (DEVICES, 1, 1))),
    }
    for name in arguments.parts or parts:
        print(parts[name](), end="\n\n", flush=True)


if __name__ == "__main__":
    main()
