"""Makes the state with which a recorded run begins or resumes, without holding the states of clients twice."""

from collections.abc import Callable
from pathlib import Path
from typing import Any, NamedTuple

import jax
import jax.numpy as jnp
import numpy as np

from jfed import checkpoint, messages, report, tree
from jfed._distributed import _processes
from jfed._storage import _files
from jfed._storage._checkpoints import steps
from jfed._storage._offload.files import remove_abandoned
from jfed._training import _chacha20
from jfed.core import Algorithm, Tree
from jfed.report._cells import last_round
from jfed.run.client_state import init, of_clients

_LARGE = 2**26  # bytes of a state whose second copy costs more than it gains: checkpoints beside rounds, and at Ctrl-C


class Beginning(NamedTuple):
    """Where a run begins.

    Attributes:
      round: that of its last row, or 0.
      state: at that row, or else at `between`.
      counts: what the host counts.
      key: of the run; a secret one is that of its checkpoint.
      between: the entries of `BETWEEN`, if its last checkpoint lies after that row.
    """

    round: int
    state: Tree
    counts: dict
    key: jax.Array
    between: dict[str, Any] | None = None


BETWEEN = {"row": 0, "round": 0, "call": 0, "loss": np.zeros((), np.float32), "seconds": 0.0}
"""What a checkpoint between two rows holds under "between": the round of the last row, its `Place`, and its time."""


def begun(
    run: report.Run,
    algorithm: Algorithm,
    params: Tree,
    key: jax.Array,
    counts: dict,
    client_state: str,
    within_round: Callable[[Tree], Tree] | None = None,
) -> Beginning:
    """Finds where a run begins.

    Args:
      run: the run folder.
      algorithm: the method.
      params: the initial model.
      key: the run's key.
      counts: what the host counts for each client, such as the ledger, before the first round.
      client_state: as in `record`.
      within_round: `Stepwise.within_round`, if the run takes its steps one by one.

    Returns:
      The first state, or that of the last checkpoint.
    """
    if run.writer and not _files.in_bucket(run.folder):
        remove_abandoned(run.folder, of_any_machine=True)  # a requeued job may come to another machine
    state = init(algorithm, params, client_state=in_folder(client_state, run.folder))
    is_between = _processes.by_first("checkpoints", lambda: _has_checkpoint_between(run))
    if not is_between and checkpoint.latest(run.checkpoints) is None:
        return Beginning(0, state, counts, key)
    like = {"state": jax.tree.map(_without_values, state), "key": key} | counts
    del state
    if is_between:
        midround = {"state": within_round(like["state"]) if within_round else None}
        if midround["state"] is not None and _processes.by_first("checkpoints", lambda: _holds(run, midround)):
            like |= midround
        _, saved = checkpoint.restore(run.checkpoints / steps.BETWEEN, like | {"between": BETWEEN})
        start = saved["between"]["row"]
        if _processes.by_first("checkpoints", lambda: _removed_if_outdated(run, saved["between"])):
            del saved
            return begun(run, algorithm, params, key, counts, client_state, within_round)
    else:
        start, saved = checkpoint.restore(run.checkpoints, like)
    if _chacha20.is_secret(key):  # a program that starts again has drawn another
        key = saved["key"]
    if not np.array_equal(jax.random.key_data(saved["key"]), jax.random.key_data(key)):
        raise ValueError(
            f"record({run.folder}): its checkpoint was made with another key, so the run would continue with different "
            "random numbers. Resume with the original `key`, or choose another folder."
        )
    return Beginning(start, saved["state"], {name: saved[name] for name in counts}, key, saved.get("between"))


def _has_checkpoint_between(run: report.Run) -> bool:
    """Whether there is an intact checkpoint between two rows; later, damaged ones are removed."""
    folder = run.checkpoints / steps.BETWEEN
    while listed := steps.listed(folder)[0]:
        if checkpoint.is_intact(folder, listed[-1]):
            return True
        messages.note(
            f"{run.folder} has a damaged checkpoint at step {listed[-1]}, so the steps since the previous checkpoint "
            "are trained again"
        )
        steps.remove(folder, listed[-1])
    return False


def _holds(run: report.Run, like: Tree) -> bool:
    """Whether the last checkpoint between two rows has an array for each path of this tree."""
    folder = run.checkpoints / steps.BETWEEN
    stored = {entry["path"] for entry in steps.manifest(folder, steps.listed(folder)[0][-1])["leaves"]}
    unpacked = tree.map_packed(lambda node: node.shapes(), like)
    return stored >= {jax.tree_util.keystr(path) for path, _ in jax.tree.leaves_with_path(unpacked)}


def _removed_if_outdated(run: report.Run, between: dict[str, Any]) -> bool:
    """Removes the checkpoints between rows if their row is lost, or a run was killed as it saved a later row."""
    if between["row"] <= last_round(run.folder) and between["round"] >= (checkpoint.latest(run.checkpoints) or 0):
        return False
    _files.remove_folder(run.checkpoints / steps.BETWEEN)
    return True


def in_folder(client_state: str, folder: Path) -> str:
    """Names a folder for the files of client states, unless `client_state` names one or needs none.

    It clears the folder of those of a killed run, which may have had another `client_state`.
    """
    if client_state == "disk":
        _files.require_disk(
            folder,
            "client_state='disk'",
            "name a local folder, as in client_state='disk:/tmp', or use client_state='host'",
        )
    if _files.in_bucket(folder):
        return client_state
    remove_abandoned(folder)
    return f"{client_state}:{folder}" if client_state in ("disk", "auto") else client_state


def is_large(state: Tree) -> bool:
    """Whether a run should hold this state only once."""
    return tree.nbytes([x for x in jax.tree.leaves(state) if hasattr(x, "dtype")]) >= _LARGE


def with_own_memory(state: Tree, older: list[jax.Array]) -> Tree:
    """Copies the arrays of a first state that may share their memory, so that rounds can reuse it.

    Only client states and shards that `init` has just made, and so are not among the `older` arrays, are known to
    share none.
    """
    nodes = jax.tree.leaves(state, is_leaf=lambda node: isinstance(node, tree.Packed))
    packed = jax.tree.leaves([node for node in nodes if isinstance(node, tree.Packed)])
    own = {id(x) for x in (*of_clients(state), *packed)} - {id(x) for x in older}

    def one(x: Any) -> Any:
        if id(x) not in own:
            return copied(x)
        own.remove(id(x))
        return x

    return jax.tree.map(one, state)


def copied(leaf: Any) -> Any:
    """A leaf that outlasts the donation of this one."""
    if not isinstance(leaf, jax.Array):
        return leaf
    is_plain = len(leaf.devices()) == 1 and not jnp.issubdtype(leaf.dtype, jax.dtypes.extended)
    return jax.device_put(leaf, may_alias=False) if is_plain else jnp.copy(leaf)  # which compiles for each shape


def _without_values(leaf: Any) -> Any:
    if not isinstance(leaf, jax.Array):
        return leaf
    sharding = leaf.sharding if leaf.committed else None
    return jax.ShapeDtypeStruct(leaf.shape, leaf.dtype, sharding=sharding, weak_type=getattr(leaf, "weak_type", False))
