"""Descriptions of layers, from which JAX and PyTorch each build their own.

Every `shape` is that of the input, with the batch first and the channels last, whatever layout a library then uses.
"""

from typing import Literal, NamedTuple

Size = int | tuple[int, ...]  # one number for all spatial axes, or one for each


class Conv(NamedTuple):
    """A convolution without a bias."""

    shape: tuple[int, ...]
    outputs: int
    window: Size
    stride: Size = 1
    padding: Size | None = None  # on both sides, as PyTorch counts it; by default half the dilated window
    dilation: int = 1
    groups: int = 1
    causal: bool = False  # all padding comes before the input
    transposed: bool = False
    channels_first: bool = False  # in JAX; PyTorch keeps its fastest layout


class Pool(NamedTuple):
    """A max or average pool."""

    shape: tuple[int, ...]
    kind: Literal["max", "average"]
    window: Size
    stride: Size
    padding: int = 0


class Operation(NamedTuple):
    """Any other layer."""

    shape: tuple[int, ...]
    kind: str  # a key of `OPERATIONS` in `in_jax` and `in_torch`
    size: int = 0  # the kind's one setting: outputs, groups, heads, or the factor of a resize


Layer = Conv | Pool | Operation
VOCABULARY = 8192  # of an embedding


def each_axis(layer: Layer, size: Size) -> tuple[int, ...]:
    """One number for each spatial axis of a layer."""
    return (size,) * (len(layer.shape) - 2) if isinstance(size, int) else size


def padding_of(conv: Conv) -> tuple[int, ...]:
    """The padding on each side of each spatial axis."""
    if conv.padding is None:
        return tuple(conv.dilation * (side // 2) for side in each_axis(conv, conv.window))
    return each_axis(conv, conv.padding)


def depthwise(
    shape: tuple[int, ...], window: Size, stride: Size = 1, *, dilation: int = 1, channels_first: bool = False
) -> Conv:
    """A convolution with one filter for each channel."""
    channels = shape[-1]
    return Conv(shape, channels, window, stride, dilation=dilation, groups=channels, channels_first=channels_first)
