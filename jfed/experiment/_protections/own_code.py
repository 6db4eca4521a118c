"""Searches the user's functions for what no traced round shows: examples that they read, and own steps of DP-SGD."""

import functools
import inspect
import math
from collections.abc import Iterable, Iterator, Mapping
from typing import Any

import jax
import numpy as np

from jfed._base import _origins
from jfed._user_code import _variables
from jfed.algorithms._python._eager.datasets import Dataset
from jfed.core import ClientWork, Population, Tree
from jfed.experiment import _by_name
from jfed.experiment._workloads.clients import checksums
from jfed.models.interface import Model

_FEWEST_ROWS = 8  # distinct ones, so that zeros or a small one-hot matrix are not taken for examples
_DEPTH = 5  # of containers and objects around an array, as in a list of PyTorch's loaders


def variable_with_examples(functions: Iterable[Any], data_sets: Iterable[Any]) -> str:
    """The name of a variable with training examples that the user's code reads, as far as some values reach it; or "".

    A model's `init` does not count, since it takes only shapes from the examples. Each of the `data_sets` is a
    population or a dict of arrays; any other is passed over.
    """
    functions = list(functions)
    inits = {id(value.init) for value, _ in _variables.reached(functions) if isinstance(value, Model)}
    known = [one.examples if isinstance(one, Population) else one for one in data_sets]
    for value, read in _variables.reached(functions, skip=lambda value: id(value) in inits or _is_left_over(value)):
        if inspect.isfunction(value):
            read = list(_variables.read_by(value, sizes=False))
        elif isinstance(value, functools.partial) and _by_name.is_users(value):
            read = [*value.keywords.items(), ("functools.partial", value.args)]
        for name, held in read:
            arrays = list(_arrays(held, _DEPTH, seen={}))
            if any(are_examples(arrays, examples) or _are_labels(arrays, examples) for examples in known):
                return name
    return ""


def are_examples(arrays: Iterable[Any], examples: Tree) -> bool:
    """Whether some of the arrays consist mostly of the inputs "x" of these examples."""
    inputs = examples.get("x") if isinstance(examples, Mapping) else examples
    if not isinstance(inputs, np.ndarray | jax.Array) or not inputs.ndim:
        return False
    width = math.prod(inputs.shape[1:])
    alike = [x for x in arrays if np.ndim(x) and math.prod(np.shape(x)[1:]) == width and _has_numbers(x)]
    alike = [x for x in alike if width > 1 or 2 * len(x) > len(inputs)]  # single numbers may be equal by chance
    if not alike:
        return False
    known, found = checksums(np.asarray(inputs)), set[int]()
    for array in alike:
        with np.errstate(all="ignore"):
            rows = np.unique(checksums(np.asarray(array).real.astype(inputs.dtype)))
        is_known = np.isin(rows, known)
        if 2 * is_known.sum() > len(rows):
            found.update(rows[is_known].tolist())
    return len(found) >= _FEWEST_ROWS


def has_own_step(work: ClientWork) -> bool:
    """Whether the user has written a local step around those of DP-SGD, which may take any number of them."""
    within = _variables.reached([work], skip=lambda value: _origins.of(value) is not None)
    private = [value for value, _ in within if isinstance(value, ClientWork) and value.by_example]
    return not work.by_example or any(_by_name.is_users(one.step) for one in private)


def _is_left_over(value: Any) -> bool:
    """Whether a client in Python has made this function around its own data set, as to replace a library's reader."""
    return inspect.isfunction(value) and any(isinstance(x, Dataset) for x in _variables.closure_of(value).values())


def _are_labels(arrays: list[np.ndarray], examples: Tree) -> bool:
    """Whether one of the arrays has all labels "y" of these examples, in any order."""
    labels = examples.get("y") if isinstance(examples, Mapping) else None
    if not isinstance(labels, np.ndarray | jax.Array) or labels.ndim != 1 or len(labels) < _FEWEST_ROWS:
        return False
    alike = (np.sort(x) for x in arrays if x.shape == labels.shape and _has_numbers(x))
    return any(x[0] != x[-1] and np.array_equal(x, np.sort(labels)) for x in alike)


def _has_numbers(array: Any) -> bool:
    return jax.dtypes.issubdtype(array.dtype, np.number) and not isinstance(array, jax.core.Tracer)


def _arrays(value: Any, depth: int, seen: dict[int, Any]) -> Iterator[np.ndarray]:
    """The arrays, tensors and data frames in a value. Code is left to `_variables`, which knows what it reads."""
    if id(value) in seen or callable(value) or inspect.ismodule(value) or isinstance(value, str | bytes | int | float):
        return
    seen[id(value)] = value
    try:
        if hasattr(type(value), "__array__"):
            yield np.asarray(value)
            return
        parts = value if isinstance(value, list | tuple) else _variables.members(value).values()
    except Exception:  # as for a key, or a tensor with gradients
        return
    for part in parts if depth else ():
        yield from _arrays(part, depth - 1, seen)
