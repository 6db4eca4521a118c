"""Finds what has changed since an earlier call trained a cell that the present call does not name.

Such a cell is not traced again, so it is compared with a cell of the present call, in what both should have in common.
"""

import re
from collections.abc import Mapping, Set
from typing import Any, NamedTuple

from jfed.experiment import _described
from jfed.experiment.cell import Cell
from jfed.experiment.folder import _identity, _revisions, _user_code
from jfed.experiment.folder._identity import Description

_FUNCTIONS = ("work", "sampler", "evaluate", "partition", "augment", "uplink", "downlink", "aggregator", "attack")
OF_MODEL = frozenset({"model", "loss", "metrics"})
COMPARED = frozenset({*_FUNCTIONS, *OF_MODEL, "train"})
"""The options whose edits are found."""


class Row(NamedTuple):
    """A cell as its folder and its caption describe it."""

    description: Description
    facts: Mapping[str, str]


def changes(stored: Row, present: Row, cell: Cell, common: Set[str]) -> str:
    """Says what an earlier call had otherwise, where the caption has the same words for both; else "".

    Args:
      stored: a cell that the present call does not name.
      present: a cell of the present call.
      cell: that cell itself.
      common: the options among `COMPARED` in which the two rows are not meant to differ.

    Returns:
      A clause.
    """
    was, now = stored.description, present.description
    if revised := _revisions.since(was.fingerprint.revisions, now.fingerprint.revisions, lambda row: row.is_shared):
        return f"an earlier version has trained it, and {' and '.join(revised)}"
    changed = []
    if common >= OF_MODEL and stored.facts.get("model") == present.facts.get("model") and _has_other_model(was, now):
        changed.append("model or loss")
    has_other_data = was.config.get("train", now.config.get("train")) != now.config.get("train")
    if "train" in common and has_other_data and stored.facts.get("data") == present.facts.get("data"):
        changed.append("training examples")
    values = _identity.values_of(cell)
    changed += [name for name in _FUNCTIONS if name in common and _is_edited(was, now, name, values.get(name))]
    return f"an earlier call has trained it, before a change of the {' and the '.join(changed)}" * bool(changed)


def _has_other_model(stored: Description, now: Description) -> bool:
    """Programs can be compared only within one installation. A method may have a loss of its own."""
    old, new = stored.fingerprint, now.fingerprint
    if _described.described(stored.blueprint) != _described.described(now.blueprint):
        return False
    if any(_name_in(stored, name) != _name_in(now, name) for name in ("loss", "metrics")):
        return False
    if old.model and new.model and old.traced_with == new.traced_with and old.model != new.model:
        return True
    return _has_lost(old.model_source, new.model_source)


def _name_in(description: Description, option: str) -> str:
    """The name of a function in a config, without its checksum."""
    return str(description.config.get(option)).partition(" ")[0]


def _is_edited(was: Description, now: Description, option: str, value: Any) -> bool:
    """Whether an option is the same function of the user's, with another text or other variables."""
    entries = [str(one.config.get(option)) for one in (was, now)]
    if not all(re.fullmatch(r"\S+ [0-9a-f]{8}", entry) for entry in entries):
        return False
    if entries[0] != entries[1]:
        return _name_in(was, option) == _name_in(now, option)
    read, source = _user_code.reached([value], with_lists=False).source, now.fingerprint.source or {}
    return _has_lost(was.fingerprint.source or {}, {name: source[name] for name in read.keys() & source.keys()})


def _has_lost(stored: Mapping[str, Any], present: Mapping[str, Any]) -> bool:
    """Whether a name has none of its stored values; it has a list if several functions or variables are called so."""

    def values(entry: Any) -> set[str]:
        return set(map(repr, entry if isinstance(entry, list) else [entry]))

    return any(values(stored[name]).isdisjoint(values(x)) for name, x in present.items() if name in stored)
