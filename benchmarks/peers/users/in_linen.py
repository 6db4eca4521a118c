"""ConvNeXt, ResNeXt, DeepLabv3+ and a GRU language model in flax Linen, with channels last."""

import functools

import jax
import jax.numpy as jnp
from flax import linen as nn

from jfed import models
from users import examples
from users.sizes import CLASSES, CONVNEXT_WIDTHS, DEEPLAB_DILATIONS, DEEPLAB_RATES, RESNEXT, RESNEXT_GROUPS, VOCABULARY


class ConvNeXtBlock(nn.Module):
    """A 7 x 7 depthwise convolution, an MLP and a layer scale."""

    @nn.compact
    def __call__(self, x: jax.Array) -> jax.Array:
        """[B, H, W, C] -> [B, H, W, C]."""
        width = x.shape[-1]
        y = nn.Conv(width, (7, 7), feature_group_count=width)(x)
        y = nn.LayerNorm()(y)
        y = nn.gelu(nn.Dense(4 * width)(y), approximate=False)
        y = nn.Dense(width)(y)
        return x + y * self.param("scale", nn.initializers.constant(1e-6), (width,))


class ConvNeXt(nn.Module):
    """ConvNeXt with three stages of two blocks."""

    @nn.compact
    def __call__(self, x: jax.Array) -> jax.Array:
        """[B, H, W, 3] -> [B, classes]."""
        x = nn.Conv(CONVNEXT_WIDTHS[0], (4, 4), 4)(x)
        for stage, width in enumerate(CONVNEXT_WIDTHS):
            x = nn.LayerNorm()(x)
            if stage:
                x = nn.Conv(width, (2, 2), 2)(x)
            x = ConvNeXtBlock()(x)
            x = ConvNeXtBlock()(x)
        x = nn.LayerNorm()(x.mean((1, 2)))
        return nn.Dense(CLASSES)(x)


class ResNeXt(nn.Module):
    """The stem of ResNeXt-50 (32 x 4d), and two blocks of each of its first two stages."""

    @nn.compact
    def __call__(self, x: jax.Array, train: bool) -> jax.Array:
        """[B, H, W, 3] -> [B, classes]."""
        conv = functools.partial(nn.Conv, use_bias=False)
        norm = functools.partial(nn.BatchNorm, use_running_average=not train, momentum=0.9)
        x = conv(64, (7, 7), 2, padding=3)(x)
        x = nn.relu(norm()(x))
        x = nn.max_pool(x, (3, 3), (2, 2), "SAME")
        for size in RESNEXT:
            y = conv(size.inner, (1, 1))(x)
            y = nn.relu(norm()(y))
            y = conv(size.inner, (3, 3), size.stride, feature_group_count=RESNEXT_GROUPS)(y)
            y = nn.relu(norm()(y))
            y = conv(size.outputs, (1, 1))(y)
            y = norm()(y)
            if not size.keeps_shape:
                x = conv(size.outputs, (1, 1), size.stride)(x)
                x = norm()(x)
            x = nn.relu(x + y)
        return nn.Dense(CLASSES)(x.mean((1, 2)))


class ConvNormRelu(nn.Module):
    """A convolution, GroupNorm with eight groups, and ReLU."""

    width: int
    side: int = 3
    stride: int = 1
    dilation: int = 1

    @nn.compact
    def __call__(self, x: jax.Array) -> jax.Array:
        """[B, H, W, C] -> [B, H', W', width]."""
        x = nn.Conv(self.width, (self.side, self.side), self.stride, kernel_dilation=self.dilation, use_bias=False)(x)
        return nn.relu(nn.GroupNorm(8)(x))


def doubled(x: jax.Array) -> jax.Array:
    """Doubles height and width by bilinear interpolation."""
    batch, height, width, channels = x.shape
    return jax.image.resize(x, (batch, 2 * height, 2 * width, channels), "bilinear")


class DeepLab(nn.Module):
    """A small DeepLabv3+: a dilated backbone, an atrous spatial pyramid and a decoder."""

    @nn.compact
    def __call__(self, x: jax.Array) -> jax.Array:
        """[B, H, W, 3] -> [B, H, W, classes]."""
        x = ConvNormRelu(32, stride=2)(x)
        fine = ConvNormRelu(32)(x)
        x = ConvNormRelu(64)(nn.avg_pool(fine, (2, 2), (2, 2)))
        for dilation in DEEPLAB_DILATIONS:
            y = ConvNormRelu(64, dilation=dilation)(x)
            x = x + ConvNormRelu(64, dilation=dilation)(y)
        pyramid = [ConvNormRelu(64, side=1)(x)]
        pyramid += [ConvNormRelu(64, dilation=rate)(x) for rate in DEEPLAB_RATES]
        pooled = ConvNormRelu(64, side=1)(x.mean((1, 2), keepdims=True))
        x = jnp.concatenate([*pyramid, jnp.broadcast_to(pooled, x.shape)], -1)
        x = ConvNormRelu(64, side=1)(x)
        x = ConvNormRelu(32)(jnp.concatenate([doubled(x), fine], -1))
        return doubled(nn.Conv(CLASSES, (1, 1))(x))


class Gru(nn.Module):
    """A GRU that predicts the next token."""

    @nn.compact
    def __call__(self, tokens: jax.Array) -> jax.Array:
        """[B, T] -> [B, T, vocabulary]."""
        x = nn.Embed(VOCABULARY, 128)(tokens)
        x = nn.RNN(nn.GRUCell(256))(x)
        return nn.Dense(VOCABULARY)(x)


MODULES = {"convnext": ConvNeXt, "resnext": ResNeXt, "deeplab": DeepLab, "gru": Gru}


def model(name: str) -> models.Model:
    """An architecture as a jfed model."""
    return models.from_linen(MODULES[name](), jnp.asarray(examples(name, 1)["x"]))
