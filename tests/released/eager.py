"""A comparison of a PyTorch client that keeps a module and its optimizer, after two of its four rounds.

`python tests/released/eager.py FOLDER`, with a released commit on the path, wrote what `archive.py` packed. The folder
holds a checksum of this file's functions, so they may not change.
"""

import copy
import json
import sys
from pathlib import Path

import numpy as np
import torch

from jfed import algorithms, run

X = np.sin(np.arange(240.0) ** 2).round(2).astype(np.float32).reshape(60, 4)
Y = (X[:, 0] + X[:, 1] > 0).astype(np.int32)


def net():
    module = torch.nn.Linear(4, 2)
    for array in module.parameters():
        torch.nn.init.zeros_(array)
    return module


def remembering(work, model, **options):
    def client(net, dataset, state):
        if not state:
            state["own"] = copy.deepcopy(net)
            state["optimizer"], state["visits"] = torch.optim.Adam(state["own"].parameters(), 0.1), []
        state["optimizer"].zero_grad()
        torch.nn.functional.cross_entropy(state["own"](dataset.x), dataset.y).backward()
        state["optimizer"].step()
        state["visits"].append(len(dataset))
        return {name: x * len(state["visits"]) for name, x in state["own"].state_dict().items()}

    return algorithms.eager(client, work, model, **options)


def losses(folder, rounds):
    train, test = {"x": X[:40], "y": Y[:40]}, {"x": X[40:], "y": Y[40:]}
    given = {"num_clients": 2, "seeds": 1, "rounds": rounds, "every": 1, "out": folder, "resume": True}
    return run.compare([remembering], net, train, test, **given)["remembering"]["loss"].tolist()


if __name__ == "__main__":
    out = Path(sys.argv[1])
    losses(out / "begun", 2)
    (out / "ends.json").write_text(json.dumps(losses(out.parent / "whole_eager", 4)))
