"""A pretrained language model that clients fine-tune by LoRA: distilgpt2 among Shakespeare's roles, or your own.

Claim: LoRA matrices of 0.2 % of the model's bytes lower its perplexity on held-out speeches in every round.

Source: FedIT (Zhang et al. 2023, arXiv:2305.05644); the other methods are those of `jfed.algorithms`. Their
clients have the whole, half and a quarter of the rank, in turn. `docs/pretrained.md` has the command with FlowerTune's
values. With `--mesh clients=2,model=4` two clients train at once, each on a model that is split over four devices.

Command: python -m jfed fine_tune_lm  # two minutes on two CPU cores, and a download of 353 MB

Expected: a perplexity of 191 after three rounds, from 285.
"""

import dataclasses
import functools
import tempfile
from collections.abc import Callable
from pathlib import Path
from typing import Any, Literal

import jax
import jax.numpy as jnp
import numpy as np
import optax

from jfed import algorithms, core, data, experiment, local, mesh, models, plot, report, run, sampling, tree


@dataclasses.dataclass(frozen=True)
class Config(experiment.Options):
    """Settings."""

    model: str = "distilbert/distilgpt2"  # a name on huggingface.co, or a folder
    dtype: Literal["float32", "bfloat16"] = "float32"
    texts: Path | None = None  # a file or folder for data.read_texts; by default Shakespeare's longest roles
    text: str = "text"  # its column of texts, questions or conversations
    answer: str | None = None  # its column of answers, which alone are learned
    client: str | None = None  # its column of clients; without one, examples are assigned at random
    length: int = 32  # tokens of an example
    held_out: int = 128  # examples to evaluate on
    methods: tuple[Literal["fedavg", "hetlora", "flexlora", "flora", "fedex_lora"], ...] = ("fedavg",)
    rank: int = 8
    alpha: float = 16.0
    num_clients: int = 20
    cohort: int = 20  # clients a round
    rounds: int = 3
    steps: int = 1  # of a client, a round
    batch_size: int = 8
    learning_rate: float = 3e-3  # of the clients' Adam
    last_rate: float | None = None  # the rate falls to it along a cosine over the rounds
    bits: Literal[4, 8] | None = None  # of the frozen matrices
    context: str | None = None  # the column of texts that follows each question, such as Alpaca's "input"
    mesh: str | None = None  # devices of all processes, such as clients=2,model=4; the run then saves its adapter
    corpus: Path | None = None  # with a mesh, tokens of data.save_memory_mapped; its last client is held out


SMOKE = {"length": 8, "held_out": 8, "num_clients": 2, "cohort": 2, "rounds": 2, "batch_size": 2}


def main(config: Config) -> None:
    """Fine-tunes by each method, then shows perplexities and bytes, and writes a plot."""
    if config.corpus and not config.mesh:
        raise ValueError("fine_tune_lm(corpus): it is streamed to a mesh; give --mesh, for one device model=1.")
    devices = mesh.from_text(config.mesh, ("clients", "model")) if config.mesh else None
    train, test = clients_of(config)
    model, frozen = models.pretrained(config.model, mesh=devices, **config.named("dtype", "bits"))
    small = models.lora(model, frozen, rank=config.rank, alpha=config.alpha)
    metrics = models.metrics(small)

    def perplexity(params: core.Tree) -> dict[str, jax.Array]:
        found = run.evaluate(metrics, params, test, batch_size=config.batch_size)
        return found | {"perplexity": jnp.exp(found["loss"])}

    falls = optax.cosine_decay_schedule(
        1.0, config.rounds, (config.last_rate or config.learning_rate) / config.learning_rate
    )
    optimizer = optax.chain(optax.adam(config.learning_rate), local.scale_by_round(falls))
    work = local.sgd(models.cross_entropy(small), optimizer, batch_size=config.batch_size)
    ranks = [max(config.rank >> (i % 3), 1) for i in range(len(train.size))]

    def method(name: str) -> str | Callable:
        return name if name == "fedavg" else functools.partial(getattr(algorithms, name), ranks=ranks)

    before = float(perplexity(small.init(jax.random.key(0)))["perplexity"])
    given: dict[str, Any] = {"work": work, "rounds": config.rounds, "metric": "perplexity"}
    given["sampler"] = lambda: sampling.uniform(config.cohort, steps=lambda size: jnp.full_like(size, config.steps))
    given["evaluate"] = lambda algorithm, state: perplexity(algorithm.params(state))
    methods = {name: method(name) for name in config.methods}
    if devices is not None:
        size = {"examples": config.cohort * config.steps * config.batch_size, "length": config.length}
        task = experiment.language_task(
            small,
            train,
            test,
            test_batch=config.batch_size,
            mesh=devices,
            throughput=lambda: experiment.throughput_of(small, mesh=devices, **size),
            at_end=lambda own, params: save_adapter(own, small, params),
        )
        del given["evaluate"]
        show("fine_tune_lm", experiment.compare("fine_tune_lm", config, methods=methods, train=task, **given), before)
        return
    result = experiment.compare("fine_tune_lm", config, methods, small, train, test, **given)
    result.figure(result.folder / "perplexity.png")
    curves = {(name, ""): ", ".join(f"{x:.1f}" for x in result[name]["perplexity"].mean(0)[-5:]) for name in methods}
    print(f"Perplexity of the published model: {before:.1f}\n")
    print(result.table(columns=["perplexity", "bytes_up"], beside={"last evaluations": curves}), "\n")
    summary = {f"{name}_perplexity": float(result.final(name).mean()) for name in methods}
    report.finish(result.run, summary | {"perplexity_before": before, "seconds": result.seconds})


