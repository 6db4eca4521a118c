"""Converts the PyTorch modules and data sets that a comparison is given."""

import copy
import functools
import inspect
import sys
from collections.abc import Sequence
from typing import Any

import jax
import jax.numpy as jnp
import numpy as np

from jfed import data, messages, models
from jfed._host import _torch
from jfed.core import Population, Tree
from jfed.models.pytorch import logits_among

_MOST_CHANNELS = 4  # by which the layout of images is guessed


def is_module(value: Any) -> bool:
    """Whether a value is a PyTorch module or the class of one, also in a `functools.partial`."""
    kind, torch = value.func if isinstance(value, functools.partial) else value, sys.modules.get("torch")
    return torch is not None and issubclass(kind if isinstance(kind, type) else type(kind), torch.nn.Module)


def is_model(value: Any) -> bool:
    """Whether a comparison's model is a PyTorch module, or a class or function that may make one."""
    return is_module(value) or ("torch" in sys.modules and inspect.isfunction(value) and not _is_of(value, "jfed"))


def is_criterion(value: Any) -> bool:
    """Whether a comparison's loss is a PyTorch module, or one of PyTorch's functions."""
    return is_module(value) or _is_of(value, "torch")


def _is_of(function: Any, package: str) -> bool:
    return str(getattr(function, "__module__", "")).partition(".")[0] == package


def converted(module: Any, shape: Sequence[int], dtype: str, outputs: int) -> models.Model:
    """Converts a module for the data.

    Args:
      module: as in `models.from_torch`.
      shape: of one input.
      dtype: of the inputs.
      outputs: the number of classes.

    Returns:
      The model, which takes the inputs as they are stored. Their last axis is that of the channels if it is short, as
      that of images is, or if the module takes them only so.
    """
    if len(shape) == 1 and jnp.issubdtype(dtype, jnp.integer):
        return _of_tokens(module, shape, dtype, outputs)
    are_images = len(shape) > 2 and shape[-1] <= _MOST_CHANNELS < shape[0]
    try:
        return _converted(module, shape, dtype, outputs, has_channels_last=are_images)
    except ValueError as error:
        if are_images or len(shape) < 3:
            raise
        try:
            return _converted(module, shape, dtype, outputs, has_channels_last=True)
        except ValueError:
            raise error from None


def _of_tokens(module: Any, shape: Sequence[int], dtype: str, outputs: int) -> models.Model:
    """Converts a module for tokens [B, T]. nanoGPT's predicts only the last position unless it is given `targets`."""
    model = _converted(module, shape, dtype, outputs, has_channels_last=False)
    x = jax.ShapeDtypeStruct((2, *shape), dtype)
    logits = jax.eval_shape(lambda key, x: model.apply(model.init(key), x), jax.random.key(0), x)
    if shape[0] == 1 or getattr(logits, "shape", ())[:-1] != (2, 1):
        return model
    given = (
        _with_targets(copy.deepcopy(module)) if _torch.is_a(module, "nn.Module") else lambda: _with_targets(module())
    )
    return _converted(given, shape, dtype, outputs, has_channels_last=False)


def _with_targets(module: Any) -> Any:
    """Makes a module pass its tokens as its `targets` too, if it takes any; the loss that it returns is not used."""
    kind = type(module)
    if "targets" in inspect.signature(module.forward).parameters:

        def forward(self: Any, tokens: Any) -> Any:
            return kind.forward(self, tokens, targets=tokens.long())[0]

        module.__class__ = type(kind.__name__, (kind,), {"forward": forward, "__module__": kind.__module__})
    return module


def _converted(module: Any, shape: Sequence[int], dtype: str, outputs: int, *, has_channels_last: bool) -> models.Model:
    shape = (shape[-1], *shape[:-1]) if has_channels_last else shape
    are_bytes = dtype == "uint8" and len(shape) > 1
    example = np.random.default_rng(0).random((2, *shape))
    example = example if are_bytes or jnp.issubdtype(dtype, jnp.floating) else np.ones(example.shape, dtype)
    model = models.from_torch(module, example, output=logits_among(outputs), channels_last=has_channels_last)
    if len(shape) > 2:
        messages.note(
            f"The PyTorch module gets inputs [batch, {', '.join(map(str, shape))}]{' in [0, 1]' * are_bytes}."
        )
    return model


def parts(train: Any, test: Any) -> tuple[Any, Any]:
    """Reads the training and the test set as `examples` does, and checks that they number their classes alike."""
    if is_dataset(train) and is_dataset(test):
        from jfed.data.pytorch import check_classes

        check_classes("compare(test)", [one[0] if type(one) in (list, tuple) else one for one in (train, test)])
    return examples(train), examples(test)


def is_dataset(source: Any) -> bool:
    """Whether a value is a PyTorch data set, or a list of them."""
    if "torch" not in sys.modules:
        return False
    from jfed.data import pytorch

    return pytorch.is_dataset(source)


def examples(source: Any) -> Any:
    """Reads a PyTorch data set, or a list of them; its images get channels last, as all of a comparison's."""
    if not is_dataset(source):
        return source
    arrays = data.from_torch(source)
    if isinstance(arrays, Population):
        return arrays._replace(examples=with_channels_last(arrays.examples))
    return with_channels_last(arrays)


def with_channels_last(rows: Tree) -> Tree:
    """Moves the channels of examples whose "x" are images in PyTorch's layout."""
    x = rows.get("x")
    if getattr(x, "ndim", 0) > 3 and x.shape[1] <= _MOST_CHANNELS < x.shape[2]:
        return jax.tree.map(lambda y: y.transpose(0, *range(2, x.ndim), 1) if y.ndim == x.ndim else y, rows)
    return rows
