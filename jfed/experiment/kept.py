"""Keeps the final models of a comparison's runs, and loads them.

`models.npz` in the folder of a run is a file of numpy. It has an array for each parameter, under `global/PATH` for the
global model and under `ID/PATH` for the model of a client. 16-bit floats are stored as float32. `blueprint.json`
beside it says how the model was built when these were trained, and `encoding.json` what its inputs and outputs mean.
Under differential privacy the models of clients lie in `personal_models.npz`, since no epsilon covers them.

A folder with only `models.npz`, `blueprint.json` and `rules.json` holds one model of a table, and no run.
"""

import contextlib
import functools
import json
import os
import re
import zipfile
from collections.abc import Callable, Iterator, Mapping
from pathlib import Path
from typing import TYPE_CHECKING, Any, NamedTuple

import jax
import jax.numpy as jnp
import numpy as np

from jfed import declare, report, tree
from jfed._base import _unread, _validate
from jfed._jax.equality.arrays import fetched
from jfed._programs import _executables
from jfed._storage import _files, _offload, _snapshots
from jfed.core import Population, Tree
from jfed.experiment._protections.facts import SEEDED
from jfed.experiment._workloads import choice
from jfed.experiment._workloads.blueprints import Blueprint
from jfed.experiment._workloads.data import encoding
from jfed.experiment.cell import Made
from jfed.experiment.folder import _folder
from jfed.experiment.folder._identity import Description
from jfed.experiment.training import _stopping
from jfed.report import _config
from jfed.report._cells import Plan, final_summary, key_of, seed_folder
from jfed.report._orders import order_of

if TYPE_CHECKING:  # the readers load on first use
    from jfed.data.table import Rules

FILE = "models.npz"
OF_CLIENTS = "personal_models.npz"
_CONTENTS = "model_round.json"
_BLUEPRINT = "blueprint.json"
_GLOBAL = "global"


class Contents(NamedTuple):
    """What the folder of a run says about its models."""

    round: int | None = None  # None if it does not say so
    is_asked: bool = True  # False if they are kept by default
    is_whole: bool = True  # False if those of clients are left out


class _Start(NamedTuple):
    """A value of `start_from`: the parameters of a loaded model, with what it expects of the data."""

    params: Tree
    encoding: encoding.Encoding
    standardises: bool  # whether that model does it by itself


class _Pair(NamedTuple):
    model: Any
    params: Tree


class _Loaded(_Pair):
    """The result of `load_model`, which the manual unpacks as a pair."""

    start: _Start


def write(
    folder: Path,
    made: Made,
    declared: declare.Method,
    state: Tree,
    population: Population,
    *,
    clients: int | None = None,
    apart: bool = False,
) -> None:
    """Writes the global model of a state, or the average of its peers, and the personal or adapted model of clients.

    Args:
      folder: of the run.
      made: what the run has trained.
      declared: its method's declaration, which says whether it has a global model.
      state: after the last round.
      population: the clients or peers.
      clients: how many of them have their model written; by default all.
      apart: whether these go into a file of their own.
    """
    algorithm, adapted = made.algorithm, made.evaluation.adapted
    params = functools.cache(lambda: made.global_model(state, population))
    numbers = range(len(population.size) if clients is None else clients)
    with contextlib.ExitStack() as files:
        add = files.enter_context(_writing(folder / FILE))
        if algorithm.personal is None or declared.global_model or declared.tested == "peers":
            add(_GLOBAL, params())
        if not numbers or (adapted is None and algorithm.personal is None):
            return
        if adapted is not None:
            model_of = _compiled(adapted, (params(), population, jax.random.key(0)))
        else:
            assert algorithm.personal is not None
            is_on_host = _offload.holds(state) or _snapshots.holds(state)
            model_of = (
                functools.partial(algorithm.personal, state) if is_on_host else _compiled(algorithm.personal, state)
            )
        add = files.enter_context(_writing(folder / OF_CLIENTS)) if apart else add
        for client in numbers:  # one at a time, since all may not fit into memory
            add(str(client), model_of(client))


