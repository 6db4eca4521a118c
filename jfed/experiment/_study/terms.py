"""What a comparison must be to run at sites, and the declared values of a run that server and sites compare."""

import json
import os
from collections.abc import Mapping, Sequence
from typing import Any

import jax
import jax.numpy as jnp

from jfed import declare
from jfed._training import _declaration
from jfed.core import Tree
from jfed.data._tables import _site_files
from jfed.experiment import _by_name
from jfed.experiment._by_name import Values
from jfed.experiment._study import states
from jfed.experiment._study.wire import Json
from jfed.experiment._workloads.data import tables
from jfed.experiment.cell import Cell
from jfed.experiment.folder import _changes, _identity
from jfed.experiment.options import names
from jfed.experiment.plan._design import Design
from jfed.run.client_state import of_clients
from jfed.run.rounds import sampled_round

OF_SERVER = ("start_from", "public_data", "out", "resume", "track", "listen", "credentials", "timeout")
"""The options that a site leaves out, since they are about the server's machine."""

OF_TABLE = ("columns", "against", "show")
"""The options of a file that only the command reads."""

_NEEDS_ALL_ROWS = (
    *("partition", "num_clients", "server_data", "parties", "party", "problem", "protocol", "devices"),
    *("split", "time", "window", "text", "edges", "evaluate", "summarise", "audit", "invert", "attack", "debug"),
    *("job", "seed", "client_map", "secret", "reuse"),
    *(name for name in names("scenario") if name != "tests"),
)
_NOT_COMPARED = ("client_map", "start_from", "every", "target", "stop", "stopped_by", "patience")


def files_of(source: Any) -> dict[str, Any]:
    """The file of each site, in the order of their clients; a dict may name files that are on other machines."""
    if _site_files.are_named(source):
        return {str(name): source[name] for name in sorted(source, key=str)}
    splits = _site_files.splits_of(source) if tables.are_several(source) else {}
    if splits.keys() != {"train"} or not isinstance(splits["train"], dict):
        raise ValueError(
            "a study needs the names of its sites. List each site's file under `data`, as in data: "
            "{north: north.csv, south: south.csv}, and any test files likewise under `test`."
        )
    return splits["train"]


def check_options(design: Design, options: Values) -> None:
    """Refuses options that only a simulation can serve, before any site is waited for."""
    for level in (options, *design.levels):
        for name in (*_NEEDS_ALL_ROWS, "tune", "grid"):
            if level.get(name) not in (None, False, {}):
                raise ValueError(
                    f"compare(listen=..., {name}=...): only a simulation supports this option, not a deployed study. "
                    f"Leave out {name}, or leave out listen to simulate the study."
                )
        if level.get("tests", "clients") not in ("clients", ["clients"]):
            raise ValueError(
                "compare(listen=..., tests=...): a deployed study cannot use further test sets, since each site tests "
                "only on its own rows. Leave out `tests`."
            )
        if not isinstance(level.get("validation", 0.1), float):
            raise ValueError(
                "compare(listen=..., validation=...): in a deployed study, each site validates on a share of its own "
                "rows. Give that share, as in validation=0.1."
            )
    if any(level.keys() & {"train", "test"} for level in design.levels[1:]):
        raise ValueError(
            "compare(listen=...): a deployed study has only one data set, but a method or a setting has its own data "
            "or test. Give data and test once, for all methods."
        )
    if options.get("keep_models") is False:
        raise ValueError(
            "compare(listen=..., keep_models=False): a deployed study must keep its final model, since the server "
            "sends it to the sites. Leave out keep_models."
        )
    if not isinstance(options["test"], float | Mapping | str | os.PathLike):
        raise ValueError(
            "compare(listen=...): each site needs test rows. Give test=0.2 to hold out that share, or a file for "
            "each site."
        )


def is_private(design: Design) -> bool:
    """Whether any method has a privacy budget."""
    return any(str(level.get("privacy")).lower() != "none" for level in design.levels)


def check_runs(cells: Sequence[Cell], seeds: int) -> None:
    """Refuses several runs that would each spend a site's privacy budget."""
    if any(cell.private is not None for cell in cells) and len(cells) * seeds > 1:
        raise ValueError(
            f"compare(listen=..., privacy=...): the budget covers one run, but this study has {len(cells) * seeds} "
            "runs, each of which would spend it again. Give one method, one setting and seeds=1."
        )


def check_methods(cells: Sequence[Cell]) -> None:
    """Refuses a method that has no server, or whose server would read placeholders."""
    for cell in cells:
        if reason := _obstacle(cell):
            raise ValueError(
                f"compare(listen=...): {cell.label} {reason}, so it cannot run in a deployed study. Leave out this "
                "method, or leave out listen to simulate the study."
            )


def _obstacle(cell: Cell) -> str:
    """Why a cell cannot run at sites; "" if it can."""
    derived = [x.function for x in cell.values.values() if isinstance(x, declare.Derived)]
    functions = cell.method, cell.work, cell.sampler, cell.declared.adapt, *derived
    reads_rows = "reads the examples of the sites at the server"
    if cell.declared.before_test is not None or any(_by_name.takes(one) & {"train", "test"} for one in functions):
        return reads_rows
    if "client_map" not in _by_name.takes(cell.method):
        return "takes no client_map, through which the server sends work to the sites"
    made, (population, _) = cell.made(), cell.clients.of_seed(0)
    if not _declaration.of(made.algorithm).has_server or cell.clients.pooled:
        return "has no server"
    key, params = jax.random.key(0), jax.eval_shape(cell.model.init, jax.random.key(0))
    starts_as_model = states.has_memory_in_python(made.algorithm)
    if cell.workload.origin is not None and (
        starts_as_model or states.places_read(lambda x: of_clients(made.algorithm.init(x)), params)
    ):
        return "begins the state of each client with the model of start_from, which only the server has"
    if _declaration.of(made.algorithm).in_python:  # whose server reads examples only as `train`
        return ""

    def one_round(examples: Tree) -> Tree:
        state, own = made.algorithm.init(cell.model.init(key)), population._replace(examples=examples)
        return sampled_round(made.algorithm, made.sampler, state, own, key, jnp.int32(0))

    return reads_rows if states.places_read(one_round, population.examples) else ""


def declared(cell: Cell) -> Json:
    """The values of a cell that a site must share with its server."""
    values = _identity.config(cell, "", 1) | {"built as": cell.workload.blueprint._asdict()}
    return json.loads(json.dumps({name: x for name, x in values.items() if name not in _NOT_COMPARED}))


def differences(of_server: Mapping[str, Any], own: Mapping[str, Any]) -> list[str]:
    """A phrase for each declared value that differs."""
    changed = _changes.changed_values(of_server, own)
    return [f"{name} is {theirs!r} at the server and {ours!r} here" for name, (theirs, ours) in changed.items()]
