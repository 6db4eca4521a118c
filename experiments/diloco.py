"""DiLoCo beside data-parallel training and local SGD: the loss of a character model by bytes sent.

Claim: workers that synchronise every H steps by DiLoCo keep much of what data-parallel training gains over a single
worker, and sending 4 bits a number costs next to nothing more.

Source: Douillard et al. 2023 (arXiv:2311.08105). Four workers take four windows each a step, so that all methods but
the single worker see equally many examples. All start from one data-parallel model of 1000 steps, as the paper starts
from a pretrained one. The workers' AdamW rate falls along a cosine; each method has the best of four rates, chosen by
the loss that is reported. Differences: far fewer steps and a small model. With H = 50 there are only 20 outer steps,
few for a momentum of 0.9; `--outer-momentum 0.6` does better.

With `--model`, DiLoCo alone trains a pretrained language model, at one learning rate. `--mesh workers=2,model=4` then
splits the model of each of two workers over four devices.

Command: python -m jfed diloco  # five minutes on two CPU cores

Expected: a perplexity of 6.75 by DiLoCo with H = 50.
"""

import dataclasses
import functools
import math
from collections.abc import Callable
from pathlib import Path
from typing import Any, NamedTuple

import jax
import jax.numpy as jnp
import numpy as np
import optax
from jax.sharding import PartitionSpec

from jfed import compress, core, data, experiment, mesh, models, parallel, plot, report, run, tree
from jfed.collectives import cost, ring_all_reduce
from jfed.experiments import fine_tune_lm


@dataclasses.dataclass(frozen=True)
class Config(experiment.Options):
    """Settings."""

    seeds: int = 3
    workers: int = 4
    batch_size: int = 4  # windows of 80 characters that a worker takes in a step
    before: int = 1000  # data-parallel steps that make the common initial model
    steps: int = 1000  # of each worker, the same for all
    every: int = 250  # steps between evaluations
    periods: tuple[int, ...] = (10, 50, 250)  # steps between two synchronisations (H)
    compressed: tuple[int, ...] = (50,)  # H of the runs that send 4 bits a number
    first_rate: float = 0.01  # learning rate of the common initial model
    learning_rates: tuple[float, ...] = (0.001, 0.003, 0.01, 0.03)  # to try for the workers; each method has its best
    outer_rate: float = 0.7
    outer_momentum: float = 0.9
    width: int = 32  # of the transformer
    layers: int = 1
    heads: int = 2
    judged: int = 512  # held-out windows to evaluate on
    model: str | None = None  # a pretrained model, by its name on huggingface.co or its folder; the rest is for it
    mesh: str | None = None  # devices of all processes, such as workers=2,model=4; by default one for all workers
    texts: Path | None = None  # a file or folder with a column "text"; by default Shakespeare's longest roles
    corpus: Path | None = None  # or tokens of data.save_memory_mapped, which stay on disk; its last client is held out
    length: int = 32  # tokens of an example
    rate: float = 1e-4  # of the workers' AdamW


SMOKE = {
    "workers": 2,
    "batch_size": 2,
    "before": 4,
    "steps": 8,
    "every": 4,
    "periods": (),
    "compressed": (4,),
    "learning_rates": (0.003, 0.01),
    "width": 8,
    "judged": 16,
}


class Method(NamedTuple):
    """A training method and its messages."""

    make: Callable[[Any], core.Algorithm]  # of the workers' learning rate
    workers: int = 1
    period: int = 1  # steps between two synchronisations (H)
    sent: int = 0  # bytes that a worker sends in each synchronisation


class Task(NamedTuple):
    """The task that all methods share."""

    config: Config
    model: models.Model
    population: core.Population
    held_out: core.Tree


