"""Lets the runs of a workload start from a model that an earlier comparison has kept, or from given parameters."""

import dataclasses
import functools
import os
from collections.abc import Callable, Mapping, Sequence
from pathlib import Path
from typing import Any

import jax
import numpy as np

from jfed import messages, tree
from jfed._base import _unread
from jfed._storage import _files
from jfed.core import Population, Tree
from jfed.experiment import _described, kept
from jfed.experiment._workloads import server_data
from jfed.experiment._workloads.blueprints import Blueprint
from jfed.experiment._workloads.clients import examples_of
from jfed.experiment._workloads.data import encoding, labels
from jfed.experiment._workloads.workload import Origin, Workload
from jfed.experiment.cell import Cell
from jfed.experiment.folder import _folder
from jfed.experiment.plan import _weights
from jfed.report._cells import seed_folder

_DECIDE_TESTS = ("test", "partition", "num_clients", "server_data")
_SAME_SPLIT = (
    "Give a separate test set as `test`, or run the earlier comparison and this one with the same test share, "
    "partition, clients and seeds"
)
_OF_NEWCOMERS = ("hold_out", "partition", "num_clients")


def started_from(workload: Workload, source: Any, *, resumes: bool = False) -> Workload:
    """The workload whose runs begin with another model.

    Args:
      workload: with the same architecture.
      source: parameters; the folder of a method, whose seeds each give the start of that seed; the folder of a
        comparison with one method; or that of one seed, or its `models.npz`, from which all seeds start. Or
        PyTorch's weights, as `_weights` takes them.
      resumes: whether the data keep the encoding of earlier runs, which may not be the model's.

    Returns:
      The workload. Its model scales inputs and labels as the kept one did.
    """
    _check_encoding(encoding_of(source), workload.encoding, resumes=resumes)
    if not _is_kept(source):
        paths = tree.by_path(jax.eval_shape(workload.model.init, jax.random.key(0)))
        given = _weights.by_path(source.params if isinstance(source, kept._Start) else source, workload.model, paths)
        arrays = {path: _unread.held(np.asarray(x)) for path, x in given.items()}
        if workload.blueprint.inputs is not None and isinstance(source, kept._Start) and source.standardises:
            workload = workload.with_blueprint({"inputs": None})
        elif workload.blueprint.inputs is not None:
            messages.note(
                "The inputs are standardised. If the weights in start_from were trained on inputs that were not, give "
                "standardise=False."
            )
        return _with_start(workload, Origin("given parameters", _params_of(workload, lambda seed: arrays)))
    path = _files.stored(source)
    folder = _folder_of(path)
    is_by_seed = not folder.name.startswith("seed_") and (folder / "seed_1").exists()
    is_of_seed = folder.name.startswith("seed_") and (folder / "config.json").exists()
    stored = _folder.read_cell(folder.parent if is_of_seed else folder)

    def file_of(seed: int) -> Path:
        file = path if path.is_file() else seed_folder(folder, seed if is_by_seed else 0) / kept.FILE
        if file.exists():
            return file
        if seed:
            cure = (
                f"Run that comparison with more seeds, or give start_from={folder / 'seed_0'} to start all seeds from "
                "one model"
            )
            raise ValueError(f"compare(start_from={source}): this folder has no model of seed {seed}. {cure}.")
        raise ValueError(
            f"compare(start_from={source}): it has kept no model to start from. Resume the comparison that wrote this "
            "folder with --keep-models or keep_models=True."
        )

    blueprint = kept.read_blueprint(file_of(0).parent)
    scaling = {name: getattr(blueprint, name) for name in ("inputs", "targets")} if blueprint else {}
    if any(x != getattr(workload.blueprint, name) for name, x in scaling.items()):
        messages.note(
            f"Inputs and labels are scaled as they were for the model in {source}, from which these runs start."
        )
        workload = workload.with_blueprint(scaling)
    name = "a kept model" if stored is None or stored.key is None else f"the kept model of {stored.key[0]}"
    params_of = _params_of(workload, lambda seed: kept.read_global(file_of(seed)))
    origin = Origin(name + " with the same seed" * is_by_seed, params_of, is_by_seed=is_by_seed)
    if stored is not None:
        origin = origin._replace(config=stored.config, same_test=stored.same_test)
        origin = origin._replace(former_classes=stored.may_have_former_classes)
        origin = origin._replace(seed=int(folder.name.removeprefix("seed_")) if is_of_seed else 0)
        if isinstance(workload.clients.test, float) or workload.clients.have_newcomers:
            # Nothing is fitted anew, so these runs can hold out what the model's run did.
            same_test = stored.same_test or (not is_by_seed and _has_same_data(workload, origin))
            workload = workload.with_clients(same_test=same_test)
    return _with_start(workload, origin)


