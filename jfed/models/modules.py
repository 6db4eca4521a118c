"""The image models as flax NNX modules, as parts of larger models; `from_nnx` gives them the same parameters.

Notation: B images of height H, width W and C channels.
"""

from collections.abc import Callable, Iterator
from typing import Any

import jax
import jax.numpy as jnp

from jfed.core import Tree
from jfed.models import conv, images, layers
from jfed.models._from_flax import _flax
from jfed.models.model import Model, plain_params

nnx = _flax.package("nnx")


class Conv(nnx.Module):  # type: ignore[name-defined]
    """A convolution by `jfed.models.conv2d` with a bias; parameter names and initialisers are those of `nnx.Conv`."""

    def __init__(
        self,
        in_features: int,
        out_features: int,
        kernel_size: int | tuple[int, int],
        *,
        strides: int | tuple[int, int] = 1,
        padding: conv.Padding = "SAME",
        rngs: Any,
    ):
        """Makes `kernel` [h, w, in, out] (LeCun normal) and `bias` [out] (zero)."""
        sides = (kernel_size, kernel_size) if isinstance(kernel_size, int) else tuple(kernel_size)
        self.strides, self.padding = strides, padding
        self.kernel = nnx.Param(nnx.initializers.lecun_normal()(rngs.params(), (*sides, in_features, out_features)))
        self.bias = nnx.Param(jnp.zeros(out_features))

    def __call__(self, x: jax.Array) -> jax.Array:
        """Applies the convolution: [B, H, W, in] -> [B, H', W', out]."""
        layer = {"kernel": self.kernel[...], "bias": self.bias[...]}
        return layers.conv(layer, x, strides=self.strides, padding=self.padding)


class Part(nnx.Module):  # type: ignore[name-defined]
    """Holds a dict of parameters, nested or not, each as an `nnx.Param` under its name."""

    def __init__(self, params: Tree):
        for name, value in params.items():
            setattr(self, name, Part(value) if isinstance(value, dict) else nnx.Param(value))


class Network(Part):
    """A `Model` as a module: it holds what `init` makes and calls `apply`. Subclasses name the model."""

    build: Callable[..., Model]
    drops = False  # whether the model has dropout

    def __init__(self, *args: Any, rngs: Any, **options: Any):
        """Takes the arguments of `build`."""
        model = self.build(*args, **options)
        drawn: list[Any] = []

        def keys() -> Iterator[Any]:
            while True:
                drawn.append(rngs.params())
                yield drawn[-1]

        super().__init__(model.init(keys()))
        self.apply = model.apply
        self.deterministic = False  # `eval()` and `train()` set it
        self.streams = nnx.Rngs(dropout=drawn[-1]) if self.drops else None

    def __call__(self, x: jax.Array) -> jax.Array:
        """Computes the outputs, with dropout in training."""
        key = None if self.deterministic or self.streams is None else self.streams.dropout()
        return self.apply(plain_params(nnx.state(self, nnx.Param)), x, key)


class Assembled(Network):
    """A `Network` of flax's own layers, which can be called and replaced; `build` makes the equal `Model`."""

    def __init__(self, *args: Any, **options: Any):
        """Checks and keeps the arguments of `build`; subclasses make the layers."""
        self.build(*args, **options)
        self.deterministic = False
        self.arguments = args, tuple(options.items())  # not the model: two modules would then be unequal as pytrees

    def __setattr__(self, name: str, value: Any) -> None:
        """Passes `deterministic` on to the layers with dropout."""
        super().__setattr__(name, value)
        for layer in vars(self).values() if name == "deterministic" else ():
            if isinstance(layer, nnx.Dropout | Assembled):
                layer.deterministic = value

    def apply(self, params: Tree, x: jax.Array, key: jax.Array | None = None) -> jax.Array:  # type: ignore[override]
        """Computes the outputs for other parameters, as `Model.apply` does."""
        args, options = self.arguments
        return self.build(*args, **dict(options)).apply(params, x, key)


class MLP(Assembled):
    """A multilayer perceptron, `jfed.models.mlp`, of the layers `dense_0`, `dense_1` and so on."""

    build = staticmethod(images.mlp)

    def __init__(self, *sizes: int, rngs: Any):
        """`sizes` are the widths from input to output."""
        super().__init__(*sizes)
        # Attributes, not a list: flax 0.11 has no nnx.List and flax 0.12 takes no plain one.
        self.depth = len(sizes) - 1
        for i in range(self.depth):
            setattr(self, f"dense_{i}", nnx.Linear(sizes[i], sizes[i + 1], rngs=rngs))

    def __call__(self, x: jax.Array) -> jax.Array:
        """Computes the outputs: [B, ...] -> [B, sizes[-1]]."""
        x = x.reshape(x.shape[0], -1)
        for i in range(self.depth):
            x = getattr(self, f"dense_{i}")(x if i == 0 else nnx.relu(x))
        return x


class ConvNet(Assembled):
    """Blocks of `conv_i`, `norm_i` and max pool, then the dense layers `mlp`: `jfed.models.images.conv_net`."""

    build = staticmethod(images.conv_net)

    def __init__(
        self,
        image_shape: tuple[int, int, int],
        channels: tuple[int, ...],
        hidden: tuple[int, ...],
        num_classes: int,
        *,
        groups: int | None,
        rngs: Any,
    ):
        """`channels` and `hidden` are the widths of the blocks and of the hidden dense layers."""
        super().__init__(tuple(image_shape), tuple(channels), tuple(hidden), num_classes, groups=groups)
        height, width, features = image_shape
        self.blocks, self.normalised = len(channels), groups is not None
        for i, out in enumerate(channels):
            setattr(self, f"conv_{i}", Conv(features, out, 5, rngs=rngs))
            if groups is not None:
                setattr(self, f"norm_{i}", nnx.GroupNorm(out, num_groups=groups, rngs=rngs))
            height, width, features = height // 2, width // 2, out
        self.mlp = MLP(height * width * features, *hidden, num_classes, rngs=rngs)

    def __call__(self, x: jax.Array) -> jax.Array:
        """Computes the logits: [B, H, W, C] -> [B, classes]."""
        for i in range(self.blocks):
            x = getattr(self, f"conv_{i}")(x)
            if self.normalised:
                x = getattr(self, f"norm_{i}")(x)
            x = nnx.relu(layers.max_pool(x))  # they commute, and pooling first leaves relu a quarter of the values
        return self.mlp(x)
