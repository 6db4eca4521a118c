"""CHOCO on a ring of 25 peers: loss by bytes sent, and the largest stable step size, for each compressor.

Claim: peers that exchange compressed differences learn what they learn with exact models, for a fraction of the bytes.
Operators that send one number in a hundred need small step sizes and more rounds. The step size that is proven to
converge is far smaller than the largest one that does.

Source: Koloskova, Stich and Jaggi 2019 (arXiv:1902.00340), who have the same ring of 25, d = 2000 and the tuned step
size of .046 for the top 1 %. Difference: the data. Here the task is softmax regression on 10,000 images of MNIST,
sorted by label and cut into one part for each peer, with batches of 16, an L2 penalty of .001 / 2 and learning rates
that fall as 1 / (1 + t / 150).

Command: python -m jfed choco  # four minutes on two CPU cores; needs the MNIST files

Expected: 4 bits end at the loss of exact models, with an eighth of the bytes.
"""

import dataclasses
from collections.abc import Callable
from pathlib import Path
from typing import Any, NamedTuple

import jax
import jax.numpy as jnp
import numpy as np
import optax

from jfed import clients, compress, core, data, experiment, gossip, local, models, plot, report, run, sampling
from jfed.gossip import topology


class Way(NamedTuple):
    """A compressor and the step sizes to try with it."""

    title: str
    compressor: Callable[[], optax.GradientTransformation]
    gossip: tuple[float, ...]  # for averaging alone; 0 stands for the step size that is proven to converge
    sgd: tuple[float, ...]  # for learning; with each of them averaging alone converges


WAYS = {
    "exact": Way("exact", optax.identity, (1.0,), (1.0,)),
    "quantize_4": Way("4 bits", lambda: compress.quantize(4, rounding="nearest"), (0.5, 1.0), (1.0,)),
    "qsgd_8_bits": Way("QSGD, 8 bits", lambda: compress.qsgd(127), (0.5, 1.0), (1.0,)),
    "scaled_sign": Way("scaled signs", compress.scaled_sign, (0.1, 0.3, 0.8, 1.0), (0.3, 0.6, 0.8)),
    "top_1": Way("top 1 %", lambda: compress.top_k(0.01), (0.0, 0.02, 0.046, 0.06, 0.1), (0.046, 0.06)),
    # All peers send the same random places, and each place waits 100 rounds for its turn on average.
    "random_1": Way(
        "random 1 %", lambda: compress.random_k(0.01, scale="none"), (0.0025, 0.005, 0.0075, 0.02), (0.005, 0.0075)
    ),
}
QUALITY = 0.01  # omega = k / d of the compressors whose step sizes include 0
POINTS = 100  # on a curve of averaging


@dataclasses.dataclass(frozen=True)
class Config(experiment.Options):
    """Settings."""

    seeds: int = 1
    peers: int = 25
    ways: tuple[str, ...] = tuple(WAYS)
    numbers: int = 2000  # in each vector that peers average without learning (d)
    gossip_rounds: int = 6000  # of averaging without learning
    rounds: int = 600  # of learning
    every: int = 5  # rounds of learning between evaluations
    images: int = 10_000
    batch_size: int = 16
    learning_rates: tuple[float, ...] = (1.0, 3.0, 10.0)
    halved: int = 150  # rounds after which the learning rate is 1/2 of the first; after twice as many it is 1/3
    target: float = 0.25  # difference from the minimal loss at which the bytes sent are compared
    regularisation: float = 1e-3  # factor of half the squared norm of the parameters
    small: bool = False  # use the images that come with jfed instead of MNIST
    download: bool = False  # fetch MNIST if it is not found


SMOKE = {
    "ways": ("exact", "scaled_sign"),
    "peers": 5,
    "numbers": 200,
    "gossip_rounds": 100,
    "rounds": 20,
    "every": 10,
    "images": 500,
    "learning_rates": (1.0,),
    "small": True,
}


