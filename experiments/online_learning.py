"""Online learning on data that drift: sixteen airlines predict how long their flights stay in the air.

Claim: winds change with the season and from day to day, so a model that is frozen after ten days is worse than one that
keeps learning. FedAvg is as good as each airline alone, and within a minute of a server that gets every example, with a
seventh of its uploads.

Source: progressive validation, by Blum, Kalai and Langford 1999: each day's flights are tested on before any model
trains on them. The data are a tenth of the flights of 2013, from the US Bureau of Transportation Statistics.

Command: python -m jfed online_learning  # a minute on two CPU cores

Expected: a root mean squared error of about 11 minutes for FedAvg, and 17 for the frozen model.
"""

import dataclasses
from typing import Any

from jfed import data, experiment, report

METHODS = {
    "Frozen": "frozen",
    "Each alone": "local_only",
    "FedAvg": "fedavg",
    "Ditto": "ditto",
    "Offloading": "offloading",
}


@dataclasses.dataclass(frozen=True)
class Config(experiment.Options):
    """Settings."""

    seeds: int = 3
    data: str | None = None  # a table of your own in place of the flights; name its columns by the next options
    label: str = "minutes"  # the column to predict
    client: str = "airline"  # the column that names the client of each row
    time: str = "date"  # the column of times
    task: str = "regression"  # or classification
    model: str = "logistic_regression"  # as in `jfed compare`; for a regression this one is linear
    period: str = "1d"  # the time whose examples arrive in one round
    history: int = 10  # periods that are there from the start
    remember: int = 2  # periods whose examples a client keeps
    rounds: int | None = None  # by default one for each period
    epochs: int = 5
    batch_size: int = 10
    learning_rate: float = 0.015


SMOKE = {"seeds": 1, "rounds": 14}


def main(config: Config) -> None:
    """Compares the methods, and plots their errors over time."""
    table = data.flights() if config.data is None else config.data
    names = "label", "client", "time", "task", "history", "remember", "rounds", "epochs", "batch_size", "learning_rate"
    values: dict[str, Any] = config.named(*names) | {"online": config.period, "data_name": config.data or "Flights"}
    result = experiment.compare("online_learning", config, METHODS, config.model, table, **values)
    result.figure(result.folder / "over_time.png", metric=f"recent_{result.metric}")
    summary: dict[str, Any] = {"seeds": config.seeds}
    for name in METHODS:
        summary |= report.spread(name.lower().replace(" ", "_"), result.final(name))
    print(result.table(columns=[result.metric, "bytes_up"]), "\n")
    report.finish(result.run, summary)


if __name__ == "__main__":
    experiment.cli(main, Config, smoke=SMOKE, join=True)
