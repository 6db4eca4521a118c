"""Sixteen peers with different data train by RelaySGD, SGP, D2 and D-PSGD, beside an all-reduce.

Claim: RelaySGD and SGP come near an all-reduce however much the peers' data differ. D-PSGD on a ring falls behind as
data differ more, most with local momentum.

Source: Vogels et al. 2021 (arXiv:2110.04175), the table for VGG-11 and CIFAR-10, and its published code: 16 peers,
batches of 32 each, classes split by Dirichlet shares into equal parts, Nesterov momentum .9, weight decay 1e-4, a
learning rate that rises over the first fortieth of the rounds and falls by ten after 3/4 and 9/10 of them. The rate is
tuned on the first seed. As in the paper, RelaySGD's grid is five times that of the others, since information travels
slowly along a chain, and that of D-PSGD with momentum is half.

Differences: by default a network with two hidden layers of 64 units trains on Fashion-MNIST, at 14 x 14 pixels, for 10
epochs instead of 200. D2's ring has nine tenths of the paper's mixing weights to neighbours, because the smallest
eigenvalue of the paper's ring, -1/3, is the limit of D2's stability. SGP's two exchanges a step are one round of a
graph that is their product. The paper's double binary trees are left out.

Repeats: the table for VGG-11 and CIFAR-10 of Vogels et al. 2021.

Command: python -m jfed decentralised_noniid  # two CPU cores need a minute for each of 33 cells; needs Fashion-MNIST

Expected: at alpha .01, D-PSGD on a ring ends 7 points below the all-reduce.
"""

import dataclasses
import functools
import itertools
from collections.abc import Callable
from typing import Any, Literal, NamedTuple

import jax
import jax.numpy as jnp
import numpy as np
import optax

from jfed import clients, core, data, experiment, gossip, local, models, report, run, sampling, tree
from jfed.gossip import topology

GROUP = 10  # peers among which classes are split at a time
RATES = {"plain": (0.08, 0.2, 0.5, 1.2), "momentum": (0.02, 0.05, 0.12, 0.3)}  # learning rates of the all-reduce
COLUMNS = ("accuracy", "worst_peer's_accuracy", "deviation_of_accuracy", "averaged_model's_accuracy")
MEAN, DEVIATION = (0.4914, 0.4822, 0.4465), (0.2023, 0.1994, 0.2010)  # of CIFAR-10's colours


class Method(NamedTuple):
    """A row of the table."""

    title: str
    build: Callable  # (work, peers, rate, momentum, **options) -> Algorithm
    momentum: bool
    scale: float  # of its learning rates, relative to those of the all-reduce
    published: dict[float, tuple[float, float]]  # alpha -> accuracy in per cent, rate


def with_sgd(family: Callable) -> Callable:
    """The `build` of a method whose peers each have an optimizer."""

    def build(work, peers, rate, momentum, **options):
        optimizer = optax.sgd(rate, momentum=momentum, nesterov=momentum is not None)
        return family(work, peers, optimizer=optimizer, **options)

    return build


def quasi_global(work, peers, rate, momentum, **options):
    """D-PSGD with quasi-global momentum, which follows the change of the averaged models."""
    ring = topology.ring(peers)
    return gossip.quasi_global(work, ring, learning_rate=rate, momentum=momentum, nesterov=True, **options)


def two_exchanges(peers: int) -> topology.Topology:
    """The one-peer exponential graph with every two rounds merged into one."""
    rounds = topology.matrices(topology.one_peer_exponential(peers))
    rounds = np.concatenate([rounds, rounds]) if len(rounds) % 2 else rounds
    return topology.from_matrix(rounds[1::2] @ rounds[::2], name="two exchanges of one-peer exponential")