def main(config: Config) -> None:
    """Trains by every method from the same initial models, then shows a table and two plots."""
    check(config)
    if config.model:
        from_pretrained(config, config.model)
        return
    train, test, vocabulary = data.shakespeare()
    symbols = len(vocabulary) + 1
    model = models.transformer(symbols, width=config.width, layers=config.layers, heads=config.heads, context=80)
    population = core.Population(train.examples, jnp.array([0]), jnp.array([len(train.examples["x"])]))
    chosen = jax.random.permutation(jax.random.key(0), len(test.examples["x"]))[: config.judged]
    task = Task(config, model, population, tree.take(test.examples, chosen))
    start = functools.cache(lambda: started(task))  # computed only if a cell is not finished

    def cell(method: Method) -> dict[str, Any]:
        seen = config.before * config.workers * config.batch_size
        return trained(task, method, start(), config.learning_rates, config.steps, seen)[0]

    methods = methods_of(config, model)
    cells = {name: lambda method=method: cell(method) for name, method in methods.items()}
    whole, results = experiment.over_cells("diloco", config, cells, deal=True)

    most = methods["data_parallel"].sent * config.steps
    at = np.arange(0, config.steps + 1, config.every)
    whole_batch = results["data_parallel"]
    reference = np.array(whole_batch["loss"], float)[best_rate(whole_batch), :, -1]
    rows, by_bytes, by_steps = [], {}, {}
    start_loss = float(np.mean([curve[0] for curve in whole_batch["loss"][0]]))
    summary: dict[str, Any] = {"seeds": config.seeds, "start_loss": start_loss}
    for name, method in methods.items():
        loss, accuracy = (np.array(results[name][of], float) for of in ("loss", "accuracy"))  # [rates, seeds, points]
        best = best_rate(results[name])
        end = "*" if best in (0, len(loss) - 1) else ""
        loss, accuracy, sent = loss[best], 100 * accuracy[best], method.sent * config.steps // method.period
        name_shown = name.replace("_", " ")
        rows.append(
            {
                "": name_shown,
                "sent by a worker": report.human_bytes(sent),
                "share of data-parallel": f"1/{most / sent:.0f}" if sent else "-",
                "loss": report.mean_and_std(loss[:, -1], 3),
                "perplexity": report.mean_and_std(np.exp(loss[:, -1]), 2),
                "accuracy, %": report.mean_and_std(accuracy[:, -1]),
                "loss above data-parallel": report.mean_and_std(loss[:, -1] - reference, 3),
                "learning rate": f"{config.learning_rates[best]:g}{end}",
            }
        )
        summary |= report.spread(f"{name}_loss", loss[:, -1]) | report.spread(f"{name}_accuracy", accuracy[:, -1] / 100)
        summary |= report.spread(f"{name}_behind", loss[:, -1] - reference) | {f"{name}_sent": sent}
        by_steps[name_shown] = at, loss.mean(0)
        if sent:
            by_bytes[name_shown] = np.log10(method.sent * at[1:] / method.period), loss.mean(0)[1:]
    alone = by_steps["alone"][1][-1]
    labels = {"ylabel": "loss on held-out speeches, nats a character"}
    title = f"{config.workers} workers, {config.steps} steps each"
    plot.plot_curves(
        whole.folder / "by_bytes.png",
        by_bytes,
        xlabel="log10 of the bytes sent by a worker",
        title=title,
        reference={"alone": alone},
        **labels,
    )
    plot.plot_curves(whole.folder / "by_steps.png", by_steps, xlabel="steps of each worker", title=title, **labels)
    print(report.table(f"After {config.steps} steps from a loss of {start_loss:.3f}", rows))
    print("* the lowest or highest learning rate tried\n")
    report.finish(whole, summary)


