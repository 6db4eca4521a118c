"""Reads the folder of a comparison: what `cells.json` plans, and the seeds of each cell that have finished.

Notation: S settings of a grid, K seeds, P evaluations.
"""

import math
from collections.abc import Mapping, Sequence
from pathlib import Path
from typing import Any, NamedTuple

import numpy as np

from jfed._host import _display
from jfed._host._terminal import table
from jfed._storage import _files
from jfed.report import _config, _stored_costs
from jfed.report._folder import rows
from jfed.report._numbers import diverged_from, spread

_Row = dict[str, Any]

TUNING_CURVES = "tuning_curves"
"""Names the JSON file of a cell that has the `Grid` of its tuning."""

OF_CLOCKS = ("sampled", "late", "interrupted", "partial")
SUMMED = ("reports", "dropped", "steps", "saturated", "beyond_grid", "widened", "too_few", *OF_CLOCKS)
"""The columns of the metrics that are sums since the row before."""


class Cell(NamedTuple):
    """One method in one setting."""

    method: str
    setting: str  # "" if the comparison has only one
    curves: dict[str, np.ndarray]  # [K, P] for each column of the metrics, such as "round", "accuracy" and "bytes_up"
    target: float | None  # of the comparison's metric
    tuned: dict[str, Any]  # the values that tuning chose
    at_grid_edge: list[str]  # those of them beyond which a better one may lie
    folder: Path
    seeds: tuple[int, ...] = ()  # the number of each of the K seeds
    diverged_at: np.ndarray | None = None  # [K], the round from which a seed has diverged, or infinity


@_display.as_printed
class Grid(NamedTuple):
    """All runs of a method's `grid`; `run.best_setting`, `quickest_setting` and `sweep_table` take it as a sweep."""

    settings: list[dict[str, Any]]  # S
    rounds: np.ndarray  # [P]
    curves: dict[str, np.ndarray]  # [S, K, P] for each metric and cost
    seconds: np.ndarray  # [K], wall time of all settings

    def __str__(self) -> str:
        return table("Results of the last round", final_rows(self.settings, self.curves))


class Plan(NamedTuple):
    """A cell as `cells.json` lists it, whether or not it has run."""

    method: str
    setting: str
    folder: Path
    seeds: int
    target: float | None = None
    tuned: dict[str, Any] = {}
    at_grid_edge: list[str] | None = None  # None until the tuned values are known
    rounds: int | None = None  # that a finished seed has; None if its runs may stop earlier
    every: int | None = None  # rounds between evaluations
    facts: dict[str, str] = {}  # for the caption


class _Seed(NamedTuple):
    number: int
    rows: list[_Row]
    summary: _Row


def final_rows(settings: Sequence[Mapping[str, Any]], curves: Mapping[str, np.ndarray]) -> list[Mapping[str, Any]]:
    """A row for each setting, with mean and deviation over seeds of the last point of each of the curves [S, K, P]."""
    found: list[Mapping[str, Any]] = []
    for i, setting in enumerate(settings):
        row = dict(setting)
        for name, curve in curves.items():
            row |= spread(f"final {name}" if name in setting else name, curve[i, :, -1])
        found.append(row)
    return found


def key_of(cell: Cell | Plan) -> tuple[str, str]:
    """Method and setting."""
    return cell.method, cell.setting


def is_cost(name: str) -> bool:
    """Whether a column of the metrics adds up over a run."""
    named = "round seconds simulated_seconds paid epsilon gradient_calls bits_up bits_down bits_both trained_tokens"
    return name in named.split() or name.startswith(("bytes_", "joules", "seconds_on_"))


def with_bits(cell: Cell, plan: Plan) -> Cell:
    """Adds the bits that a client has sent and received, as a mean over all clients, and the bytes of both ways."""
    if "bytes_up" not in cell.curves or "bytes_down" not in cell.curves or "clients" not in plan.facts:
        return cell
    up, down = (8 * cell.curves[name] / int(plan.facts["clients"]) for name in ("bytes_up", "bytes_down"))
    bits = {"bits_up": up, "bits_down": down, "bits_both": up + down}
    bits["bytes_both"] = cell.curves["bytes_up"] + cell.curves["bytes_down"]
    return cell._replace(curves=cell.curves | {name: x for name, x in bits.items() if name not in cell.curves})