def main(config: Config) -> None:
    """Learns and then only averages with every compressor, and shows tables and plots."""
    if odd := sorted(set(config.ways) - set(WAYS)):
        raise ValueError(f"choco(ways={odd}): choose from {', '.join(WAYS)}.")
    if config.gossip_rounds % POINTS:
        raise ValueError(
            f"choco(gossip_rounds={config.gossip_rounds}): must be a multiple of {POINTS}; 6000 is enough."
        )
    result = learned(config)
    summary = {"seeds": config.seeds} | of_gossip(config, result.folder) | of_learning(config, result)
    report.finish(result.run, summary)


def averaged(config: Config, way: Way) -> run.Sweep:
    """Runs CHOCO-Gossip at each step size; `error` is the squared consensus distance relative to the start."""
    n, ring = config.peers, topology.ring(config.peers)
    proven = gossip.choco_step_size(ring, quality=QUALITY)

    def make(step_size):
        method = gossip.choco_gossip(ring, compressor=way.compressor(), step_size=step_size)
        init = lambda x: method.init(jnp.zeros(config.numbers))._replace(params=x)  # noqa: E731
        return method._replace(init=init, params=lambda state: state.params)

    def start(key):
        x = jax.random.normal(key, (n, config.numbers))
        return (x - jnp.mean(x, 0)) / gossip.consensus_distance(x)

    return run.sweep(
        make,
        {"step_size": [size or proven for size in way.gossip]},
        init=start,
        sampler=sampling.full(steps=lambda size: size),
        population=core.Population((), jnp.arange(n), jnp.ones(n, jnp.int32)),
        evaluate=lambda x: {"error": gossip.consensus_distance(x) ** 2},
        rounds=config.gossip_rounds,
        every=config.gossip_rounds // POINTS,
        seeds=config.seeds,
        costs=True,
    )


def learned(config: Config) -> report.Comparison:
    """Runs CHOCO-SGD for softmax regression; each peer has a randomly chosen part of the images, sorted by label."""
    train, _ = data.fashion_small() if config.small else data.mnist(download=config.download)
    train = {name: values[: config.images] for name, values in train.items()}
    owner = data.partition.shards(jax.random.key(0), train["y"], num_clients=config.peers, shards_per_client=1)
    population, model = data.by_owner(train, owner, num_classes=10), models.logistic_regression(784, 10)
    entropy = models.cross_entropy(model)

    def loss(params, batch, key=None):
        return entropy(params, batch, key) + config.regularisation / 2 * optax.tree.norm(params, squared=True)

    least = minimum(lambda params: jnp.mean(loss(params, population.examples)), model.init(jax.random.key(0)))

    # Run folders hold a checksum of the text of this function.
    def method(work, topology, way, learning_rate, step_size):
        optimizer = optax.sgd(lambda t: learning_rate / (1 + t / config.halved))
        options = {"optimizer": optimizer, "client_map": clients.vectorised()}
        if way == "exact":
            return gossip.adapt_then_combine(work, topology, **options)
        compressor = compress.over_tree(WAYS[way].compressor())
        return gossip.choco(work, topology, compressor=compressor, step_size=step_size, **options)

    def evaluate(state, examples):
        """The loss of the average model minus the minimum."""
        mean = jax.tree.map(lambda x: jnp.mean(x, 0), state.params)
        return {"loss": jnp.mean(loss(mean, examples)) - least, "consensus": gossip.consensus_distance(state.params)}

    return experiment.compare(
        "choco",
        config,
        {WAYS[way].title: {"method": method, "way": way, "grid": {"step_size": WAYS[way].sgd}} for way in config.ways},
        model,
        population,
        population.examples,
        grid={"learning_rate": config.learning_rates},
        work=local.stochastic_gradient(loss, batch_size=config.batch_size),
        evaluate=evaluate,
        metric="loss",
        **config.named("rounds", "every", "target"),
    )


