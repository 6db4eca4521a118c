"""Reads the folders of `compare` that earlier releases wrote. What these hold is fixed, so this package is frozen.

Formats 1 and 2 describe objects by checksums of their closures. A cell of such a folder is translated once, when it is
resumed, and then has the current format.
"""

import contextlib
from pathlib import Path
from typing import Any, NamedTuple

from jfed import _validate, algorithms, declare, messages
from jfed._storage import _files
from jfed.experiment._released import _checksums, _format1
from jfed.experiment.cell import Cell
from jfed.experiment.folder import _described
from jfed.experiment.folder._changes import Held
from jfed.experiment.plan import _by_name
from jfed.report._folder import _plain

LAST_FORMAT = 2


class Former(NamedTuple):
    """A value of a cell, as formats 1 and 2 would describe it."""

    text: Any
    is_private: bool  # whether that depends on private functions of jfed, which may have changed


def as_begun(cell: Cell, held: Held, folder: Path) -> Cell:
    """Gives a cell the defaults of the release that began its runs.

    Args:
      cell: as the call has made it.
      held: what its folder holds.
      folder: that folder.

    Returns:
      The cell that continues these runs.
    """
    is_heterofl = getattr(cell.method, "func", cell.method) is algorithms.heterofl
    if held.begun_in <= LAST_FORMAT and is_heterofl and "rescale" in _by_name.takes(cell.method) - cell.given:
        cell = cell.with_values({"rescale": False})
    return _format1.as_begun(cell, folder) if held.begun_in == 1 else cell


def with_categories(options: dict[str, Any], out: Path) -> dict[str, Any]:
    """Adds to the option `words` those columns of amounts, such as "10%", that a folder's runs read as categories."""
    from jfed.data._tables import _names

    held = []
    with contextlib.suppress(OSError, *_files.MISFIT):
        for name, learned in _files.read_json(out / "rules.json")["columns"].items():
            if isinstance(learned, list) and _names.no_plain_numbers(out, name, learned):
                held.append(name)
    words = _validate.listed(options.get("words") or ())
    added = [name for name in held if name not in (*words, *_validate.listed(options.get("leave_out") or ()))]
    if added:
        messages.note(f"The columns {added} stay categories, as in the runs of {out}.")
    return options | {"words": [*words, *added]} if added else options


def former(cell: Cell) -> dict[str, Former]:
    """Describes the values of a cell, which must not have been traced yet."""
    values = cell.first().by_name() | {"model": cell.blueprint.name or cell.model}
    return {
        name: Former(_plain(_checksums.described(x), name, nonfinite=str), _checksums.is_private(x))
        for name, x in values.items()
        if name in cell.reads
    }


def translated(held: Held, now: Held, cell: Cell, described: dict[str, Former]) -> Held:
    """Translates what a folder holds to the current format; a value that has changed keeps its old text.

    Args:
      held: what the folder holds, in any format.
      now: what the cell would write.
      cell: the cell.
      described: its `former` description.

    Returns:
      What `_changes.check` compares with `now`.
    """
    if held.format > LAST_FORMAT:
        return held
    config = _format1.config(held.config, cell) if held.format == 1 else dict(held.config)
    values, unknown = cell.first().by_name(), []
    for name in sorted(config.keys() & described.keys()):
        value, (text, is_private) = values[name], described[name]
        has_same_name = str(config[name]).partition(" ")[0] == str(text).partition(" ")[0]
        is_default = name not in cell.given and not _described.is_plain(value) and has_same_name
        is_method = declare.of(value) is not None and _described.is_public(value) and has_same_name
        if config[name] != text and not (is_default or is_method):
            if not is_private or _described.is_public(value):
                continue
            unknown.append(name)
        config[name] = now.config.get(name)
    if unknown and held.fingerprint.program != now.fingerprint.program:
        messages.warn(
            messages.RunChanged,
            f"compare: the {' and '.join(unknown)} of {cell.label} may differ from what an earlier jfed ran",
            "If you have changed it, remove the method's folder to train it anew",
        )
    if "whole_model" in now.config.keys() - config.keys() and held.begun_in == 1:
        config["whole_model"] = True
    if "rescale" in now.config.keys() - config.keys():
        config["rescale"] = False
    read = now.fingerprint.read | {name: x for name, x in held.fingerprint.read.items() if isinstance(x, int | float)}
    return held._replace(config=config, fingerprint=held.fingerprint._replace(read=read))