all_reduce = with_sgd(lambda work, n, **options: gossip.adapt_then_combine(work, topology.complete(n), **options))
relay = with_sgd(lambda work, n, **options: gossip.relay(work, topology.chain(n), **options))
dpsgd = with_sgd(lambda work, n, **options: gossip.adapt_then_combine(work, topology.ring(n), **options))
d2 = with_sgd(lambda work, n, **options: gossip.d2(work, topology.lazy(topology.ring(n), 0.9), **options))
sgp = with_sgd(lambda work, n, **options: gossip.push_sum(work, two_exchanges(n), **options))


def published(accuracies: tuple[float, ...], rates: tuple[float, ...]) -> dict[float, tuple[float, float]]:
    """A row of the paper, for alpha 1, .1 and .01."""
    return dict(zip((1.0, 0.1, 0.01), zip(accuracies, rates, strict=True), strict=True))


METHODS = {
    "all_reduce": Method("all-reduce", all_reduce, False, 1, published((87.0,) * 3, (0.1,) * 3)),
    "all_reduce_momentum": Method("all-reduce, momentum", all_reduce, True, 1, published((90.2,) * 3, (0.1,) * 3)),
    "relay": Method("RelaySGD, chain", relay, False, 5, published((87.3, 87.2, 86.5), (2, 2, 1))),
    "relay_momentum": Method("RelaySGD, momentum", relay, True, 5, published((89.5, 89.2, 88.4), (0.5, 0.5, 0.125))),
    "sgp": Method("SGP, exponential", sgp, False, 1, published((87.4, 86.7, 86.7), (0.4, 0.2, 0.2))),
    "sgp_momentum": Method("SGP, momentum", sgp, True, 1, published((89.5, 89.2, 87.5), (0.1, 0.1, 0.025))),
    "d2": Method("D2, ring", d2, False, 1, published((87.2, 84.0, 38.2), (0.2, 0.2, 0.1))),
    "d2_momentum": Method("D2, momentum", d2, True, 1, published((88.2, 88.5, 61.0), (0.05, 0.05, 0.0125))),
    "dpsgd": Method("D-PSGD, ring", dpsgd, False, 1, published((87.4, 79.9, 53.9), (0.4, 0.1, 0.2))),
    "quasi_global": Method(
        "D-PSGD, quasi-global", quasi_global, True, 0.5, published((89.5, 84.8, 63.3), (0.1, 0.025, 0.05))
    ),
    # The paper's table leaves this out; the figure is of one run of its code with alpha .01.
    "dpsgd_momentum": Method("D-PSGD, momentum", dpsgd, True, 0.5, {0.01: (46.3, 0.0125)}),
}


@dataclasses.dataclass(frozen=True)
class Training(experiment.Options):
    """Settings that `dropped_messages.py` shares."""

    setting: Literal["fashion", "vgg11"] = "fashion"
    """`vgg11` is the paper's model on CIFAR-10 at the paper's learning rates, for an accelerator."""
    epochs: int | None = None
    """By default 10 for `fashion`, and 200 for `vgg11`."""
    every: int | None = None
    """Epochs between evaluations; by default a fifth of all for `fashion`, and a twentieth for `vgg11`."""
    peers: int = 16
    batch_size: int = 32
    momentum: float = 0.9
    weight_decay: float = 1e-4
    hidden: tuple[int, ...] = (64, 64)
    """Units of the hidden layers of the network for `fashion`."""
    download: bool = False
    """Fetch the data set if it is not found."""


@dataclasses.dataclass(frozen=True)
class Config(Training):
    """Settings."""

    seeds: int = 3
    methods: tuple[str, ...] = tuple(METHODS)
    alphas: tuple[float, ...] = (1.0, 0.1, 0.01)
    """Dirichlet concentrations over labels; with smaller ones the peers' data differ more."""
    rates: tuple[float, ...] = ()
    """Learning rates to try, for the all-reduce; by default a grid for `fashion`, and the paper's for `vgg11`."""


SMOKE = {
    "methods": ("relay", "dpsgd"),
    "alphas": (0.1,),
    "rates": (0.2,),
    "epochs": 2,
    "every": 1,
    "hidden": (32,),
}


