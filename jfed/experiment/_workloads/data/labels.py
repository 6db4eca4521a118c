"""Gives all parts of a comparison's data the same numbers for the same classes, by the rules of `jfed.data._classes`.

The labels of a table are numbered from 0. Those of arrays keep their values, unless they are words or have signs.

Arrays keep even their words and signs if the user or the method gives a `loss`, `metrics`, `evaluate` or `work`. The
labels of arrays beside a table are class numbers if all can be these, and else labels; text is always a label. Integers
in arrays are a regression if the `metric` is that of a regression, which then refuses -100.

If `train` is a function, seed 0 decides the classes. A class that only a further set of `tests=` has is refused.

Notation: E examples.
"""

import functools
from collections.abc import Callable, Collection, Mapping, Sequence
from typing import TYPE_CHECKING, Any

import jax.numpy as jnp
import numpy as np

from jfed import data, graphs, messages
from jfed._base import _validate
from jfed._training import _labels
from jfed._training._linked import store_of
from jfed.core import Population, Tree
from jfed.data import _classes
from jfed.data._tables import _cells
from jfed.experiment import _by_name, _spelling
from jfed.experiment._by_name import Values
from jfed.experiment._workloads.clients import examples_of
from jfed.experiment._workloads.data import alignment

if TYPE_CHECKING:
    from jfed.data.table import Table
    from jfed.experiment._workloads.request import Request

_OF_AMOUNTS = ("rmse", "mse", "mae", "r2")


def leaf(part: Any) -> Any:
    """The labels of examples or of a population; None if this process cannot read any."""
    examples = examples_of(part)
    y = examples.get("y") if isinstance(examples, Mapping) else None
    return y if hasattr(y, "dtype") and getattr(y, "is_fully_addressable", True) else None


def declared(train: Any) -> list[str]:
    """The classes that the labels of examples declare, if they are a `pandas.Categorical`."""
    return _classes.declared(train.get("y")) if isinstance(train, Mapping) else []


def tested(options: Values) -> dict[str, Tree]:
    """The test and validation examples with labels among the options of a cell, each by its place in the call."""
    sets = options["tests"] if isinstance(options.get("tests"), Mapping) else {}
    parts = {name: options.get(name) for name in ("test", "validation")}
    parts |= {f"tests[{name!r}]": part for name, part in sets.items()}
    return {name: part for name, part in parts.items() if leaf(part) is not None}


def of_table(table: "Table", test: Any, *, is_declared: bool) -> tuple[Tree, Any, list[str]]:
    """Numbers the classes of a table and of its test set; a class that the table names needs no row.

    Args:
      table: the training set.
      test: a second table, arrays, a share or None.
      is_declared: whether the user has said that the labels are classes.

    Returns:
      The examples of the table, the test set in the form that it had, and the names of the classes.
    """

    def order(names: set[str]) -> list[str]:
        if table.classes:
            return [name for name in table.classes if name in names] + sorted(names - {*table.classes})
        return (
            sorted(names, key=float) if all(_cells.number(name, ".") is not None for name in names) else sorted(names)
        )

    is_table = isinstance(test, data.Table)
    own = {*_names_in(table.examples["y"], table.classes)}
    of_test = {*_names_in(test.examples["y"], test.classes)} if is_table else set()
    classes, number = _classes.joined("compare(test)", own | {*table.classes}, of_test, order)
    if own - number.keys():
        messages.note(f"Rows with the label {_labels.NO_LABEL} are treated as unlabelled.")
    if not table.classes:
        _note_numbers(classes)
    if len(classes) > 3 and classes == [*map(str, range(-1, len(classes) - 1))] and not (table.classes or is_declared):
        raise ValueError(
            f"compare(train): the label -1 stands beside the classes 0 to {classes[-1]}, so it may be a class or "
            "mean a missing value. If -1 marks unlabelled rows, replace it by -100; if it is a class, give "
            "task='classification'."
        )
    if is_table:
        test = test._replace(examples=_renumbered(test.examples, number, test.classes))
    else:
        test, classes = _like("test", test, classes, has_labels=not table.classes)
    return _renumbered(table.examples, number, table.classes), test, classes


