"""Reads PyTorch's weights for `start_from`: a module, its `state_dict`, a file of `torch.save`, or safetensors."""

import os
import pickle
from collections.abc import Mapping
from pathlib import Path
from typing import Any

from jfed import models, tree
from jfed._base import _validate
from jfed._host import _hub, _machine, _torch
from jfed._storage import _files
from jfed.models.pytorch import origin_of

_OF_TORCH_SAVE = (".pt", ".pth", ".bin", ".ckpt")
_SAFETENSORS = ".safetensors"


def is_file(source: Any) -> bool:
    """Whether a value is the path of such weights."""
    if not isinstance(source, str | os.PathLike):
        return False
    return os.fspath(source).lower().endswith((*_OF_TORCH_SAVE, _SAFETENSORS)) and not _files.stored(source).is_dir()


def by_path(source: Any, model: Any, paths: Mapping[str, Any]) -> dict[str, Any]:
    """The arrays of parameters or of PyTorch's weights, by the paths that a model has for them.

    Args:
      source: parameters, or any form of PyTorch's weights.
      model: the one that they are for.
      paths: those of its parameters.

    Returns:
      The arrays, whose names and shapes the caller checks.
    """
    state = _read(_files.located(source)) if is_file(source) else source
    state = _without_training_state(state.state_dict() if _torch.is_a(state, "nn.Module") else state)
    arrays = tree.by_path(state)
    is_flat = isinstance(state, Mapping) and arrays.keys() == state.keys()
    has_tensors = any(_torch.is_a(x, "Tensor") for x in arrays.values())
    if origin_of(model) is not None and is_flat and (has_tensors or arrays.keys() != paths.keys()):
        return tree.by_path(_converted(state, model))
    if has_tensors and arrays.keys() != paths.keys() and origin_of(model) is None:
        raise ValueError(
            "compare(start_from): these are the weights of a PyTorch module, but the model is not a PyTorch module. "
            "Give the module that the weights belong to as the model, as in mine.py:Net."
        )
    dotted = {path.replace("/", "."): path for path in paths} if is_flat else {}
    return {dotted.get(name, name): _torch.array(x) if has_tensors else x for name, x in arrays.items()}


def _converted(state: Mapping[str, Any], model: Any) -> Any:
    tensors = {name: x if _torch.is_a(x, "Tensor") else _torch.tensor(x) for name, x in state.items()}
    try:
        return models.from_state_dict(model, tensors)
    except ValueError as error:
        raise ValueError(
            f"compare(start_from): the state_dict does not fit the PyTorch module that is given as the model. {error}"
        ) from None


def _read(path: Path) -> Any:
    where = f"compare(start_from={path})"
    if not path.is_file():
        raise ValueError(f"{where}: there is no such file. Give its path, absolute or relative to the current folder.")
    if path.suffix.lower() == _SAFETENSORS:
        safetensors = _machine.optional("safetensors", _hub.EXTRA)
        try:
            with safetensors.safe_open(path, "numpy") as file:
                return {name: file.get_tensor(name) for name in file.keys()}  # noqa: SIM118
        except safetensors.SafetensorError as error:
            raise ValueError(
                f"{where}: it is damaged and cannot be read as safetensors ({error}). Save, copy or download the file "
                "again."
            ) from None
    try:
        return _torch.package().load(path, map_location="cpu", weights_only=True)
    except (pickle.UnpicklingError, RuntimeError, EOFError, KeyError, IndexError):
        raise ValueError(
            f"{where}: the file is damaged or contains more than weights (jfed loads only weights, since other "
            "objects could run code). Save only the weights, with torch.save(module.state_dict(), path)."
        ) from None


def _without_training_state(state: Any) -> Any:
    """The `state_dict` in a checkpoint such as {"model": ..., "optimizer": ..., "epoch": 3}; else the value itself."""
    entries = state.items() if isinstance(state, Mapping) else ()
    inner = [name for name, x in entries if isinstance(x, Mapping) and x and all(map(_is_tensor, x.values()))]
    if len(inner) > 1 and len(inner) < len(state):
        raise ValueError(
            f"compare(start_from): the checkpoint contains several state_dicts, {_validate.shown(inner)}, so it is "
            f"unclear which to start from. Give one of them, as in start_from=torch.load(path)[{inner[0]!r}]."
        )
    return state[inner[0]] if len(inner) == 1 and not any(map(_is_tensor, state.values())) else state


def _is_tensor(x: Any) -> bool:
    return _torch.is_a(x, "Tensor")
