"""Memory and time of SCAFFOLD by where the states of its clients are.

Claim: a run holds the states of its clients once, and only those of a cohort if they are on the host or on disk.

Command: python benchmarks/client_state.py [--parts places kill t4]

    places   300 clients with a million parameters each, in each place
    kill     5000 such clients on disk, killed after all have trained, and resumed; it needs 25 GB of disk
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
    given = method, in_turns, population, model.init(KEY), KEY

    def measured(params: core.Tree) -> dict[str, int]:
        return {"checksum": zlib.crc32(b"".join(x.tobytes() for x in jax.tree.leaves(params))), "peak": peak_memory()}

    options: dict[str, Any] = {"rounds": rounds, "evaluate": measured, "save_every": num_clients // COHORT}
    rows = [row for row, _ in experiment.record(opened, *given, client_state=place, **options)]
    return {
        "states, GB": num_clients * tree.nbytes(model.init(KEY)) / 1e9,
        "peak memory, GB": peak_memory() / 1e9,
        "a round, s": float(np.median(np.diff([row["seconds"] for row in rows]))),
        "final model": f"{int(rows[-1]['checksum']):08x}",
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
    """A table of a run on disk that is killed five rounds after its checkpoint, and computes these rounds again."""
    turn = num_clients // COHORT
    with tempfile.TemporaryDirectory(dir=".") as folder:
        given = "--train", json.dumps(["disk", num_clients, turn + 10, folder])
        with subprocess.Popen([sys.executable, __file__, *given]) as process:
            while process.poll() is None and _rounds_logged(Path(folder)) < turn + 5:
                time.sleep(0.05)
            process.kill()
        start, before = checkpoint.latest(Path(folder) / "checkpoints"), report.rows(folder)
        resumed = in_a_process(__file__, *given)
        pairs = zip(before[start:], report.rows(folder)[start:], strict=False)
        same = [first["checksum"] == again["checksum"] for first, again in pairs]
    row = {
        "states, GB": resumed["states, GB"],
        "peak before the kill, GB": before[-1]["peak"] / 1e9,
        "after it, GB": resumed["peak memory, GB"],
        "resumed at round": start,
        "repeated with the same bits": f"{sum(same)} of {len(same)}",
    }
    return report.table(f"{num_clients} clients on disk", [row])


def _rounds_logged(folder: Path) -> int:
    path = folder / "metrics.jsonl"
    return path.read_bytes().count(b"\n") if path.exists() else 0


def t4() -> str:
    """A table of the memory of a round of ResNet-18, with the place that `compare` chooses on a T4."""
    model, rows = models.resnet(18), list[Any]()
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
