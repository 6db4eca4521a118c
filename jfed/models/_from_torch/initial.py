"""Makes the module from whose weights a seed starts."""

import math
from collections.abc import Callable, Iterator
from typing import Any

import numpy as np
import torch

from jfed import messages
from jfed._host import _torch
from jfed.models._from_torch import exporting, sharing

_SAMPLE = 2**16  # entries of a tensor that are compared with a new draw
# Two samples of one distribution exceed each of these bounds with a probability of about 1e-12.
_KOLMOGOROV_SMIRNOV = 3.8
_BEYOND_ALL = 40


def copied(module: torch.nn.Module) -> torch.nn.Module:
    """A copy on the CPU, also if attributes hold results of a pass, as with `weight_norm`."""
    held = exporting.held_by(module)
    computed = {id(x): x.detach().cpu().clone().requires_grad_() for x in held if not x.is_leaf}
    with torch.inference_mode(False):
        return sharing.copied(module, [x for x in held if x.is_leaf], computed).cpu()


def maker(given: Any, pretrained: bool | None) -> Callable[[], torch.nn.Module]:
    """Returns a function that makes a module, and draws from PyTorch's generator unless its weights are to stay."""
    if not isinstance(given, torch.nn.Module):
        if pretrained is not None:
            raise ValueError(
                "from_torch(pretrained=...): this argument applies only to a module instance, but you passed a class "
                "or function, which sets the weights itself. Remove pretrained=."
            )
        return lambda: _made_by(given)
    module, name = copied(given), type(given).__name__
    if pretrained is None:
        other = _set_otherwise(given)
        pretrained = other is not None
        messages.note(
            f"Every seed starts from the weights of this {name}, since {other} may not have PyTorch's default "
            "initialisation. To draw new weights for each seed, pass from_torch the class, or a function that builds "
            "the module."
            if pretrained
            else f"This {name} looks untrained, so each seed draws new initial weights. To keep the module's current "
            "weights, pass pretrained=True to from_torch."
        )
    return (lambda: copied(module)) if pretrained else (lambda: _redrawn(module))


def _made_by(make: Any) -> torch.nn.Module:
    with exporting.OnTheCpu():
        module = make() if callable(make) else make
    if not isinstance(module, torch.nn.Module):
        raise TypeError(
            f"from_torch: it got an object of type {type(module).__name__}, which is not a torch.nn.Module. Pass a "
            "module, its class, or a function that returns a module."
        )
    return module


def _redrawn(module: torch.nn.Module) -> torch.nn.Module:
    module = copied(module)
    for layer in dict.fromkeys(_inner_first(module)):
        reset = getattr(layer, "reset_parameters", None) or getattr(layer, "_reset_parameters", None)
        if reset is not None:
            reset()
    return module


def _inner_first(module: torch.nn.Module) -> Iterator[torch.nn.Module]:
    for child in module.children():
        yield from _inner_first(child)
    yield module


def _set_otherwise(module: torch.nn.Module) -> str | None:
    """The name of a tensor that was trained, loaded or initialised in another way than by `reset_parameters`."""
    with _torch.seeded(0):
        drawn, again = (exporting.tensors_of(_redrawn(module)) for _ in range(2))
    for name, x in exporting.tensors_of(module).items():
        if torch.nn.parameter.is_lazy(x) or not x.numel():
            continue
        own, new, other = (_sample(one) for one in (x, drawn[name], again[name]))
        if np.array_equal(new, other):
            is_default = np.array_equal(own, new) and not (x.requires_grad and np.ptp(own))
        else:  # the version counts the changes in place, and a copy has lost that count
            is_unchanged = not x.is_inference() and x._version == drawn[name]._version
            bound = 1.000001 / math.sqrt(math.prod(x.shape[1:]))  # of dense layers and convolutions
            is_unchanged &= not np.abs(new).max() <= bound < np.abs(own).max()
            is_default = x.requires_grad and is_unchanged and _are_alike(own, new)
        if not is_default or x.grad is not None:
            return name
    return None


def _sample(x: torch.Tensor) -> np.ndarray:
    return _torch.array(x.to_dense().flatten()[:: x.numel() // _SAMPLE + 1]).astype(float)


def _are_alike(own: np.ndarray, new: np.ndarray) -> bool:
    """Whether two samples of one size may have the same distribution."""
    if len(own) > 1 and not np.ptp(own):
        return False
    own, new = np.sort(own), np.sort(new)
    distance = np.abs(np.searchsorted(own, new) - np.searchsorted(new, new)).max()
    beyond = np.sum(np.abs(own) > np.abs(new).max())
    return distance < _KOLMOGOROV_SMIRNOV * math.sqrt(2 * len(own)) and beyond < _BEYOND_ALL
