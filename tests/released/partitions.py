"""Comparisons on `partition.classes` as version 0.7 left them after two rounds, and how it went on with them.

`python tests/released/partitions.py FOLDER`, with that commit on the path, wrote what `archive.py` packed. The folders
hold checksums of the source of these functions, so none of them may change.
"""

import json
import shutil
import sys
import tempfile
from pathlib import Path

import jax
import numpy as np

from jfed import data, graphs, run

X = np.sin(np.arange(480.0) ** 2).round(2).astype(np.float32).reshape(120, 4)
ROWS = {"x": X, "y": np.argmax(X, 1).astype(np.int32)}
RING = np.stack([np.arange(120), np.roll(np.arange(120), 1)], 1)


def two_classes(key, labels, num_clients, **options):
    return data.partition.classes(key, labels, num_clients=num_clients, classes_per_client=2, **options)


def of_seed(seed, **options):
    return data.by_owner(ROWS, two_classes(jax.random.key(seed), ROWS["y"], 6, **options))


def comparisons(**options):
    """The arguments of each comparison; the options go to the partition that is drawn before `compare`."""
    rows = {"model": "logistic_regression", "train": ROWS, "test": 0.25, "num_clients": 6}
    graph = {"model": "gcn", "train": graphs.from_arrays(x=X, edges=RING, y=ROWS["y"]), "test": 0.25, "num_clients": 6}
    return {
        "by_name": rows | {"partition": "classes:2", "keep_models": True},
        "by_partition": rows | {"partition": lambda key, labels, num_clients: two_classes(key, labels, num_clients)},
        "by_seed": rows | {"train": of_seed},
        "graph": graph | {"partition": "classes:2"},
        "convex": {
            "model": None,
            "train": ROWS,
            "problem": "least_squares",
            "num_clients": 6,
            "partition": "classes:2",
        },
        "population": rows | {"train": of_seed(0, **options)},
        "iid": rows | {"partition": "iid"},
    }


def ends(given, out, methods=("fedavg", "scaffold"), rounds=3, seeds=2, **options):
    """The last loss or gap of each method and seed."""
    result = run.compare(list(methods), **given, rounds=rounds, every=1, seeds=seeds, out=out, **options)
    column = "loss" if given["model"] else result.metric
    return [np.asarray(cell.curves[column])[:, -1].tolist() for cell in result.cells]


if __name__ == "__main__":
    folder, later = Path(sys.argv[1]), {}
    for name, given in comparisons().items():
        ends(given, folder / name, ["fedavg"], rounds=2, seeds=1)
        with tempfile.TemporaryDirectory() as other:
            later[name] = ends(given, shutil.copytree(folder / name, Path(other, name)), resume=True)
    (folder / "later.json").write_text(json.dumps(later))
