"""Hugging Face's and Flower's data sets in a comparison: as images, as a table, or as arrays.

Images and tables are read by the rules of their Parquet files. Other columns, and all that a transform yields, keep
their values. Either all parts have a transform, or none has.
"""

import contextlib
import os
from collections.abc import Iterator, Sequence
from typing import TYPE_CHECKING, Any

import numpy as np

from jfed import data, messages
from jfed._base import _validate
from jfed._storage import _files
from jfed._training import _labels
from jfed.core import Population, Tree
from jfed.data import _hugging_face
from jfed.data._hugging_face import Splits
from jfed.experiment._by_name import Values
from jfed.experiment._workloads.clients import examples_of
from jfed.experiment._workloads.data import pytorch, tables
from jfed.experiment._workloads.data.record import Data

if TYPE_CHECKING:  # the readers load on first use
    from jfed.data.table import Rules

_OF_ALL = ("label", "client", "train_part")
_OF_IMAGES = (*_OF_ALL, "image", "side", "channels", "bits")
_OF_TABLES = (*_OF_ALL, "leave_out", "words", "missing", "task")
_OF_ARRAYS = (*_OF_ALL, "image", "leave_out")
OPTIONS = tuple(dict.fromkeys(_OF_IMAGES + _OF_TABLES))
"""The options of their reader."""

_LABELS = ("label", "labels", "y")
_TESTS = ("test", "validation", "valid", "val")


def is_source(source: Any) -> bool:
    """Whether a value is a data set of either library, or the path of a folder that `save_to_disk` has written."""
    if isinstance(source, str | os.PathLike):
        return _hugging_face.is_saved(_files.located(source))
    return _hugging_face.is_source(source)


def read(
    source: Any, test: Any, options: Values, partitioner: Any = None, kept: "Rules | None" = None
) -> tuple[Any, Any]:
    """Reads the training and the test part.

    Args:
      source: a value for which `is_source` holds.
      test: the same, the name of a part, or anything else that `compare` takes, which stays as it is.
      options: those among `OPTIONS` that are given.
      partitioner: one of flwr-datasets, which makes the clients.
      kept: the rules of a model to start from, whose features a table gets.

    Returns:
      A `data.Images`, a `data.Table` or a `Data` of arrays; and the test examples, unless the first result has them.
    """
    parts = _splits(source)
    train_name = _name("train_part", parts, options.get("train_part", "train"))
    test_part = _test_part(parts, train_name, test)
    train = parts[train_name]
    if partitioner is not None:
        if isinstance(train, list):
            raise ValueError("compare(partition): the data are already divided into clients. Leave out partition.")
        train = _hugging_face.partitioned(partitioner, train)
    if test_part is not None:
        test = None
    chosen = {"train": train} | ({} if test_part is None else {"test": test_part})
    if isinstance(train, list) and options.get("client") is not None:
        raise ValueError(
            "compare(client=...): each data set in the list is already one client, so no column can name the clients. "
            "Leave out `client`."
        )
    ids = [getattr(part, "ids", None) for part in (train, test_part)]
    if None not in ids and ids[0] != ids[1]:
        raise ValueError(
            "compare(test): the partitioners of the test set and the training set have different client ids, so "
            "clients would be tested on the examples of others. Give both data sets unpartitioned, with client=COLUMN."
        )
    if isinstance(test_part, list) and (not isinstance(train, list) or len(train) != len(test_part)):
        raise ValueError(
            "compare(test): the test data are a list with a data set for each client, but the training data are not a "
            "list of the same length. Give a single test set, or two lists of equal length."
        )
    first = _hugging_face.datasets_in(chosen)[0]
    if len({*map(_hugging_face.has_transform, _hugging_face.datasets_in(chosen))}) > 1:
        raise ValueError(
            "compare(test): only some of the data sets have a transform, so their values would differ in scale. Give "
            "every data set a transform, including the test set."
        )
    is_table = _hugging_face.is_table(first)
    if _hugging_face.has_transform(first) or not (_hugging_face.columns_of(first, "Image") or is_table):
        return _as_arrays(chosen, _only(options, _OF_ARRAYS, "arrays")), test
    if is_table:
        table, second = _as_tables(chosen, _only(options, _OF_TABLES, "a table"), kept)
        return table, test if second is None else second
    own = _only(options, _OF_IMAGES, "images")
    return data.read_images(chosen, **own), test


