"""The energy that federated learning on phones takes to an accuracy, beside that of central training.

Claim: for ten thousand small images, federated learning takes 800 to 10,000 times the energy of central training, most
of it for sending models. Few phones in a round and many local epochs take the least. It takes less than central
training once the data are large, here from 37 GB on, since they would have to be uploaded.

Source: the comparison is that of Qiu et al. 2023 (arXiv:2102.07627), who find up to 100 times the carbon of central
training, or about as much. The phones are those of `systems.phones`, and central training runs on a V100 of
`systems.servers`. Data and training are those of `quickstart.py`, but a model counts as MobileNetV2: with the computing
for an image and the 14 MB of that network. Differences: energy is simulated, the GPU is as fast in batches of 10 as in
large ones, and idle phones and the making of devices are left out.

Command: python -m jfed carbon  # 3 minutes on two CPU cores

Expected: 2 MJ with 10 phones a round and 5 epochs.
"""

import dataclasses
import itertools
from collections.abc import Mapping
from typing import Any

import jax
import numpy as np

from jfed import algorithms, clients, core, data, experiment, plot, report, systems, tree


@dataclasses.dataclass(frozen=True)
class Config(experiment.DataOptions):
    """Settings."""

    seeds: int = 3
    num_clients: int = 1000
    phones: tuple[int, ...] = (10, 100)  # of a round
    epochs: tuple[int, ...] = (1, 5)  # of a phone in a round
    rounds: int = 600  # at most
    target: float = 0.8  # test accuracy
    batch_size: int = 10
    model_bytes: float = 14e6  # as if the model were MobileNetV2, with which the speeds of phones agree
    learning_rate: float = 0.1
    central_rate: float = 0.03  # learning rate of central training, as in the quickstart
    phones_in: str = "world"  # whose electricity the phones use
    server_in: str = "world"
    model: str = "two_nn"  # a name as in `jfed compare`, or net.py:Net


SMOKE = {"seeds": 1, "num_clients": 50, "phones": (10,), "epochs": (1,), "rounds": 4, "target": 0.3}
CAUSES = ("computing", "radio", "network", "server")


def main(config: Config) -> None:
    """Trains in each way up to the target, then shows joules by cause, and from which size of the data on it pays."""
    for country in (config.phones_in, config.server_in):
        systems.carbon(0.0, country)  # an unknown one is refused before anything trains
    dataset = config.dataset("fashion_small")
    train, test = dataset.train, dataset.test
    images, model = len(train["y"]), dataset.model(config.model)
    owner = data.partition.dirichlet(jax.random.key(0), train["y"], num_clients=config.num_clients, alpha=0.3)
    # The network that trains here is smaller, so each of its bytes counts as several.
    larger = config.model_bytes / tree.nbytes(jax.eval_shape(model.init, jax.random.key(0)))
    fleet = systems.phones(jax.random.key(1), config.num_clients)

    def central(work: core.ClientWork, batch_size: int) -> core.Algorithm:
        method = algorithms.centralised(work, client_map=clients.lanes(1))
        return systems.clocked(method, systems.servers(1), batch_size=batch_size, network=0.0)

    def federated(work: core.ClientWork, batch_size: int, phones: int, client_map: Any = None) -> core.Algorithm:
        sending = fleet._replace(down=fleet.down / larger, up=fleet.up / larger)
        method = algorithms.fedavg(work, client_map=client_map)
        return systems.clocked(
            method, sending, batch_size=batch_size, first=phones, network=larger * systems.FIXED_LINE
        )

    ways = {
        f"{n} phones, {epochs} epoch{'s' * (epochs > 1)}": {"method": federated, "phones": n, "epochs": epochs}
        | {"cohort": min(round(1.3 * n), config.num_clients), "every": 5}
        for n, epochs in itertools.product(config.phones, config.epochs)
    }
    pooled = {"train": data.population(train, [images]), "learning_rate": config.central_rate, "every": 1}
    result = experiment.compare(
        "carbon",
        config,
        {"central": {"method": central} | pooled} | ways,
        model,
        data.by_owner(train, owner, num_classes=dataset.num_classes),
        test,
        stop=True,
        **config.named("rounds", "target", "batch_size", "learning_rate"),
    )

    def until(name: str, cost: str) -> np.ndarray:
        """A cost until the target for each seed, interpolated from nothing at the start; NaN if it is not reached."""
        curves = zip(result[name][cost], result[name]["accuracy"], strict=True)
        return np.array([report.reached([0, *x], [0, *y], config.target) for x, y in curves], float)

    # Joules to upload a byte of data, on phones' usual links.
    a_byte = float(np.mean(np.asarray(fleet.sending) / np.asarray(fleet.up))) + systems.FIXED_LINE
    totals = {name: until(name, "joules") for name in ("central", *ways)}
    rows: list[Mapping[str, Any]] = []
    summary: dict[str, Any] = {"joules_an_uploaded_byte": a_byte}
    for name, total in totals.items():
        mean = {cause: until(name, f"joules_{cause}").mean() for cause in CAUSES}
        at_server = mean["server"] + (mean["computing"] if name == "central" else 0.0)
        grams = systems.carbon(at_server, config.server_in) + systems.carbon(total.mean() - at_server, config.phones_in)
        row = {"way": name, "rounds": report.mean_and_std(until(name, "round"), 0)}
        row |= {f"{cause}, kJ": f"{joules / 1000:.1f}" for cause, joules in mean.items()}
        row |= {"in all, kJ": report.mean_and_std(total / 1000, 1), "g CO2e": f"{grams:.1f}"}
        pays = None if name == "central" else np.mean(total - totals["central"]) / (images * a_byte)
        summary |= {f"{name}, joules": total.mean(), f"{name}, pays_from_bytes": pays}
        if pays is not None:
            row |= {"times central": f"{total.mean() / totals['central'].mean():.0f}"}
            row |= {"takes less if all images have": report.human_bytes(images * pays)}
        rows.append(row)
    print(report.table(f"Energy until {100 * config.target:g} %, simulated, without upload of data", rows), "\n")

    sizes = np.geomspace(100, 1e8, 60)
    curves = {"central, with upload": (sizes / 1000, (totals["central"].mean() + images * sizes * a_byte) / 1000)}
    curves |= {name: (sizes / 1000, np.full(60, totals[name].mean() / 1000)) for name in ways}
    title = f"Energy until {100 * config.target:g} % test accuracy"
    labels: dict[str, Any] = {"xlabel": "kB of an image", "ylabel": "kJ", "title": title}
    plot.plot_curves(result.folder / "energy.png", curves, log_x=True, log_y=True, **labels)
    report.finish(result.run, {"seeds": config.seeds, "target": config.target} | summary)


if __name__ == "__main__":
    experiment.cli(main, Config, smoke=SMOKE, join=True)
