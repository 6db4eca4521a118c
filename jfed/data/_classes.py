"""Which labels are classes, which mean none, and how test sets and options name the classes of the training set.

All readers and `run.compare` ask here. A label is compared as text, as `name_of` spells it; the number of a class is
its place in the list of names. `jfed._training._labels` has the rules for such numbers in a loss.

Labels such as 1, 1.0, +1, 01 and True, or Cat and cat, are one class in different parts. Labels that each have their
opposite, as -1/+1 or -2 to 2 do, are classes, also in columns [E, L] of -1/+1. -100 is a class in a table beside a
label below -1 or in -100, 0, 100, and as the name of a folder.
"""

import re
from collections import Counter
from collections.abc import Callable, Collection, Iterable, Sequence, Set
from typing import Any

from jfed import messages
from jfed._base import _validate
from jfed._training import _labels
from jfed.data._tables import _cells, _names

VOID = 255  # in the masks of Pascal VOC and Cityscapes

MOST = 20
"""More different whole numbers in a column may as well be amounts."""

WHOLE = re.compile(r"-?\d{1,100}")

AS_LABEL = "label:"
"""Marks a value of an option as a label, as in `target=label:2`; a bare number may be that of a class."""

_NO_LABEL = str(_labels.NO_LABEL)
_SIGNS, _BITS = {"-1", "1"}, {"0", "1"}
_TRUTHS = {"false": "0", "true": "1"}


def name_of(cell: Any) -> str:
    """The name of a class: "1.0", as pandas writes 1 in a column with missing values, is "1"."""
    name = _names.word(cell)
    if whole := re.fullmatch(r"([-+]?\d{1,100})\.0+", name):  # a float would round a long id
        return str(int(whole[1]))
    value = _cells.number(name, ".")
    is_plain = re.fullmatch(r"[-+]?\d+([eE]\d+)?", name)  # 2E1 is a code; programs write 2e+01
    return str(int(value)) if value is not None and value % 1 == 0 and not is_plain else name


def spelling(label: Any) -> str:
    """A normal form of a label, which is the same however a program or a person spells it.

    >>> [spelling(label) for label in (1.0, "+1", "01", True, " Cat")]
    ['1', '1', '1', '1', 'cat']
    """
    name = _cells.folded(name_of(str(label) if isinstance(label, bool) else label))
    return str(int(name)) if WHOLE.fullmatch(name.removeprefix("+")) and name[:2] != "+-" else _TRUTHS.get(name, name)


def in_order(names: Collection[str]) -> list[str]:
    """Sorts names as numbers if all are whole numbers, and else as text."""
    return sorted(sorted(names), key=int) if all(map(WHOLE.fullmatch, names)) else sorted(names)


def declared(column: Any, missing: Collection[str] = ()) -> list[str]:
    """The classes that a `pandas.Categorical` of words declares, without those that mean a missing value; else none."""
    categories = getattr(getattr(column, "dtype", None), "categories", None)
    if categories is None or not all(isinstance(one, str) for one in categories):
        return []
    names = [name for name in dict.fromkeys(map(_names.word, categories)) if name.casefold() not in {"", *missing}]
    are_numbers = all(_cells.number(name, ".") is not None for name in names)
    if are_numbers and names == sorted(names, key=float):
        return []
    if are_numbers and names == sorted(names) and not column.dtype.ordered:  # as astype("category") orders them
        return []
    return [name for name in names if name in without_none(names)]


def without_none(labels: Collection[str]) -> set[str]:
    """The labels but the empty one and -100, which is a class only beside a label below -1, or in -100, 0, 100."""
    others = {*labels} - {"", _NO_LABEL}
    has_negatives = any(WHOLE.fullmatch(label) and int(label) < -1 for label in others)
    return {*labels} - {""} if has_negatives or others - {"0"} == {"100"} else others


def signed(labels: Collection[str]) -> list[str]:
    """The classes of arrays in which each label has its opposite, as -1 and 1 or -2 to 2 do; else none.

    -1, 0 and 1 may as well be two classes and a mark for no label.
    """
    own = {*labels} - {"", "" if "100" in labels else _NO_LABEL}
    if own == _SIGNS | _BITS or not all(map(WHOLE.fullmatch, own)):
        return []
    values = {*map(int, own)}
    return in_order(own) if len(values) > 1 and values == {-value for value in values} else []


def refuse_minus_one(where: Any, parts: Iterable[Collection[str]]) -> None:
    """Refuses the labels of some parts if they may be three classes, or two and none, and no part lacks -1."""
    of_parts = [*map(without_none, parts)]
    if _SIGNS | _BITS in of_parts and _BITS not in of_parts and set[str]().union(*of_parts) == _SIGNS | _BITS:
        raise ValueError(
            f"{where}: the labels are -1, 0 and 1, so -1 may be a class or mean no label. If it is a class, add 1 "
            "to all labels; if it marks unlabelled examples, write -100 instead."
        )


def numbers(labels: Collection[str], classes: Sequence[str]) -> dict[str, int]:
    """The number of each label that names a class: exactly, or in a spelling that fits no other class."""
    exact = {name: i for i, name in enumerate(classes)}
    spellings = [*map(spelling, classes)]
    counts = Counter(spellings)
    loose = {name: i for i, name in enumerate(spellings) if counts[name] == 1}
    found = {label: exact[label] if label in exact else loose.get(spelling(label)) for label in labels}
    return {label: i for label, i in found.items() if i is not None}


