"""Makes pandas' frames of the tables of polars, pyarrow and numpy, so that their columns count by their names.

None of these packages is imported unless a value is one of its tables.
"""

import json
import sys
from pathlib import Path
from typing import Any

import numpy as np

from jfed._host import _machine
from jfed._storage import _files


def is_frame(value: Any) -> bool:
    """Whether a value is a `pandas.DataFrame`."""
    return _is_a(value, "pandas", "DataFrame")


def as_frame(value: Any) -> Any:
    """The frame of a table of polars or pyarrow, or of a structured array; any other value stays as it is."""
    if _is_a(value, "polars", "LazyFrame"):
        return as_frame(value.collect())
    if _is_a(value, "polars", "DataFrame"):
        polars = sys.modules["polars"]
        # Its `Enum` declares an order, and its `Categorical` has only that in which the words came.
        return as_frame(value.with_columns(polars.col(polars.Categorical).cast(polars.String)).to_arrow())
    if _is_a(value, "pyarrow", "Table") or _is_a(value, "pyarrow", "RecordBatch"):
        return _of_arrow(value)
    if isinstance(value, np.ndarray) and value.dtype.names and value.ndim == 1:
        if not any(value.dtype[name].shape for name in value.dtype.names):
            return _machine.optional("pandas", "tables").DataFrame(value)
    return value


def with_names(numbers: Any, names: list[str]) -> Any:
    """The `Categorical` of a `ClassLabel` column. It is ordered, so that nothing takes its order for the alphabet's."""
    categorical = _machine.optional("pandas", "tables").Categorical
    return categorical(numbers.map(dict(enumerate(names))), list(dict.fromkeys(names)), ordered=True)


def _of_arrow(table: Any) -> Any:
    """A `ClassLabel` of Hugging Face's datasets becomes a `Categorical`, as it does in a `Dataset`."""
    frame = table.to_pandas()
    for column, names in class_names(Path("the table"), table.schema).items():
        if column in frame:
            frame[column] = with_names(frame[column], names)
    return frame


def class_names(path: Path, schema: Any) -> dict[str, list[str]]:
    """The names of the classes of each `ClassLabel` column."""
    try:
        features = json.loads((schema.metadata or {}).get(b"huggingface", "{}")).get("info", {}).get("features", {})
        described = {column: feature for column, feature in features.items() if isinstance(feature, dict)}
        return {
            column: [str(name) for name in feature["names"]]
            for column, feature in described.items()
            if feature.get("_type") == "ClassLabel" and feature.get("names")
        }
    except _files.MISFIT as error:
        raise ValueError(
            f"{path}: the `huggingface` metadata in this file, which name the classes, are damaged ({error}). Download "
            "the file again."
        ) from error


def _is_a(value: Any, module: str, name: str) -> bool:
    return isinstance(value, getattr(sys.modules.get(module), name, ()))
