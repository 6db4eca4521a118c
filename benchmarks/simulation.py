"""Time of a federated round in jfed, other frameworks and hand-written loops, on the same arrays.

Claim: on one machine's CPU, a round of FedAvg takes less time in jfed, with its defaults, than in FedJAX, pfl-research,
BlazeFL and Flower for most tasks, with clients of one size and of many. jfed compiles nothing after its first round.
ResNets, also as plain flax modules, train faster than in PyTorch.

Command: python benchmarks/simulation.py  # hours on two cores, half an hour with --tasks 2nn logreg lstm --slow 4

Expected: FedJAX takes four to six times as long as jfed for the 2NN with clients of one size.
"""

import argparse
import json
import os
import signal
import statistics
import sys
import tempfile
import time
from collections.abc import Mapping
from pathlib import Path
from typing import Any, NamedTuple

import numpy as np

from jfed import report

sys.path.insert(0, str(Path(__file__).parent / "peers"))
import process as processes
import tasks
from protocol import RESNETS

CORES = 2
REFERENCE = "jfed"
OTHER = "jfed, other checkout"
SIZES = ("even", "heavy")
ALL = tuple(tasks.TASKS)
SMALL = tuple(name for name in ALL if name not in RESNETS)


class Row(NamedTuple):
    """A row of the table: a script in peers/, one of its variants, and the environment it runs in."""

    script: str
    variant: str = ""
    environment: str | None = None  # None is this interpreter
    tasks: tuple[str, ...] = SMALL


ROWS = {
    REFERENCE: Row("kit", "default", None, ALL),
    "jfed, by hand": Row("kit", "by hand", None, ALL),
    "jfed, NNX": Row("kit", "nnx", None, tuple(RESNETS)),
    "jfed, Linen": Row("kit", "linen", None, tuple(RESNETS)),
    OTHER: Row("kit", "default", None, ALL),
    "FedJAX": Row("fedjax_peer", "jit", "fedjax"),
    "FedJAX, pmap": Row("fedjax_peer", "pmap", "fedjax"),
    "pfl, 1 process": Row("pfl_peer", "1", "pfl"),
    "pfl, 2 processes": Row("pfl_peer", "2", "pfl"),
    "Flower": Row("flower_peer", "tuned", "flower"),
    "Flower, as its tutorial": Row("flower_peer", "tutorial", "flower"),
    "PyTorch loop, 1 thread": Row("torch_loop", "1", "torch"),
    "PyTorch loop, 2 threads": Row("torch_loop", "2", "torch"),
    "PyTorch, clients on 2 threads": Row("torch_threads", "pool", "torch", ALL),
    "BlazeFL": Row("torch_threads", "blazefl", "torch"),
    "PyTorch vmap": Row("torch_vmap", "", "torch"),
    "JAX scan": Row("jax_scan", "plain"),
    "JAX scan, best": Row("jax_scan", "best", None, ("cnn",)),
    "JAX vmap": Row("jax_vmap"),
}
COLUMNS = ("best", "median", "median / jfed's", "first", "with imports", "peak memory", "loss")
SMOKE_ROWS = ("jfed", "jfed, by hand", "jfed, NNX", "jfed, Linen", "JAX scan", "JAX scan, best", "JAX vmap")


