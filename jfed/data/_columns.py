"""Converts the columns of federated data files to arrays, and many clients' columns to a population.

Files of federated data hold Python lists, wide integers and text. They become types that JAX keeps
unchanged: float32, integers of at most 32 bits, and for text the bytes of its UTF-8 form.

Notation: E examples.
"""

from collections.abc import Iterable, Mapping, Sequence
from typing import Any

import numpy as np

from jfed._base import _validate
from jfed._training._labels import is_gap
from jfed.core import Population
from jfed.data._checks import as_array, native, unmasked
from jfed.data.population import from_clients

# Deflate cannot shrink anything further than this, so a file that promises more is damaged or hostile.
MOST_EXPANSION = 1032


def column(where: str, values: Any) -> np.ndarray:
    """Converts a column to types that JAX keeps: narrow numbers, and bytes for text.

    Nested lists or an array [E, ...] become float32 (float16 stays), integers of at most 32 bits, or bool; text becomes
    uint8 [E, ..., longest], its UTF-8 bytes followed by zeros. Rows of different shapes, wider integers and all other
    values raise a `ValueError` that names `where`, the file and column.

    >>> column("file: y", [3, 1]).dtype, column("file: text", ["ab", "c"]).tolist()
    (dtype('int32'), [[97, 98], [99, 0]])
    """
    return _column(where, values)[0]


def join(path: Any, clients: Iterable[tuple[str, Mapping[str, Any]]]) -> tuple[Population, list[str]]:
    """Joins named clients into a population, without clients that have no examples.

    `clients` are pairs of a name and its features, each [E_i, ...]; returns `(population, names)` in their order. No
    examples at all, or clients that differ in features, shapes or types, raise a `ValueError` that names `path`.

    >>> population, names = join("file", [("ann", {"y": [3, 1]}), ("bob", {"y": []}), ("cy", {"y": [2]})])
    >>> print(names, population.size)
    ['ann', 'cy'] [2 1]
    """
    names: list[str] = []
    trees: list[dict[str, np.ndarray]] = []
    text: set[str] = set()
    for name, features in clients:
        if is_gap(name):
            raise ValueError(
                f"{path}: some examples have no client id. Give them a client id, or remove them from the file."
            )
        tree = {}
        for key, values in features.items():
            tree[key], is_text = _column(f"{path}: client {name!r}: {key}", values)
            if is_text:
                text.add(key)
        if not tree or all(leaf.shape[0] == 0 for leaf in tree.values()):
            continue
        if trees and tree.keys() != trees[0].keys():
            raise ValueError(
                f"{path}: client {name!r} has the features {sorted(tree)}, but client {names[0]!r} has "
                f"{sorted(trees[0])}. Give every client the same features."
            )
        names.append(name)
        trees.append(tree)
    if not trees:
        raise ValueError(f"{path}: it holds no examples for any client. Give the path of a data set that is not empty.")
    for key in trees[0]:
        leaves = [tree[key] for tree in trees]
        width = max(leaf.shape[-1] for leaf in leaves) if key in text else 0
        # A list of JSON numbers is of integers wherever none happens to have a fraction.
        common = np.result_type(*leaves)
        floats = common.kind == "f" and common.itemsize > 2
        for tree in trees:
            leaf = tree[key]
            if key in text:
                tree[key] = np.pad(leaf, [(0, 0)] * (leaf.ndim - 1) + [(0, width - leaf.shape[-1])])
            elif leaf.dtype.kind in "fiu":
                tree[key] = leaf.astype(np.float32 if floats else common, copy=False)
    try:
        return from_clients(trees), names
    except ValueError as error:
        raise ValueError(f"{path}: {error}") from error


def select(where: str, available: Mapping[str, Any], wanted: Sequence[str] | None) -> list[str]:
    """Lists the features to read: those wanted, which must exist, or by default all, sorted."""
    keys = sorted(map(str, available)) if wanted is None else _validate.listed(wanted)
    for key in keys:
        if key not in available:
            raise ValueError(
                f"{where}: there is no feature {key!r}. The available features are {sorted(map(str, available))}."
            )
    return keys


def _column(where: str, values: Any) -> tuple[np.ndarray, bool]:
    """Returns the array, and whether it is text."""
    array = native(unmasked(where, as_array(where, values)))
    if array.ndim == 0:
        raise ValueError(
            f"{where}: this feature is a single value. Store it as a list with one entry for each example."
        )
    kind, size = array.dtype.kind, array.dtype.itemsize
    if kind in "SUTO":
        return _text(where, array), True
    if kind not in "fbiu":
        raise ValueError(
            f"{where}: this feature has the dtype {array.dtype}, which is neither numbers nor text. Convert the "
            "feature to numbers, or leave it out."
        )
    if kind == "f" and size > 4:
        with np.errstate(over="ignore"):  # becomes an infinity, which the builders of populations report
            return array.astype(np.float32), False
    if kind == "b" or size < 4 or array.dtype in (np.int32, np.float32):
        return array, False
    limits = np.iinfo(np.int32)
    if array.size and (array.min() < limits.min or array.max() > limits.max):
        raise ValueError(
            f"{where}: this feature has integers beyond int32, which JAX would corrupt. Renumber the values from 0, or "
            "leave the feature out."
        )
    return array.astype(np.int32), False


def _text(where: str, array: np.ndarray) -> np.ndarray:
    """Converts strings [E, ...] to their bytes, uint8 [E, ..., longest]."""
    words = array.ravel().tolist()
    if others := {type(word).__name__ for word in words if not isinstance(word, str | bytes)}:
        types, text = " and ".join(sorted(others)), next((x for x in words if isinstance(x, str | bytes)), None)
        found = f"mixes {types} with text such as {text!r:.40}"
        if text is None:
            found = f"has values of type {types}, which do not fit in an array of numbers"
        raise ValueError(
            f"{where}: this feature {found}. Correct the data so that it has only text, or only numbers that fit in 32 "
            "bits."
        )
    # JSON may hold lone surrogates, which have no UTF-8 form of their own.
    words = [word.encode("utf-8", "surrogatepass") if isinstance(word, str) else word for word in words]
    width = max([1, *map(len, words)])
    return np.array(words, f"S{width}").view(np.uint8).reshape(*array.shape, width)
