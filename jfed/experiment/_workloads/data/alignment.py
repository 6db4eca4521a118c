"""Applies an encoding to other data: columns and classes are matched by their names, and never by their places.

This serves every test and validation set, and the data of a run that starts from a kept model. Data that have the
encoding already stay the objects that they are. Only columns without names are taken by position.

Notation: E examples, F features.
"""

import math
import os
from collections.abc import Mapping, Sequence
from typing import TYPE_CHECKING, Any

import jax.numpy as jnp
import numpy as np

from jfed import data, messages
from jfed._base import _validate
from jfed._training import _columns, _labels
from jfed.core import Population
from jfed.data import _classes, _hugging_face
from jfed.data._tables import _cells, _spellings
from jfed.experiment._workloads.clients import examples_of
from jfed.experiment._workloads.data import encoding, frames
from jfed.experiment._workloads.data.record import Data

if TYPE_CHECKING:  # the readers load on first use
    from jfed.data.table import Rules, Table

OF_START = "compare(start_from)"


def rules_of_frame(examples: Any) -> "Rules | None":
    """The rules of examples whose inputs are a frame of numbers; no mean fills a missing value."""
    from jfed.data.table import MISSING, Rules

    names = list(frames.columns(examples))
    if not names or len({*names}) < len(names):
        return None
    return Rules(frames.label_of(examples), None, {"x": names}, dict.fromkeys(names, math.nan), [], [], [*MISSING])


def recoded(where: str, table: "Table", rules: "Rules | None") -> "Table":
    """A table with the features of other rules; its labels and clients stay."""
    from jfed.data._tables import _decoding

    own = table.rules
    if rules is None or own is None or "x" not in table.examples or "x" not in rules.parties:
        return table
    wanted = own._replace(parties=rules.parties, columns=rules.columns, gaps=rules.gaps)
    if wanted == own or _are_by_place(table.names["x"], encoding.features_of(rules)):
        return table
    _check_columns(where, own.parties["x"], rules.parties["x"])
    x = _encoded(where, _decoding.features(where, table), wanted)
    return table._replace(examples={**table.examples, "x": x}, names={"x": encoding.features_of(rules)}, rules=wanted)


def unless_alike(where: str, table: "Table", rules: "Rules | None") -> "Table":
    """`recoded` for a table that the user has read, and may have scaled: it stays if its features are the same."""
    is_alike = rules is None or table.names.get("x") == encoding.features_of(rules)
    return table if is_alike else recoded(where, table, rules)


def inputs(where: str, examples: Any, rules: "Rules | None") -> Any:
    """Examples whose "x" is a frame, with the features of some rules; any other value stays as it is.

    The frame has the columns of the table, or its features, also under the names of `pandas.get_dummies`.
    """
    own = list(frames.columns(examples))
    if rules is None or not own or "x" not in rules.parties:
        return examples
    frame, wanted = examples["x"].set_axis(own, axis=1), encoding.features_of(rules)
    categories = {column: words for column, words in rules.columns.items() if isinstance(words, list)}
    dummies = {f"{column}_{word}": f"{column}={word}" for column, words in categories.items() for word in words}
    names = [name if name in wanted else dummies.get(name, name) for name in own]
    if frames.are_numbers(frame) and (names == wanted or _are_by_place(names, wanted)):
        return examples
    if {*names} & {*wanted} - {*rules.columns}:
        _check_columns(where, names, wanted)
        return dict(examples) | {"x": frames.numbers(frame.set_axis(names, axis=1)[wanted].astype(np.float32))}
    _check_columns(where, own, rules.parties["x"])
    return dict(examples) | {"x": _encoded(where, frame, rules)}


