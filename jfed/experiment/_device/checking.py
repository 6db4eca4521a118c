"""Checks jfed's programs on this machine's devices, and times what only they can decide."""

import json
import os
from collections.abc import Callable, Sequence
from pathlib import Path
from typing import Any, NamedTuple

import jax
import numpy as np

from jfed import messages, report
from jfed._host import _display, _machine
from jfed._storage import _files
from jfed._training import _choices
from jfed.core import Tree
from jfed.experiment import profiling
from jfed.experiment._device import programs as kinds
from jfed.experiment._device import trials
from jfed.experiment._device.programs import Program, Ready
from jfed.experiment.folder import _folder
from jfed.experiment.options import OPTIONS

_AGREES = "agrees"


@_display.as_printed
class Checked(NamedTuple):
    """What `check` has found; `print` shows it as tables.

    Attributes:
      about: the devices and the versions.
      programs: a row for each program, with its verdict and its times.
      trials: a row for each way to train the model.
      closing: what later runs will do, and the file to send in.
    """

    about: dict[str, str]
    programs: list[dict[str, Any]]
    trials: list[dict[str, Any]]
    closing: str

    @property
    def passed(self) -> bool:
        """Whether all programs agree with the CPU, and the model has trained in some way."""
        has_trained = not self.trials or any(row["ms"] is not None for row in self.trials)
        return has_trained and all(row["result"] == _AGREES for row in self.programs)

    def __str__(self) -> str:
        """The tables."""
        titles = f"Programs on {self.about['devices']}, against the CPU", "A round of your model"
        tables: Any = zip(titles, (self.programs, self.trials), strict=True)
        return _display.joined([*(report.table(title, rows) for title, rows in tables if rows), self.closing])


def check(
    model: Any = None,
    train: Tree = None,
    *,
    programs: Sequence[str] | None = None,
    out: str | os.PathLike = "jfed_check.json",
    method: Any = "fedavg",
    **values: Any,
) -> Checked:
    """Holds a program of each kind against the CPU's result, times it beside plain JAX, and tunes a model's round.

    Results are compared at the highest precision, by the Euclidean norm of the model's change. Times are at the default
    precision. On a GPU or TPU, a round of your model is also timed in waves and in lanes, and with fewer clients at
    once. Later runs on this machine take the winner if their kind of device, their shapes of parameters and examples,
    and their batch size are the same. A run that has begun keeps its way.

    Plain JAX is timed only where it does the same work: FedAvg as a bare `vmap`, JAX's attention, and XLA's data
    parallelism beside the ring.

    A way that is 5 % faster than the default wins. It holds whatever a run's method and precision, and the latest check
    counts. A wave more than twice as wide as the timed one keeps its width, and so does a `client_map` with a width.
    Runs of several processes take no winner. The winners are in `jfed_choices.json` in jfed's cache. They change the
    last bits of results, so `compare` and `record` copy that file to a run's folder, and resume with the copy.

    Args:
      model: a `models.Model`, its name such as `"resnet20"`, or `"file.py:function"`. Without model and data, no round
        is tuned.
      train: examples, a `Population`, the name of a data set, or a path; by default the embedded Fashion-MNIST.
      programs: the names of those to check, as in the table; by default all. `["none"]` checks none.
      out: the JSON file to send in. It has the tables, the devices, the versions and `XLA_FLAGS`, and no data.
      method: whose round is timed, as in `compare`.
      **values: those of `compare` that decide a round, such as `batch_size`, `cohort` or `precision`.

    Returns:
      The rows of both tables, and whether all `passed`; print it for the tables.

    >>> import tempfile
    >>> with tempfile.TemporaryDirectory() as folder:
    ...     check(programs=["attention"], out=f"{folder}/check.json").passed
    True
    """
    path, chosen = _file(out), _chosen(programs)
    job = None
    if model is not None or train is not None or values or method != "fedavg":
        train = OPTIONS["data"].default if train is None else train
        job = trials.Job(profiling._cell(model, train, method, values, where="check"))
    about = {
        "devices": f"{jax.local_device_count()} x {jax.local_devices()[0].device_kind}",
        "jfed": _machine.version(),
        "jax": jax.__version__,
        "XLA_FLAGS": os.environ.get("XLA_FLAGS", ""),
    }
    results: dict[str, Any] = {"about": about, "programs": [], "trials": []}
    for number, (name, program) in enumerate(chosen.items(), 1):
        messages.note(f"checking {name} ({number} of {len(chosen)})")
        results["programs"].append({"program": name} | _checked(program))
        _files.write(path, json.dumps(results, indent=1))  # a later program may hang
    results["trials"], outcome = _tuned(job)
    _files.write(path, json.dumps(results, indent=1))
    return Checked(
        **results,
        closing=f"{outcome}\nPlease send in the results by attaching {path} to an issue in jfed's repository.",
    )