def from_pretrained(config: Config, name: str) -> None:
    """Trains a pretrained model by DiLoCo with each period, on all devices."""
    devices = mesh.from_text(config.mesh, ("workers", "model")) if config.mesh else None
    if devices is not None:
        count, usual = devices.shape["workers"], SMOKE["workers"] if config.smoke else Config.workers
        gives_workers = config.is_on_command_line("workers") or config.workers != usual
        if "workers" not in str(config.mesh) or (gives_workers and config.workers != count):
            raise ValueError(
                f"diloco(mesh={config.mesh!r}): it counts the workers; give workers=N in it, no --workers."
            )
        config = dataclasses.replace(config, workers=count)
    reading = fine_tune_lm.Config(model=name, held_out=config.judged, **config.named("texts", "corpus", "length"))
    train, test = fine_tune_lm.clients_of(reading)
    model, params = models.pretrained(name, mesh=devices)
    workers = None
    if devices is not None:
        workers = parallel.islands(devices, params, jax.tree.map(lambda x: x.sharding.spec, params))
    methods = {name: one for name, one in methods_of(config, model, workers).items() if name.startswith("diloco")}
    metrics = models.metrics(model)

    def evaluate(params: core.Tree) -> dict[str, jax.Array]:
        found = run.evaluate(metrics, params, test, batch_size=config.batch_size)
        return found | {"perplexity": jnp.exp(found["loss"])}

    def recorded(name: str, own: report.Run, key: jax.Array) -> dict[str, Any]:
        method = methods[name]
        batch = method.workers * config.batch_size * method.period
        for row, _ in experiment.record(
            own,
            method.make(config.rate),
            parallel.batches(batch, key=key),
            train if config.corpus else mesh.onto(train, devices),
            params,
            mesh.onto(key, devices),
            rounds=config.steps // method.period,
            every=config.every // method.period,
            evaluate=evaluate,
            description=name,
            throughput=experiment.throughput_of(model, examples=batch, length=config.length, mesh=devices),
        ):
            pass
        return row

    fine_tune_lm.compare_in_turn("diloco", config, list(methods), recorded, float(evaluate(params)["perplexity"]))


def best_rate(found: dict[str, Any]) -> int:
    """Index of the learning rate with the lowest final loss, mean over seeds; diverged runs count as infinite."""
    final = np.array(found["loss"], float)[:, :, -1]
    return int(np.argmin(np.where(np.isfinite(final), final, np.inf).mean(1)))


def check(config: Config) -> None:
    """Checks that periods divide `every` and `every` the steps, and that all options have a use.

    Raises:
      ValueError: if they do not.
    """
    own = ("mesh", "texts", "corpus", "length", "rate")
    unused = ("before", "first_rate", "learning_rates", "width", "layers", "heads") if config.model else own
    for name in unused:
        value = getattr(config, name)
        is_written = value is not None and config.is_on_command_line(name)
        if is_written or value not in (getattr(Config, name), SMOKE.get(name)):
            raise ValueError(f"diloco({name}): it has no use {'with' if config.model else 'without'} --model; omit it.")
    periods = {*config.periods, *config.compressed}
    for name, whole, parts in (("every", config.every, periods), ("steps", config.steps, {config.every})):
        if odd := sorted(part for part in parts if part < 1 or whole % part):
            raise ValueError(f"diloco({name}={whole}): it must be a multiple of each of {odd}; choose others.")


