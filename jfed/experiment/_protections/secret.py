"""The secret key of a run, from which its noise and its samples of clients and examples come.

The operating system draws one for each run, so no noise serves twice. Until the run has finished, it lies beside
the checkpoints, which hold it too, in a folder that only its owner can read.

A run whose noise comes from its seed is an experiment. Whoever repeats it with other guesses for an example sees which
one gives the same model, so it keeps none.
"""

import contextlib
import dataclasses
import json

import jax
import jax.numpy as jnp

from jfed import checkpoint, report
from jfed._distributed import _processes
from jfed._storage import _files
from jfed._training import _secrets
from jfed.experiment.cell import Cell

FILE = ".secret.json"


def for_kept_model(cell: Cell, keep_models: bool | None, *, was_secret: bool) -> Cell:
    """Gives a cell with seeded noise a secret key instead, if it is to keep its model or its stored runs have one."""
    if "secret" in cell.protections and cell.values["secret"] is not None:  # it is False
        if keep_models:
            raise ValueError(
                f"compare(secret=False, keep_models=True): the noise of {cell.label} would come from its seed, so its "
                "model would not be private. Leave out `secret` for a private model, or `keep_models` for a repeatable "
                "experiment."
            )
        return cell
    keeps = cell.workload.keeps_weights if keep_models is None else keep_models
    if cell.grid or not (keeps or was_secret):
        return cell
    return dataclasses.replace(cell, probes={**cell.probes, "secret": True})


def key_of(run: report.Run) -> jax.Array:
    """The key with which a run goes on, or a new one if it starts; all of its processes get the same."""
    words = _processes.by_first("secret", lambda: _words(run))
    return _secrets.as_key(jnp.array(words, jnp.uint32))


def forget(run: report.Run) -> None:
    """Removes the key of a finished run, and its checkpoints."""
    if run.writer and (run.folder / "checkpoints").exists():
        _files.remove_folder(run.checkpoints)


def _words(run: report.Run) -> list[int]:
    path = run.checkpoints / FILE
    if checkpoint.latest(run.checkpoints) is None:
        if not _files.in_bucket(path):
            with contextlib.suppress(OSError):  # some file systems have no permissions
                run.checkpoints.chmod(0o700)
        _files.write(path, json.dumps({"key": _secrets.fresh().tolist()}))
    elif not path.exists():
        raise ValueError(
            f"compare(secret=True): the run cannot resume, since its secret key {path} is missing. Restore that file, "
            f"or delete {run.folder} to train the run from the start."
        )
    return _files.read_json(path)["key"]
