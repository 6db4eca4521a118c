"""Recognises the runs that began under rules which have since been corrected. They are read, and never trained on.

Version 0.8 has added the key "partitions" to each `config.json`, and marks the cells that kept the earlier rule.
"""

import json
from pathlib import Path

from jfed._storage import _files, _formats


def has_former_rules(folder: Path) -> bool:
    """Whether version 0.7 or an earlier one has begun this run or comparison, or the experiment of this seed."""
    try:
        stored = _files.read_json(folder / "config.json")
        if "partitions" not in stored or stored.get("cell", {}).get("former_classes"):
            return True
    except (OSError, *_files.MISFIT):  # which its reader reports
        return False
    return folder.name.startswith("seed_") and has_former_rules(folder.parent)


def refuse_former_rules(folder: Path, fix: str = "Train it anew in another folder") -> None:
    """Raises a `ValueError` if the runs in a folder cannot go on."""
    if has_former_rules(folder):
        raise ValueError(
            f"{folder} was begun by jfed 0.7 or earlier, and partition.classes, the defaults for privacy and the tests "
            f"of wrapped methods have been corrected since, so it can be read (`jfed report {folder}`) but not "
            f"continued. {fix}, or resume it with jfed 0.8."
        )


def renew(folder: Path) -> None:
    """Lets a comparison take new runs, once all its earlier ones have been set aside."""
    stored = _files.read_json(folder / "config.json") | {
        "defaults": _formats.DEFAULTS,
        "partitions": _formats.PARTITIONS,
    }
    _files.write(folder / "config.json", json.dumps(stored, indent=2))
