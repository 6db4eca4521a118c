"""Examples whose inputs are a frame of pandas or a sparse matrix of scipy, as in `{"x": frame, "y": series}`.

Frames stay in the examples as they were given, since folders describe them so; the partition makes arrays of them.
"""

from collections.abc import Mapping, Sequence
from typing import Any

import numpy as np

from jfed.experiment._workloads.data import libsvm
from jfed.graphs.readers._common import is_a, is_sparse


def is_frame(value: Any) -> bool:
    """Whether a value is a `pandas.DataFrame`."""
    return is_a(value, "pandas", "DataFrame")


def numbers(x: Any) -> Any:
    """The array of inputs that are a frame; any other value stays as it is."""
    if not is_frame(x):
        return x
    if not are_numbers(x):
        raise ValueError(
            "compare: 'x' has words, categories, missing values, or truth values beside numbers. Give one DataFrame as "
            "the data, with label=COLUMN; it is then encoded as a file is."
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


def as_table(examples: Any) -> Any:
    """One frame of examples "x" and "y" whose inputs have words or missing values, and so need a reader; else None."""
    if not columns(examples) or examples.keys() != {"x", "y"} or np.ndim(examples["y"]) != 1:
        return None
    if are_numbers(examples["x"]):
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
    return dict(examples) | {"x": libsvm.dense(examples["x"], "Take fewer rows or features.")}


def columns(examples: Any) -> Sequence[str]:
    """Those of the inputs if they are a frame."""
    x: Any = examples.get("x") if isinstance(examples, Mapping) else None
    return [str(column) for column in x.columns] if is_frame(x) else []


def check_apart(option: str, examples: Any) -> None:
    """Refuses further examples that are one frame with inputs and labels, which no reader has encoded."""
    if is_frame(examples):
        raise ValueError(f"compare({option}): it is a whole DataFrame. Give a share such as 0.2, or 'x' and 'y' apart.")
