"""Pipeline schedules: plots, predicted and measured bubbles, and memory by number of microbatches.

Claim: the devices of a pipeline wait for as long as the schedule's table predicts, and keep as many activations as it
predicts: with more microbatches GPipe keeps more, while 1F1B, interleaved 1F1B and ZB-H1 do not.

Source: Huang et al. 2018 (arXiv:1811.06965), Narayanan et al. 2021 (arXiv:2104.04473), Qi et al. 2023
(arXiv:2401.10241). The bubble, the share of a step in which a device waits, is measured with stages that sleep for a
fixed time and with a transformer.

Command: python -m jfed pipeline_schedules  # 17 minutes; times need as many idle cores as `--devices`

Shorter: `--ways gpipe 1f1b interleaved zb_h1 --microbatches 4 16 --steps 1 --sleepy-steps 1` takes a few minutes. It
shows memory and the bubble of sleeping stages; that of the transformer needs more steps.

Expected: a bubble of about .16 for 1F1B with 4 microbatches.
"""

import dataclasses
import functools
import os
import statistics
import time
from collections.abc import Callable
from typing import Any

import jax
import numpy as np
import optax
from jax import lax
from jax.sharding import PartitionSpec

from jfed import experiment, mesh, plot, report
from jfed.parallel import schedules
from jfed.parallel.layers.layered import Functions, Layered, Parts
from jfed.parallel.layers.transformer import transformer
from jfed.parallel.mesh.on_mesh import on_mesh
from jfed.parallel.schedules import Schedule

WAYS: dict[str, Callable[[int, int], Schedule]] = {
    "naive": schedules.naive,
    "gpipe": schedules.gpipe,
    "gpipe_fused": lambda p, m: schedules.fused(schedules.gpipe(p, m)),
    "1f1b": schedules.one_f_one_b,
    "1f1b_fused": lambda p, m: schedules.fused(schedules.one_f_one_b(p, m)),
    "1f1b_lockstep": schedules.one_f_one_b_lockstep,
    "interleaved": functools.partial(schedules.interleaved, chunks=2),
    "zb_h1": schedules.zb_h1,
}
PLOTTED = (4, 8)  # devices and microbatches in the plot of schedules, whatever the machine has


@dataclasses.dataclass(frozen=True)
class Config(experiment.Options):
    """Settings."""

    devices: int = 2  # p
    microbatches: tuple[int, ...] = (2, 4, 8, 16)  # m
    ways: tuple[str, ...] = tuple(WAYS)  # schedules
    layers: int = 2  # blocks on each device
    width: int = 384  # of the transformer
    context: int = 16
    examples: int = 4  # in a microbatch
    steps: int = 40  # timed steps of each program and seed
    seconds: float = 0.05  # of each sleep; longer ones (0.4) come nearer to the prediction
    sleepy_steps: int = 3  # timed steps with sleeping stages


SMOKE = {"microbatches": (2,), "ways": ("1f1b", "gpipe_fused"), "width": 16, "context": 8, "steps": 3, "seconds": 0.002}


