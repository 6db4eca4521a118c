"""Calls a user's module: spreads the inputs over its arguments, picks its output, and reads the input of its head."""

import contextlib
import dataclasses
import inspect
from collections.abc import Callable, Iterator, Mapping, Sequence
from typing import Any

import jax
import torch

from jfed._host import _torch
from jfed.core import Tree
from jfed.models._from_torch import lines


def plain(x: Any) -> Tree:
    """Turns mappings and dataclasses, such as those of transformers, into dicts; other objects become None."""
    if isinstance(x, Mapping):
        return {name: plain(part) for name, part in x.items()}
    if dataclasses.is_dataclass(x):
        return {field.name: plain(getattr(x, field.name)) for field in dataclasses.fields(x)}
    if isinstance(x, tuple) and hasattr(x, "_make"):
        return x._make(map(plain, x))
    if isinstance(x, tuple | list):
        return (list if isinstance(x, list) else tuple)(map(plain, x))
    return x if hasattr(x, "shape") else None


def in_order(x: Any, path: str = "") -> dict[str, torch.Tensor]:
    """The tensors of an output by their paths, in the module's order; JAX would sort the keys of a dict."""
    x = plain(x)
    if not isinstance(x, dict | tuple | list):
        return {} if x is None else {path: x}
    parts = x.items() if isinstance(x, dict) else enumerate(x)
    return {inner: y for name, part in parts for inner, y in in_order(part, f"{path}[{name!r}]").items()}


def example_tensor(x: Any, floats: torch.dtype) -> torch.Tensor:
    """An input on the CPU, with at least two rows for BatchNorm; an array gets PyTorch's usual dtype."""
    found = _torch.tensor(x)
    if not found.ndim or not len(found):
        raise ValueError(
            "from_torch(example): an input in the example is a scalar or is empty. Give every input a first axis for "
            "the batch, with one or more rows."
        )
    is_image = not torch.is_tensor(x) and found.dtype == torch.uint8 and found.ndim > 2
    if found.is_floating_point() or is_image:
        found = found.to(floats) / (255 if is_image else 1)
    elif not torch.is_tensor(x) and found.dtype != torch.bool:
        found = found.long()
    return torch.cat([found, found]) if len(found) == 1 else found


def arguments(function: Callable, x: Tree, others: tuple = ()) -> tuple[Sequence, dict[str, Any]]:
    """Spreads the inputs over the first arguments of a function, which `others` will follow."""
    args, named = (x, {}) if isinstance(x, tuple | list) else ((), x) if isinstance(x, dict) else ((x,), {})
    try:
        inspect.signature(function).bind(*args, *others, **named)
    except TypeError:  # it takes them as one argument
        return (x,), {}
    return args, named


def called(module: torch.nn.Module, x: Tree, output: Any) -> Tree:
    """Calls a module.

    Args:
      module: in either mode.
      x: its input, or a tuple or dict of its arguments.
      output: as in `from_torch`.

    Returns:
      A tree of tensors.
    """
    args, named = arguments(module.forward, x)
    found = module(*args, **named)
    if callable(output):
        return plain(output(found))
    if output is None or torch.is_tensor(found):
        return plain(found)
    try:
        is_field = isinstance(output, str) and not isinstance(found, Mapping)
        return plain(getattr(found, output) if is_field else found[output])
    except (LookupError, AttributeError, TypeError):
        shapes = jax.tree.map(lambda x: list(x.shape), plain(found))
        raise lines.refusal(
            f"the module returns {shapes}, which has no entry for output={output!r}. Set output to an index or key of "
            "this result"
        ) from None


@contextlib.contextmanager
def watching(layers: Mapping[str, torch.nn.Module]) -> Iterator[list[tuple[str, torch.Tensor]]]:
    """Yields a list that gets the name and the first input of each call of these layers."""
    calls: list[tuple[str, torch.Tensor]] = []
    with contextlib.ExitStack() as hooks:
        for name, layer in layers.items():

            def keep(_: Any, args: tuple, named: dict, name: str = name) -> None:
                calls.append((name, jax.tree.leaves([*args, *named.values()])[0].clone()))  # it may change in place

            hooks.enter_context(layer.register_forward_pre_hook(keep, with_kwargs=True))
        yield calls
