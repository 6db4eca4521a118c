"""Experiments: recorded runs, sweeps, comparisons of methods, and the command line of scripts.

Names and modules load on first use, so that `jfed compare --help` imports no JAX.
"""

import importlib
import importlib.util
from typing import TYPE_CHECKING, Any

if TYPE_CHECKING:
    from jfed.clients.sharded import over_devices
    from jfed.experiment._workloads.text.task import language_task
    from jfed.experiment.kept import load_model
    from jfed.experiment.recording import fairness, record
    from jfed.experiment.replaying import Replay, replay
    from jfed.experiment.script import (
        Options,
        as_script,
        cli,
        client_map,
        compare,
        conclude,
        mean_of_seeds,
        over_cells,
        over_seeds,
    )
    from jfed.experiment.script_data import DataOptions, Dataset
    from jfed.experiment.throughput import Throughput, throughput_of

_NAMES_OF_MODULE = {
    "jfed.clients.sharded": "over_devices",
    "jfed.experiment._workloads.text.task": "language_task",
    "jfed.experiment.kept": "load_model",
    "jfed.experiment.recording": "fairness record",
    "jfed.experiment.replaying": "Replay replay",
    "jfed.experiment.script": "Options as_script cli client_map compare conclude mean_of_seeds over_cells over_seeds",
    "jfed.experiment.script_data": "DataOptions Dataset",
    "jfed.experiment.throughput": "Throughput throughput_of",
}

__all__ = [
    "DataOptions",
    "Dataset",
    "Options",
    "Replay",
    "Throughput",
    "as_script",
    "cli",
    "client_map",
    "compare",
    "conclude",
    "fairness",
    "language_task",
    "load_model",
    "mean_of_seeds",
    "over_cells",
    "over_devices",
    "over_seeds",
    "record",
    "replay",
    "throughput_of",
]


def __getattr__(name: str) -> Any:
    """Loads a public name or a module of this package on first use."""
    for module, names in _NAMES_OF_MODULE.items():
        if name in names.split():
            globals()[name] = getattr(importlib.import_module(module), name)
            return globals()[name]
    if name.isidentifier() and not name.startswith("__") and importlib.util.find_spec(f"{__name__}.{name}"):
        return importlib.import_module(f"{__name__}.{name}")
    raise AttributeError(f"module {__name__!r} has no attribute {name!r}")


def __dir__() -> list[str]:
    return sorted({*globals(), *__all__})
