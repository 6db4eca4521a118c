"""Labels that a party reads from the gradients that it is sent, and defences against that.

Claim: the party without labels tells them by comparing gradients with that of a single known person, with an AUC of 1.
Noise brings this down to between .52 and .63, and costs at most .001 of the model's AUC.

Source: Li et al. 2022 (arXiv:2102.08504). Data: UCI Adult, which comes with jfed; the party with the columns on work
holds the labels, and the other attacks during the last epoch.

Command: python -m jfed label_leakage  # 4 minutes on two CPU cores

Expected: 1.00 without a defence.
"""

import dataclasses
import functools
from collections.abc import Callable, Mapping
from typing import Any

import jax
import jax.numpy as jnp
import numpy as np
import optax

from jfed import algorithms, clients, data, experiment, local, models, plot, report, run, sampling, vertical

DEFENCES: dict[str, Callable | None] = {
    "none": None,
    "max-norm": vertical.max_norm(),
    "isotropic, 1": vertical.isotropic(1.0),
    "isotropic, 4": vertical.isotropic(4.0),
    "Marvell, 1": vertical.marvell(1.0),
    "Marvell, 4": vertical.marvell(4.0),
    "Marvell, 10": vertical.marvell(10.0),
}


@dataclasses.dataclass(frozen=True)
class Config(experiment.PartyOptions):
    """Settings."""

    seeds: int = 3
    epochs: int = 8
    batch_size: int = 256
    learning_rate: float = 0.001  # of Adam
    defences: tuple[str, ...] = tuple(DEFENCES)
    rows: int | None = None  # training rows; by default all
    model: str = "mlp:64"  # of each party: a name as in `jfed compare`, or net.py:Net


SMOKE = {"epochs": 2, "defences": ("none", "max-norm"), "rows": 1000}


def main(config: Config) -> None:
    """Trains and attacks under each defence, then shows a table and a plot."""
    if odd := set(config.defences) - set(DEFENCES):
        raise ValueError(f"label_leakage(defences={sorted(odd)}): choose among {', '.join(DEFENCES)}.")
    train, test, parties = config.two_parties(config.model, embedding=16)
    attacker, holder = parties
    train = {name: x[: config.rows] for name, x in train.items()}
    population = data.population(train, [len(train["y"])])

    def cell(name: str) -> dict[str, Any]:
        down = DEFENCES[name]
        crossing = None if down is None else vertical.Crossing(down=down)
        net = vertical.split(parties, models.mlp(32, 32, 2), holder=holder, crossing=crossing)
        work = local.sgd(net.loss, optax.adam(config.learning_rate), batch_size=config.batch_size)
        method = algorithms.centralised(work, client_map=clients.lanes(1))
        sampler = sampling.full(steps=work.steps)
        found: dict[str, list[float]] = {"norm": [], "cosine": [], "auc": []}
        for seed in range(config.seeds):
            keys = jax.random.split(jax.random.key(seed), 3)
            state = method.init(net.init(keys[0]))
            state, _ = run.scan_rounds(method, sampler, population, state, keys[1], rounds=config.epochs - 1)
            leaked = attacked(net, method.params(state), train, config.batch_size, keys[2], attacker=attacker)
            for score, value in leaked.items():
                found[score].append(value)
            state, _ = run.scan_rounds(method, sampler, population, state, keys[1], rounds=1, start=config.epochs - 1)
            scores = jax.jit(net.apply)(method.params(state), test)
            found["auc"].append(float(vertical.auc(scores[:, 1] - scores[:, 0], test["y"])))
        return {score: np.mean(values) for score, values in found.items()}

    cells: dict[str, Callable] = {name: functools.partial(cell, name) for name in config.defences}
    whole, results = experiment.over_cells("label_leakage", config, cells, deal=True)
    rows: list[Mapping[str, Any]] = [
        {
            "defence": name,
            "labels by norm": f"{found['norm']:.2f}",
            "by cosine": f"{found['cosine']:.2f}",
            "AUC of the model": f"{found['auc']:.3f}",
        }
        for name, found in results.items()
    ]
    print(report.table("AUC of attacks on labels, .5 is chance", rows), "\n")
    plot.plot_points(
        whole.folder / "leakage.png",
        {"": {name: (found["cosine"], found["auc"]) for name, found in results.items()}},
        xlabel="AUC of the attack by cosine, .5 is chance",
        ylabel="AUC of the model",
        title="What defences hide, and what they cost",
    )
    report.finish(
        whole, {f"{name}, {score}": value for name, found in results.items() for score, value in found.items()}
    )


def attacked(
    net: vertical.Split,
    params: Any,
    train: Mapping[str, np.ndarray],
    batch_size: int,
    key: jax.Array,
    attacker: str = "person",
) -> dict[str, float]:
    """How well the party `attacker` tells labels from what it is sent of 20 batches; means over batches.

    A batch of one class has no AUC, and is left out.
    """
    batch_size = min(batch_size, len(train["y"]))

    @jax.jit
    def one(first: jax.Array, key: jax.Array) -> jax.Array:
        batch = {name: jax.lax.dynamic_slice_in_dim(jnp.asarray(x), first, batch_size) for name, x in train.items()}
        gradients = net.sent(params, batch, key)[attacker]["down"]
        known = gradients[jnp.argmax(batch["y"])]  # of one person whose label the attacker knows
        scores = vertical.by_norm(gradients), vertical.by_cosine(gradients, known)
        return jnp.stack([vertical.auc(score, batch["y"]) for score in scores])

    labels = np.asarray(train["y"])
    batches = [i for i in range(len(labels) // batch_size) if np.ptp(labels[i * batch_size :][:batch_size])][:20]
    if not batches:
        raise ValueError(
            f"label_leakage: no batch of {batch_size} rows has both classes. Raise --batch-size or --rows."
        )
    found = [one(jnp.int32(i * batch_size), jax.random.fold_in(key, i)) for i in batches]
    mean = np.mean(found, axis=0)
    return dict(zip(("norm", "cosine"), np.maximum(mean, 1 - mean).tolist(), strict=True))


if __name__ == "__main__":
    experiment.cli(main, Config, smoke=SMOKE, join=True)
