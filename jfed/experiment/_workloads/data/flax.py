"""Converts the flax modules that a comparison is given."""

import sys
from collections.abc import Callable, Mapping, Sequence
from typing import Any

import jax
import jax.numpy as jnp
import numpy as np

from jfed import messages, models


def is_module(value: Any) -> bool:
    """Whether a value is a module of NNX or Linen."""
    packages = filter(None, map(sys.modules.get, ("flax.nnx", "flax.linen")))
    return any(isinstance(value, package.Module) for package in packages)


def converted(module: Any, shape: Sequence[int], dtype: str, outputs: int) -> models.Model:
    """Converts a module for the data.

    Args:
      module: of NNX or Linen.
      shape: of one input.
      dtype: of the inputs.
      outputs: the number of classes.

    Returns:
      The model, which takes the inputs as they are stored.
    """
    nnx = sys.modules.get("flax.nnx")
    if nnx is None or not isinstance(module, nnx.Module):
        return models.from_linen(module, np.zeros((1, *shape), dtype), output=_logits_among(outputs))
    messages.note(
        "All seeds start from the weights of this NNX module. To initialise each seed anew, give "
        "models.from_nnx(lambda rngs: YourModule(rngs=rngs)) as the model."
    )
    graphdef, state = nnx.split(module)
    return models.from_nnx(
        lambda rngs: nnx.merge(graphdef, jax.tree.map(jnp.copy, state)), output=_logits_among(outputs)
    )


def _logits_among(classes: int) -> Callable:
    """Makes an `output` that picks the first one whose last axis has so many classes, and says so."""
    shown: set[Any] = set()

    def pick(found: Any) -> Any:
        if hasattr(found, "shape"):
            return found
        outputs = dict(enumerate(found)) if isinstance(found, tuple | list) else found
        outputs = outputs if isinstance(outputs, Mapping) else vars(found)
        fitting = [name for name, x in outputs.items() if getattr(x, "shape", ())[1:][-1:] == (classes,)]
        if not fitting:
            raise ValueError(
                f"compare(model): none of the module's outputs {[*outputs]} has logits for {classes} classes. Convert "
                "the module with models.from_nnx or models.from_linen, and choose the output with their argument "
                "output=."
            )
        if fitting[0] not in shown:
            shown.add(fitting[0])
            messages.note(
                f"The module's output {fitting[0]!r} is used as its prediction. To use another output, convert the "
                "module with models.from_nnx or models.from_linen, and give output=."
            )
        return outputs[fitting[0]]

    return pick
