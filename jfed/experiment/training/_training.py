"""Trains the seeds of a cell, and keeps what is needed for more rounds and for its final models."""

import contextlib
import sys
from collections.abc import Callable, Sequence
from typing import Any, NamedTuple

import jax
import numpy as np

from jfed import _machine, _offload, checkpoint, clients, messages, models, report, tree
from jfed._checkpoints import steps
from jfed._distributed import _processes
from jfed._storage import _files
from jfed.clients.sharded import over_devices
from jfed.core import Tree
from jfed.experiment import _by_name, kept
from jfed.experiment.cell import Cell, Made, has_diverged, initial, traffic_of_test
from jfed.experiment.folder import _folder
from jfed.experiment.recording import fairness, record
from jfed.experiment.training._beginning import is_large
from jfed.report._cells import final_summary, last_round
from jfed.report._numbers import diverged

_SMALL_STATE = 64 * 2**20  # bytes of a last checkpoint that is kept by default; those of many runs would fill a disk


class Goal(NamedTuple):
    """What a comparison is decided by, and what it keeps."""

    metric: str
    last: float
    order: Callable | None  # `min` or `max`; None if nothing says which
    keep_models: bool | None = None
    result: str = "last"  # or "best" or "validation", the evaluation that tables show
    client_state: str = "auto"


def train(run: report.Run, cell: Cell, seeds: Sequence[int], goal: Goal, title: str, *, wait: bool) -> bool:
    """Trains the seeds that have not finished, all with one program, and on all devices.

    Args:
      run: the folder of the cell.
      cell: with its tuned values.
      seeds: those to train.
      goal: of the comparison.
      title: for the progress bar.
      wait: whether to wait for the seeds that other processes train, after the free ones.

    Returns:
      Whether all these seeds have finished.
    """
    place: Callable[[Tree], Tree] = lambda arrays: arrays  # noqa: E731
    if _processes.device_count() > 1 and not {"client_map", "topology"} & cell.values.keys():
        if "client_map" in _by_name.takes(cell.method):
            client_map, place = over_devices(clients.lanes("auto"))
            cell = cell.with_values({"client_map": client_map})
    parts, left = cell.made(), list(seeds)
    if cell.workload.compiles_evaluation and cell.evaluate is None:
        parts = parts._replace(evaluation=parts.evaluation._replace(means=_traced_once(parts.evaluation.means)))
    for waits in (False, True) if wait else (False,):
        for seed in list(left):
            with _folder.locked_cell(run.folder, seed, wait=waits) as is_mine:
                if is_mine:
                    own = _folder.open_seed(run, seed)
                    if not _is_done(own, cell, goal):
                        _train_seed(own, cell, parts, seed, goal, place, f"{title}, seed {seed}")
                    left.remove(seed)
    return not left


def _traced_once(means: Callable) -> Callable:
    """An evaluation traces its metrics in each call, which may take longer than many rounds."""
    compiled = jax.jit(means)
    return lambda state, *examples: (means if _offload.holds(state) else compiled)(state, *examples)


def _is_done(run: report.Run, cell: Cell, goal: Goal) -> bool:
    summary = final_summary(run.folder, None)
    if summary is None or (goal.keep_models and not (run.folder / kept.FILE).exists()):
        return False
    return final_summary(run.folder, cell.rounds) is not None or _stops(summary, cell, goal)


def _train_seed(
    run: report.Run, cell: Cell, parts: Made, seed: int, goal: Goal, place: Callable[[Tree], Tree], title: str
) -> None:
    had_models = (run.folder / kept.FILE).exists()
    _reopen(run, title)
    population, test = place(cell.clients.of_seed(seed))
    params, key = place(initial(cell, seed))
    rows = record(
        run,
        parts.algorithm,
        parts.sampler,
        population,
        params,
        key,
        rounds=cell.rounds,
        every=cell.every,
        evaluate=lambda state: parts.evaluation.means(state, test, population),
        description=title,
        of_state=True,
        client_state=goal.client_state,
        donate=_donates(cell, jax.eval_shape(parts.algorithm.init, params)),
        sent_once=traffic_of_test(cell, parts, population),
    )
    with contextlib.closing(rows):  # type: ignore[type-var]
        for row, state in rows:
            if _stops(row, cell, goal):
                break
    ends = {name: np.array([value], float) for name, value in row.items()}
    summary = {"diverged": bool(diverged(ends) or has_diverged(parts.algorithm, state))} | row
    if parts.evaluation.by_client is not None and cell.values["metrics"] == models.metrics(cell.model):
        accuracies = parts.evaluation.by_client(state, test, population)["accuracy"]
        summary |= fairness(run, accuracies) if np.isfinite(accuracies).any() else {}
    own = parts.summarise(state, test, population)
    if taken := sorted(own.keys() & row.keys()):
        messages.warn(
            messages.Notice, f"compare(summarise): tables take {taken} from the rows of a run", "Choose other names"
        )
    summary = summary | own | {"round": row["round"]}
    keeps = goal.keep_models or had_models
    if keeps:
        kept.write(run.folder, parts, cell.declared, state, population)
        kept.write_blueprint(run.folder, cell.blueprint)
    report.finish(run, summary, show=False)
    _prune(run, sys.maxsize if keeps else _SMALL_STATE if goal.keep_models is None else 0)


def _donates(cell: Cell, state: Tree) -> bool:
    """Whether a run holds its state once. A user's `evaluate` may keep states, as long as memory has room for some."""
    if cell.evaluate is None:
        return is_large(state)
    memory = _machine.host_memory() if jax.default_backend() == "cpu" else _machine.free_memory()
    return tree.nbytes(state) > memory / 4


def _reopen(run: report.Run, title: str) -> None:
    """Lets a run continue, also a finished one, from the last checkpoint that is intact and has its rows."""
    while (step := checkpoint.latest(run.checkpoints)) is not None:
        has_rows = step <= last_round(run.folder)
        if has_rows and checkpoint.is_intact(run.checkpoints, step):
            break
        fault = "a damaged checkpoint" if has_rows else "lost rows of its metrics.jsonl"
        messages.note(f"{title} has {fault}, so it trains the rounds until {step} again")
        steps.remove(run.checkpoints, step)
    if run.finished and step is None:
        messages.note(f"{title} starts again, since it has no checkpoint. Give keep_models=True to keep one.")
    (run.folder / "summary.json").unlink(missing_ok=True)


def _stops(row: dict[str, Any], cell: Cell, goal: Goal) -> bool:
    """Whether a run ends at this row, since it has reached its target."""
    value = row.get(goal.metric)
    if not cell.stop or cell.target is None or value is None or not np.isfinite(value):
        return False
    return (goal.order or max)(value, cell.target) == value


def _prune(run: report.Run, most: int) -> None:
    """Removes all checkpoints but the last, and this too if it has more than `most` bytes."""
    steps.clear(run.checkpoints)
    *earlier, last = steps.listed(run.checkpoints)[0]
    for step in earlier:
        steps.remove(run.checkpoints, step)
    if steps.nbytes(run.checkpoints, last) > most:
        _files.remove_folder(run.checkpoints)