def _compiled(model_of: Callable, source: Tree) -> Callable[[int], Tree]:
    """`client -> model_of(source, client)`, by a program that equal methods share."""
    return functools.partial(_executables.call, jax.jit(model_of), 0, source)


def write_contents(folder: Path, contents: Contents) -> None:
    """Notes which models the folder of a run has."""
    _files.write(folder / _CONTENTS, json.dumps(contents._asdict()))


def read_contents(folder: Path) -> Contents:
    """Which models the folder of a run has, if it has any."""
    return Contents(**_files.read_json(folder / _CONTENTS)) if (folder / _CONTENTS).exists() else Contents()


def chosen_round(rows: _stopping.Rows, metric: str, result: str, order: Callable) -> int:
    """The round that a table reports.

    Args:
      rows: those of a run.
      metric: of the comparison.
      result: "last", "best" or "validation".
      order: `min` or `max`.

    Returns:
      Its number; that of the last round if no row has a finite value.
    """
    column = {"validation": f"validation_{metric}", "best": metric}.get(result)
    later = 0 if column is None else _stopping.since_best(rows, column, order)
    return rows[-1 - later % len(rows)]["round"]


def check(where: str, out: Path, plan: Plan, seed: int, round: int | None = None) -> None:
    """Raises a `ValueError` unless a run has kept the model that its table reports.

    Args:
      where: begins the message.
      out: the folder of the comparison.
      plan: of the run's cell.
      seed: of the run.
      round: that of the model, in place of the table's.
    """
    if seed not in range(plan.seeds) and not (seed_folder(plan.folder, seed) / FILE).exists():
        raise ValueError(f"{where}: no model of this run was kept. Give a seed from 0 to {plan.seeds - 1}.")
    folder = seed_folder(plan.folder, seed)
    if not (folder / FILE).exists() and plan.facts.get(SEEDED):
        raise ValueError(
            f"{where}: this run is an experiment whose noise comes from its seed, so its model would not be private. "
            "Train a private one in a new folder, with secret=True or --secret."
        )
    if not (folder / FILE).exists():
        raise ValueError(
            f"{where}: no model of this run was kept. To get one, resume the comparison with keep_models=True or "
            "--keep-models."
        )
    stored, about = read_contents(folder).round, _folder.read_index(out)[1]
    if round not in (None, stored):
        raise ValueError(f"{where}: this run has kept no model of round {round}. Leave `round` out.")
    if stored is None or round is not None or final_summary(folder, None) is None:
        return
    metric, result = about["metric"], about.get("result", "last")
    order = {"min": min, "max": max}.get(about.get("orders", {}).get(metric)) or order_of(where, metric)
    if stored != (chosen := chosen_round(report.rows(folder), metric, result, order)):
        raise ValueError(
            f"{where}: this run has kept the model of round {stored}, but its table now reports round {chosen}. Give "
            f"load_model round={stored} for the kept one, or train again in a new folder."
        )


@contextlib.contextmanager
def _writing(path: Path) -> Iterator[Callable[[str, Tree], None]]:
    """Yields `add(owner, params)`; the file of models is replaced when the block ends."""
    with _files.replacing(path) as stream, zipfile.ZipFile(stream, "w") as archive:

        def add(owner: str, params: Tree) -> None:
            for name, x in tree.by_path(params).items():
                is_short = jnp.issubdtype(x.dtype, jnp.floating) and x.dtype.itemsize < 4
                with archive.open(f"{owner}/{name}.npy", "w", force_zip64=True) as file:
                    np.lib.format.write_array(file, np.asarray(fetched(x), np.float32 if is_short else None))

        yield add


def _write_model(folder: Path, params: Tree, blueprint: Blueprint, rules: "Rules") -> None:
    """Writes the folder of one model, for `jfed predict` and `start_from`; `rules.classes` names its logits."""
    folder.mkdir(parents=True, exist_ok=True)
    write_blueprint(folder, blueprint)
    _files.write(folder / encoding.RULES, json.dumps(_config.plain(rules, "rules"), allow_nan=False))
    with _writing(folder / FILE) as add:
        add(_GLOBAL, params)