def measure(name: str, kind: str, options: argparse.Namespace) -> dict[str, dict]:
    """Runs all peers of one task, a round each in turn.

    Every peer is a process of its own, most of them in an environment of their own, which is made on first use. All
    have the same examples, cohorts and initial model, and do the same local steps: one epoch of plain SGD a client,
    averaged with weights by examples. While one peer trains, a signal stops the others.

    Returns:
      For each row `starting`, the seconds until its process had its packages and arrays, `first`, those of the first
      round, `seconds`, those of all later ones, and `peak`, the most bytes that its process held. Peers that finished
      add `rounds`, `loss`, `reference_loss` (jfed's after as many rounds) and `differs`, jfed also `compiled_later`,
      `initial_loss` and `losses` by round. Peers that failed have an `error`.
    """
    rounds = options.repeats + 1
    found, running = {}, {}
    with tempfile.TemporaryDirectory(ignore_cleanup_errors=True) as scratch:
        spec = write_arrays(Path(scratch) / "arrays", name, kind, rounds, options)

        def start(row: str) -> None:
            folder = Path(scratch) / str(len(found))
            found[row] = {"seconds": []}
            script, variant, environment, _ = ROWS[row]
            where = {"venvs": options.venvs} | ({"checkout": options.other} if row == OTHER else {})
            running[row] = processes.start(
                script, environment, spec | {"variant": variant}, folder, patience=options.patience, **where
            )
            found[row]["starting"] = running[row].starting

        def train(row: str, done: int) -> None:
            answer = processes.ask(running[row], "round")
            seconds = answer["seconds"]
            found[row]["peak"] = answer.get("peak")
            if done == 1:
                found[row]["first"] = seconds
            else:
                found[row]["seconds"].append(seconds)
            if done == rounds or (done >= 3 and seconds > options.slow):
                found[row].update(processes.ask(running[row], "finish"), rounds=done)
                processes.kill(running.pop(row))
            print(f"{name} {kind}, round {done}, {row}: {seconds:.4f} s", file=sys.stderr)

        def evaluate(done: int) -> None:
            """Asks for jfed's loss if a peer has just finished; not earlier, since that takes memory."""
            if any(result.get("rounds") == done for result in found.values()):
                answer = processes.ask(running[REFERENCE], "loss") if REFERENCE in running else found[REFERENCE]
                found[REFERENCE].setdefault("losses", {})[done] = answer.get("loss", float("nan"))

        try:
            for row in options.peers:
                if name in ROWS[row].tasks:
                    _or_note(found, running, row, start, row)
            for done in range(1, rounds + 1):
                for row in list(running):
                    _or_note(found, running, row, train, row, done)
                if REFERENCE in found:
                    _or_note(found, running, REFERENCE, evaluate, done)
        finally:
            for process in running.values():
                processes.kill(process)
    compare(found, tasks.TASKS[name].tolerance)
    return found


def write_arrays(folder: Path, name: str, kind: str, rounds: int, options: argparse.Namespace) -> dict:
    """Writes a task's arrays, a file each, and returns the specification of a peer except for its variant."""
    for path, value in tasks.arrays(name, kind, rounds, small=options.smoke).items():
        file = folder / f"{path}.npy"
        file.parent.mkdir(parents=True, exist_ok=True)
        np.save(file, value)
    return {
        "task": name,
        "arrays": str(folder),
        "batch_size": tasks.TASKS[name].batch_size,
        "learning_rate": tasks.TASKS[name].learning_rate,
        "pooling": options.pooling,
        "cores": CORES,
    }


def compare(found: dict[str, dict], tolerance: float) -> None:
    """Adds to every result jfed's loss after as many rounds, and whether the two differ.

    Each peer shuffles the examples of a client in its own way, so losses may differ by a share `tolerance` of the fall
    of jfed's loss.
    """
    jfed = found.get(REFERENCE, {})
    for result in found.values():
        if "loss" in result and result["rounds"] in jfed.get("losses", ()):
            reference = jfed["losses"][result["rounds"]]
            fall = jfed.get("initial_loss", float("nan")) - reference
            differs = not abs(result["loss"] - reference) <= tolerance * fall
            result.update(reference_loss=reference, differs=differs)


def _or_note(found: dict, running: dict, row: str, action, *arguments) -> None:
    """Calls `action`; if the peer fails, records the error and continues without it."""
    try:
        action(*arguments)
    except processes.Failed as error:
        found[row]["error"] = str(error)
        running.pop(row, None)
        print(f"{row}: {error}", file=sys.stderr)


