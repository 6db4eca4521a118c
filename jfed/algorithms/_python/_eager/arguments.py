"""What a client in plain Python gets, by the names of its arguments."""

import copy
from collections.abc import Callable, Mapping
from typing import Any, NamedTuple

import jax
import numpy as np

from jfed._base import _validate
from jfed._host import _torch
from jfed.algorithms._python._arrays import Arrays, copied
from jfed.algorithms._python._eager import datasets, devices
from jfed.algorithms._python._eager.state import Stored
from jfed.core import Tree
from jfed.models.members import chosen, members_of
from jfed.models.pytorch import origin_of

NAMES = (
    *("weights", "net", "initial_net", "dataset", "test_dataset", "context", "state"),
    *("id", "round", "steps", "device", "seed"),
)
"""The arguments that a client may have."""

OF_TORCH = "net", "initial_net", "device"


class Call(NamedTuple):
    """What one client gets."""

    id: int
    round: int
    steps: int
    seed: int
    model: Tree  # the global one
    first: Tree  # the initial one, if the client names `initial_net`
    params: Tree  # that the server has sent; None for none
    context: Any
    rows: Tree  # its examples to train on
    stored: Stored | None  # its state
    test_rows: Tree = None  # only in a test


class Arguments:
    """The values of one call, each made when a function first names it."""

    def __init__(self, model: Any, arrays: Arrays, for_torch: datasets.ForTorch | None, call: Call):
        """`for_torch` is None unless the model is a PyTorch module."""
        self._model, self._arrays, self._for_torch, self._call = model, arrays, for_torch, call
        self._is_torch = for_torch is not None
        self._named = set[str]()
        self.stored, self.state = call.stored, dict[Any, Any]()
        self._made = {name: getattr(call, name) for name in ("id", "round", "steps", "seed")} | {"state": self.state}

    def __getitem__(self, name: str) -> Any:
        if name not in self._made:
            self._made[name] = getattr(self, f"_{name}")()
        return self._made[name]

    def call(self, function: Callable, **further: Any) -> Any:
        """Calls a function with the arguments that it names."""
        bound = getattr(function, "keywords", {})
        names = [name for name in NAMES if name not in bound and _validate.takes(function, name)]
        names = [name for name in names if self._is_torch or name not in OF_TORCH]
        self._named.update(names)
        return function(**{name: self[name] for name in names}, **further)

    def has(self, name: str) -> bool:
        """Whether a function has been given an argument."""
        return name in self._named

    def sent(self) -> Any:
        """The weights that the server has sent, to be read only."""
        return None if self._call.params is None else self._arrays.shown(self._call.params)

    def data_sets(self) -> dict[str, Any]:
        """The data sets and the argument `state`, which no attribute needs to store."""
        return {name: self[name] for name in ("dataset", "test_dataset", "state")}

    def examples(self) -> dict[str, Any]:
        """The arrays of these data sets. An attribute that is one of them follows the client's examples."""
        arrays = {name: jax.tree.leaves(self[name].examples) for name in ("dataset", "test_dataset")}
        return {f"{name} {i}": x for name, leaves in arrays.items() for i, x in enumerate(leaves)}

    def own_module(self) -> dict[str, Any]:
        """The model's own module, whose hooks and lambdas a copy in the state shares."""
        return {"module": self._module()} if self._is_torch else {}

    def as_list(self) -> list[np.ndarray]:
        """The weights as Flower has them."""
        weights = self["weights"]
        return [*map(_torch.array, weights.values())] if self._is_torch else jax.tree.leaves(weights)

    def from_list(self, arrays: list[np.ndarray]) -> Any:
        """Undoes `as_list`; a list of another length stays one."""
        weights = self["weights"]
        if len(arrays) != len(jax.tree.leaves(weights)):
            return list(arrays)
        if self._is_torch:
            return dict(zip(weights, arrays, strict=True))
        return jax.tree.unflatten(jax.tree.structure(weights), arrays)

    def _net(self) -> Any:
        return self.new_net()

    def _initial_net(self) -> Any:
        at_first = self._call._replace(params=copied(self._call.first))
        return Arguments(self._model, self._arrays, self._for_torch, at_first).new_net()

    def _weights(self) -> Any:
        return None if self._call.params is None else self._arrays.shown(copied(self._call.params))

    def _context(self) -> Any:
        return copy.deepcopy(self._call.context)

    def _device(self) -> Any:
        return devices.best()

    def _dataset(self) -> datasets.Dataset:
        return self._of_rows(self._call.rows)

    def _test_dataset(self) -> datasets.Dataset:
        if self._call.test_rows is not None:
            return self._of_rows(self._call.test_rows)
        own = self["dataset"]  # no client sees its test examples while it trains
        return type(own)(jax.tree.map(lambda x: x[:0], own.examples))

    def _of_rows(self, rows: Tree) -> datasets.Dataset:
        for_torch = self._for_torch
        return datasets.Dataset(rows) if for_torch is None else for_torch(rows, self._of_member())

    def new_net(self) -> Any:
        """A module with the weights that were sent, and with the global ones where those lack any."""
        from jfed.models._from_torch import initial

        net, sent = initial.copied(self._module()), self.sent()
        names = net.state_dict().keys()
        if not (isinstance(sent, Mapping) and sent.keys() == names):
            whole = self._arrays.shown(copied(self._of_member()))
            parts = sent.items() if isinstance(sent, Mapping) else ()
            sent = whole | {name: x for name, x in parts if name in names}
        net.load_state_dict(sent)
        return net.train().to(self["device"])

    def _module(self) -> Any:
        members = members_of(self._model)
        return origin_of(chosen(members, self._of_member())[0] if members else self._model).module

    def _of_member(self) -> Tree:
        """Parameters that name this client's member of a model of `one_of`."""
        params, members = self._call.params, members_of(self._model)
        names_one = isinstance(params, dict) and len(params) == 1 and params.keys() <= {*map(str, range(len(members)))}
        return params if names_one else self._call.model
