"""The first round, a later round and the peak memory of unedited PyTorch modules, in jfed and in PyTorch.

Four clients each take two steps of SGD with momentum. Each peer is a process of its own, so its first round includes
imports, and in jfed conversion and compilation. jfed runs with an empty cache, and then again with that cache.

Claim: no model falls off a cliff, and the wait for the first round grows with the number of layers.

Command: python benchmarks/first_round.py  # needs `pip install "jfed[vision]"`

Expected: see docs/results/speed.md.
"""

import argparse
import json
import os
import subprocess
import sys
import tempfile
import time
from pathlib import Path
from typing import Any

import numpy as np

from jfed import report

MODELS = """text_cnn encoder alexnet vgg11_bn squeezenet1_1 resnet18 resnet50 shufflenet_v2_x1_0 mobilenet_v2
regnet_y_400mf efficientnet_b0 densenet121""".split()


def measure(peer: str, model: str, rounds: int, cache: str) -> dict[str, float]:
    """The seconds until the end of the first round, the median of those of later ones, and the peak memory."""
    command = [sys.executable, str(Path(__file__).parent / "peers" / "first_round_peer.py"), peer, model, str(rounds)]
    began = time.time()
    done = subprocess.run(command, env=os.environ | {"JFED_CACHE": cache}, capture_output=True, text=True)
    if done.returncode:
        sys.exit(done.stderr)
    printed = json.loads(done.stdout)
    ends = printed["ends"]
    return {"first round": ends[0] - began, "round": float(np.median(np.diff(ends))), "memory": printed["memory"]}


def main() -> None:
    """Prints a row for each model."""
    parser = argparse.ArgumentParser(description=__doc__.splitlines()[0])
    parser.add_argument("--models", nargs="+", default=MODELS, help="text_cnn, encoder, or classifiers of torchvision")
    parser.add_argument("--repeats", type=int, default=3, help="timed rounds after the first")
    parser.add_argument("--smoke", action="store_true", help="the first model, once")
    options = parser.parse_args()
    names, repeats = (options.models[:1], 1) if options.smoke else (options.models, options.repeats)
    rows: list[Any] = []
    with report.progress(len(names), "measuring", unit="models") as advance:
        for name in names:
            with tempfile.TemporaryDirectory() as cache:
                ours, theirs, again = (measure(peer, name, 1 + repeats, cache) for peer in ("jfed", "PyTorch", "jfed"))
            row = {"model": name} | {x: report.human_seconds(ours[x]) for x in ("first round", "round")}
            row |= {f"{x}, over PyTorch's": f"{ours[x] / theirs[x]:.2f}" for x in ours}
            rows.append(
                row | {"first round again, over PyTorch's": f"{again['first round'] / theirs['first round']:.2f}"}
            )
            advance(1)
    print(report.table("FedAvg in jfed, beside PyTorch with a client on each core", rows))


if __name__ == "__main__":
    main()
