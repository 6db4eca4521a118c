"""Resumes the runs whose files an earlier release read otherwise, or names the option that does."""

import contextlib
from pathlib import Path
from typing import Any

from jfed import _validate, data, messages
from jfed._storage import _files
from jfed.core import Population
from jfed.experiment._released._partitions import as_first_drawn
from jfed.experiment._workloads.data.reading import reader_options
from jfed.experiment._workloads.words import NextWords
from jfed.experiment.cell import Cell
from jfed.experiment.folder._identity import Description


def with_former_reading(options: dict[str, Any], out: Path) -> dict[str, Any]:
    """Adds to the option `words` those columns of amounts, such as "10%", that a folder's runs read as categories.

    A table that is read already is refused if it has them as numbers. Texts are cut as the runs cut them.
    """
    train = options["train"]
    if isinstance(train, Population):
        return options | {"train": as_first_drawn(train, out)}
    if options.get("text") is not None and options.get("characters") is None and _keeps_phrases(out):
        return options | {"characters": False}
    if isinstance(train, data.Table) and train.rules is not None:
        if numbers := [name for name in _categories(out) if isinstance(train.rules.columns.get(name), float)]:
            raise ValueError(
                f"compare({out}): its runs read the columns {numbers} as categories, and this table has them as "
                f"numbers. To resume them, read it with data.read_table(..., words={numbers})."
            )
    if "words" not in reader_options(train):
        return options
    words, left_out = (_validate.listed(options.get(name) or ()) for name in ("words", "leave_out"))
    added = [name for name in _categories(out) if name not in (*words, *left_out)]
    if added:
        messages.note(f"The columns {added} are read as categories, because the runs of {out} read them that way.")
    return options | {"words": [*words, *added]} if added else options


def other_readings(stored: Description, cell: Cell) -> str:
    """A sentence on the option that reads data like the cell's as an earlier release did, if there is one."""
    if isinstance(cell.workload, NextWords) and cell.workload.has_own_texts:
        return (
            "If these runs read phrases without spaces (as in Chinese) as single words, give characters=False to read "
            "the texts the same way."
        )
    is_drawn_before = stored.former_classes is None and isinstance(cell.workload.clients.train, Population)
    of_partition = (
        "If you made the clients with partition.classes, call it with as_in_0_7=True to get the partition of jfed 0.7."
        * is_drawn_before
    )
    return " ".join(filter(None, [_of_former_readers(cell) if stored.format <= 2 else "", of_partition]))


def _of_former_readers(cell: Cell) -> str:
    examples = cell.workload.clients.first_examples()
    dimensions = getattr(examples.get("x"), "ndim", 0) if isinstance(examples, dict) else 0
    return {
        2: "If a table has amounts such as $5 or 10%, name their columns in `words` to read them as the runs did.",
        4: "If the images have 16 bits, give bits=16 to read them as the runs did.",
    }.get(dimensions, "")


def _keeps_phrases(out: Path) -> bool:
    """Whether a folder's runs cut texts only at spaces, as all did that have a vocabulary and no `words.json`."""
    with contextlib.suppress(OSError, *_files.MISFIT):
        return _files.read_json(out / "words.json")["characters"] is False
    return (out / "vocabulary.json").exists()


def _categories(out: Path) -> list[str]:
    """The columns of amounts that a folder's runs read as categories."""
    from jfed.data._tables import _names

    with contextlib.suppress(OSError, *_files.MISFIT):
        columns = _files.read_json(out / "rules.json")["columns"]
        return [name for name, x in columns.items() if isinstance(x, list) and _names.no_plain_numbers(out, name, x)]
    return []
