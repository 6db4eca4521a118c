"""Lists images whose labels, and perhaps clients and parts, are in tables."""

import os
from collections import Counter
from collections.abc import Sequence
from pathlib import Path
from typing import Any, NamedTuple

import numpy as np

from jfed import messages
from jfed._training import _labels
from jfed.data._classes import name_of
from jfed.data._images import _listing, _table_files, _words
from jfed.data._images._folders import File
from jfed.data._images._listing import Entry, Listing, Parts
from jfed.data._images._table_files import Index, Table
from jfed.data._tables import _cells, _names

_LABELS = ("label", "labels", "class", "classname", "classid", "category", "target", "diagnosis", "dx", "y")
_FOR_ROWS = ("id", "index", "idx", "row", "rowid", "no", "nr")
_BINARY = {"0": 0, "1": 1, "false": 0, "true": 1}
_NO_LABEL = ("", str(_labels.NO_LABEL))


class Columns(NamedTuple):
    """The names of the columns, where the user gave them."""

    label: str | Sequence[str] | None = None
    client: str | None = None
    part: str | None = None


def listing(
    root: Path, files: Sequence[File], index: Index, tables: Sequence[Table], columns: Columns, asked: Parts
) -> Listing:
    """Lists the images that tables name.

    Args:
      root: the folder of the data set.
      files: all images below it.
      index: of these images.
      tables: at least one. Those without labels are passed over; the folders of the others are parts or clients.
      columns: the columns that the user chose.
      asked: the parts that the user chose.

    Returns:
      Examples in the order of their clients, tables and rows.
    """
    labelled = [(table, names) for table in tables if (names := label_columns(table, columns))]
    for table in [table for table, _ in labelled] or tables:
        if table.rivals:
            keys = f"each of the columns {[table.image, *table.rivals]!r:.200} fits the names of the images"
            raise ValueError(
                f"{table.cells.where}: {keys}, but they match the rows to different images. Name the right column with "
                "image=."
            )
    if not labelled:
        where, others = tables[0].cells.where, tables[0].others
        if columns.label is not None:
            raise ValueError(
                f"{where}: label={columns.label!r:.200} names a column that the table does not have; give label= with "
                f"names from {others!r:.300}."
            )
        raise ValueError(
            f"{where}: no column of labels was found, so give label= with one column of classes, or with several "
            f"columns of 0 and 1. Besides the image names, the table has the columns {others!r:.300}."
        )
    if columns.label is None:
        _refuse_ids(labelled)
    first, names = labelled[0]
    owners = [[name for name in table.path[:-1] if not asked.knows(name)] for table, _ in labelled]
    wrappers = len(os.path.commonprefix(owners))
    entries: list[Entry] = []
    for (table, own), owner in zip(labelled, owners, strict=True):
        if len(own + names) > 2 and {*own} != {*names}:
            raise ValueError(
                f"{first.cells.where} and {table.cells.where}: these tables have different label columns. Give label= "
                "with columns that both tables have."
            )
        if columns.label is None:
            messages.note(
                f"{table.cells.where}: the labels are read from the columns {own!r:.200}. Give label= to use other "
                "columns."
            )
        labels = _classes(table, own[0], is_named=columns.label is not None) if len(own) == 1 else _flags(table, names)
        entries += _entries(table, index, labels, "/".join(owner[wrappers:]), columns, asked)
    entries = _once_each(entries)

    with_labels = {entry.part for entry in entries if entry.label not in _NO_LABEL}
    if not with_labels:
        raise ValueError(
            f"{first.cells.where}: the column {names[0]!r} has no labels. Name another column with label=."
        )
    named = {entry.picture.content for entry in entries}
    rest = {file: _part_among(file.folders, asked) for file in files if file.path not in named}
    all_parts = [*(entry.part for entry in entries), *filter(None, rest.values())]
    unlabelled = Counter(part for part in all_parts if part not in with_labels and not _words.is_train(part))
    entries = [entry for entry in entries if entry.part in with_labels]
    choice = _listing.choose(root, entries, unlabelled, asked)
    if unnamed := [file for file, part in rest.items() if part not in unlabelled]:
        choice.notes.append(
            f"{len(unnamed)} images that no row of a label table mentions are left out, such as {unnamed[0].path}. To "
            "use them, add their rows to the table"
        )
    if len(names) == 1:
        return _listing.by_name(root, entries, choice, _listing.in_order, _listing.in_order)
    return _of_flags(entries, choice, names, are_guessed=columns.label is None)


