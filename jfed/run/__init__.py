"""Runs algorithms for many rounds and evaluates models; also offers the sweeps and comparisons of `jfed.experiment`."""

import importlib
from typing import TYPE_CHECKING, Any

from jfed.run.client_state import init
from jfed.run.debugging import debug
from jfed.run.evaluation import Scores, evaluate, evaluate_adapted, evaluate_clients, evaluate_peers
from jfed.run.probe import linear_probe
from jfed.run.rounds import Moment, iterate, scan_rounds, step
from jfed.run.scoring import score, score_clients
from jfed.run.stream import stream, stream_clients

if TYPE_CHECKING:  # editors look here for the docstrings and the source of the functions that the stub spells out
    from jfed.experiment.comparing import compare
    from jfed.experiment.profiling import profile

__all__ = [
    "Moment",
    "Profile",
    "Quickest",
    "Scores",
    "Sweep",
    "at_grid_edge",
    "best_setting",
    "compare",
    "debug",
    "evaluate",
    "evaluate_adapted",
    "evaluate_clients",
    "evaluate_peers",
    "init",
    "iterate",
    "linear_probe",
    "profile",
    "quickest_setting",
    "scan_rounds",
    "score",
    "score_clients",
    "step",
    "stream",
    "stream_clients",
    "sweep",
    "sweep_table",
]


def __getattr__(name: str) -> Any:
    """Loads comparisons, profiles and sweeps on first use, since they need all methods, models and data sets."""
    if name not in __all__:
        raise AttributeError(f"module {__name__!r} has no attribute {name!r}")
    homes = {
        "compare": "comparing",
        "Profile": "profiling",
        "profile": "profiling",
        "Sweep": "sweeps",
        "sweep": "sweeps",
    }
    home = homes.get(name, "sweep_results")
    return getattr(importlib.import_module(f"jfed.experiment.{home}"), name)


def __dir__() -> list[str]:
    return sorted({*globals(), *__all__})
