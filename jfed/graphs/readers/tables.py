"""Reads a graph from a table of nodes and a table of edges, as spreadsheets, pandas, Gephi and SNAP write them."""

import contextlib
import re
from collections.abc import Sequence
from typing import Any

import numpy as np

from jfed import messages
from jfed._base import _validate
from jfed.data import _classes, table
from jfed.data._tables import _cells, _frames, _names
from jfed.graphs.graph import Graph
from jfed.graphs.readers import _common, _edge_lists, _ids, arrays

_OPTIONS = ("leave_out", "words", "missing", *_cells.Format._fields)
_INDEX = "(index)"  # the name that a first column without one gets
_ID = re.compile(r"(node|vertex)?[\W_]?id|node|vertex", re.IGNORECASE)


def read_tables(
    nodes: Any,
    edges: Any,
    *,
    label: str,
    node: str | None = None,
    ends: Sequence[str] = (),
    client: str | None = None,
    part: str | None = None,
    task: str | None = None,
    **options: Any,
) -> Graph:
    """Reads a graph with labelled nodes from two CSV, TSV, Excel or Parquet files, or two `pandas.DataFrame`s.

    The other columns of the nodes become features, as in `data.read_table`. Notes name the columns that are guessed.

    An index without a name is called "(index)". Ids are text, so NA is an id, but 1.0 finds the node 1. Empty columns
    are no features, nor is a column Label or Name that differs in every row. If a second column of the nodes fits all
    edges and gives other edges, jfed asks for `node`. A column "id" or "node" is then taken with a warning, unless the
    other's name ends in "id" too.

    A first row that may be an edge is an edge; if it is pandas' header 0,1, give `ends=["0", "1"]`. Lines of an edge
    list that start with # or % are comments. If ids start so too, a comment needs a space next.

    Args:
      nodes: a table with one row for each node.
      edges: a table with the ids of two nodes in each row. It may have comments, spaces as separators, and no header.
      label: the column to predict; a node with a missing value in it is unlabelled.
      node: the column of ids; by default one named like "id" or "node", or else the first.
      ends: the two columns of the edges; without a header they are "column 1", "column 2" and so on. By default they
        have usual names, or are the only ones.
      client: the column that names the client of each node.
      part: the column that says train, validation or test; a node with a missing value in it is in no part.
      task: "classification" or "regression"; by default words and up to 20 different integers are classes.
      **options: those of `data.read_table`. `encoding`, `separator` and `quoted` apply to both tables; `leave_out`,
        `words`, `missing`, `decimal`, `sheet` and `column_names` apply to the nodes.

    Returns:
      The graph, with its nodes in the order of their table.
    """
    if unknown := sorted(options.keys() - {*_OPTIONS}):
        raise ValueError(
            f"read_tables: there is no option {unknown[0]}= for the tables of a graph. The options are label, node, "
            f"ends, client, part, task, {', '.join(_OPTIONS)}."
        )
    if task not in (None, "classification", "regression"):
        raise ValueError(f"read_tables(task={task!r}): it must be 'classification' or 'regression'.")
    ends = [str(name) for name in _validate.listed(ends)]
    if ends and not len(ends) == len({*map(_cells.folded, ends)}) == 2:
        raise ValueError(
            f"read_tables(ends={ends}): it must name two different columns of the table of edges. Give two such names, "
            "or remove ends= to let jfed find the columns."
        )
    leave_out, words = (_validate.listed(options.pop(name, ())) for name in ("leave_out", "words"))
    missing = _validate.listed(options.pop("missing", table.MISSING))
    form = _frames.checked("read_tables", _cells.Format(None, None, None, 0, None, None)._replace(**options))
    roles = [name for name in (label, node, client, part) if name is not None]
    if both := [name for name in roles if name in leave_out]:
        option = {part: "part", client: "client", node: "node", label: "label"}[both[0]]
        raise ValueError(
            f"read_tables: the column {both[0]!r} is in leave_out=, but is also given as {option}=. Remove it from "
            "leave_out=."
        )

    as_text = [*words, *(name for name in roles if name != label)]
    asked = _Nodes(
        "read_tables",
        [*roles, *leave_out, *words],
        as_text,
        ["", *map(str, missing)],
        leave_out=leave_out,
        others=True,
        index_name=_INDEX,
    )
    cells, candidates = _read_nodes(nodes, asked, form, node, roles)
    known = {_ids.plain(word) for name in candidates for word in _names.words(cells, name)}
    edge_cells = _edge_lists.read(edges, ends, known, form._replace(sheet=0, column_names=None))
    chosen, ids, pairs = _matched(cells, candidates, edge_cells)
    features = _feature_columns(cells, {*roles, chosen, _INDEX}, words)
    if node is None:
        _check_rivals(cells, chosen, [name for name in cells.frame if name not in (*roles, _INDEX)], edge_cells, pairs)
    messages.note(
        f"{cells.where}: the ids of the nodes are read from the column {chosen!r}, and the features from the columns "
        f"{features!r:.200}."
    )
    _common.check_features(cells.where, len(ids), sum(_width(cells, name, words) for name in features))

    how: dict[str, Any] = {"words": words, "missing": missing, "decimal": form.decimal, "needs_features": False}
    # `read_table` wants a label in every row, so a constant stands in for it.
    frame = cells.frame[features + ([client] if client else [])].assign(**{_INDEX: "node"})
    read = table.read_table(cells._replace(frame=frame), label=_INDEX, client=client, **how)
    if len(ids) - 1 not in pairs:
        _refuse_totals(cells, ids[-1], read.examples["x"])
    y, classes = _labels(cells, label, task, how)
    return arrays.build(
        cells.where,
        read.examples["x"],
        y,
        pairs,
        split=None if part is None else _split(cells, part, missing),
        owner=read.owner,
        classes=classes,
        clients=read.clients,
        names=() if ids == [*map(str, range(len(ids)))] else ids,
    )