def like_arrays(where: str, part: Any, train: Any) -> Any:
    """A further set with the columns and classes that training arrays remember, as those of `read_table` do."""
    wanted, examples = remembered(train, "x"), examples_of(part)
    if not wanted or not isinstance(examples, Mapping):
        return part
    own, x = frames.columns(examples) or remembered(part, "x"), examples.get("x")
    changed = {}
    if own and own != wanted and {*own} & {*wanted} and not _are_by_place(own, wanted):
        _check_columns(where, own, wanted)
        changed["x"] = np.asarray(frames.numbers(x))[:, [own.index(name) for name in wanted]]
    classes, own_classes = remembered(train, "y"), remembered(part, "y")
    if classes and own_classes and own_classes != classes[: len(own_classes)]:
        number, y = _classes.numbers(own_classes, classes), np.asarray(examples["y"])
        if not number.keys().isdisjoint(own_classes) and classes != own_classes[: len(classes)]:
            if new := [name for name in own_classes if name not in number]:
                raise ValueError(
                    f"{where}: these data have the class {new[0]!r}, which the training table lacks. Remove the rows "
                    "of this class from the file, or spell the class as in the training table, and read the file again."
                )
            changed["y"] = np.where(y < 0, y, np.array([number[name] for name in own_classes], y.dtype)[y.clip(0)])
    if not changed:
        return part
    if isinstance(part, Population):
        return part._replace(examples={**examples, **{leaf: jnp.asarray(one) for leaf, one in changed.items()}})
    return {**examples, **changed}


def remembered(part: Any, leaf: str) -> list[str]:
    """The names of the columns of "x", or of the classes of "y", if that array remembers them."""
    examples = examples_of(part)
    return _columns.of(examples.get(leaf)).get(leaf, []) if isinstance(examples, Mapping) else []


def is_table(part: Any) -> bool:
    """Whether a part of the data has inputs and labels in its columns."""
    if isinstance(part, str | os.PathLike):
        return os.path.isfile(os.path.expanduser(part))
    return frames.is_frame(part) or isinstance(part, data.Table) or _hugging_face.is_table(part)


def second_table(where: str, part: Any, rules: "Rules", **form: Any) -> "Table":
    """A part for which `is_table` holds, with the features of some rules; `form` says how a file is written."""
    if isinstance(part, data.Table):
        return unless_alike(where, part, rules)
    if isinstance(part, str | os.PathLike):
        return with_any_column(where, data.read_table(part, like=rules, **form))
    frame = _hugging_face.frame_of(part) if _hugging_face.is_table(part) else part
    return with_any_column(where, data.read_table(frame, like=rules))


def with_any_column(where: str, table: "Table") -> "Table":
    """Refuses a second table in which no column has a value, since a model would give all its rows one prediction."""
    columns = list(table.rules.columns) if table.rules else []
    rows = len(next(iter(table.examples.values())))
    if columns and all(table.missing.get(name) == rows for name in columns):
        raise ValueError(
            f"{where}: this table has no known value in any of the columns {_validate.shown(columns)}. Give its "
            "columns the same names as in the training table."
        )
    return table


def further(where: str, part: Any, rules: "Rules | None", *, has_table: bool, **form: Any) -> Any:
    """A further test or validation set as examples; `has_table` tells whether the training data are a table."""
    from jfed.data._tables import _decoding

    if rules is None or not has_table or not is_table(part):
        return inputs(where, part, rules)
    table = second_table(where, part, rules._replace(client=None), **form)
    if "y" not in table.examples:
        raise ValueError(
            f"{where}: this table lacks the label column {rules.label!r}. Give a table that has this column."
        )
    # Classes as text, since numbers may be labels or the numbers of classes.
    return {"x": table.examples["x"], "y": _decoding.labels(table).astype(str if rules.classes else np.float32)}


def placed(own: Sequence[str], kept: Sequence[str]) -> list[str]:
    """The classes of data for a kept model: each keeps its logit, and if all are new they take the first logits."""
    if not kept or not own:
        return list(own)
    number = _classes.numbers(own, kept)
    new, free = [name for name in own if name not in number], sorted({*range(len(kept))} - {*number.values()})
    if len(new) > len(free):
        raise ValueError(
            f"{OF_START}: the labels have the class {new[0]!r}, but the saved model has logits only for "
            f"{_validate.shown(list(kept))}. Spell the labels as the model's classes, or remove the examples of new "
            "classes."
        )
    if new:
        if number:
            raise ValueError(
                f"{OF_START}: the labels have the new class {new[0]!r}, and lack the model's class {kept[free[0]]!r}. "
                "Spell the label as the model's class whose logit it is to take, or remove its examples."
            )
        messages.note(
            f"{OF_START}: the new class {new[0]!r} takes the logit of the model's class {kept[free[0]]!r}, since the "
            "saved model knows none of the classes in the data."
        )
    by_place = {place: name for name, place in (number | dict(zip(new, free, strict=False))).items()}
    return [by_place.get(place, name) for place, name in enumerate(kept)]


