"""Clients of unequal sizes on an A100, by the compiler and by a model of time. Nothing runs on a GPU.

    python tests/unequal_clients.py steps six lstm readme   # benchmarks/gpus.py says how to install the compiler
    python tests/unequal_clients.py drawn --seed 1

    steps    computed over useful local steps of the default client map, in six jobs; it needs no compiler
    six      modelled times of those jobs, by the default and by the lanes with the fewest steps
    lstm     bytes of a round of the Shakespeare script with its LSTM
    readme   README's FedAvg with three seeds, beside plain JAX with its seeds in a `vmap`
    repaid   the rounds after which shared weights, and blocks of steps, have repaid their compilation
    drawn    the default client map over the best one by hand, in twenty jobs that are drawn at random

All products go to cuBLAS. benchmarks/launches.py says what is counted, and what a modelled time assumes.
"""

import argparse
import functools
import math
import os
import sys
import time
from collections.abc import Callable, Iterator
from pathlib import Path
from typing import Any, NamedTuple
from unittest import mock

os.environ |= {"JAX_PLATFORMS": "cpu", "JAX_SKIP_CUDA_CONSTRAINTS_CHECK": "1"}
sys.path.append(str(Path(__file__).parents[1] / "benchmarks"))

# ruff: noqa: E402
import gpus
import jax
import jax.numpy as jnp
import launches
import numpy as np
import optax
from launches import Counts

from jfed import algorithms, clients, core, data, local, models, report, run, sampling, tree
from jfed._base import _sizes
from jfed.clients._choice import schedules, wave_for_runs
from jfed.clients._modelled_time import Schedule, ends_in_lanes
from jfed.clients.lanes import map_of
from jfed.experiment.training._seeds import Batch
from jfed.run._together import rounds_of_all

KEY, IMAGES, ROUNDS = jax.random.key(0), 50_000, 20
QUICKLY: dict[str, Any] = {"quickly": True, "overlap": True}
MODELS: dict[str, tuple[Callable[[], models.Model], tuple[int, ...]]] = {
    "logistic regression": (functools.partial(models.logistic_regression, 784, 10), (28, 28, 1)),
    "2NN": (models.two_nn, (28, 28, 1)),
    "wide MLP": (functools.partial(models.mlp, 784, 2048, 10), (28, 28, 1)),
    "LeNet-5": (models.lenet5, (28, 28, 1)),
    "CNN": (models.fedavg_cnn, (28, 28, 1)),
    "ResNet-18": (functools.partial(models.resnet, 18), (32, 32, 3)),
}


class Job(NamedTuple):
    """FedAvg with local SGD."""

    model: str  # of `MODELS`, or "LSTM" for the roles of Shakespeare
    num_clients: int
    alpha: float  # of a Dirichlet partition; infinite for equal clients
    cohort: int
    epochs: int
    batch_size: int
    images: int = IMAGES

    def __str__(self) -> str:
        partition = "roles" if self.model == "LSTM" else f"{self.num_clients}, alpha {self.alpha:g}"
        return f"{self.model}, {self.cohort} of {partition}, {self.epochs} x batches of {self.batch_size}"

    def parts(self, seed: int = 0) -> tuple[models.Model, core.ClientWork, core.Population]:
        """The model, the local training and the clients, whose images are random."""
        if self.model == "LSTM":
            population, _, vocabulary = data.shakespeare()
            model = models.char_lstm(len(vocabulary) + 1, hidden=256)
            optimizer = optax.chain(optax.clip_by_global_norm(5.0), optax.sgd(1.0))
        else:
            make, shape = MODELS[self.model]
            model, optimizer, y = make(), optax.sgd(0.05), np.arange(self.images, dtype=np.int32) % 10
            owner: Any = np.arange(self.images) % self.num_clients
            if math.isfinite(self.alpha):
                partition = {"num_clients": self.num_clients, "alpha": self.alpha}
                owner = data.partition.dirichlet(jax.random.key(seed), y, **partition)  # type: ignore[arg-type]
            x = np.random.default_rng(seed).random((self.images, *shape), np.float32)
            population = data.by_owner({"x": x, "y": y}, owner)
        work = local.sgd(models.cross_entropy(model), optimizer, batch_size=self.batch_size, epochs=self.epochs)
        return model, work, population


