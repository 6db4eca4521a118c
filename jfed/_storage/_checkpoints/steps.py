"""The steps in a folder of checkpoints, each of which appears and disappears whole, and their manifests.

On a disk, a step is written and deleted under another name. A bucket cannot rename, so there a step does not count
while a marker `step_N.incomplete` stands beside it.
"""

import hashlib
import json
import re
from collections.abc import Mapping
from pathlib import Path
from typing import Any

from jfed._storage import _files

MANIFEST = "jfed.json"
BETWEEN = "between_rows"
"""The subfolder with the steps that a recorded run has saved since its last row."""

_STEP = re.compile(r"step_(\d{8,})")
_LEFTOVER = re.compile(r"step_\d{8,}\.(saving|deleting|incomplete)")  # of a process that was killed


class Damaged(ValueError):
    """A step whose files differ from its manifest; the message completes 'step 7 ...'."""


def path_of(folder: Path, step: int) -> Path:
    """The folder of a step."""
    return folder / f"step_{step:08d}"


def listed(folder: Path) -> tuple[list[int], list[str]]:
    """The steps in a folder in order, and the names of what does not belong there."""
    names = sorted(path.name for path in folder.iterdir()) if folder.is_dir() else []
    # Hidden files are those of the system, such as .DS_Store and .nfs0001.
    shown = [n for n in names if not (_LEFTOVER.fullmatch(n) or f"{n}.incomplete" in names or n.startswith("."))]
    steps = sorted(int(match[1]) for name in shown if (match := _STEP.fullmatch(name)))
    return steps, [name for name in shown if not _STEP.fullmatch(name) and name != BETWEEN]


def draft_of(folder: Path, step: int) -> Path:
    """The folder in which a step is written."""
    return path_of(folder, step) if _files.in_bucket(folder) else _beside(folder, step, "saving")


def begin(folder: Path, step: int) -> None:
    """Makes the draft of a step."""
    folder.mkdir(parents=True, exist_ok=True)
    clear(folder)
    if _files.in_bucket(folder):
        _mark(folder, step)
    draft_of(folder, step).mkdir()


def commit(folder: Path, step: int, body: dict[str, Any]) -> None:
    """Adds the manifest to a draft, and makes it the step."""
    _files.write(draft_of(folder, step) / MANIFEST, json.dumps({"manifest": body, "sha256": _digest(body)}))
    if _files.in_bucket(folder):
        _beside(folder, step, "incomplete").unlink()
    else:
        draft_of(folder, step).rename(path_of(folder, step))


def remove(folder: Path, step: int) -> None:
    """Deletes a step, so that no part of it keeps its name."""
    if _files.in_bucket(folder):
        _mark(folder, step)
    else:
        path_of(folder, step).rename(_beside(folder, step, "deleting"))
    clear(folder)


def clear(folder: Path) -> None:
    """Removes drafts and half-deleted steps."""
    for path in [path for path in folder.iterdir() if _LEFTOVER.fullmatch(path.name)]:
        if path.suffix == ".incomplete":
            _files.remove_folder(path.with_name(path.stem))
            path.unlink()
        else:
            _files.remove_folder(path)


def manifest(folder: Path, step: int) -> dict[str, Any]:
    """The manifest of a step, or `Damaged`."""
    path = path_of(folder, step) / MANIFEST
    if not path.is_file():
        raise Damaged(f"has lost its manifest {MANIFEST}, or is not a jfed checkpoint")
    try:
        found = _files.read_json(path)
        sound = found["sha256"] == _digest(found["manifest"]) and found["manifest"]["step"] == step
    except _files.MISFIT:
        sound = False
    if not sound:
        raise Damaged(f"has a damaged manifest {MANIFEST}")
    return found["manifest"]


def damage(path: Path, files: Mapping[str, str]) -> str:
    """Names the first file below `path` that does not have its SHA-256; '' if all do."""
    for name, digest in files.items():
        if not (path / name).is_file():
            return f"has lost its file {name}"
        if _files.sha256(path / name) != digest:
            return f"has a damaged file {name}"
    return ""


def nbytes(folder: Path, step: int) -> int:
    """The size of a step; in a bucket, which would have to send the files, that of its arrays."""
    if _files.in_bucket(folder):
        return manifest(folder, step).get("bytes", 0)
    return sum(path.stat().st_size for path in path_of(folder, step).rglob("*") if path.is_file())


def _mark(folder: Path, step: int) -> None:
    _files.write(_beside(folder, step, "incomplete"), "jfed is writing or deleting this step.\n")


def _beside(folder: Path, step: int, ending: str) -> Path:
    return folder / f"{path_of(folder, step).name}.{ending}"


def _digest(body: dict[str, Any]) -> str:
    """Computes the SHA-256 of a manifest, independent of the order of its keys."""
    return hashlib.sha256(json.dumps(body, sort_keys=True).encode()).hexdigest()
