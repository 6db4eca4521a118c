"""Federated rounds on one GPU or TPU: width against speed, cohorts of 10 to 10,000 clients, and PyTorch beside them.

Claim: by the TPU compiler's estimate, a local step of the CNN, LSTM or transformer costs about as much as a plain vmap.

Command: python benchmarks/accelerator.py  # on a GPU or TPU; elsewhere add --smoke, or --parts tpu

    peers     rounds beside PyTorch, in a loop and with `torch.func.vmap`, if it is installed
    widths    a round at several numbers of lanes
    cohorts   rounds of several sizes, at the best number of lanes
    cifar     all 1500 rounds of pfl-research's CIFAR-10 benchmark, on made-up images
    tpu       memory and cycles by the compiler for TPU; needs `pip install libtpu`, but no TPU
    gpu       kernels and waits of the host by the compiler for GPUs; needs what gpus.py names, but no GPU
    memory    default widths and their memory by the same compiler

Expected: `--parts tpu` estimates 1.01 times the cycles of a plain vmap for the CNN with 16 clients at once.
"""

import dataclasses
import functools
import importlib.util
import math
import os
import statistics
import sys
import time
import types
from collections.abc import Mapping
from pathlib import Path
from typing import Any, Literal, NamedTuple

import jax
import numpy as np
import optax
import tyro

from jfed import algorithms, clients, core, data, local, models, report, run, sampling

sys.path.insert(0, str(Path(__file__).parent))
import cycles
import estimates
import simulation
from estimates import plain_steps
from roofline import flops, pfl_cnn

CONTEXT, WIDTH, BLOCKS, SYMBOLS = 64, 128, 2, 80  # of the transformer
WINDOW, HIDDEN = 80, 128  # of the LSTM


@dataclasses.dataclass(frozen=True)
class Config:
    """Settings."""

    parts: tuple[str, ...] = ("peers", "widths", "cohorts", "cifar")
    models: tuple[str, ...] = ("2NN", "CNN", "LSTM", "transformer")
    widths: tuple[int, ...] = (1, 16, 64, 256, 1024)
    client_map: Literal["waves", "lanes"] = "waves"
    cohorts: tuple[int, ...] = (10, 100, 1000, 10_000)
    examples: int = 20  # of a client
    repeats: int = 3  # timed calls of each program
    rounds: int = 1500  # of "cifar"
    minutes: float = 8.5  # cells that would start later are left out
    smoke: bool = False  # tiny sizes, to see that it works
    target: Literal["t4", "a100"] = "t4"  # of "gpu" and "memory"


class Task(NamedTuple):
    """A model, the shape of an example, and its layers as products: (positions, inputs, outputs)."""

    make: Any
    shape: tuple[int, ...]
    classes: int
    layers: list[tuple[int, int, int]]


def _blocks() -> list[tuple[int, int, int]]:
    block = [(CONTEXT, WIDTH, 3 * WIDTH), (CONTEXT, WIDTH, CONTEXT), (CONTEXT, CONTEXT, WIDTH), (CONTEXT, WIDTH, WIDTH)]
    return BLOCKS * [*block, (CONTEXT, WIDTH, 4 * WIDTH), (CONTEXT, 4 * WIDTH, WIDTH)]


TASKS = {
    "2NN": Task(models.two_nn, (784,), 10, [(1, 784, 200), (1, 200, 200), (1, 200, 10)]),
    "CNN": Task(pfl_cnn, (32, 32, 3), 10, [(900, 27, 32), (784, 288, 64), (1, 12544, 128), (1, 128, 10)]),
    "LSTM": Task(
        functools.partial(models.char_lstm, SYMBOLS, hidden=HIDDEN, layers=1),
        (WINDOW,),
        SYMBOLS,
        [(WINDOW, 8, 4 * HIDDEN), (WINDOW, HIDDEN, 4 * HIDDEN), (WINDOW, HIDDEN, SYMBOLS)],
    ),
    "transformer": Task(
        functools.partial(models.transformer, SYMBOLS, context=CONTEXT, width=WIDTH, heads=4, layers=BLOCKS),
        (CONTEXT,),
        SYMBOLS,
        [*_blocks(), (CONTEXT, WIDTH, SYMBOLS)],
    ),
}


def population_of(task: Task, count: int, each: int) -> core.Population:
    """Made-up examples of `count` clients, on the device."""
    rows, keys = count * each, jax.random.split(jax.random.key(0))
    if len(task.shape) == 1 and task.classes == SYMBOLS:
        x = jax.random.randint(keys[0], (rows, *task.shape), 0, SYMBOLS)
        y = jax.random.randint(keys[1], (rows, *task.shape), 0, SYMBOLS)
    else:
        x = jax.random.normal(keys[0], (rows, *task.shape))
        y = jax.random.randint(keys[1], (rows,), 0, task.classes)
    return data.population({"x": x, "y": y}, [each] * count)