def numbered(request: "Request") -> "Request":
    """The request with class numbers in all its examples, and with the names of its own classes in `data.classes`."""
    options, source = request.options, request.data
    train, parts = options["train"], tested(options)
    store = store_of(examples_of(train))
    if isinstance(train, graphs.Graph) or store is not None:
        return request._replace(data=source._replace(classes=(store.graph if store else train).classes or ()))
    if source.kind != "arrays" and leaf(train) is leaf(source.train):
        read = [leaf(source.test), leaf(source.validation)]
        parts = {name: part for name, part in parts.items() if all(leaf(part) is not one for one in read)}
        changed, classes = _all_like(parts, source.classes, has_labels=source.is_renumbered)
    elif _has_own_functions(request):
        changed, classes = {}, []
    else:
        of_train = functools.partial(_of_function if callable(train) else _of_arrays, request, train, parts)
        inputs = "classes", train, parts, options.get("model"), request.named_metrics
        changed, classes = request.memo.once(inputs, of_train)
    if isinstance(options.get("tests"), Mapping):
        sets = {name: changed.get(f"tests[{name!r}]", part) for name, part in options["tests"].items()}
        options = options | {"tests": sets}
    options = options | {name: part for name, part in changed.items() if name in options}
    shared = options["train"] if train is source.train else source.train
    return request._replace(options=options, data=source._replace(train=shared, classes=classes))


def are_amounts(request: "Request", train: Tree) -> bool:
    """Whether the metric says that the whole numbers in arrays are the targets of a regression."""
    y = leaf(train)
    is_asked = isinstance(request.metric, str) and request.metric in _OF_AMOUNTS
    if not is_asked or request.data.kind != "arrays" or y is None or _has_own_functions(request):
        return False
    return y.ndim == 1 and y.dtype.kind in "iuf" and not np.any(np.asarray(y) % 1) and not np.isin(y, (0, 1)).all()


def _has_own_functions(request: "Request") -> bool:
    """Whether the user or the method has a function that may expect the labels as the user has them."""
    work = request.usual.get("work")
    has_own_work = request.options.get("work") is not None or (work is not None and "loss" not in _by_name.takes(work))
    return has_own_work or any(request.values.get(name) is not None for name in ("loss", "metrics", "evaluate"))


def _of_function(request: "Request", train: Callable, parts: Mapping[str, Tree]) -> tuple[dict[str, Any], list[str]]:
    """`_of_arrays` for a function from the number of a seed to its clients; seed 0 decides the classes."""
    first = train(0)
    changed, classes = _of_arrays(request, first, parts) if isinstance(first, Population) else ({}, [])

    def of_seed(seed: int) -> Population:
        population = train(seed)
        if classes:
            return _like("train", population, classes, has_labels=True)[0]
        return _of_arrays(request, population, {})[0].get("train", population)

    return changed | {"train": train if changed.get("train", first) is first else of_seed}, classes


def _of_arrays(request: "Request", train: Tree, parts: Mapping[str, Tree]) -> tuple[dict[str, Tree], list[str]]:
    """Returns the parts with class numbers, and the names of the classes unless labels keep their values."""
    if leaf(train) is None:
        return {}, []
    y, every = np.asarray(leaf(train)), {"train": train, **parts}
    if y.ndim != 1:
        change = _as_bits if _are_signs(y) else _without_void if _has_void(y) else None
        return {name: change(part) for name, part in every.items() if change}, []
    if are_amounts(request, train):
        return {name: _as_amounts(f"compare({name})", part, y) for name, part in every.items()}, []
    if y.dtype.kind not in "biuOSU" and not (np.isin(y, (-1, 0, 1)) | (y != y)).all():
        return {}, []
    names = _names_in(y)
    classes = _classes.in_order(_classes.without_none(names)) if y.dtype.kind in "OSU" else _classes.signed(names)
    if classes:
        classes = alignment.placed(classes, request.data.declared_classes)
        _note_numbers(classes)
        return _all_like(every, classes, has_labels=True)
    # A user's model may have a single logit, whose loss takes 0 and 1 of any type.
    model = request.options.get("model")
    needs_integers = model is None or (isinstance(model, str) and not _spelling.is_own(model))
    if y.dtype.kind not in "iu" and (not needs_integers or "-1" in names):
        return {}, []
    of_parts = {name: _names_in(leaf(part)) for name, part in parts.items() if leaf(part).ndim == 1}
    _classes.refuse_minus_one("compare(train)", [names, *of_parts.values()])
    _report_amounts(request, [name for name in names if name and int(name) >= 0], len(y))
    return {
        name: _as_integers(f"compare({name})", every[name], own, names)
        for name, own in ({"train": names} | of_parts).items()
        if needs_integers or leaf(every[name]).dtype.kind in "iu"
    }, []