def encoding_of(source: Any) -> encoding.Encoding:
    """The encoding of a model to start from; plain parameters have none."""
    if not _is_kept(source):
        return source.encoding if isinstance(source, kept._Start) else encoding.Encoding()
    return encoding.read(seed_folder(_folder_of(_files.stored(source)), 0))


def blueprint_of(source: Any) -> Blueprint | None:
    """How a kept model to start from is built, if its folder says so."""
    return kept.read_blueprint(seed_folder(_folder_of(_files.stored(source)), 0)) if _is_kept(source) else None


def _is_kept(source: Any) -> bool:
    return isinstance(source, str | os.PathLike) and not _weights.is_file(source)


def _check_encoding(of_model: encoding.Encoding, of_data: encoding.Encoding, *, resumes: bool) -> None:
    """Data have another encoding if the user has read them, or if they serve another model or earlier runs too."""
    if found := encoding.difference(of_model, of_data):
        fix = (
            "If you read the data yourself, give their file path instead, so that jfed reads them as the model "
            "expects. If several start_from models share the data, give each its own setting"
        )
        if resumes:
            fix = "These resumed runs keep the encoding that they began with, so train them anew in another folder"
        raise ValueError(f"compare(start_from): the saved model and the data are encoded differently ({found}). {fix}.")
    if "" not in (of_model.tokenizer, of_data.tokenizer) and of_model.tokenizer != of_data.tokenizer:
        raise ValueError(
            f"compare(start_from): the saved model was trained with the tokenizer {of_model.tokenizer}, but these runs "
            f"use {of_data.tokenizer}. Give tokenizer={of_model.tokenizer}, or start from "
            "experiment.load_model(FOLDER).params if both have the same tokens."
        )


def check(cell: Cell, config: Mapping[str, Any], seeds: Sequence[int]) -> None:
    """Refuses seeds without a model to start from, and a model that has trained on their test examples.

    Args:
      cell: the method in its setting.
      config: its values, as its folder holds them.
      seeds: those that are to train.
    """
    origin, clients = cell.workload.origin, cell.clients
    if origin is None:
        return
    for seed in seeds:
        origin.params(seed)
    if "train" not in origin.config:
        return
    if origin.config["train"] != config.get("train") and not _has_same_data(cell.workload, origin):
        tested = [*labels.tested({**cell.workload.options, **cell.workload.by_name()}).values()]
        if _is_among(origin, [*cell.workload.other_splits(), *tested, *map(examples_of, tested)]):
            raise _leak("test on", _SAME_SPLIT)
        return
    if clients.are_streams:
        raise _leak("test on as they arrive", "Start from a model that was trained only on earlier examples")
    holds_out = isinstance(clients.validation, float) and (cell.tune or clients.validate)
    is_redrawn = origin.former_classes and _may_draw_classes(cell)
    if is_redrawn and (holds_out or isinstance(clients.test, float)):
        raise _leak(
            "hold out, since partition.classes has changed since jfed 0.7",
            "Train that model anew, or give separate examples as `test` and `validation`",
        )
    is_same_run = origin.is_by_seed or list(seeds) == [origin.seed]
    is_alike = all(origin.config.get(name) == config.get(name) for name in _DECIDE_TESTS)
    has_validated = origin.config.get("scenario", {}).get("validates") and is_same_run and is_alike
    if holds_out and (cell.tune or not has_validated or origin.config.get("validation") != config.get("validation")):
        raise _leak(
            "hold out for validation",
            "Give separate examples as `validation`, or run both the earlier comparison and this one with "
            "result=validation, the same seeds and no `tune`",
        )
    # The seeds whose split the model has, and those whose split these runs have, must be the same.
    theirs = [0 if origin.same_test else seed if origin.is_by_seed else origin.seed for seed in seeds]
    is_same_draw = theirs == [0 if clients.same_test else seed for seed in seeds]
    if clients.have_newcomers:
        has_same_clients = all(origin.config.get(name) == config.get(name) for name in _OF_NEWCOMERS)
        if not (has_same_clients and (is_same_draw or isinstance(clients.train, Population))):
            raise _leak("hold out with their clients", "Give both comparisons the same hold_out, partition and seeds")
    elif isinstance(clients.test, float) and not (is_alike and is_same_draw):
        raise _leak("hold out for the test", _SAME_SPLIT)


