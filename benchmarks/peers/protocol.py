"""The protocol of every peer: read the job, train a round on command, answer in JSON.

The command line names a JSON file with the task's numbers and the folder of its arrays. Then commands and answers take
one line each:

    round     trains the next cohort; answered by `{"seconds", "peak"}`, the latter the most bytes held so far
    loss      answered by `{"loss"}`, the mean cross-entropy of the global model over `EVALUATED` examples
    finish    as `loss`, and ends the peer

The first round builds the peer and compiles; its time starts when the arrays are in memory. Peers run in environments
of their own, so this module needs only NumPy.

Notation: N clients, C clients in a cohort, E examples, S steps, B batch size, T rounds.
"""

import json
import os
import resource
import sys
import time
from collections.abc import Callable
from pathlib import Path
from typing import NamedTuple

import numpy as np

EVALUATED = 5000  # examples whose losses are compared


class ResNet(NamedTuple):
    """The model of a task for 32 x 32 x 3 images."""

    depth: int
    norm: str  # "group", with two groups, or "batch"
    widths: tuple[int, ...]  # of the stages
    blocks: int  # in each stage
    pads: bool  # whether a shortcut that changes the shape pads with zeros, instead of a 1 x 1 convolution


RESNETS = {
    "resnet20": ResNet(20, "group", (16, 32, 64), 3, pads=True),
    "resnet20_bn": ResNet(20, "batch", (16, 32, 64), 3, pads=True),
    "resnet18": ResNet(18, "group", (64, 128, 256, 512), 2, pads=False),
    "resnet18_bn": ResNet(18, "batch", (64, 128, 256, 512), 2, pads=False),
}


class Job(NamedTuple):
    """A task in the form that all peers receive."""

    task: str  # 2nn, cnn, lstm, gru, logreg, or a key of `RESNETS`
    variant: str  # one of the peer's own variants
    pooling: str  # "own" or "reshape"
    batch_size: int
    learning_rate: float
    cores: int
    x: np.ndarray  # [E, ...]
    y: np.ndarray  # [E] or [E, time] int32, -1 without a label
    start: np.ndarray  # [N] int32, first row of each client
    size: np.ndarray  # [N] int32
    cohorts: np.ndarray  # [T, C] int32
    params: dict[str, np.ndarray]  # initial model; dense kernels [in, out], others [h, w, in, out]


class Peer(NamedTuple):
    """A peer that is ready to train."""

    round: Callable[[np.ndarray], None]  # trains the clients [C]; returns when the new model is computed
    loss: Callable[[], float]
    report: Callable[[], dict] = dict  # further entries of the last answer


def load(path: str) -> Job:
    """Reads a job from its JSON file; arrays are memory-mapped, so that all peers share the pages of the examples."""
    with open(path, encoding="utf-8") as file:
        spec = json.load(file)
    folder = Path(spec.pop("arrays"))
    # "c" keeps writes in this process; PyTorch warns of read-only arrays.
    found = {
        file.relative_to(folder).with_suffix("").as_posix(): np.load(file, mmap_mode="c")
        for file in folder.rglob("*.npy")
    }
    params = {name: found.pop(name) for name in sorted(found) if "/" in name}
    return Job(**spec, **found, params=params)


def open_channel() -> tuple[Callable[[], str], Callable[[dict], None]]:
    """`(receive, send)`: the next command, and an answer; all other output goes to stderr."""
    answers = os.fdopen(os.dup(1), "w", encoding="utf-8")
    os.dup2(2, 1)

    def send(answer: dict) -> None:
        print(json.dumps(answer), file=answers, flush=True)

    return lambda: sys.stdin.readline().strip() or "finish", send


def serve(build: Callable[[Job], Peer]) -> None:
    """Runs a peer until it receives `finish`."""
    receive, send = open_channel()
    job = load(sys.argv[1])
    send({"ready": True})
    peer, done = None, 0
    while (command := receive()) == "round" or peer is not None:
        if command == "round":
            began = time.perf_counter()
            peer = peer or build(job)
            peer.round(job.cohorts[done])
            send({"seconds": time.perf_counter() - began, "peak": _peak_memory()})
            done += 1
        else:
            send({"loss": peer.loss()} | (peer.report() if command == "finish" else {}))
            if command == "finish":
                return


def _peak_memory() -> int:
    if sys.platform == "linux":  # where `ru_maxrss` starts at the peak of the parent process
        return 1024 * int(Path("/proc/self/status").read_text().split("VmHWM:")[1].split()[0])
    return resource.getrusage(resource.RUSAGE_SELF).ru_maxrss


def padded(job: Job, ids: np.ndarray, rng: np.random.Generator) -> tuple[np.ndarray, np.ndarray, np.ndarray]:
    """The shuffled batches of a cohort, padded to the longest client of the population so that shapes never change.

    Returns:
      `(rows, real, steps)`: [C, S, B] int32 rows of the examples, [C, S, B] bool, and [C] int32.
    """
    size = job.size[ids]
    batch = job.batch_size
    longest = -(-int(job.size.max()) // batch) * batch
    draws = rng.random((len(ids), longest), dtype=np.float32)
    draws[np.arange(longest) >= size[:, None]] = 2.0  # places after a client's end sort last
    place = np.argsort(draws, axis=1)
    real = np.arange(longest) < size[:, None]
    rows = job.start[ids][:, None] + np.where(real, place, 0)
    shape = (len(ids), -1, batch)
    return rows.reshape(shape).astype(np.int32), real.reshape(shape), (-(-size // batch)).astype(np.int32)


def mean_over(job: Job, losses: Callable[[np.ndarray, np.ndarray], np.ndarray]) -> float:
    """The mean of `losses(x, y)`, [B], over `EVALUATED` evenly spaced examples, or over all if there are fewer."""
    chunk = job.batch_size if job.task in RESNETS else 500  # so that training, not evaluation, sets the peak of memory
    rows = np.linspace(0, len(job.x) - 1, min(EVALUATED, len(job.x))).astype(int)
    parts = [rows[i : i + chunk] for i in range(0, len(rows), chunk)]
    return sum(float(np.sum(losses(job.x[part], job.y[part]), dtype=np.float64)) for part in parts) / len(rows)