def _are_signs(y: np.ndarray) -> bool:
    """Whether labels [E, ...] are -1 and 1. Without any 0, -1 is the negative class and no padding."""
    if y.dtype.kind not in "if" or np.any(y[:1] == 0) or np.any(y[:1] > 1):
        return False
    return _classes.signed(_names_in(y)) == ["-1", "1"]


def _has_void(y: np.ndarray) -> bool:
    """Whether masks [E, H, W, ...] mark pixels without a label by 255, as those in files may; it warns if they do."""
    if y.ndim < 3 or y.dtype.kind not in "iu" or y.max(initial=0) != _classes.VOID:
        return False
    values = {*np.flatnonzero(np.bincount(y[y >= 0].astype(np.uint8))).tolist()}
    if _classes.VOID - 1 in values or not _classes.has_void(values):
        return False
    messages.warn(
        messages.DoubtfulData,
        f"compare(train): the mask value {_classes.VOID} is read as no label, as in Pascal VOC, so these pixels are "
        "ignored",
        f"If that is right, replace {_classes.VOID} by {_labels.NO_LABEL}; if it is a class, number the classes "
        "consecutively from 0",
    )
    return True


def _without_void(part: Tree) -> Tree:
    y = np.asarray(leaf(part))
    return _with_labels(part, np.where(y == _classes.VOID, np.int32(_labels.NO_LABEL), y).astype(np.int32))


def _as_bits(part: Tree) -> Tree:
    y = np.asarray(leaf(part))
    return part if np.any(y == 0) else _with_labels(part, np.where(y == -1, 0, y).astype(y.dtype))


def _as_amounts(where: str, part: Tree, of_train: np.ndarray) -> Tree:
    y = np.asarray(leaf(part))
    has_marks = y.dtype.kind == "i" and np.any(y == _labels.NO_LABEL)
    if has_marks and not np.any((of_train < -1) & (of_train != _labels.NO_LABEL)):
        raise ValueError(
            f"{where}: the label {_labels.NO_LABEL} marks unlabelled examples, which a regression cannot skip. Remove "
            f"these examples, or give the labels as y.astype('float32') if {_labels.NO_LABEL} is a real target."
        )
    return _with_labels(part, y.astype(np.float32))


def _as_integers(where: str, part: Tree, own: Sequence[str], of_train: Sequence[str]) -> Tree:
    """Makes integers of labels that are class numbers in another type; `own` are the different ones."""
    labels, known = _classes.without_none(own), [name for name in of_train if name and int(name) >= 0]
    spelled = {label: _classes.spelling(label) for label in labels}
    if words := sorted(label for label in labels if not _classes.WHOLE.fullmatch(spelled[label])):
        if leaf(part).dtype.kind in "OSU":
            raise ValueError(
                f"{where}: these data have the label {words[0]!r}, but the training set has numeric labels. Use the "
                "same labels in both sets."
            )
        return part
    places = _classes.numbers(labels, known) if "-1" in of_train else _classes.matched(where, labels, known)
    number = {label: int(known[i]) for label, i in places.items()}
    new = {label for label in labels - number.keys() if int(spelled[label]) >= 0}
    _classes.report_new(where, new, {*map(str, number.values())}, known)
    if leaf(part).dtype.kind in "iu" and "-1" not in number:
        return part
    return _renumbered(part, {label: int(spelled[label]) for label in labels} | number)


def _report_amounts(request: "Request", labels: Sequence[str], count: int) -> None:
    """Reports sorted integer labels that hardly repeat, since they may be the targets of a regression.

    This is a note if the user has chosen a model or a metric, and else an error.
    """
    if len(labels) <= max(_classes.MOST, count / 4) or int(labels[-1]) <= 2 * len(labels):
        return
    found = f"compare(train): the {count:,} labels have {len(labels):,} different values up to {labels[-1]}"
    fix = "Give metric='rmse' if the labels are the targets of a regression"
    if request.options.get("model") is None and request.metric is None and not request.named_metrics:
        raise ValueError(
            f"{found}, so they may be classes or amounts. {fix}, or metric='accuracy' if they are classes."
        )
    messages.note(f"{found}, and each value is treated as a class. {fix}.")


