"""Time and bytes of secure aggregation with real keys, by round of the protocol.

Claim: a thousand clients that send a model of 199,210 parameters, and of whom 5 % drop out before they send it, are
summed exactly in half a minute on two CPU cores, all clients included. A client sends a few kilobytes more than its
model.

Source: SecAgg+ (Bell et al. 2020, doi:10.1145/3372297.3417885). The updates are random; their values change neither
time nor bytes.

Command: python -m jfed secure_aggregation  # one minute on two CPU cores

Expected: the time grows little faster than the number of clients.
"""

import dataclasses
import functools
import resource
import sys
from collections.abc import Callable, Mapping
from typing import Any

import numpy as np

from jfed import experiment, plot, privacy, report


@dataclasses.dataclass(frozen=True)
class Config(experiment.Options):
    """Settings."""

    clients: tuple[int, ...] = (100, 300, 1000)
    numbers: int = 199_210  # in an update: those of the 2NN
    corrupt: float = 0.05  # clients that may work with the server
    dropout: float = 0.05  # clients that drop out before they send masked values


SMOKE = {"clients": (10, 20), "numbers": 100}


def main(config: Config) -> None:
    """Sums the updates of each number of clients, then shows a table and a plot."""

    def cell(clients: int) -> dict[str, Any]:
        sizes = privacy.secagg.plan(clients, corrupt=config.corrupt, dropout=config.dropout)
        lost = np.random.default_rng(0).choice(clients, int(config.dropout * clients), replace=False).tolist()

        def update(client: int) -> np.ndarray:
            return np.random.default_rng(client).integers(0, 2**32, config.numbers, dtype=np.uint32)

        with report.progress(clients - len(lost), f"{clients} clients", unit="clients") as advance:
            found = privacy.secagg.secure_sum(update, clients, sizes=sizes, lost=([], [], lost, []), progress=advance)
        expected = np.zeros(config.numbers, np.uint32)
        for client in found.reported:
            expected += update(client)
        if not np.array_equal(found.total, expected):
            raise ValueError(f"secure_aggregation: the sum of {clients} clients is wrong; please report this.")
        peak = resource.getrusage(resource.RUSAGE_SELF).ru_maxrss * (1 if sys.platform == "darwin" else 1024)
        return found._asdict() | {"total": None, "peak": peak, "neighbours": sizes.neighbours}

    cells: dict[str, Callable] = {f"{clients} clients": functools.partial(cell, clients) for clients in config.clients}
    whole, results = experiment.over_cells("secure_aggregation", config, cells, deal=True)
    for clients, found in zip(config.clients, results.values(), strict=True):
        rows: list[Mapping[str, Any]] = [
            {
                "round": name,
                "time, all clients": report.human_seconds(found["seconds"][i]),
                "sent by a client": report.human_bytes(found["sent"][i] / clients),
                "sent to a client": report.human_bytes(found["received"][i] / clients),
            }
            for i, name in enumerate(privacy.secagg.ROUNDS)
        ]
        title = f"{clients} clients with {found['neighbours']} neighbours each, {len(found['reported'])} summed"
        print(report.table(title, rows), "\n")
        print(
            f"in all {report.human_seconds(sum(found['seconds']))}, peak memory {report.human_bytes(found['peak'])}\n"
        )
    plot.plot_curves(
        whole.folder / "seconds.png",
        {
            name: (config.clients, [found["seconds"][i] for found in results.values()])
            for i, name in enumerate(privacy.secagg.ROUNDS)
        },
        xlabel="clients",
        ylabel="seconds",
        title=f"Secure sum of {config.numbers:,} numbers",
        log_x=True,
        log_y=True,
    )
    report.finish(whole, {f"{name}, seconds": sum(found["seconds"]) for name, found in results.items()})


if __name__ == "__main__":
    experiment.cli(main, Config, smoke=SMOKE, join=True, participants="clients")