class Task(NamedTuple):
    """The data, the model and the length of training, the same for all methods."""

    train: core.Tree
    test: core.Tree
    model: models.Model
    epochs: int
    every: int  # epochs between evaluations


def main(config: Config) -> None:
    """Trains by every method, then shows tables and plots."""
    check(config, "decentralised_noniid", METHODS)
    methods, paper = {}, {}
    for name, alpha in itertools.product(config.methods, config.alphas):
        row, setting = METHODS[name], f"alpha {alpha:g}"
        own = {"key": name, "build": row.build, "momentum": config.momentum if row.momentum else None, "settings": {}}
        methods.setdefault(row.title, own)["settings"][setting] = rates_of(config, row, alpha)
        paper[row.title, setting] = row.published.get(alpha, [""])[0]
    settings = {f"alpha {alpha:g}": {"key": f"{alpha:g}", "alpha": alpha} for alpha in config.alphas}
    compared("decentralised_noniid", config, methods, settings, paper, plots="accuracy")


def rates_of(config: Config, method: Method, alpha: float) -> list[float]:
    """Learning rates to try; none if the setting takes the paper's and the paper has none for this alpha."""
    if config.rates or config.setting == "fashion":
        return [method.scale * rate for rate in config.rates or RATES["momentum" if method.momentum else "plain"]]
    return [float(method.published[alpha][1])] if alpha in method.published else []


def compared(name: str, config: Training, methods: dict, settings: dict, paper: dict, plots: str) -> None:
    """Trains each method in each setting with the rate that is best on the first seed, and shows table and plots.

    A method has its `build`, its `momentum`, and under "settings" the rates to try in each. A setting has `alpha`, and
    may have the probability `lost` of a message. The `key` of each names it in the summary and in files.
    """
    if not any(rates for own in methods.values() for rates in own["settings"].values()):
        raise ValueError(f"{name}: no rates are published for these settings; give --rates, or choose others.")
    task = task_of(config)
    count = len(task.train["y"])
    per_epoch = count // (config.peers * config.batch_size)
    sizes = [len(part) for part in np.array_split(np.arange(count), config.peers)]

    def peers(alpha: float, seed: int) -> core.Population:
        return data.population(
            tree.take(task.train, order_for_peers(task.train["y"], config.peers, alpha, seed)), sizes
        )

    def work(loss):
        def decayed(params, batch, key):
            return loss(params, batch, key) + config.weight_decay / 2 * optax.tree.norm(params, squared=True)

        return local.stochastic_gradient(decayed, batch_size=config.batch_size)

    def method(work, build, learning_rate, momentum, rounds):
        make = functools.partial(
            build, work, config.peers, momentum=momentum, client_map=clients.vectorised(max_steps=1)
        )

        def round_fn(state, cohort, key):
            return make(rate=learning_rate * factor(state.round, rounds)).round(state, cohort, key)

        return make(rate=1.0)._replace(round=round_fn)

    def sampler(work, lost=0.0):
        all_peers = sampling.full(steps=work.steps)
        return gossip.conditions.lost_messages(all_peers, rate=lost) if lost else all_peers

    # Run folders hold a checksum of the text of this function.
    def evaluate(algorithm, state, examples, metrics):
        scores = run.evaluate_peers(metrics, algorithm, state, examples, client_map=clients.vectorised())["accuracy"]
        return dict(zip(COLUMNS, (scores.mean, scores.lowest, scores.spread, scores.averaged), strict=True))

    def tried(rates: list[float]) -> dict[str, Any] | None:
        if len(rates) < 2:  # a single run has checkpoints
            return {"learning_rate": rates[0]} if rates else None
        return {"grid": {"learning_rate": rates}, "pick": lambda grid: np.argmax(grid.curves["accuracy"][:, 0, -1])}

    keys = {label: own.pop("key") for label, own in (methods | settings).items()}
    for own in methods.values():
        own |= {"method": method, "settings": {label: tried(rates) for label, rates in own["settings"].items()}}
    for own in settings.values():
        own["train"] = functools.partial(peers, own.pop("alpha"))
    length = {"rounds": task.epochs * per_epoch, "every": task.every * per_epoch}
    parts = {"settings": settings, "work": work, "sampler": sampler, "evaluate": evaluate}
    result = experiment.compare(name, config, methods, task.model, None, task.test, may_diverge=True, **length, **parts)
    print(result.table(columns=[*COLUMNS, "tuned"], beside={"paper, VGG-11 on CIFAR-10": paper}), "\n")
    summary: dict[str, Any] = {"seeds": config.seeds, "seconds": {}}
    for cell in result.cells:
        key = f"{keys[cell.method]}_{keys[cell.setting]}"
        summary |= report.spread(key, result.final(*cell[:2]))
        summary["seconds"][key] = round(result.final(*cell[:2], metric="seconds").sum(), 1)
    for label in {cell.setting for cell in result.cells}:
        result.figure(result.folder / f"{plots}_{keys[label]}.png", settings=[label])
    report.finish(result.run, summary)


