"""DiLoCo and its successors beside data-parallel training: loss by bytes, by peak bandwidth and by simulated hours.

Claim: at 100 Mbit/s every method of this kind takes less than a quarter of the time of data-parallel training. Those
that compress or overlap their messages hardly wait, and Muon ends at the lowest loss.

Source: the papers of `parallel.diloco`, `streaming_diloco`, `eager_diloco`, `sparseloco`, `muloco` and `gossip_diloco`.
All methods see the same examples from the same first model, with one learning rate that falls along a cosine. Bytes and
the steps during which they travel are read from each method's program for a mesh; hours follow from
`systems.timeline`. Differences: the papers train far larger models for far longer, and tune each method. For 20 outer
steps the outer momentum is 0.5 here, and not 0.9.

Command: python -m jfed slow_links  # twelve minutes on two CPU cores

Expected: a loss of 2.43 by DiLoCo, 2.38 by data-parallel training and 2.36 by MuLoCo.
"""

import dataclasses
import functools
from collections.abc import Callable
from typing import Any

import jax
import jax.numpy as jnp
import numpy as np
import optax
from jax.sharding import AbstractMesh, AxisType

from jfed import compress, core, data, experiment, models, parallel, plot, report, run, systems, tree
from jfed.analysis import overlap

METHODS = ("data_parallel", "diloco", "streaming", "eager", "sparseloco", "muloco", "gossip")
LINKS = {"100 Mbit/s": 100e6 / 8, "10 Gbit/s": 10e9 / 8}  # bytes a second


@dataclasses.dataclass(frozen=True)
class Config(experiment.Options):
    """Settings."""

    seeds: int = 3
    model: str | None = None  # a published one, such as distilbert/distilgpt2; by default a new character model
    width: int = 144  # of the character model
    layers: int = 4
    length: int = 32  # tokens of an example
    methods: tuple[str, ...] = METHODS
    workers: int = 4
    batch_size: int = 4  # examples of a worker in a step
    steps: int = 240  # of each worker
    period: int = 12  # steps of a round, H
    every: int = 5  # rounds between evaluations
    learning_rate: float = 2e-3
    outer_rate: float = 0.7
    outer_momentum: float = 0.5
    fragments: int = 2
    delay: int = 2  # steps for which a fragment is in flight
    held_out: int = 256  # examples to evaluate on
    step_seconds: float = 0.1  # simulated, of a worker's step
    latency: float = 0.05  # simulated seconds of each transfer besides its bytes


SMOKE: dict[str, Any] = {"width": 8, "layers": 2, "steps": 8, "period": 4, "every": 1, "workers": 2, "held_out": 8}
SMOKE |= {"methods": ("data_parallel", "streaming", "gossip")}


