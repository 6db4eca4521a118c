"""Why the result is right beside each warning about privacy, kept models and resumed runs."""

REASONS = {
    "jfed/algorithms/fedbuff.py::_warn_if_synchronous": [
        "FedBuff runs exactly with the given concurrency and buffer, at which it equals FedAvg",
    ],
    "jfed/experiment/_protections/signal.py::check": [
        "the noise is that of the budget, so epsilon and accuracy are true; only the accuracy will be low",
    ],
    "jfed/experiment/folder/_repetition.py::check_cells": [
        "the new folder has the results of its own values, which its config records",
    ],
    "jfed/experiment/folder/_single_seed.py::copied": [
        "only a copy of the run is incomplete; results are read from the run itself",
    ],
    "jfed/experiment/recording.py::record": [
        "both values are recorded, each under a name of its own",
    ],
    "jfed/experiment/training/_keeping.py::warn_of_round": [
        "the table is right, the folder notes the round of its model, and load_model and predict refuse that model",
    ],
    "jfed/experiment/training/_training.py::_train_seed": [
        "both values are recorded, each under a name of its own",
    ],
    "jfed/report/comparison.py::figure": [
        "the figure draws every method that has the column, and the tables have all",
    ],
}
