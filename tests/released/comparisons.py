"""Folders of `run.compare` as the released kit left them, finished or killed, and the results that it ended with.

`python tests/released/comparisons.py FOLDER`, with a released commit on the path and eight CPU devices, wrote what
`archive.py` packed. The folders hold checksums of the data and of the source of `halved`, so neither may change.
"""

import contextlib
import json
import shutil
import sys
from pathlib import Path
from unittest import mock

import numpy as np
import optax

from jfed import algorithms, compress, local, models, report, run

X = np.sin(np.arange(480.0) ** 2).round(2).astype(np.float32).reshape(120, 4)
Y = np.argmax(X[:, :3] + X[:, 1:] / 2, 1).astype(np.int32)
TRAIN, TEST = {"x": X[:80], "y": Y[:80]}, {"x": X[80:], "y": Y[80:]}
RATES = {"learning_rate": [0.03, 0.3]}


def halved(work, share=0.5, **options):
    return algorithms.federated(work, **{"server": optax.sgd(share)} | options)


COMPARISONS = {
    "one_seed": {"methods": ["fedavg"], "seeds": 1},
    "two_seeds": {"methods": ["fedprox:mu=0.1", halved], "seeds": 2, "target": 0.5},
    "servers": {"methods": ["fedsgd", "fedadam"], "seeds": 1, "partition": "dirichlet:5.0", "cohort": 2},
    "personal": {"methods": ["fedper", "fedrep", "perfedavg"], "seeds": 1, "model": "mlp:4", "test": 0.25},
    "peers_and_buffer": {"methods": ["dpsgd", "d2", "fedbuff:concurrency=2,buffer=2"], "seeds": 1},
    "tuned": {"methods": ["fedavg"], "seeds": 1, "tune": RATES, "metric": "loss", "settings": {"epochs": [1, 2]}},
    "grid": {"methods": ["fedavg", "fedprox"], "seeds": 2, "grid": RATES},
}
KILLED = {"one_seed": 2, "two_seeds": 5, "tuned": 5, "grid": 2}  # at this row of all, of which a run has three
FOLDERS = [*COMPARISONS, *(f"{name}_killed" for name in KILLED)]
NET = models.mlp(4, 4, 3)
SINCE_A63D3AA = {
    "objects": {
        "methods": ["scaffold"],
        "seeds": 1,
        "model": NET,
        "work": local.sgd(models.cross_entropy(NET), optax.sgd(0.1), batch_size=8),
        "uplink": compress.error_feedback(compress.top_k(0.5)),
    },
    "rows": {"methods": ["scaffold"], "seeds": 1, "client_state": "host", "keep_models": True, "decay": 0.9},
}


def compare(folder, more_seeds=0, **changes):
    """Starts or resumes the comparison after which a folder is named."""
    given = {"model": "logistic_regression", "train": TRAIN, "test": TEST, "rounds": 3, "num_clients": 4}
    given |= (COMPARISONS | SINCE_A63D3AA)[folder.name.removesuffix("_killed")] | changes
    return run.compare(**given | {"seeds": given["seeds"] + more_seeds}, out=folder, resume=True)


def results(comparison):
    """The tuned values and curves of each cell, without wall time."""
    return {
        f"{cell.method}, {cell.setting}": {
            "tuned": cell.tuned,
            "curves": {name: curve.tolist() for name, curve in cell.curves.items() if name != "seconds"},
        }
        for cell in comparison.cells
    }


def kill(folder, row):
    """Interrupts a comparison when it is about to log this row."""
    log, count = report.log, iter(range(1, row))

    def log_or_stop(*arguments):
        if next(count, None) is None:
            raise KeyboardInterrupt
        log(*arguments)

    with mock.patch.object(report, "log", log_or_stop), contextlib.suppress(KeyboardInterrupt):
        compare(folder)


if __name__ == "__main__":
    out, ends = Path(sys.argv[1]), {}
    for name in COMPARISONS | SINCE_A63D3AA:
        finished = results(compare(out / name))
        copy = shutil.copytree(out / name, out.parent / "more_seeds" / name)
        ends[name] = [finished, results(compare(copy, more_seeds=1))]
    for name, row in (KILLED | {"rows": 2}).items():
        kill(out / f"{name}_killed", row)
    (out / "ends.json").write_text(json.dumps(ends))
