"""Joins the tables of the parties of vertical learning, which have other columns of the same people, by their ids.

Each file is read by itself, so separators, decimal signs and orders of rows may differ. A column whose name several
parties have becomes "PARTY.COLUMN". The rows are those whose id all have, in the order of the file with the labels.
"""

import collections
from collections.abc import Mapping, Sequence
from typing import Any, NamedTuple

import numpy as np

from jfed import messages
from jfed._base import _validate
from jfed._host import _machine
from jfed.data import _classes, table
from jfed.data._tables import _cells, _decoding, _sites


class Joined(NamedTuple):
    """One table of all parties."""

    frame: Any  # pandas.DataFrame with the ids, all features and any labels
    columns: dict[str, list[str]]  # the features of each party that has some
    words: list[str]  # the columns that hold words
    holder: str | None  # the party with the labels


def joined(
    files: Mapping[str, Any],
    *,
    id: str,
    label: str,
    leave_out: Sequence[str] = (),
    words: Sequence[str] = (),
    only: Sequence[str] | None = None,
    **form: Any,
) -> Joined:
    """Reads and joins the tables.

    Args:
      files: the table of each party.
      id: the column that names a row in all of them.
      label: the column to predict, which need not be there.
      leave_out: columns not to read, in whichever files have them.
      words: columns of categories, likewise; also as "PARTY.COLUMN".
      only: the features of an earlier join; no others are read, and these keep their names.
      **form: `missing`, and the options of `read_table` that describe a file.

    Returns:
      The joined table.
    """
    headers = {party: _sites.header(file, label=id, **form) for party, file in files.items()}
    everywhere = {_cells.folded(name) for header in headers.values() for name in header}
    if unknown := [name for name in leave_out if _cells.folded(name) not in everywhere]:
        raise ValueError(
            f"leave_out names the column {unknown[0]!r}, but no party has this column. Correct the name, or remove it "
            "from leave_out."
        )
    frames, of_words = {}, {}
    for party, file in files.items():
        own = [name.removeprefix(f"{party}.") for name in words]
        if only is not None:
            needed = {_cells.folded(name.removeprefix(f"{party}.")) for name in (*only, id, label)}
            leave_out = [name for name in headers[party] if _cells.folded(name) not in needed]
        frames[party], of_words[party] = _read(party, file, headers[party], id, label, leave_out, own, form)
    holders = [party for party, frame in frames.items() if label in frame]
    ids = _common_ids(id, {party: frame.index for party, frame in frames.items()}, holders[-1:] or list(files)[:1])
    frames = {party: frame.loc[ids] for party, frame in frames.items()}
    for other in holders[:-1]:
        if not frames[other][label].equals(frames[holders[-1]][label]):
            raise ValueError(
                f"the parties {other!r} and {holders[-1]!r} have different values in the label column {label!r}. Keep "
                "this column in the file of only one party."
            )
    count = collections.Counter(name for frame in frames.values() for name in frame)
    cells, columns, all_words = {id: ids}, dict[str, list[str]](), []
    for party, frame in frames.items():
        shared = {name for name in frame if count[name] > 1 or f"{party}.{name}" in (only or ())}
        names = {name: f"{party}.{name}" if name in shared else name for name in frame if name != label}
        cells |= {new: frame[name].to_numpy() for name, new in names.items()}
        columns |= {party: list(names.values())} if names else {}
        all_words += [names[name] for name in of_words[party]]
    cells |= {label: frames[holders[-1]][label].to_numpy()} if holders else {}
    frame = _machine.optional("pandas", "tables").DataFrame(cells)
    return Joined(frame, columns, all_words, holders[-1] if holders else None)


def _read(
    party: str,
    file: Any,
    header: Sequence[str],
    id: str,
    label: str,
    leave_out: Sequence[str],
    words: Sequence[str],
    form: dict[str, Any],
) -> tuple[Any, list[str]]:
    """The frame of one party by id, and its features that hold words."""
    present = {*map(_cells.folded, header)}
    leave_out, words = ([name for name in names if _cells.folded(name) in present] for names in (leave_out, words))
    has_labels = _cells.folded(label) in present
    ends: dict[str, Any] = {"label": label if has_labels else id, "client": id}
    own = table.read_table(file, **ends, leave_out=leave_out, words=words, needs_features=False, **form)
    assert own.rules is not None and own.owner is not None
    names = np.array([*map(_classes.name_of, own.clients)], object)
    frame = _decoding.features(file, own).set_axis(names[own.owner] if has_labels else _ids_in(own))
    if frame.index.has_duplicates:
        twice = frame.index[frame.index.duplicated()][0]
        raise ValueError(f"party {party!r} has {twice!r} twice in the column {id!r}. Keep one row for each id.")
    of_words = [name for name, learned in own.rules.columns.items() if isinstance(learned, list)]
    return frame.assign(**{label: _decoding.labels(own)}) if has_labels else frame, of_words


def _ids_in(own: table.Table) -> list[str]:
    """Those of a table that was read with its ids in place of labels."""
    return [*map(_classes.name_of, _decoding.labels(own).tolist())]


def _common_ids(id: str, of_parties: Mapping[str, Any], leading: Sequence[str]) -> list[str]:
    common = set.intersection(*({*ids} for ids in of_parties.values()))
    if not common:
        samples = ", ".join(f"{party!r} has {ids[0]!r}" for party, ids in of_parties.items())
        raise ValueError(
            f"the parties have no {id!r} in common: {samples}. Write each id in the same way in all files."
        )
    for party, ids in of_parties.items():
        if alone := [one for one in ids if one not in common]:
            messages.note(
                f"{len(alone):,} of the {len(ids):,} rows of {party!r} are left out, since another party has no row "
                f"with the same {id!r}. Examples are {_validate.shown(alone[:3])}."
            )
    return [one for one in of_parties[leading[0]] if one in common]