def minimum(objective: Callable, params: core.Tree) -> float:
    """The least value of a convex function, by L-BFGS."""
    optimizer = optax.lbfgs()

    def descend(carry, _):
        params, state = carry
        value, slope = optax.value_and_grad_from_state(objective)(params, state=state)
        updates, state = optimizer.update(slope, state, params, value=value, grad=slope, value_fn=objective)
        return (optax.apply_updates(params, updates), state), value

    _, values = jax.jit(lambda carry: jax.lax.scan(descend, carry, length=200))((params, optimizer.init(params)))
    return float(jnp.min(values))


def of_gossip(config: Config, folder: Path) -> dict[str, Any]:
    """Shows averaging in a table and plots it by bytes (gossip.png) and by step size (step_sizes_*.png)."""
    rows, curves, summary = [], {}, {}
    words = {"ylabel": "squared consensus distance / first", "log_y": True}
    for name in config.ways:
        found, title = averaged(config, WAYS[name]), WAYS[name].title
        sent = found.curves["bytes_up"][0, 0] / config.peers
        summary[f"gossip_{name}_sent_a_round"] = a_round = sent[-1] / config.gossip_rounds
        errors = {
            f"{s['step_size']:.2g}": e.mean(0) for s, e in zip(found.settings, found.curves["error"], strict=True)
        }
        for size, curve in errors.items():
            row = {"": title, "step size": size, "sent by a peer a round": report.human_bytes(a_round)}
            for share in (4, 2, 1):
                then = curve[POINTS // share - 1]
                row[f"after {config.gossip_rounds // share}"] = f"{then:.1e}" if then < 1e9 else "diverged"
            rows.append(row)
            summary[f"gossip_{name}_{size}"] = curve[-1]
        curves[title] = sent / 1e3, errors[f"{run.best_setting(found, 'error')['step_size']:.2g}"]
        if len(errors) > 2:
            by_size, title = {size: (found.rounds, e) for size, e in errors.items()}, f"{title}, by step size"
            plot.plot_curves(folder / f"step_sizes_{name}.png", by_size, xlabel="round", title=title, **words)
    print(report.table(f"{config.peers} peers average: squared consensus distance, relative to the start", rows), "\n")
    title = f"CHOCO-Gossip on a ring of {config.peers}, d = {config.numbers}"
    plot.plot_curves(folder / "gossip.png", curves, xlabel="sent by a peer, kB", title=title, log_x=True, **words)
    return summary


def of_learning(config: Config, result: report.Comparison) -> dict[str, Any]:
    """Shows the loss above the minimum in a table, bytes.png and rounds.png."""
    summary, a_round, until, as_many = {}, {}, {}, {}
    for name in config.ways:
        title = WAYS[name].title
        mean, sent = result[title]["loss"].mean(0), result[title]["bytes_up"][0] / config.peers
        summary |= report.spread(f"sgd_{name}", result.final(title)) | {f"sgd_{name}_sent": sent[-1]}
        summary[f"sgd_{name}_sent_to_target"] = needed = report.reached(sent, mean, config.target, order=min)
        a_round[title], until[title] = (
            report.human_bytes(sent[-1] / config.rounds),
            needed and report.human_bytes(needed),
        )
        if "exact" in config.ways:
            exact = result["exact"]["bytes_up"][0] / config.peers, result["exact"]["loss"].mean(0)
            summary[f"sgd_{name}_exact_with_as_many"] = then = np.interp(sent[-1], *exact, left=np.nan)
            as_many[title] = report.mean_and_std([then], digits=3)
    beside = {"sent by a peer a round": a_round, f"until {config.target:g}": until, "exact, as many bytes": as_many}
    print("The loss is that of the average model on all peers' examples, minus the minimum.")
    print(result.table(columns=["loss", "consensus", "tuned"], beside=beside), "\n")
    words = {"ylabel": "loss above the minimum", "log_y": True}
    result.figure(result.folder / "bytes.png", x="bytes_up", xlabel="sent by all peers, MB", log_x=True, **words)
    result.figure(result.folder / "rounds.png", **words)
    return summary


if __name__ == "__main__":
    experiment.cli(main, Config, smoke=SMOKE, join=True, participants="peers")