def with_costs_of_steps(cell: Cell, plan: Plan) -> Cell:
    """Adds the bytes that a device or the mean client has sent, and a strategy's predicted time on each link."""
    curves = dict(cell.curves)
    if "clients" in plan.facts and "bytes_up" in curves:
        curves["bytes_sent"] = curves["bytes_up"] / int(plan.facts["clients"])
    if "steps_a_round" in curves:
        links = [name.removeprefix("step_seconds_") for name in curves if name.startswith("step_seconds_")]
        folders = [seed_folder(plan.folder, seed) for seed in cell.seeds]
        for name, of_step in (
            {f"seconds_on_{x}": f"step_seconds_{x}" for x in links} | {"bytes_sent": "step_bytes"}
        ).items():
            each = zip(folders, curves["round"], curves[of_step][:, -1], strict=True)
            sums = [_stored_costs.summed(folder, of_step, rounds, last) for folder, rounds, last in each]
            curves[name] = curves["steps_a_round"] * np.array(sums)
    return cell._replace(curves=curves)


def column_of(cell: Cell, name: str) -> np.ndarray:
    """The curves of a name, or a `ValueError` that lists the names."""
    if name not in cell.curves:
        raise ValueError(
            f"comparison: {cell.method} has no {name!r} among its recorded metrics; choose among "
            f"{', '.join(cell.curves)}."
        )
    return cell.curves[name]


def after_divergence(cell: Cell) -> np.ndarray:
    """Whether a seed has diverged by each evaluation, [K, P]."""
    if cell.diverged_at is None:
        return diverged_from(cell.curves)
    return cell.curves["round"] >= cell.diverged_at[:, None]


def until_divergence(cell: Cell, name: str) -> np.ndarray:
    """The curves of a metric with NaN from where a seed has diverged, or those of a cost as they are."""
    curves = column_of(cell, name)
    if is_cost(name):
        return curves
    return np.where(after_divergence(cell)[:, -curves.shape[1] :], np.nan, curves)


def read_plans(folder: Path, index: Mapping[str, Any]) -> tuple[Plan, ...]:
    """The cells in the `index`, which is the content of the folder's `cells.json`."""
    return tuple(
        Plan(
            method=str(one["method"]),
            setting=str(one["setting"]),
            folder=folder / one["folder"],
            seeds=int(one["seeds"] if "seeds" in one else index.get("seeds", 1)),
            target=None if one.get("target") is None else float(one["target"]),
            tuned=dict(one.get("tuned", {})),
            at_grid_edge=one.get("at_grid_edge"),
            rounds=one.get("rounds"),
            every=one.get("every"),
            facts=dict(one.get("facts", {"caption": index.get("caption", "")})),
        )
        for one in index["cells"]
    )


def as_json(plan: Plan) -> dict[str, Any]:
    """A cell as `read_plans` reads it."""
    fields = plan._asdict() | {"folder": plan.folder.name}
    return {name: x for name, x in fields.items() if x is not None or name == "target"}


def seed_folder(cell: Path, seed: int) -> Path:
    """The run folder of a seed, which may not exist yet. A single seed may lie in the folder of its cell."""
    return cell if seed == 0 and not (cell / "seed_0" / "config.json").exists() else cell / f"seed_{seed}"


def folders_of(plan: Plan) -> list[Path]:
    """The folder of each planned seed."""
    return [seed_folder(plan.folder, seed) for seed in range(plan.seeds)]


def final_summary(folder: Path, rounds: int | None) -> dict[str, Any] | None:
    """The summary of a run that has finished with at least so many rounds, and has all its rows; else None."""
    try:
        summary = dict(_files.read_json(folder / "summary.json"))
    except FileNotFoundError:
        return None
    except _files.MISFIT as error:
        raise ValueError(
            f"{folder / 'summary.json'} is damaged. Restore it from a backup, or remove it and resume the comparison."
        ) from error
    end = summary.get("round", math.inf)
    is_cut = "round" in summary and last_round(folder) < end  # as by a copy that broke off
    return summary if end >= (rounds or 0) and not is_cut else None


