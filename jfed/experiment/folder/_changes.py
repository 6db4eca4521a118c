"""Holds a cell against the description in its folder, and says in what they differ; `_identity` makes descriptions.

`accept_changes` keeps the finished runs. It cannot accept fewer rounds, other lists to tune, or other shapes of the
model or the state.

What may or may not have changed a result is refused as well, and can always be accepted: a variable that a round in
Python reads.

The checksum of a user's function in the config may change with the version of Python, since it has all of the closure,
with the source of Python's own functions and types. In a folder of another Python, a run without differential privacy
can therefore accept it if that checksum differs and `source` does not.
"""

import math
from collections.abc import Callable, Mapping
from pathlib import Path
from typing import Any

import jax
import numpy as np

from jfed._storage import _files
from jfed.experiment import _by_name, _described, _spelling
from jfed.experiment._dp_fedavg import dp_fedavg
from jfed.experiment.cell import FUNCTIONS, Cell
from jfed.experiment.folder import _identity, _revisions, _untraced
from jfed.experiment.folder._identity import CALLS_HOST, IN_PYTHON, NOT_TRACED, Description, Fingerprint
from jfed.experiment.folder._user_code import SOURCE_OF, entry_of, is_users_function
from jfed.experiment.options import names
from jfed.report import _config

_OF_STORED_RESULTS = ("rounds was", "tune was", "tune.", "tuned_by was", "grid was", "grid.", "scenario.")

_OFF_BY_DEFAULT = ("uplink", "downlink", "privacy", "secure_sum", "aggregator", "attack", "secret")

ANEW = "give --retrain-changed or retrain_changed=True, which sets the old runs aside"
"""How to train a method anew and lose no run."""


def check(cell: Cell, stored: Description, current: Description, *, accept: bool) -> list[str]:
    """Raises a `ValueError` unless a cell may continue the runs in its folder.

    Args:
      cell: as it is now.
      stored: what its folder holds, in the current format.
      current: what the cell would write.
      accept: whether the user accepts changes.

    Returns:
      The changes that are accepted.
    """
    changes, old, new = differences(cell, stored, current), stored.fingerprint, current.fingerprint
    keeps_shapes = _has_same_shapes(old, new)
    can_continue = keeps_shapes and not any(change.startswith(_OF_STORED_RESULTS) for change in changes)
    # No epsilon would hold for a run of two mechanisms, or with seeded noise in some of its rounds.
    has_own_noise = _by_name.rests_on(cell.declared, dp_fedavg)
    of_noise = ("privacy", "secret", *(("epsilon", "delta", "cohort", "num_clients") if has_own_noise else ()))
    can_continue &= cell.private is None and not any(change.partition(" was")[0] in of_noise for change in changes)
    revised = _revisions.since(old.revisions, new.revisions)
    is_void = _revisions.since(old.revisions, new.revisions, lambda row: row.is_final)
    can_continue = (can_continue or not changes) and not is_void
    listed = changes + revised + ([] if changes else _doubts_of_code(cell, stored, current))
    if listed and not (accept and can_continue):
        accepting = "To continue its runs despite the change, give --accept-changes or accept_changes=True."
        causes = _hint_on_python(cell, old, changes), _hint_on_secret(stored, current)
        sentences = [*causes, accepting * can_continue, f"To train it anew, {ANEW}."]
        raise ValueError(
            f"compare: {cell.label} has changed ({', '.join(listed)}) since the runs in this folder were trained. "
            f"{' '.join(filter(None, sentences))}"
        )
    return listed


def _hint_on_secret(stored: Description, current: Description) -> str:
    return (
        "Their noise comes from the seed, and a kept model needs secret noise; with secret=False and without "
        "keep_models they go on as an experiment."
    ) * bool(current.config.get("secret") and not stored.config.get("secret"))


def _hint_on_python(cell: Cell, old: Fingerprint, changes: list[str]) -> str:
    """A sentence for a refusal that rests only on checksums of the user's code, which another Python may have made."""
    with_code = [name for name, x in _identity.values_of(cell).items() if not _described.is_by_name(x)]
    of_code = SOURCE_OF, "the value of ", *(f"{name} was" for name in with_code)
    if not changes or old.is_of_this_python or not all(change.startswith(of_code) for change in changes):
        return ""
    return "If you have not changed your code, the cause may be that another version of Python trained these runs."


