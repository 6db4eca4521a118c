"""The ResNets of the tasks as plain flax modules, NNX and Linen, with nothing of jfed in them.

Their parameters have the paths of jfed's own ResNets.
"""

import functools
from typing import Any

import jax
import jax.numpy as jnp
from flax import linen, nnx
from protocol import ResNet


def padded(x: jax.Array, channels: int) -> jax.Array:
    """The shortcut without parameters: every second pixel, between channels of zeros."""
    return jnp.pad(x[:, ::2, ::2], ((0, 0), (0, 0), (0, 0), (channels // 4, channels // 4)))


class NnxUnit(nnx.Module):
    """A convolution and its norm."""

    def __init__(self, net: ResNet, inputs: int, outputs: int, side: int, stride: int, rngs: nnx.Rngs):
        self.conv = nnx.Conv(inputs, outputs, (side, side), stride, padding=side // 2, use_bias=False, rngs=rngs)
        if net.norm == "batch":
            self.norm: Any = nnx.BatchNorm(outputs, momentum=0.9, rngs=rngs)
        else:
            self.norm = nnx.GroupNorm(outputs, num_groups=2, epsilon=1e-5, rngs=rngs)

    def __call__(self, x: jax.Array) -> jax.Array:
        """[B, H, W, inputs] -> [B, H', W', outputs]."""
        return self.norm(self.conv(x))


class NnxBlock(nnx.Module):
    """Two units and a shortcut."""

    def __init__(self, net: ResNet, inputs: int, outputs: int, rngs: nnx.Rngs):
        stride = 1 if inputs == outputs else 2
        self.unit_0 = NnxUnit(net, inputs, outputs, 3, stride, rngs)
        self.unit_1 = NnxUnit(net, outputs, outputs, 3, 1, rngs)
        self.shortcut = NnxUnit(net, inputs, outputs, 1, 2, rngs) if stride > 1 and not net.pads else None

    def __call__(self, x: jax.Array) -> jax.Array:
        """[B, H, W, inputs] -> [B, H', W', outputs]."""
        y = self.unit_1(nnx.relu(self.unit_0(x)))
        if x.shape != y.shape:
            x = padded(x, y.shape[3]) if self.shortcut is None else self.shortcut(x)
        return nnx.relu(y + x)


class NnxStage(nnx.Module):
    """The blocks of one width."""

    def __init__(self, net: ResNet, inputs: int, outputs: int, rngs: nnx.Rngs):
        self.count = net.blocks
        for i in range(net.blocks):
            setattr(self, f"block_{i}", NnxBlock(net, outputs if i else inputs, outputs, rngs))

    def __call__(self, x: jax.Array) -> jax.Array:
        """[B, H, W, inputs] -> [B, H', W', outputs]."""
        for i in range(self.count):
            x = getattr(self, f"block_{i}")(x)
        return x


class NnxResNet(nnx.Module):
    """A ResNet for ten classes."""

    def __init__(self, net: ResNet, rngs: nnx.Rngs):
        self.count = len(net.widths)
        self.stem = NnxUnit(net, 3, net.widths[0], 3, 1, rngs)
        for i, width in enumerate(net.widths):
            setattr(self, f"stage_{i}", NnxStage(net, net.widths[max(i - 1, 0)], width, rngs))
        self.head = nnx.Linear(net.widths[-1], 10, rngs=rngs)

    def __call__(self, x: jax.Array) -> jax.Array:
        """[B, H, W, 3] -> [B, 10]."""
        x = nnx.relu(self.stem(x))
        for i in range(self.count):
            x = getattr(self, f"stage_{i}")(x)
        return self.head(x.mean((1, 2)))


class LinenUnit(linen.Module):
    """A convolution and its norm."""

    net: ResNet
    outputs: int
    side: int = 3
    stride: int = 1

    @linen.compact
    def __call__(self, x: jax.Array, train: bool) -> jax.Array:
        """[B, H, W, inputs] -> [B, H', W', outputs]."""
        x = linen.Conv(self.outputs, (self.side,) * 2, self.stride, self.side // 2, use_bias=False, name="conv")(x)
        if self.net.norm == "batch":
            return linen.BatchNorm(use_running_average=not train, momentum=0.9, name="norm")(x)
        return linen.GroupNorm(num_groups=2, epsilon=1e-5, name="norm")(x)


class LinenBlock(linen.Module):
    """Two units and a shortcut."""

    net: ResNet
    outputs: int

    @linen.compact
    def __call__(self, x: jax.Array, train: bool) -> jax.Array:
        """[B, H, W, inputs] -> [B, H', W', outputs]."""
        unit, stride = functools.partial(LinenUnit, self.net, self.outputs), 1 if x.shape[3] == self.outputs else 2
        y = unit(name="unit_1")(linen.relu(unit(stride=stride, name="unit_0")(x, train)), train)
        if stride > 1:
            x = padded(x, self.outputs) if self.net.pads else unit(1, 2, name="shortcut")(x, train)
        return linen.relu(y + x)


class LinenStage(linen.Module):
    """The blocks of one width."""

    net: ResNet
    outputs: int

    @linen.compact
    def __call__(self, x: jax.Array, train: bool) -> jax.Array:
        """[B, H, W, inputs] -> [B, H', W', outputs]."""
        for i in range(self.net.blocks):
            x = LinenBlock(self.net, self.outputs, name=f"block_{i}")(x, train)
        return x


class LinenResNet(linen.Module):
    """A ResNet for ten classes."""

    net: ResNet

    @linen.compact
    def __call__(self, x: jax.Array, train: bool) -> jax.Array:
        """[B, H, W, 3] -> [B, 10]."""
        x = linen.relu(LinenUnit(self.net, self.net.widths[0], name="stem")(x, train))
        for i, width in enumerate(self.net.widths):
            x = LinenStage(self.net, width, name=f"stage_{i}")(x, train)
        return linen.Dense(10, name="head")(x.mean((1, 2)))
