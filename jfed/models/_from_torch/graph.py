"""Computes an exported graph in JAX, operation by operation, while JAX traces."""

import functools
import operator
from collections.abc import Callable, Iterable, Mapping, Sequence
from typing import Any

import jax
import jax.numpy as jnp
import torch
from torch.fx import Node

from jfed._host import _torch
from jfed.models import layers
from jfed.models._from_torch import exporting, lines, recording
from jfed.models._from_torch.exporting import held_by, tensors_of
from jfed.models._from_torch.operations import TABLE, Call, Operation, Unsupported

_OF_THE_RESULT = {"dtype", "layout", "device", "pin_memory", "memory_format", "non_blocking", "generator"}
_FURTHER = 2**31 - 1  # the stream of a key for `Graph.set_apart`


def first_names(module: torch.nn.Module) -> dict[str, str]:
    """For each name of a tensor the first one, which differs if the tensor is tied."""
    first: dict[int, str] = {}
    return {name: first.setdefault(id(x), name) for name, x in tensors_of(module).items()}


def dtype_of(tensor: torch.Tensor) -> Any:
    """The dtype in which JAX holds a tensor."""
    return jax.dtypes.canonicalize_dtype(_torch.numpy_dtype(tensor.dtype))


class Graph:
    """The graph of a call for one mode and one shape of inputs.

    Attributes:
      updates: the nodes of the new values of the floating buffers that it changes, by their names.
      counters: the names of the other buffers that it changes, which nothing may read.
      reading_rows: the names of the updates that depend on the inputs, except those of BatchNorm.
      gradient_call: where the module calls `torch.autograd.grad`, if it does.
      needs_real: whether the padding rows of a short batch would count in statistics.
    """

    def __init__(self, caller: exporting.Caller, tensors: Sequence[torch.Tensor], table: Mapping[str, Operation]):
        program = recording.recorded(caller, tensors, table) or exporting.exported(caller, tensors, table)
        names = {name: first.removeprefix("module.") for name, first in first_names(caller).items()}
        self._table, self.gradient_call = table, caller.explicit.gradient_call
        self._inputs, self._outputs = program.inputs, program.outputs
        changed = {names[name]: node for name, node in program.changed.items()}
        self.updates = {name: node for name, node in changed.items() if node.meta["val"].is_floating_point()}
        needed = _ancestors([*self._outputs, *self.updates.values()])  # without assertions and counts of batches
        self._nodes = [node for node in program.nodes if node in needed and node.op != "get_attr"]
        self._names = {node: names[name] for node, name in program.names.items()}
        self._constants: dict[Node, Any] = {}
        for node in filter(needed.__contains__, program.constants):
            if name := _registered_as(program.constants[node], caller, node):
                self._names[node] = names[name]
            else:
                self._constants[node] = _torch.array(program.constants[node])
        self.counters = changed.keys() - self.updates.keys()
        self._channels_last: set[Node] = set()
        self._further: set[Node] = set()
        for node in self._nodes:
            self._check(node)
            if self._has_channels_last(node):
                self._channels_last.add(node)
        self.reading_rows = [name for name, node in self.updates.items() if self._reads_rows(node)]
        self.needs_real = bool(self.reading_rows) or any(map(self._mixes_rows, self._nodes))

    @property
    def shapes(self) -> list[tuple[int, ...]]:
        """Those of the outputs."""
        return [tuple(node.meta["val"].shape) for node in self._outputs]

    @property
    def draws(self) -> bool:
        """Whether it may need a key."""
        return any(torch.Tag.nondeterministic_seeded in getattr(node.target, "tags", ()) for node in self._nodes)

    @property
    def program(self) -> exporting.Program:
        """What it computes, with the names of `__call__` and with arrays as constants."""
        return exporting.Program(self._nodes, self._inputs, self._outputs, self._names, self._constants, self.updates)

    @property
    def reads(self) -> set[str]:
        """The names of the parameters and buffers on which its results depend."""
        return {self._names[node] for node in self._nodes if node in self._names}

    @property
    def dtypes(self) -> set[torch.dtype]:
        """Those in which it computes."""
        return {x.dtype for node in self._nodes for x in _results(node) if torch.is_tensor(x)}

    @property
    def size(self) -> int:
        """The number of entries of all that it reads and computes."""
        return sum(x.numel() for node in self._nodes for x in _results(node) if torch.is_tensor(x))

    def set_apart(self, count: int) -> None:
        """Keeps the random draws of the first `count` outputs as they are in a graph without the others."""
        self._further = set(self._nodes) - _ancestors([*self._outputs[:count], *self.updates.values()])

    def is_users(self, name: str) -> bool:
        """Whether the user has given the function of an operation."""
        return self._table[name] is not TABLE.get(name)

    def results_of(self, node: Node, *operands: jax.Array) -> dict[int, jax.Array]:
        """The results of one node by their places, for the values of its input nodes; it must not draw."""
        values = dict(zip(node.all_input_nodes, operands, strict=True))
        with jax.numpy_rank_promotion("allow"), jax.numpy_dtype_promotion("standard"):
            found = self._computed(node, values, layers.keys_from(0).__next__, None)
        if torch.is_tensor(node.meta["val"]):
            return {0: _conforming(found, node.meta["val"])}
        read = [user.args[1] for user in node.users if user in self._nodes]
        return {place: _conforming(found[place], _results(node)[place]) for place in read}

    def __call__(
        self,
        arrays: Mapping[str, Any],
        inputs: Sequence[Any],
        key: jax.Array | None,
        real: jax.Array | None,
        around: Callable | None = None,
    ) -> tuple[list[jax.Array], dict[str, jax.Array]]:
        """Computes the outputs and the new buffers.

        Args:
          arrays: parameters and buffers by name.
          inputs: in their order.
          key: for its draws.
          real: [B] bool, the rows that count in batch statistics.
          around: `(node, args, named, compute)` stands in for each operation, which is `compute(args, named, real)`.

        Returns:
          The outputs, and the new buffers by name.
        """
        if real is not None and self.reading_rows:
            what = (
                f"the buffer {self.reading_rows[0]} is computed from the batch, and jfed cannot exclude the padding "
                "rows of a short batch from that computation. Use a BatchNorm layer for batch statistics, or keep the "
                "buffer fixed"
            )
            raise lines.refusal(what, lines.of_node(self.updates[self.reading_rows[0]]))
        given = self._constants | {node: arrays[name] for node, name in self._names.items()}
        given |= dict(zip(self._inputs, inputs, strict=True))
        values: dict[Node, Any] = {}
        keys = layers.keys_from(0 if key is None else key)
        further_keys = layers.keys_from(jax.random.fold_in(key, _FURTHER) if self._further and key is not None else 0)
        with jax.numpy_rank_promotion("allow"), jax.numpy_dtype_promotion("standard"):
            for node in self._nodes:
                try:
                    draw = (further_keys if node in self._further else keys).__next__
                    found = given[node] if node in given else self._computed(node, values, draw, real, around)
                    values[node] = _conforming(found, node.meta["val"])
                except Unsupported as error:
                    source = node.args[0] if node.target is operator.getitem else node
                    what = f"the operation {exporting.name_of(source.target)} cannot be converted: {error}"
                    raise lines.refusal(what, lines.of_node(source)) from None
        return [values[node] for node in self._outputs], {name: values[node] for name, node in self.updates.items()}

    def _computed(
        self, node: Node, values: Mapping[Node, Any], key: Callable, real: Any, around: Callable | None = None
    ) -> Any:
        args, named = torch.fx.map_arg((node.args, node.kwargs), values.__getitem__)
        if node.target is operator.getitem:
            results, place = args
            if place >= len(results) or results[place] is None:
                raise Unsupported(
                    f"jfed does not implement its output number {place}. Pass your own JAX function for this "
                    "operation in from_torch(operations=...)"
                )
            return results[place]
        compute = functools.partial(self._applied, node, key)
        return compute(args, named, real) if around is None else around(node, list(args), named, compute)

    def _applied(self, node: Node, key: Callable, args: Sequence[Any], named: dict, real: jax.Array | None) -> Any:
        row, result = self._table[exporting.name_of(node.target)], _results(node)[0]
        args = [list(x) if isinstance(x, list) else x for x in args]  # PyTorch's own lists are no pytrees
        if row.promotes:
            args = [_promoted(x, dtype_of(result)) if isinstance(x, jax.Array) else x for x in args]
        if row.takes_call:
            args = [Call(node.target, tuple(result.shape), dtype_of(result), key, real), *args]
        named = {name: x for name, x in named.items() if name not in _OF_THE_RESULT}
        if node in self._channels_last and not row.channels_last:
            args, named = jax.tree.map(lambda x: jnp.moveaxis(x, 1, -1) if getattr(x, "ndim", 0) else x, (args, named))
            return jnp.moveaxis(row.function(*args, **named), -1, 1)
        return row.function(*args, **named)

    def _has_channels_last(self, node: Node) -> bool:
        """Elementwise operations keep the layout of their inputs, so that a CPU merges their passes over memory."""
        follows = not self._channels_last.isdisjoint(node.all_input_nodes)
        if node.op == "placeholder" or node.target is operator.getitem:
            return follows and node.args[1] == 0
        row = self._table[exporting.name_of(node.target)]
        if row.is_identity:
            return follows
        if not follows or row.takes_call or torch.Tag.pointwise not in node.target.tags:
            return row.channels_last
        ranks = {_results(one)[0].ndim for one in node.all_input_nodes}
        return len(_results(node)) == len(ranks - {0}) == 1

    def _check(self, node: Node) -> None:
        if self._names.get(node) in self.counters:
            what = (
                f"the module reads the integer counter {self._names[node]}, but jfed does not share integer buffers "
                "between clients. Make the counter a float buffer"
            )
            raise lines.refusal(what, lines.of_node(next(iter(node.users))))
        if node.op == "placeholder" or node.target is operator.getitem:
            return
        name = exporting.name_of(node.target)
        if not all(torch.is_tensor(x) and all(type(n) is int for n in x.shape) for x in _results(node)):
            what = (
                exporting.FINDS_INDICES
                if name == "nonzero"
                else f"in the operation {name}, {exporting.DEPENDS_ON_DATA}"
            )
            raise lines.refusal(what, lines.of_node(node))
        if name not in self._table:
            what = f"the PyTorch operation {name} is not known to jfed, so it cannot be converted"
            fix = f"Write a JAX function f for this operation, and pass operations={{{name!r}: f}} to from_torch"
            for_criterion = f"{what}. Write the criterion without this operation, or write the loss in JAX"
            raise lines.refusal(f"{what}. {fix}", lines.of_node(node), for_criterion=for_criterion)

    def _mixes_rows(self, node: Node) -> bool:
        row = self._table.get(exporting.name_of(node.target)) if node.op == "call_function" else None
        return row is not None and row.mixes_rows

    def _reads_rows(self, update: Node) -> bool:
        """Whether the new value of a buffer depends on the inputs, and is no running statistic of a BatchNorm."""
        if update.target is operator.getitem and self._mixes_rows(update.args[0]):
            return False
        return not _ancestors([update]).isdisjoint(self._inputs)


