"""Runs a module in PyTorch, and refuses what it does that an exported graph would lose without an error."""

import inspect
import itertools
import traceback
from collections.abc import Callable, Sequence
from typing import Any

import torch
from torch.nn.modules.batchnorm import _BatchNorm

from jfed._host import _torch
from jfed.models._from_torch import exporting, initial, lines

_BY_DETACH = (
    "Use detach() instead. For example, x + (f(x) - x).detach() passes the gradient straight through f, and 2 * "
    "x.detach() - x reverses the gradient"
)


def check_layers(module: torch.nn.Module) -> None:
    """Refuses what shows without a pass; it needs the user's own module, since a copy lacks hooks of parameters."""
    for name, layer in module.named_modules():
        if isinstance(layer, torch.jit.ScriptModule):
            raise lines.refusal(
                f"{name or 'the module'} was compiled by torch.jit, which jfed cannot convert. Pass the original "
                "module, without torch.jit.script or torch.jit.trace"
            )
        if isinstance(layer, _BatchNorm) and layer.track_running_stats and layer.momentum is None:
            raise lines.refusal(
                f"{name or 'the module'} is a BatchNorm with momentum=None, which needs a count of batches that "
                "jfed's clients do not keep. Set a momentum, such as momentum=0.1"
            )
    for name, part in itertools.chain(module.named_modules(), module.named_parameters()):
        if not torch.nn.parameter.is_lazy(part) and part._backward_hooks:
            what = f"{name or 'the module'} has a hook on its gradient, which JAX would not call"
            raise lines.refusal(f"{what}. Remove the hook, and change the gradients with an optax transform instead")


def check_training(module: torch.nn.Module, call: Callable, tensors: Sequence[torch.Tensor]) -> None:
    """Runs two passes of a copy in training mode, from the same buffers and the same seed.

    Args:
      module: stays as it is.
      call: `(module, *tensors) -> list of tensors`.
      tensors: an example.

    Returns:
      Nothing, if a graph can stand for the module.
    """
    trained = initial.copied(module)
    trained.train()
    first = forward(trained, call, tensors)
    _check_gradients(first)
    numbers, now = _numbers(trained), exporting.tensors_of(trained)
    for name, x in exporting.tensors_of(module).items():
        now[name].data = x.detach().clone()
    for a, b in zip(first, forward(trained, call, tensors), strict=True):
        if not torch.allclose(a, b, rtol=1e-3, atol=1e-5, equal_nan=True):
            raise lines.refusal(
                "two calls with the same input, buffers and seed give different results, so the module keeps a state "
                "or a random generator in a plain attribute. Move the state into a buffer or an input, and draw "
                "random numbers with torch.rand"
            )
    if changing := [name for name, x in _numbers(trained).items() if numbers.get(name) != x]:
        raise ValueError(
            f"from_torch: the attribute {changing[0]} changes with each call in PyTorch, but would stay fixed in JAX. "
            "If the output depends on this attribute, make it a float buffer. Otherwise remove the attribute."
        )


def forward(module: torch.nn.Module, call: Callable, tensors: Sequence[torch.Tensor]) -> list[torch.Tensor]:
    """Runs one pass.

    Args:
      module: in either mode.
      call: `(module, *tensors) -> list of tensors`.
      tensors: an example, which stays as it is.

    Returns:
      The result of `call`.
    """
    with _torch.seeded(0), _Watched() as watched:
        try:
            found = call(module, *(x.clone() for x in tensors))
        except lines.NotConverted:
            raise
        except Exception as error:
            shapes = " and ".join(f"{_torch.numpy_dtype(x.dtype)}{list(x.shape)}" for x in tensors)
            what = f"fails in PyTorch for inputs {shapes} ({lines.first_line(error)})"
            raise lines.refusal(
                f"the module {what}. Give your data, and the example in from_torch, the shapes and dtypes that this "
                "code expects",
                lines.of_error(error),
                for_criterion=f"the criterion {what}. Give predictions and labels the shapes and dtypes it expects",
            ) from error
        watched.check_draws()
    return found


class _Watched(exporting.OnTheCpu):
    """Refuses hooks, draws on the host, and changes in place that bypass autograd."""

    def __init__(self) -> None:
        super().__init__()
        self._generators = _torch.host_generators()
        self._detached: set[torch.UntypedStorage] = set()  # of tensors with gradients that have a view without

    def check_draws(self) -> None:
        if _torch.host_generators() != self._generators:
            what = (
                "the module draws random numbers from Python's or numpy's generator, and JAX would reuse the same "
                "numbers in every step"
            )
            raise lines.refusal(
                f"{what}. Draw with torch.rand instead, and use torch.where for random branches",
                traceback.extract_stack(),
            )

    def call(self, function: Any, args: tuple, kwargs: dict) -> Any:
        self.check_draws()
        if function is torch.Tensor.register_hook:
            raise lines.refusal(
                f"the module registers a hook on a gradient, which JAX would not call. {_BY_DETACH}",
                traceback.extract_stack(),
            )
        if function is torch._pack_padded_sequence:
            what = (
                "the shape of a packed sequence depends on the data, which JAX cannot compile. Give the RNN the "
                "padded batch instead, and gather each sequence's output at its last real position"
            )
            raise lines.refusal(what, traceback.extract_stack())
        x: Any = args[0] if args else None
        if not torch.is_tensor(x) or x.layout != torch.strided or x.is_inference():
            return function(*args, **kwargs)
        if x.requires_grad and function in (torch.Tensor.detach, torch.detach, torch.Tensor.data.__get__):
            self._detached.add(x.untyped_storage())
        is_unrecorded = not torch.is_grad_enabled() if x.requires_grad else x.untyped_storage() in self._detached
        version, result = x._version, function(*args, **kwargs)
        if (is_unrecorded and x._version != version) or (x.requires_grad and function == torch.Tensor.data.__set__):
            what = (
                "a tensor that requires a gradient is changed in place behind autograd's back (through .data, "
                "detach() or no_grad), which jfed cannot convert"
            )
            raise lines.refusal(f"{what}. {_BY_DETACH}", traceback.extract_stack())
        return result


def _check_gradients(outputs: Sequence[torch.Tensor]) -> None:
    seen, waiting = set(), [x.grad_fn for x in outputs]
    while waiting:
        node = waiting.pop()
        if node is None or node in seen:
            continue
        if isinstance(node, torch.autograd.function.BackwardCFunction):
            function = node._forward_cls
            code = inspect.unwrap(function.backward).__code__
            what = (
                f"the autograd.Function {function.__name__} has its own gradient, which would be lost in the "
                "conversion to JAX"
            )
            place = traceback.FrameSummary(code.co_filename, code.co_firstlineno, code.co_name)
            raise lines.refusal(f"{what}. {_BY_DETACH}", [place])
        seen.add(node)
        waiting += [earlier for earlier, _ in node.next_functions]


def _numbers(module: torch.nn.Module) -> dict[str, str]:
    return {
        f"{path}.{name}".lstrip("."): repr(x)
        for path, layer in module.named_modules()
        for name, x in vars(layer).items()
        if isinstance(x, int | float)
    }