def _leak(use: str, fix: str) -> ValueError:
    return ValueError(f"compare(start_from): the initial model has trained on examples that these runs {use}. {fix}.")


def _has_same_data(workload: Workload, origin: Origin) -> bool:
    """Whether the model's comparison had the workload's `train`."""
    return _is_among(origin, [server_data.with_share(workload, origin.config.get("server_data"))])


def _is_among(origin: Origin, parts: Sequence[Tree]) -> bool:
    return any(origin.config.get("train") == _described.described(part) for part in parts)


def _may_draw_classes(cell: Cell) -> bool:
    return cell.clients.are_by_function or "classes" in str(cell.clients.partition).lower()


def _folder_of(path: Path) -> Path:
    """The folder of the method or the seed that a path names."""
    if not path.exists():
        beside = ", ".join(str(plan.folder) for plan in _folder.read_index(path.parent)[0][:5])
        cure = (
            f"Give the folder of one method, such as {beside}"
            if beside
            else "Give the folder of a method inside the `out` folder of an earlier comparison"
        )
        raise ValueError(f"compare(start_from={path}): there is no such folder or file. {cure}.")
    if path.is_file():
        return path.parent
    plans = _folder.read_index(path)[0]
    if len(plans) > 1:
        folders = ", ".join(str(plan.folder) for plan in plans[:5])
        raise ValueError(
            f"compare(start_from={path}): this comparison has several methods or settings, so it is unclear which "
            f"model to start from. Give the folder of one method, such as {folders}."
        )
    return plans[0].folder if plans else path


def _params_of(workload: Workload, arrays_of: Callable[[int], Mapping[str, _unread.Unread]]) -> Callable[[int], Tree]:
    """`seed -> its arrays` as parameters of the workload's model, with that model's structure and dtypes."""
    like = jax.eval_shape(workload.model.init, jax.random.key(0))

    @functools.lru_cache(maxsize=1)
    def params_of(seed: int) -> Tree:
        arrays = arrays_of(seed)
        _check_shapes(arrays, tree.by_path(like))
        return jax.tree.map_with_path(
            lambda path, x: dataclasses.replace(arrays[tree.name_of(path)], dtype=x.dtype), like
        )

    return params_of


def _with_start(workload: Workload, origin: Origin) -> Workload:
    def start(seed: int) -> tuple[Tree, jax.Array]:
        key = jax.random.split(jax.random.key(seed))[1] if workload.start is None else workload.start(seed)[1]
        return _unread.arrays(origin.params(seed)), key

    origin = origin._replace(checksum=_described.checksum(_described.described(jax.tree.leaves(origin.params(0)))))
    return dataclasses.replace(workload, start=start, origin=origin, reads=workload.reads | {"start_from"})


def _check_shapes(arrays: Mapping[str, _unread.Unread], wanted: Mapping[str, Any]) -> None:
    for path in dict.fromkeys([*wanted, *arrays]):
        kept_shape, own = (str(list(one[path].shape)) if path in one else "missing" for one in (arrays, wanted))
        if kept_shape != own:
            raise ValueError(
                "compare(start_from): the saved weights do not fit this comparison's model, since the parameter "
                f"{path} is {kept_shape} in the weights, but {own} in the model. Give the model that these weights "
                "were trained with."
            )
