"""Time of a federated round for twelve architectures as users write them, in jfed and in PyTorch.

Claim: on two CPU cores, a model made of the plain layers of flax NNX, Linen, Equinox or `jax.lax` trains at least as
fast in jfed, with its defaults, as the same architecture does in PyTorch with a client on each core.

Command: python benchmarks/architectures.py  # the TCN needs `pip install equinox`

Expected: PyTorch's round over jfed's is 1.1 to 2.1, with a geometric mean of 1.5.
"""

import argparse
import dataclasses
import json
import math
import statistics
import sys
import tempfile
from pathlib import Path
from typing import Any

import numpy as np

from jfed import report

sys.path.insert(0, str(Path(__file__).parent / "peers"))
import beside_torch
import process
import users
from beside_torch import JFED, TORCH, Ratio, Row

CORES = 2


@dataclasses.dataclass
class Result:
    """What one peer measured for one architecture."""

    first: float = math.nan  # seconds from the start of its process to the end of its first round, with nothing cached
    seconds: list[float] = dataclasses.field(default_factory=list)  # of the later rounds
    peak: float = math.nan  # the most bytes that its process held
    parameters: int | None = None
    loss: float | None = None  # in training, in the last round
    error: str | None = None

    @property
    def median(self) -> float:
        """The seconds of the median round; NaN if the peer failed."""
        return math.nan if self.error else statistics.median(self.seconds)


def write_job(folder: Path, name: str, options: argparse.Namespace) -> dict[str, Any]:
    """Writes the arrays that all peers share, and returns the rest of their `protocol.Job`."""
    clients = CORES if options.smoke else users.CLIENTS
    batch_size = 2 if options.smoke else users.TASKS[name].batch_size
    size = users.BATCHES * batch_size
    arrays = users.examples(name, clients * size) | {
        "start": size * np.arange(clients),
        "size": np.full(clients, size),
        "cohorts": np.tile(np.arange(clients), (1 + options.repeats, 1)),
    }
    folder.mkdir()
    for field, array in arrays.items():
        np.save(folder / field, array)
    return {
        "task": name,
        "variant": "",
        "pooling": "own",
        "batch_size": batch_size,
        "learning_rate": users.LEARNING_RATE,
        "cores": CORES,
        "arrays": str(folder),
    }


def train(running: process.Process, result: Result, is_last: bool) -> float:
    """Has a peer train a round; records it, and returns its seconds."""
    answer = process.ask(running, "round")
    if math.isnan(result.first):
        result.first = running.starting + answer["seconds"]
    else:
        result.seconds.append(answer["seconds"])
    result.peak = answer["peak"]
    if is_last:
        final = process.ask(running, "finish")
        result.parameters, result.loss = final["parameters"], final["loss"]
    return answer["seconds"]


def measure(name: str, options: argparse.Namespace) -> dict[str, Result]:
    """Runs the peers of one architecture, each in a process of its own, a round each in turn."""
    results = {peer: Result() for peer in beside_torch.chosen_peers(options)}
    running: dict[str, process.Process] = {}
    with tempfile.TemporaryDirectory(ignore_cleanup_errors=True) as scratch:
        spec = write_job(Path(scratch) / "arrays", name, options)

        def take_turn(peer: str, done: int) -> str:
            try:
                if not done:
                    running[peer] = beside_torch.start(peer, "users", spec, Path(scratch) / peer, options)
                seconds = train(running[peer], results[peer], is_last=done == options.repeats)
            except process.Failed as error:
                running.pop(peer, None)
                results[peer].error = str(error)
                return str(error)
            return f"{seconds:.3f} s"

        try:
            for done in range(1 + options.repeats):
                for peer in [peer for peer in results if not results[peer].error]:
                    print(f"{name}, round {done + 1}, {peer}: {take_turn(peer, done)}", file=sys.stderr)
        finally:
            for peer_process in running.values():
                process.kill(peer_process)
    return results


def notes(results: dict[str, Result]) -> str:
    """What makes a row's times doubtful: failures, divergence, and architectures that differ."""
    found = [f"{peer}: {result.error}" for peer, result in results.items() if result.error]
    for peer, result in results.items():
        if result.loss is not None and not math.isfinite(result.loss):
            found.append(f"{peer}: the loss is {result.loss}")
        if results[JFED].parameters and result.parameters not in (None, results[JFED].parameters):
            found.append(f"{peer} has {result.parameters:,} parameters")
    return "; ".join(found)


def row_of(name: str, results: dict[str, Result]) -> Row:
    """The row of an architecture. First rounds and peaks are jfed's, then PyTorch's, and so are their ratios."""
    ours, theirs = results[JFED], results.get(TORCH)
    pair = [ours, theirs] if theirs else [ours]
    row: Row = {"model": name, "parameters": f"{ours.parameters:,}" if ours.parameters else "–"}
    row |= beside_torch.times_and_ratios({peer: result.median for peer, result in results.items()})
    row["first round"] = " / ".join("–" if math.isnan(x.first) else report.human_seconds(x.first) for x in pair)
    if theirs:
        row["first, ratio"] = Ratio(ours.first / theirs.first, higher_is_better=False)
    row["peak memory"] = " / ".join("–" if math.isnan(x.peak) else report.human_bytes(x.peak) for x in pair)
    if theirs:
        row["peak, ratio"] = Ratio(ours.peak / theirs.peak, higher_is_better=False)
    return row | {"notes": notes(results)}


def main() -> None:
    """Measures the chosen architectures, prints their table, and writes raw numbers."""
    parser = argparse.ArgumentParser(description=__doc__.splitlines()[0])
    parser.add_argument("--models", nargs="+", choices=users.TASKS, default=list(users.TASKS), help="what to train")
    parser.add_argument("--repeats", type=int, default=5, help="timed rounds after the first")
    beside_torch.add_options(parser)
    options = parser.parse_args()
    if options.repeats < 1:
        parser.error(f"--repeats is {options.repeats}, and must be at least 1.")
    if options.smoke:
        options.repeats = 1
    beside_torch.prepare(CORES)
    found = {}
    for name in options.models:
        found[name] = measure(name, options)
        if options.out:
            options.out.write_text(json.dumps(found, indent=1, default=dataclasses.asdict))
    title = f"The median round of FedAvg on {CORES} cores; first round (with imports) and peak memory: jfed / PyTorch"
    print(beside_torch.table(title, [row_of(name, results) for name, results in found.items()]))


if __name__ == "__main__":
    main()