def work_of(task: Task) -> tuple[models.Model, core.ClientWork]:
    """The model, and an epoch of SGD in batches of 10."""
    model = task.make()
    return model, local.sgd(models.cross_entropy(model), optax.sgd(0.05), batch_size=10)


def seconds_of(task: Task, population: core.Population, cohort: int, width: int, config: Config) -> float:
    """The median seconds of a round."""
    model, work = work_of(task)
    method = algorithms.fedavg(work, client_map=getattr(clients, config.client_map)(width))
    state, sampler = method.init(model.init(jax.random.key(1))), sampling.uniform(cohort, steps=work.steps)
    taken = []
    for t in range(config.repeats + 1):  # the first compiles
        began = time.perf_counter()
        state, _ = jax.block_until_ready(
            run.scan_rounds(method, sampler, population, state, jax.random.key(2), rounds=1, start=t)
        )
        taken.append(time.perf_counter() - began)
    return statistics.median(taken[1:])


def square(smoke: bool) -> float:
    """FLOP/s of a large square product in float32, at the precision that layers use."""
    n = 256 if smoke else 8192
    a, product = jax.random.normal(jax.random.key(0), (n, n)), jax.jit(lambda a: (a @ a) * (1 / n))
    jax.block_until_ready(product(a))
    began = time.perf_counter()
    for _ in range(8):
        a = product(a)
    jax.block_until_ready(a)
    return 8 * 2 * n**3 / (time.perf_counter() - began)


def cell(name: str, cohort: int, width: int, peak: float, population: core.Population, config: Config) -> dict:
    """A row of a table, and its seconds."""
    task = TASKS[name]
    seconds = seconds_of(task, population, cohort, width, config)
    rate = cohort * config.examples * flops(task.layers) / seconds
    return {
        "model": name,
        "clients": cohort,
        "lanes": width,
        "a round": report.human_seconds(seconds),
        "clients/s": f"{cohort / seconds:,.0f}",
        "GFLOP/s": f"{rate / 1e9:,.0f}",
        "/ square product": f"{rate / peak:.3f}",
        "seconds": seconds,
    }


