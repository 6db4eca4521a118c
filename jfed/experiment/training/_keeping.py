"""Writes the models of a run, and sees to it that they are those of the round which its table reports."""

import functools
import json
from collections.abc import Callable
from pathlib import Path

from jfed import messages, report
from jfed._distributed import _processes
from jfed._storage import _files
from jfed.core import Population, Tree
from jfed.experiment import kept
from jfed.experiment._workloads.data import encoding
from jfed.experiment._workloads.workload import extras_of
from jfed.experiment.cell import Cell, Made
from jfed.experiment.training import _stopping
from jfed.models.published._sharding import on_first_host

_ROUND = "model_round.json"


def chosen_by(cell: Cell, metric: str, result: str) -> str | None:
    """The column whose best row has the model to keep; None for the last row."""
    if cell.patience is not None or result == "validation":
        return f"validation_{metric}"
    return metric if result == "best" else None


def chosen_round(rows: _stopping.Rows, column: str | None, order: Callable) -> int:
    """The round of the row that is best in a column; the last if there is no such column, or no finite value."""
    later = len(rows) if column is None else _stopping.since_best(rows, column, order)
    return rows[-1 - later % len(rows)]["round"]


def kept_round(folder: Path) -> int | None:
    """The round of the model in the folder of a run, if it says so."""
    return _files.read_json(folder / _ROUND)["round"] if (folder / _ROUND).exists() else None


def warn_of_round(folder: Path, name: str, round: int, chosen: int) -> None:
    """Says that a kept model is not that of the table."""
    messages.warn(
        messages.Notice,
        f"compare: {folder / name} is the model of round {round}, and the table reports round {chosen}",
        f"To save the model of round {chosen}, train again with the same options in a new folder",
    )


class Keeper:
    """The models of one run. All its processes call the methods, since they help to gather the global model."""

    def __init__(self, run: report.Run, cell: Cell, parts: Made, population: Population, keeps: bool | None):
        """`keeps` is the option `keep_models`."""
        self._run, self._cell, self._parts, self._population, self._keeps = run, cell, parts, population, keeps

    def keep(self, state: Tree, round: int) -> None:
        """Writes the models of a state."""
        run, cell, keeps = self._run, self._cell, self._keeps
        params = functools.cache(functools.partial(self._global_model, state))
        has_global = self._parts.algorithm.personal is None or cell.declared.global_model
        may_export = keeps is not False and has_global
        is_exported = may_export and cell.workload.export(run.folder, params, is_asked=bool(keeps))
        is_only_copy = keeps is None and cell.workload.keeps_weights and not is_exported
        if keeps or is_only_copy:
            self._write_arrays(state, params)
        if is_only_copy:
            messages.note(f"The trained model is in {run.folder / kept.FILE}, which experiment.load_model reads")
        if (keeps or (cell.workload.keeps_weights and keeps is None)) and run.writer:
            _files.write(run.folder / _ROUND, json.dumps({"round": round}))

    def finish(self, state: Tree, last: int, chosen: int) -> None:
        """After the last round, writes its models unless those of the chosen round are there."""
        folder = self._run.folder
        stored, has_arrays = _processes.by_first("models", lambda: (kept_round(folder), (folder / kept.FILE).exists()))
        if stored is None and has_arrays and self._cell.patience is not None:  # by a version that noted no round
            stored = chosen
        name = None
        if stored != chosen:
            self.keep(state, last)
            name = "model" if (folder / "model").exists() else kept.FILE
        elif self._keeps and not has_arrays:
            self._write_arrays(state, functools.partial(self._global_model, state))
            name = kept.FILE
        if name is not None and chosen != last:
            warn_of_round(folder, name, last, chosen)

    def _global_model(self, state: Tree) -> Tree:
        final_model = extras_of(self._parts).final_model
        return self._parts.global_model(state, self._population) if final_model is None else final_model(state)

    def _write_arrays(self, state: Tree, params: Callable[[], Tree]) -> None:
        @functools.cache
        def gathered() -> Tree:
            return on_first_host(params()) if _processes.count() > 1 else params()

        if not self._run.writer:
            gathered()
            return
        parts = self._parts._replace(global_model=lambda *_: gathered())
        population, sites = self._population, self._cell.workload.sites
        if sites is not None and parts.algorithm.personal is not None:
            sites.keep_personal(parts.algorithm, state)
            population = population._replace(size=population.size[:0])  # whose models only their sites have
        kept.write(self._run.folder, parts, self._cell.declared, state, population)
        kept.write_blueprint(self._run.folder, self._cell.blueprint)
        encoding.write(self._run.folder, self._cell.workload.encoding)