def has_changed(cell: Cell, stored: Description, current: Description) -> bool:
    """Whether `check` would refuse a cell; the arguments are those of `differences`."""
    old, new = stored.fingerprint, current.fingerprint
    revisions = _revisions.since(old.revisions, new.revisions)
    return bool(differences(cell, stored, current) or revisions or _doubts_of_code(cell, stored, current))


def switched_off(cell: Cell, first: Mapping[str, Any], second: Mapping[str, Any]) -> set[str]:
    """The options that one of two configs of a cell leaves out and the other gives as "none", which means the same."""
    has_own_default = _by_name.named_by_users(_identity.values_of(cell)) | cell.declared.usual.keys()
    has_own_default |= {name for name, one in _by_name.named(cell.method).items() if one.default is not None}
    are_off = (name for name in _OFF_BY_DEFAULT if all(x.get(name) in (None, "none", False) for x in (first, second)))
    return set() if cell.following else {*are_off} - has_own_default


def other_order(folder: Path, order: Callable | None) -> str:
    """The order, "min" or "max", for which the cell in a folder was tuned, if that is not this one; else ""."""
    stored = _files.read_json(folder / "tuning.json")["order"] if (folder / "tuning.json").exists() else ""
    return "" if stored == (order or max).__name__ else str(stored)


def of_values(stored: Description, current: Description) -> list[str]:
    """Says in which values and data two descriptions differ, whatever that means for their runs."""
    was = {name: x for name, x in stored.config.items() if name not in ("train", "test")}
    changes = _differences(was, {name: x for name, x in current.config.items() if name not in ("train", "test")})
    parts = {"train": "the training examples", "test": "the test examples"}
    return [words for name, words in parts.items() if stored.config.get(name) != current.config.get(name)] + changes


def differences(cell: Cell, stored: Description, current: Description) -> list[str]:
    """Says in what a cell is known to differ from the runs in a folder.

    Args:
      cell: as it is now.
      stored: what its folder holds, in the current format.
      current: what the cell would write.

    Returns:
      A phrase for each difference.
    """
    old, new = stored.fingerprint, current.fingerprint
    is_same_program = old.program == new.program  # which proves more than equal texts do
    was = _without_harmless(
        cell, stored.config, current.config, is_same_program and not old.program.endswith(CALLS_HOST)
    )
    was |= {name: current.config[name] for name in _unverified_closures(cell, stored, current)}
    if stored.blueprint is not None and stored.blueprint.remat != cell.workload.blueprint.remat:
        as_stored = cell.workload.with_blueprint({"remat": stored.blueprint.remat}).model
        was["model"] = current.config["model"] if was["model"] == _described.described(as_stored) else was["model"]
    changes = _differences(was, current.config)
    seeds = [seed for seed in old.clients if old.clients[seed] != new.clients.get(seed, old.clients[seed])]
    changes += [f"the clients of seed {seed}" for seed in seeds]
    if changes or is_same_program:
        return changes
    if old.weights not in ("", new.weights):
        return ["the weights in the folder of its pretrained model"]
    return _of_code(cell, old, new) or ["the shapes of its state"] * (not _has_same_shapes(old, new))


def _unverified_closures(cell: Cell, stored: Description, current: Description) -> list[str]:
    """The options that are a user's function whose checksum differs, perhaps only because Python does."""
    was, now = stored.fingerprint.source or {}, current.fingerprint.source or {}
    # One-sided entries count here: `options.get("mu")` reads `options` until that has the key, and then `options.mu`.
    has_same_source = all(name in was and was[name] == x for name, x in now.items())
    if stored.fingerprint.is_of_this_python or cell.private is not None or not has_same_source:
        return []
    values = _identity.values_in_source(cell)
    functions = {name: x for name, x in values.items() if is_users_function(x) and entry_of(x) in was}
    renewed = [name for name in functions if name in current.config and stored.config.get(name) != current.config[name]]
    return [name for name in renewed if str(stored.config.get(name)).startswith(f"{functions[name].__name__} ")]


def _has_same_shapes(old: Fingerprint, new: Fingerprint) -> bool:
    return old.saved == new.saved


def _of_code(cell: Cell, old: Fingerprint, new: Fingerprint) -> list[str]:
    """The changes of the user's code. In one installation, the program also shows those that its text does not."""
    is_comparable = bool(old.program) and old.traced_with == new.traced_with and not _identity.is_all_by_name(cell)
    of_program = "a function or a variable that its training or its evaluation reads"
    if old.model and new.model and old.model != new.model:
        of_program = "its model, its loss or its metrics"
    source = new.source or {}
    if new.program.endswith(IN_PYTHON):  # whose variables may be time stamps or paths of logs, and so are only in doubt
        source = {name: x for name, x in source.items() if name.startswith(SOURCE_OF)}
    changes = _in_common(old.source or {}, source) or _in_common(old.model_source, new.model_source)
    return changes or [of_program] * is_comparable


