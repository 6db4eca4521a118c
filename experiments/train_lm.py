"""A decoder-only transformer on Shakespeare's characters, trained over any mesh by one function.

Claim: the placement of a model on devices does not change what it learns. The same run on one device, data-parallel,
fully sharded, tensor-parallel, in a pipeline or with split sequences ends with the same losses, to within 1e-5, and a
run that was stopped on one mesh continues on another.

Source: Vaswani et al. 2017 (arXiv:1706.03762), the model; Shoeybi et al. 2019 (arXiv:1909.08053) and Narayanan et al.
2021 (arXiv:2104.04473), its layers and blocks on many devices. It is evaluated on speeches that follow the training
speeches of the same roles. AdamW's learning rate rises over the first twentieth of the steps and then falls along a
cosine; there is no dropout.

Command: python -m jfed train_lm --mesh data=2,pipe=2,tensor=2  # four minutes on two CPU cores, two with --mesh data=1

Expected: a loss of 1.83, as with --mesh data=1.
"""

import dataclasses
import functools
import json
import math
from collections.abc import Callable
from typing import Any, Literal, NamedTuple

import jax
import jax.numpy as jnp
import numpy as np
import optax
from jax.sharding import Mesh, NamedSharding, PartitionSpec

from jfed import core, data, experiment, models, plot, report, run
from jfed import mesh as meshes
from jfed.parallel import schedules, tensor
from jfed.parallel.layers import attention, experts
from jfed.parallel.layers.layered import AXES, Axes, Layered
from jfed.parallel.layers.transformer import transformer
from jfed.parallel.mesh.on_mesh import on_mesh

SCHEDULES: dict[str, Callable] = {
    "naive": schedules.naive,
    "gpipe": schedules.gpipe,
    "1f1b": schedules.one_f_one_b,
    "interleaved": functools.partial(schedules.interleaved, chunks=2),
    "zb_h1": schedules.zb_h1,
}
SEQUENCE: dict[str, Callable] = {
    "ring": attention.ring_attention,
    "zigzag": attention.zigzag_attention,
    "all_to_all": attention.all_to_all_attention,
}
MATRICES = ("kernel", "embedding", "positions")  # parameters with weight decay


@dataclasses.dataclass(frozen=True)
class Task(experiment.Options):
    """Settings of the model and its training, which a resumed run must keep."""

    width: int = 64
    layers: int = 4
    heads: int = 4
    context: int = 64
    """Characters in a window."""
    experts: int = 0
    """Experts that replace each feed-forward network, two of them for each character; 0 keeps the network."""
    expert_groups: int = 1
    """Groups of a window's characters, each with its own expert capacity; a multiple of the devices along sequence."""
    compute_dtype: Literal["float32", "bfloat16"] = "float32"
    attention: Literal["xla", "cudnn"] = "xla"
    """Implementation of attention over a whole sequence; cudnn needs an NVIDIA GPU and bfloat16."""
    batch_size: int = 32
    """Windows in a step."""
    steps: int = 1000
    learning_rate: float = 3e-3
    """The highest of the schedule."""
    weight_decay: float = 0.1
    clip: float = 1.0
    """Largest norm of the gradient."""
    every: int = 100
    """Steps between evaluations."""
    judged: int = 512
    """Held-out windows to evaluate on."""


@dataclasses.dataclass(frozen=True)
class Config(Task):
    """Settings, including the placement on devices, which a resumed run may change.

    Only the number of chunks must stay: 2 with the interleaved schedule, else 1. On the same mesh a run that was killed
    and resumed ends in the same bits as one that was not.
    """

    mesh: str | None = None
    """Devices along each axis, such as data=2,pipe=2,tensor=2; by default all that divide the batch, along data."""
    schedule: Literal["naive", "gpipe", "1f1b", "interleaved", "zb_h1"] | None = None
    """Schedule of the pipeline along the axis pipe; by default 1f1b."""
    microbatches: int | None = None
    """By default 4 for each device along pipe if they divide the batch, else fewer; 1 without a pipeline."""
    fully_sharded: bool = False
    """Also split parameters and the optimizer's state along data."""
    recompute: bool = True
    """Recompute activations for the gradient instead of keeping them."""
    sequence_parallel: bool = False
    """Split characters along tensor between tensor-parallel layers."""
    overlap: bool = False
    """Overlap the messages of sequence_parallel with matrix products, by sending them in rings."""
    sequence_attention: Literal["ring", "zigzag", "all_to_all"] | None = None
    """Attention along the axis sequence; by default ring, and in a pipeline all_to_all."""