def rounds(config: Config, deadline: float) -> dict[str, list[dict]]:
    """The tables "widths" and "cohorts"."""
    tables: dict[str, list[dict]] = {"widths": [], "cohorts": []}
    peak = square(config.smoke)
    print(f"a square product: {peak / 1e12:.2f} TFLOP/s")
    middle = config.cohorts[len(config.cohorts) // 2]
    population = functools.cache(lambda name, count: population_of(TASKS[name], count, config.examples))
    with report.progress(len(config.models), "models", unit="models") as advance:
        for name in config.models:
            best = [16]
            if "widths" in config.parts:
                found = [
                    cell(name, middle, width, peak, population(name, middle), config)
                    for width in config.widths
                    if width <= middle and time.perf_counter() < deadline
                ]
                tables["widths"] += found
                best = [row["lanes"] for row in sorted(found, key=lambda row: row["seconds"])] or best
            for cohort in config.cohorts if "cohorts" in config.parts else ():
                if time.perf_counter() < deadline:
                    of_all = population(name, max(cohort, 1000 if not config.smoke else cohort))
                    tables["cohorts"].append(cell(name, cohort, min(best[0], cohort), peak, of_all, config))
            population.cache_clear()
            advance(1)
    return tables


def cifar(config: Config) -> dict:
    """Time of the whole benchmark: 1000 users with 50 images each, 50 of them a round."""
    count, cohort = (20, 4) if config.smoke else (1000, 50)
    task = TASKS["2NN" if config.smoke else "CNN"]
    model, work = work_of(task)
    method = algorithms.fedavg(work, client_map=getattr(clients, config.client_map)(cohort))
    population = population_of(task, count, 50)
    sampler, state = sampling.uniform(cohort, steps=work.steps), method.init(model.init(jax.random.key(1)))
    began = time.perf_counter()
    moments = run.iterate(
        method, sampler, population, state, jax.random.key(2), rounds=config.rounds, every=math.gcd(config.rounds, 100)
    )
    first = None
    for moment in moments:
        jax.block_until_ready(moment.state)
        first = first or time.perf_counter() - began
    taken = report.human_seconds(time.perf_counter() - began)
    return {"rounds": config.rounds, "all": taken, "first part, with compiling": report.human_seconds(first or 0.0)}


def beside_torch(config: Config) -> None:
    """Rounds of jfed and of PyTorch, each a process of its own, in turn."""
    if importlib.util.find_spec("torch") is None:
        print("PyTorch is not installed here: no comparison")
        return
    os.environ["XLA_PYTHON_CLIENT_PREALLOCATE"] = "false"  # both need the memory of the accelerator
    for name in ("PyTorch loop, 1 thread", "PyTorch vmap"):
        simulation.ROWS[name] = simulation.ROWS[name]._replace(environment=None)
    options = types.SimpleNamespace(
        repeats=config.repeats,
        smoke=config.smoke,
        peers=["jfed", "jfed, by hand", "PyTorch loop, 1 thread", "PyTorch vmap"],
        pooling="own",
        venvs=Path(),
        patience=120,
        slow=10,
    )
    for task in ("logreg",) if config.smoke else ("2nn", "cnn", "lstm"):
        found = simulation.measure(task, "even", options)  # type: ignore[arg-type]
        print(report.table(f"{task}, a round", simulation.shown(found)), flush=True)


def xla_conv2d(x: jax.Array, kernel: jax.Array, padding: str) -> jax.Array:
    """XLA's convolution, with JAX's own gradients."""
    return jax.lax.conv_general_dilated(x, kernel, (1, 1), padding, dimension_numbers=("NHWC", "HWIO", "NHWC"))


def planned(name: str, client_map: str, width: int) -> dict:
    """Memory and cycles that the compiler for TPU v5e plans for a round of 512 clients."""
    (model, work), key = work_of(TASKS[name]), jax.random.key(0)
    params, population = jax.eval_shape(model.init, key), population_of(TASKS[name], 512, 10)
    method = algorithms.fedavg(work, client_map=getattr(clients, client_map)(width))
    cohort = jax.eval_shape(sampling.uniform(512, steps=work.steps), population, key, 0)
    program = cycles.compiled(method.round, jax.eval_shape(method.init, params), cohort, key)
    once, end, step = cycles.by_depth(program)
    plain = functools.partial(plain_steps, pfl_cnn(xla_conv2d) if name == "CNN" else model)
    given = params, population.examples, np.zeros((4, width, 10), np.int32), np.int32(4)
    ending = max(width // 4, 1) if client_map == "lanes" else width  # clients that end together
    return {
        "model": name,
        "at once": width,
        "temporaries": report.human_bytes(program.memory_analysis().temp_size_in_bytes),
        "a client's step": f"{step // width:,}",
        "/ plain vmap": f"{step / cycles.by_depth(cycles.compiled(plain, *given))[1]:.2f}",
        "a client's end": f"{end // ending:,}",
        "once a round": f"{once:,}",
    }


def tpu(config: Config) -> list[dict]:
    """The table "tpu", for up to 256 clients at once."""
    cells, rows = [(name, width) for name in config.models for width in config.widths if width <= 256], []
    with report.progress(len(cells), "compiling", unit="rounds") as advance:
        for name, width in cells:
            rows.append(planned(name, config.client_map, width))
            advance(1)
    return rows


def shown(rows: list[dict]) -> list[Mapping[str, Any]]:
    """Rows without what only this script reads."""
    return [{name: value for name, value in row.items() if name != "seconds"} for row in rows]


def main(config: Config) -> None:
    """Runs the chosen parts and prints their tables."""
    began = time.perf_counter()
    if config.smoke:
        config = dataclasses.replace(
            config, models=("2NN",), widths=(2,), cohorts=(4,), examples=10, repeats=1, rounds=2
        )
    if "peers" in config.parts:  # before JAX takes the accelerator
        beside_torch(config)
    if "tpu" in config.parts:
        print(report.table(f"Estimated cycles of {config.client_map} on TPU v5e", shown(tpu(config))))
    for part in config.parts:
        for title, rows_of in estimates.TABLES.get(part, {}).items():
            heading = f"{title}, estimated by the compiler for {config.target.upper()}"
            print(report.table(heading, list(rows_of(config.target, config.smoke))), flush=True)
    if not {"widths", "cohorts", "cifar"} & set(config.parts):
        return
    if jax.default_backend() == "cpu" and not config.smoke:
        sys.exit("error: there is no accelerator; add --smoke for a quick test, or --parts tpu for the TPU compiler.")
    print(f"jax {jax.__version__}, {jax.devices()[0].device_kind}, {config}")
    if "cifar" in config.parts:
        print(report.table("CIFAR-10 of pfl-research", [cifar(config)]), flush=True)
    for title, rows in rounds(config, began + 60 * config.minutes).items():
        if rows:
            print(report.table(title, shown(rows)), flush=True)
    print(f"{report.human_seconds(time.perf_counter() - began)} in all")


if __name__ == "__main__":
    main(tyro.cli(Config, description=__doc__))