def write_blueprint(folder: Path, blueprint: Blueprint) -> None:
    """Writes how the models in the folder of a run are built; that of its cell follows later changes."""
    _files.write(folder / _BLUEPRINT, json.dumps(blueprint._asdict()))


def read_blueprint(folder: Path) -> Blueprint | None:
    """How the models in the folder of a run are built; None if it does not say so."""
    return Blueprint(**_files.read_json(folder / _BLUEPRINT)) if (folder / _BLUEPRINT).exists() else None


def read_global(path: Path) -> dict[str, _unread.Unread]:
    """The parameters of the global model in a file, by path; those of a large model on a disk stay there."""
    with _opened(path) as archive:
        names = _names_of(archive, _GLOBAL)
        size = sum(archive.zip.getinfo(f"{name}.npy").file_size for name in names.values())
        is_held = _unread.is_small(size) or _files.in_bucket(path)
        arrays = {}
        for parameter, name in names.items():
            values = archive[name]  # which also finds damage before anything trains
            in_file = _unread.Unread(values.shape, values.dtype, functools.partial(_read_one, path, name))
            arrays[parameter] = _unread.held(values) if is_held else in_file
    if not arrays:
        raise ValueError(
            f"{path}: this file has no global model, because its method saved only the models of clients. Use the run "
            "of a method that has a global model, such as fedavg."
        )
    return arrays


@contextlib.contextmanager
def _opened(path: Path) -> Iterator[Any]:
    try:
        with path.open("rb") as stream, np.load(stream) as archive:
            yield archive
    except (OSError, ValueError, TypeError, KeyError, EOFError, zipfile.BadZipFile) as error:
        raise ValueError(
            f"{path}: this file cannot be read as the saved models of a comparison ({error}). Use an undamaged {FILE} "
            "that a comparison wrote with keep_models=True."
        ) from None


def _names_of(archive: Any, owner: str) -> dict[str, str]:
    """`path of a parameter -> name of its array`, for the global model or that of a client."""
    return {name.removeprefix(f"{owner}/"): name for name in archive.files if name.startswith(f"{owner}/")}


def _read(path: Path, owner: str) -> dict[str, np.ndarray]:
    with _opened(path) as archive:
        return {parameter: archive[name] for parameter, name in _names_of(archive, owner).items()}


def _read_one(path: Path, name: str) -> np.ndarray:
    with _opened(path) as archive:
        return archive[name]