def _file(out: str | os.PathLike) -> Path:
    path = _files.located(out)
    if path.is_dir() or not path.parent.is_dir() or not _files.is_writable(path.parent):
        raise ValueError(
            f"check(out={str(out)!r}): no file can be written at this path. Give the path of a file in an existing "
            "folder that you can write to."
        )
    return path


def _chosen(names: Sequence[str] | None) -> dict[str, Program]:
    if jax.process_count() > 1:
        raise ValueError(
            "check: this function tests the devices of one machine, but JAX runs in several processes. Run check in a "
            "single process."
        )
    if not _machine.can_call_host():
        raise ValueError(
            "check: JAX has no CPU backend, which is needed for the reference results. Unset JAX_PLATFORMS, or add "
            "',cpu' to it."
        )
    known = kinds.by_name()
    if names is None:
        return known
    asked = {name.lower() for name in ([names] if isinstance(names, str) else names)}
    if unknown := asked - {"none", *map(str.lower, known)}:
        raise ValueError(
            f"check(programs={min(unknown)!r}): there is no program of this name. Give 'none', or choose among "
            f"{', '.join(map(repr, known))}."
        )
    return {name: program for name, program in known.items() if name.lower() in asked}


def _checked(program: Program) -> dict[str, Any]:
    """The row of a program. Any error becomes its result, so that the other programs are still checked."""
    row: dict[str, Any] = dict.fromkeys(["result", "difference", "same bits twice", "ms", "plain JAX, ms"])
    try:
        with _choices.using(()):
            ready = program.own()
            row["ms"] = 1e3 * trials.seconds_of(ready.call)
            row["same bits twice"] = "yes" if np.array_equal(_change(ready), _change(ready)) else "no"
            found = _at_highest_precision(program.own) if _machine.on_accelerator() else _change(ready)
        is_own_reference = program.on_cpu is program.own and not _machine.on_accelerator()
        with jax.default_device(_machine.cpu()):
            right = found if is_own_reference else _change(program.on_cpu())
        difference = float(np.linalg.norm(found - right) / np.linalg.norm(right))
        row |= {"result": _AGREES if difference < program.tolerance else "DIFFERS", "difference": f"{difference:.0e}"}
        if program.plain is not None:
            row["plain JAX, ms"] = 1e3 * trials.seconds_of(program.plain().call)
    except Exception as error:
        row["result"] = f"FAILED: {trials.in_one_line(error)}"
    return row


def _at_highest_precision(make: Callable[[], Ready]) -> np.ndarray:
    """The program is made anew, since `on_mesh` keeps the trace that it makes when it plans."""
    with jax.default_matmul_precision("highest"):
        return _change(make())


def _change(ready: Ready) -> np.ndarray:
    return np.concatenate([np.asarray(x, np.float32).ravel() for x in jax.tree.leaves(ready.change(ready.call()))])


def _tuned(job: trials.Job | None) -> tuple[list[dict[str, Any]], str]:
    """The rows of a job's trials, and a sentence on what follows from them."""
    if not _machine.on_accelerator():
        return [], "JAX has found no accelerator, so the CPU was compared with itself, and no model was tuned."
    if job is None:
        return [], "No model was tuned. Give a model and its data to find the fastest way to schedule its clients."
    tried = job.trials()
    best = trials.winner(tried)
    rows = [
        {
            "clients at once": trial.schedule.width,
            "in": "lanes" if trial.schedule.in_lanes else "waves",
            "ms": trial.seconds and 1e3 * trial.seconds,
            "result": "taken" if trial is best else trial.error,
        }
        for trial in tried
    ]
    if best is None:
        return (
            rows,
            "Training the model failed with every schedule that was tried; the table shows the errors. If the device "
            "ran out of memory, try a smaller batch size.",
        )
    try:
        with _folder.locked(_machine.cache_folder()):  # against the checks of other jobs
            path = _choices.remember(best.choice)
        jax.clear_caches()  # whose traces have the earlier choice
        return rows, f"The fastest schedule is saved in {path}. Later runs of this model and batch size will use it."
    except OSError as error:
        return (
            rows,
            f"The fastest schedule could not be saved ({error}). Set JFED_CACHE to a folder that you can write to, and "
            "run the check again.",
        )