class _Nodes(_cells.Asked):
    """Keeps a first column without a name: pandas' index may hold the ids."""

    def places(self, where: Any, header: Sequence[Any]) -> dict[int, str]:
        places = super().places(where, header)
        return places | {0: _INDEX} if places.get(0) == "" else places


def _read_nodes(
    nodes: Any, asked: _Nodes, form: _cells.Format, node: str | None, roles: list[str]
) -> tuple[_cells.Cells, list[str]]:
    """Returns the cells, and the columns that may hold the ids, as they are written."""
    if node is not None:
        return _frames.read(nodes, asked._replace(names=[name for name in asked.names if name != _INDEX]), form), [node]
    asked = asked._replace(words=[*asked.words, _INDEX, "id", "Id", "ID", "node", "node_id"])
    cells = _frames.read(nodes, asked, form)
    free = [name for name in cells.frame if name not in roles and not _cells.is_empty(cells.frame[name]).all()]
    candidates = [name for name in free if _ID.fullmatch(name)] or free[: 2 if _INDEX in free else 1]
    if not candidates:
        raise ValueError(f"{cells.where}: it has no column for the ids of the nodes. Add a column named 'id'.")
    if not {*candidates} <= {*asked.words}:
        as_written = _frames.read(nodes, asked._replace(words=[*asked.words, *candidates]), form)
        cells = cells._replace(frame=as_written.frame)
    return cells, candidates


def _matched(cells: _cells.Cells, candidates: list[str], edges: _cells.Cells) -> tuple[str, list[str], np.ndarray]:
    """Returns the one column whose ids fit the edges, these ids, and the edges [E, 2] as row numbers."""
    ends = {name: _ids.column(edges, name) for name in _edge_lists.ENDS}
    fitting, errors = [], []
    for name in reversed(candidates):
        try:
            ids = _unique_ids(cells, name)
            rows = {end: _ids.rows(ids, column) for end, column in ends.items()}
            for end, found in rows.items():
                if (found < 0).any():
                    fix = "Add the node, spell its id the same in both tables, or name the column of ids with node="
                    raise edges.error(
                        end,
                        found < 0,
                        f", which is not among the node ids in the column {name!r}, such as {ids[0]!r:.40}. {fix}.",
                    )
            fitting.append((name, ids, np.column_stack(list(rows.values()))))
        except ValueError as error:
            errors.append(error)
    if not fitting:
        raise errors[0]
    if len({tuple(ids) for _, ids, _ in fitting}) > 1:
        raise ValueError(
            f"{cells.where}: each of the columns {candidates} may contain the ids of the nodes. Name the right one "
            "with node=."
        )
    return fitting[0]


def _check_rivals(cells: _cells.Cells, chosen: str, columns: list[str], edges: _cells.Cells, pairs: np.ndarray) -> None:
    """Asks which column has the ids if another one fits the edges too, and gives other edges."""
    rivals = []
    for name in columns:
        column = cells.frame[name]
        if name == chosen or column.dtype.kind == "f" and (column % 1 != 0).any():
            continue
        with contextlib.suppress(ValueError):
            is_unique = len(_cells.distinct(cells, name, "")[1]) == len(column)
            if is_unique and not np.array_equal(_matched(cells, [name], edges)[2], pairs):
                rivals.append(name)
    if rivals:
        raise ValueError(
            f"{cells.where}: each of the columns {[chosen, *rivals]!r:.200} may contain the ids of the nodes. Name the "
            "right one with node=."
        )


def _unique_ids(cells: _cells.Cells, name: str) -> list[str]:
    column = _ids.column(cells, name)
    ids = [column.distinct[i] for i in column.place]
    first: dict[str, int] = {}
    is_repeat = [first.setdefault(word, row) != row for row, word in enumerate(ids)]
    if any(is_repeat):
        raise cells.error(
            name,
            is_repeat,
            ", but an earlier row has the same id. Give each node only one row, or name the column of ids with node=.",
        )
    return ids