def show(title: str, result: report.Comparison, before: float) -> None:
    """Shows a table and plots of the perplexities on a mesh; `before` is that of the pretrained model."""
    if not result.run.writer:
        return
    columns = "perplexity", "tokens_per_second", "mfu", "seconds"
    summaries = []
    for seed in result.cells[0].seeds:
        own = dataclasses.replace(result.run, folder=result.folder / f"seed_{seed}", track=None)
        own.folder.mkdir(exist_ok=True)
        last, curves = dict[str, Any](), {}
        for cell in result.cells:
            last |= {f"{cell.method}_{column}": cell.curves[column][seed, -1] for column in columns}
            curves[cell.method] = [0, *cell.curves["round"][seed]], [before, *cell.curves["perplexity"][seed]]
        plot.plot_curves(own.folder / "perplexity.png", curves, xlabel="round", ylabel="perplexity", title=title)
        summaries.append(report.finish(own, last, show=False))
    result.figure(result.folder / "perplexity.png")
    summary = experiment.mean_of_seeds(summaries)
    table = [{"": name} | {column: summary[f"{name}_{column}"] for column in columns} for name in curves]
    print(report.table(f"Perplexity of the pretrained model: {before:.1f}", list(table)), "\n")
    report.finish(result.run, summary | {"perplexity_before": before})


def save_adapter(own: report.Run, model: models.Part, params: core.Tree) -> None:
    """Writes the folder `adapter` of a run, which may be in a bucket."""
    if tree.by_path(params).keys() != tree.by_path(jax.eval_shape(model.init, jax.random.key(0))).keys():
        return  # FLoRA and FedEx-LoRA change the frozen matrices, which is no adapter
    with tempfile.TemporaryDirectory() as local_folder:
        saved = models.save_adapter(local_folder, model, params)
        for file in saved.iterdir() if own.writer else ():
            (own.folder / "adapter").mkdir(exist_ok=True)
            (own.folder / "adapter" / file.name).write_bytes(file.read_bytes())


def corpus_of(folder: Path, config: Config) -> tuple[data.Source, core.Tree]:
    """The clients of a corpus that stays on disk, and examples of its last client, which does not train."""
    for name in ("texts", "text", "answer", "client", "context", "num_clients"):
        counts_clients = name == "num_clients" and config.is_on_command_line(name)
        if counts_clients or getattr(config, name) not in (getattr(Config, name), SMOKE.get(name)):
            raise ValueError(f"--corpus {folder}: it has its tokens and clients; omit --{name.replace('_', '-')}.")
    corpus = data.memory_mapped(folder)
    shapes = jax.tree.map(lambda x: x.shape, corpus.row)
    if len(corpus.size) < 2 or shapes != dict.fromkeys("xy", (config.length,)):
        raise ValueError(
            f"--corpus {folder}: it has {len(corpus.size)} clients with examples {shapes}; it needs two or more, with "
            f"tokens x and labels y of --length {config.length}."
        )
    held = jax.tree.map(lambda x: np.array(x[: config.held_out]), corpus.load(len(corpus.size) - 1))
    return corpus._replace(size=corpus.size[:-1]), held


def clients_of(config: Config) -> tuple[Any, core.Tree]:
    """The clients, as a `Population` or a `Source`, and examples that none of them has."""
    if config.corpus:
        return corpus_of(config.corpus, config)
    source = config.texts or data.speeches(roles=config.num_clients)
    columns = config.named("length", "text", "answer")
    columns["client"] = config.client if config.texts else "role"
    if config.context:
        columns["text"] = config.text, config.context
    texts = data.read_texts(source, data.tokenizer(config.model), pack=config.texts is None, **columns)
    count = len(texts.examples["y"])
    if config.held_out >= count:
        raise ValueError(f"fine_tune_lm(held_out={config.held_out}): there are {count} examples; hold out fewer.")
    owner = texts.owner
    if owner is None:
        owner = data.partition.iid(jax.random.key(0), count, num_clients=config.num_clients)
    held = np.random.default_rng(0).permutation(count)[: config.held_out]
    train = data.by_owner(texts.examples, np.where(np.isin(np.arange(count), held), -1, owner), allow_empty=True)
    return train, jax.tree.map(lambda x: x[held], texts.examples)


if __name__ == "__main__":
    experiment.cli(main, Config, smoke=SMOKE, join=True)