SMOKE = {
    "width": 16,
    "layers": 2,
    "heads": 2,
    "context": 32,
    "batch_size": 8,
    "steps": 4,
    "every": 2,
    "judged": 8,
}


class Setup(NamedTuple):
    """The model and its data on a mesh."""

    devices: Mesh
    mesh: str  # in words, such as "data=2,pipe=2"
    method: core.Algorithm
    bubble: float  # predicted share of a step in which devices of the pipeline wait
    gather: Callable[[core.Tree], core.Tree]  # copies parameters from the mesh to whole NumPy arrays
    model: models.Model  # on one device, to evaluate and to write text, so it must fit there
    metrics: Callable
    population: core.Population
    held_out: core.Tree
    vocabulary: str
    held: int  # bytes of the state on the fullest device
    evaluations: list[dict]  # of the current seed, since it began or resumed


def main(config: Config) -> None:
    """Trains, then shows a table, two plots and a text that the model writes."""
    if min(config.steps, config.every, config.batch_size) < 1:
        raise ValueError(
            "train_lm(steps, every, batch_size): each must be at least 1; leave them out for the defaults."
        )
    setup = setup_of(config)
    # The folder records the task without the placement, so that --accept-changes resumes a run on another mesh.
    task = Task(**{field.name: getattr(config, field.name) for field in dataclasses.fields(Task)})
    windows_of_text = experiment.language_task(
        setup.model,
        setup.population,
        setup.held_out,
        mesh=setup.devices,
        batches=lambda batch_size: windows(batch_size, config.context),
        start=functools.partial(start_of, setup),
        at_end=functools.partial(concluded, config, setup),
    )

    def evaluate(algorithm: core.Algorithm, state: core.Tree, examples: core.Tree) -> dict[str, jax.Array]:
        means = run.evaluate(setup.metrics, setup.gather(algorithm.params(state)), examples, batch_size=64)
        setup.evaluations.append(means)
        return means

    values = {"rounds": config.steps, "evaluate": evaluate, **config.named("batch_size", "every")}
    methods = {"transformer": lambda: setup.method}
    result = experiment.compare("train_lm", task, methods=methods, train=windows_of_text, may_diverge=True, **values)
    if result.run.writer:
        seeds = report.seed_folders(result.cells[0].folder)[: config.seeds]
        summary = experiment.mean_of_seeds([json.loads((seed / "summary.json").read_bytes()) for seed in seeds])
        rows = table_of(summary) | {"plots and metrics": str(result.folder)}
        print(report.table("train_lm", [{"": name, "result": value} for name, value in rows.items()]), "\n")
        print((seeds[0] / "sample.txt").read_text(encoding="utf-8"))
        report.finish(result.run, summary)


