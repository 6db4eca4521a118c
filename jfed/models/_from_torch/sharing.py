"""Finds tensors that share memory without being one object, and copies a module with all that its parts share."""

import copy
import itertools
import operator
import types
from collections import defaultdict
from collections.abc import Collection, Iterable, Iterator
from typing import Any

import numpy as np
import torch

from jfed.models._from_torch import lines


def check_parameters(module: torch.nn.Module, read: Collection[str]) -> None:
    """Refuses two trained parameters that are read and share entries, since each would miss the other's steps."""
    trained = {name: x for name, x in module.named_parameters() if x.requires_grad and name in read}
    names = {id(x): name for name, x in trained.items()}
    for a, b in _overlapping(trained.values()):
        what = (
            f"the parameters {names[id(a)]} and {names[id(b)]} share their memory in PyTorch, but would be trained as "
            "separate arrays in JAX"
        )
        raise lines.refusal(
            f"{what}. To tie them, use the same nn.Parameter in both places. To untie them, clone one of the two"
        )


def copied(module: torch.nn.Module, tensors: Iterable[torch.Tensor], memo: dict[int, Any]) -> torch.nn.Module:
    """Copies a module; `copy.deepcopy` alone would give each parameter and numpy array a memory of its own.

    Args:
      module: stays as it is.
      tensors: those that it holds.
      memo: copies that exist already, by the id of their originals.

    Returns:
      The copy.
    """
    held = list(filter(_is_plain, tensors))
    arrays = [x for layer in module.modules() for x in vars(layer).values() if isinstance(x, np.ndarray)]
    by_address = {x.data_ptr(): x for x in held if x.is_contiguous() and x.is_cpu}
    of_arrays = [(array, by_address.get(array.ctypes.data)) for array in arrays if array.flags.c_contiguous]
    for x in itertools.chain.from_iterable(_overlapping(held)):
        if isinstance(x, torch.nn.Parameter) and id(x) not in memo:
            memo[id(x)] = torch.nn.Parameter(copy.deepcopy(x.detach(), memo), x.requires_grad)
    for array, tensor in of_arrays:
        if tensor is not None and tensor.nbytes == array.nbytes:
            entries = copy.deepcopy(tensor, memo).detach().view(-1).view(torch.uint8)
            memo[id(array)] = entries.numpy().view(array.dtype).reshape(array.shape)
    made = copy.deepcopy(module, memo)
    for layer in made.modules():
        _rebound(vars(layer), memo)
    return made


def _rebound(value: Any, memo: dict[int, Any]) -> Any:
    """An attribute of a copy, in which functions hold the copy's layers: `copy.deepcopy` leaves them the original's."""
    if isinstance(value, dict | list):
        for place, x in list(value.items() if isinstance(value, dict) else enumerate(value)):
            if (new := _rebound(x, memo)) is not x:
                value[place] = new
    elif isinstance(value, types.FunctionType) or type(value) is tuple:
        return _of_copy(value, memo)
    return value


def _of_copy(value: Any, memo: dict[int, Any]) -> Any:
    """What stands in the copy for something that a function holds; it is the same object if no part was copied."""
    if id(value) in memo:
        return memo[id(value)]
    if type(value) in (list, tuple):
        parts = [_of_copy(x, memo) for x in value]
        return value if all(map(operator.is_, parts, value)) else type(value)(parts)
    if isinstance(value, types.MethodType) and id(value.__self__) in memo:
        return types.MethodType(value.__func__, memo[id(value.__self__)])
    if not isinstance(value, types.FunctionType):
        return value
    memo[id(value)] = value  # which a function that calls itself holds
    cells = tuple(_cell_of_copy(cell, memo) for cell in value.__closure__ or ())
    defaults = _of_copy(value.__defaults__, memo)
    if defaults is not value.__defaults__ or any(map(operator.is_not, cells, value.__closure__ or ())):
        new = types.FunctionType(value.__code__, value.__globals__, value.__name__, defaults, cells)
        new.__kwdefaults__ = value.__kwdefaults__
        memo[id(value)] = new
    return memo[id(value)]


def _cell_of_copy(cell: types.CellType, memo: dict[int, Any]) -> types.CellType:
    if cell == types.CellType():  # its variable has no value yet
        return cell
    new = _of_copy(cell.cell_contents, memo)
    return cell if new is cell.cell_contents else types.CellType(new)


def _is_plain(x: torch.Tensor) -> bool:
    is_dense = type(x) in (torch.Tensor, torch.nn.Parameter) and x.layout == torch.strided
    return is_dense and not x.is_meta and x.numel() > 0


def _overlapping(tensors: Iterable[torch.Tensor]) -> Iterator[tuple[torch.Tensor, torch.Tensor]]:
    """Pairs with a common entry. The parts of one vector, as `vector_to_parameters` leaves them, have none."""
    by_memory: defaultdict[int, dict[int, torch.Tensor]] = defaultdict(dict)
    for x in filter(_is_plain, tensors):
        by_memory[x.untyped_storage().data_ptr()][id(x)] = x
    for group in by_memory.values():
        places = [(x, _places(x)) for x in group.values()] if len(group) > 1 else []
        for (a, of_a), (b, of_b) in itertools.combinations(places, 2):
            if np.shares_memory(of_a, of_b):
                yield a, b


def _places(x: torch.Tensor) -> np.ndarray:
    """An array at the addresses of a tensor, on any device. Nothing may read it."""
    strides = tuple(stride * x.element_size() for stride in x.stride())
    layout = {"data": (x.data_ptr(), True), "shape": tuple(x.shape), "strides": strides}
    interface = layout | {"typestr": f"|V{x.element_size()}", "version": 3}
    return np.asarray(type("Places", (), {"__array_interface__": interface})())
