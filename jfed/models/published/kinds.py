"""The kinds of published models: how the settings and tensors of their files translate to `forward`.

Names and settings are those of the library transformers, which most models are published for.
"""

import collections
from collections.abc import Callable
from typing import NamedTuple

from jfed._host import _hub
from jfed.models.published import _settings
from jfed.models.published._architecture import ACTIVATIONS, Architecture
from jfed.models.published._settings import Config


class Kind(NamedTuple):
    """A kind of model. Its dicts map jfed's names of layers, or of single arrays, to those in the files.

    Attributes:
      architecture: config.json -> the settings of the forward pass.
      name: how the names of its classes in transformers begin.
      prefix: of all but the head's tensors, in files of a model with a head.
      ends: the layers before and after the blocks.
      block: how the names in block i begin.
      layers: the layers of a block; those that have one name are stored side by side.
      tokens: the head for tokens.
      classes: the head for classes; `{prefix}` stands for the prefix.
      turned: whether the blocks' kernels are stored as [outputs, inputs].
      renamed: replacements, in order, that turn a name in the files into that of transformers' module.
      token_classes: the layer that classifies each token.
      tied: whether the head for tokens is the embedding, unless config.json says otherwise.
      preprocessor: the settings for images that hold unless preprocessor_config.json has others.
      any_side: whether transformers resizes the embeddings of positions to the images by itself.
      answers_prefix: replaces `prefix` in a model for question answering.
    """

    architecture: Callable[[Config], Architecture]
    name: str
    prefix: str
    ends: dict[str, str]
    block: str
    layers: dict[str, str]
    tokens: dict[str, str]
    classes: dict[str, str]
    turned: bool = True
    renamed: tuple[tuple[str, str], ...] = ()
    token_classes: str = "classifier"
    tied: bool = True
    preprocessor: Config = {}
    any_side: bool = False
    answers_prefix: str | None = None


def _layers(theirs: str, **further: str) -> dict[str, str]:
    ours = "norm_attention query key value attention_out norm_mlp mlp_in mlp_out"
    return dict(zip(ours.split(), theirs.split(), strict=True)) | further