def _doubts_of_code(cell: Cell, stored: Description, current: Description) -> list[str]:
    """The differences that may or may not change a result."""
    closures = _unverified_closures(cell, stored, current)
    of_python = [f"a value in the closure of `{name}`, or only the version of Python" for name in closures]
    return _of_untraced(stored.fingerprint, current.fingerprint) + of_python + _of_scaling(stored, current)


def _of_scaling(stored: Description, current: Description) -> list[str]:
    """The moments in which the models of two descriptions differ by more than rounding."""

    def differs(name: str) -> bool:
        was, now = (np.array(jax.tree.leaves(getattr(x.blueprint, name, None)), float) for x in (stored, current))
        return bool(was.size and was.shape == now.shape and not np.allclose(was, now, rtol=1e-4, atol=1e-6))

    return [f"the moments that standardise its {name}" for name in ("inputs", "targets") if differs(name)]


def _of_untraced(old: Fingerprint, new: Fingerprint) -> list[str]:
    """The changes of what functions on the host read."""
    phrases = _in_common(old.read, new.read)
    if new.program.endswith(CALLS_HOST):
        phrases += _in_common(old.source or {}, new.source or {})
    return list(dict.fromkeys(phrase.replace(_untraced.ON_HOST, "") for phrase in phrases))


def _without_harmless(cell: Cell, stored: Mapping[str, Any], current: Mapping[str, Any], is_same_program: bool) -> dict:
    """A stored config with the current entries wherever a difference changes no result."""
    was, values = dict(stored), _identity.values_of(cell)
    for name, value in values.items():
        is_traced_object = name not in NOT_TRACED and not _described.is_plain(value)
        names_file = isinstance(value, str) and _spelling.has_own(value)
        if is_same_program and (is_traced_object or (names_file and name not in NOT_TRACED)):
            was[name] = current.get(name)  # only the text or the name of a function has changed
        elif names_file and _spelling.without_paths(value) == _spelling.without_paths(str(was.get(name))):
            was[name] = current.get(name)  # its file has moved
    was |= {name: current.get(name) for name in switched_off(cell, stored, current)}
    own_arguments = _by_name.named_by_users(values) & {*names("model"), "together"}
    was |= {name: current.get(name) for name in names(for_speed=True) if name not in own_arguments}
    uses_rounds = any("rounds" in _by_name.takes(values.get(name)) for name in FUNCTIONS) or cell.private is not None
    if was.get("rounds", cell.rounds) < cell.rounds and (is_same_program or not uses_rounds):
        was["rounds"] = cell.rounds
        was["every"] = cell.every if cell.grid else was.get("every")  # a grid keeps no state, and starts anew
    return was


def _in_common(was: Mapping[str, Any], now: Mapping[str, Any]) -> list[str]:
    """The differences of code. A function that names another helper differs itself, so one-sided entries can go."""

    def phrase(name: str) -> str:
        if name.startswith("the "):
            return name
        is_checksum = isinstance(was[name], str | list) or isinstance(now[name], str | list)
        return f"the value of {name}" if is_checksum else f"{name} was {was[name]}, is {now[name]}"

    return [phrase(name) for name in was if name in now and was[name] != now[name]]


def _differences(was: Mapping[str, Any], now: Mapping[str, Any]) -> list[str]:
    return [f"{name} was {old!r}, is {new!r}" for name, (old, new) in changed_values(was, now).items()]


def changed_values(was: Mapping[str, Any], now: Mapping[str, Any]) -> dict[str, tuple[Any, Any]]:
    """Both values of each entry in which two configs differ, by its path."""
    was, now = _config.flat(dict(was)), _config.flat(dict(now))
    return {name: (was.get(name), now.get(name)) for name in {**was, **now} if _differ(was.get(name), now.get(name))}


def _differ(was: Any, now: Any) -> bool:
    """Processors round the last bits of a computed value differently, such as a step size from an eigenvalue."""
    if isinstance(was, float) and isinstance(now, float):
        return not math.isclose(was, now, rel_tol=1e-12)
    return was != now