def methods_of(config: Config, model: models.Model, islands: Any = None) -> dict[str, Method]:
    """The methods to compare; the workers of DiLoCo are `islands` of devices, if these are given.

    Their bytes are predicted: those of a ring all-reduce, or with 4 bits those of a message to each other worker.
    """
    loss, n = models.cross_entropy(model), config.workers
    params = jax.eval_shape(model.init, jax.random.key(0))
    reduced = cost.of(ring_all_reduce, n, sum(x.size for x in jax.tree.leaves(params))).sent
    fall = optax.warmup_cosine_decay_schedule(0.0, 1.0, max(config.steps // 20, 1), config.steps)

    def inner(rate):
        return optax.adamw(lambda step: rate * fall(step))

    def every_step(rate, workers):
        return parallel.data_parallel(loss, inner(rate), workers=workers)

    def averaged(rate, h):  # local SGD whose workers run AdamW
        return parallel.local_sgd(loss, inner(rate), workers=n, steps=h)

    def diloco(rate, h, uplink=None):
        outer = optax.sgd(config.outer_rate, momentum=config.outer_momentum, nesterov=True)
        return parallel.diloco(loss, inner=inner(rate), outer=outer, workers=islands or n, steps=h, uplink=uplink)

    methods = {"data_parallel": Method(lambda rate: every_step(rate, n), n, 1, reduced)}
    for h in config.periods:
        methods[f"averaged_{h}"] = Method(lambda rate, h=h: averaged(rate, h), n, h, reduced)
    for h in config.periods:
        methods[f"diloco_{h}"] = Method(lambda rate, h=h: diloco(rate, h), n, h, reduced)
    link = compress.quantize(4)
    message = jax.eval_shape(lambda p, key: link.update(p, link.init(p), key=key)[0], params, jax.random.key(0))
    for h in config.compressed:
        gathered = (n - 1) * compress.nbytes(message)
        methods[f"diloco_{h}_4_bits"] = Method(lambda rate, h=h: diloco(rate, h, link), n, h, gathered)
    methods["alone"] = Method(lambda rate: every_step(rate, 1))
    return methods


def started(task: Task) -> core.Tree:
    """Trains the common initial models by data parallelism; leaves [seeds, ...]."""
    config, loss = task.config, models.cross_entropy(task.model)
    keys = jax.vmap(jax.random.key)(jnp.arange(config.seeds))
    plain = Method(lambda rate: parallel.data_parallel(loss, optax.adamw(rate), workers=config.workers), config.workers)
    _, params = trained(task, plain, jax.vmap(task.model.init)(keys), (config.first_rate,), config.before, 0)
    return jax.tree.map(lambda x: x[0], params)


def trained(
    task: Task, method: Method, start: core.Tree, rates: tuple[float, ...], steps: int, seen: int
) -> tuple[dict[str, np.ndarray], core.Tree]:
    """Trains with each learning rate and seed; runs are assigned to all devices.

    Args:
      task: the data and the model.
      method: the training method.
      start: the initial models, leaves [seeds, ...].
      rates: learning rates of the workers.
      steps: of each worker.
      seen: examples that earlier steps took from the seed's order.

    Returns:
      `(curves, params)`: {metric: [rates, seeds, points]}, whose first point is the initial model; and the final
      models, leaves [rates, seeds, ...].
    """
    config, metrics = task.config, models.metrics(task.model)
    rounds, every = steps // method.period, math.gcd(config.every, steps) // method.period
    batch = method.workers * config.batch_size * method.period
    begin = -(-seen // batch)
    rate, seed = (x.reshape(-1) for x in np.meshgrid(np.float32(rates), np.arange(config.seeds), indexing="ij"))
    devices = mesh.make((min(jax.local_device_count(), len(rate)),), ("runs",))
    filled = np.arange(-(-len(rate) // devices.size) * devices.size) % len(rate)

    def one(rate, seed, start, population, held_out):
        algorithm, key = method.make(rate), jax.random.fold_in(jax.random.key(1), seed)
        sampler = parallel.batches(batch, key=key)

        def evaluate(state):
            return run.evaluate(metrics, algorithm.params(state), held_out)

        def stretch(state, t):
            state, _ = run.scan_rounds(algorithm, sampler, population, state, key, rounds=every, start=t)
            return state, evaluate(state)

        state = algorithm.init(jax.tree.map(lambda x: x[seed], start))
        first = evaluate(state)
        state, curves = jax.lax.scan(stretch, state, jnp.arange(begin, begin + rounds, every))
        return jax.tree.map(lambda x, y: jnp.append(x, y), first, curves), algorithm.params(state)

    split, whole = PartitionSpec("runs"), PartitionSpec()

    @jax.jit
    @mesh.shard_map(mesh=devices, in_specs=(split, split, whole, whole, whole), out_specs=split)
    def program(rate, seed, *rest):
        return jax.lax.map(lambda pair: one(*pair, *rest), (rate, seed))

    found = program(rate[filled], seed[filled], start, task.population, task.held_out)
    return jax.tree.map(lambda x: np.asarray(x)[: len(rate)].reshape(len(rates), config.seeds, *x.shape[1:]), found)


if __name__ == "__main__":
    experiment.cli(main, Config, smoke=SMOKE, join=True)