def method_of(name: str, config: Config, loss: Callable, workers: Any) -> core.Algorithm:
    """A method for a mesh, or for a number of simulated workers."""
    rate = optax.warmup_cosine_decay_schedule(0.0, config.learning_rate, max(config.steps // 20, 1), config.steps)
    inner, outer = optax.adamw(rate), optax.sgd(config.outer_rate, config.outer_momentum, nesterov=True)
    rounds: dict[str, Any] = {"workers": workers, "steps": config.period}
    both = rounds | {"inner": inner, "outer": outer}
    in_turn = config.named("fragments", "delay") | {"uplink": compress.e3m0(per="row")}
    return {
        "data_parallel": lambda: parallel.data_parallel(loss, inner, workers=workers),
        "diloco": lambda: parallel.diloco(loss, **both),
        "streaming": lambda: parallel.streaming_diloco(loss, **both, **in_turn),
        "eager": lambda: parallel.eager_diloco(loss, **both),
        "sparseloco": lambda: parallel.sparseloco(loss, inner=inner, **rounds),
        "muloco": lambda: parallel.muloco(loss, learning_rate=rate, outer=outer, **rounds),
        "gossip": lambda: parallel.gossip_diloco(loss, **both),
    }[name]()


def main(config: Config) -> None:
    """Trains by each method, then shows two tables and writes one figure."""
    if odd := set(config.methods) - set(METHODS):
        raise ValueError(f"slow_links(methods={sorted(odd)}): choose among {', '.join(METHODS)}.")
    if config.steps % (config.period * config.every):
        raise ValueError(f"slow_links(steps={config.steps}): take a multiple of period times every.")
    task = functools.cache(lambda: task_of(config))
    cells = {name: functools.partial(lambda name: trained(name, config, *task()), name) for name in config.methods}
    whole, results = experiment.over_cells("slow_links", config, cells, deal=True)

    curves: dict[str, dict[str, tuple]] = {}
    rows: list[Any] = []
    for name, found in results.items():
        loss, transfers = np.array(found["loss"], float), [overlap.Transfer(*one) for one in found["transfers"]]
        rounds = np.arange(1, loss.shape[1] + 1) * config.every * config.period // steps_of(name, config)
        costs = {"MB sent by a worker": rounds * sum(one.bytes for one in transfers) / 1e6}
        peak = 8e-6 * overlap.peak(transfers) / config.step_seconds
        curves.setdefault("peak Mbit/s", {})[name] = [peak], loss[:, -1:]
        for link, rate in LINKS.items():
            costs[f"hours at {link}"] = timed(name, config, transfers, rate).seconds[rounds - 1] / 3600
        for title, x in costs.items():
            curves.setdefault(title, {})[name] = x, loss
        row = {"": name, "loss": report.mean_and_std(loss[:, -1], 3), "peak Mbit/s": peak}
        rows.append(row | {title: x[-1] for title, x in costs.items()})
    panels = {title: plot.Panel(some) for title, some in curves.items()}
    plot.plot_bands(whole.folder / "slow_links.png", panels, xlabel="", ylabel="held-out loss, nats", log_x=True)
    print(report.table(f"{config.workers} workers, {config.steps} steps each", rows), "\n")
    print(
        report.table("Seconds at 100 Mbit/s, and in brackets those that worker 0 waits", unequal(config, results)), "\n"
    )
    report.finish(whole, {f"{name}_loss": float(np.mean(found["loss"], 0)[-1]) for name, found in results.items()})


def steps_of(name: str, config: Config) -> int:
    """The steps of a method's round."""
    return 1 if name == "data_parallel" else config.period


def task_of(config: Config) -> tuple[Any, core.Population, core.Tree]:
    """The model, all training examples as one client, and held-out examples."""
    model: Any
    if config.model is None:
        train, test, vocabulary = data.shakespeare(window=config.length)
        model = models.transformer(
            len(vocabulary) + 1, heads=4, context=config.length, **config.named("width", "layers")
        )
    else:
        texts = data.read_texts(data.speeches(), data.tokenizer(config.model), length=config.length, pack=True)
        train, test = data.split(
            data.population(texts.examples, [len(texts.examples["x"])]), 0.9, key=jax.random.key(0)
        )
        model, _ = models.pretrained(config.model, recompute=False)
    chosen = jax.random.permutation(jax.random.key(0), len(test.examples["x"]))[: config.held_out]
    return model, train, tree.take(test.examples, chosen)


def trained(name: str, config: Config, model: Any, population: core.Population, held_out: core.Tree) -> dict[str, Any]:
    """The held-out losses [seeds, evaluations] of a method, and the transfers of its round."""
    loss, metrics, steps = models.cross_entropy(model), models.metrics(model), steps_of(name, config)
    method, size = method_of(name, config, loss, config.workers), config.workers * config.batch_size * steps
    one_round, losses = jax.jit(method.round, donate_argnums=0), []
    for key in map(jax.random.key, range(config.seeds)):
        state, sampler, curve = method.init(model.init(key)), jax.jit(parallel.batches(size, key=key)), []
        for t in range(config.steps // steps):
            state, _ = one_round(state, sampler(population, key, t), jax.random.fold_in(key, t))
            if (t + 1) * steps % (config.every * config.period) == 0:
                curve.append(float(run.evaluate(metrics, method.params(state), held_out, batch_size=16)["loss"]))
        losses.append(curve)
    devices = AbstractMesh((config.workers,), ("workers",), axis_types=(AxisType.Auto,))
    shapes = jax.eval_shape(lambda: (state, sampler(population, key, jnp.int32(0)), key))
    return {
        "loss": losses,
        "transfers": list(map(list, overlap.transfers(method_of(name, config, loss, devices).round, *shapes))),
    }


def timed(
    name: str, config: Config, transfers: list, rate: float, slower: Any = 1.0, completed: Any = None
) -> systems.Timeline:
    """The simulated time of a run on links of a rate; a lost worker is waited for as long as a round takes."""
    steps, n = steps_of(name, config), config.workers
    fleet = systems.devices(seconds=slower * config.step_seconds / config.batch_size, up=rate, down=rate)
    completed = np.broadcast_to(steps if completed is None else completed, (config.steps // steps, n))
    pairs = [parallel.partners(n, t) for t in range(len(completed))] if name == "gossip" else None
    waits = {"latency": config.latency, "timeout": config.period * config.step_seconds}
    return systems.timeline(
        fleet, transfers, completed, steps=steps, batch_size=config.batch_size, partners=pairs, **waits
    )


def unequal(config: Config, results: dict[str, dict[str, Any]]) -> list[Any]:
    """Simulated times if the last worker takes twice as long, or is lost for the second quarter of the run."""
    slower = np.append(np.ones(config.workers - 1), 2.0)
    paced = systems.steps_by_speed(systems.devices(seconds=slower), config.period)
    quarter = 4 * np.arange(config.steps // config.period)[:, None] // (config.steps // config.period)
    cases: dict[str, dict[str, Any]] = {
        "equal": {},
        "one slow": {"slower": slower},
        "one slow, with fewer steps": {"slower": slower, "completed": paced},
        "one lost": {"completed": np.where((quarter == 1) & (slower > 1)[None], 0, config.period)},
    }
    rows = []
    for name, found in results.items():
        transfers, row = [overlap.Transfer(*one) for one in found["transfers"]], {"": name}
        for title, case in cases.items():
            if "completed" not in case or name not in ("data_parallel", "eager"):  # which need all workers' steps
                line = timed(name, config, transfers, LINKS["100 Mbit/s"], **case)
                row[title] = f"{line.seconds[-1]:.1f} ({line.waited[:, 0].sum():.1f})"
        rows.append(row)
    return rows


if __name__ == "__main__":
    experiment.cli(main, Config, smoke=SMOKE, join=True, participants="workers")
