"""FedAvg with a thousand clients on real images: training, evaluation and plots with jfed in one script.

Claim: on 1000 clients with non-IID data (Dirichlet(0.3) over labels, ten images each on average), FedAvg trains
a small network that classifies at least 80 % of the test images, not far below the same network trained with all data
in one place.

Source: McMahan et al. 2017 (arXiv:1602.05629), Algorithm 1; label skew by Dirichlet as in Hsu et al. 2019
(arXiv:1909.06335). The data are 10,000 + 2,000 images of Fashion-MNIST that come with jfed.

Command: python -m jfed quickstart  # 40 seconds on two CPU cores, compilation included

Expected: 84 % after 150 rounds.
"""

import dataclasses
from collections.abc import Callable

import jax
import optax

from jfed import algorithms, clients, core, data, experiment, local, models, plot, report, run, sampling


@dataclasses.dataclass(frozen=True)
class Config(experiment.DataOptions):
    """Settings."""

    num_clients: int = 1000
    alpha: float = 0.3  # Dirichlet concentration over labels; smaller is more skewed
    cohort: int = 100  # clients a round
    rounds: int = 150
    epochs: int = 5  # over a client's data, a round
    batch_size: int = 10
    learning_rate: float = 0.1
    lanes: int | None = None  # clients at once on each device; by default 1 on a CPU core, else as many as fit
    centralised_epochs: int = 20  # with all data in one place
    centralised_learning_rate: float = 0.03  # with 0.1 the end of centralised training is noisy
    model: str = "two_nn"  # a name as in `jfed compare`, or net.py:Net


SMOKE = {"num_clients": 50, "cohort": 10, "rounds": 20, "epochs": 1, "centralised_epochs": 1}


def works(config: Config, loss: Callable) -> tuple[core.ClientWork, core.ClientWork]:
    """The local training of a client, and an epoch of centralised training."""
    work = local.sgd(loss, optax.sgd(config.learning_rate), batch_size=config.batch_size, epochs=config.epochs)
    return work, local.sgd(loss, optax.sgd(config.centralised_learning_rate), batch_size=config.batch_size)


def main(config: Config) -> None:
    """Trains with and without a federation, then shows a table, two plots and the summary."""
    dataset = config.dataset("fashion_small")
    train, test = dataset.train, dataset.test
    owner = data.partition.dirichlet(jax.random.key(0), train["y"], num_clients=config.num_clients, alpha=config.alpha)
    population = data.by_owner(train, owner, num_classes=dataset.num_classes)
    print(data.skew.table(data.skew.skew(population, num_classes=dataset.num_classes)), "\n")

    model = dataset.model(config.model)
    loss, metrics = models.cross_entropy(model), models.metrics(model)
    client_map, place = experiment.over_devices(experiment.client_map(config.lanes))
    spread, test = place((population, test))

    work, epoch = works(config, loss)
    fedavg = algorithms.fedavg(work, client_map=client_map)
    sampler = sampling.uniform(config.cohort, steps=work.steps)

    # Centralised training is FedAvg with one client that has all data.
    everything = data.population(train, [len(train["y"])])
    centralised = algorithms.fedavg(epoch, client_map=clients.lanes(1))

    def evaluate(params):
        return run.evaluate(metrics, params, test)

    def one_seed(folder: report.Run, key: jax.Array) -> dict:
        init_key, train_key = jax.random.split(key)
        initial = model.init(init_key)
        for row, params in experiment.record(
            folder,
            fedavg,
            sampler,
            spread,
            place(initial),
            place(train_key),
            rounds=config.rounds,
            every=10,
            evaluate=evaluate,
        ):
            pass
        own = run.evaluate_clients(metrics, params, spread, client_map=client_map)["accuracy"]
        state, _ = run.scan_rounds(
            centralised,
            sampling.full(steps=epoch.steps),
            everything,
            centralised.init(initial),
            train_key,
            rounds=config.centralised_epochs,
        )
        reference = float(evaluate(centralised.params(state))["accuracy"])
        rows = report.rows(folder.folder)
        plot.plot_curves(
            folder.folder / "accuracy.png",
            {"FedAvg": ([r["round"] for r in rows], [100 * r["accuracy"] for r in rows])},
            xlabel="round",
            ylabel="test accuracy, %",
            title=f"FedAvg, {config.num_clients} clients, Dirichlet({config.alpha})",
            reference={f"centralised {100 * reference:.1f} %": 100 * reference},
        )
        return {
            "accuracy": row["accuracy"],
            "centralised_accuracy": reference,
            **experiment.fairness(folder, own, evaluated_on="the client's training images"),
            **{name: row[name] for name in ("bytes_up", "bytes_down", "seconds")},
            "rounds": row["round"],
        }

    whole, summary = experiment.over_seeds("quickstart", config, one_seed)
    shown = {
        "test accuracy": f"{100 * summary['accuracy']:.1f} %",
        "the same model, centralised": f"{100 * summary['centralised_accuracy']:.1f} %",
        "rounds": f"{summary['rounds']:.0f}",
    }
    experiment.conclude(whole, "FedAvg", shown, summary)


if __name__ == "__main__":
    experiment.cli(main, Config, smoke=SMOKE, join=True)