_TEXT = {
    "embed/tokens": "embeddings.word_embeddings",
    "embed/positions": "embeddings.position_embeddings",
    "embed/norm": "embeddings.LayerNorm",
}
_VIT_ATTENTION = "attention.attention.query attention.attention.key attention.attention.value attention.output.dense"
_ATTENTION_RENAMED = tuple(zip(_VIT_ATTENTION.split(), [f"attention.{x}_proj" for x in "qkvo"], strict=True))
_BERT = Kind(
    _settings.bert,
    "Bert",
    "bert.",
    _TEXT | {"embed/types": "embeddings.token_type_embeddings"},
    "encoder.layer.{}.",
    _layers(
        "attention.output.LayerNorm attention.self.query attention.self.key attention.self.value "
        "attention.output.dense output.LayerNorm intermediate.dense output.dense"
    ),
    {
        "dense": "cls.predictions.transform.dense",
        "norm": "cls.predictions.transform.LayerNorm",
        "out/embedding": "cls.predictions.decoder.weight",
        "out/bias": "cls.predictions.bias",
    },
    {"dense": "{prefix}pooler.dense", "out": "classifier"},
)
_ROBERTA = _BERT._replace(
    architecture=_settings.roberta,
    name="Roberta",
    prefix="roberta.",
    tokens={
        "dense": "lm_head.dense",
        "norm": "lm_head.layer_norm",
        "out/embedding": "lm_head.decoder.weight",
        "out/bias": "lm_head.bias",
    },
    classes={"dense": "classifier.dense", "out": "classifier.out_proj"},
)
_LLAMA = Kind(
    _settings.llama,
    "Llama",
    "model.",
    {"embed/tokens": "embed_tokens", "norm": "norm"},
    "layers.{}.",
    _layers(
        "input_layernorm self_attn.q_proj self_attn.k_proj self_attn.v_proj self_attn.o_proj "
        "post_attention_layernorm mlp.up_proj mlp.down_proj",
        mlp_gate="mlp.gate_proj",
    ),
    {"out/embedding": "lm_head.weight"},
    {"out/kernel": "score.weight"},
    token_classes="score",
    tied=False,
    answers_prefix="transformer.",
)
_HEAD_NORMS = {"norm_query": "self_attn.q_norm", "norm_key": "self_attn.k_norm"}
_GEMMA_LAYERS = _LLAMA.layers | {
    "norm_after_attention": "post_attention_layernorm",
    "norm_mlp": "pre_feedforward_layernorm",
    "norm_after_mlp": "post_feedforward_layernorm",
}
_PHI_LAYERS = {"mlp_gate": "mlp.gate_up_proj"} | _layers(  # the gate is stored first
    "input_layernorm self_attn.qkv_proj self_attn.qkv_proj self_attn.qkv_proj self_attn.o_proj "
    "post_attention_layernorm mlp.gate_up_proj mlp.down_proj"
)
_VIT = Kind(
    _settings.vit,
    "ViT",
    "vit.",
    {
        "embed/patches": "embeddings.patch_embeddings.projection",
        "embed/class_token": "embeddings.cls_token",
        "embed/positions": "embeddings.position_embeddings",
        "norm": "layernorm",
    },
    "encoder.layer.{}.",
    _layers(f"layernorm_before {_VIT_ATTENTION} layernorm_after intermediate.dense output.dense"),
    {},
    {"out": "classifier"},
    renamed=(
        *_ATTENTION_RENAMED,
        ("intermediate.dense", "mlp.fc1"),
        ("output.dense", "mlp.fc2"),
        ("encoder.layer.", "layers."),
    ),
)
KINDS = {
    "gpt2": _LLAMA._replace(
        architecture=_settings.gpt2,
        name="GPT2",
        prefix="transformer.",
        ends={"embed/tokens": "wte", "embed/positions": "wpe", "norm": "ln_f"},
        block="h.{}.",
        layers=_layers("ln_1 attn.c_attn attn.c_attn attn.c_attn attn.c_proj ln_2 mlp.c_fc mlp.c_proj"),
        turned=False,
        token_classes="classifier",
        tied=True,
    ),
    "bert": _BERT,
    "distilbert": Kind(
        _settings.distilbert,
        "DistilBert",
        "distilbert.",
        _TEXT,
        "transformer.layer.{}.",
        _layers(
            "sa_layer_norm attention.q_lin attention.k_lin attention.v_lin attention.out_lin output_layer_norm "
            "ffn.lin1 ffn.lin2"
        ),
        {
            "dense": "vocab_transform",
            "norm": "vocab_layer_norm",
            "out/embedding": "vocab_projector.weight",
            "out/bias": "vocab_projector.bias",
        },
        {"dense": "pre_classifier", "out": "classifier"},
    ),
    "roberta": _ROBERTA,
    "xlm-roberta": _ROBERTA._replace(name="XLMRoberta"),
    "camembert": _ROBERTA._replace(name="Camembert"),
    "llama": _LLAMA,
    "mistral": _LLAMA._replace(architecture=_settings.mistral, name="Mistral", answers_prefix=None),
    "qwen2": _LLAMA._replace(architecture=_settings.qwen2, name="Qwen2"),
    "qwen3": _LLAMA._replace(architecture=_settings.qwen3, name="Qwen3", layers=_LLAMA.layers | _HEAD_NORMS),
    "gemma2": _LLAMA._replace(architecture=_settings.gemma2, name="Gemma2", layers=_GEMMA_LAYERS, tied=True),
    "gemma3_text": _LLAMA._replace(
        architecture=_settings.gemma3, name="Gemma3Text", layers=_GEMMA_LAYERS | _HEAD_NORMS, tied=True
    ),
    "phi3": _LLAMA._replace(architecture=_settings.phi3, name="Phi3", layers=_PHI_LAYERS),
    "vit": _VIT,
    "dinov2": _VIT._replace(
        architecture=_settings.dinov2,
        name="Dinov2",
        prefix="dinov2.",
        layers=_layers(
            f"norm1 {_VIT_ATTENTION} norm2 mlp.fc1 mlp.fc2",
            scale_attention="layer_scale1.lambda1",
            scale_mlp="layer_scale2.lambda1",
        ),
        renamed=_ATTENTION_RENAMED,
        preprocessor={"image_mean": [0.485, 0.456, 0.406], "image_std": [0.229, 0.224, 0.225], "do_center_crop": True},
        any_side=True,
    ),
}

TASKS = {
    "classes": "ForSequenceClassification",
    "token classes": "ForTokenClassification",
    "answers": "ForQuestionAnswering",
}
"""How the names of transformers' classes for texts end, by their head."""


def task_name(architecture: Architecture, head: str) -> str:
    """How the name of transformers' class with this head ends."""
    return "ForImageClassification" if architecture.side and head == "classes" else TASKS[head]


