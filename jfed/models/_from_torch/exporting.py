"""Exports a function of a module to a graph that has no mutation, and only operations of a table."""

import contextlib
import io
import logging
import warnings
from collections.abc import Callable, Collection, Iterator, Sequence
from typing import Any

import torch
from torch.fx.experimental.symbolic_shapes import GuardOnDataDependentSymNode
from torch.nn import functional
from torch.utils._pytree import tree_map, tree_map_only

from jfed import _machine, _torch
from jfed.models._from_torch import lines

DEPENDS_ON_DATA = (
    "a branch, a number or a shape depends on the values of a tensor, which a compiled round cannot follow. Use "
    "torch.where, or padding with a mask"
)


class Caller(torch.nn.Module):
    """Computes `function(module, *tensors)`, which returns a list of tensors."""

    def __init__(self, module: Any, function: Callable):
        super().__init__()
        self.module, self.function = module, function

    def forward(self, *tensors: torch.Tensor) -> list[torch.Tensor]:
        """Calls the function."""
        with _Explicit():
            return self.function(self.module, *tensors)


class OnTheCpu(torch.overrides.TorchFunctionMode):
    """Keeps tensors on the CPU, also if the user's code names a GPU."""

    def __torch_function__(self, function: Any, types: Any, args: tuple = (), kwargs: dict | None = None) -> Any:
        if function is torch.Tensor.cuda:
            return args[0]
        kwargs = {name: _on_cpu(x) if name == "device" else x for name, x in (kwargs or {}).items()}
        return self.call(function, tuple(map(_on_cpu, args)) if function is torch.Tensor.to else args, kwargs)

    def call(self, function: Any, args: tuple, kwargs: dict) -> Any:
        """Calls a function of PyTorch; subclasses change it.

        Args:
          function: what the user's code has called.
          args: its arguments.
          kwargs: those with names.

        Returns:
          Its result.
        """
        return function(*args, **kwargs)


def _on_cpu(value: Any) -> Any:
    return "cpu" if isinstance(value, str | torch.device) and str(value) != "meta" else value


class _Explicit(OnTheCpu):
    """Writes `.data` and `no_grad` as `detach`, since an exported graph forgets that they stop gradients."""

    def call(self, function: Any, args: tuple, kwargs: dict) -> Any:
        if function is torch._is_all_true:  # by which torch.distributions checks values, which are not known here
            return True
        if function == torch.Tensor.data.__get__:
            return args[0].detach()
        if function == torch.Tensor.data.__set__:
            return args[0].copy_(args[1].detach())
        if function is functional.instance_norm and kwargs["running_mean"] is None:  # else it becomes a BatchNorm
            function, args = torch.group_norm, (args[0], args[0].shape[1], *map(kwargs.get, ("weight", "bias", "eps")))
            kwargs = {}
        if torch.is_grad_enabled():
            return function(*args, **kwargs)
        args, kwargs = tree_map(lambda x: x.detach() if getattr(x, "requires_grad", False) else x, (args, kwargs))
        result = function(*args, **kwargs)
        is_in_place = args and result is args[0]
        return result if is_in_place else tree_map_only(torch.Tensor, torch.Tensor.detach, result)


def name_of(target: Any) -> str:
    """The name of an operation in a table, such as "add.Tensor", "relu" or "torchvision.roi_align"."""
    return str(target).removeprefix("aten.").removesuffix(".default")


def exported(caller: Caller, tensors: Sequence[torch.Tensor], known: Collection[str]) -> torch.export.ExportedProgram:
    """Exports a call.

    Args:
      caller: in training or evaluation mode.
      tensors: its inputs; only their shapes and dtypes matter.
      known: the operations that PyTorch must not decompose.

    Returns:
      The program.
    """
    decompositions = torch.export.default_decompositions()
    for target in [target for target in decompositions if name_of(target) in known]:
        del decompositions[target]
    try:
        with _quietly(), _machine.garbage_kept(), _torch.seeded(0):
            return torch.export.export(caller, tuple(tensors), strict=False).run_decompositions(decompositions)
    except lines.NotConverted:
        raise
    except GuardOnDataDependentSymNode as error:
        raise lines.refusal(DEPENDS_ON_DATA, lines.of_error(error)) from None
    except Exception as error:
        shapes = " and ".join(str(list(x.shape)) for x in tensors)
        what = f"torch.export cannot trace the module for inputs {shapes} ({lines.first_line(error)})"
        raise lines.refusal(what, lines.of_error(error)) from error


@contextlib.contextmanager
def _quietly() -> Iterator[None]:
    """The exporter warns about PyTorch's own layers, and prints pages of a graph before it raises."""
    before = logging.root.manager.disable
    logging.disable(logging.ERROR)
    try:
        with warnings.catch_warnings(action="ignore"), contextlib.redirect_stderr(io.StringIO()):
            yield
    finally:
        logging.disable(before)
