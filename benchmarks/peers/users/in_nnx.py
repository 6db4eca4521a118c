"""MobileNetV2, EfficientNet, a 1-D CNN, a U-Net, a ViT and an LSTM in flax NNX, with channels last."""

import itertools
from collections.abc import Callable

import jax
import jax.numpy as jnp
from flax import nnx

from jfed import models
from users.sizes import CLASSES, CONV1D_WIDTHS, EFFICIENTNET, MOBILENET, Bottleneck


def conv_norm(
    inputs: int, outputs: int, window: tuple[int, ...], rngs: nnx.Rngs, stride: int = 1, groups: int = 1
) -> nnx.Module:
    """A convolution and BatchNorm."""
    conv = nnx.Conv(inputs, outputs, window, stride, use_bias=False, feature_group_count=groups, rngs=rngs)
    return nnx.Sequential(conv, nnx.BatchNorm(outputs, rngs=rngs))


def global_pool(x: jax.Array) -> jax.Array:
    """[B, ..., C] -> [B, C]."""
    return x.mean(tuple(range(1, x.ndim - 1)))


def max_pool(x: jax.Array) -> jax.Array:
    """Halves every spatial axis."""
    window = (2,) * (x.ndim - 2)
    return nnx.max_pool(x, window, window)


class InvertedResidual(nnx.Module):
    """The block of MobileNetV2."""

    def __init__(self, size: Bottleneck, rngs: nnx.Rngs):
        self.residual = size.keeps_shape
        self.expand = conv_norm(size.inputs, size.inner, (1, 1), rngs)
        self.depthwise = conv_norm(size.inner, size.inner, (size.side, size.side), rngs, size.stride, size.inner)
        self.project = conv_norm(size.inner, size.outputs, (1, 1), rngs)

    def __call__(self, x: jax.Array) -> jax.Array:
        """[B, H, W, inputs] -> [B, H', W', outputs]."""
        y = nnx.relu6(self.expand(x))
        y = nnx.relu6(self.depthwise(y))
        y = self.project(y)
        return x + y if self.residual else y


def mobilenet(rngs: nnx.Rngs) -> nnx.Module:
    """MobileNetV2 with nine blocks."""
    stem = conv_norm(3, 32, (3, 3), rngs)
    blocks = [InvertedResidual(size, rngs) for size in MOBILENET]
    return nnx.Sequential(stem, nnx.relu6, *blocks, global_pool, nnx.Linear(160, CLASSES, rngs=rngs))


