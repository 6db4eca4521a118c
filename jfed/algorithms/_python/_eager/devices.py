"""Lets a client that was written for a GPU run where PyTorch has none."""

import contextlib
import functools
import sys
import traceback
from collections.abc import Callable
from typing import Any

from jfed._host import _torch


def best() -> Any:
    """The device of PyTorch that clients get."""
    torch = _torch.package()
    return torch.device("cuda" if torch.cuda.is_available() else "mps" if torch.backends.mps.is_available() else "cpu")


def lacks_cuda(error: BaseException) -> bool:
    """Whether an error arose as PyTorch started CUDA, which it does not have."""
    torch = sys.modules.get("torch")
    if torch is None or torch.cuda.is_available():
        return False
    start = torch.cuda._lazy_init.__code__
    return any(frame.f_code is start for frame, _ in traceback.walk_tb(error.__traceback__))


def without_cuda() -> contextlib.AbstractContextManager:
    """A context in which every tensor that is meant for CUDA goes to the best device that PyTorch has."""
    return _mode()()


@functools.cache
def _mode() -> type:
    torch, device = _torch.package(), best()

    def moved(value: Any) -> Any:
        is_cuda = value.type == "cuda" if isinstance(value, torch.device) else _names_cuda(value)
        return device if is_cuda else value

    class WithoutCuda(torch.overrides.TorchFunctionMode):  # type: ignore[name-defined]
        def __torch_function__(self, function: Callable, types: Any, args: tuple = (), kwargs: Any = None) -> Any:
            kwargs = kwargs or {}
            if function is torch.Tensor.cuda:
                return args[0].to(device)
            if function is torch.Tensor.to:
                args = args[0], *(device if type(x) is int else moved(x) for x in args[1:2]), *args[2:]
            if "device" in kwargs:
                kwargs = kwargs | {"device": device if type(kwargs["device"]) is int else moved(kwargs["device"])}
            return function(*args, **kwargs)

    return WithoutCuda


def _names_cuda(value: Any) -> bool:
    return isinstance(value, str) and value.partition(":")[0] == "cuda"