def with_classes(whole: Data, classes: Sequence[str]) -> Data:
    """The data with other numbers of their classes; `classes` has all those that have an example."""
    if list(classes) == list(whole.classes):
        return whole._replace(declared_classes=classes)
    place = np.array([classes.index(name) if name in classes else _labels.NO_LABEL for name in whole.classes])

    def renumbered(part: Any) -> Any:
        examples = examples_of(part)
        if not isinstance(examples, Mapping) or np.asarray(examples.get("y")).dtype.kind not in "biuf":
            return part
        y = np.asarray(examples["y"])
        if y.ndim == 2 and whole.kind == "images":  # a column of 0 and 1 for each class
            columns = np.zeros((len(y), len(classes)), y.dtype)
            columns[:, place[place >= 0]] = y[:, place >= 0]
            y = columns
        else:
            is_class = (y >= 0) & (y < len(place))
            y = np.where(is_class, place[np.where(is_class, y, 0).astype(int)], y).astype(y.dtype)
        if isinstance(part, Population):
            return part._replace(examples={**examples, "y": jnp.asarray(y)})
        return {**examples, "y": y}

    parts = {name: renumbered(getattr(whole, name)) for name in ("train", "test", "own_test", "validation", "public")}
    rules = whole.rules and whole.rules._replace(classes=list(classes))
    return whole._replace(classes=classes, declared_classes=classes, rules=rules, **parts)


def with_prior(whole: Data, prior: encoding.Prior) -> Data:
    """Numbers the classes as the runs that are resumed did, or else as the model to start from does."""
    begun, kept = prior.begun, prior.kept.classes
    if begun is not None and not whole.classes:  # the words in arrays are numbered later
        return whole._replace(declared_classes=begun.classes)
    if begun is not None and isinstance(whole.declared_classes, _spellings.Numbered):
        name_of = {str(number): name for number, name in enumerate(whole.declared_classes)}
        if {*begun.classes} <= name_of.keys() and not {*begun.classes} <= {*whole.classes}:  # as releases read them
            begun = begun._replace(classes=[name_of[number] for number in begun.classes])
    if begun is not None and begun.classes and list(begun.classes) != list(whole.classes):
        y = np.asarray(examples_of(whole.train)["y"])
        used = whole.classes if y.ndim != 1 else [whole.classes[i] for i in np.unique(y[y >= 0])]
        if {*used} <= {*begun.classes} and ({*begun.classes} <= {*whole.classes} or kept):
            return with_classes(whole, list(begun.classes))
    if not kept:
        return whole
    return with_classes(whole, placed(whole.classes, kept)) if whole.classes else whole._replace(declared_classes=kept)


def _are_by_place(own: Sequence[str], wanted: Sequence[str]) -> bool:
    """Whether one side has only the numbers that pandas gives to columns without a header."""
    if len(own) != len(wanted) or {*own} == {*wanted}:
        return False
    if all(name.isdecimal() for name in (*own, *wanted)):
        return all(list(names) == sorted(names, key=int) for names in (own, wanted))
    return {*own}.isdisjoint(wanted) and [*map(str, range(len(own)))] in (list(own), list(wanted))


def _check_columns(where: str, own: Sequence[str], wanted: Sequence[str]) -> None:
    if absent := [name for name in wanted if name not in own]:
        raise ValueError(
            f"{where}: the data lack the column {absent[0]!r}, which the model reads. Add a column of exactly this "
            "name."
        )
    if twice := [name for name in wanted if list(own).count(name) > 1]:
        raise ValueError(f"{where}: {twice[0]!r} names two columns. Give each column a name of its own.")
    if unused := [name for name in own if name not in wanted]:
        messages.note(f"{where}: the model has no input for the columns {_validate.shown(unused)}, which are left out.")


def _encoded(where: str, frame: Any, rules: "Rules") -> np.ndarray:
    """The features [E, F] of a frame that has the columns of the rules."""
    cells = _cells.Cells(where, frame[rules.parties["x"]].set_axis(range(1, len(frame) + 1)), "row")
    return data.read_table(cells, like=rules).examples["x"]