def _feature_columns(cells: _cells.Cells, taken: set[str], words: list[str]) -> list[str]:
    """The other columns, without empty ones and captions, both of which Gephi adds."""
    features, unused = [], []
    for name in (name for name in cells.frame if name not in taken):
        column = cells.frame[name]
        is_caption = _cells.folded(name) in ("label", "name") and name not in words and column.is_unique
        if is_caption or _cells.is_empty(column).all():
            unused.append(name)
        else:
            features.append(name)
        if name not in words and column.dtype.kind not in "iufb" and _names_parts(_names.words(cells, name)):
            raise ValueError(
                f"{cells.where}: the values of the column {name!r} look like the names of splits, such as train and "
                f"test. Give part={name!r} to use it as the split, or name it in leave_out= to drop it, or in words= "
                "to keep it as a feature."
            )
    _common.note_unused(cells.where, unused, "empty columns and columns that only name the nodes")
    return features


def _names_parts(written: list[str]) -> bool:
    found = {*map(_cells.folded, set(written))}
    return sum(not found.isdisjoint(words) for words in _common.PARTS.values()) > 1


def _width(cells: _cells.Cells, name: str, words: list[str]) -> int:
    """About how many features a column gives: one for each word, or one for all its numbers."""
    if name not in words and cells.frame[name].dtype.kind in "iuf":
        return 1
    _, found = _cells.distinct(cells, name, "write one value in each row, or name the column in leave_out=")
    count = len(found) if name in words else sum(not _cells.is_number(cell) for cell in found)
    return count if 1 <= count <= _names.MOST_WORDS else 1  # `read_table` refuses more, and names their column


def _refuse_totals(cells: _cells.Cells, last_id: str, x: np.ndarray) -> None:
    """Refuses a last node without edges that is named like a row of totals or sums up the others."""
    is_sum = len(x) > 3 and x[-1].any() and np.allclose(x[-1], x[:-1].sum(axis=0, dtype=float))
    if is_sum or _cells.folded(last_id) in ("total", "totals", "grand total", "sum"):
        found = f"{cells.place(-1)}: this node has no edges, and looks like a row of totals"
        raise ValueError(f"{found}. Delete the row, or move it up if it is a node.")


def _is_given(written: list[str], missing: Sequence[Any]) -> np.ndarray:
    marks = {"", *(str(mark).casefold() for mark in missing)}
    if "+" in written:
        marks -= {*_names.DASHES}
    return np.array([word.casefold() not in marks for word in written])


def _labels(cells: _cells.Cells, label: str, task: str | None, how: dict[str, Any]) -> tuple[np.ndarray, list[str]]:
    is_given = _is_given(_names.words(cells, label), how["missing"])
    if not is_given.any():
        raise ValueError(
            f"{cells.where}: the label column {label!r} has only missing values. Give a label to at least one node."
        )
    read = table.read_table(cells._replace(frame=cells.frame.loc[is_given, [label]]), label=label, **how)
    y, classes = np.full(len(is_given), np.nan), read.classes
    y[is_given] = read.examples["y"]
    if classes and task == "regression":
        raise ValueError(
            f"{cells.where}: the label column {label!r} has text such as {classes[0]!r:.40}, but regression needs "
            "numbers. Add that text to missing= if it marks unlabelled nodes, or remove task='regression'."
        )
    are_integers = read.examples["y"].dtype.kind == "i"
    if not classes and (task == "classification" or task is None and are_integers):
        y, classes = _common.classes_of(y, is_given)
        if task is None and len(classes) > _classes.MOST:
            raise ValueError(
                f"{cells.where}: the label column {label!r} has {len(classes)} different integers, which may be "
                "classes or regression targets. Give task='classification' or task='regression'."
            )
        if task is None and len(classes) > 2 and classes[0] == "-1":
            raise ValueError(
                f"{cells.where}: -1 in the column {label!r} may be a class, or mean that a node has no label. Add '-1' "
                "to missing= if it marks unlabelled nodes, or give task='classification' if it is a class."
            )
    meaning = f"{len(classes)} classes, {classes!r:.100}" if classes else "regression targets"
    messages.note(
        f"{cells.where}: the label column {label!r} has {meaning}. {is_given.sum():,} of {len(y):,} nodes are labelled."
    )
    return y, classes


def _split(cells: _cells.Cells, part: str, missing: Sequence[Any]) -> dict[str, np.ndarray]:
    written = _names.words(cells, part)
    folded = [_cells.folded(word) for word in written]
    masks = {name: np.isin(folded, words) for name, words in _common.PARTS.items()}
    is_other = _is_given(written, missing) & ~np.any(list(masks.values()), axis=0)
    if is_other.any():
        raise cells.error(
            part,
            is_other,
            ", which is not the name of a split; write train, validation or test, or leave the cell empty.",
        )
    return {name: mask for name, mask in masks.items() if mask.any()}
