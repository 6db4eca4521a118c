"""Parties that exchange less: coded messages, several local steps, and parties that are not waited for.

Claim: two parties that train a network together reach the same AUC with an eighth of the bytes when they send 4-bit
codes, and in a third of the time when each takes several steps on what it was last sent. If one party is five times
slower, the other need not wait for it.

Source: C-VFL (arXiv:2206.08330) for codes, FedBCD (Liu et al. 2019, arXiv:1912.11187) for local steps, VAFL (Chen et
al. 2020, arXiv:2007.06081) for slow parties. Data: UCI Adult, which comes with jfed. The party with the columns on work
holds the labels. The other is far away: it answers after 5 simulated seconds, however much it computes; a step of the
label holder takes 1.

Command: python -m jfed fewer_exchanges  # 1 minute on two CPU cores

Expected: an AUC of .90 for plain training.
"""

import dataclasses
from typing import Any

import jax
import numpy as np
import optax

from jfed import compress, core, data, experiment, models, parallel, report, vertical


@dataclasses.dataclass(frozen=True)
class Config(experiment.PartyOptions):
    """Settings."""

    seeds: int = 3
    exchanges: int = 800
    batch_size: int = 256
    learning_rate: float = 0.001  # of Adam
    bits: tuple[int, ...] = (8, 4, 2)
    steps: tuple[int, ...] = (5,)  # local steps for each exchange
    slowness: float = 5.0  # seconds until the party without labels answers
    rows: int | None = None  # training rows; by default all
    model: str = "mlp:64"  # of each party: a name as in `jfed compare`, or net.py:Net


SMOKE = {"exchanges": 20, "bits": (4,), "seeds": 1, "rows": 1000}


def main(config: Config) -> None:
    """Trains each way, then shows a table and two plots."""
    train, test, parties = config.two_parties(config.model, embedding=16)
    far, holder = parties
    train = {name: x[: config.rows] for name, x in train.items()}
    train["row"] = np.arange(len(train["y"]), dtype=np.int32)
    population = data.population(train, [len(train["y"])])
    optimizer, sampler = optax.adam(config.learning_rate), parallel.batches(config.batch_size, key=jax.random.key(0))

    def network(bits: int = 32) -> vertical.Split:
        rule = vertical.coded(compress.quantize(bits)) if bits < 32 else None
        crossing = None if rule is None else vertical.Crossing(up=rule, down=rule)
        return vertical.split(parties, models.mlp(32, 32, 2), holder=holder, crossing=crossing)

    def fedbcd(model: vertical.Split, steps: int = 1) -> core.Algorithm:
        """Every exchange waits for the party without labels."""
        method = vertical.fedbcd(model, optimizer, steps=steps)

        def round_fn(state: core.Tree, batch: core.Tree, key: jax.Array) -> tuple[core.Tree, dict]:
            state, metrics = method.round(state, batch, key)
            return state, metrics | {"seconds": config.slowness}

        return method._replace(round=round_fn)

    def vafl(model: vertical.Split) -> core.Algorithm:
        pace = {far: config.slowness, holder: 1.0}
        return vertical.vafl(model, optimizer, examples=population.examples, seconds=pace)

    def evaluate(model: vertical.Split, algorithm: core.Algorithm, state: core.Tree, examples: core.Tree) -> dict:
        scores = model.apply(algorithm.params(state), examples)
        return {"AUC": vertical.auc(scores[:, 1] - scores[:, 0], examples["y"])}

    ways: dict[str, dict[str, Any]] = {"plain": {}}
    ways |= {f"{bits} bits": {"model": network(bits)} for bits in config.bits}
    ways |= {f"{steps} local steps": {"steps": steps} for steps in config.steps}
    ways["not waited for"] = {"method": vafl}
    ways = {name: {"method": fedbcd, "model": network()} | way for name, way in ways.items()}
    result = experiment.compare(
        "fewer_exchanges",
        config,
        ways,
        network(),
        population,
        test,
        rounds=config.exchanges,
        every=max(config.exchanges // 80, 1),
        sampler=lambda: sampler,
        evaluate=evaluate,
        metric="AUC",
    )
    target = 0.99 * result.final("plain").mean()
    batch = {name: x[: config.batch_size] for name, x in train.items()}
    rows: list[Any] = []
    for name, way in ways.items():
        seconds, auc = (result[name][column].mean(0).tolist() for column in ("simulated_seconds", "AUC"))
        sent = vertical.nbytes(way["model"], way["model"].init(jax.random.key(0)), batch)[far]
        soonest = report.reached(seconds, auc, target)
        rows.append(
            {
                "way": name,
                "AUC": f"{auc[-1]:.3f}",
                "sent": report.human_bytes(seconds[-1] // config.slowness * (sent["up"] + sent["down"])),
                f"simulated seconds to {target:.3f}": "" if soonest is None else f"{soonest:.0f}",
            }
        )
    print(report.table(f"After {config.exchanges} rounds", rows), "\n")
    result.figure(result.folder / "auc.png", x="simulated_seconds", log_x=True)
    report.finish(result.run, {f"{name}, AUC": result.final(name).mean() for name in ways})


if __name__ == "__main__":
    experiment.cli(main, Config, smoke=SMOKE, join=True)