def architecture_of(where: str, config: Config) -> Architecture:
    """Reads config.json, and raises a `ValueError` for a model that `forward` would compute wrongly."""
    kind = config.get("model_type")
    if not isinstance(kind, str) or kind not in KINDS:
        types = [*KINDS, "resnet"] if where.startswith("pretrained") else KINDS
        raise ValueError(
            f"{where}: its model_type is {kind!r}, which jfed does not support{' here' * (kind == 'resnet')}. Use a "
            f"model of one of these types: {', '.join(types)}."
        )
    if config.get("quantization_config"):
        fix = "Load the unquantised model instead, and pass bits=4 to quantise it"
        if where.startswith("from_config"):
            fix = "Remove that entry from the config"
        raise ValueError(
            f"{where}: this model is already quantised, and jfed does not support its quantization_config. {fix}."
        )
    try:
        found = _settings.checked(KINDS[kind].architecture, config)
        if found.activation not in ACTIVATIONS:
            raise ValueError(f"the activation {found.activation!r}")
    except ValueError as error:
        raise ValueError(
            f"{where}: jfed does not support {error}, which this model's config.json asks for. Use a model without "
            "that setting."
        ) from None
    except (KeyError, TypeError, AttributeError, ArithmeticError) as error:
        raise ValueError(
            f"{where}: the model's config lacks a setting or has a wrong one ({error}). Correct that setting, or "
            "download the model's config.json again."
        ) from None
    return found._replace(pad=_hub.pad_token(config))


class Tensor(NamedTuple):
    """Where a parameter is in the files.

    Attributes:
      name: with the prefix.
      turned: whether its outputs come first.
      part: the first of its parts, and into how many equal parts the outputs are cut.
      span: the number of its parts.
    """

    name: str
    turned: bool
    part: tuple[int, int]
    span: int = 1

    def columns(self, outputs: int) -> slice:
        """Which of the tensor's outputs belong to the parameter."""
        first, parts = self.part
        return slice(outputs * first // parts, outputs * (first + self.span) // parts)


def tensors(kind: Kind, architecture: Architecture) -> dict[str, Tensor]:
    """The place in the files of every parameter that a model may have, by its path, such as "block_0/query/kernel"."""
    names = {ours: kind.prefix + theirs for ours, theirs in kind.ends.items()}
    for i in range(architecture.layers):
        start = kind.prefix + kind.block.format(i)
        names |= {f"block_{i}/{ours}": start + theirs for ours, theirs in kind.layers.items()}
    head = head_layers(kind, architecture.head)
    names |= {f"head/{ours}": theirs.format(prefix=kind.prefix) for ours, theirs in head.items()}
    fused = collections.defaultdict(list)
    for ours, theirs in names.items():
        fused[theirs].append(ours)
    queries_of_key = architecture.heads // architecture.key_heads
    found = {}
    for theirs, layers in fused.items():
        spans = [queries_of_key if ours.endswith("/query") and len(layers) > 1 else 1 for ours in layers]
        for i, ours in enumerate(layers):
            for path, name in _arrays(ours, theirs, images=bool(architecture.side)).items():
                turned = path.endswith("kernel") and (kind.turned or path.startswith("head"))
                found[path] = Tensor(name, turned, (sum(spans[:i]), sum(spans)), spans[i])
    return found


def head_layers(kind: Kind, head: str) -> dict[str, str]:
    """The names in the files of the layers of a head."""
    heads = {
        "tokens": kind.tokens,
        "classes": kind.classes,
        "token classes": {"out": kind.token_classes},
        "answers": {"out": "qa_outputs"},
        "none": {},
    }
    return heads[head]


def module_name(kind: Kind, name: str) -> str:
    """The name that transformers and PEFT give to a layer or tensor of the files."""
    for old, new in kind.renamed:
        name = name.replace(old, new)
    return name


def _arrays(ours: str, theirs: str, *, images: bool) -> dict[str, str]:
    """The names of a layer's arrays."""
    last = ours.split("/")[-1]
    if last.startswith(("scale", "class_token", "kernel", "bias", "embedding")) or (images and last == "positions"):
        return {ours: theirs}
    if last in ("tokens", "positions", "types"):
        return {f"{ours}/embedding": f"{theirs}.weight"}
    return {f"{ours}/{'scale' if 'norm' in last else 'kernel'}": f"{theirs}.weight", f"{ours}/bias": f"{theirs}.bias"}