def _registered_as(constant: torch.Tensor, module: torch.nn.Module, node: Node) -> str | None:
    """The name of a parameter or buffer that the exporter took for a constant, since it was read from a list."""

    def is_it(x: torch.Tensor) -> bool:
        return x.layout == constant.layout == torch.strided and x.is_set_to(constant)

    name = next((name for name, x in tensors_of(module).items() if is_it(x)), None)
    if name is None and any(x.requires_grad and is_it(x) for x in (constant, *held_by(module))):
        what = (
            "a tensor requires a gradient but is not a registered parameter of the module, so it would not be "
            "trained. Register the tensor (for example, use nn.ModuleList instead of a list, and call layers through "
            "self), compute it in forward, or detach it"
        )
        raise lines.refusal(what, lines.of_node(next(iter(node.users))))
    return name


def _ancestors(nodes: Iterable[Node]) -> set[Node]:
    found, waiting = set(), list(nodes)
    while waiting:
        node = waiting.pop()
        if node not in found:
            found.add(node)
            waiting += node.all_input_nodes
    return found


def _results(node: Node) -> Sequence[Any]:
    value = node.meta.get("val")
    return value if isinstance(value, list | tuple) else [value]


def _promoted(x: jax.Array, dtype: Any) -> jax.Array:
    """A complex argument keeps its imaginary part also if the result is real, as that of `abs` is."""
    return x.astype(jnp.promote_types(dtype, x.dtype) if jnp.iscomplexobj(x) else dtype)


def _conforming(found: Any, wanted: Any) -> Any:
    """A result in PyTorch's dtype; one of several is converted when it is read."""
    if not torch.is_tensor(wanted):
        return found
    if jnp.shape(found) != tuple(wanted.shape):
        raise Unsupported(
            f"its result has the shape {jnp.shape(found)} in JAX, but {tuple(wanted.shape)} in PyTorch. Pass a JAX "
            "function that returns PyTorch's shape in from_torch(operations=...)"
        )
    return jnp.asarray(found, dtype_of(wanted))