def main(config: Config) -> None:
    """Measures every schedule with every number of microbatches, then shows plots and a table."""
    if odd := [way for way in config.ways if way not in WAYS]:
        raise ValueError(f"pipeline_schedules(ways={odd}): choose from {', '.join(WAYS)}.")
    if not config.ways or not config.microbatches or min(config.steps, config.sleepy_steps, config.seeds) < 1:
        raise ValueError(
            "pipeline_schedules(ways, microbatches, steps, sleepy_steps, seeds): give at least one of each."
        )
    # One thread for each device: a waiting device must not lend its core to others. And XLA's schedule for concurrency
    # starts messages while other devices still compute, which makes devices work in turn.
    flags = "--xla_cpu_multi_thread_eigen=false --xla_cpu_enable_concurrency_optimized_scheduler=false"
    os.environ["XLA_FLAGS"] = f"{os.environ.get('XLA_FLAGS', '')} {flags}"
    cells = {way: functools.partial(measured, config, way) for way in config.ways}
    deal = config.devices != jax.device_count()  # else a pipeline needs the devices of all processes
    whole, results = experiment.over_cells("pipeline_schedules", config, cells, deal=deal)
    tables = {way: WAYS[way](*PLOTTED) for way in config.ways}
    plot.plot_schedule(
        whole.folder / "schedules.png",
        {f"{way}: {caption(table)}": table[:3] for way, table in tables.items()},
        title=f"{PLOTTED[0]} devices, {PLOTTED[1]} microbatches",
        lasts=(0, 1, 2, 1, 1),
    )
    chosen = {way: [results[way][str(m)] for m in config.microbatches] for way in config.ways}
    plot.plot_curves(
        whole.folder / "memory.png",
        {way: (config.microbatches, [r["memory"] / 2**20 for r in found]) for way, found in chosen.items()},
        xlabel="microbatches",
        ylabel="temporary memory of a device, MiB",
        title=f"Memory of a step, {config.devices} devices",
    )
    plot.plot_points(
        whole.folder / "idle.png",
        {
            way: {
                f"m = {m}": (100 * r["lockstep"], 100 * r["steady"])
                for m, r in zip(config.microbatches, f, strict=True)
            }
            for way, f in chosen.items()
        },
        xlabel="predicted bubble in lockstep, %",
        ylabel="measured with sleeping stages, %",
        title=f"Bubble of a step, {config.devices} devices",
    )
    rows = [
        {
            "schedule": way.replace("_", " "),
            "microbatches": m,
            "bubble, free": f"{result['free']:.3f}",
            "bubble in lockstep": f"{result['lockstep']:.3f}",
            "measured with sleeping stages": f"{result['steady']:.3f}",
            "measured with a transformer": f"{result['idle']:.3f}",
            "a step": f"{1e3 * result['step']:.1f} ms",
            "activations kept": ", ".join(map(str, result["kept"])),
            "temporary memory": report.human_bytes(result["memory"]),
        }
        for way, found in chosen.items()
        for m, result in zip(config.microbatches, found, strict=True)
    ]
    print(report.table(f"A step of a pipeline of {config.devices} devices", rows), "\n")
    all_found = {f"{way}_{m}": result for way in config.ways for m, result in results[way].items()}
    timed = ("idle", "steady", "step", "alone")
    summary = {name: {k: v for k, v in result.items() if k not in timed} for name, result in all_found.items()}
    seconds = {name: {k: result[k] for k in timed} for name, result in all_found.items()}
    report.finish(whole, summary | {"seeds": config.seeds, "seconds": seconds})


def measured(config: Config, way: str) -> dict[str, dict[str, Any]]:
    """Predicted and measured costs of a schedule, for each number of microbatches.

    Both predictions assume that forward pass, gradient of the input and gradient of the weights take equally long.
    `free` lets each device continue as soon as it can. `lockstep` lets each tick last as long as its longest operation,
    as for devices that exchange messages after every tick; the two differ with fused gradients.

    `idle` is the bubble of a transformer: the share by which its step is longer than that of as many copies of one
    stage, each with embedding and head, trained by the same executor in the same order, which send each other only the
    loss. Steps of both, and of all numbers of microbatches, alternate, and the fastest of each counts. The
    transformer's three operations take nearly equally long at the default width, and not at a width of 128.
    """
    p, sizes = config.devices, config.microbatches
    programs = {(m, shape): program(config, way, m, shape) for m in sizes for shape in ((1, p), (p, 1))}
    seconds = dict.fromkeys(programs, float("inf"))
    for seed in config.steps * list(range(config.seeds)):
        for name, (run, given) in programs.items():
            begin = time.perf_counter()
            jax.block_until_ready(run(*given[seed]))
            seconds[name] = min(seconds[name], time.perf_counter() - begin)
    found = {}
    for m in sizes:
        cost, step, alone = schedules.predict(WAYS[way](p, m)), seconds[m, (1, p)], seconds[m, (p, 1)]
        found[str(m)] = {
            "free": cost.bubble,
            "lockstep": cost.lockstep_bubble,
            "idle": 1 - alone / step,
            "steady": steady(config, way, m),
            "kept": cost.activations.tolist(),
            "memory": programs[m, (1, p)][0].memory_analysis().temp_size_in_bytes,
            "step": step,
            "alone": alone,
        }
    return found