README = Job("2NN", 100, 0.1, 10, 1, 10, images=10_000)
SHAKESPEARE = Job("LSTM", 0, 0, 50, 5, 10)
SIX = [
    Job("2NN", 1000, 0.3, 100, 5, 10, images=10_000),
    README,
    Job("ResNet-18", 100, 0.5, 10, 1, 32),
    Job("ResNet-18", 100, 0.1, 10, 1, 32),
    SHAKESPEARE,
    Job("LSTM", 0, 0, 112, 1, 10),
]


def by_default(job: Job) -> tuple[Schedule, np.ndarray]:
    """The schedule of the default client map, and the local steps of 200 cohorts, the longest first."""
    (model, work, population), chosen = job.parts(), []
    sampler = sampling.uniform(job.cohort, steps=work.steps)

    def noting(*given: Any) -> tuple[core.Tree, core.Tree]:
        chosen.append(schedules(*given)[0])
        return clients.waves(1)(*given)

    method = algorithms.fedavg(work, client_map=noting)
    with gpus.tracing_for("a100"):
        jax.eval_shape(
            lambda cohort: method.round(method.init(model.init(KEY)), cohort, KEY), sampler(population, KEY, 0)
        )
    steps = jax.vmap(lambda key: sampler(population, key, 0).steps)(jax.random.split(KEY, 200))
    return chosen[0], -np.sort(-np.asarray(steps))


def computed_over_useful(schedule: Schedule, steps: np.ndarray) -> float:
    """Of local steps, without those by which a block of a wave runs past its end."""
    if schedule.in_lanes:
        return schedule.width * sum(max(ends_in_lanes(one, schedule.width)) for one in steps) / steps.sum()
    return schedule.width * steps[:, :: schedule.width].sum() / steps.sum()


def run_of(job: Job, client_map: core.ClientMap | None, rounds: int) -> tuple[Callable, tuple]:
    """A function that runs some rounds, and its arguments."""
    model, work, population = job.parts()
    method, sampler = algorithms.fedavg(work, client_map=client_map), sampling.uniform(job.cohort, steps=work.steps)
    with gpus.tracing_for("a100"):
        spread = _sizes.of_run(population)

    def some_rounds(*given: Any) -> Any:
        with _sizes.using(spread):
            return run.scan_rounds(method, sampler, *given, rounds=rounds)

    state = tree.zeros(jax.eval_shape(lambda: method.init(model.init(KEY))))  # no loop depends on it
    return some_rounds, (population, state, KEY)


def of_round(job: Job, client_map: core.ClientMap | None, rounds: int = ROUNDS) -> Counts:
    """The mean counts of a round in a run."""
    counts = launches.of_calls(*run_of(job, client_map, rounds), donate=[1], **QUICKLY)
    jax.clear_caches()
    return Counts(*(x / rounds for x in counts))


def fewest_steps(steps: np.ndarray) -> Schedule:
    """The widest lanes that the clients of a usual cohort keep busy."""
    return Schedule(max(round(float(np.mean(steps.sum(1) / steps[:, 0]))), 1), in_lanes=True)


def of_steps(seed: int) -> Iterator[dict]:
    """A row for each of the six jobs."""
    for job in SIX:
        schedule, steps = by_default(job)
        ratios = {"computed over useful steps": computed_over_useful(schedule, steps)}
        ratios["in one wave"] = computed_over_useful(Schedule(job.cohort), steps)
        yield {"job": str(job), "default": str(schedule)} | ratios


def of_six(seed: int) -> Iterator[dict]:
    """A row for each of those jobs whose default computes more than 1.3 times the useful steps."""
    for job in SIX:
        schedule, steps = by_default(job)
        if computed_over_useful(schedule, steps) > 1.3:
            other = fewest_steps(steps)
            own, lean = (1e3 * of_round(job, map_of(one)).modelled_seconds for one in (schedule, other))
            yield {"job": str(job), "default": str(schedule), "modelled ms": own, "other": str(other), "its": lean}


