"""The costs of a strategy's step as they were counted for the rounds that a run had finished before it was resumed.

A run counts them once, at its end, and a table multiplies them by the steps. Another version or machine may count
otherwise, so `earlier_costs.json` keeps those of each earlier end with its round.
"""

import json
from collections.abc import Mapping
from pathlib import Path
from typing import Any

import numpy as np

from jfed._storage import _files

FILE = "earlier_costs.json"


def keep(folder: Path, summary: Mapping[str, Any] | None, start: int) -> None:
    """Notes the costs in the summary of a run that goes on after round `start`; later rounds are trained anew."""
    stored = _read(folder)
    ends = {end["round"]: end for end in stored}
    if summary is not None and "step_bytes" in summary:
        costs = {name: x for name, x in summary.items() if name.startswith(("step_bytes", "step_seconds"))}
        ends.setdefault(summary["round"], {"round": summary["round"]} | costs)
    if (kept := [ends[t] for t in sorted(ends) if t <= start]) != stored:
        _files.write(folder / FILE, json.dumps(kept))


def of_round(folder: Path, round: int) -> dict[str, Any]:
    """Those with which the run has ended in this round before, if it has."""
    return next((end for end in _read(folder) if end["round"] == round), {})


def summed(folder: Path, name: str, rounds: np.ndarray, last: float) -> np.ndarray:
    """The sum of a cost over one step of each round up to these `rounds`; `last` is that in the run's summary."""
    total, start = np.zeros(len(rounds)), 0
    for end in _read(folder):
        total += (np.clip(rounds, start, end["round"]) - start) * end.get(name, last)
        start = end["round"]
    return total + np.maximum(rounds - start, 0) * last


def _read(folder: Path) -> list[dict[str, Any]]:
    return _files.read_json(folder / FILE) if (folder / FILE).exists() else []
