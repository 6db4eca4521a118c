"""Comparisons on tables whose encoding has changed since, as the released kit left them after two rounds.

`python tests/released/tables.py FOLDER`, with a released commit on the path, wrote what `archive.py` packed. The
archive also holds the losses after three rounds.
"""

import json
import os
import shutil
import sys
import warnings
from pathlib import Path

import numpy as np
import pandas as pd

from jfed import experiment, run

DOSE, WEIGHT = np.sin(np.arange(160.0) ** 2).round(2).reshape(2, 80)
ROWS = pd.DataFrame({"dose": DOSE, "weight": 80 + 10 * WEIGHT, "site": ["north", "south"] * 40})
ROWS["outcome"] = np.where(DOSE > 0, "well", "ill")
DECLARED = ROWS.astype({"outcome": pd.CategoricalDtype(["well", "unknown", "ill"])})
TABLE = {"label": "outcome", "client": "site"}

COMPARISONS = {
    "declared_classes": lambda: {"train": DECLARED, "keep_models": True} | TABLE,
    "declared_series": lambda: {"train": {"x": ROWS[["dose"]], "y": DECLARED.outcome}, "test": 0.25, "num_clients": 2},
    "sites_of_the_test": lambda: {"train": ROWS[:60], "test": ROWS[60:]} | TABLE,
    "other_columns": lambda: {"train": ROWS[ROWS.columns[::-1]], "start_from": "declared_classes"} | TABLE,
    "loaded": lambda: {"train": ROWS, "model": experiment.load_model("declared_classes", "fedavg")} | TABLE,
}


def losses(name, rounds, out, **options):
    """The curve of the loss of one comparison."""
    given = {"model": "logistic_regression", "seeds": 1, "every": 1} | COMPARISONS[name]() | options
    return run.compare(["fedavg"], rounds=rounds, out=out, **given)["fedavg"]["loss"].tolist()


if __name__ == "__main__":
    warnings.simplefilter("ignore")
    os.makedirs(sys.argv[1])
    os.chdir(sys.argv[1])
    for name in COMPARISONS:
        losses(name, 2, name)
    Path("ends.json").write_text(json.dumps({name: losses(name, 3, f"whole/{name}") for name in COMPARISONS}))
    shutil.rmtree("whole")
    for page in Path().rglob("*.html"):
        page.unlink()
    for code in Path().glob("*/code"):
        shutil.rmtree(code)
