"""Sends the config, rows and summary of a run folder to TensorBoard, Weights & Biases or MLflow.

A folder is one run of the tracker. Its id is kept in `trackers.json`, so that a resumed run continues it. If
the tracker has lost that run, a new one gets all rows.
"""

import importlib
import itertools
import json
import os
import re
import time
import uuid
from collections.abc import Callable, Mapping
from pathlib import Path
from typing import Any, NamedTuple

from jfed._host import _machine
from jfed._host._terminal import escape_controls
from jfed._storage import _files

Row = Mapping[str, Any]


class Tracker(NamedTuple):
    """An open run of a tracker."""

    id: str
    log: Callable[[Row], None]
    summarise: Callable[[Row], None]
    close: Callable[[], None]
    resumed: bool = False  # whether it has the rows so far


def package(name: str) -> Any:
    """Imports the package of a tracker, or raises a `ValueError` that says how to install it."""
    if name not in _STARTS:
        raise ValueError(f"track={name!r}: there is no such tracker; choose one of {', '.join(_STARTS)}.")
    if name == "tensorboard":
        return _machine.optional("tensorboardX", "tensorboard")
    try:
        return importlib.import_module(name)
    except ModuleNotFoundError as error:
        raise ValueError(f"{error.name or name} is not installed; run: pip install {name}") from error


def of_folder(name: str, folder: Path, config: Row, rows: Callable[[], list[dict[str, Any]]]) -> Tracker:
    """The folder's open tracker, which is started if there is none; a new run first gets the `rows()` so far."""
    if folder not in _OPEN:
        path = folder / "trackers.json"
        ids = _files.read_json(path) if path.exists() else {}
        tracker = _OPEN[folder] = _STARTS[name](folder, config, ids.get(name))
        if not tracker.resumed:
            for row in rows():
                tracker.log(row)
            _files.write(path, json.dumps(ids | {name: tracker.id}))
    return _OPEN[folder]


def close(folder: Path) -> None:
    """Closes the folder's tracker, if one is open."""
    if folder in _OPEN:
        _OPEN.pop(folder).close()


def board(folder: Path, config: Row | None = None, **options: str) -> Tracker:
    """Writes TensorBoard's files to `folder`."""
    tensorboard = package("tensorboard")
    # It writes in a thread, for which its `flush` does not wait.
    writer = tensorboard.FileWriter(str(folder), flush_secs=2, **options)
    if config:
        writer.add_summary(tensorboard.summary.text("config", f"    {json.dumps(config)}"), 0)

    def add(row: Row, step: int, prefix: str = "") -> None:
        summary = tensorboard.summary.Summary()  # `add_scalar` would replace brackets and spaces in names
        for name, value in _numbers(row).items():
            summary.value.add(tag=prefix + escape_controls(name), simple_value=value)
        writer.add_summary(summary, step)

    return Tracker(folder.name, lambda row: add(row, row["round"]), lambda row: add(row, 0, "summary/"), writer.close)


def _tensorboard(folder: Path, config: Row, known: str | None) -> Tracker:
    resumed = known is not None and any((folder / "tensorboard").glob("*tfevents*"))
    # Files are named by the second, so without a suffix one that is opened again at once would replace the last.
    tracker = board(folder / "tensorboard", None if resumed else config, filename_suffix=f".{time.time_ns()}")
    return tracker._replace(resumed=resumed)


def _wandb(folder: Path, config: Row, known: str | None) -> Tracker:
    wandb, name = package("wandb"), _name(folder)
    try:
        run = wandb.init(
            project=os.environ.get("WANDB_PROJECT", "jfed"),
            group=os.environ.get("WANDB_RUN_GROUP", name.partition("/")[0]),
            name=name,
            config=dict(config),
            id=known or uuid.uuid4().hex[:16],
            resume="allow" if known else None,
            reinit="create_new",  # several folders may be open at once
        )
    except wandb.Error as error:
        if known:  # the id of a deleted run is refused, with no error of its own
            return _wandb(folder, config, None)
        raise ValueError(
            f"track='wandb': Weights & Biases could not start the run ({error}). Log in with `wandb login`, or set "
            "WANDB_MODE=offline, which needs no account."
        ) from error
    resumed = bool(known and (run.resumed or run.offline))  # offline, the parts of a run are joined when they are sent
    run.define_metric("*", step_metric="round")  # wandb's own step cannot go back to a checkpoint
    return Tracker(
        run.id, lambda row: run.log(dict(row)), lambda row: run.summary.update(dict(row)), run.finish, resumed
    )


def _mlflow(folder: Path, config: Row, known: str | None) -> Tracker:
    mlflow = package("mlflow")
    client, entities = mlflow.MlflowClient(), mlflow.entities

    def allowed(name: str) -> str:
        return re.sub(r"[^\w. -]", "_", name)

    def start() -> str:
        run = client.create_run(_experiment(mlflow, client), run_name=_name(folder))
        client.log_batch(run.info.run_id, params=[entities.Param(allowed(k), str(v)) for k, v in config.items()])
        return str(run.info.run_id)

    run_id = known if known and _is_kept(mlflow, client, known) else start()

    def add(row: Row, step: int, prefix: str = "") -> None:
        now = int(1000 * time.time())
        metrics = [entities.Metric(prefix + allowed(k), float(v), now, step) for k, v in _numbers(row).items()]
        client.log_batch(run_id, metrics=metrics)

    def terminate() -> None:
        if _is_kept(mlflow, client, run_id):  # in a notebook, an interrupted run is closed only when it resumes
            client.set_terminated(run_id)

    return Tracker(
        run_id,
        lambda row: add(row, row["round"]),
        lambda row: add(row, 0, "summary/"),
        terminate,
        run_id == known,
    )


def _is_kept(mlflow: Any, client: Any, run_id: str) -> bool:
    """Whether MLflow has a run, and neither it nor its experiment is deleted."""
    try:
        info = client.get_run(run_id).info
    except mlflow.exceptions.MlflowException as error:
        if error.error_code != "RESOURCE_DOES_NOT_EXIST":
            raise
        return False
    return bool(info.lifecycle_stage != "deleted")


def _experiment(mlflow: Any, client: Any) -> str:
    """The id of the experiment. A deleted one keeps its name, so "jfed" is followed by "jfed-2"."""
    title = os.environ.get("MLFLOW_EXPERIMENT_NAME", "jfed")
    names = itertools.chain([title], (f"{title}-{number}" for number in itertools.count(2)))
    tried = ((name, client.get_experiment_by_name(name)) for name in names)
    name, found = next((name, found) for name, found in tried if not found or found.lifecycle_stage != "deleted")
    try:
        return str(found.experiment_id if found else client.create_experiment(name))
    except mlflow.exceptions.MlflowException as error:
        if error.error_code != "RESOURCE_ALREADY_EXISTS":
            raise
        return str(client.get_experiment_by_name(name).experiment_id)  # another job has just made it


def _name(folder: Path) -> str:
    """The path from the experiment's folder on, such as `first/fedavg/seed_0`."""
    top = folder
    while top != top.parent and (top.parent / "config.json").exists():
        top = top.parent
    return folder.relative_to(top.parent).as_posix()


def _numbers(row: Row) -> dict[str, float]:
    return {name: value for name, value in row.items() if isinstance(value, int | float) and name != "round"}


_STARTS = {"tensorboard": _tensorboard, "wandb": _wandb, "mlflow": _mlflow}
_OPEN: dict[Path, Tracker] = {}