def setup_of(config: Config) -> Setup:
    """Loads the text and places the model on the mesh."""
    sizes = axes_of(config)
    devices = meshes.make(tuple(sizes.values()), tuple(sizes))
    train, test, vocabulary = data.shakespeare(window=config.context)
    symbols = -(-(len(vocabulary) + 1) // 16) * 16  # a multiple of 16, which devices along tensor can divide
    model, pipeline = model_of(config, sizes, symbols), pipeline_of(config, sizes)
    method = on_mesh(
        model,
        optimizer_of(config),
        mesh=devices,
        fully_sharded=config.fully_sharded,
        recompute=config.recompute,
        **pipeline,
    )
    text = jax.tree.map(lambda x: np.asarray(x).reshape(-1), train.examples)
    population = core.Population(text, np.zeros(1, np.int32), np.array([len(text["x"])], np.int32))
    gathered = jax.jit(lambda params: params, out_shardings=NamedSharding(devices, PartitionSpec()))
    alone = models.Model(model.init, logits_of(config, model))
    setup = Setup(
        devices=devices,
        mesh=",".join(f"{axis}={n}" for axis, n in sizes.items()),
        method=method,
        bubble=bubble(pipeline, sizes, config.recompute),
        gather=lambda params: jax.tree.map(np.asarray, gathered(params)),
        model=alone,
        metrics=models.metrics(alone),
        population=population,
        held_out=chosen(test.examples, config.judged),
        vocabulary=vocabulary,
        evaluations=[],
        held=bytes_held(method.init(model.init(jax.random.key(0)))),
    )
    print(f"{len(text['x'])} characters to train on, {symbols} symbols, mesh {setup.mesh}\n")
    return setup


def start_of(setup: Setup, seed: int) -> tuple[core.Tree, jax.Array]:
    """Begins a seed; returns the initial model, which is not on the mesh yet, and the key of the steps."""
    setup.evaluations.clear()
    init_key, train_key, _ = jax.random.split(jax.random.key(seed), 3)
    return setup.model.init(init_key), meshes.replicate(train_key, setup.devices)


def concluded(config: Config, setup: Setup, folder: report.Run, params: core.Tree) -> dict[str, Any]:
    """Plots the curves of a seed and writes a sample; returns what its summary has besides the last row."""
    params = setup.gather(params)
    if not folder.writer:
        return {}
    plots(folder, config, setup.mesh)
    _, _, write_key = jax.random.split(jax.random.key(folder.config["seed"]), 3)
    written = write(config, setup.model, params, setup.vocabulary, write_key)
    (folder.folder / "sample.txt").write_text(written + "\n", encoding="utf-8")
    rows = report.rows(folder.folder)
    # The first row of this command includes compilation, and so does a last one after fewer steps.
    first = len(rows) - len(setup.evaluations)
    rates = [row["tokens_per_second"] for row in rows[first + 1 : config.steps // config.every]]
    return {
        "perplexity": np.exp(np.array(rows[-1]["loss"], float)),
        "tokens_per_second": float(np.median(rates)) if rates else None,
        "parameters": sum(x.size for x in jax.tree.leaves(params)),
        "bytes_held": setup.held,
        "bubble": setup.bubble,
        "mesh": setup.mesh,
        "rounds": rows[-1]["round"],
    }


def table_of(summary: dict[str, Any]) -> dict[str, str]:
    """The rows of the table, from the summary over seeds."""
    rate = summary["tokens_per_second"]
    summary = {name: math.nan if x is None else x for name, x in summary.items()}  # of a run that has diverged
    return {
        "mesh": summary["mesh"],
        "loss, nats a character": f"{summary['loss']:.5f}",
        "perplexity": f"{summary['perplexity']:.3f}",
        "next-character accuracy": f"{100 * summary['accuracy']:.1f} %",
        "loss of the last batch": f"{summary['train_loss']:.5f}",
        "steps": f"{summary['rounds']:.0f}",
        "tokens a second": "" if rate is None else f"{rate:.4g}",
        "parameters": f"{summary['parameters']:.0f}",
        "parameters and optimizer on a device": report.human_bytes(summary["bytes_held"]),
        "bubble of the pipeline, predicted": f"{100 * summary['bubble']:.1f} %",
        "training time, with compilation": report.human_seconds(summary["seconds"]),
    }


def axes_of(config: Config) -> dict[str, int]:
    """Devices along each axis of `jfed.parallel.layers.layered.AXES`; a CPU with fewer cores is split into as many.

    Raises:
      ValueError: if `mesh` is no list of axes and sizes.
    """
    if config.mesh is None:
        return {"data": math.gcd(max(config.batch_size // (config.microbatches or 1), 1), jax.device_count())}
    return meshes.sizes_of(config.mesh, AXES)


def model_of(config: Config, sizes: dict[str, int], symbols: int) -> Layered:
    """The transformer.

    Raises:
      ValueError: if this device or dtype does not support the attention, or as in `transformer`.
    """
    if config.attention == "cudnn" and (jax.default_backend() != "gpu" or config.compute_dtype != "bfloat16"):
        raise ValueError("train_lm(attention='cudnn'): it needs a GPU and --compute-dtype bfloat16; take xla.")
    sequence_attention = config.sequence_attention or ("all_to_all" if "pipe" in sizes else "ring")
    mixture = experts.mixture_of_experts(config.experts, groups=config.expert_groups) if config.experts else None
    return transformer(
        symbols,
        width=config.width,
        layers=config.layers,
        heads=config.heads,
        context=config.context,
        sequence_parallel=config.sequence_parallel,
        overlap=config.overlap,
        attention=functools.partial(jax.nn.dot_product_attention, is_causal=True, implementation=config.attention),
        sequence_attention=SEQUENCE[sequence_attention],
        compute_dtype=jnp.dtype(config.compute_dtype),
        feed_forward=mixture,
    )


def optimizer_of(config: Config) -> optax.GradientTransformation:
    """AdamW with a clipped gradient, warm-up and cosine decay of the learning rate, and weight decay of matrices.

    As in Brown et al. 2020 (arXiv:2005.14165), appendix B.
    """
    rate = optax.warmup_cosine_decay_schedule(
        0.0, config.learning_rate, max(config.steps // 20, 1), max(config.steps, 2), 0.1 * config.learning_rate
    )

    def matrices(params: core.Tree) -> core.Tree:
        return jax.tree_util.tree_map_with_path(lambda path, x: path[-1].key in MATRICES, params)

    adamw = optax.adamw(rate, b2=0.95, weight_decay=config.weight_decay, mask=matrices)
    return optax.chain(optax.clip_by_global_norm(config.clip), adamw)


def windows(batch_size: int, context: int) -> Callable:
    """A sampler of windows that start anywhere in the text, whose examples are characters [E]."""

    def sample(population: core.Population, key: jax.Array, t: jax.Array) -> core.Tree:
        del t
        last = jax.tree.leaves(population.examples)[0].shape[0] - context
        start = jax.random.randint(key, (batch_size, 1), 0, last + 1)
        return jax.tree.map(lambda x: x[start + jnp.arange(context)[None]], population.examples)

    return sample


def chosen(examples: core.Tree, count: int) -> core.Tree:
    """Chooses `count` held-out windows, the same in every run."""
    size = len(examples["x"])
    if not 1 <= count <= size:
        raise ValueError(
            f"train_lm(judged={count}): there are {size} held-out windows; take at least 1 and at most all."
        )
    rows = np.random.default_rng(0).permutation(size)[:count]
    return jax.tree.map(lambda x: jnp.asarray(np.asarray(x)[rows]), examples)


def logits_of(config: Config, model: Layered) -> Callable:
    """`(params, x [b, T], key) -> [b, T, V]`: the model on one device."""
    functions = model.functions(Axes())

    def apply(params: core.Tree, x: jax.Array, key: jax.Array | None = None) -> jax.Array:
        del key
        parts = model.split(params)
        start = functions.enter(parts.enter, {"x": x})
        h, _ = jax.lax.scan(lambda h, block: (functions.block(block, h), None), start, parts.blocks)
        h = tensor.layer_norm(h["h"] if config.experts else h, parts.leave["norm"])
        return tensor.column_dense(h, **parts.leave["out"], dtype=jnp.float32)

    return apply


def bytes_held(state: core.Tree) -> int:
    """Bytes of parameters and optimizer state on the fullest device of this process."""
    held: dict[Any, int] = {}
    for x in jax.tree.leaves(state):
        for shard in x.addressable_shards:
            held[shard.device] = held.get(shard.device, 0) + shard.data.nbytes
    return max(held.values())


def pipeline_of(config: Config, sizes: dict[str, int]) -> dict[str, Any]:
    """The schedule and number of microbatches, as `on_mesh` takes them."""
    share = config.batch_size // (sizes.get("data", 1) * sizes.get("expert", 1))
    usual = math.gcd(share, 4 * sizes["pipe"]) if "pipe" in sizes and share else 1
    piped = config.schedule is not None or "pipe" in sizes
    return {
        "schedule": SCHEDULES[config.schedule or "1f1b"] if piped else None,
        "microbatches": usual if config.microbatches is None else config.microbatches,
    }


def bubble(pipeline: dict[str, Any], sizes: dict[str, int], recompute: bool) -> float:
    """The predicted bubble, if forward pass and both gradients take equally long; 0 without a pipeline."""
    if pipeline["schedule"] is None:
        return 0.0
    table = pipeline["schedule"](sizes["pipe"], pipeline["microbatches"])
    return schedules.predict(table, recompute=float(recompute)).bubble


def plots(folder: report.Run, config: Config, name: str) -> None:
    """Plots loss and accuracy by steps."""
    rows = report.rows(folder.folder)
    steps = [row["round"] for row in rows]
    size = f"{config.layers} blocks of width {config.width}"
    curves = {
        "loss": {"held out": [row["loss"] for row in rows], "last batch": [row["train_loss"] for row in rows]},
        "accuracy": {"held out": [100 * row["accuracy"] for row in rows]},
    }
    for what, unit in (("loss", "nats a character"), ("accuracy", "% of characters")):
        plot.plot_curves(
            folder.folder / f"{what}.png",
            {which: (steps, values) for which, values in curves[what].items()},
            xlabel="steps",
            ylabel=f"{what}, {unit}",
            title=f"{size}, {name}",
        )


def write(config: Config, model: models.Model, params: core.Tree, vocabulary: str, key: jax.Array) -> str:
    """Samples a window of characters from the model, with a temperature of 0.8."""
    newline = 1 + vocabulary.index("\n")

    @jax.jit
    def program(params, key):
        def put(i, text):
            logits = model.apply(params, text[None], None)[0, i, 1 : len(vocabulary) + 1]
            drawn = 1 + jax.random.categorical(jax.random.fold_in(key, i), logits / 0.8)
            return text.at[i + 1].set(drawn.astype(text.dtype))

        return jax.lax.fori_loop(0, config.context - 1, put, jnp.full(config.context, newline, jnp.int32))

    return "".join(vocabulary[i - 1] for i in np.asarray(program(params, key)).tolist()).strip("\n")


if __name__ == "__main__":
    experiment.cli(main, Config, smoke=SMOKE, join=True)
