"""Comparisons of one method each: a round in Python, and `dp_fedavg` with its own delta.

`python tests/released/methods.py NAME FOLDER`, with a released commit on the path, wrote what `archive.py` packed.
The folders hold checksums of the data and of the source of `ours`, so neither may change.
"""

import contextlib
import sys
from pathlib import Path
from unittest import mock

import jax
import numpy as np

from jfed import algorithms, report, run

X = np.sin(np.arange(480.0) ** 2).round(2).astype(np.float32).reshape(120, 4)
ROWS = {"x": X, "y": (X[:, 0] > 0).astype(np.int32)}
SERVER_RATES, LOG = [1.0, 0.5, 0.25], []


def ours(work, **options):
    def round(params, state, server):
        mean, rate = server.mean(server.train_clients(params)), SERVER_RATES[server.round]
        LOG.append(server.round)
        return jax.tree.map(lambda old, new: old + rate * (new - old), params, mean), state

    return algorithms.in_python(round, work, **options)


def in_python(folder, rounds=2):
    values = {"num_clients": 3, "rounds": rounds, "every": 1, "seeds": 1, "keep_models": True}
    return run.compare([ours], "logistic_regression", ROWS, ROWS, out=folder, resume=True, **values)


def dp_fedavg(folder, seeds=2):
    """Its delta is not the default, clients^-1.1."""
    values = {"num_clients": 6, "rounds": 3, "every": 1, "seeds": seeds, "standardise": False}
    method = "dp_fedavg:epsilon=1,delta=1e-5"
    return run.compare([method], "logistic_regression", ROWS, ROWS, out=folder, resume=True, **values)


def dp_fedavg_killed(folder):
    """Seed 0 finishes, and seed 1 is interrupted after two rounds."""
    with mock.patch.object(report, "log", wraps=report.log) as log, contextlib.suppress(KeyboardInterrupt):
        log.side_effect = [*[mock.DEFAULT] * 5, KeyboardInterrupt]
        dp_fedavg(folder)


if __name__ == "__main__":
    globals()[sys.argv[1]](Path(sys.argv[2]))
