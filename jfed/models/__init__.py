"""Models as pairs of pure functions, ready-made and pretrained models, PEFT modules, losses and metrics.

On a GPU, compiled attention over 128 tokens or more takes cuDNN's fused kernel, in 16 bits or under `mixed_precision`.
It may have grouped queries, a causal sliding window, sequence lengths, or a mask with an entry for each query and key.
Under `mixed_precision` in float16, the kernel computes in bfloat16. On a mesh, each device runs it on its own examples
and heads.

Attention is computed in plain JAX instead, and above 512 tokens in blocks of queries, in these cases:

* float32; train `mixed_precision(model)` instead.
* A padding mask with one row for all queries; give `key_value_seq_lengths` instead.
* Ring or zigzag attention; take `parallel.all_to_all_attention` instead.
* A bias, dropout of attention weights, a window over later tokens, or PyTorch's `attn_mask`.
* A pretrained text encoder, soft-capped scores (Gemma 2), a window in only some blocks (Gemma 3), or generation with a
  cache.
* DP-SGD, forward-mode and higher derivatives, or `jax.export`.
* The kernel is missing, as on a T4, or disagrees with plain JAX in a probe before its first use.
"""

from jfed.models.conv import conv2d
from jfed.models.dense import linear
from jfed.models.equinox_modules import from_equinox
from jfed.models.heads import DenseHead, dense_head, with_dense_head
from jfed.models.images import fedavg_cnn, lenet_gn, logistic_regression, mlp, two_nn
from jfed.models.inner_layers import Layer, Layers
from jfed.models.inputs import standardised
from jfed.models.interface import Model, chain, classifier, from_pair
from jfed.models.layers import max_pool
from jfed.models.losses import cross_entropy, cross_entropy_of, metrics, squared_error, with_auxiliary_loss
from jfed.models.members import one_of
from jfed.models.model import from_linen, from_nnx
from jfed.models.multilabel import binary_cross_entropy, binary_metrics
from jfed.models.next_words import next_word_metrics, word_lstm
from jfed.models.parts import Part, adapters, lora, only, soft_prompt, together
from jfed.models.precision import mixed_precision, rematerialised
from jfed.models.projection import projected
from jfed.models.published.generation import generate
from jfed.models.published.inference import Classified, classify, complete, embed
from jfed.models.published.loading import Pretrained, pretrained
from jfed.models.published.peft import load_adapter
from jfed.models.published.saving import save_adapter, save_pretrained
from jfed.models.published.untrained import from_config
from jfed.models.pytorch import from_state_dict, from_timm, from_torch, from_torchvision, to_state_dict, torch_loss
from jfed.models.speed import with_cpu_kernels
from jfed.models.submodels import with_units
from jfed.models.substitute import fast_convolutions
from jfed.models.text import char_gru, char_lstm, transformer
from jfed.models.vision.convnets import fedproto_cnn, heterofl_cnn, lenet5, pfllib_cnn, tff_cnn, vgg11, vgg16
from jfed.models.vision.mobilenet import mobilenet_v2
from jfed.models.vision.resnets import resnet, resnet10, resnet18, resnet20, resnet32, resnet34, resnet50, resnet56
from jfed.models.vision.vit import vit

__all__ = [
    "Classified",
    "DenseHead",
    "Layer",
    "Layers",
    "Model",
    "Part",
    "Pretrained",
    "adapters",
    "binary_cross_entropy",
    "binary_metrics",
    "chain",
    "char_gru",
    "next_word_metrics",
    "word_lstm",
    "char_lstm",
    "classifier",
    "classify",
    "complete",
    "conv2d",
    "cross_entropy",
    "cross_entropy_of",
    "dense_head",
    "embed",
    "fast_convolutions",
    "fedavg_cnn",
    "fedproto_cnn",
    "from_config",
    "from_equinox",
    "from_linen",
    "from_nnx",
    "from_pair",
    "from_state_dict",
    "from_timm",
    "from_torch",
    "from_torchvision",
    "generate",
    "heterofl_cnn",
    "lenet5",
    "lenet_gn",
    "linear",
    "load_adapter",
    "logistic_regression",
    "lora",
    "max_pool",
    "metrics",
    "mixed_precision",
    "mlp",
    "mobilenet_v2",
    "one_of",
    "only",
    "pfllib_cnn",
    "pretrained",
    "projected",
    "rematerialised",
    "resnet",
    "resnet10",
    "resnet18",
    "resnet20",
    "resnet32",
    "resnet34",
    "resnet50",
    "resnet56",
    "save_adapter",
    "save_pretrained",
    "soft_prompt",
    "squared_error",
    "standardised",
    "tff_cnn",
    "to_state_dict",
    "together",
    "torch_loss",
    "transformer",
    "two_nn",
    "vgg11",
    "vgg16",
    "vit",
    "with_auxiliary_loss",
    "with_cpu_kernels",
    "with_dense_head",
    "with_units",
]
