"""The examples of one client in plain Python, as its model takes them.

Notation: n examples of the client.
"""

import functools
from collections.abc import Callable, Mapping
from typing import Any

import jax
import jax.numpy as jnp
import numpy as np

from jfed._host import _torch
from jfed.core import Tree
from jfed.models._inner import methods
from jfed.models.interface import as_model

_CHUNK = 64  # examples that one call of a program converts


class Dataset:
    """The examples of a client. An item is `(x, y)` if they have just these names, and else a row of all.

    For a PyTorch model it is a `torch.utils.data.Dataset` of tensors, with the layout and the scaling that the module
    gets in any other method. For any other model it holds arrays of numpy, as `model.apply` takes them.

    Attributes:
      examples: leaves [n, ...].
    """

    def __init__(self, examples: Tree):
        self.examples = examples
        self._is_pair = isinstance(examples, Mapping) and examples.keys() == {"x", "y"}
        self._is_plain = self._is_pair and all(hasattr(x, "shape") for x in examples.values())

    @property
    def x(self) -> Any:
        """The inputs."""
        return self.examples["x"]

    @property
    def y(self) -> Any:
        """The labels."""
        return self.examples["y"]

    data, targets = x, y  # as in torchvision

    @property
    def tensors(self) -> tuple:
        """`(x, y)`, as in a `TensorDataset`."""
        return self.x, self.y

    def __len__(self) -> int:
        return len(jax.tree.leaves(self.examples)[0])

    def __getitem__(self, index: Any) -> Any:
        if self._is_plain:
            return self.examples["x"][index], self.examples["y"][index]
        row = jax.tree.map(lambda x: x[index], self.examples)
        return (row["x"], row["y"]) if self._is_pair else row


def rows_of(examples: Tree, start: int, size: int) -> Tree:
    """Some rows, as arrays of numpy that a client may change."""
    return jax.tree.map(
        lambda x: np.array(np.asarray(x)[start : start + size] if _is_near(x) else x[start : start + size]), examples
    )


def by_chunks(function: Callable[[Tree, np.ndarray, int], Tree], rows: Tree, chunk: int = _CHUNK) -> Tree:
    """Applies `function(rows [chunk], real [chunk], number)` to all rows, so that one program serves any client."""
    size, results = len(jax.tree.leaves(rows)[0]), []
    for number, first in enumerate(range(0, max(size, 1), chunk)):
        places = np.arange(first, first + chunk)
        some = jax.tree.map(functools.partial(_taken, np.minimum(places, size - 1)), rows)
        results.append(function(some, places < size, number))
    return jax.tree.map(lambda *parts: np.concatenate(parts)[:size], *results)


class ForTorch:
    """Makes the data sets of a PyTorch model."""

    def __init__(self, model: Any):
        self._prepared = jax.jit(functools.partial(_prepared, model))

    def __call__(self, rows: Tree, params: Tree) -> Dataset:
        """`params` choose the member of a model of `one_of`."""
        names = jax.tree.map(lambda _: None, params)
        prepared = by_chunks(lambda some, *_: self._prepared(names, some), rows)
        return _class_for_torch()(jax.tree.map(_tensor, prepared))


def _prepared(model: Any, params: Tree, rows: Tree) -> Tree:
    """The wrappers of a model prepare inputs and labels as they do for a loss in PyTorch."""
    is_named = isinstance(rows, Mapping) and "x" in rows
    x, others = (rows["x"], {name: x for name, x in rows.items() if name != "x"}) if is_named else (rows, {})
    request = methods.Request("", x, ((), (), (), others, {}), methods.own_examples)
    examples = methods.call(as_model(model), params, request, None, None)
    return examples if is_named else examples["x"]


def _taken(places: np.ndarray, x: np.ndarray) -> np.ndarray:
    return x[places] if len(x) else np.zeros((len(places), *x.shape[1:]), x.dtype)


def _tensor(x: np.ndarray) -> Any:
    """PyTorch's losses and embeddings take integers of 64 bits."""
    if x.dtype == jnp.bfloat16:
        return _torch.tensor(x)
    return _torch.package().from_numpy(x.astype(np.int64) if x.dtype.kind == "i" else x)


def _is_near(x: Any) -> bool:
    """Whether numpy can read an array without a copy."""
    return not isinstance(x, jax.Array) or [device.platform for device in x.devices()] == ["cpu"]


@functools.cache
def _class_for_torch() -> type[Dataset]:
    return type("Dataset", (Dataset, _torch.package().utils.data.Dataset), {})