def examples(source: Any, classes: Sequence[str]) -> Tree:
    """Reads a further data set of images or arrays; its labels get the numbers of the training set's named classes."""
    whole, _ = read(source, None, {})
    if isinstance(whole, data.Table):
        raise ValueError(
            "compare: a test, validation or public data set is a table, but the training set is not. Give all data "
            "sets in the same format."
        )
    own = list(whole.classes)
    if not classes or own == [*map(str, range(len(own)))] or own == list(classes[: len(own)]):
        return whole.train
    rows = examples_of(whole.train)
    if new := sorted({own[y] for y in np.unique(rows["y"]) if y >= 0} - {*classes}):
        raise ValueError(
            f"compare: a test, validation or public data set has the class {new[0]!r}, which the training set lacks. "
            "Remove the examples of this class, or spell its name as in the training set."
        )
    numbers = np.array([list(classes).index(name) if name in classes else _labels.NO_LABEL for name in own], np.int32)
    rows = rows | {"y": np.where(rows["y"] >= 0, numbers[np.maximum(rows["y"], 0)], rows["y"])}
    return whole.train._replace(examples=rows) if isinstance(whole.train, Population) else rows


def _splits(source: Any) -> Splits:
    is_path = isinstance(source, str | os.PathLike)
    return _hugging_face.splits(_hugging_face.opened(_files.located(source)) if is_path else source)


def _name(option: str, parts: Splits, name: Any) -> str:
    if str(name) not in parts:
        raise ValueError(
            f"compare({option}): the data set has no split {name!r}. Give one of its splits {list(parts)} as "
            f"`{option}`."
        )
    return str(name)


def _test_part(parts: Splits, train_name: str, test: Any) -> Any:
    """The data set or the list of them to test on; None if there is none, or `test` is a share or arrays."""
    if is_source(test):
        given = _splits(test)
        return given["train"] if len(given) == 1 and "train" in given else given[_name("test", given, "test")]
    if isinstance(test, str) and (test in parts or not _files.located(test).is_file()):
        return parts[_name("test", parts, test)]
    usual = [parts[name] for name in _TESTS if name in parts and name != train_name and _has_labels(parts[name])]
    return usual[0] if usual and test is None else None


def _has_labels(part: Any) -> bool:
    """Whether a part has labels; the test parts of some benchmarks have only -1."""
    dataset = (part[0] if isinstance(part, list) else part).with_format(None)
    return not any(set(dataset[name][:]) == {-1} for name in _hugging_face.columns_of(dataset, "ClassLabel"))


def _only(options: Values, known: Sequence[str], kind: str) -> Values:
    if odd := options.keys() - {*known}:
        raise ValueError(
            f"compare({min(odd)}=...): this option does not apply to these data, which are read as {kind}. Leave out "
            f"{min(odd)}."
        )
    return tables.with_columns({name: x for name, x in options.items() if name not in ("train_part", "task")})


def _label(dataset: Any, columns: Sequence[str], options: Values) -> str:
    """The column that is given, or else the only one with a usual name, or with named classes."""
    named = [name for name in _LABELS if name in columns]
    of_classes = [name for name in _hugging_face.columns_of(dataset, "ClassLabel") if name in columns]
    candidates = [name for name in named or of_classes if name != options.get("client")]
    label = options.get("label", candidates[0] if len(candidates) == 1 else None)
    if label is None:
        raise ValueError(
            "compare: it is not clear which column of the data set to predict. Give one of "
            f"{candidates or list(columns)} as `label`."
        )
    if label not in columns:
        raise ValueError(f"compare(label={label!r}): the data set has no such column. Choose among {list(columns)}.")
    return str(label)


def _as_tables(parts: Splits, options: Values, kept: "Rules | None") -> tuple["data.Table", "data.Table | None"]:
    first = _hugging_face.datasets_in(parts)[0]
    own = options | {"label": _label(first, first.column_names, options)}
    own |= {"client": _hugging_face.CLIENT} if isinstance(parts["train"], list) else {}
    train, test = (_hugging_face.frame_of(parts[name]) if name in parts else None for name in ("train", "test"))
    return tables.read(train, test, own, kept=kept)[:2]