def program(config: Config, way: str, m: int, shape: tuple[int, int]) -> tuple[Callable, list[tuple]]:
    """A compiled step on a mesh of data and pipe, which has run once, and its arguments for each seed."""
    data, pipe = shape
    model = transformer(32, width=config.width, layers=config.layers * pipe, heads=4, context=config.context)
    method = on_mesh(
        model,
        optax.sgd(0.01),
        mesh=mesh.make(shape, ("data", "pipe")),
        microbatches=m,
        schedule=WAYS[way](pipe, m),
        recompute=False,
        all_reduce=lax.psum if pipe > 1 else unsent,
    )

    def given(seed):
        params, tokens, step = jax.random.split(jax.random.key(seed), 3)
        drawn = jax.random.randint(tokens, (data * m * config.examples, config.context + 1), 0, 32)
        return method.init(model.init(params)), {"x": drawn[:, :-1], "y": drawn[:, 1:]}, step

    all_given = [given(seed) for seed in range(config.seeds)]
    compiled = jax.jit(method.round).lower(*all_given[0]).compile()
    jax.block_until_ready(compiled(*all_given[0]))
    return compiled, all_given


def unsent(gradients: Any, axis_name: str, key: jax.Array | None = None) -> Any:
    """Replaces the all-reduce of copies that must not wait for each other. With `key`, it counts as lossy."""
    return jax.tree.map(lambda g: 0 * g, gradients)  # they agree without a message, and XLA still computes g


def steady(config: Config, way: str, m: int) -> float:
    """The measured bubble of stages that sleep instead of computing, equally long for each of the three operations.

    A tick takes slightly longer than its sleep, so longer sleeps come nearer to the prediction.
    """
    p, sleep = config.devices, functools.partial(sleeping, seconds=config.seconds)

    @jax.custom_vjp
    def block(w, h):
        return sleep(h) + w[None]

    block.defvjp(lambda w, h: (block(w, h), None), lambda _, g: (sleep(2 * g).sum(0), sleep(g)))
    schedule = WAYS[way](p, m)
    stages = p * schedule.chunks
    model = Layered(
        init=lambda key: jax.random.normal(key, (stages, 1)),
        split=lambda params: Parts((), params, ()),
        join=lambda parts: parts.blocks,
        specs=Parts((), PartitionSpec(), ()),
        functions=lambda axes: Functions(lambda params, batch: batch, block, lambda params, h, batch: h[:, 0]),
        check=lambda sizes: None,
        layers=stages,
    )
    method = on_mesh(
        model,
        optax.sgd(0.01),
        mesh=mesh.make((p,), ("pipe",)),
        microbatches=m,
        schedule=schedule,
        recompute=False,
    )
    given = method.init(model.init(jax.random.key(0))), jax.numpy.ones((m, 1)), jax.random.key(1)
    step, seconds = jax.jit(method.round).lower(*given).compile(), []
    jax.block_until_ready(step(*given))
    for _ in range(config.sleepy_steps):
        begin = time.perf_counter()
        jax.block_until_ready(step(*given))
        seconds.append(time.perf_counter() - begin)
    asleep = 3 * m * schedule.chunks * config.seconds
    return 1 - asleep / statistics.median(seconds)


def sleeping(x: jax.Array, seconds: float) -> jax.Array:
    """Returns the same array after `seconds`."""

    def later(x):
        time.sleep(seconds)
        return np.asarray(x)

    return jax.pure_callback(later, jax.ShapeDtypeStruct(x.shape, x.dtype), x)


def caption(schedule: Schedule) -> str:
    """Bubble and memory of a schedule, for the plot."""
    cost = schedules.predict(schedule)
    kept = ", ".join(map(str, cost.activations))
    return f"bubble {100 * cost.bubble:.1f} %, in lockstep {100 * cost.lockstep_bubble:.1f} %, kept {kept}"


if __name__ == "__main__":
    experiment.cli(main, Config, smoke=SMOKE, join=True, participants="devices")