def check(config: Training, where: str, methods: dict[str, Any]) -> None:
    """Checks the options that two experiments share.

    Raises:
      ValueError: if a method is unknown, or the number of peers or the batch size is below 1.
    """
    if odd := sorted(set(config.methods) - set(methods)):
        raise ValueError(f"{where}(methods={odd}): choose from {', '.join(methods)}.")
    for name in ("peers", "batch_size"):
        if getattr(config, name) < 1:
            raise ValueError(f"{where}({name}={getattr(config, name)}): must be at least 1; 16 and 32 are the paper's.")


def task_of(config: Training) -> Task:
    """Loads the data and makes the model of the chosen setting."""
    if config.setting == "vgg11":
        (train, test), model, epochs, points = data.cifar10(download=config.download), vgg11(), 200, 20
    else:
        train, test = data.fashion_small() if config.smoke else data.fashion_mnist(download=config.download)
        train, test = ({"x": data.downscale(part["x"], 14), "y": part["y"]} for part in (train, test))
        model, epochs, points = models.mlp(14 * 14, *config.hidden, 10), 10, 5
    epochs = epochs if config.epochs is None else config.epochs
    every = max(epochs // points, 1) if config.every is None else config.every
    if epochs < 1 or every < 1 or epochs % every:
        raise ValueError(f"task(epochs={epochs}, every={every}): every must divide epochs; choose another.")
    if len(train["y"]) < config.peers * config.batch_size:
        raise ValueError(f"task(batch_size={config.batch_size}): {config.peers} peers have fewer images; lower it.")
    return Task(train, test, model, epochs, every)


def factor(t: jax.Array, total: int) -> jax.Array:
    """The learning rate schedule: the factor of the rate in round t."""
    done = (t + 1) / total
    return jnp.minimum(1.0, 40 * done) * jnp.where(done > 0.9, 0.01, jnp.where(done > 0.75, 0.1, 1.0))


def order_for_peers(labels: np.ndarray, peers: int, alpha: float, seed: int) -> np.ndarray:
    """An order of the examples whose equal parts are the data of the peers.

    Each class is split over a group of peers by Dirichlet shares, without the peers whose part is already full. A group
    is drawn again until each of its peers has at least half of a part.
    """
    rng = np.random.default_rng(seed)
    order, found = rng.permutation(len(labels)), []
    for first in range(0, peers, GROUP):
        members = min(GROUP, peers - first)
        rows = order[len(order) * first // peers : len(order) * (first + members) // peers]
        part, sizes = len(rows) / members, np.zeros(members, int)
        while sizes.min() < part // 2:
            held: list[list[np.ndarray]] = [[] for _ in range(members)]
            sizes = np.zeros(members, int)
            for label in np.unique(labels):
                share = np.zeros(members)
                while not share.sum() > 0:
                    share = rng.dirichlet(np.full(members, alpha)) * (sizes < part)
                of_class = rows[labels[rows] == label]
                ends = (np.cumsum(share / share.sum()) * len(of_class)).astype(int)[:-1]
                for rows_of, some in zip(held, np.split(of_class, ends), strict=True):
                    rows_of.append(some)
                sizes = np.array([sum(map(len, rows_of)) for rows_of in held])
        found += [np.concatenate(rows_of) for rows_of in held]
    return np.concatenate(found)


def vgg11() -> models.Model:
    """VGG-11 for images of 32 x 32, without normalisation; training images are cropped and mirrored at random."""
    widths = (64, 128, 256, 256, 512, 512, 512, 512)
    pooled = (0, 1, 3, 5, 7)  # convolutions that a pool follows
    dense = (512, 512, 512, 10)

    def init_fn(key):
        convolution_keys, dense_keys = (jax.random.split(k, len(widths)) for k in jax.random.split(key))
        convolutions = [
            {"kernel": jax.random.normal(k, (3, 3, i, o)) * (2 / (9 * o)) ** 0.5, "bias": jnp.zeros(o)}
            for k, i, o in zip(convolution_keys, (3, *widths[:-1]), widths, strict=True)
        ]

        def layer(key, i, o):
            kernel_key, bias_key, bound = *jax.random.split(key), i**-0.5
            return {
                "kernel": jax.random.uniform(kernel_key, (i, o), minval=-bound, maxval=bound),
                "bias": jax.random.uniform(bias_key, (o,), minval=-bound, maxval=bound),
            }

        layers = [layer(k, i, o) for k, i, o in zip(dense_keys[:3], dense[:-1], dense[1:], strict=True)]
        return {"convolutions": convolutions, "dense": layers}

    def apply_fn(params, x, key=None):
        crop_key, *dropout_keys = [None] * 3 if key is None else jax.random.split(key, 3)
        x = x if key is None else cropped(x, crop_key)
        x = (x - jnp.array(MEAN).reshape(1, 1, 1, 3)) / jnp.array(DEVIATION).reshape(1, 1, 1, 3)
        for i, layer in enumerate(params["convolutions"]):
            x = jax.nn.relu(models.conv2d(x, layer["kernel"]) + layer["bias"].reshape(1, 1, 1, -1))
            x = models.max_pool(x) if i in pooled else x
        x = x.reshape(x.shape[0], -1)
        for layer, dropout_key in zip(params["dense"][:-1], dropout_keys, strict=True):
            if key is not None:
                x = jnp.where(jax.random.bernoulli(dropout_key, 0.5, x.shape), 2 * x, 0)
            x = jax.nn.relu(x @ layer["kernel"] + layer["bias"][None])
        return x @ params["dense"][-1]["kernel"] + params["dense"][-1]["bias"][None]

    return models.Model(init_fn, apply_fn)


def cropped(x: jax.Array, key: jax.Array, border: int = 4) -> jax.Array:
    """Each of the images x [B, H, W, C] moved by up to `border` pixels, over black, and mirrored or not."""
    place_key, mirror_key = jax.random.split(key)
    padded = jnp.pad(x, ((0, 0), (border, border), (border, border), (0, 0)))
    corner = jax.random.randint(place_key, (x.shape[0], 2), 0, 2 * border + 1)
    moved = jax.vmap(lambda image, at: jax.lax.dynamic_slice(image, (at[0], at[1], 0), x.shape[1:]))(padded, corner)
    mirrored = jax.random.bernoulli(mirror_key, 0.5, (x.shape[0], 1, 1, 1))
    return jnp.where(mirrored, moved[:, :, ::-1], moved)


if __name__ == "__main__":
    experiment.cli(main, Config, smoke=SMOKE, join=True, participants="peers")