def label_columns(table: Table, columns: Columns) -> list[str]:
    """The columns that are given; or one with a usual name, the only one, or all if they hold 0 and 1; or none."""
    if columns.label is not None:
        given = columns.label
        if isinstance(given, str):
            given = [given] if _table_files.column_named(table.cells, given) else given.split(",")
        found = [_table_files.column_named(table.cells, name) or "" for name in given]
        return found if all(found) else []
    taken = {_cells.folded(name) for name in (columns.client, columns.part or _part_column(table)) if name}
    others = [name for name in table.others if _cells.folded(name) not in taken]
    if usual := [name for word in _LABELS for name in others if _words.spelling(name) == word]:
        return usual[:1]
    are_flags = all(name_of(word).lower() in _BINARY for name in others for word in {*table.words(name)})
    return others if len(others) == 1 or are_flags else []


def is_label(columns: Columns, name: str) -> bool:
    """Whether a column is given as the label, or has a usual name of one."""
    if isinstance(columns.label, str):
        return _cells.folded(name) == _cells.folded(columns.label)
    return _words.spelling(name) in _LABELS


def contradicts(table: Table, index: Index, by_folder: Listing) -> bool:
    """Whether a table seems to have classes, and none of its columns groups the images as their folders do."""
    if not all(contradicts(table._replace(image=key, rivals=()), index, by_folder) for key in table.rivals):
        return False
    class_of = {example.picture.content: example.label for example in by_folder.train + by_folder.test}
    matches = [index.find(name, table.path) for name in table.words(table.image)]
    rows = {row: class_of[own[0].path] for row, own in enumerate(matches) if len(own) == 1 and own[0].path in class_of}
    columns = {*table.others} - {_part_column(table)}
    usual = [name for name in columns if _words.spelling(name) in _LABELS]
    has_classes = False
    for name in usual or columns:
        words = table.words(name)
        values = {words[row] for row in rows}
        pairs = {(words[row], label) for row, label in rows.items()}
        if len(pairs) == len(values) == len({*rows.values()}):
            return False
        has_classes |= bool(usual) or 1 < len(values) < len(rows)
    return has_classes


def _refuse_ids(labelled: Sequence[tuple[Table, list[str]]]) -> None:
    """Refuses a column that was taken for lack of another, if its rows all differ in each table that has it."""
    tables_of: dict[str, list[Table]] = {}
    for table, names in labelled:
        if len(names) == 1 and _words.spelling(names[0]) not in _LABELS:
            tables_of.setdefault(names[0], []).append(table)
    for name, tables in tables_of.items():
        columns = [table.words(name) for table in tables]
        all_differ = all(len({*words}) == len(words) for words in columns)
        may_be_chance = max(map(len, columns)) <= _names.FEW and _words.spelling(name) not in _FOR_ROWS
        if all_differ and not may_be_chance:
            found = (
                f"{tables[0].cells.where}: each row has a different {name!r}, so this column seems to contain "
                "ids, not classes"
            )
            raise ValueError(f"{found}. Add a column of classes, or name the column of classes with label=.")


def _of_flags(entries: list[Entry], choice: _listing.Choice, columns: list[str], *, are_guessed: bool) -> Listing:
    is_one_hot = are_guessed and all(sum(entry.label) == 1 for entry in entries)
    return _listing.numbered(entries, choice, columns, np.argmax if is_one_hot else tuple, _listing.in_order)


def _entries(
    table: Table, index: Index, labels: Sequence[Any], owner: str, columns: Columns, asked: Parts
) -> list[Entry]:
    """The rows of a table whose images exist; `owner` is their client unless a column names it."""
    clients = _filled(table, "client", columns.client) if columns.client else [owner] * len(labels)
    column = columns.part or _part_column(table)
    parts = _filled(table, "part", column) if column else [_part_among(table.path, asked)] * len(labels)
    entries, is_absent = [], []
    for row, (name, label, client, part) in enumerate(
        zip(table.words(table.image), labels, clients, parts, strict=True)
    ):
        found = index.find(name, table.path, (part, client))
        if len(found) > 1:
            both = f"{found[0].path} or {found[1].path}"
            raise ValueError(
                f"{table.cells.place(row)}: {name!r} may be {both}. Write the folder and the file extension of the "
                "image in this row."
            )
        is_absent.append(not found)
        for file in found:
            entries.append(
                Entry(file.picture, part or _part_among(file.folders, asked) or _listing.WHOLE, client, label)
            )
    if not entries:
        raise table.cells.error(
            table.image, is_absent, ", which is not the name of any image. Name the column of file names with image=."
        )
    if any(is_absent):
        absent = (
            f"{table.cells.describe(table.image, is_absent)}, which is not the name of any image, so such "
            "rows are left out"
        )
        messages.warn(messages.DoubtfulData, absent, "correct the file names, or delete these rows")
    return entries


