"""Pruning by magnitude during federated training: accuracy and bytes by sparsity.

Claim: while the 2NN trains, four fifths of its weights can be pruned without loss of accuracy, and nine tenths for one
point. Bytes to and from the clients shrink in proportion: zeros are left out, and one bit a number marks their places.

Source: Zhu and Gupta 2017 (arXiv:1710.01878) for the schedule; lecture notes on decentralised learning for the claim
that the zeros of a pruned model cost no bytes.

Command: python -m jfed pruning  # six minutes on two CPU cores

Expected: 83 % with four fifths of the weights pruned.
"""

import dataclasses
from typing import Any

import jax
import numpy as np
import optax

from jfed import algorithms, compress, core, data, experiment, local, models, plot, report, run, sampling
from jfed.compress import lossless


@dataclasses.dataclass(frozen=True)
class Config(experiment.DataOptions):
    """Settings."""

    seeds: int = 3
    rounds: int = 150
    every: int = 10  # rounds between evaluations
    begin: int = 20  # round in which pruning starts
    end: int = 90  # round after which the mask is fixed
    num_clients: int = 100
    cohort: int = 10
    epochs: int = 2
    batch_size: int = 20
    learning_rate: float = 0.1
    alpha: float = 0.5  # Dirichlet concentration over labels
    sparsities: tuple[float, ...] = (0.0, 0.5, 0.8, 0.9, 0.95, 0.98)  # final shares of zeros
    model: str = "two_nn"  # a name as in `jfed compare`, or net.py:Net


SMOKE = {
    "num_clients": 50,
    "cohort": 5,
    "rounds": 8,
    "every": 2,
    "begin": 1,
    "end": 4,
    "epochs": 1,
    "sparsities": (0.0, 0.9),
}


def main(config: Config) -> None:
    """Trains at every sparsity, then shows a table and a plot."""
    if not 0 <= config.begin < config.end or switch(config) >= config.rounds or config.rounds % config.every:
        raise ValueError(
            f"pruning(begin={config.begin}, end={config.end}, every={config.every}, rounds={config.rounds}): begin "
            f"must be below end, and rounds a multiple of every and more than {switch(config)}; choose others."
        )
    dataset = config.dataset("fashion_small")
    train, test = dataset.train, dataset.test
    owner = data.partition.dirichlet(
        jax.random.key(0), train["y"], num_clients=config.num_clients, alpha=config.alpha, min_size=10
    )
    population = data.by_owner(train, owner, num_classes=dataset.num_classes)
    model = dataset.model(config.model)
    cells = {
        f"sparsity_{sparsity}": lambda s=sparsity: trained(config, model, population, test, s)
        for sparsity in config.sparsities
    }
    whole, results = experiment.over_cells("pruning", config, cells, deal=True)
    rows, summary, curves = [], {"seeds": config.seeds}, {}
    for sparsity in config.sparsities:
        found = results[f"sparsity_{sparsity}"]
        accuracy = 100 * np.array(found["accuracy"])  # [seeds, points]
        summary |= report.spread(f"sparsity_{sparsity}", accuracy[:, -1])
        rows.append(
            {
                "weights that are 0": f"{100 * found['zeros']:.1f} %",
                "accuracy, %": report.mean_and_std(accuracy[:, -1]),
                "a message, unpruned": report.human_bytes(found["before"]),
                "a message from a client": report.human_bytes(found["up"]),
                "a message to a client": report.human_bytes(found["down"]),
                "of all bytes": f"1/{found['before'] / found['up']:.1f}",
                "final model, losslessly coded": report.human_bytes(found["coded"]),
            }
        )
        curves[f"{sparsity:g}"] = (found["rounds"], accuracy)
    plot.plot_curves(
        whole.folder / "accuracy.png",
        curves,
        xlabel="round",
        ylabel="test accuracy, %",
        title=f"Pruned from round {config.begin} to {config.end}, by the share of zeros",
    )
    print(report.table(f"After {config.rounds} rounds", rows), "\n")
    report.finish(whole, summary)


def trained(
    config: Config, model: models.Model, population: core.Population, test: dict, sparsity: float
) -> dict[str, Any]:
    """Curves of every seed, and the bytes of a message before and after the mask is fixed."""
    optimizer = optax.chain(compress.frozen_zeros(), optax.sgd(config.learning_rate))
    work = local.sgd(models.cross_entropy(model), optimizer, batch_size=config.batch_size, epochs=config.epochs)
    schedule = compress.cubic(sparsity, begin=config.begin, end=config.end)
    server = optax.chain(optax.sgd(1.0), compress.prune(schedule))
    client_map, place = experiment.over_devices(experiment.client_map())
    sampler = sampling.uniform(config.cohort, steps=work.steps)

    def method(link):
        # The whole model is sent while the mask changes; after that, the nonzero numbers and their places.
        algorithm = algorithms.federated(work, server=server, client_map=client_map, uplink=link)
        if link is None:
            return algorithm
        return algorithms.compressed_downlink(algorithm, link, num_clients=config.num_clients, whole=link, refuse=False)

    first, whole = switch(config), method(None)
    curves, evaluation = [], {"every": config.every, "metrics": models.metrics(model), "examples": place(test)}
    for seed in range(config.seeds):
        start, key = jax.random.split(jax.random.key(seed))
        everywhere, key = place(population), place(key)
        state, before = run.scan_rounds(
            whole, sampler, everywhere, place(whole.init(model.init(start))), key, rounds=first, **evaluation
        )
        algorithm, link = whole, optax.identity()
        if sparsity:
            link = compress.nonzeros(jax.device_get(state.params))
            algorithm = method(link)
            again = algorithm.init(state.params)
            state = place(again._replace(model=again.model._replace(server=state.server, round=state.round)))
        state, after = run.scan_rounds(
            algorithm, sampler, everywhere, state, key, rounds=config.rounds - first, start=first, **evaluation
        )
        curves.append([*before["evaluation"]["accuracy"].tolist(), *after["evaluation"]["accuracy"].tolist()])
    params = jax.device_get(algorithm.params(state))
    message, _ = link.update(params, link.init(params))
    assert all(map(np.array_equal, jax.tree.leaves(compress.decode(message)), jax.tree.leaves(params)))
    weights = np.concatenate([x.reshape(-1) for x in jax.tree.leaves(params) if x.ndim > 1])
    return {
        "accuracy": curves,
        "rounds": list(range(config.every, config.rounds + 1, config.every)),
        "zeros": float(np.mean(weights == 0)),
        "before": int(before["traffic"].up.max()),
        "up": int(after["traffic"].up.max()),
        "down": int(after["traffic"].down.max()),
        "coded": len(lossless.encode(jax.tree.map(np.asarray, message))),
    }


def switch(config: Config) -> int:
    """The first round whose zeros are not sent: an evaluation after the mask is fixed and its weights have settled."""
    return config.end + config.every - config.end % config.every


if __name__ == "__main__":
    experiment.cli(main, Config, smoke=SMOKE, join=True)
