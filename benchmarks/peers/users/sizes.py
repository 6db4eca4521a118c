"""The sizes that the JAX and PyTorch versions of an architecture share."""

from typing import NamedTuple

CLASSES = 10
VOCABULARY = 4096


class Bottleneck(NamedTuple):
    """A block with a spatial convolution of `inner` channels between two 1 x 1 convolutions."""

    inputs: int
    inner: int
    outputs: int
    stride: int = 1
    side: int = 3

    @property
    def keeps_shape(self) -> bool:
        """Whether the block's input can be added to its output."""
        return self.inputs == self.outputs and self.stride == 1


MOBILENET = (
    Bottleneck(32, 32, 16),
    Bottleneck(16, 96, 24),
    Bottleneck(24, 144, 24),
    Bottleneck(24, 144, 32, stride=2),
    Bottleneck(32, 192, 32),
    Bottleneck(32, 192, 64, stride=2),
    Bottleneck(64, 384, 64),
    Bottleneck(64, 384, 96),
    Bottleneck(96, 576, 160, stride=2),
)
EFFICIENTNET = (
    Bottleneck(32, 32, 16),
    Bottleneck(16, 96, 24, stride=2),
    Bottleneck(24, 144, 24),
    Bottleneck(24, 144, 40, stride=2, side=5),
    Bottleneck(40, 240, 40, side=5),
    Bottleneck(40, 240, 80, stride=2),
    Bottleneck(80, 480, 80),
    Bottleneck(80, 480, 112, side=5),
    Bottleneck(112, 672, 112, side=5),
)
RESNEXT = (
    Bottleneck(64, 128, 256),
    Bottleneck(256, 128, 256),
    Bottleneck(256, 256, 512, stride=2),
    Bottleneck(512, 256, 512),
)
RESNEXT_GROUPS = 32
CONV1D_WIDTHS = (9, 64, 128, 128)
CONVNEXT_WIDTHS = (64, 128, 256)  # of the stages, which have two blocks each
DEEPLAB_DILATIONS = (2, 4)  # of the residual blocks
DEEPLAB_RATES = (3, 6, 9)  # of the atrous spatial pyramid
TCN_DILATIONS = (1, 2, 4, 8, 16, 32)
CNN3D_STAGES = ((1, 16), (16, 32, 32), (32, 64, 64))  # the widths between two max pools