def matched(where: Any, labels: Collection[str], classes: Sequence[str]) -> dict[str, int]:
    """Finds the labels of a test set among the training set's classes; -1 and 1 in one are 0 and 1 in the other.

    Args:
      where: the test set, for a note.
      labels: its different labels.
      classes: the names of the classes.

    Returns:
      The number of each label that names a class.
    """
    number, own = numbers(labels, classes), without_none(labels)
    spellings = [{*map(spelling, names)} for names in (own, classes)]
    if len(classes) != 2 or spellings not in ([_SIGNS, _BITS], [_BITS, _SIGNS]):
        return number
    negative = 1 - numbers(["1"], classes)["1"]
    others = own - number.keys()
    messages.note(
        f"{where}: the label {min(others)} is read as the training set's {classes[negative]}, because one set has the "
        "labels -1 and 1, and the other 0 and 1."
    )
    return number | dict.fromkeys(others, negative)


def joined(
    where: Any,
    train: Set[str],
    test: Set[str],
    order: Callable[[set[str]], list[str]] = in_order,
    *,
    are_folders: bool = False,
) -> tuple[list[str], dict[str, int]]:
    """Finds the classes of a training and a test set; a label that only the test set has is a class too.

    Args:
      where: the test set, for messages.
      train: the different labels of the training set.
      test: those of the test set.
      order: sorts the names of the classes.
      are_folders: whether the labels are the names of folders, so that -100 is a class too.

    Returns:
      The names of the classes, and the number of each label that is one.
    """
    classes_among = set if are_folders else without_none
    known = order(classes_among(train))
    same = {label: known[i] for label, i in matched(where, test, known).items()}
    # A set that has both "a" and "A" tells classes apart by their spelling.
    is_exact = len({*map(spelling, known)}) < len(known)
    same = {label: name for label, name in same.items() if label == name or not (is_exact or name in test)}
    new = classes_among({*train, *test}) - {*known, *same}
    report_new(where, new, {*same.values()}, known)
    classes = order({*known, *new})
    number = {name: i for i, name in enumerate(classes)}
    return classes, number | {label: number[name] for label, name in same.items()}


def report_new(where: Any, new: Set[str], shared: Set[str], classes: Collection[str]) -> None:
    """Names the labels that only a test set has, and refuses them if they may be other names of classes it lacks.

    Args:
      where: the test set.
      new: its labels that are no class of the training set.
      shared: the classes of the training set that it has.
      classes: all of the training set.
    """
    if not new:
        return
    absent = {*classes} - shared
    found = f"{where}: no training example has the labels {_validate.shown(in_order(new))}"
    are_rare_tokens = len(new) > MOST and all(map(WHOLE.fullmatch, new))
    if absent and ((len(new) >= len(absent) and not are_rare_tokens) or not shared or new == {"0"}):
        found += f", and no example here has {_validate.shown(in_order(absent))}"
        raise ValueError(
            f"{found}. Write the same classes the same way in both data sets, or remove the examples of new classes."
        )
    messages.note(f"{found}, so the model cannot learn to predict them.")


def named(where: str, groups: Sequence[Sequence[Any]], classes: Sequence[str]) -> list[list[Any]]:
    """Finds the classes that an option names: by their numbers if all its values can be these, else by labels.

    A word is a label, and so are the numbers beside it. "label:2" is always a label, as in `--tasks label:1,2 3,4`. A
    bare number that has two readings is refused.

    Args:
      where: the option, for messages.
      groups: its values, such as those of each task.
      classes: the names of the classes; empty if each label is its own number.

    Returns:
      The numbers of the classes in each group.

    >>> named("f", [["label:2"], [1]], ["1", "2"]), named("f", [[0], [1]], ["1", "2"])
    ([[1], [0]], [[0], [1]])
    """
    given = [one for group in groups for one in group]
    if not classes:
        return [[int(_label(one)) if WHOLE.fullmatch(_label(one)) else one for one in group] for group in groups]
    number = numbers([*map(_label, given)], classes)
    unknown = [label for label in map(_label, given) if label not in number]
    by_label = [] if unknown else [[number[_label(one)] for one in group] for group in groups]
    if all(_validate.is_whole(one) and one < len(classes) for one in given):
        if by_label and [*map(set, by_label)] != [*map(set, groups)]:
            raise _two_readings(where, next(one for one in given if number[_label(one)] != one), classes)
        return [*map(list, groups)]
    if unknown:
        raise ValueError(
            f"{where}: {unknown[0]} is not a label of the data. Give only labels out of "
            f"{_validate.shown(list(classes))}, or only class indices from 0 to {len(classes) - 1}."
        )
    return by_label


def _label(value: Any) -> str:
    return str(value).removeprefix(AS_LABEL)


def _two_readings(where: str, value: int, classes: Sequence[str]) -> ValueError:
    return ValueError(
        f"{where}: {value} may be the index of the class with the label {classes[value]}, or the label of "
        f"another class. Write {AS_LABEL}{classes[value]} for the first or {AS_LABEL}{value} for the second, "
        "and give any further classes by their labels too."
    )


def has_void(values: Collection[int]) -> bool:
    """Whether 255 stands beside values of masks that count up, so that it marks pixels without a label."""
    return VOID in values and any(value + 1 in values for value in values)
