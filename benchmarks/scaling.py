"""Rounds a second and peak memory by population, cohort, lanes, model size, devices and processes.

Claim: in rounds of 10,000 clients, a client takes within 20 % of the same time from a population of 1,000,000 as from
10,000. With 16 lanes peak memory does not depend on the cohort. More devices, and those of two processes, train the
same model.

Command: python benchmarks/scaling.py

Expected: about 6 us for each of 10,000 clients, from any population.
"""

import dataclasses
import json
import statistics
import time
from collections.abc import Callable

import jax
import jax.numpy as jnp
import numpy as np
import optax
import tyro
from measuring import in_a_process, peak_memory

from jfed import algorithms, clients, data, local, mesh, models, report, run, sampling


@dataclasses.dataclass(frozen=True)
class Cell:
    """One measurement; the defaults are the middle, from which one thing varies at a time."""

    population: int = 10_000
    cohort: int = 1000
    width: int = 16  # lanes
    hidden: int = 0  # units in each of two hidden layers; 0 is logistic regression
    devices: int = 1  # of all processes together; virtual ones beyond the number of cores share them
    processes: int = 1
    rounds: int = 5


VARIED = {
    "population": [Cell(population=n) for n in (1000, 10_000, 100_000, 1_000_000)],
    "cohort": [Cell(cohort=n) for n in (10, 100, 1000, 10_000)],
    "width": [Cell(width=n) for n in (1, 4, 16, 64, 256)],
    "hidden": [Cell(hidden=n) for n in (0, 64, 256, 1024)],
    "devices": [Cell(devices=n) for n in (1, 2, 4, 8)] + [Cell(devices=n, processes=2) for n in (2, 4)],
    "weak": [  # 1000 clients on every device
        Cell(cohort=1000 * n, devices=n, processes=p) for n, p in ((1, 1), (2, 1), (2, 2), (4, 1), (4, 2), (8, 1))
    ],
}
LARGE = [Cell(population=n, cohort=10_000, rounds=7) for n in (10_000, 1_000_000)]
FEATURES = 20


def model_of(hidden: int) -> models.Model:
    """Logistic regression, or an MLP with two hidden layers."""
    if not hidden:
        return models.logistic_regression(FEATURES, 10)
    sizes = (FEATURES, hidden, hidden, 10)

    def init(key):
        keys = jax.random.split(key, 3)
        return [jax.random.normal(k, (a, b)) / np.sqrt(a) for k, a, b in zip(keys, sizes, sizes[1:], strict=False)]

    def apply(params, x):
        for w in params[:-1]:
            x = jax.nn.relu(x @ w)
        return x @ params[-1]

    return models.from_pair(init, apply)


def rounds_of(cell: Cell) -> Callable[[int], float]:
    """Makes a function that trains round `t` of a cell and returns its loss.

    Clients have log-normal sizes of about 4 examples.
    """
    rng = np.random.default_rng(0)
    size = np.clip(rng.lognormal(np.log(4) - 0.5, 1.0, cell.population), 1, 100).astype(int)
    rows = int(size.sum())
    x = rng.standard_normal((rows, FEATURES), np.float32)
    y = np.argmax(x @ rng.standard_normal((FEATURES, 10), np.float32), 1).astype(np.int32)
    population, model = data.population({"x": x, "y": y}, size), model_of(cell.hidden)
    work = local.sgd(models.cross_entropy(model), optax.sgd(0.05), batch_size=4)
    client_map, place = clients.lanes(cell.width), lambda tree: tree
    if cell.devices > 1:
        devices = mesh.make()
        client_map, place = clients.sharded(devices, client_map), lambda tree: mesh.replicate(tree, devices)
    method = algorithms.fedavg(work, client_map=client_map)
    sampler = sampling.uniform(cell.cohort, steps=work.steps)
    population, state, key = place((population, method.init(model.init(jax.random.key(0))), jax.random.key(1)))

    def train(t: int) -> float:
        nonlocal state
        state, metrics = run.scan_rounds(method, sampler, population, state, key, rounds=1, start=jnp.int32(t))
        return float(metrics["loss"][0])

    return train


def measure(cells: list[Cell]) -> list[dict]:
    """Trains cells with equal rounds and devices in turn; returns seconds, last loss and peak memory of the process."""
    if cells[0].processes == 1:
        mesh.use_cores()  # lets devices that share a core wait for each other
    jobs = [rounds_of(cell) for cell in cells]
    seconds, losses = [[] for _ in cells], [0.0 for _ in cells]
    for t in range(cells[0].rounds + 1):
        for i, train in enumerate(jobs):
            began = time.perf_counter()
            losses[i] = train(t)
            seconds[i].append(time.perf_counter() - began)
    return [
        {"first": first, "best": min(later), "median": statistics.median(later), "peak": peak_memory(), "loss": loss}
        for (first, *later), loss in zip(seconds, losses, strict=True)
    ]


def rows_of(*cells: Cell) -> list[dict]:
    """Runs `measure` in a process of its own, or in several; returns rows of the table."""
    asked = json.dumps([dataclasses.asdict(cell) for cell in cells])
    measured = in_a_process(__file__, "--cells", asked, devices=cells[0].devices, processes=cells[0].processes)
    return [
        {field.name: getattr(cell, field.name) for field in dataclasses.fields(cell) if field.name != "rounds"}
        | {
            "first round": report.human_seconds(found["first"]),
            "rounds/s": 1 / found["median"],
            "best us a client": 1e6 * found["best"] / cell.cohort,
            "median us a client": 1e6 * found["median"] / cell.cohort,
            "peak memory": report.human_bytes(found["peak"]),
            "last loss": f"{found['loss']:.5f}",
        }
        for cell, found in zip(cells, measured, strict=True)
    ]


def main(cells: str | None = None, only: str | None = None, smoke: bool = False) -> None:
    """Prints a table for each variation.

    Args:
      cells: measurements as JSON, for internal use.
      only: one variation (population, cohort, width, hidden, devices, weak), or "million", which compares two
        populations in turn; by default all.
      smoke: a small part, to see that it works.
    """
    if cells is not None:
        print(json.dumps(measure([Cell(**cell) for cell in json.loads(cells)])))
        return
    print(f"jax {jax.__version__}, {jax.devices()[0].device_kind}")
    if smoke:
        few = (Cell(1000, 100, 4, devices=d, processes=p, rounds=1) for d, p in ((1, 1), (2, 1), (2, 2)))
        print(report.table("devices", [row for cell in few for row in rows_of(cell)]))
        return
    for name, cells_of in VARIED.items():
        if only not in (None, name):
            continue
        with report.progress(len(cells_of), name, unit="cells") as advance:
            rows = []
            for cell in cells_of:
                rows += rows_of(cell)
                advance()
        print(report.table(f"Varied: {name}", rows), "\n")
    if only in (None, "million"):
        print(report.table("10,000 clients a round, in turn in one process", rows_of(*LARGE)))


if __name__ == "__main__":
    tyro.cli(main, description=__doc__)
