"""Layers of real architectures, each in JAX and in PyTorch.

`LAYERS[name]` describes a layer, and `shapes.in_jax.looped(name)` returns a function that runs it, and its arguments.
Channels, windows, strides and dilations are those of the named architecture. Batches, and some spatial sizes, are
reduced so that a forward and backward pass takes milliseconds on one core. This module needs neither library.
"""

from shapes.kinds import Conv, Layer, Operation, Pool, depthwise

FIRST_LAYERS: dict[str, Layer] = {
    "LeNet conv 5x5, 1 channel": Conv((64, 28, 28, 1), 6, 5),
    "FedAvg CNN conv 5x5, 1 channel": Conv((32, 28, 28, 1), 32, 5),
    "ResNet-20 conv 3x3, 3 channels": Conv((32, 32, 32, 3), 16, 3),
    "ResNet-50 conv 7x7/2, 3 channels": Conv((1, 224, 224, 3), 64, 7, 2),
    "MobileNetV2 conv 3x3/2, 3 channels": Conv((4, 224, 224, 3), 32, 3, 2),
    "AlexNet conv 11x11/4, 3 channels": Conv((2, 224, 224, 3), 64, 11, 4, padding=2),
    "ViT patches 16x16/16, 3 channels": Conv((2, 224, 224, 3), 384, 16, 16, padding=0),
    "ConvNeXt patches 4x4/4, 3 channels": Conv((4, 224, 224, 3), 96, 4, 4, padding=0),
}
DENSE_2D: dict[str, Layer] = {
    "ResNet-20 conv 3x3, 16 channels": Conv((32, 32, 32, 16), 16, 3),
    "ResNet-18 conv 3x3/2": Conv((4, 56, 56, 64), 128, 3, 2),
    "ResNet-18 conv 3x3 on 4x4": Conv((8, 4, 4, 512), 512, 3),
    "ResNet-18 conv 3x3, channels first": Conv((4, 28, 28, 128), 128, 3, channels_first=True),
    "ResNet-50 conv 1x1": Conv((4, 56, 56, 64), 256, 1),
    "ResNet-50 conv 1x1/2": Conv((2, 56, 56, 256), 512, 1, 2),
    "VGG conv 3x3": Conv((1, 80, 80, 64), 64, 3),
    "FedAvg CNN conv 5x5": Conv((16, 14, 14, 32), 64, 5),
    "MobileNetV2 conv 1x1": Conv((8, 56, 56, 24), 144, 1),
    "Inception conv 1x7": Conv((8, 17, 17, 128), 128, (1, 7)),
    "Inception conv 7x1": Conv((8, 17, 17, 128), 192, (7, 1)),
    "DCGAN conv 4x4/2": Conv((8, 32, 32, 64), 128, 4, 2, padding=1),
    "DeepLab conv 3x3, dilation 2": Conv((1, 25, 25, 256), 256, 3, dilation=2),
    "DeepLab conv 3x3, dilation 12": Conv((1, 33, 33, 160), 256, 3, dilation=12),
    "U-Net transposed 2x2/2": Conv((4, 32, 32, 128), 64, 2, 2, padding=0, transposed=True),
    "DCGAN transposed 4x4/2": Conv((8, 8, 8, 256), 128, 4, 2, padding=1, transposed=True),
    "DCGAN transposed 4x4/2, 3 outputs": Conv((16, 32, 32, 64), 3, 4, 2, padding=1, transposed=True),
}
GROUPED_2D: dict[str, Layer] = {
    "MobileNetV2 depthwise 3x3": depthwise((4, 56, 56, 144), 3),
    "MobileNetV2 depthwise 3x3/2": depthwise((2, 112, 112, 96), 3, 2),
    "MobileNetV2 depthwise 3x3 on 7x7": depthwise((16, 7, 7, 960), 3),
    "MobileNetV2 depthwise 3x3, channels first": depthwise((8, 28, 28, 192), 3, channels_first=True),
    "EfficientNet depthwise 5x5": depthwise((8, 14, 14, 672), 5),
    "EfficientNet depthwise 5x5/2": depthwise((4, 56, 56, 144), 5, 2),
    "ConvNeXt depthwise 7x7": depthwise((4, 28, 28, 192), 7),
    "RepLKNet depthwise 31x31": depthwise((1, 14, 14, 512), 31),
    "DeepLab depthwise 3x3, dilation 6": depthwise((2, 33, 33, 320), 3, dilation=6),
    "ResNeXt grouped 3x3, 4 a group": Conv((2, 56, 56, 128), 128, 3, groups=32),
    "ResNeXt grouped 3x3/2, 16 a group": Conv((4, 28, 28, 512), 512, 3, 2, groups=32),
    "RegNet grouped 3x3, 24 a group": Conv((8, 28, 28, 168), 168, 3, groups=7),
    "ShuffleNet grouped 1x1, 3 groups": Conv((8, 28, 28, 240), 60, 1, groups=3),
    "AlexNet grouped 5x5, 2 groups": Conv((2, 27, 27, 96), 256, 5, groups=2),
}
SIGNALS: dict[str, Layer] = {
    "DeepConvLSTM conv1d 5": Conv((64, 128, 64), 64, 5, padding=0),
    "TextCNN conv1d 4": Conv((32, 64, 300), 100, 4, padding=0),
    "M5 conv1d 80/4, 1 channel": Conv((4, 8000, 1), 128, 80, 4),
    "wav2vec2 conv1d 10/5, 1 channel": Conv((1, 16000, 1), 512, 10, 5, padding=0),
    "wav2vec2 conv1d 3/2": Conv((1, 799, 512), 512, 3, 2, padding=0),
    "wav2vec2 grouped conv1d 128, 16 groups": Conv((1, 32, 768), 768, 128, groups=16),
    "WaveNet causal conv1d 2, dilation 64": Conv((2, 4096, 64), 128, 2, padding=32, dilation=64, causal=True),
    "TCN causal conv1d 7, dilation 8, channels first": Conv(
        (16, 784, 25), 25, 7, dilation=8, causal=True, channels_first=True
    ),
    "Conformer depthwise conv1d 31": depthwise((8, 256, 256), 31),
    "HiFi-GAN transposed conv1d 16/8": Conv((2, 256, 256), 128, 16, 8, padding=4, transposed=True),
    "EEGNet conv 1x64, 1 channel": Conv((8, 64, 128, 1), 8, (1, 64)),
    "EEGNet depthwise 64x1, 2 filters each": Conv((16, 64, 128, 8), 16, (64, 1), padding=0, groups=8),
}
VOLUMES: dict[str, Layer] = {
    "C3D conv3d 3x3x3, 3 channels": Conv((1, 8, 56, 56, 3), 64, 3),
    "C3D conv3d 3x3x3": Conv((1, 4, 14, 14, 64), 128, 3),
    "3-D U-Net conv3d 3x3x3, 1 channel": Conv((2, 32, 32, 32, 1), 32, 3),
    "3-D U-Net conv3d 3x3x3, channels first": Conv((1, 16, 16, 16, 32), 64, 3, channels_first=True),
    "3-D U-Net transposed conv3d 2x2x2/2": Conv((1, 12, 12, 12, 128), 128, 2, 2, padding=0, transposed=True),
    "nnU-Net conv3d 3x3x3/2": Conv((1, 32, 32, 32, 32), 64, 3, 2),
    "R(2+1)D conv3d 1x3x3": Conv((1, 4, 28, 28, 64), 144, (1, 3, 3)),
    "R(2+1)D conv3d 3x1x1": Conv((1, 8, 28, 28, 144), 64, (3, 1, 1)),
    "X3D depthwise conv3d 3x3x3": depthwise((1, 8, 20, 20, 108), 3),
}
OTHERS: dict[str, Layer] = {
    "M5 max pool 4": Pool((8, 2000, 128), "max", 4, 4),
    "VGG max pool 2x2": Pool((8, 56, 56, 128), "max", 2, 2),
    "ResNet max pool 3x3/2": Pool((2, 112, 112, 64), "max", 3, 2, padding=1),
    "C3D max pool 2x2x2": Pool((4, 8, 28, 28, 128), "max", 2, 2),
    "HiFi-GAN average pool 4/2": Pool((32, 8192, 1), "average", 4, 2, padding=2),
    "DenseNet average pool 2x2": Pool((8, 56, 56, 128), "average", 2, 2),
    "Inception average pool 3x3/1": Pool((4, 35, 35, 256), "average", 3, 1, padding=1),
    "3-D DenseNet average pool 2x2x2": Pool((2, 16, 16, 16, 128), "average", 2, 2),
    "FPN nearest resize x2": Operation((4, 28, 28, 256), "nearest", 2),
    "DeepLab bilinear resize x4": Operation((1, 33, 33, 256), "bilinear", 4),
    "ResNet BatchNorm and ReLU": Operation((8, 56, 56, 64), "batch_norm_relu"),
    "DDPM GroupNorm and SiLU": Operation((8, 32, 32, 128), "group_norm_silu", 32),
    "ViT LayerNorm": Operation((32, 197, 384), "layer_norm"),
    "Llama RMSNorm": Operation((2, 256, 2048), "rms_norm"),
    "BERT GELU, exact": Operation((4, 128, 3072), "gelu"),
    "GPT-2 GELU, tanh": Operation((4, 128, 3072), "gelu_tanh"),
    "ViT attention with projections": Operation((4, 197, 192), "self_attention", 3),
    "GPT-2 causal attention": Operation((1, 256, 3 * 768), "causal_attention", 12),
    "Shakespeare LSTM": Operation((8, 80, 8), "lstm", 256),
    "GRU4Rec GRU": Operation((32, 20, 100), "gru", 100),
    "BERT embedding": Operation((32, 128), "embedding", 256),
    "DeepLab cross-entropy by pixel": Operation((4, 129, 129, 21), "cross_entropy"),
    "BERT dense": Operation((128, 768), "dense", 3072),
    "FedAvg CNN dense, batch of 20": Operation((20, 3136), "dense", 512),
}
LAYERS = FIRST_LAYERS | DENSE_2D | GROUPED_2D | SIGNALS | VOLUMES | OTHERS


def layer_of(name: str, batch_size: int | None = None) -> Layer:
    """The description of a layer, with another batch size if one is given."""
    layer = LAYERS[name]
    return layer._replace(shape=(batch_size, *layer.shape[1:])) if batch_size else layer
