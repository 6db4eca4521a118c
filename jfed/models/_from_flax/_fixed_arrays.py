"""The arrays of a flax module that are neither parameters, statistics nor random streams, such as a table or a flag.

They are constants of the model, see `jfed.models._buffers`.
"""

from collections.abc import Callable
from typing import Any

import jax
import numpy as np

from jfed.core import Tree
from jfed.models import _buffers
from jfed.models._from_flax import _flax

_TO_SOW = "sow the term and name its collection with the argument losses="


class FixedArrays(_buffers.Constants):
    """The fixed arrays of an NNX module."""

    def __init__(self, make: Callable[[Any], Any]):
        super().__init__("from_nnx", self._arrays_and_params, "an nnx.BatchStat")
        self._make_module = make

    def module(self, key: jax.Array | None = None) -> Any:
        """The module, whose state has all of its arrays; flax would take one that is traced for a static attribute."""
        nnx = _flax.package("nnx")
        module = self._make_module(nnx.Rngs(0 if key is None else key))
        in_state = {path for path, _ in nnx.to_flat_state(nnx.state(module))}
        for path, node, name, value in _attributes(module):
            if isinstance(value, jax.Array) and path not in in_state:
                setattr(node, name, nnx.data(value))
        return module

    def abstract_module(self) -> Any:
        """The module without any number; it allocates nothing and starts no backend."""
        module = _flax.package("nnx").eval_shape(self.module)
        for _, node, name, value in _attributes(module):
            if isinstance(value, jax.ShapeDtypeStruct):  # which older versions of flax leave out of the state
                vars(node)[name] = np.zeros(0)
        return module

    def check_call(self, module: Any, given: dict[tuple, Any], call: Callable[[Any], Any]) -> None:
        """Refuses a call that has changed one of them.

        Args:
          module: after the call.
          given: its fixed arrays before.
          call: calls a module in the same way.
        """
        nnx = _flax.package("nnx")
        replaced = {path: given[path] for path, x in _of_module(module).items() if given.get(path, x) is not x}

        def after_call(*arrays: jax.Array) -> list[jax.Array]:
            graphdef, state = nnx.split(module)
            flat = dict(nnx.to_flat_state(state)) | dict(zip(replaced, arrays, strict=True))
            copy = nnx.merge(graphdef, nnx.from_flat_state(flat), copy=True)
            call(copy)
            return [_of_module(copy)[path] for path in replaced]

        if replaced:
            self.check_unchanged(replaced, after_call, _TO_SOW)

    def _arrays_and_params(self, key: jax.Array) -> tuple[dict[tuple, Any], Tree]:
        nnx, module = _flax.package("nnx"), self.module(key)
        return _of_module(module), nnx.state(module, nnx.Param)


class FixedCollections(_buffers.Constants):
    """The collections of a Linen module that hold its fixed arrays.

    Args:
      variables_from: `key -> variables`, as the module's `init` makes them.
      shapes: of these collections.
    """

    def __init__(self, variables_from: Callable[[jax.Array], dict[str, Tree]], shapes: dict[str, Tree]):
        super().__init__("from_linen", self._arrays_and_params, "the collection 'batch_stats'")
        self._variables_from, self._shapes = variables_from, shapes

    def collections(self) -> dict[str, Tree]:
        """Their values."""
        return self._with_arrays(self.values()) if self._shapes else {}

    def check_call(self, before: dict[str, Tree], after: dict[str, Tree], call: Callable) -> None:
        """Refuses a call that has changed one of them.

        Args:
          before: the collections that it was given.
          after: those that it has returned.
          call: calls the module in the same way, from the former to the latter.
        """
        given, returned = _buffers.by_names(before), _buffers.by_names(after)
        replaced = {path: x for path, x in given.items() if returned.get(path, x) is not x}

        def after_call(*arrays: jax.Array) -> list[jax.Array]:
            changed = _buffers.by_names(call(self._with_arrays(given | dict(zip(replaced, arrays, strict=True)))))
            return [changed[path] for path in replaced]

        if replaced:
            self.check_unchanged(replaced, after_call, _TO_SOW)

    def _with_arrays(self, arrays: dict[tuple, Any]) -> dict[str, Tree]:
        return jax.tree.map_with_path(lambda path, _: arrays[_buffers.names_in(path)], self._shapes)

    def _arrays_and_params(self, key: jax.Array) -> tuple[dict[tuple, Any], Tree]:
        variables = self._variables_from(key)
        return _buffers.by_names({name: variables[name] for name in self._shapes}), variables.get("params")


def _attributes(module: Any) -> list[tuple[tuple, Any, str, Any]]:
    """The path, owner, name and value of each attribute of a module and of its submodules."""
    nnx = _flax.package("nnx")
    owners = [(path, node) for path, node in nnx.iter_graph(module) if isinstance(node, nnx.Module)]
    return [((*path, name), node, name, value) for path, node in owners for name, value in vars(node).items()]


def is_fixed(leaf: Any) -> bool:
    """Whether a leaf of a module's state is such an array."""
    nnx = _flax.package("nnx")
    return not isinstance(leaf, nnx.Param | nnx.BatchStat | nnx.RngKey | nnx.RngCount)


def _of_module(module: Any) -> dict[tuple, Any]:
    """The fixed arrays of a module, by their paths."""
    nnx = _flax.package("nnx")
    leaves = nnx.to_flat_state(nnx.state(module))
    return {path: value_of(leaf) if isinstance(leaf, nnx.Variable) else leaf for path, leaf in leaves if is_fixed(leaf)}


def value_of(variable: Any) -> Any:
    """The array of an `nnx.Variable`, in any version of flax."""
    return variable.get_value() if hasattr(variable, "get_value") else variable.value
