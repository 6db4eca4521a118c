"""Examples whose inputs are a frame of pandas or a sparse matrix of scipy, as in `{"x": frame, "y": series}`.

Frames stay in the examples as they were given, since folders describe them so; the partition makes arrays of them.
"""

from collections.abc import Mapping, Sequence
from typing import Any

import numpy as np

from jfed._host import _machine
from jfed.data._tables import _libraries, _site_files
from jfed.data._tables._libraries import is_frame
from jfed.experiment._workloads.data import libsvm
from jfed.graphs.readers._common import is_sparse


def in_pandas(part: Any, label: Any = None) -> Any:
    """A part of the data with a frame for each table of another library; any other value stays as it is.

    Args:
      part: a table, examples whose "x" is one, or a training and a test set.
      label: the column to predict, if the data must be tables. A dict or a list of tables is then one for each site,
        and a dict of columns is one table.

    Returns:
      The same object if nothing in it changes.
    """
    if isinstance(part, Mapping) and "x" in part:
        x = _libraries.as_frame(part["x"])
        return part if x is part["x"] else {**part, "x": x}
    if label is not None and type(part) in (dict, list) and part:
        by_name = part if isinstance(part, dict) else {f"{i:0{len(str(len(part)))}}": x for i, x in enumerate(part)}
        tables = {str(name): _libraries.as_frame(one) for name, one in by_name.items()}
        if all(map(is_frame, tables.values())):
            return _site_files.Frames(tables)
        if str(label) in tables and all(np.ndim(column) == 1 for column in tables.values()):
            return _machine.optional("pandas", "tables").DataFrame(tables)
    if type(part) is tuple:
        sets = tuple(map(in_pandas, part))
        return part if all(new is old for new, old in zip(sets, part, strict=True)) else sets
    return _libraries.as_frame(part)


def numbers(x: Any) -> Any:
    """The array of inputs that are a frame; any other value stays as it is."""
    if not is_frame(x):
        return x
    if not are_numbers(x):
        raise ValueError(
            "compare: the DataFrame 'x' is not purely numeric, since it has words, categories, missing values, or "
            "booleans mixed with numbers. Convert it to floats and fill in the missing values, or give all methods one "
            "DataFrame of inputs and labels with label=COLUMN, which compare encodes."
        )
    return np.asarray(x)


def are_numbers(frame: Any) -> bool:
    """Whether a frame is an array of numbers without missing values."""
    array = np.asarray(frame)
    return array.dtype.kind in "biuf" and not np.isnan(array).any()


def label_of(examples: Any) -> str:
    """A name for the labels of examples whose inputs are a frame, which no column has."""
    name = getattr(examples.get("y"), "name", None)
    name = name if isinstance(name, str) and name else "y"
    while name in columns(examples):
        name += "_"
    return name


def needs_encoding(examples: Any) -> bool:
    """Whether a value has the examples "x" and "y", whose inputs are a frame with words or missing values."""
    has_frame = bool(columns(examples)) and examples.keys() == {"x", "y"} and np.ndim(examples["y"]) == 1
    return has_frame and not are_numbers(examples["x"])


def as_table(examples: Any) -> Any:
    """One frame of examples for which `needs_encoding` holds; else None."""
    if not needs_encoding(examples):
        return None
    y = getattr(examples["y"], "array", examples["y"])  # by position, whatever its index
    return examples["x"].set_axis(columns(examples), axis=1).assign(**{label_of(examples): y})


def are_sparse(examples: Any) -> bool:
    """Whether a value is a dict of examples whose inputs are a sparse matrix."""
    return isinstance(examples, Mapping) and is_sparse(examples.get("x"))


def dense(examples: Any) -> Any:
    """The examples with an array for sparse inputs; any other value stays as it is."""
    if not are_sparse(examples):
        return examples
    return dict(examples) | {"x": libsvm.dense(examples["x"], "Use fewer rows or fewer features.")}


def columns(examples: Any) -> Sequence[str]:
    """Those of the inputs if they are a frame."""
    x: Any = examples.get("x") if isinstance(examples, Mapping) else None
    return [str(column) for column in x.columns] if is_frame(x) else []


def check_apart(option: str, examples: Any) -> None:
    """Refuses further examples that are one frame with inputs and labels, which no reader has encoded."""
    if is_frame(examples):
        raise ValueError(
            f"compare({option}): it is a whole DataFrame, but the training data are not a table with a label column. "
            "Give a dict {'x': inputs, 'y': labels}, or a share such as 0.2."
        )
