"""Draws layers of PyTorch whose sizes each range over three orders of magnitude, and collects those of models."""

import math
from collections.abc import Callable, Iterator
from typing import Any, NamedTuple

import numpy as np
import torch
from torch import nn

_NUMBERS = (3e4, 6e6)  # in the input, the output and the weights together; fewer take PyTorch no millisecond
_MOST_PRODUCTS = 1e9

Shape = tuple[int, ...]
Rng = np.random.Generator


class Layer(NamedTuple):
    """A module, and the shape of its input."""

    module: nn.Module
    shape: Shape
    tokens: int = 0  # the size of the vocabulary, if inputs are integers

    @property
    def name(self) -> str:
        """Its call and its input, in one line."""
        return f"{' '.join(str(self.module).split())} on {list(self.shape)}"


class SelfAttention(nn.Module):
    """Attention of a sequence to itself."""

    def __init__(self, width: int, heads: int, dropout: float):
        super().__init__()
        self.attention = nn.MultiheadAttention(width, heads, dropout, batch_first=True)

    def forward(self, x: torch.Tensor) -> torch.Tensor:
        """[B, T, width] -> the same."""
        return self.attention(x, x, x, need_weights=False)[0]

    def __repr__(self) -> str:
        return f"SelfAttention({self.attention.embed_dim}, {self.attention.num_heads}, {self.attention.dropout})"


def size(rng: Rng, most: int = 1000) -> int:
    """A whole number from 1 to `most`, whose logarithm is uniform."""
    return min(int(math.exp(rng.uniform(0, math.log(most + 1)))), most)


def _often_one(rng: Rng, most: int = 1000) -> int:
    return 1 if rng.random() < 0.6 else size(rng, most)


def _images(rng: Rng, channels: int, rank: int | None = None) -> Shape:
    rank = rank or int(rng.choice([1, 2, 3], p=[0.3, 0.55, 0.15]))
    return size(rng), channels, *(size(rng, 10_000 if rank == 1 else 1000) for _ in range(rank))


def _of_rank(name: str, shape: Shape) -> Any:
    return getattr(nn, f"{name}{len(shape) - 2}d")


