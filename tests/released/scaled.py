"""Comparisons with standardised features, whose folders do not record the scaling.

`python tests/released/scaled.py FOLDER`, with the commit of version 0.5 on the path, wrote what `archive.py` packed,
without the checkpoints. The archive also holds what each kept model has predicted for the standardised features.
"""

import json
import sys
from pathlib import Path

import numpy as np

from jfed import experiment, graphs, run

X = (3 + 5 * np.sin(np.arange(96.0) ** 2)).round(2).astype(np.float32).reshape(24, 4)
Y, NODES = np.argmax(X[:, :3], 1).astype(np.int32), np.arange(24)
GRAPH = graphs.from_arrays(X, Y, np.stack([NODES, (5 * NODES + 1) % 24], 1), owner=NODES // 12)
COMPARISONS = {
    "graph": {"model": "gcn:4", "train": GRAPH},
    "problem": {"model": None, "train": {"x": X, "y": Y}, "problem": "least_squares", "num_clients": 2},
}


def predictions(folder, **options):
    """Those of the model in a folder, for features that are standardised by hand."""
    model, params = experiment.load_model(folder, "fedavg", **options)
    x = graphs.examples(graphs.standardised(GRAPH))["x"] if folder.name == "graph" else (X - X.mean(0)) / X.std(0)
    return np.asarray(model.apply(params, x)).tolist()


def compare(folder):
    """Starts the comparison after which a folder is named."""
    given = {"test": None, "rounds": 2, "seeds": 1, "standardise": True, "keep_models": True}
    return run.compare(["fedavg"], **COMPARISONS[folder.name], **given, out=folder)


if __name__ == "__main__":
    out = Path(sys.argv[1]).absolute()
    for name in COMPARISONS:
        compare(out / name)
    (out / "ends.json").write_text(json.dumps({name: predictions(out / name) for name in COMPARISONS}))
