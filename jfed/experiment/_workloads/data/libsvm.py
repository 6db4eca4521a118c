"""LIBSVM data in a comparison: a problem takes their rows sparse, and a model as those of a table."""

import os
from pathlib import Path
from typing import TYPE_CHECKING, Any

import numpy as np

from jfed import data
from jfed._host import _machine
from jfed.experiment._by_name import Values

if TYPE_CHECKING:  # the readers load on first use
    from jfed.data.svmlight import SparseTable
    from jfed.data.table import Table


def spelled(text: str) -> str:
    """The name of a data set as the registry has it: "a9a" is "libsvm:a9a"."""
    from jfed.data.svmlight import NAMES

    name = text.lower().replace("-", "_")
    return f"libsvm:{name}" if name in NAMES else text


def task_of(text: str) -> str | None:
    """The task if a text names a regression of the collection, whose labels may be whole numbers; else None."""
    from jfed.data.svmlight import REGRESSIONS

    kind, _, name = spelled(text).lower().partition(":")
    return "regression" if kind == "libsvm" and name.removeprefix("name=") in REGRESSIONS else None


def is_file(path: Path, options: Values) -> bool:
    """Whether a file is in LIBSVM's format; one whose label column is named is a table."""
    from jfed.data.svmlight import is_libsvm

    return options.get("label") is None and is_libsvm(path)


def read(path: Path, options: Values) -> "SparseTable":
    """Reads a file, for which the options of tables mean nothing."""
    if odd := sorted(name for name, x in options.items() if x is not None and name != "task"):
        raise ValueError(
            f"compare({odd[0]}=...): this option is for tables, but {path.name} is a LIBSVM file. Leave out {odd[0]}."
        )
    return data.read_libsvm(path)


def tables(train: "SparseTable", test: Any) -> tuple["Table", Any]:
    """Makes the rows dense; `test` may be the path of a second file."""
    if isinstance(test, str | os.PathLike):
        test = data.read_libsvm(test, like=train)
    return _dense(train), _dense(test) if isinstance(test, data.SparseTable) else test


def dense(rows: Any, fix: str) -> np.ndarray:
    """The array of a sparse matrix of scipy; `fix` is what to do if it does not fit in memory."""
    count, width = rows.shape
    if 4 * count * width > _machine.host_memory() / 8:  # a comparison holds several copies
        raise ValueError(
            f"compare(train): a model needs dense inputs, but {count:,} dense rows of {width:,} features do not fit in "
            f"memory. {fix}"
        )
    return rows.astype(np.float32).toarray()


def _dense(rows: "SparseTable") -> "Table":
    is_whole = np.all(rows.y % 1 == 0) and np.abs(rows.y).max() < 2**31
    x = dense(
        rows.x,
        "Give problem='logistic' or problem='least_squares' instead of a model, to keep the rows sparse.",
    )
    examples = {"x": x, "y": rows.y.astype(np.int32 if is_whole else np.float32)}
    return data.Table(examples=examples, owner=None, names={}, classes=[], clients=[], missing={})
