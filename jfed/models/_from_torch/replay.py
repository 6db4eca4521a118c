"""Computes a graph in PyTorch, with gradients, so that it can be compared with its module.

JAX would compile each operation, which takes longer than a whole pass of PyTorch. So it computes only those for which
the tests of the table do not vouch: the user's own, and those of complex numbers or of integers beyond 32 bits.
"""

import functools
import operator
import zlib
from collections.abc import Callable, Mapping, Sequence
from typing import Any

import jax
import jax.numpy as jnp
import torch
from torch.fx import Node
from torch.utils._python_dispatch import TorchDispatchMode
from torch.utils._pytree import tree_leaves, tree_map_only

from jfed._host import _torch
from jfed.models._from_torch import exporting
from jfed.models._from_torch.graph import Graph

_SEED = 20_250_917  # none that a module would set itself
_IN_PYTORCH: dict[str, Callable] = {
    "view": torch.reshape,  # a graph does not keep the order of entries in memory
    "copy": lambda x, source, non_blocking=False: source.to(x.dtype).expand_as(x),  # PyTorch's has no gradient
}


class SameDraws(TorchDispatchMode):
    """Makes a draw depend only on its distribution and shape, and not on earlier draws or the order in memory.

    Attributes:
      checksums: of what was drawn.
      has_own_seed: whether the caller has chosen the seed of a draw.
    """

    def __init__(self) -> None:
        super().__init__()
        self.checksums: set[int] = set()
        self.has_own_seed = False
        self._start = torch.default_generator.manual_seed(_SEED).get_state()

    def __torch_dispatch__(self, function: Any, types: Any, args: tuple = (), kwargs: dict | None = None) -> Any:
        kwargs = kwargs or {}
        if torch.Tag.nondeterministic_seeded not in function.tags:
            return function(*args, **kwargs)
        seed = torch.initial_seed()
        torch.set_rng_state(self._start)
        result = function(*tree_map_only(torch.Tensor, torch.Tensor.contiguous, args), **kwargs)
        if not torch.equal(torch.get_rng_state(), self._start):  # attention has the tag also without dropout
            self.has_own_seed |= seed != _SEED
            self.checksums.add(zlib.crc32(_torch.array(tree_leaves(result)[-1].float()).tobytes()))
        is_in_place = function._schema.is_mutable and args and function._schema.arguments[0].alias_info is not None
        return args[0].copy_(result) if is_in_place else result


class Replay:
    """A graph as a function of tensors.

    Attributes:
      graph: what it computes.
      in_jax: the first node of each operation that JAX has computed, by the name of the operation.
    """

    def __init__(self, graph: Graph, allows_jax: Callable[[str], bool]):
        self.graph, self._allows_jax = graph, allows_jax
        self.in_jax: dict[str, Node] = {}

    def __call__(
        self, tensors: Mapping[str, torch.Tensor], inputs: Sequence[torch.Tensor]
    ) -> tuple[list[torch.Tensor], dict[str, torch.Tensor]]:
        """Computes the outputs and the new buffers from the inputs, and from parameters and buffers by name."""
        program = self.graph.program
        values: dict[Node, Any] = {node: _torch.tensor(x) for node, x in program.constants.items()}
        values |= {node: tensors[name] for node, name in program.names.items()}
        values |= dict(zip(program.inputs, inputs, strict=True))
        last_readers = {read: node for node in program.nodes for read in node.all_input_nodes}
        results = {*program.outputs, *program.changed.values()}
        for node in program.nodes:
            if node not in values:
                values[node] = self._computed(node, values)
            for read in node.all_input_nodes:
                if last_readers[read] is node and read not in results:
                    del values[read]
        return [values[node] for node in program.outputs], {name: values[x] for name, x in program.changed.items()}

    def _computed(self, node: Node, values: Mapping[Node, Any]) -> Any:
        args, named = torch.fx.map_arg((node.args, node.kwargs), values.__getitem__)
        if node.target is operator.getitem:
            return args[0][args[1]]
        name = exporting.name_of(node.target)
        result = _IN_PYTORCH.get(name, node.target)(*args, **named)
        if torch.Tag.nondeterministic_seeded in node.target.tags:
            return result
        is_doubtful = self.graph.is_users(name) or any(map(_is_unusual, tree_leaves((args, result))))
        if not is_doubtful or not self._allows_jax(name):
            return result
        self.in_jax.setdefault(name, node)
        operands = [values[read] for read in node.all_input_nodes]
        results = _InJax.apply(functools.partial(self.graph.results_of, node), tree_leaves(result), *operands)
        return results[0] if torch.is_tensor(result) else results


def _is_unusual(x: Any) -> bool:
    if not torch.is_tensor(x):
        return False
    return x.is_complex() or (x.dtype == torch.int64 and not torch.equal(x, x.int().long()))


class _InJax(torch.autograd.Function):
    """A JAX function of arrays. For complex numbers, PyTorch's gradients are the conjugates of JAX's."""

    @staticmethod
    def forward(context: Any, function: Callable, in_pytorch: list[torch.Tensor], *operands: torch.Tensor) -> tuple:
        arrays = [jnp.asarray(_torch.array(x)) for x in operands]
        found = jax.jit(function)(*arrays)
        context.function, context.arrays, context.found = function, arrays, found
        context.dtypes = [x.dtype for x in operands]
        # A function may leave out results that the graph does not read.
        return tuple(_torch.tensor(found.get(place, x), x.dtype) for place, x in enumerate(in_pytorch))

    @staticmethod
    def backward(context: Any, *gradients: torch.Tensor) -> tuple:
        is_wanted = context.needs_input_grad[2:]
        inexact = {place: x for place, x in context.found.items() if jnp.issubdtype(x.dtype, jnp.inexact)}
        weights = {place: jnp.asarray(_torch.array(gradients[place]), x.dtype) for place, x in inexact.items()}

        def total(wanted: dict, arrays: list, weights: dict) -> jax.Array:
            found = context.function(*(wanted.get(place, x) for place, x in enumerate(arrays)))
            return sum((jnp.sum(found[place] * w.conj()).real for place, w in weights.items()), jnp.zeros(()))

        wanted = {place: x for place, x in enumerate(context.arrays) if is_wanted[place]}
        pulled = jax.jit(jax.grad(total))(wanted, context.arrays, weights)
        tensors = {place: _torch.tensor(x, context.dtypes[place]).conj_physical() for place, x in pulled.items()}
        return None, None, *map(tensors.get, range(len(is_wanted)))