def last_round(folder: Path) -> int:
    """The round of a run's last row; 0 if it has none."""
    return max((row["round"] for row in rows(folder)), default=0)


def read_cell(plan: Plan) -> Cell | None:
    """The finished seeds of a cell; None if there are none."""
    found = (_finished(plan, number, folder) for number, folder in enumerate(folders_of(plan)))
    seeds = [seed for seed in found if seed is not None]
    if not seeds:
        return None
    curves = _curves(_aligned([seed.rows for seed in seeds]))
    ends = [_config.flat({n: x for n, x in seed.summary.items() if n not in ("diverged", "picked")}) for seed in seeds]
    for name, value in (item for end in ends for item in end.items()):
        if name not in curves and isinstance(value, int | float | None):
            curves[name] = np.array([[end.get(name)] for end in ends], float)
    return Cell(
        plan.method,
        plan.setting,
        curves,
        plan.target,
        plan.tuned,
        plan.at_grid_edge or [],
        plan.folder,
        tuple(seed.number for seed in seeds),
        np.array([_diverged_at(seed) for seed in seeds]),
    )


def read_grid(path: Path, seeds: int | None = None) -> Grid:
    """Reads the first `seeds` of a cell's `grid.json`."""
    try:
        grid = Grid(**_files.read_json(path))
        curves = {name: np.array(x, float)[:, :seeds] for name, x in grid.curves.items()}
    except _files.MISFIT as error:
        raise ValueError(
            f"{path} is damaged ({error}). Restore it from a backup, or remove its folder to train these runs anew."
        ) from error
    return Grid(grid.settings, np.array(grid.rounds), curves, np.array(grid.seconds)[:seeds])


def _finished(plan: Plan, number: int, folder: Path) -> _Seed | None:
    summary = final_summary(folder, plan.rounds)
    if summary is None:
        return None
    return _Seed(number, _as_in_one_piece(rows(folder), plan.every), summary)


def _as_in_one_piece(table: list[_Row], every: int | None) -> list[_Row]:
    """Joins the row at the old end of a run that was given more rounds with the next row."""
    kept = table[:1]
    for row in table[1:]:
        if every and kept[-1]["round"] % every:
            extra = kept.pop()
            row = row | {
                name: row[name] + extra[name] for name in SUMMED if row.get(name) is not None and extra.get(name)
            }
        kept.append(row)
    return kept


def _aligned(tables: Sequence[list[_Row]]) -> list[list[_Row]]:
    """The rows at the rounds that all seeds have; a seed that has stopped at the target repeats its last row."""
    by_round = [{row["round"]: row for row in table} for table in tables]
    ends = [table[-1]["round"] for table in tables]
    rounds = sorted(set().union(*by_round))
    shared = [t for t in rounds if all(t in own or t > end for own, end in zip(by_round, ends, strict=True))]
    return [[own[min(t, end)] for t in shared] for own, end in zip(by_round, ends, strict=True)]


def _curves(tables: Sequence[list[_Row]]) -> dict[str, np.ndarray]:
    names = dict.fromkeys(name for table in tables for name in table[-1])
    # A method may log a number in some rounds only; other columns that the last row lacks would look like divergence.
    logged = (name for table in tables for row in table for name in row if name.startswith(("server_", "train_")))
    names |= dict.fromkeys(name for name in logged if name != "train_loss")
    return {name: np.array([[row.get(name) for row in table] for table in tables], float) for name in names}


def _diverged_at(seed: _Seed) -> float:
    """From the seed's own rows, so that a column which only other seeds have is not taken for a NaN."""
    stated = seed.summary.get("diverged")
    if stated is False:
        return math.inf
    curves = _curves([seed.rows])
    rounds = curves["round"][diverged_from(curves)]
    if len(rounds):
        return float(rounds[0])
    return float(seed.rows[-1]["round"]) if stated is True else math.inf