def load_model(
    folder: str | os.PathLike,
    method: str,
    setting: str = "",
    *,
    seed: int = 0,
    client: int | None = None,
    model: Any = None,
    round: int | None = None,
    scaled_inputs: bool = False,
) -> tuple[Any, Tree]:
    """Loads the model of a run of `run.compare`, from the round that its table reports.

    After class-incremental tasks, the model predicts only the classes of these tasks.

    Args:
      folder: that of the comparison.
      method: the label of the method.
      setting: the label of the setting, if there are several.
      seed: the number of the run.
      client: the client or peer whose own or adapted model to load; by default the global model, or the average of the
        peers.
      model: the model that the comparison was given, unless it was given by name.
      round: that of the kept model, if the table has since come to report another.
      scaled_inputs: declares that you scale the features yourself. Only a standardised or normalised graph or problem
        in a folder of version 0.5 needs it, which does not record the scaling.

    Returns:
      `(model, params)`. `model.apply(params, x)` predicts as in the comparison, with its standardisation and
      precision; a graph's features are normalised and standardised as they were in training. For a table,
      `data.read_table(path, like=folder / "rules.json")` gives `x`, and the `classes` that the logits stand for; if the
      models of a folder differ in that, give the `encoding.json` beside one. `data.json` lists the classes of any file
      in the order of the logits. For arrays, a label is the place of its logit; words, or labels such as -1 and 1, take
      the places in ascending order.
    """
    _validate.flags("load_model", scaled_inputs=scaled_inputs)
    out = _files.stored(folder)
    plans = {key_of(plan): plan for plan in _folder.read_index(out)[0]}
    if (method, setting) not in plans:
        cure = f"Choose among {list(plans)}" if plans else "Give the folder that run.compare was given as `out`"
        raise ValueError(
            f"load_model({folder}): this folder has no run with the method and setting {(method, setting)}. {cure}."
        )
    cell = plans[method, setting].folder
    path, stored = seed_folder(cell, seed) / FILE, _folder.read_cell(cell)
    check(f"load_model({method!r}, seed={seed})", out, plans[method, setting], seed, round)
    if stored is None or stored.blueprint is None:
        raise ValueError(
            f"load_model({folder}): {cell} does not say how its model is built. Resume the comparison once."
        )
    facts = plans[method, setting].facts
    blueprint = read_blueprint(path.parent) or _stored_blueprint(stored, facts, scaled_inputs=scaled_inputs)
    if scaled_inputs and (blueprint.inputs or blueprint.features):
        raise ValueError(
            "load_model(scaled_inputs=True): this folder records the scaling, and its model applies that itself. Leave "
            "out scaled_inputs, and give the model the features as you gave them to the comparison."
        )
    loaded = _Loaded(*_loaded(path.parent, blueprint, model, client, f"load_model({method!r}, client={client})"))
    loaded.start = _Start(loaded.params, encoding.read(path.parent), blueprint.inputs is not None)
    return loaded


def _loaded(folder: Path, blueprint: Blueprint, model: Any, client: int | None, where: str) -> tuple[Any, Tree]:
    """The model in a folder with its parameters."""
    built = choice.kept_model(blueprint, model)
    is_apart = client is not None and (folder / OF_CLIENTS).exists()
    leaves = _read(folder / (OF_CLIENTS if is_apart else FILE), _GLOBAL if client is None else str(client))
    if not leaves and not read_contents(folder).is_whole:
        raise ValueError(
            f"{where}: the models of the clients were too large to be kept by default. Resume the comparison with "
            "keep_models=True or --keep-models."
        )
    if not leaves:
        cure = (
            "this run saved no global model, so give client=0 or another client's number to load that client's model"
            if client is None
            else "this run saved no model of this client. Give client=None for the global model or, if the method has "
            "personal models, the number of one of its clients, counted from 0"
        )
        raise ValueError(f"{where}: {cure}.")
    like = jax.eval_shape(built.init, jax.random.key(0))
    if tree.by_path(like).keys() != leaves.keys():  # the method's model has other parts, such as LoRA matrices
        return built, jax.tree.map(jnp.asarray, tree.nested(leaves))
    return built, jax.tree.map_with_path(lambda path, x: jnp.asarray(leaves[tree.name_of(path)], x.dtype), like)


def _stored_blueprint(stored: Description, facts: Mapping[str, str], *, scaled_inputs: bool) -> Blueprint:
    """The blueprint of a cell's kept models; formats up to 3 lack the parts that only such a model needs.

    Args:
      stored: what the cell's folder holds.
      facts: those of its caption.
      scaled_inputs: whether the caller scales the features, whose moments such a folder lacks.

    Returns:
      The blueprint.
    """
    assert stored.blueprint is not None
    if stored.format > 3:
        return stored.blueprint
    steps = re.findall("standardised|normalised", facts.get("graph", "") + facts.get("problem", ""))
    if steps and not scaled_inputs:
        how = "with the mean and deviation of all training examples"
        if "graph" in facts:
            how = f"by {' and then '.join(f'graphs.{step}' for step in steps)} of the graph that was trained on"
        raise ValueError(
            f"load_model: this model takes {' and '.join(steps)} features, and its folder, which is from an earlier "
            f"jfed, does not record their scaling. Give scaled_inputs=True, and scale the features yourself {how}."
        )
    return stored.blueprint._replace(dimension=stored.config["dimension"] if "problem" in facts else None)
