"""Memory and time of SCAFFOLD by where the states of its clients are.

Claim: a run holds the states of its clients once, and only those of a cohort if they are on the host or on disk.

Command: python benchmarks/client_state.py [--parts places kill t4]

    places   300 clients with a million parameters each, in each place
    kill     5000 such clients on disk, once whole, and once killed and resumed; it needs 45 GB of disk
    t4       ResNet-18 on a T4, by the estimates of its compiler; see gpus.py

Expected: under 3 GB of memory for 20 GB of states on disk, and the same bits after a kill.
"""

import argparse
import json
import subprocess
import sys
import tempfile
import time
import zlib
from pathlib import Path
from typing import Any

import gpus
import jax
import jax.numpy as jnp
import numpy as np
import optax
from measuring import in_a_process, peak_memory

from jfed import algorithms, checkpoint, core, data, experiment, local, models, report, run, sampling, tree

COHORT = 25
KEY = jax.random.key(0)


def train(place: str, num_clients: int, rounds: int, folder: str) -> dict[str, Any]:
    """Records a run in which clients take turns, so that each gets a state of its own.

    Args:
      place: of the client states.
      num_clients: in the population.
      rounds: of the run.
      folder: in which it begins or resumes.

    Returns:
      The peak memory of this process, the median time of a round, and a checksum of the final model.
    """
    images, _ = data.fashion_small()
    population = data.by_owner(jax.tree.map(lambda x: x[: 2 * num_clients], images), np.arange(2 * num_clients) // 2)
    model = models.mlp(784, 1258, 10)  # 1,000,120 parameters
    work = local.sgd(models.cross_entropy(model), optax.sgd(0.05), batch_size=2)

    def in_turns(population: core.Population, key: jax.Array, t: jax.Array) -> core.Cohort:
        return core.make_cohort(population, (t * COHORT + jnp.arange(COHORT)) % num_clients, steps=work.steps)

    method, opened = algorithms.scaffold(work, num_clients=num_clients), report.open_run(folder, {}, resume=True)
    given, seconds = (method, in_turns, population, model.init(KEY), KEY), []
    for row, params in experiment.record(opened, *given, rounds=rounds, client_state=place, save_every=rounds // 4):
        seconds.append(row["seconds"])
        bits = zlib.crc32(b"".join(x.tobytes() for x in jax.tree.leaves(params)))
    return {
        "states, GB": num_clients * tree.nbytes(params) / 1e9,
        "peak memory, GB": peak_memory() / 1e9,
        "a round, s": float(np.median(np.diff(seconds))),
        "final model": f"{bits:08x}",
    }


def places(num_clients: int) -> str:
    """A table of the same run with its states in each place."""
    rows = []
    for place in ("device", "host", "disk"):
        with tempfile.TemporaryDirectory(dir=".") as folder:
            given = json.dumps([place, num_clients, 2 * num_clients // COHORT, folder])
            rows.append({"client_state": place} | in_a_process(__file__, "--train", given))
    return report.table(f"{num_clients} clients, {COHORT} a round", rows)


def kill(num_clients: int) -> str:
    """A table of a whole run on disk, and of one that is killed halfway; the last rounds read the earliest states."""
    rows, rounds = [], num_clients // COHORT + 8
    for name in ("whole", "killed and resumed"):
        with tempfile.TemporaryDirectory(dir=".") as folder:
            given = "--train", json.dumps(["disk", num_clients, rounds, folder])
            if name != "whole":
                with subprocess.Popen([sys.executable, __file__, *given], stderr=subprocess.DEVNULL) as process:
                    while process.poll() is None and _rounds_logged(Path(folder)) < 0.6 * rounds:
                        time.sleep(0.05)
                    process.kill()
            start = checkpoint.latest(Path(folder) / "checkpoints") or 0
            rows.append({"run": name, "from round": start} | in_a_process(__file__, *given))
    return report.table(f"{num_clients} clients on disk, {rounds} rounds", rows)


def _rounds_logged(folder: Path) -> int:
    path = folder / "metrics.jsonl"
    return path.read_bytes().count(b"\n") if path.exists() else 0


def t4() -> str:
    """A table of the memory of a round of ResNet-18, with the place that `compare` chooses on a T4."""
    model, rows = models.resnet(18), []
    params = model.init(KEY)
    work = local.sgd(models.cross_entropy(model), optax.sgd(0.05), batch_size=32)
    examples = jax.eval_shape(lambda: {"x": jnp.zeros((50_000, 32, 32, 3)), "y": jnp.zeros(50_000, int)})
    for num_clients, cohort in ((100, 10), (1000, 10), (1000, 100)):
        method, size = algorithms.scaffold(work, num_clients=num_clients), jnp.full(num_clients, 50_000 // num_clients)
        population, sampler = (
            core.Population(examples, jnp.cumsum(size) - size, size),
            sampling.uniform(cohort, steps=work.steps),
        )
        state = jax.eval_shape(method.init, params)
        with gpus.tracing_for("t4"):
            place = run.client_state.fitting(state)
            state = state if place == "device" else run.init(method, params, client_state=place)
            function, arguments = run.client_state.on_device(method, sampler, population, state)
        memory = gpus.compiled(function, *arguments, donate=(0,)).memory_analysis()
        sizes = {
            "arguments": memory.argument_size_in_bytes,
            "results": memory.output_size_in_bytes - memory.alias_size_in_bytes,
            "temporaries": memory.temp_size_in_bytes,
        }
        in_gb = {f"{name}, GB": size / 1e9 for name, size in (sizes | {"all": sum(sizes.values())}).items()}
        rows.append({"clients": num_clients, "cohort": cohort, "client_state": place} | in_gb)
    return report.table("ResNet-18 on a T4, with 50,000 images: the compiler's estimates", rows)


def main() -> None:
    """Prints a table for each part."""
    parser = argparse.ArgumentParser(description=__doc__.partition("\n")[0])
    parser.add_argument("--parts", nargs="+", choices=["places", "kill", "t4"], default=["places", "kill"])
    parser.add_argument("--smoke", action="store_true", help="50 clients")
    parser.add_argument("--train", help=argparse.SUPPRESS)
    options = parser.parse_args()
    if options.train:
        print(json.dumps(train(*json.loads(options.train))))
        return
    if "places" in options.parts:
        print(places(50 if options.smoke else 300), flush=True)
    if "kill" in options.parts:
        print(kill(50 if options.smoke else 5000), flush=True)
    if "t4" in options.parts:
        print(t4())


if __name__ == "__main__":
    main()
