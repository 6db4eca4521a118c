"""Decides from its folder whether the run of a seed is done, goes on, or starts again."""

from collections.abc import Callable, Sequence
from pathlib import Path
from typing import NamedTuple

import jax

from jfed import checkpoint, messages, report
from jfed._base import _unread
from jfed._storage import _files
from jfed._storage._checkpoints import steps
from jfed.core import Tree
from jfed.experiment import kept
from jfed.experiment.cell import Cell, Made, initial
from jfed.experiment.training import _keeping, _stopping
from jfed.report import _doubts, _stored_costs
from jfed.report._cells import final_summary, last_round


class Goal(NamedTuple):
    """What a comparison is decided by, and what it keeps."""

    metric: str
    last: float
    order: Callable | None  # `min` or `max`; None if nothing says which
    keep_models: bool | None = None
    result: str = "last"  # or "best" or "validation", the evaluation that tables show
    client_state: str = "auto"


class Start(NamedTuple):
    """What a run begins with."""

    params: Tree  # only their shapes if there is a `state_of`
    key: jax.Array  # of its rounds
    state_of: Callable[[Tree], Tree] | None = None  # in place of the algorithm's `init`


def start_of(cell: Cell, parts: Made, seed: int) -> Start:
    """As `initial`; where the workload can make a first state in place, only that will hold the initial model."""
    first_state, origin = parts.extras.first_state, cell.workload.origin
    if first_state is None:
        return Start(*initial(cell, seed))
    init = cell.model.init if origin is None else lambda key: _unread.arrays(origin.params(seed))
    init_key, run_key = jax.random.split(jax.random.key(seed))
    return Start(jax.eval_shape(cell.model.init, init_key), run_key, lambda params: first_state(init, init_key))


def words_for(seeds: Sequence[int]) -> str:
    return f"seed {seeds[0]}" if len(seeds) == 1 else f"seeds {', '.join(map(str, seeds))}"


def is_done(folder: Path, cell: Cell, goal: Goal) -> bool:
    """Whether the run in a folder has all that the cell and the goal ask for."""
    if final_summary(folder, None) is None:
        return False
    is_at_end = final_summary(folder, cell.rounds) is not None
    if not is_at_end and not _stopping.ends(report.rows(folder), cell, goal.metric, goal.order or max):
        return False
    return goal.keep_models is False or not _lacks_model(folder, cell, goal)


def _lacks_model(folder: Path, cell: Cell, goal: Goal) -> bool:
    """Whether a finished run must write models that it has not kept, or those of another round."""
    stored, has_arrays = kept.read_contents(folder), (folder / kept.FILE).exists()
    if stored.round is None:
        return bool(goal.keep_models) and not has_arrays
    rows = report.rows(folder)
    chosen, last = chosen_round(rows, cell, goal), rows[-1]["round"]
    if stored.round == chosen and not (goal.keep_models and not (has_arrays and stored.is_whole)):
        return False
    if chosen == last == checkpoint.latest(folder / "checkpoints") or _may_start_again(cell, goal):
        return True
    if stored.round != chosen and (stored.is_asked or cell.workload.keeps_weights):
        _keeping.warn_of_round(folder, stored.round, chosen)
    elif stored.round == chosen and cell.workload.keeps_weights:
        raise ValueError(
            f"compare(keep_models=True): {folder} has the model of round {chosen} only as it was kept by default, and "
            "no checkpoint of that round. Leave out keep_models to use that model, or train in a new folder."
        )
    return False


def _may_start_again(cell: Cell, goal: Goal) -> bool:
    """Whether a run trains again for a model that is asked for, which may cost too much time, or privacy."""
    return bool(goal.keep_models) and not cell.workload.keeps_weights and "secret" not in cell.probes


def chosen_round(rows: _stopping.Rows, cell: Cell, goal: Goal) -> int:
    return kept.chosen_round(rows, goal.metric, result(cell, goal), goal.order or max)


def result(cell: Cell, goal: Goal) -> str:
    return goal.result if cell.patience is None else "validation"


def reopen(run: report.Run, cell: Cell, goal: Goal, title: str) -> None:
    """Lets a run continue, also a finished one, from the last checkpoint that is intact and has its rows."""
    for folder in (run.folder, run.folder.parent) if run.finished else ():  # its new end is judged again
        _doubts.drop(folder, messages.Diverged)
    if _lacks_chosen_model(run, cell, goal):
        messages.note(
            f"{title} starts again from round 0 to recover the model of its best round, which was not saved the first "
            "time."
        )
        (run.folder / "summary.json").unlink(missing_ok=True)
        _files.remove_folder(run.checkpoints)
    while (step := checkpoint.latest(run.checkpoints)) is not None:
        has_rows = step <= last_round(run.folder)
        if has_rows and checkpoint.is_intact(run.checkpoints, step):
            break
        fault = "a damaged checkpoint" if has_rows else "lost rows of its metrics.jsonl"
        messages.note(f"{title} has {fault}, so it trains the rounds until {step} again")
        steps.remove(run.checkpoints, step)
    if run.finished and "secret" in cell.probes:
        messages.note(
            f"{title} starts again with a new secret key for its noise. The privacy guarantee covers the old model or "
            "the new one, but not both together, so release only one."
        )
    elif run.finished and step is None:
        messages.note(
            f"{title} starts again from round 0, since it has no checkpoint to continue from. Give keep_models=True to "
            "keep a checkpoint in future."
        )
    _stored_costs.keep(run.folder, run.summary, step or 0)
    (run.folder / "summary.json").unlink(missing_ok=True)


def _lacks_chosen_model(run: report.Run, cell: Cell, goal: Goal) -> bool:
    """Whether a run must start again, since the model to keep is that of a round before its checkpoint."""
    step, rows, stored = checkpoint.latest(run.checkpoints), report.rows(run.folder), kept.read_contents(run.folder)
    has_arrays = (run.folder / kept.FILE).exists()
    if step is None or not rows or result(cell, goal) == "last" or (has_arrays and stored.round is None):
        return False
    chosen = chosen_round([row for row in rows if row["round"] <= step] or rows, cell, goal)
    if has_arrays and stored.is_whole and stored.round is not None and stored.round >= chosen and not run.finished:
        return False
    is_there = has_arrays and stored.is_whole and stored.round == chosen
    return _may_start_again(cell, goal) and not is_there and chosen < step
