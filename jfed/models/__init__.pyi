# Written by `python tests/stubs.py`; do not edit.
from collections.abc import Mapping
from collections.abc import Sequence
from jfed.core import Tree
from jfed.models import parts
from jfed.models.conv import conv2d as conv2d
from jfed.models.dense import linear as linear
from jfed.models.equinox_modules import from_equinox as from_equinox
from jfed.models.heads import DenseHead as DenseHead
from jfed.models.heads import dense_head as dense_head
from jfed.models.heads import with_dense_head as with_dense_head
from jfed.models.images import fedavg_cnn as fedavg_cnn
from jfed.models.images import lenet_gn as lenet_gn
from jfed.models.images import logistic_regression as logistic_regression
from jfed.models.images import mlp as mlp
from jfed.models.images import two_nn as two_nn
from jfed.models.inner_layers import Layer as Layer
from jfed.models.inner_layers import Layers as Layers
from jfed.models.inputs import standardised as standardised
from jfed.models.interface import Model as Model
from jfed.models.interface import chain as chain
from jfed.models.interface import classifier as classifier
from jfed.models.interface import from_pair as from_pair
from jfed.models.layers import max_pool as max_pool
from jfed.models.losses import cross_entropy as cross_entropy
from jfed.models.losses import cross_entropy_of as cross_entropy_of
from jfed.models.losses import metrics as metrics
from jfed.models.losses import squared_error as squared_error
from jfed.models.losses import with_auxiliary_loss as with_auxiliary_loss
from jfed.models.members import one_of as one_of
from jfed.models.model import from_linen as from_linen
from jfed.models.model import from_nnx as from_nnx
from jfed.models.multilabel import binary_cross_entropy as binary_cross_entropy
from jfed.models.multilabel import binary_metrics as binary_metrics
from jfed.models.next_words import next_word_metrics as next_word_metrics
from jfed.models.next_words import word_lstm as word_lstm
from jfed.models.parts import Part as Part
from jfed.models.parts import adapters as adapters
from jfed.models.parts import lora as lora
from jfed.models.parts import only as only
from jfed.models.parts import soft_prompt as soft_prompt
from jfed.models.parts import together as together
from jfed.models.precision import mixed_precision as mixed_precision
from jfed.models.precision import rematerialised as rematerialised
from jfed.models.projection import projected as projected
from jfed.models.published.generation import generate as generate
from jfed.models.published.inference import Classified as Classified
from jfed.models.published.inference import Tokenizer
from jfed.models.published.inference import classify as classify
from jfed.models.published.inference import embed as embed
from jfed.models.published.loading import Pretrained as Pretrained
from jfed.models.published.loading import pretrained as pretrained
from jfed.models.published.saving import save_adapter as save_adapter
from jfed.models.published.saving import save_pretrained as save_pretrained
from jfed.models.published.untrained import from_config as from_config
from jfed.models.pytorch import from_state_dict as from_state_dict
from jfed.models.pytorch import from_timm as from_timm
from jfed.models.pytorch import from_torch as from_torch
from jfed.models.pytorch import from_torchvision as from_torchvision
from jfed.models.pytorch import to_state_dict as to_state_dict
from jfed.models.pytorch import torch_loss as torch_loss
from jfed.models.speed import with_cpu_kernels as with_cpu_kernels
from jfed.models.submodels import with_units as with_units
from jfed.models.substitute import fast_convolutions as fast_convolutions
from jfed.models.text import char_gru as char_gru
from jfed.models.text import char_lstm as char_lstm
from jfed.models.text import transformer as transformer
from jfed.models.vision.convnets import fedproto_cnn as fedproto_cnn
from jfed.models.vision.convnets import heterofl_cnn as heterofl_cnn
from jfed.models.vision.convnets import lenet5 as lenet5
from jfed.models.vision.convnets import pfllib_cnn as pfllib_cnn
from jfed.models.vision.convnets import tff_cnn as tff_cnn
from jfed.models.vision.convnets import vgg11 as vgg11
from jfed.models.vision.convnets import vgg16 as vgg16
from jfed.models.vision.mobilenet import mobilenet_v2 as mobilenet_v2
from jfed.models.vision.resnets import resnet as resnet
from jfed.models.vision.resnets import resnet10 as resnet10
from jfed.models.vision.resnets import resnet18 as resnet18
from jfed.models.vision.resnets import resnet20 as resnet20
from jfed.models.vision.resnets import resnet32 as resnet32
from jfed.models.vision.resnets import resnet34 as resnet34
from jfed.models.vision.resnets import resnet50 as resnet50
from jfed.models.vision.resnets import resnet56 as resnet56
from jfed.models.vision.vit import vit as vit
from typing import Any
import jax
import os

__all__ = [
    "Classified", "DenseHead", "Layer", "Layers", "Model", "Part", "Pretrained", "adapters", "binary_cross_entropy",
    "binary_metrics", "chain", "char_gru", "char_lstm", "classifier", "classify", "complete", "conv2d", "cross_entropy",
    "cross_entropy_of", "dense_head", "embed", "fast_convolutions", "fedavg_cnn", "fedproto_cnn", "from_config",
    "from_equinox", "from_linen", "from_nnx", "from_pair", "from_state_dict", "from_timm", "from_torch",
    "from_torchvision", "generate", "heterofl_cnn", "lenet5", "lenet_gn", "linear", "load_adapter",
    "logistic_regression", "lora", "max_pool", "metrics", "mixed_precision", "mlp", "mobilenet_v2", "next_word_metrics",
    "one_of", "only", "pfllib_cnn", "pretrained", "projected", "rematerialised", "resnet", "resnet10", "resnet18",
    "resnet20", "resnet32", "resnet34", "resnet50", "resnet56", "save_adapter", "save_pretrained", "soft_prompt",
    "squared_error", "standardised", "tff_cnn", "to_state_dict", "together", "torch_loss", "transformer", "two_nn",
    "vgg11", "vgg16", "vit", "with_auxiliary_loss", "with_cpu_kernels", "with_dense_head", "with_units", "word_lstm",
]

def complete(
    model: Pretrained | Part, params: Tree, tokenizer: Tokenizer, texts: str | Sequence[Any], *,
    answer: bool | None = None, tools: Sequence[Mapping[str, Any]] | None = None,
    chat_template_kwargs: Mapping[str, Any] | None = None, key: jax.Array | None = None, batch_size: int = 16,
    tokens: Any = ..., end: Any = ..., temperature: Any = ..., top_k: Any = ..., top_p: Any = ...,
    repetition_penalty: Any = ...,
) -> list[str]: ...

def load_adapter(
    name: str | os.PathLike, *, base: str | os.PathLike | None = None, revision: str | None = None, classes: Any = ...,
    dtype: Any = ..., dropout: Any = ..., side: Any = ..., recompute: Any = ..., bits: Any = ..., head: Any = ...,
    mesh: Any = ..., ignore_adapter: Any = ...,
) -> tuple[parts.Part, Tree]: ...