def _all_like(
    parts: Mapping[str, Tree], classes: Sequence[str], *, has_labels: bool
) -> tuple[dict[str, Tree], list[str]]:
    changed, classes = {}, list(classes)
    for name, part in parts.items() if classes else ():
        changed[name], classes = _like(name, part, classes, has_labels=has_labels)
    return changed, classes


def _like(name: str, part: Any, classes: list[str], *, has_labels: bool) -> tuple[Any, list[str]]:
    """Numbers the labels of arrays as those of the training set are.

    Args:
      name: of the part, for messages.
      part: examples or a population; anything else stays as it is.
      classes: the names of the classes so far.
      has_labels: whether numbers in arrays are labels, and not the numbers of classes.

    Returns:
      The part, and the classes followed by those that only it has.
    """
    y, where = leaf(part), f"compare({name})"
    are_numbers = y is not None and y.dtype.kind not in "OSU"
    if y is None or y.ndim != 1:
        return part, classes
    if are_numbers and not has_labels:
        _check_numbers(where, y, classes)
        return part, classes
    own = _names_in(y)
    number = _classes.matched(where, own, classes)
    labels = {*own} - ({"", "-1", str(_labels.NO_LABEL)} - number.keys())
    new = labels - number.keys()
    if are_numbers and labels <= {*map(str, range(len(classes)))} and (new or not _classes.signed(classes)):
        _report_numbers(where, labels, number)
        if y.dtype.kind in "iu":
            return part, classes
        return _renumbered(part, {label: int(label) for label in labels}), classes
    _classes.report_new(where, new, {classes[i] for i in number.values()}, classes)
    added = _classes.in_order(new)
    return _renumbered(part, number | {label: len(classes) + i for i, label in enumerate(added)}), classes + added


def _check_numbers(where: str, y: Any, classes: Sequence[str]) -> None:
    """Refuses a class number beyond the classes that the training set names."""
    if classes and len(y) and (largest := np.max(y)) >= len(classes):
        raise ValueError(
            f"{where}: these data have the class number {largest}, but the training classes "
            f"{_validate.shown(list(classes))} are numbered 0 to {len(classes) - 1}. Number the classes from 0 in "
            "that order, or give the labels as text."
        )


def _report_numbers(where: str, values: set[str], number: Mapping[str, int]) -> None:
    """Says that the values in arrays are class numbers; `number` has the class of those that are labels too."""
    if new := values - number.keys():
        messages.note(
            f"{where}: {min(new)} is not a label of the training set, so the values of 'y' are read as class indices, "
            "counted from 0."
        )
    elif any(int(value) != number[value] for value in values):
        raise ValueError(
            f"{where}: the values {_validate.shown(_classes.in_order(values))} may be class indices from 0, or the "
            "labels of other classes. Give the labels as text, as in y.astype(str) if the values are labels."
        )


def _distinct(y: Any) -> tuple[np.ndarray, np.ndarray]:
    """Labels in a type that can be sorted, and the different ones."""
    y = np.asarray(y)
    if y.dtype.kind in "OS":
        y = np.array([_classes.name_of(one) for one in y.tolist()])
    y = y.astype(np.int32) if y.dtype == bool else y
    return y, np.unique(y, return_counts=True)[0]  # with counts numpy sorts, which is faster here than its hashing


def _names_in(y: Any, words: Sequence[str] = ()) -> list[str]:
    """The different labels; `words` are those that the numbers stand for."""
    values = _distinct(y)[1]
    if words:
        return [words[value] if value >= 0 else "" for value in values]
    return ["" if _labels.is_gap(value) else _classes.name_of(str(value)) for value in values]


def _renumbered(part: Tree, number: Mapping[str, int], words: Sequence[str] = ()) -> Tree:
    """Examples or a population with the number of each label; one without a number is none."""
    y, values = _distinct(leaf(part))
    numbers = np.array([number.get(name, _labels.NO_LABEL) for name in _names_in(values, words)], np.int32)
    return _with_labels(part, numbers[np.searchsorted(values, y)])


def _with_labels(part: Tree, y: np.ndarray) -> Tree:
    if np.array_equal(leaf(part), y) and leaf(part).dtype.kind == y.dtype.kind:
        return part
    if isinstance(part, Population):
        return part._replace(examples={**part.examples, "y": jnp.asarray(y)})
    return {**part, "y": y}


def _note_numbers(classes: Collection[str]) -> None:
    if list(classes) != [*map(str, range(len(classes)))]:
        messages.note(f"the labels {_validate.shown(list(classes))} become the classes 0 to {len(classes) - 1}")
