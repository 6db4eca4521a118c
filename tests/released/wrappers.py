"""A comparison of wrapped methods as version 0.7 left it after two rounds, and the results of its third.

`python tests/released/wrappers.py FOLDER`, with that commit on the path, wrote what `archive.py` packed. The folder
holds checksums of the source of these functions, so none of them may change.
"""

import functools
import json
import shutil
import sys
import tempfile
from pathlib import Path

import numpy as np

from jfed import algorithms, clients, declare, run

X = np.sin(np.arange(480.0) ** 2).round(2).astype(np.float32).reshape(120, 4)
ROWS = {"x": X, "y": np.argmax(X[:, :3] + X[:, 1:] / 2, 1).astype(np.int32)}
COLUMNS = "loss", "simulated_seconds"


def by_function(work, num_clients, **options):
    return algorithms.ditto(work, strength=0.1, num_clients=num_clients, **options)


@declare.method("Wrapped")
def by_round(work, num_clients, **options):
    method = by_function(work, num_clients, **options)
    return method._replace(round=lambda state, cohort, key: method.round(state, cohort, key))


@declare.method("Pulled", usual={"mu": 0.5})
def pulled(work, mu, **options):
    return algorithms.fedprox(work, mu=mu, **options)


def on_pulled(work, **options):
    return pulled(work, mu=0.25, **options)


def pooled(work, client_map):
    return algorithms.centralised(work, client_map=client_map)


REFUSED = {"pooled": pooled}  # whose baseline takes no cohort
INHERITING = {"by function": by_function, "by round": by_round}
UNCHANGED = {"declared": pulled, "partial": functools.partial(pulled, mu=0.1), "on declared": on_pulled}


def results(methods, out, rounds, **options):
    """The last numbers of each method."""
    given = {"test": 0.25, "num_clients": 6, "cohort": 1, "clock": "per_step:0.5", "client_map": clients.lanes(1)}
    result = run.compare(methods, "mlp:4", ROWS, rounds=rounds, every=1, seeds=1, out=out, **given, **options)
    return {label: [float(result[label][column][0, -1]) for column in COLUMNS] for label in methods}


if __name__ == "__main__":
    folder = Path(sys.argv[1])
    results(INHERITING | UNCHANGED, folder / "stored", 2)
    results(REFUSED, folder / "refused", 2)
    with tempfile.TemporaryDirectory() as other:
        later = results(
            INHERITING | UNCHANGED, shutil.copytree(folder / "stored", Path(other, "later")), 3, resume=True
        )
        further = results(REFUSED, shutil.copytree(folder / "refused", Path(other, "further")), 3, resume=True)
    (folder / "further.json").write_text(json.dumps(further))
    (folder / "later.json").write_text(json.dumps(later))
