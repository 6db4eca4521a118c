"""The kinds of published models: how the settings and tensors of their files translate to `forward`.

Names and settings are those of the library transformers, which most models are published for.
"""

from collections.abc import Callable
from typing import Any, NamedTuple

import numpy as np

from jfed import _hub
from jfed.models.published.forward import ACTIVATIONS, Architecture

Config = dict[str, Any]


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


def _gpt2(c: Config) -> Architecture:
    sizes = c["n_layer"], c["n_embd"], c["n_head"], c["n_head"], c["n_embd"] // c["n_head"]
    own = c.get("activation_function", "gelu_new"), c.get("layer_norm_epsilon", 1e-5)
    return Architecture(*sizes, *own, norm_first=True, causal=True, context=c["n_positions"], pooled="last")


def _distilbert(c: Config) -> Architecture:
    sizes = c["n_layers"], c["dim"], c["n_heads"], c["n_heads"], c["dim"] // c["n_heads"]
    context = c["max_position_embeddings"]
    return Architecture(*sizes, c.get("activation", "gelu"), 1e-12, norm_first=False, context=context, pooler="relu")


def _usual(c: Config, **own: Any) -> Architecture:
    width, heads = c["hidden_size"], c["num_attention_heads"]
    sizes = c["num_hidden_layers"], width, heads, c.get("num_key_value_heads") or heads
    epsilon: Any = c.get("rms_norm_eps", c.get("layer_norm_eps", 1e-12))
    return Architecture(*sizes, c.get("head_dim") or width // heads, c["hidden_act"], epsilon, **own)


def _bert(c: Config) -> Architecture:
    return _usual(c, norm_first=False, context=c["max_position_embeddings"])


def _roberta(c: Config) -> Architecture:
    return _usual(
        c, norm_first=False, context=c["max_position_embeddings"] - c["pad_token_id"] - 1, counts_from_pad=True
    )


def _llama(c: Config) -> Architecture:
    window = c.get("sliding_window") if c["model_type"] == "mistral" else None
    context = c["max_position_embeddings"]
    found = _usual(c, norm_first=True, causal=True, rms=True, window=window, context=context, pooled="last")
    return found._replace(rotary=tuple(_angles(c, found.head_size).tolist()))


def _angles(c: Config, size: int) -> np.ndarray:
    """The angles per position of rotary embeddings; models for long texts divide the slow ones by a factor."""
    rope = {"rope_theta": c.get("rope_theta", 1e4)} | (c.get("rope_parameters") or c.get("rope_scaling") or {})
    angles, kind = rope["rope_theta"] ** -(np.arange(0, size, 2) / size), rope.get("rope_type", rope.get("type"))
    if kind in (None, "default"):
        return angles
    if kind != "llama3":
        raise ValueError(f"rope_type={kind!r}")
    turns, low = rope["original_max_position_embeddings"] * angles / (2 * np.pi), rope["low_freq_factor"]
    kept = np.clip((turns - low) / (rope["high_freq_factor"] - low), 0, 1)
    return angles * (kept + (1 - kept) / rope["factor"])


def _vit(c: Config) -> Architecture:
    pooled = "first and mean" if c["model_type"] == "dinov2" else "first"
    return _usual(c, norm_first=True, side=c["image_size"], patch=c["patch_size"], pooled=pooled)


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
    _bert,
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
_LLAMA = Kind(
    _llama,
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
)
_VIT = Kind(
    _vit,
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
        architecture=_gpt2,
        name="GPT2",
        prefix="transformer.",
        ends={"embed/tokens": "wte", "embed/positions": "wpe", "norm": "ln_f"},
        block="h.{}.",
        layers=_layers("ln_1 attn.c_attn attn.c_attn attn.c_attn attn.c_proj ln_2 mlp.c_fc mlp.c_proj"),
        turned=False,
    ),
    "bert": _BERT,
    "distilbert": Kind(
        _distilbert,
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
    "roberta": _BERT._replace(
        architecture=_roberta,
        name="Roberta",
        prefix="roberta.",
        tokens={
            "dense": "lm_head.dense",
            "norm": "lm_head.layer_norm",
            "out/embedding": "lm_head.decoder.weight",
            "out/bias": "lm_head.bias",
        },
        classes={"dense": "classifier.dense", "out": "classifier.out_proj"},
    ),
    "llama": _LLAMA,
    "mistral": _LLAMA._replace(name="Mistral"),
    "qwen2": _LLAMA._replace(name="Qwen2"),
    "vit": _VIT,
    "dinov2": _VIT._replace(
        name="Dinov2",
        prefix="dinov2.",
        layers=_layers(
            f"norm1 {_VIT_ATTENTION} norm2 mlp.fc1 mlp.fc2",
            scale_attention="layer_scale1.lambda1",
            scale_mlp="layer_scale2.lambda1",
        ),
        renamed=_ATTENTION_RENAMED,
    ),
}

_FIXED = {  # settings that must have these values
    "add_cross_attention": False,
    "is_decoder": False,
    "num_channels": 3,
    "position_embedding_type": "absolute",
    "quantization_config": None,
    "scale_attn_by_inverse_layer_idx": False,
    "scale_attn_weights": True,
    "use_sliding_window": False,
    "use_swiglu_ffn": False,
}


def architecture_of(where: str, config: Config) -> Architecture:
    """Reads config.json, and raises a `ValueError` for a model that `forward` would compute wrongly."""
    kind = config.get("model_type")
    if not isinstance(kind, str) or kind not in KINDS:
        raise ValueError(f"{where}: its model_type is {kind!r}; take a model of one of {', '.join(KINDS)}, resnet.")
    try:
        for name, value in _FIXED.items():
            if config.get(name) not in (value, None):
                raise ValueError(f"{name}={config[name]!r:.40}")
        found = KINDS[kind].architecture(config)
        if found.activation not in ACTIVATIONS:
            raise ValueError(f"the activation {found.activation!r}")
    except ValueError as error:
        raise ValueError(f"{where}: jfed does not compute {error}; take another model of this kind.") from None
    except (KeyError, TypeError) as error:
        raise ValueError(
            f"{where}: config.json lacks a setting or has a wrong one ({error}); fetch it again."
        ) from None
    return found._replace(pad=_hub.pad_token(config))


class Tensor(NamedTuple):
    """Where a parameter is in the files.

    Attributes:
      name: with the prefix.
      turned: whether its outputs come first.
      part: which of how many equal parts of the outputs it is.
    """

    name: str
    turned: bool
    part: tuple[int, int]


def tensors(kind: Kind, architecture: Architecture) -> dict[str, Tensor]:
    """The place in the files of every parameter that a model may have, by its path, such as "block_0/query/kernel"."""
    names = {ours: kind.prefix + theirs for ours, theirs in kind.ends.items()}
    for i in range(architecture.layers):
        start = kind.prefix + kind.block.format(i)
        names |= {f"block_{i}/{ours}": start + theirs for ours, theirs in kind.layers.items()}
    head = {"tokens": kind.tokens, "classes": kind.classes, "none": {}}[architecture.head]
    names |= {f"head/{ours}": theirs.format(prefix=kind.prefix) for ours, theirs in head.items()}
    found = {}
    for ours, theirs in names.items():
        fused = [other for other in names if names[other] == theirs]
        for path, name in _arrays(ours, theirs, images=bool(architecture.side)).items():
            turned = path.endswith("kernel") and (kind.turned or path.startswith("head"))
            found[path] = Tensor(name, turned, (fused.index(ours), len(fused)))
    return found


def _arrays(ours: str, theirs: str, *, images: bool) -> dict[str, str]:
    """The names of a layer's arrays."""
    last = ours.split("/")[-1]
    if last.startswith(("scale", "class_token", "kernel", "bias", "embedding")) or (images and last == "positions"):
        return {ours: theirs}
    if last in ("tokens", "positions", "types"):
        return {f"{ours}/embedding": f"{theirs}.weight"}
    return {f"{ours}/{'scale' if 'norm' in last else 'kernel'}": f"{theirs}.weight", f"{ours}/bias": f"{theirs}.bias"}
