"""What the readers of graphs share: limits, conversions of arrays, and the search for a set's files."""

import sys
from collections.abc import Iterable
from pathlib import Path
from typing import Any

import numpy as np

from jfed import messages
from jfed._host import _torch
from jfed._training import _labels
from jfed.data import _classes
from jfed.data._tables import _limits

VALUES = 2**28  # in the dense features, which then take 1 GiB
EDGES = 50_000_000  # as they are listed

PARTS = {
    "train": ("train", "training"),
    "validation": ("validation", "val", "valid", "dev"),
    "test": ("test", "testing"),
}


def check_features(where: Any, nodes: int, features: int) -> None:
    """Refuses features whose dense array would be too large."""
    count = int(nodes) * int(features)
    _limits.check(where, count, VALUES, "feature values", "keep fewer nodes or features", subject="the graph")


def check_edges(where: Any, count: int) -> None:
    """Refuses too long a list of edges."""
    _limits.check(
        where, count, EDGES, "edges", "list each edge only once, or use a smaller subgraph", subject="the graph"
    )


def is_a(value: Any, module: str, *classes: str) -> bool:
    """Whether a value is of one of some classes, without importing their module."""
    return any(isinstance(value, getattr(sys.modules.get(module), name, ())) for name in classes)


def is_sparse(value: Any) -> bool:
    """Whether a value is a sparse matrix of scipy."""
    return is_a(value, "scipy.sparse", "sparray", "spmatrix")


def array(where: Any, name: str, value: Any) -> np.ndarray:
    """Converts a list, a tensor or a sparse matrix; an array is not copied."""
    if is_sparse(value):
        return value.toarray()
    try:
        return _torch.array(value) if _torch.is_a(value, "Tensor") else np.asarray(value)
    except ValueError as error:
        raise ValueError(f"{where}: the rows of {name} differ in length. Give all rows the same length.") from error


def indices(where: Any, name: str, values: np.ndarray, count: int, first: int = 0, *, of: str = "nodes") -> np.ndarray:
    """Checks that values number `count` things, named by `of`, from `first` on, and returns them as int32 from 0."""
    if values.dtype.kind not in "iuf" or values.dtype.kind == "f" and (values != np.round(values)).any():
        raise ValueError(
            f"{where}: {name} has values that are not integers. Give integer indices that count from {first}."
        )
    for value in (values.min(), values.max()) if values.size else ():
        if not first <= value < first + count:
            found = f"{name} has the value {value:.0f}, outside {first} to {first + count - 1}"
            raise ValueError(f"{where}: {found}. Number the {of} from {first}, and refer only to {of} that exist.")
    values = values.astype(np.int32, copy=False)
    return values - first if first else values


def one_hot(where: Any, values: np.ndarray) -> np.ndarray:
    """Encodes integers [V] from 0 as rows of float32."""
    width = int(values.max()) + 1
    check_features(where, len(values), width)
    x = np.zeros((len(values), width), np.float32)
    x[np.arange(len(values)), values.astype(np.int64)] = 1
    return x


def numbered(values: np.ndarray, is_given: np.ndarray) -> tuple[np.ndarray, list[str]]:
    """Numbers the different values in ascending order, with -1 where none is given, and returns their names too."""
    from jfed.data._tables import _names

    numbers = np.full(len(values), -1, np.int32)
    distinct, numbers[is_given] = np.unique(values[is_given], return_inverse=True)
    return numbers, [_names.word(one) for one in distinct.tolist()]


def classes_of(labels: np.ndarray, is_given: np.ndarray) -> tuple[np.ndarray, list[str]]:
    """`numbered` for labels that are numbers; -100 means no label."""
    numbers, names = numbered(labels, is_given)
    is_none = len(_classes.without_none(names)) < len(names)
    return numbered(labels, is_given & (labels != _labels.NO_LABEL)) if is_none else (numbers, names)


def split_keys(keys: Iterable[str]) -> dict[str, str]:
    """The key that holds each part of a split, such as "val_mask" or "idx_val" for "validation"."""
    forms, present = ("{}", "{}_mask", "{}_masks", "{}_idx", "idx_{}", "{}_index"), {*keys}
    spelled = [(part, form.format(word)) for part, words in PARTS.items() for word in words for form in forms]
    return {part: key for part, key in reversed(spelled) if key in present}


def note_unused(where: Any, names: Iterable[Any], what: str = "edge weights and attributes") -> None:
    """Says what a source holds beyond a `Graph`, if anything."""
    if listed := ", ".join(sorted(map(str, names))):
        messages.note(f"{where}: {what} are not used ({listed:.200}).")


def raw_files(folder: Path, pattern: str) -> list[Path]:
    """The files that match in a folder, or else in its folder `raw`, where PyG and OGB keep them."""
    return sorted(folder.glob(pattern)) or sorted(folder.glob(f"raw/{pattern}"))
