"""The data of a comparison: a data set by name, images or a table in files, or arrays; and their test part."""

import os
from collections.abc import Mapping
from pathlib import Path
from typing import TYPE_CHECKING, Any, Literal, NamedTuple

import jax
import numpy as np

from jfed import _validate, data, messages
from jfed._storage import _files
from jfed.core import Population, Tree
from jfed.experiment import registry
from jfed.experiment.options import OPTIONS, of_reader
from jfed.experiment.plan import _pytorch
from jfed.experiment.plan._by_name import Values
from jfed.experiment.plan._clients import examples_of

if TYPE_CHECKING:  # the readers load on first use
    from jfed.data.images import Images
    from jfed.data.table import Rules, Table

_HELD_OUT = 0.2
_MOST_CLASSES = 20  # whole numbers in a table's label that are taken for classes without a word
_ROWS_OF_A_CLIENT = 50  # at least, by default, if a table names no clients
_TABLE_ENDINGS = (".csv", ".tsv", ".txt", ".xlsx", ".xlsm", ".xls", ".parquet")


class Data(NamedTuple):
    """The examples of a comparison, and what is known about them."""

    train: Any
    test: Any
    name: str = ""
    kind: Literal["arrays", "images", "classes", "regression"] = "arrays"  # the last two are tables
    note: str = ""  # a sentence for the caption, if the test part was held out here
    rules: "Rules | None" = None  # of a table, by which `data.read_table` reads the next one for its models
    own_test: Any = None  # the test part that the data have, also if `test` was given in its place
    data_set: str = ""  # the name by which the kit's data set was given

    @property
    def usual(self) -> Values:
        """The values that differ from the defaults for such data."""
        if self.kind in ("arrays", "images"):
            return {}
        if isinstance(self.train, Population):
            return {"standardise": True}
        return {"standardise": True, "num_clients": min(100, max(2, len(self.train["y"]) // _ROWS_OF_A_CLIENT))}


def reader_options(source: Any) -> tuple[str, ...]:
    """The names of the values that go to the reader of a source."""
    if not isinstance(source, str | os.PathLike):
        return ("task",) if isinstance(source, data.Table) else ()
    if not _is_path(source):
        return of_reader("name")
    return of_reader("table" if _is_table(_files.located(source)) else "images")


def is_list(source: Any, name: str) -> bool:
    """Whether several values of an option are one list for the reader of a source, and not settings."""
    return name in OPTIONS and OPTIONS[name].kind == "list" and name in reader_options(source)


def read(train: Any, test: Any, options: Values, name: str | None = None) -> Data:
    """Reads the data if `train` is a name or a path, and finds their test part.

    Args:
      train: as in `compare`.
      test: as in `compare`.
      options: has the values that `reader_options` names.
      name: for the caption; by default the name of the data set or the file.

    Returns:
      The data, whose `test` is None only if `train` are arrays and `test` is None.
    """
    own_test, data_set = None, ""
    train, test = _pytorch.examples(train), _pytorch.examples(test)
    if isinstance(train, str | os.PathLike):
        options = {name: x for name, x in options.items() if name in reader_options(train)}
        download = options.pop("download", False)
        if _is_path(train):
            path = _files.located(train)
            name = name or path.absolute().name
            train, test = _table(path, test, options) if _is_table(path) else _images(path, test, options)
        else:
            name = name or os.fspath(train).rpartition(".py:")[2]
            data_set = _name_in(os.fspath(train))
            train, own_test = _data_set(os.fspath(train), download=download)
            test = own_test if test is None else test
    if isinstance(train, data.Images):
        return _of_images(train, test)._replace(name=name or "", own_test=train.test, data_set=data_set)
    if isinstance(train, data.Table):
        return _of_table(train, test, options.get("task"))._replace(name=name or "")
    return Data(train, test, name or "", own_test=own_test, data_set=data_set)


def _name_in(given: str) -> str:
    return given.partition(":")[0].lower().replace("-", "_")


def pooled_for_partition(given: Values) -> Values:
    """Returns the values of a cell; the examples of all clients are pooled if it asks for other clients."""
    train = given["train"]
    if not isinstance(train, Population):
        return given
    if "partition" not in given and given.get("num_clients", len(train.size)) == len(train.size):
        return given
    return given | {"train": train.examples, "test": examples_of(given["test"])}


def _is_path(given: str | os.PathLike) -> bool:
    """Whether the data are meant to be a folder or a file; the name of a data set keeps its meaning."""
    if not isinstance(given, str):
        return True
    if _name_in(given) in registry.spellings("data") or ".py:" in given or given.endswith(".py"):
        return False
    return _files.located(given).exists() or "/" in given or given.lower().endswith(_TABLE_ENDINGS)


def _is_table(path: Path) -> bool:
    """Whether a path is that of a table; folders, and Parquet files with a column of images, hold images."""
    if not path.is_file():
        return not path.exists() and path.suffix.lower() in _TABLE_ENDINGS
    from jfed.data._images import _parquet

    with open(path, "rb") as file:
        is_parquet = file.read(4) == b"PAR1"
    return not (is_parquet and _parquet.holds_images(path))


def _data_set(given: str, *, download: bool) -> tuple[Any, Any]:
    """The examples or clients to train on and those to test on; or a `data.Images` or `data.Table`, and None."""
    supplied: Values = {"key": jax.random.key(0), "download": download}
    function = None
    if ".py:" not in given:
        function, unnamed, named = registry.found("data", given)
        if function is data.femnist and not unnamed and "writers" not in named:
            supplied["key"] = None  # it draws a number of writers, and all of them need no key
    found = registry.made("data", given, supplied)
    if isinstance(found, data.Images | data.Table):
        return found, None
    if function is data.mnist_by_writer:
        return found[2], found[1]
    if function is data.adult:
        found = [{"x": np.hstack([part["person"], part["work"]]), "y": part["y"]} for part in found[:2]]
    return _pytorch.examples(found[0]), _pytorch.examples(found[1])


def _images(path: Path, test: Any, options: Values) -> tuple["Images", Any]:
    """Reads images; a `test` that is no share and no examples names their test part."""
    own = {name: str(x) if OPTIONS[name].kind == "text" else x for name, x in options.items() if x is not None}
    own |= {"train": own.pop("train_part")} if "train_part" in own else {}
    if isinstance(test, str | int):
        return data.read_images(path, test=str(test), **own), None
    return data.read_images(path, **own), test


def _table(path: Path, test: Any, options: Values) -> tuple["Table", Any]:
    """Reads a table; a `test` that is a path is a second one, with the same columns."""
    own = {name: x for name, x in options.items() if name != "task" and x is not None}
    own |= {name: [str(x) for x in _validate.listed(own[name])] for name in own if OPTIONS[name].kind == "list"}
    own |= {name: str(own[name]) for name in own.keys() & {"label", "client"}}
    if not path.exists():
        raise ValueError(f"compare: there is no file {path}; give its path from the current folder.")
    if "label" not in own:
        raise ValueError(f"compare({path}): name the column to predict, as in --label COLUMN.")
    table = data.read_table(path, **own)
    if not isinstance(test, str | os.PathLike):
        return table, test
    of_file = {name: own[name] for name in own.keys() & {*of_reader("second table")}}
    return table, data.read_table(test, like=table, **of_file)


def _of_images(images: "Images", test: Any) -> Data:
    if isinstance(test, data.Images):
        raise ValueError(
            "compare(test): images that are read apart may number their classes differently; read the folder that "
            "holds both train/ and test/, and give test=None."
        )
    if test is not None or images.test is not None:
        return Data(images.train, images.test if test is None else test, kind="images")
    return _with_held_out(Data(images.train, None, kind="images"))


def _of_table(table: "Table", test: Any, task: str | None) -> Data:
    """Numbers the classes from 0, or makes the labels floats for a regression."""
    if "x" not in table.examples:
        raise ValueError("compare(train): the table has a leaf for each party; give table.examples and your model.")
    if isinstance(test, data.Table) and "y" not in test.examples:
        raise ValueError("compare(test): the table has no column of labels; give one that has.")
    kind = _task(table, task)
    tables = [table, test] if isinstance(test, data.Table) else [table]
    classes = np.unique(np.concatenate([one.examples["y"] for one in tables]))

    def labelled(examples: Mapping[str, np.ndarray]) -> dict[str, np.ndarray]:
        if kind == "regression":
            return {**examples, "y": examples["y"].astype(np.float32)}
        return {**examples, "y": np.searchsorted(classes, examples["y"]).astype(np.int32)}

    rules = table.rules
    if rules is not None and kind == "classes":
        names = [table.classes[one] if table.classes else str(one) for one in classes]
        rules = rules._replace(classes=names)
        if not table.classes and not np.array_equal(classes, np.arange(len(classes))):
            messages.note(f"the labels {_validate.shown(names)} become the classes 0 to {len(names) - 1}")
    train: Tree = labelled(table.examples)
    if table.owner is not None:
        train = data.by_owner(train, table.owner)
    if test is None:
        return _with_held_out(Data(train, None, kind=kind, rules=rules))
    return Data(train, labelled(test.examples) if isinstance(test, data.Table) else test, kind=kind, rules=rules)


def _task(table: "Table", task: str | None) -> Literal["classes", "regression"]:
    y, label = table.examples["y"], table.rules.label if table.rules else "y"
    distinct = len(np.unique(y))
    if task not in (None, "classification", "regression"):
        raise ValueError(f"compare(task={task!r}): choose classification or regression.")
    if distinct < 2:
        raise ValueError(f"compare(label={label!r}): all rows have the same label; name another column.")
    if task == "regression" and table.classes:
        raise ValueError(f"compare(task='regression'): {label!r} holds words, which are classes; leave the task out.")
    if task is not None:
        return "regression" if task == "regression" else "classes"
    if y.dtype.kind == "f":
        return "regression"
    if not table.classes and distinct > _MOST_CLASSES:
        raise ValueError(
            f"compare(label={label!r}): it holds {distinct} different whole numbers, which may be classes or amounts; "
            "give --task classification or --task regression."
        )
    return "classes"


def _with_held_out(whole: Data) -> Data:
    """Holds out a share of each class, or for a regression of all rows, the same for all methods and seeds."""
    examples, has_clients = examples_of(whole.train), isinstance(whole.train, Population)
    y = np.asarray(examples["y"])
    owner = data.owner(whole.train) if has_clients else np.zeros(len(y), np.int32)
    is_regression, unit = whole.kind == "regression", "images" if whole.kind == "images" else "rows"
    held = _held_out(np.zeros(len(y), int) if is_regression else y, owner, keep_clients=has_clients)
    if not held.any():
        cure = "add a folder test/" if whole.kind == "images" else "give a second table as --test FILE"
        raise ValueError(f"compare(train): it has no test part, and too few {unit} to hold some out; {cure}.")

    def part(chosen: np.ndarray) -> Tree:
        rows = jax.tree.map(lambda x: np.asarray(x)[chosen], examples)
        if not has_clients:
            return rows
        return data.by_owner(rows, owner[chosen], num_clients=len(whole.train.size), allow_empty=True)

    note = (
        f"The data have no test part, so {100 * _HELD_OUT:g} % of {'the rows' if is_regression else 'each class'} "
        f"({held.sum()} of {held.size} {unit}) are held out, the same for all methods and seeds."
    )
    messages.note(note)
    return whole._replace(train=part(~held), test=part(held), note=note)


def _held_out(labels: np.ndarray, owner: np.ndarray, *, keep_clients: bool) -> np.ndarray:
    """Marks the test rows, [E] bool. A class of two or more rows is in both parts, and spread evenly over clients."""
    order = np.lexsort((np.random.RandomState(0).random(labels.size), owner))  # numpy never changes this stream
    if keep_clients:  # each keeps a row to train on
        order = order[1:][np.diff(owner[order]) == 0]
    held = np.zeros(labels.size, bool)
    for label, count in zip(*np.unique(labels[labels >= 0], return_counts=True), strict=True):
        rows = order[labels[order] == label]
        wanted = min(max(round(_HELD_OUT * count), 1), count - 1, rows.size)
        held[rows[((np.arange(wanted) + 0.5) * rows.size / wanted).astype(int)]] = True
    return held
