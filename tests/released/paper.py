"""A paper with two experiments and its kept code, as the released kit left it after the first experiment.

`python tests/released/paper.py FOLDER`, with a released commit on the path, wrote what `archive.py` packed. The archive
also holds the author's files and the results of both experiments, but not the reports.
"""

import json
import os
import shutil
import subprocess
import sys
from pathlib import Path
from unittest import mock

from jfed import experiment, report
from jfed.__main__ import main

MINE = """
import numpy as np
import optax
from jfed import algorithms

def ours(work, pull=0.5, **options):
    return algorithms.federated(work, server=optax.sgd(1 + pull), **options)

def points():
    x = np.sin(np.arange(480.0) ** 2).round(2).astype(np.float32).reshape(120, 4)
    return {"x": x[:90], "y": (x[:90, 0] > 0) * 1}, {"x": x[90:], "y": (x[90:, 0] > 0) * 1}
"""
PAPER = """
methods: {FedAvg: fedavg, Ours: mine.py:ours}
data: mine.py:points
model: logistic_regression
num_clients: 3
rounds: 3
seeds: 1
experiments:
  main: {}
  sensitivity: {methods: [Ours], pull: [0.0, 0.5]}
"""
EXPERIMENTS = "main", "sensitivity"


def command(line):
    """Runs `jfed compare` in this process."""
    with mock.patch.object(experiment.script, "as_script", lambda main: main()), mock.patch("sys.path", sys.path[:]):
        main(["compare", *line.split()])


def losses(folder):
    """The curve of the loss in each cell of an experiment."""
    cells = report.read_comparison(folder).cells
    return {f"{cell.method}, {cell.setting}": cell.curves["loss"].tolist() for cell in cells}


if __name__ == "__main__":
    os.makedirs(sys.argv[1])
    os.chdir(sys.argv[1])
    Path("mine.py").write_text(MINE)
    Path("paper.yaml").write_text(PAPER)
    compare = [sys.executable, "-B", "-m", "jfed", "compare", "--config", "paper.yaml"]
    subprocess.run([*compare, "--out", "out", "--experiments", "main"], check=True)
    subprocess.run([*compare, "--out", "whole"], check=True)
    Path("ends.json").write_text(json.dumps({name: losses(f"whole/{name}") for name in EXPERIMENTS}))
    shutil.rmtree("whole")