def of_lstm(seed: int) -> Iterator[dict]:
    """One row."""
    counts = of_round(SHAKESPEARE, None, rounds=100)
    yield {"GB moved": counts.bytes / 1e9, "kernels": counts.kernels, "modelled s": counts.modelled_seconds}


def plain_rounds(params: Any, examples: Any, rows: jax.Array, longest: jax.Array) -> Any:
    """FedAvg of the 2NN for each seed, on `rows` [seeds, rounds, clients, steps, batch] in which -1 is no example."""

    def loss(layers: Any, examples: Any, rows: jax.Array) -> jax.Array:
        h = examples["x"][rows].reshape(len(rows), -1)
        for kernel, bias in layers[:-1]:
            h = jax.nn.relu(h @ kernel + bias)
        each = optax.softmax_cross_entropy_with_integer_labels(h @ layers[-1][0] + layers[-1][1], examples["y"][rows])
        return jnp.sum(each * (rows >= 0)) / jnp.maximum(jnp.sum(rows >= 0), 1)

    def one_round(layers: Any, of_round: tuple[jax.Array, jax.Array]) -> tuple[Any, None]:
        rows, steps = of_round

        def client(rows: jax.Array) -> Any:
            def step(t: jax.Array, own: Any) -> Any:
                return jax.tree.map(lambda w, g: w - 0.05 * g, own, jax.grad(loss)(own, examples, rows[t]))

            return jax.lax.fori_loop(0, steps, step, layers)

        weight = jnp.sum(rows >= 0, (1, 2)) / jnp.sum(rows >= 0)
        return jax.tree.map(lambda x: jnp.tensordot(weight, x, 1), jax.vmap(client)(rows)), None

    return jax.vmap(lambda layers, rows: jax.lax.scan(one_round, layers, (rows, longest))[0])(params, rows)