def _as_arrays(parts: Splits, options: Values) -> Data:
    first = _hugging_face.datasets_in(parts)[0]
    row = first[:1] if _hugging_face.has_transform(first) else first.with_format(None)[:1]
    label, client = _label(first, list(row), options), options.get("client")
    columns = {"x": _input(first, row, {label, client, *options.get("leave_out", ())}, options), "y": label}
    words = _words(parts, label) if isinstance(row[label][0], str) else []
    _check_classes(parts, label)
    named = [_arrays(part, columns, client, words) for part in parts.values()]
    if client is not None and len(named) > 1:
        *aligned, clients = data.align(*named)
        named = [(part, clients) for part in aligned]
    (train, clients), (test, _) = (*named, (None, []))[:2]
    classes = first.features[label].names if label in _hugging_face.columns_of(first, "ClassLabel") else words
    return Data(train, test, own_test=test, classes=classes, clients=clients, are_read=True)


def _words(parts: Splits, label: str) -> list[str]:
    """The labels that are texts, in the order of their classes."""
    filled = filter(len, _hugging_face.datasets_in(parts))
    columns = (
        _hugging_face.transformed(one, [label])[label] if _hugging_face.has_transform(one) else one.unique(label)
        for one in filled
    )
    words = sorted({word for column in columns for word in column} - {None})
    messages.note(f"the labels {_validate.shown(words)} become the classes 0 to {len(words) - 1}")
    return words


def _check_classes(parts: Splits, label: str) -> None:
    """Refuses data sets in which one number stands for two classes."""
    named = [one for one in _hugging_face.datasets_in(parts) if label in _hugging_face.columns_of(one, "ClassLabel")]
    for names in zip(*(one.features[label].names for one in named), strict=False):
        if len({*names}) > 1:
            raise ValueError(
                f"compare: the data sets number the classes in the column {label!r} differently, so one number stands "
                f"for the classes {sorted({*names})}. Load all splits in one call, or align them with "
                "Dataset.align_labels_with_mapping."
            )


def _input(dataset: Any, row: Values, others: set[Any], options: Values) -> str:
    """The column that is given, or else the only one of arrays, among those that a transform adds if it adds any."""
    arrays = [name for name in row if name not in others and np.ndim(row[name][0]) > 0]
    candidates = [name for name in arrays if name not in dataset.column_names] or arrays
    name = options.get("image", candidates[0] if len(candidates) == 1 else None)
    if name is not None and name not in row:
        raise ValueError(f"compare(image={name!r}): the data set has no such column. Choose among {list(row)}.")
    if name is None and not candidates:
        raise ValueError(
            f"compare: none of the columns {list(row)} contains arrays that could be the model's input. Add such a "
            "column with Dataset.map or with a transform."
        )
    if name is None:
        raise ValueError(
            f"compare: the model takes one input column, but the data set has {candidates}. Exclude the other columns "
            "by leave_out, or for several inputs read the data with data.from_hugging_face and give your own loss."
        )
    return name


def _arrays(part: Any, columns: dict[str, str], client: str | None, words: list[str]) -> tuple[Tree, list[str]]:
    """The examples "x" and "y" of a part, or its population; and the names of its clients."""
    if isinstance(part, list):
        filled = [_arrays(one, columns, None, words)[0] if len(one) else None for one in part]
        like = next(one for one in filled if one is not None)
        clients = [{name: x[:0] for name, x in like.items()} if one is None else one for one in filled]
        return data.from_clients(clients, allow_empty=True), [*map(str, range(len(part)))]
    with _as_compare():
        read: Any = data.from_hugging_face(part, client=client, columns=list(columns.values()))
    arrays, names = (read, []) if client is None else read
    rows = arrays.examples if isinstance(arrays, Population) else arrays
    x, y = (np.asarray(rows[name]) for name in columns.values())
    if x.ndim == 3 and columns["x"] in _hugging_face.columns_of(part, "Image"):
        x = x[..., None]  # Pillow's grey images have no axis of channels
    if columns["y"] in _hugging_face.columns_of(part, "ClassLabel"):
        y = np.where(y == _labels.PADDING, _labels.NO_LABEL, y)
    if words:  # which have become their bytes
        number = {word.encode(): i for i, word in enumerate(words)}
        y = np.array([number[word.tobytes().rstrip(b"\0")] for word in y], np.int32)
    rows = pytorch.with_channels_last({"x": x, "y": y})
    return arrays._replace(examples=rows) if isinstance(arrays, Population) else rows, names


@contextlib.contextmanager
def _as_compare() -> Iterator[None]:
    """Names `compare` in errors, since the user has not called the reader."""
    try:
        yield
    except ValueError as error:
        raise ValueError(str(error).replace("from_hugging_face", "compare", 1)) from error
