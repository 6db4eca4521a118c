"""A language model in pipeline stages across slow links: loss by bytes, with each link compressed and with both.

Claim: with 8 bits on both links a device sends about a quarter of the bytes, and the perplexity stays within 1 % of the
exact run's. Compressing one link alone leaves the bytes of the other.

Source: SWARM parallelism (Ryabinin et al. 2023, arXiv:2301.11913), whose stages send activations and their gradients in
8 bits. Two pipelines of two stages train one transformer on Shakespeare's characters, from the same first model and on
the same examples. A ring all-reduce averages their gradients. Bytes are those of the packed messages, and hours are
modelled from them. Differences: the paper's model is far larger, and its peers come and go.

Command: python -m jfed compressed_stages  # five minutes on two CPU cores

Expected: a perplexity of 10.36 when exact, and of 10.37 with both links compressed, for a quarter of the bytes.
"""

import dataclasses
import functools
from typing import Any

import jax
import jax.numpy as jnp
import numpy as np
import optax

from jfed import collectives, data, experiment, mesh, models, parallel, plot, report, run, tree

# For each way, whether it compresses the gradients between pipelines, and what stages send each other.
WAYS = {"exact": (False, False), "gradients": (True, False), "activations": (False, True), "both": (True, True)}


@dataclasses.dataclass(frozen=True)
class Config(experiment.Options):
    """Settings."""

    ways: tuple[str, ...] = tuple(WAYS)
    uplink: str = "quantize:8"  # of the gradients that the pipelines average, such as quantize:4+error_feedback
    between_stages: str = "quantize:8"  # of activations and their gradients
    pipelines: int = 2
    stages: int = 2
    microbatches: int = 4
    width: int = 64
    layers: int = 4
    length: int = 32  # tokens of an example
    batch_size: int = 32  # examples of a step, for all devices together
    steps: int = 300
    every: int = 50  # steps between evaluations
    learning_rate: float = 3e-3
    held_out: int = 512  # examples to evaluate on
    megabits: float = 100.0  # a second, of each device's link


SMOKE: dict[str, Any] = {"width": 8, "layers": 2, "length": 8, "batch_size": 4, "microbatches": 2, "held_out": 8}
SMOKE |= {"steps": 4, "every": 2, "ways": ("both",)}


def main(config: Config) -> None:
    """Trains in each way, then shows a table and writes a figure."""
    if odd := set(config.ways) - set(WAYS):
        raise ValueError(f"compressed_stages(ways={sorted(odd)}): choose among {', '.join(WAYS)}.")
    if config.steps % config.every:
        raise ValueError(f"compressed_stages(steps={config.steps}): take a multiple of every={config.every}.")
    if not jax.distributed.is_initialized():  # joined processes bring their own devices
        mesh.use_cores(config.pipelines * config.stages)
    cells = {way: functools.partial(trained, way, config) for way in config.ways}
    whole, results = experiment.over_cells("compressed_stages", config, cells)

    curves, rows, summary = {}, [], {}
    for way, found in results.items():
        loss, sent = np.array(found["loss"], float), (found["data"] + found["pipe"]) / 1e6
        curves[way] = sent * config.every * np.arange(1, loss.shape[1] + 1), loss
        row: Any = {"compressed": way, "perplexity": report.mean_and_std(np.exp(loss[:, -1]), 3)}
        row |= {f"MB a step over {axis}": found[axis] / 1e6 for axis in ("data", "pipe")}
        rows.append(row | {"seconds on the link, modelled": 8 * sent * config.steps / config.megabits})
        summary[f"{way}_perplexity"] = float(np.exp(loss[:, -1]).mean())
    labels: Any = {"xlabel": "MB sent by a device", "ylabel": "held-out loss, nats"}
    plot.plot_bands(whole.folder / "compressed_stages.png", {"Compressed links": plot.Panel(curves)}, **labels)
    print(report.table(f"{config.pipelines} pipelines of {config.stages} stages, {config.steps} steps", rows), "\n")
    report.finish(whole, summary)


def trained(way: str, config: Config) -> dict[str, Any]:
    """The held-out losses [seeds, evaluations] of a way, and the bytes of a device's step along each axis."""
    train, test, vocabulary = data.shakespeare(window=config.length)
    model = models.transformer(len(vocabulary) + 1, heads=4, context=config.length, **config.named("width", "layers"))
    chosen = jax.random.permutation(jax.random.key(0), len(test.examples["x"]))[: config.held_out]
    held_out, metrics = tree.take(test.examples, chosen), models.metrics(model)
    of_gradients, of_activations = WAYS[way]
    between = config.between_stages if of_activations else None
    method = parallel.on_mesh(
        model,
        optax.adamw(optax.warmup_cosine_decay_schedule(0.0, config.learning_rate, config.steps // 20, config.steps)),
        mesh=mesh.make((config.pipelines, config.stages), ("data", "pipe")),
        microbatches=config.microbatches,
        batch=tree.take(train.examples, jnp.arange(config.batch_size)),
        recompute=False,
        all_reduce=collectives.ring_all_reduce,
        uplink=config.uplink if of_gradients else None,
        activations=between,
        activation_gradients=between,
    )
    step, losses = jax.jit(method.round, donate_argnums=0), []
    for key in map(jax.random.key, range(config.seeds)):
        state, sampler, curve = method.init(model.init(key)), jax.jit(parallel.batches(config.batch_size, key=key)), []
        for t in range(config.steps):
            state, _ = jax.block_until_ready(step(state, sampler(train, key, t), jax.random.fold_in(key, t)))
            if (t + 1) % config.every == 0:
                params = jax.device_get(method.params(state))
                curve.append(float(run.evaluate(metrics, params, held_out, batch_size=32)["loss"]))
        losses.append(curve)
    sent = parallel.explain(method).sent
    return {"loss": losses, **{axis: float(sent.get(axis, 0)) for axis in ("data", "pipe")}}


if __name__ == "__main__":
    experiment.cli(main, Config, smoke=SMOKE, join=True, participants="pipelines")
