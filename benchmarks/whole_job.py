"""Time of a short `jfed compare` from Enter to the table, beside a plain PyTorch loop, as in a day of edits.

Three methods train torchvision's ResNet-18 with two seeds. In each round four clients take one step on 32 images.

Claim: a second command takes the programs of the first, also with another learning rate, and after an edit compiles
only the edited method.

Command: python benchmarks/whole_job.py  # needs `pip install "jfed[vision]"`

Expected: see docs/results/speed.md.
"""

import argparse
import os
import subprocess
import sys
import tempfile
import time
from pathlib import Path
from typing import Any, NamedTuple

import numpy as np
from PIL import Image

from jfed import report

OWN_METHOD = """
from jfed import algorithms

def ours(work, **options):
    return algorithms.fedprox(work, mu=0.02, **options)
"""


class Job(NamedTuple):
    """A command, and the cache that it finds."""

    cache: str = "usual"
    rate: float = 0.01
    rounds: int = 2
    second: str = "fedprox"  # of the three methods


JOBS = {
    "nothing cached": Job(),
    "again": Job(),
    "another learning rate": Job(rate=0.02),
    "an edited method": Job(second="mine.py:ours"),
    "30 rounds, nothing cached": Job(cache="other", rounds=30),
}


def write_files(folder: Path) -> None:
    """Writes random images of four classes, and a method."""
    rng = np.random.default_rng(0)
    for part, count in {"train": 128, "test": 32}.items():
        for number, pixels in enumerate(rng.integers(0, 256, (count, 32, 32, 3), np.uint8)):
            path = folder / "images" / part / f"class_{number % 4}" / f"{number}.png"
            path.parent.mkdir(parents=True, exist_ok=True)
            Image.fromarray(pixels).save(path)
    (folder / "mine.py").write_text(OWN_METHOD)


def timed(arguments: list[str], folder: Path, cache: str) -> tuple[float, str]:
    """The seconds of a Python command, and what it prints."""
    began, env = time.perf_counter(), os.environ | {"JFED_CACHE": str(folder / cache)}
    done = subprocess.run([sys.executable, *arguments], cwd=folder, env=env, capture_output=True, text=True)
    if done.returncode:
        sys.exit(done.stderr)
    return time.perf_counter() - began, done.stdout


def measure(job: Job, model: str, folder: Path) -> dict[str, str]:
    """Runs PyTorch's loop and then jfed's command, and returns their row."""
    of_torch, _ = timed(
        [str(Path(__file__).parent / "peers" / "whole_job_torch.py"), str(job.rounds)], folder, job.cache
    )
    command = (
        f"-m jfed compare --methods fedavg {job.second} scaffold --model {model} --data images --num-clients 4 "
        f"--cohort 4 --batch-size 32 --seeds 2 --rounds {job.rounds} --learning-rate {job.rate}"
    )
    of_jfed, printed = timed(command.split(), folder, job.cache)
    (parts,) = (line.removeprefix("time: ") for line in printed.splitlines() if line.startswith("time: "))
    row = {"jfed": f"{of_jfed:.0f} s", "PyTorch": f"{of_torch:.0f} s", "jfed / PyTorch": f"{of_jfed / of_torch:.2f}"}
    return row | {"jfed's parts": parts}


def main() -> None:
    """Prints a row for each command."""
    parser = argparse.ArgumentParser(description=__doc__.splitlines()[0])
    parser.add_argument("--jobs", type=int, default=len(JOBS), help="how many of the commands to run")
    parser.add_argument("--smoke", action="store_true", help="the first command, with a small model in jfed")
    options = parser.parse_args()
    model, names = ("lenet5", [*JOBS][:1]) if options.smoke else ("torchvision:resnet18", [*JOBS][: options.jobs])
    rows: list[Any] = []
    with tempfile.TemporaryDirectory() as folder, report.progress(len(names), "measuring", unit="commands") as advance:
        write_files(Path(folder))
        for name in names:
            rows.append({"command": name} | measure(JOBS[name], model, Path(folder)))
            advance(1)
    print(report.table("From Enter to the table", rows))


if __name__ == "__main__":
    main()
