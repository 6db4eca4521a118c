"""The layers in PyTorch, with channels last in memory for images and volumes."""

import functools
from collections.abc import Callable
from typing import NamedTuple

import torch
from torch import Tensor, nn
from torch.nn import functional

from shapes.kinds import VOCABULARY, Conv, Layer, Operation, Pool, each_axis, padding_of


class Call(NamedTuple):
    """A layer as `apply(x)`, its parameters and its input."""

    apply: Callable[[Tensor], Tensor]
    params: list[Tensor]
    x: Tensor


def _channels_on_axis_1(layer: Layer) -> Tensor:
    """A random input [B, C, ...]. In memory its channels are last, except in 1-D, which has no such format."""
    x = torch.randn(layer.shape).movedim(-1, 1)
    return x.contiguous() if x.ndim == 3 else x


def _spatial(layer: Layer, *modules: nn.Module) -> Call:
    """Modules that take channels on axis 1."""
    module = nn.Sequential(*modules)
    if len(layer.shape) > 3:
        module.to(memory_format=torch.channels_last if len(layer.shape) == 4 else torch.channels_last_3d)
    return Call(module, list(module.parameters()), _channels_on_axis_1(layer))


def _module(layer: Layer, module: nn.Module) -> Call:
    """A module that takes channels on the last axis."""
    return Call(module, list(module.parameters()), torch.randn(layer.shape))


def _conv(conv: Conv) -> Call:
    kinds = (nn.Conv1d, nn.Conv2d, nn.Conv3d)
    if conv.transposed:
        kinds = (nn.ConvTranspose1d, nn.ConvTranspose2d, nn.ConvTranspose3d)
    make = functools.partial(kinds[len(conv.shape) - 3], dilation=conv.dilation, groups=conv.groups, bias=False)
    sizes = (conv.shape[-1], conv.outputs, conv.window, conv.stride)
    if conv.causal:
        (side,) = padding_of(conv)
        return _spatial(conv, nn.ConstantPad1d((2 * side, 0), 0.0), make(*sizes))
    return _spatial(conv, make(*sizes, padding=padding_of(conv)))


def _pool(pool: Pool) -> Call:
    kinds = {"max": (nn.MaxPool1d, nn.MaxPool2d, nn.MaxPool3d), "average": (nn.AvgPool1d, nn.AvgPool2d, nn.AvgPool3d)}
    make = kinds[pool.kind][len(pool.shape) - 3]
    return _spatial(pool, make(each_axis(pool, pool.window), each_axis(pool, pool.stride), pool.padding))


def _resize(layer: Operation) -> Call:
    return _spatial(layer, nn.Upsample(scale_factor=layer.size, mode=layer.kind))


def _self_attention(layer: Operation) -> Call:
    module = nn.MultiheadAttention(layer.shape[-1], layer.size, batch_first=True)
    return _module(layer, module)._replace(apply=lambda x: module(x, x, x, need_weights=False)[0])


def _causal_attention(layer: Operation) -> Call:
    def attend(x: Tensor) -> Tensor:
        query, key, value = (part.unflatten(-1, (layer.size, -1)).transpose(1, 2) for part in x.chunk(3, -1))
        return functional.scaled_dot_product_attention(query, key, value, is_causal=True)

    return Call(attend, [], torch.randn(layer.shape))


def _recurrent(kind: type[nn.LSTM | nn.GRU], layer: Operation) -> Call:
    module = kind(layer.shape[-1], layer.size, batch_first=True)
    return _module(layer, module)._replace(apply=lambda x: module(x)[0])


def _embedding(layer: Operation) -> Call:
    module = nn.Embedding(VOCABULARY, layer.size)
    return Call(module, [module.weight], torch.randint(VOCABULARY, layer.shape))


def _cross_entropy(layer: Operation) -> Call:
    labels = torch.randint(layer.shape[-1], layer.shape[:-1])
    return Call(lambda logits: functional.cross_entropy(logits, labels), [], _channels_on_axis_1(layer))


OPERATIONS: dict[str, Callable[[Operation], Call]] = {
    "nearest": _resize,
    "bilinear": _resize,
    "batch_norm_relu": lambda layer: _spatial(layer, nn.BatchNorm2d(layer.shape[-1]), nn.ReLU(inplace=True)),
    "group_norm_silu": lambda layer: _spatial(layer, nn.GroupNorm(layer.size, layer.shape[-1]), nn.SiLU()),
    "layer_norm": lambda layer: _module(layer, nn.LayerNorm(layer.shape[-1])),
    "rms_norm": lambda layer: _module(layer, nn.RMSNorm(layer.shape[-1])),
    "gelu": lambda layer: _module(layer, nn.GELU()),
    "gelu_tanh": lambda layer: _module(layer, nn.GELU("tanh")),
    "self_attention": _self_attention,
    "causal_attention": _causal_attention,
    "lstm": functools.partial(_recurrent, nn.LSTM),
    "gru": functools.partial(_recurrent, nn.GRU),
    "embedding": _embedding,
    "cross_entropy": _cross_entropy,
    "dense": lambda layer: _module(layer, nn.Linear(layer.shape[-1], layer.size)),
}


def call_of(layer: Layer) -> Call:
    """Builds a layer, with random arguments."""
    if isinstance(layer, Conv):
        return _conv(layer)
    if isinstance(layer, Pool):
        return _pool(layer)
    return OPERATIONS[layer.kind](layer)
