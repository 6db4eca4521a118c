"""Lost messages: accuracy of RelaySGD, SGP, D2 and D-PSGD when each message is lost at random.

Claim: with one message in a hundred lost, or one in ten, RelaySGD and SGP train as before; D2 does not. RelaySGD counts
the messages that arrive, and in SGP a peer takes its own model instead of a lost one.

Source: Vogels et al. 2021 (arXiv:2110.04175), the table on unreliable networks, and its published code: the setting of
`decentralised_noniid.py` at alpha .01, all methods with momentum .9, one seed. On a ring, peers renormalise the weights
of the messages that arrive. In SGP a peer keeps its own model with the whole weight, and there are no push-sum weights.

Differences: model, data and length of training, as in `decentralised_noniid.py`. RelaySGD runs on a chain instead of
two trees, and SGP exchanges once a step instead of twice. Learning rates are tuned for each probability of loss. D-PSGD
with quasi-global momentum diverges in the paper and not here, in 200 epochs neither (`--methods quasi_global --losses
0.01 --epochs 200`). It only fails at high learning rates (`--methods quasi_global --losses 0 0.01 0.1 --rates 0.2
0.6`).

Repeats: the table on unreliable networks of Vogels et al. 2021.

Command: python -m jfed dropped_messages  # seven minutes on two CPU cores; needs the Fashion-MNIST files

Expected: 84 % by RelaySGD with one message in ten lost.
"""

import dataclasses
import functools
from collections.abc import Callable
from typing import NamedTuple

from jfed import experiment, gossip
from jfed.experiments import decentralised_noniid as noniid
from jfed.gossip import mix, topology

LOSSES = (0.0, 0.01, 0.1)
RATES = (0.02, 0.06)  # learning rates of SGP


class Method(NamedTuple):
    """A row of the table."""

    title: str
    build: Callable  # (work, peers, rate, momentum, **options) -> Algorithm
    scale: float  # of its learning rates, relative to those of SGP
    variant: bool = False  # whether it differs from another method only in its treatment of lost messages
    published: tuple[str, ...] = ("", "", "")  # accuracy in per cent at LOSSES
    rates: tuple[float, ...] = ()  # the paper's learning rates at LOSSES


def losing(build: Callable, lost: mix.Lost) -> Callable:
    """The `build` of a method that replaces lost messages as `lost` says."""
    return functools.partial(build, lost=lost)


sgp = noniid.with_sgd(lambda work, n, **options: gossip.push_sum(work, topology.one_peer_exponential(n), **options))

METHODS = {
    "relay": Method("RelaySGD, chain", noniid.relay, 5, False, ("89.2", "89.3", "89.3"), (0.3, 0.3, 0.3)),
    "sgp": Method(
        "SGP, own model instead",
        losing(sgp, mix.own_instead),
        1,
        False,
        ("88.5", "88.6", "88.1"),
        (0.1, 0.1, 0.05),
    ),
    "d2": Method(
        "D2, ring, renormalised",
        losing(noniid.d2, mix.renormalised),
        1,
        False,
        ("87.4", "diverges", "diverges"),
        (0.025, 0.025, 0.025),
    ),
    "quasi_global": Method(
        "D-PSGD, ring, quasi-global, renormalised",
        losing(noniid.quasi_global, mix.renormalised),
        0.5,
        False,
        ("69.3", "diverges", "diverges"),
        (0.05, 0.05, 0.05),
    ),
    "dpsgd": Method(
        "D-PSGD, ring, renormalised",
        losing(noniid.dpsgd, mix.renormalised),
        0.5,
        False,
        ("46.3", "", ""),
        (0.0125, 0.0125, 0.0125),
    ),
    "sgp_push_sum": Method("SGP, mass and weight lost", losing(sgp, mix.mass_returned), 1, True),
    "d2_own": Method("D2, own model instead", losing(noniid.d2, mix.own_instead), 1, True),
    "quasi_global_own": Method(
        "quasi-global, own model instead", losing(noniid.quasi_global, mix.own_instead), 0.5, True
    ),
    "dpsgd_nothing": Method("D-PSGD, zeros instead", losing(noniid.dpsgd, mix.nothing_instead), 0.5, True),
}


@dataclasses.dataclass(frozen=True)
class Config(noniid.Training):
    """Settings."""

    methods: tuple[str, ...] = tuple(METHODS)
    losses: tuple[float, ...] = LOSSES
    """Probabilities that a message is lost."""
    alpha: float = 0.01
    """Dirichlet concentration over labels."""
    rates: tuple[float, ...] = ()
    """Learning rates to try, for SGP; by default two for `fashion`, and the paper's for `vgg11`."""


SMOKE = {
    "methods": ("relay", "d2"),
    "losses": (0.1,),
    "rates": (0.05,),
    "epochs": 2,
    "every": 1,
    "hidden": (32,),
}


def main(config: Config) -> None:
    """Trains by every method at every probability of loss, then shows a table and plots."""
    noniid.check(config, "dropped_messages", METHODS)
    labels = {loss: f"{100 * loss:g} % lost" for loss in config.losses}
    methods, paper = {}, {}
    for name in config.methods:
        row = METHODS[name]
        rates = {label: rates_of(config, row, loss) for loss, label in labels.items()}
        methods[row.title] = {"key": name, "build": row.build, "momentum": config.momentum, "settings": rates}
        paper |= {(row.title, labels.get(loss)): text for loss, text in zip(LOSSES, row.published, strict=True)}
    settings = {label: {"key": f"{loss:g}", "alpha": config.alpha, "lost": loss} for loss, label in labels.items()}
    noniid.compared("dropped_messages", config, methods, settings, paper, plots="lost")


def rates_of(config: Config, method: Method, loss: float) -> list[float]:
    """Learning rates to try; none if the setting takes the paper's and the paper has none for this loss."""
    if method.variant and not loss:  # it equals its original
        return []
    if config.rates or config.setting == "fashion":
        return [method.scale * rate for rate in config.rates or RATES]
    return [method.rates[LOSSES.index(loss)]] if loss in LOSSES and method.rates else []


if __name__ == "__main__":
    experiment.cli(main, Config, smoke=SMOKE, join=True, participants="peers")