def _convolution(rng: Rng, name: str = "Conv") -> tuple[Layer, float]:
    groups = _often_one(rng)
    inputs, outputs = (groups * (size(rng) if groups == 1 else _often_one(rng, 64)) for _ in range(2))
    shape = _images(rng, inputs)
    kernel = tuple(size(rng, n) if name == "Conv" else size(rng, 100) for n in shape[2:])
    stride = tuple(_often_one(rng, 2 * k) for k in kernel)
    dilation = tuple(_often_one(rng, max(n // k, 1)) if k > 1 else 1 for n, k in zip(shape[2:], kernel, strict=True))
    padding = tuple(int(rng.integers(2)) * d * (k // 2) for k, d in zip(kernel, dilation, strict=True))
    module = _of_rank(name, shape)(inputs, outputs, kernel, stride, padding, dilation=dilation, groups=groups)
    positions = math.prod(shape[2:]) / (math.prod(stride) if name == "Conv" else 1)
    return Layer(module, shape), shape[0] * max(positions, 1) * module.weight.numel()


def _pool(rng: Rng) -> tuple[Layer, float]:
    shape = _images(rng, size(rng))
    window = tuple(size(rng, n) for n in shape[2:])
    stride = tuple(k if rng.random() < 0.5 else size(rng, k) for k in window)
    padding = tuple(int(rng.integers(2)) * (k // 2) for k in window)
    module = _of_rank(str(rng.choice(["MaxPool", "AvgPool"])), shape)(window, stride, padding)
    return Layer(module, shape), 20 * math.prod(shape) * math.prod(window) / math.prod(stride)


def _adaptive_pool(rng: Rng) -> tuple[Layer, float]:
    shape = _images(rng, size(rng))
    kind = _of_rank(str(rng.choice(["AdaptiveMaxPool", "AdaptiveAvgPool"])), shape)
    return Layer(kind(tuple(size(rng, n) for n in shape[2:])), shape), 0


def _resize(rng: Rng) -> tuple[Layer, float]:
    shape = _images(rng, size(rng))
    modes = [["linear"], ["bilinear", "bicubic"], ["trilinear"]][len(shape) - 3]
    mode = str(rng.choice(["nearest", *modes]))
    corners = None if mode == "nearest" else bool(rng.integers(2))
    if rng.random() < 0.5:
        return Layer(nn.Upsample(scale_factor=1 + size(rng, 15), mode=mode, align_corners=corners), shape), 0
    return Layer(nn.Upsample(_images(rng, 1, len(shape) - 2)[2:], mode=mode, align_corners=corners), shape), 0


def _norm(rng: Rng) -> tuple[Layer, float]:
    groups = size(rng, 32)
    shape = _images(rng, groups * size(rng, 32))
    kinds: list[Callable[[], nn.Module]] = [
        lambda: _of_rank("BatchNorm", shape)(shape[1]),
        lambda: _of_rank("InstanceNorm", shape)(shape[1], affine=True),
        lambda: nn.GroupNorm(groups, shape[1]),
        lambda: nn.LayerNorm(shape[-1]),
        lambda: nn.RMSNorm(shape[-1]),
    ]
    return Layer(kinds[rng.integers(len(kinds))](), shape), 0 if math.prod(shape[2:]) > 1 else math.inf


def _dense(rng: Rng) -> tuple[Layer, float]:
    shape = *(size(rng) for _ in range(rng.integers(1, 3))), size(rng, 10_000)
    module = nn.Linear(shape[-1], size(rng, 10_000))
    return Layer(module, shape), math.prod(shape) * module.out_features


def _embedding(rng: Rng) -> tuple[Layer, float]:
    tokens = 10 * size(rng, 10_000)
    return Layer(nn.Embedding(tokens, size(rng)), (size(rng), size(rng)), tokens), 0


def _attention(rng: Rng) -> tuple[Layer, float]:
    heads = size(rng, 16)
    batch, length, width = size(rng), size(rng), heads * size(rng, 128)
    module = SelfAttention(width, heads, float(rng.choice([0.0, 0.1])))
    return Layer(module, (batch, length, width)), batch * length * (4 * width**2 + length * (2 * width + 100 * heads))


def _recurrent(rng: Rng) -> tuple[Layer, float]:
    shape, width = (size(rng, 200), size(rng), size(rng)), size(rng)
    module = [nn.LSTM, nn.GRU][rng.integers(2)](shape[2], width)
    return Layer(module, shape), 4 * shape[0] * shape[1] * width * (width + shape[2] + 100)


def _without_weights(rng: Rng) -> tuple[Layer, float]:
    shape = _images(rng, size(rng), rank=2)
    kinds = [
        nn.Softmax(int(rng.integers(1, 4))),
        nn.LogSoftmax(int(rng.integers(1, 4))),
        nn.Dropout(0.1),
        nn.Dropout2d(0.1),
        nn.ReflectionPad2d(min(size(rng), *shape[2:]) - 1),
        nn.ZeroPad2d(size(rng)),
        *(nn.GELU(), nn.SiLU(), nn.ELU(), nn.Mish(), nn.Softplus(), nn.PReLU(), nn.Hardswish(), nn.ReLU()),
    ]
    return Layer(kinds[rng.integers(len(kinds))], shape), 0


KINDS: dict[str, tuple[float, Callable[[Rng], tuple[Layer, float]]]] = {
    "convolution": (0.32, _convolution),
    "transposed": (0.1, lambda rng: _convolution(rng, "ConvTranspose")),
    "pool": (0.12, _pool),
    "adaptive": (0.06, _adaptive_pool),
    "resize": (0.12, _resize),
    "norm": (0.08, _norm),
    "dense": (0.06, _dense),
    "embedding": (0.02, _embedding),
    "attention": (0.03, _attention),
    "recurrent": (0.03, _recurrent),
    "without weights": (0.06, _without_weights),
}
"""The share of each kind, and a function that draws a layer and estimates its multiplications."""


def drawn(seed: int, number: int) -> tuple[str, Layer]:
    """The kind and the layer with this number in a draw."""
    rng = np.random.default_rng([seed, number])
    kind = str(rng.choice(list(KINDS), p=[share for share, _ in KINDS.values()]))
    while True:
        with torch.device("meta"):
            layer, products = KINDS[kind][1](rng)
            if products <= _MOST_PRODUCTS and _NUMBERS[0] <= _numbers(layer) <= _NUMBERS[1]:
                return kind, layer


def _numbers(layer: Layer) -> float:
    held = math.prod(layer.shape) + sum(x.numel() for x in layer.module.parameters())
    if held > _NUMBERS[1] or isinstance(layer.module, nn.RNNBase):
        return held
    try:
        results = layer.module(torch.zeros(layer.shape, dtype=torch.long if layer.tokens else None)).numel()
    except (RuntimeError, ValueError):  # the result would be empty
        results = 0
    return held + results if results else math.inf


def of_model(model: nn.Module, x: torch.Tensor) -> Iterator[Layer]:
    """The layers that a model calls with one tensor, and that call no other layer."""
    layers: list[Layer] = []

    def keep(module: nn.Module, args: tuple, named: dict) -> None:
        if len(args) == 1 and not named and torch.is_tensor(args[0]):
            tokens = module.num_embeddings if isinstance(module, nn.Embedding) else 0
            if tokens or args[0].is_floating_point():
                layers.append(Layer(module, tuple(args[0].shape), tokens))

    leaves = [module for module in model.modules() if not any(module.children()) and type(module) is not nn.Identity]
    hooks = [module.register_forward_pre_hook(keep, with_kwargs=True) for module in leaves]
    with torch.no_grad():
        model(x)
    for hook in hooks:
        hook.remove()
    yield from layers
