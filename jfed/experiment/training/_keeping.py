"""Decides which models a run keeps, and sees to it that they are those of the round which its table reports.

By default it keeps the global model, and those of its clients within `_MOST_BYTES` and `_MOST_CLIENTS`. An experiment
with seeded noise keeps none; see `_protections/secret`.
"""

import functools
from collections.abc import Callable
from pathlib import Path
from typing import NamedTuple

from jfed import messages, report
from jfed._distributed import _processes
from jfed._training import _declaration
from jfed.core import Algorithm, Population, Tree
from jfed.experiment import kept
from jfed.experiment._protections.facts import SEEDED
from jfed.experiment._workloads.data import encoding
from jfed.experiment.cell import Cell, Made
from jfed.experiment.training._checks import Traced
from jfed.models.published._sharding import on_first_host

_MOST_BYTES, _MOST_CLIENTS = 2**30, 10_000
_OF_A_NUMBER = 4  # bytes in the file


class Wanted(NamedTuple):
    """The models that a run keeps."""

    any: bool
    of_clients: bool  # False if it has such models, and leaves them out
    is_asked: bool  # by the user; else they are kept by default


def wanted(cell: Cell, traced: Traced, keep_models: bool | None, folder: Path | None = None) -> Wanted:
    """What the runs of a cell keep; one in a `folder` with models keeps these up to date."""
    has_models = folder is not None and (folder / kept.FILE).exists()
    was_asked = folder is not None and has_models and kept.read_contents(folder).is_asked
    if keep_models or was_asked or (keep_models is None and "secret" in cell.probes):
        return Wanted(any=True, of_clients=True, is_asked=True)
    clients = cell.clients.number if traced.has_personal or traced.tested == "adapted" else 0
    fit = clients <= _MOST_CLIENTS and clients * traced.parameters * _OF_A_NUMBER <= _MOST_BYTES
    by_default = keep_models is None and not (traced.protections[SEEDED] or cell.grid)
    return Wanted(any=by_default or has_models, of_clients=fit, is_asked=False)


def left_out(cell: Cell, traced: Traced) -> str:
    """Says what the runs of a cell do not keep by default, and how to keep it; "" if they keep all."""
    models = wanted(cell, traced, None)
    if cell.grid:
        return "The runs of a grid keep no models; with `tune` in its place they do"
    if not models.any:
        return (
            "Runs whose noise comes from the seed are repeatable experiments and keep no model; with --secret or "
            "secret=True they keep a private one"
        )
    return (
        f"The models of clients are not kept, since they exceed {_MOST_BYTES >> 30} GB or {_MOST_CLIENTS:,} clients; "
        "with --keep-models or keep_models=True they are"
    ) * (not models.of_clients)


def warn_of_round(folder: Path, round: int, chosen: int) -> None:
    """Says that a kept model, which `load_model` then refuses, is not that of the table."""
    name = "model" if (folder / "model").exists() else kept.FILE
    messages.warn(
        messages.Notice,
        f"compare: {folder / name} is the model of round {round}, and the table reports round {chosen}",
        f"To save the model of round {chosen}, train again with the same options in a new folder",
    )


class Keeper:
    """The models of one run. All its processes call the methods, since they help to gather the global model."""

    def __init__(self, run: report.Run, cell: Cell, parts: Made, population: Population, models: Wanted):
        self._run, self._cell, self._parts, self._population, self._models = run, cell, parts, population, models

    def keep(self, state: Tree, round: int) -> None:
        """Writes the models of a state."""
        run, cell, models = self._run, self._cell, self._models
        if not models.any:
            return
        params = functools.cache(functools.partial(self._global_model, state))
        has_global = self._parts.algorithm.personal is None or cell.declared.global_model
        is_exported = has_global and cell.workload.export(run.folder, params, is_asked=models.is_asked)
        has_clients = self._parts.algorithm.personal is not None or self._parts.evaluation.adapted is not None
        has_arrays = _processes.by_first("models", (run.folder / kept.FILE).exists)
        if models.is_asked or has_clients or has_arrays or not is_exported:
            self._write_arrays(state, params)
        if run.writer:
            kept.write_contents(run.folder, kept.Contents(round, models.is_asked, models.of_clients))

    def finish(self, state: Tree, last: int, chosen: int) -> None:
        """After the last round, writes its models unless those of the chosen round are there."""
        folder = self._run.folder
        contents = kept.Contents(*_processes.by_first("models", lambda: kept.read_contents(folder)))
        stored, has_arrays = contents.round, _processes.by_first("models", (folder / kept.FILE).exists)
        if stored is None and has_arrays and self._cell.patience is not None:  # by a version that noted no round
            stored = chosen
        lacks_more = self._models.is_asked and not (has_arrays and contents.is_whole)
        if stored != chosen or (chosen == last and lacks_more):
            self.keep(state, last)
            if chosen != last and (self._models.is_asked or self._cell.workload.keeps_weights):
                warn_of_round(folder, last, chosen)

    def _global_model(self, state: Tree) -> Tree:
        final_model = self._parts.extras.final_model
        return self._parts.global_model(state, self._population) if final_model is None else final_model(state)

    def _write_arrays(self, state: Tree, params: Callable[[], Tree]) -> None:
        @functools.cache
        def gathered() -> Tree:
            return on_first_host(params()) if _processes.count() > 1 else params()

        if not self._run.writer:
            gathered()
            return
        parts = self._parts._replace(global_model=lambda *_: gathered())
        cell, sites = self._cell, self._cell.workload.sites
        if sites is not None and parts.algorithm.personal is not None:
            sites.keep_personal(parts.algorithm, state)
        has_clients = self._models.of_clients and sites is None and not _lacks_personal(parts.algorithm, state)
        clients = None if has_clients else 0  # sites and nodes have their own
        apart = "secret" in cell.probes
        kept.write(self._run.folder, parts, cell.declared, state, self._population, clients=clients, apart=apart)
        kept.write_blueprint(self._run.folder, self._cell.blueprint)
        encoding.write(self._run.folder, self._cell.workload.encoding)


def _lacks_personal(algorithm: Algorithm, state: Tree) -> bool:
    """Whether a deployed method has personal models that only its nodes can make."""
    nodes = _declaration.of(algorithm).nodes
    if algorithm.personal is None or nodes is None or nodes.session is None:
        return False
    return nodes.session.lacks(algorithm.personal, state)