def _once_each(entries: Sequence[Entry]) -> list[Entry]:
    """Drops repeated rows, and refuses an image with two labels or in two parts. Clients may share an image."""
    first: dict[str, Entry] = {}
    for entry in entries:
        other = first.setdefault(entry.picture.name, entry)
        if (other.label, other.part) != (entry.label, entry.part):
            both = f"labels {other.label!r} and {entry.label!r}"
            both = both if other.part == entry.part else f"splits {other.part!r} and {entry.part!r}"
            raise ValueError(
                f"{entry.picture.name}: this image is listed twice, and has the {both}. Keep only one of its rows, or "
                "choose which tables to read with labels=."
            )
    return list(dict.fromkeys(entries))


def _part_among(names: Sequence[str], asked: Parts) -> str:
    """The last name that is a part's, or "". A name such as train_test_split is none."""
    parts = (name for name in reversed(names) if name in asked or _words.is_train(name) != _words.is_held_out(name))
    return next(parts, "")


def _part_column(table: Table) -> str | None:
    """The first column most of whose different values are the names of parts."""
    for name in table.others:
        values = {*table.words(name)} - {""}
        parts = {*filter(_words.is_train, values), *_words.maybe_held_out(values)} if len(values) <= _names.FEW else ()
        if _words.spelling(name) not in _LABELS and 2 * len(parts) > len(values):
            return name
    return None


def _filled(table: Table, option: str, name: str) -> list[str]:
    column = _table_files.column_named(table.cells, name)
    if column is None:
        raise ValueError(
            f"{table.cells.where}: there is no column {option}={name!r}. Give one of the columns {table.others!r:.300}."
        )
    words = table.words(column)
    if "" in words:
        raise table.cells.error(column, [not word for word in words], ". Fill in the value, or delete the row.")
    _names.warn_of_marks(table.cells.where, column, {*words}, "if the value is missing, delete these rows")
    return words


def _classes(table: Table, column: str, *, is_named: bool) -> list[str]:
    words = table.words(column)
    names = {word: name_of(word) for word in {*words}}
    fix = "Write -100 if the label is missing, or else give the class another name"
    _names.refuse_marks(table.cells.where, column, {*names.values()}, fix)
    if "" in names and len(names) > 1:
        found = f"{table.cells.describe(column, [not word for word in words])}, so its image has no label"
        messages.warn(messages.DoubtfulData, found, "fill in the label, or write -100 to mark the image as unlabelled")
    has_lists = any("|" in name for name in names)
    has_scores = any((_cells.number(name, ".") or 0) % 1 for name in names) and (
        len(names) > _names.FEW or not is_named
    )
    if has_lists or has_scores or (len(names) > max(_names.FEW, len(words) / 2) and not is_named):
        seeming = "lists of labels" if has_lists else "scores" if has_scores else "ids"
        raise ValueError(
            f"{table.cells.where}: the {len(names)} values of {column!r}, such as {max(names, key=len)!r:.60}, look "
            f"like {seeming} rather than classes. Name a column of classes with label=, or a column of 0 and 1 for "
            "each label."
        )
    return [names[word] for word in words]


def _flags(table: Table, columns: Sequence[str]) -> list[tuple[int | None, ...]]:
    found = []
    for column in columns:
        words = table.words(column)
        flag_of = {word: _BINARY.get(name_of(word).lower()) for word in {*words}}
        flags = [flag_of[word] for word in words]
        if None in flags:
            fix = (
                ", but with several label columns each must contain only 0 or 1. Correct the value, or name a "
                "single column of classes with label=."
            )
            raise table.cells.error(column, [flag is None for flag in flags], fix)
        found.append(flags)
    return list(zip(*found, strict=True))