class MBConv(InvertedResidual):
    """The block of EfficientNet: an inverted residual with SiLU and squeeze-and-excitation."""

    def __init__(self, size: Bottleneck, rngs: nnx.Rngs):
        super().__init__(size, rngs)
        self.squeeze = nnx.Conv(size.inner, size.inputs // 4, (1, 1), rngs=rngs)
        self.excite = nnx.Conv(size.inputs // 4, size.inner, (1, 1), rngs=rngs)

    def __call__(self, x: jax.Array) -> jax.Array:
        """[B, H, W, inputs] -> [B, H', W', outputs]."""
        y = nnx.silu(self.expand(x))
        y = nnx.silu(self.depthwise(y))
        squeezed = nnx.silu(self.squeeze(y.mean((1, 2), keepdims=True)))
        y = self.project(y * nnx.sigmoid(self.excite(squeezed)))
        return x + y if self.residual else y


def efficientnet(rngs: nnx.Rngs) -> nnx.Module:
    """EfficientNet with nine blocks."""
    stem = conv_norm(3, 32, (3, 3), rngs, stride=2)
    blocks = [MBConv(size, rngs) for size in EFFICIENTNET]
    top = conv_norm(112, 448, (1, 1), rngs)
    return nnx.Sequential(stem, nnx.silu, *blocks, top, nnx.silu, global_pool, nnx.Linear(448, CLASSES, rngs=rngs))


def conv1d(rngs: nnx.Rngs) -> nnx.Module:
    """A CNN for windows of sensor readings."""
    layers: list[Callable] = []
    for inputs, outputs in itertools.pairwise(CONV1D_WIDTHS):
        layers += [conv_norm(inputs, outputs, (5,), rngs), nnx.relu, max_pool]
    return nnx.Sequential(*layers, global_pool, nnx.Linear(128, CLASSES, rngs=rngs))


def double_conv(inputs: int, outputs: int, rngs: nnx.Rngs) -> nnx.Module:
    """One level of a U-Net."""
    first = conv_norm(inputs, outputs, (3, 3), rngs)
    second = conv_norm(outputs, outputs, (3, 3), rngs)
    return nnx.Sequential(first, nnx.relu, second, nnx.relu)


class UNet(nnx.Module):
    """A U-Net with three levels."""

    def __init__(self, rngs: nnx.Rngs):
        self.encode_fine = double_conv(1, 16, rngs)
        self.encode_coarse = double_conv(16, 32, rngs)
        self.bottom = double_conv(32, 64, rngs)
        self.up_coarse = nnx.ConvTranspose(64, 32, (2, 2), (2, 2), rngs=rngs)
        self.decode_coarse = double_conv(64, 32, rngs)
        self.up_fine = nnx.ConvTranspose(32, 16, (2, 2), (2, 2), rngs=rngs)
        self.decode_fine = double_conv(32, 16, rngs)
        self.head = nnx.Conv(16, CLASSES, (1, 1), rngs=rngs)

    def __call__(self, x: jax.Array) -> jax.Array:
        """[B, H, W, 1] -> [B, H, W, classes]."""
        fine = self.encode_fine(x)
        coarse = self.encode_coarse(max_pool(fine))
        x = self.bottom(max_pool(coarse))
        x = self.decode_coarse(jnp.concatenate([self.up_coarse(x), coarse], -1))
        x = self.decode_fine(jnp.concatenate([self.up_fine(x), fine], -1))
        return self.head(x)


class EncoderBlock(nnx.Module):
    """A pre-norm transformer block with three heads."""

    def __init__(self, rngs: nnx.Rngs):
        self.attention_norm = nnx.LayerNorm(192, rngs=rngs)
        self.attention = nnx.MultiHeadAttention(3, 192, decode=False, rngs=rngs)
        self.mlp_norm = nnx.LayerNorm(192, rngs=rngs)
        self.mlp = nnx.Sequential(nnx.Linear(192, 768, rngs=rngs), nnx.gelu, nnx.Linear(768, 192, rngs=rngs))

    def __call__(self, x: jax.Array) -> jax.Array:
        """[B, T, 192] -> [B, T, 192]."""
        x = x + self.attention(self.attention_norm(x))
        return x + self.mlp(self.mlp_norm(x))


class ViT(nnx.Module):
    """A vision transformer with four blocks on 64 patches."""

    def __init__(self, rngs: nnx.Rngs):
        self.patches = nnx.Conv(3, 192, (4, 4), 4, rngs=rngs)
        self.positions = nnx.Param(jnp.zeros((64, 192)))
        self.blocks = nnx.Sequential(*(EncoderBlock(rngs) for _ in range(4)))
        self.head = nnx.Linear(192, CLASSES, rngs=rngs)

    def __call__(self, x: jax.Array) -> jax.Array:
        """[B, 32, 32, 3] -> [B, classes]."""
        tokens = self.patches(x).reshape(len(x), 64, 192)
        tokens = self.blocks(tokens + self.positions[...])
        return self.head(tokens.mean(1))


class Lstm(nnx.Module):
    """An LSTM that classifies a sequence by its last state."""

    def __init__(self, rngs: nnx.Rngs):
        self.rnn = nnx.RNN(nnx.OptimizedLSTMCell(8, 128, rngs=rngs))
        self.head = nnx.Linear(128, CLASSES, rngs=rngs)

    def __call__(self, x: jax.Array) -> jax.Array:
        """[B, T, 8] -> [B, classes]."""
        zeros = jnp.zeros((len(x), 128))
        states = self.rnn(x, initial_carry=(zeros, zeros))
        return self.head(states[:, -1])


MODULES: dict[str, Callable[[nnx.Rngs], nnx.Module]] = {
    "mobilenet": mobilenet,
    "efficientnet": efficientnet,
    "conv1d": conv1d,
    "unet": UNet,
    "vit": ViT,
    "lstm": Lstm,
}


def model(name: str) -> models.Model:
    """An architecture as a jfed model."""
    return models.from_nnx(MODULES[name])