def shown(found: dict[str, dict]) -> list[Mapping[str, Any]]:
    """Rows of the table."""
    base = statistics.median(found.get(REFERENCE, {}).get("seconds") or [float("nan")])
    rows: list[Mapping[str, Any]] = []
    for row, result in found.items():
        line = {"peer": row} | dict.fromkeys(COLUMNS, "–")
        if result["seconds"]:
            median = statistics.median(result["seconds"])
            line |= {
                "best": report.human_seconds(min(result["seconds"])),
                "median": report.human_seconds(median),
                "median / jfed's": f"{median / base:.2f}",
                "first": report.human_seconds(result["first"]),
                "with imports": report.human_seconds(result["starting"] + result["first"]),
                "peak memory": report.human_bytes(result["peak"]) if result["peak"] else "–",
                "loss": f"{result.get('loss', float('nan')):.4f}",
            }
        notes = [
            result.get("error"),
            f"differs: jfed's loss is {result['reference_loss']:.4f}" if result.get("differs") else None,
            f"{len(result['seconds'])} timed rounds" if len(result["seconds"]) < _most(found) else None,
            f"{result['compiled_later']} compiled later" if "compiled_later" in result else None,
        ]
        rows.append(line | {"notes": "; ".join(filter(None, notes))})
    return rows


def _most(found: dict[str, dict]) -> int:
    return max(len(result["seconds"]) for result in found.values())


def main() -> None:
    """Measures the chosen tasks and peers; prints a table for each task, and writes raw numbers."""
    parser = argparse.ArgumentParser(description=__doc__.splitlines()[0])
    parser.add_argument("--tasks", nargs="+", choices=tasks.TASKS, default=list(tasks.TASKS), help="models to train")
    parser.add_argument(
        "--sizes", nargs="+", choices=SIZES, default=list(SIZES), help="sizes of clients: all equal, or log-normal"
    )
    parser.add_argument(
        "--peers",
        nargs="+",
        choices=ROWS,
        default=list(ROWS),
        metavar="ROW",
        help="rows to measure: " + ", ".join(ROWS),
    )
    parser.add_argument("--repeats", type=int, default=7, help="timed rounds")
    parser.add_argument(
        "--pooling",
        choices=("own", "reshape"),
        default="own",
        help="max pooling in the cnn: each peer's own, or a reshape",
    )
    parser.add_argument(
        "--venvs",
        type=Path,
        default=Path(__file__).parents[1] / ".venv-peers",
        help="folder of the peers' environments",
    )
    parser.add_argument("--other", type=Path, help="another checkout of jfed, to take turns with this one")
    parser.add_argument("--patience", type=float, default=900, help="seconds until a peer counts as hung")
    parser.add_argument("--slow", type=float, default=30, help="a peer whose rounds take more seconds is timed twice")
    parser.add_argument("--out", type=Path, help="JSON file for the raw numbers")
    parser.add_argument(
        "--smoke", action="store_true", help="tiny sizes, few rounds, only rows that run in this interpreter"
    )
    options = parser.parse_args()
    if options.smoke:
        options.repeats, options.peers = 2, [row for row in options.peers if row in SMOKE_ROWS]
    options.peers = [row for row in options.peers if row != OTHER] + ([OTHER] if options.other else [])
    if hasattr(os, "sched_setaffinity"):  # so that peers see a machine with `CORES` cores
        os.sched_setaffinity(0, sorted(os.sched_getaffinity(0))[:CORES])
    signal.signal(signal.SIGTERM, lambda *_: sys.exit(1))  # so that stopped peers do not outlive this process
    everything = {}
    for name in options.tasks:
        for kind in options.sizes:
            began = time.perf_counter()
            found = measure(name, kind, options)
            everything[f"{name} {kind}"] = found
            title = f"{name}, {kind} sizes, {CORES} cores, a round; {report.human_seconds(time.perf_counter() - began)}"
            print(report.table(title, shown(found)), flush=True)
            if options.out:
                options.out.write_text(json.dumps(everything, indent=1))


if __name__ == "__main__":
    main()
