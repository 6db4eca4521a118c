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

Command: python -m jfed diloco  # thirteen minutes on two CPU cores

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

from jfed import compress, core, data, experiment, mesh, models, parallel, plot, report, run, tree
from jfed.collectives import cost, ring_all_reduce
from jfed.experiments import fine_tune_lm
from jfed.run.rounds import keys_of_round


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
    held_out, methods = tree.take(test.examples, chosen), methods_of(config, model)
    start = functools.cache(functools.partial(started, config, model, population))
    seen = config.before * config.workers * config.batch_size

    def batches(batch_size: int, seed: int) -> Callable:
        """Continues the examples and the keys after those with which the initial model has trained."""
        sample, begin = parallel.batches(batch_size, key=key_of(seed)), math.ceil(seen / batch_size)

        def continued(population: core.Population, key: jax.Array, t: jax.Array) -> core.Tree:
            _, round_key = keys_of_round(key_of(seed), begin + t)
            return sample(population, key, begin + t) | {"key": round_key}

        return continued

    task = experiment.language_task(model, population, held_out, test_batch=256, batches=batches, start=start)
    grid = {"learning_rate": list(map(float, config.learning_rates))}
    result = experiment.compare("diloco", config, methods=values_of(config, methods), train=task, grid=grid)
    whole = result.run

    most = methods["data_parallel"].sent * config.steps
    at = np.arange(0, config.steps + 1, config.every)
    reference = result["data_parallel"]["loss"][:, -1]
    rows, by_bytes, by_steps = [], {}, {}
    initial = [run.evaluate(task.metrics, start(seed)[0], held_out)["loss"] for seed in range(config.seeds)]
    start_loss = float(np.mean(initial))
    summary: dict[str, Any] = {"seeds": config.seeds, "start_loss": start_loss}
    for cell, (name, method) in zip(result.cells, methods.items(), strict=True):
        best = config.learning_rates.index(cell.tuned["learning_rate"])
        end = "*" if best in (0, len(config.learning_rates) - 1) else ""
        loss, accuracy = np.column_stack([initial, cell.curves["loss"]]), 100 * cell.curves["accuracy"]
        sent = method.sent * config.steps // method.period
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
    task = experiment.language_task(
        model,
        train,
        test,
        test_batch=config.batch_size,
        mesh=devices,
        batches=lambda batch_size, seed: parallel.batches(batch_size, key=jax.random.key(seed)),
        start=lambda seed: (params, mesh.onto(jax.random.key(seed), devices)),
        throughput=lambda batch_size: experiment.throughput_of(
            model, examples=batch_size, length=config.length, mesh=devices
        ),
    )
    before = float(jnp.exp(run.evaluate(task.metrics, params, test, batch_size=config.batch_size)["loss"]))
    values: dict[str, Any] = {"learning_rate": config.rate, "metric": "perplexity"}
    result = experiment.compare("diloco", config, methods=values_of(config, methods), train=task, **values)
    fine_tune_lm.show("diloco", result, before)


def values_of(config: Config, methods: dict[str, Method]) -> dict[str, dict[str, Any]]:
    """The methods as `compare` takes them. A round ends with a synchronisation, and its batch is that of all steps."""

    def values(method: Method) -> dict[str, Any]:
        return {
            "method": lambda learning_rate: with_key_of_batch(method.make(learning_rate)),
            "batch_size": method.workers * config.batch_size * method.period,
            "rounds": config.steps // method.period,
            "every": config.every // method.period,
        }

    return {name: values(method) for name, method in methods.items()}


def with_key_of_batch(algorithm: core.Algorithm) -> core.Algorithm:
    """Lets a round take its key from its batch, if that has one."""

    def round_fn(state: core.Tree, batch: core.Tree, key: jax.Array) -> tuple[core.Tree, dict]:
        examples = {name: x for name, x in batch.items() if name != "key"}
        return algorithm.round(state, examples, batch.get("key", key))

    return algorithm._replace(round=round_fn)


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


def key_of(seed: int) -> jax.Array:
    """The key of a seed's order of examples."""
    return jax.random.fold_in(jax.random.key(1), seed)


def started(config: Config, model: models.Model, population: core.Population, seed: int) -> tuple[core.Tree, jax.Array]:
    """Trains the common initial model of a seed by data parallelism; returns it with the seed's key."""
    key, optimizer = key_of(seed), optax.adamw(config.first_rate)
    plain = parallel.data_parallel(models.cross_entropy(model), optimizer, workers=config.workers)
    sampler = parallel.batches(config.workers * config.batch_size, key=key)
    state = plain.init(model.init(jax.random.key(seed)))
    if config.before:
        state, _ = run.scan_rounds(plain, sampler, population, state, key, rounds=config.before)
    return plain.params(state), key


if __name__ == "__main__":
    experiment.cli(main, Config, smoke=SMOKE, join=True, participants="workers")
