"""What the benchmarks of architectures and of layers share: their peers, their options and their table of ratios."""

import argparse
import math
import os
import signal
import statistics
import sys
from collections.abc import Mapping, Sequence
from pathlib import Path
from typing import Any, NamedTuple

import process

from jfed import report

JFED = "jfed"
TORCH = "PyTorch"
NO_COMPILER = "no compiler"
OTHER = "other checkout"


class Ratio(NamedTuple):
    """A cell of the table that is summarised below its column."""

    value: float
    higher_is_better: bool = True


Row = dict[str, str | Ratio]


def add_options(parser: argparse.ArgumentParser) -> None:
    """Adds the options that choose and start the peers."""
    venvs = Path(__file__).parents[2] / ".venv-peers"
    parser.add_argument("--torch-python", type=Path, help="an interpreter with PyTorch; by default one is installed")
    parser.add_argument("--venvs", type=Path, default=venvs, help="folder in which PyTorch's environment is made")
    parser.add_argument("--without-compiler", action="store_true", help="also measure jfed with JFED_KERNELS=0")
    parser.add_argument("--against", type=Path, metavar="CHECKOUT", help="also measure another checkout of jfed")
    parser.add_argument("--patience", type=float, default=300, help="seconds until a peer counts as hung")
    parser.add_argument("--out", type=Path, help="JSON file for the raw numbers")
    parser.add_argument("--smoke", action="store_true", help="tiny batches; PyTorch only with --torch-python")


def chosen_peers(options: argparse.Namespace) -> list[str]:
    """The peers that the options ask for."""
    is_chosen = {
        JFED: True,
        TORCH: options.torch_python or not options.smoke,
        NO_COMPILER: options.without_compiler,
        OTHER: options.against,
    }
    return [peer for peer in is_chosen if is_chosen[peer]]


def prepare(cores: int) -> None:
    """Limits this process and its peers to `cores` cores, and makes sure that stopped peers do not outlive it."""
    if hasattr(os, "sched_setaffinity"):
        os.sched_setaffinity(0, sorted(os.sched_getaffinity(0))[:cores])
    signal.signal(signal.SIGTERM, lambda *_: sys.exit(1))


def start(peer: str, family: str, spec: dict[str, Any], folder: Path, options: argparse.Namespace) -> process.Process:
    """Starts a peer on the CPU.

    Args:
      peer: one of `chosen_peers`.
      family: the peer's script is `<family>_torch.py` or `<family>_kit.py`.
      spec: its job.
      folder: for its files; must not exist.
      options: those of `add_options`.

    Returns:
      Its process.

    Raises:
      process.Failed: if it does not start.
    """
    settings = {"venvs": options.venvs, "patience": options.patience}
    if peer == TORCH:
        return process.start(f"{family}_torch", options.torch_python or "torch", spec, folder, **settings)
    variables = {"JAX_PLATFORMS": "cpu"}
    if peer == NO_COMPILER:
        variables["JFED_KERNELS"] = "0"
    if peer == OTHER:
        settings["checkout"] = options.against
    return process.start(f"{family}_kit", None, spec, folder, variables=variables, **settings)


def times_and_ratios(seconds: Mapping[str, float]) -> Row:
    """The cells of each peer's time, and of PyTorch's over the others'; the time of a peer that failed is NaN."""
    row: Row = {peer: "failed" if math.isnan(time) else report.human_seconds(time) for peer, time in seconds.items()}
    if TORCH in seconds:
        row |= {f"{TORCH} / {peer}": Ratio(seconds[TORCH] / time) for peer, time in seconds.items() if peer != TORCH}
    return row


def table(title: str, rows: Sequence[Row]) -> str:
    """The rows from jfed's worst to its best, then the worst and the geometric mean of every column of ratios."""
    label = next(iter(rows[0]))
    worst = {label: "worst"}
    mean = {label: "geometric mean"}
    for column, cell in rows[0].items():
        if isinstance(cell, Ratio):
            worst[column], mean[column] = _summary([row[column] for row in rows], cell.higher_is_better)
    lines: list[Mapping[str, Any]] = [_as_text(row) for row in sorted(rows, key=_lead)]
    return report.table(title, lines + [worst, mean] if len(worst) > 1 else lines)


def _summary(cells: Sequence[str | Ratio], higher_is_better: bool) -> tuple[str, str]:
    """The worst and the geometric mean of a column; both say so if they leave out rows that failed."""
    values = [cell.value for cell in cells if isinstance(cell, Ratio) and not math.isnan(cell.value)]
    if not values:
        return "–", "–"
    worst = min(values) if higher_is_better else max(values)
    share = f" ({len(values)} of {len(cells)})" if len(values) < len(cells) else ""
    return f"{worst:.2f}{share}", f"{statistics.geometric_mean(values):.2f}{share}"


def _lead(row: Row) -> float:
    """PyTorch's time over jfed's, or 0 if one is missing."""
    cell = row.get(f"{TORCH} / {JFED}")
    return cell.value if isinstance(cell, Ratio) and not math.isnan(cell.value) else 0.0


def _as_text(row: Row) -> dict[str, str]:
    def text(cell: str | Ratio) -> str:
        if isinstance(cell, str):
            return cell
        return "–" if math.isnan(cell.value) else f"{cell.value:.2f}"

    return {column: text(cell) for column, cell in row.items()}