def of_readme(seed: int) -> Iterator[dict]:
    """100 rounds in stretches of 10. Both programs train the same cohorts; plain JAX gets its batches from the host."""
    (model, work, _), every, seeds = README.parts(), 10, range(3)

    def in_one_program(*given: Any) -> tuple[core.Tree, core.Tree]:
        return Batch(len(seeds), wave_for_runs(*given, len(seeds)) or 1).client_map()(*given)

    method = algorithms.fedavg(work, client_map=in_one_program)
    sampler = sampling.uniform(README.cohort, steps=work.steps)
    runs = [(README.parts(seed)[2], method.init(model.init(KEY)), jax.random.key(seed)) for seed in seeds]
    firsts = np.arange(0, 100, every, dtype=np.int32)

    only_samples = method._replace(round=lambda state, cohort, key: (state, {"size": cohort.size}))
    sizes = np.stack(
        [run.scan_rounds(only_samples, sampler, one, (), key, rounds=100)[1]["size"] for one, _, key in runs]
    )
    longest = -(-sizes.max((0, 2)) // README.batch_size)
    places = np.arange(longest.max() * README.batch_size).reshape(-1, README.batch_size)
    rows = np.where(places < sizes[..., None, None], places, -1).astype(np.int32)
    layers = [
        (np.ones((3, a, b), np.float32), np.ones((3, b), np.float32)) for a, b in [(784, 200), (200, 200), (200, 10)]
    ]

    programs: dict[str, tuple[Callable, list[tuple]]] = {
        "plain JAX": (
            plain_rounds,
            [(layers, runs[0][0].examples, rows[:, t : t + every], longest[t : t + every]) for t in firsts],
        ),
        "jfed": (
            functools.partial(rounds_of_all, method, sampler, every),
            [([(*one, t) for one in runs],) for t in firsts],
        ),
    }
    with gpus.tracing_for("a100"):
        spread = _sizes.of_run(runs[0][0])
    for name, (function, calls) in programs.items():
        with _sizes.using(spread):
            counts, began = launches.of_calls(function, *calls, **QUICKLY), time.process_time()
            gpus.compiled(function, *calls[0], target="a100", **QUICKLY)
        figures = {"kernels": counts.kernels, "waits": counts.waits, "GB": counts.bytes / 1e9}
        yield {
            "program": name,
            **figures,
            "modelled s": counts.modelled_seconds,
            "compiling, CPU s": time.process_time() - began,
        }


def with_compilation(job: Job) -> tuple[float, float]:
    """The modelled seconds of a round by the default client map, and the CPU's seconds to trace and compile a run."""
    seconds = of_round(job, None, rounds=3).modelled_seconds
    (function, arguments), began = run_of(job, None, rounds=3), time.process_time()
    gpus.compiled(function, *arguments, target="a100", **QUICKLY)
    return seconds, time.process_time() - began


def of_repaid(seed: int) -> Iterator[dict]:
    """A row for each job, with and without one part of the client loop."""
    without = {
        "shared weights": mock.patch("jfed.clients._shared_weights.planned", return_value=None),
        "blocks": mock.patch("jfed.clients._modelled_time._LONGEST_BLOCK", 1),
    }
    jobs = [("shared weights", Job("2NN", 1000, alpha, 1000, 1, 10)) for alpha in (math.inf, 0.5, 0.1)]
    jobs += [("shared weights", Job("wide MLP", 1000, 0.5, 500, 1, 10)), ("blocks", README)]
    for part, job in jobs:
        seconds, compiling = with_compilation(job)
        with without[part]:
            plain_seconds, plain_compiling = with_compilation(job)
        yield {
            "job": str(job),
            "part": part,
            "modelled ms": 1e3 * seconds,
            "without it": 1e3 * plain_seconds,
            "further compiling, CPU s": compiling - plain_compiling,
            "repaid after rounds": max(round((compiling - plain_compiling) / (plain_seconds - seconds)), 0),
        }


def drawn_job(seed: int, number: int) -> Job:
    """A job with at least two clients in a round."""
    draw = np.random.default_rng([seed, number])
    num_clients = int(draw.choice([20, 100, 500, 2000]))
    return Job(
        model=str(draw.choice(list(MODELS)[:-1])),
        num_clients=num_clients,
        alpha=float(draw.choice([0.1, 0.3, 1.0, math.inf])),
        cohort=int(num_clients * draw.choice([0.1, 0.25, 0.5])),
        epochs=int(draw.choice([1, 2, 5])),
        batch_size=int(draw.choice([10, 32])),
    )


def of_drawn(seed: int) -> Iterator[dict]:
    """By hand are tried: one wave, waves of a third, and the lanes with the fewest steps and half as many."""
    for number in range(20):
        job = drawn_job(seed, number)
        schedule, steps = by_default(job)
        lean = fewest_steps(steps)
        others = Schedule(job.cohort), Schedule(-(-job.cohort // 3)), lean, lean._replace(width=-(-lean.width // 2))
        tried = {one if one.width > 1 else Schedule(1) for one in (schedule, *others)}
        seconds = {one: of_round(job, map_of(one), rounds=5).modelled_seconds for one in sorted(tried)}
        best = min(seconds, key=seconds.__getitem__)
        yield {"job": str(job), "default": str(schedule), "best": str(best), "ratio": seconds[schedule] / seconds[best]}


PARTS = {"steps": of_steps, "six": of_six, "lstm": of_lstm, "readme": of_readme, "repaid": of_repaid, "drawn": of_drawn}


def main() -> None:
    """Prints a table for each part."""
    parser = argparse.ArgumentParser(description=__doc__.partition("\n")[0])
    parser.add_argument("parts", nargs="+", choices=PARTS)
    parser.add_argument("--seed", type=int, default=0, help="of the jobs that are drawn")
    options = parser.parse_args()
    for part in options.parts:
        rows = []
        for row in PARTS[part](options.seed):
            print(*row.values(), sep="; ", file=sys.stderr)
            rows.append(row)
        print(report.table(f"{part}: for an A100, and not run on one", rows))


if __name__ == "__main__":
    main()
