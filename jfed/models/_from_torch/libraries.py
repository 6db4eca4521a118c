"""Makes the classifiers of timm and torchvision for a data set."""

import difflib
import inspect
from collections.abc import Sequence
from typing import Any

import torch

from jfed._host import _machine


def of_timm(name: str, classes: int, shape: Sequence[int], options: dict[str, Any]) -> torch.nn.Module:
    """Makes a module of timm.

    Args:
      name: of the architecture, with the tag of its weights or without.
      classes: their number.
      shape: (height, width, channels).
      options: of `timm.create_model`.

    Returns:
      The module; a pretrained one normalises its inputs.
    """
    timm = _machine.optional("timm", "vision")
    if ":" not in name:  # as in hf-hub:owner/name
        _check_name("timm", name.partition(".")[0], timm.list_models())
        if getattr(timm.get_pretrained_cfg(name), "fixed_input_size", False):
            options = {"img_size": tuple(shape[:2])} | options
    if not options["pretrained"]:
        return timm.create_model(name, num_classes=classes, in_chans=shape[2], **options)
    module = timm.create_model(name, num_classes=classes, **options)
    return _of_colours(module, module.pretrained_cfg["mean"], module.pretrained_cfg["std"])


def of_torchvision(name: str, classes: int, options: dict[str, Any]) -> torch.nn.Module:
    """Makes a module of torchvision.

    Args:
      name: of the architecture.
      classes: their number.
      options: of its builder, with "weights".

    Returns:
      The module; a pretrained one normalises its inputs.
    """
    models = _machine.optional("torchvision.models", "vision")
    _check_name("torchvision", name, models.list_models())
    if "weights_backbone" in inspect.signature(models.get_model_builder(name)).parameters:
        options = {"weights_backbone": None} | options  # most builders download a backbone by default
    module = models.get_model(name, num_classes=classes, **options | {"weights": None})
    if options["weights"] is None:
        return _of_colours(module, [0.0] * 3, [1.0] * 3)
    weights = models.get_model_weights(name).verify(options["weights"])
    pretrained = models.get_model(name, **options)  # weights may change its settings, so this one gets the new head
    new = dict(module.named_modules())
    for path, layer in list(pretrained.named_modules()):
        if isinstance(layer, torch.nn.Linear | torch.nn.Conv2d) and path in new:
            if layer.weight.shape != new[path].weight.shape:
                pretrained.set_submodule(path, new[path])
    return _of_colours(pretrained, weights.transforms().mean, weights.transforms().std)


def _check_name(library: str, name: str, names: list[str]) -> None:
    if name not in names:
        closest = ", ".join(difflib.get_close_matches(name, names, cutoff=0))
        raise ValueError(f"{library} has no model {name!r}. The closest names are {closest}.")


def _of_colours(module: torch.nn.Module, mean: Sequence[float], deviation: Sequence[float]) -> torch.nn.Module:
    """Normalises the inputs of a module, which also gives grey images three channels; its names stay."""

    def normalise(_: Any, args: tuple[torch.Tensor]) -> torch.Tensor:
        (x,) = args
        return (x - x.new_tensor(mean)[:, None, None]) / x.new_tensor(deviation)[:, None, None]

    module.register_forward_pre_hook(normalise)
    return module
