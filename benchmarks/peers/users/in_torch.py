"""All twelve architectures in PyTorch, with its fused layers where it has them.

Convolutional networks take their channels on axis 1, and return their classes there.
"""

import itertools
from collections.abc import Callable

import torch
from torch import Tensor, nn
from torch.nn import functional

from users import sizes
from users.sizes import CLASSES, VOCABULARY, Bottleneck


def conv_norm(inputs: int, outputs: int, side: int, stride: int = 1, groups: int = 1) -> nn.Module:
    """A convolution and BatchNorm."""
    conv = nn.Conv2d(inputs, outputs, side, stride, side // 2, groups=groups, bias=False)
    return nn.Sequential(conv, nn.BatchNorm2d(outputs))


def classifier(width: int) -> nn.Module:
    """A global average pool and a dense layer."""
    return nn.Sequential(nn.AdaptiveAvgPool2d(1), nn.Flatten(), nn.Linear(width, CLASSES))


class InvertedResidual(nn.Module):
    """The block of MobileNetV2."""

    def __init__(self, size: Bottleneck):
        super().__init__()
        self.residual = size.keeps_shape
        self.expand = conv_norm(size.inputs, size.inner, 1)
        self.depthwise = conv_norm(size.inner, size.inner, size.side, size.stride, size.inner)
        self.project = conv_norm(size.inner, size.outputs, 1)

    def forward(self, x: Tensor) -> Tensor:
        """[B, inputs, H, W] -> [B, outputs, H', W']."""
        y = functional.relu6(self.expand(x))
        y = functional.relu6(self.depthwise(y))
        y = self.project(y)
        return x + y if self.residual else y


def mobilenet() -> nn.Module:
    """MobileNetV2 with nine blocks."""
    blocks = [InvertedResidual(size) for size in sizes.MOBILENET]
    return nn.Sequential(conv_norm(3, 32, 3), nn.ReLU6(), *blocks, classifier(160))


class MBConv(InvertedResidual):
    """The block of EfficientNet: an inverted residual with SiLU and squeeze-and-excitation."""

    def __init__(self, size: Bottleneck):
        super().__init__(size)
        self.squeeze = nn.Conv2d(size.inner, size.inputs // 4, 1)
        self.excite = nn.Conv2d(size.inputs // 4, size.inner, 1)

    def forward(self, x: Tensor) -> Tensor:
        """[B, inputs, H, W] -> [B, outputs, H', W']."""
        y = functional.silu(self.expand(x))
        y = functional.silu(self.depthwise(y))
        squeezed = functional.silu(self.squeeze(functional.adaptive_avg_pool2d(y, 1)))
        y = self.project(y * torch.sigmoid(self.excite(squeezed)))
        return x + y if self.residual else y


def efficientnet() -> nn.Module:
    """EfficientNet with nine blocks."""
    stem = conv_norm(3, 32, 3, stride=2)
    blocks = [MBConv(size) for size in sizes.EFFICIENTNET]
    return nn.Sequential(stem, nn.SiLU(), *blocks, conv_norm(112, 448, 1), nn.SiLU(), classifier(448))


def conv1d() -> nn.Module:
    """A CNN for windows of sensor readings."""
    layers: list[nn.Module] = []
    for inputs, outputs in itertools.pairwise(sizes.CONV1D_WIDTHS):
        conv = nn.Conv1d(inputs, outputs, 5, padding=2, bias=False)
        layers += [conv, nn.BatchNorm1d(outputs), nn.ReLU(inplace=True), nn.MaxPool1d(2)]
    return nn.Sequential(*layers, nn.AdaptiveAvgPool1d(1), nn.Flatten(), nn.Linear(128, CLASSES))


def double_conv(inputs: int, outputs: int) -> nn.Module:
    """One level of a U-Net."""
    first = conv_norm(inputs, outputs, 3)
    second = conv_norm(outputs, outputs, 3)
    return nn.Sequential(first, nn.ReLU(inplace=True), second, nn.ReLU(inplace=True))


class UNet(nn.Module):
    """A U-Net with three levels."""

    def __init__(self) -> None:
        super().__init__()
        self.encode_fine = double_conv(1, 16)
        self.encode_coarse = double_conv(16, 32)
        self.bottom = double_conv(32, 64)
        self.up_coarse = nn.ConvTranspose2d(64, 32, 2, 2)
        self.decode_coarse = double_conv(64, 32)
        self.up_fine = nn.ConvTranspose2d(32, 16, 2, 2)
        self.decode_fine = double_conv(32, 16)
        self.head = nn.Conv2d(16, CLASSES, 1)

    def forward(self, x: Tensor) -> Tensor:
        """[B, 1, H, W] -> [B, classes, H, W]."""
        fine = self.encode_fine(x)
        coarse = self.encode_coarse(functional.max_pool2d(fine, 2))
        x = self.bottom(functional.max_pool2d(coarse, 2))
        x = self.decode_coarse(torch.cat([self.up_coarse(x), coarse], 1))
        x = self.decode_fine(torch.cat([self.up_fine(x), fine], 1))
        return self.head(x)


def encoder_block() -> nn.Module:
    """A pre-norm transformer block with three heads, which calls `scaled_dot_product_attention`.

    Each library has its default GELU: the exact one here, the tanh approximation in flax.
    """
    return nn.TransformerEncoderLayer(192, 3, 768, dropout=0.0, activation="gelu", batch_first=True, norm_first=True)


class ViT(nn.Module):
    """A vision transformer with four blocks on 64 patches."""

    def __init__(self) -> None:
        super().__init__()
        self.patches = nn.Conv2d(3, 192, 4, 4)
        self.positions = nn.Parameter(torch.zeros(64, 192))
        self.blocks = nn.Sequential(*(encoder_block() for _ in range(4)))
        self.head = nn.Linear(192, CLASSES)

    def forward(self, x: Tensor) -> Tensor:
        """[B, 3, 32, 32] -> [B, classes]."""
        tokens = self.patches(x).flatten(2).transpose(1, 2)
        tokens = self.blocks(tokens + self.positions)
        return self.head(tokens.mean(1))


class Lstm(nn.Module):
    """An LSTM that classifies a sequence by its last state."""

    def __init__(self) -> None:
        super().__init__()
        self.rnn = nn.LSTM(8, 128, batch_first=True)
        self.head = nn.Linear(128, CLASSES)

    def forward(self, x: Tensor) -> Tensor:
        """[B, T, 8] -> [B, classes]."""
        states, _ = self.rnn(x)
        return self.head(states[:, -1])


class ChannelNorm(nn.LayerNorm):
    """LayerNorm over the channels of an image; with channels last in memory, nothing is copied."""

    def forward(self, x: Tensor) -> Tensor:
        """[B, C, H, W] -> [B, C, H, W]."""
        return super().forward(x.movedim(1, -1)).movedim(-1, 1)


class ConvNeXtBlock(nn.Module):
    """A 7 x 7 depthwise convolution, an MLP and a layer scale."""

    def __init__(self, width: int):
        super().__init__()
        self.depthwise = nn.Conv2d(width, width, 7, padding=3, groups=width)
        self.norm = nn.LayerNorm(width)
        self.mlp = nn.Sequential(nn.Linear(width, 4 * width), nn.GELU(), nn.Linear(4 * width, width))
        self.scale = nn.Parameter(torch.full((width,), 1e-6))

    def forward(self, x: Tensor) -> Tensor:
        """[B, C, H, W] -> [B, C, H, W]."""
        y = self.depthwise(x).movedim(1, -1)
        y = self.mlp(self.norm(y)) * self.scale
        return x + y.movedim(-1, 1)


def convnext() -> nn.Module:
    """ConvNeXt with three stages of two blocks."""
    first, *_, last = sizes.CONVNEXT_WIDTHS
    layers = [nn.Conv2d(3, first, 4, 4), ChannelNorm(first), ConvNeXtBlock(first), ConvNeXtBlock(first)]
    for inputs, width in itertools.pairwise(sizes.CONVNEXT_WIDTHS):
        layers += [ChannelNorm(inputs), nn.Conv2d(inputs, width, 2, 2), ConvNeXtBlock(width), ConvNeXtBlock(width)]
    return nn.Sequential(*layers, nn.AdaptiveAvgPool2d(1), nn.Flatten(), nn.LayerNorm(last), nn.Linear(last, CLASSES))


class ResNeXtBlock(nn.Module):
    """A bottleneck with a grouped convolution."""

    def __init__(self, size: Bottleneck):
        super().__init__()
        self.reduce = conv_norm(size.inputs, size.inner, 1)
        self.grouped = conv_norm(size.inner, size.inner, 3, size.stride, sizes.RESNEXT_GROUPS)
        self.expand = conv_norm(size.inner, size.outputs, 1)
        self.shortcut = nn.Identity() if size.keeps_shape else conv_norm(size.inputs, size.outputs, 1, size.stride)

    def forward(self, x: Tensor) -> Tensor:
        """[B, inputs, H, W] -> [B, outputs, H', W']."""
        y = self.reduce(x).relu_()
        y = self.grouped(y).relu_()
        return (self.expand(y) + self.shortcut(x)).relu_()


def resnext() -> nn.Module:
    """The stem of ResNeXt-50 (32 x 4d), and two blocks of each of its first two stages."""
    stem = [conv_norm(3, 64, 7, stride=2), nn.ReLU(inplace=True), nn.MaxPool2d(3, 2, 1)]
    return nn.Sequential(*stem, *(ResNeXtBlock(size) for size in sizes.RESNEXT), classifier(512))


def conv_norm_relu(inputs: int, outputs: int, side: int = 3, stride: int = 1, dilation: int = 1) -> nn.Module:
    """A convolution, GroupNorm with eight groups, and ReLU."""
    conv = nn.Conv2d(inputs, outputs, side, stride, dilation * (side // 2), dilation, bias=False)
    return nn.Sequential(conv, nn.GroupNorm(8, outputs), nn.ReLU(inplace=True))


class DeepLab(nn.Module):
    """A small DeepLabv3+: a dilated backbone, an atrous spatial pyramid and a decoder."""

    def __init__(self) -> None:
        super().__init__()
        self.stem = nn.Sequential(conv_norm_relu(3, 32, stride=2), conv_norm_relu(32, 32))
        self.down = nn.Sequential(nn.AvgPool2d(2), conv_norm_relu(32, 64))
        self.blocks = nn.ModuleList(
            nn.Sequential(conv_norm_relu(64, 64, dilation=dilation), conv_norm_relu(64, 64, dilation=dilation))
            for dilation in sizes.DEEPLAB_DILATIONS
        )
        atrous = [conv_norm_relu(64, 64, dilation=rate) for rate in sizes.DEEPLAB_RATES]
        self.pyramid = nn.ModuleList([conv_norm_relu(64, 64, side=1), *atrous])
        self.pool = nn.Sequential(nn.AdaptiveAvgPool2d(1), conv_norm_relu(64, 64, side=1))
        self.project = conv_norm_relu(5 * 64, 64, side=1)
        self.decode = conv_norm_relu(64 + 32, 32)
        self.head = nn.Conv2d(32, CLASSES, 1)
        self.doubled = nn.Upsample(scale_factor=2, mode="bilinear")

    def forward(self, x: Tensor) -> Tensor:
        """[B, 3, H, W] -> [B, classes, H, W]."""
        fine = self.stem(x)
        x = self.down(fine)
        for block in self.blocks:
            x = x + block(x)
        pyramid = [branch(x) for branch in self.pyramid]
        # Otherwise `cat` returns channels first.
        pooled = self.pool(x).expand_as(x).contiguous(memory_format=torch.channels_last)
        x = self.project(torch.cat([*pyramid, pooled], 1))
        x = self.decode(torch.cat([self.doubled(x), fine], 1))
        return self.doubled(self.head(x))


class TemporalBlock(nn.Module):
    """Two dilated causal convolutions and a shortcut."""

    def __init__(self, dilation: int):
        super().__init__()
        self.causal = nn.ConstantPad1d((2 * dilation, 0), 0.0)
        self.first = nn.Conv1d(64, 64, 3, dilation=dilation)
        self.second = nn.Conv1d(64, 64, 3, dilation=dilation)

    def forward(self, x: Tensor) -> Tensor:
        """[B, 64, T] -> [B, 64, T]."""
        y = self.first(self.causal(x)).relu_()
        y = self.second(self.causal(y)).relu_()
        return (x + y).relu_()


class Tcn(nn.Module):
    """A TCN that classifies a sequence by its last step."""

    def __init__(self) -> None:
        super().__init__()
        self.body = nn.Sequential(nn.Conv1d(8, 64, 1), *(TemporalBlock(dilation) for dilation in sizes.TCN_DILATIONS))
        self.head = nn.Linear(64, CLASSES)

    def forward(self, x: Tensor) -> Tensor:
        """[B, 8, T] -> [B, classes]."""
        return self.head(self.body(x)[:, :, -1])


def cnn3d() -> nn.Module:
    """A 3-D CNN for volumes."""
    layers: list[nn.Module] = []
    for widths in sizes.CNN3D_STAGES:
        for inputs, outputs in itertools.pairwise(widths):
            conv = nn.Conv3d(inputs, outputs, 3, padding=1, bias=False)
            layers += [conv, nn.InstanceNorm3d(outputs, affine=True), nn.LeakyReLU(inplace=True)]
        layers.append(nn.MaxPool3d(2))
    return nn.Sequential(*layers, nn.AdaptiveAvgPool3d(1), nn.Flatten(), nn.Linear(64, CLASSES))


class Gru(nn.Module):
    """A GRU that predicts the next token."""

    def __init__(self) -> None:
        super().__init__()
        self.embed = nn.Embedding(VOCABULARY, 128)
        self.rnn = nn.GRU(128, 256, batch_first=True)
        self.head = nn.Linear(256, VOCABULARY)

    def forward(self, tokens: Tensor) -> Tensor:
        """[B, T] -> [B * T, vocabulary]."""
        states, _ = self.rnn(self.embed(tokens))
        return self.head(states.flatten(0, 1))


MODULES: dict[str, Callable[[], nn.Module]] = {
    "mobilenet": mobilenet,
    "conv1d": conv1d,
    "unet": UNet,
    "vit": ViT,
    "lstm": Lstm,
    "efficientnet": efficientnet,
    "convnext": convnext,
    "resnext": resnext,
    "deeplab": DeepLab,
    "tcn": Tcn,
    "cnn3d": cnn3d,
    "gru": Gru,
}
