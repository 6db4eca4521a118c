"""The `Dense` module of sentence-transformers, which follows the pooling.

Its weights are constants and no parameters, so a sentence encoder has the same tree of parameters as its transformer.

Notation: B texts; the module has m inputs and n outputs.
"""

import dataclasses
from collections.abc import Callable
from pathlib import Path

import jax
import numpy as np

from jfed._host import _hub
from jfed.models.published import _weights
from jfed.models.published._architecture import ACTIVATIONS

FILES = ("config.json", "model.safetensors")

_ACTIVATIONS: dict[str, Callable] = {  # by PyTorch's class
    "Identity": lambda x: x,
    "Sigmoid": jax.nn.sigmoid,
    **{name: ACTIVATIONS[name.lower()] for name in ("GELU", "ReLU", "SiLU", "Tanh")},
}


@dataclasses.dataclass(frozen=True, eq=False)
class Dense:
    """Computes activation(x W + bias) + x R: [B, m] -> [B, n]."""

    activation: str
    kernel: np.ndarray = dataclasses.field(repr=False)  # W, [m, n]
    bias: np.ndarray = dataclasses.field(repr=False)  # [n]
    residual: np.ndarray | None = dataclasses.field(repr=False)  # R, [m, n]

    def __call__(self, x: jax.Array) -> jax.Array:
        if x.shape[1] != len(self.kernel):
            raise ValueError(
                f"features: a Dense module of this sentence encoder expects {len(self.kernel)} inputs, but gets "
                f"{x.shape[1]}. Correct the pooling mode in 1_Pooling/config.json, or download the model again."
            )
        y = _ACTIVATIONS[self.activation](x @ self.kernel + self.bias[None])
        return y if self.residual is None else y + x @ self.residual


def read(folder: Path) -> Dense | str:
    """The module in a folder, or its description if jfed cannot compute it."""
    for file in FILES:
        if not (folder / file).is_file():
            return f"Dense without {folder.name}/{file}"
    try:
        settings, stored = _hub.settings(folder / "config.json"), _weights.in_file(folder / "model.safetensors")
    except ValueError:  # the transformer is of use without it
        return f"Dense with damaged files in {folder.name}"
    function = str(settings.get("activation_function", "torch.nn.Tanh"))
    activation = function.rpartition(".")[2]
    if not function.startswith("torch.") or activation not in _ACTIVATIONS:
        return f"Dense with {function}"
    for name in ("module_input_name", "module_output_name"):
        if settings.get(name) not in (None, "sentence_embedding"):
            return f"Dense with {name}={settings[name]}"
    tensors = {name: x.read().astype(np.float32).T for name, x in stored.items()}
    if "linear.weight" not in tensors:
        return "Dense without linear.weight"
    kernel, residual = tensors["linear.weight"], None
    if settings.get("use_residual"):
        residual = tensors.get("residual.weight", np.eye(len(kernel), dtype=np.float32))
    return Dense(activation, kernel, tensors.get("linear.bias", np.zeros_like(kernel[0])), residual)
