"""Translates the config.json of each architecture to the settings of the forward pass.

A missing setting has the default of transformers. These functions raise a `ValueError` whose text names a setting that
jfed does not compute, and another error for one that is missing or invalid.
"""

import math
from collections.abc import Callable
from typing import Any

import numpy as np

from jfed._base import _validate
from jfed.models.published._architecture import Architecture

Config = dict[str, Any]

MOST_LAYERS = 1000
_LARGEST_HEAD = 2**16
_FULL, _SLIDING = "full_attention", "sliding_attention"
_FIXED = {  # settings that must have these values
    "add_cross_attention": False,
    "is_decoder": False,
    "num_channels": 3,
    "per_layer_config": {},
    "position_embedding_type": "absolute",
    "scale_attn_by_inverse_layer_idx": False,
    "scale_attn_weights": True,
    "use_bidirectional_attention": False,
    "use_swiglu_ffn": False,
}


def checked(translate: Callable[[Config], Architecture], c: Config) -> Architecture:
    """Applies one of the functions below, and the settings that mean the same for all architectures."""
    for name, value in _FIXED.items():
        if c.get(name) not in (value, None):
            raise ValueError(f"{name}={c[name]!r:.40}")
    found = translate(c)
    if c.get("is_causal") in (None, found.causal):
        return found
    if found.window or not found.causal:
        raise ValueError(f"is_causal={c['is_causal']!r:.40} for this architecture")
    return found._replace(causal=False)


def gpt2(c: Config) -> Architecture:
    """GPT-2."""
    sizes = _sizes(c["n_layer"], c["n_embd"], c["n_head"])
    own = c.get("activation_function", "gelu_new"), c.get("layer_norm_epsilon", 1e-5)
    return Architecture(*sizes, *own, norm_first=True, causal=True, context=c.get("n_positions", 1024), pooled="last")


def distilbert(c: Config) -> Architecture:
    """DistilBERT."""
    sizes, context = _sizes(c["n_layers"], c["dim"], c["n_heads"]), c.get("max_position_embeddings", 512)
    return Architecture(*sizes, c.get("activation", "gelu"), 1e-12, norm_first=False, context=context, pooler="relu")


def bert(c: Config) -> Architecture:
    """BERT."""
    return _encoder(c, norm_first=False, context=c.get("max_position_embeddings", 512))


def roberta(c: Config) -> Architecture:
    """RoBERTa, XLM-RoBERTa and CamemBERT."""
    found, pad = bert(c), c.get("pad_token_id", 1)
    return found._replace(
        context=found.context - pad - 1, counts_from_pad=True, position_pad=pad, head_activation="gelu"
    )


def vit(c: Config) -> Architecture:
    """ViT."""
    side, patch = _square("image_size", c.get("image_size", 224)), _square("patch_size", c.get("patch_size", 16))
    return _encoder(c, norm_first=True, side=side, patch=patch)


def dinov2(c: Config) -> Architecture:
    """DINOv2."""
    return vit({"layer_norm_eps": 1e-6, "patch_size": 14} | c)._replace(pooled="first and mean")


def llama(c: Config) -> Architecture:
    """Llama."""
    return _with_rotary(_decoder(c), _rope(c))


def mistral(c: Config) -> Architecture:
    """Mistral."""
    found = llama({"max_position_embeddings": 131_072} | c)
    return _with_window(found, c, has_window=lambda block: True)


def qwen2(c: Config) -> Architecture:
    """Qwen2 and Qwen2.5."""
    found = llama({"max_position_embeddings": 32_768} | c)
    if not c.get("use_sliding_window"):
        return found
    return _with_window(found, c, has_window=lambda block: block >= c.get("max_window_layers", 28))


def qwen3(c: Config) -> Architecture:
    """Qwen3."""
    return qwen2({"head_dim": 128} | c)


def phi3(c: Config) -> Architecture:
    """Phi-3, which alone may rotate a part of each head."""
    usual: Config = {"max_position_embeddings": 4096, "original_max_position_embeddings": 4096, "rms_norm_eps": 1e-5}
    c = usual | c
    rope = _rope(c)
    if _rope_type(rope) in ("su", "yarn"):  # its older names for LongRoPE
        rope["rope_type"] = "longrope"
    share = (c | rope).get("partial_rotary_factor", 1.0)
    return _with_rotary(_decoder(c), rope, share)._replace(window=c.get("sliding_window"))


def gemma2(c: Config) -> Architecture:
    """Gemma 2."""
    c = {"max_position_embeddings": 8192, "final_logit_softcapping": 30.0} | c
    found = _with_rotary(_gemma(c, period=2), _rope(c))
    return found._replace(score_cap=c.get("attn_logit_softcapping", 50.0))


def gemma3(c: Config) -> Architecture:
    """The text models of Gemma 3, whose blocks without a window have rotary angles of their own."""
    found = _gemma({"max_position_embeddings": 131_072} | c, period=c.get("sliding_window_pattern", 6))
    by_type = c.get("rope_parameters") or {}
    sliding = {"rope_theta": c.get("rope_local_base_freq", 1e4)} | (by_type.get(_SLIDING) or {})
    full = {"rope_theta": c.get("rope_theta", 1e6)} | (by_type.get(_FULL) or {}) | (c.get("rope_scaling") or {})
    return found._replace(rotary=_angles(sliding, found.head_size), full_rotary=_angles(full, found.head_size))


def _gemma(c: Config, period: int) -> Architecture:
    """What Gemma 2 and 3 share; the last block of each period has no window."""
    found = _decoder({"head_dim": 256} | c)
    return _with_window(found, c, has_window=lambda block: (block + 1) % period != 0)._replace(
        activation=c.get("hidden_activation") or "gelu_pytorch_tanh",
        score_scale=c.get("query_pre_attn_scalar", 256) ** -0.5,
        logit_cap=c.get("final_logit_softcapping"),
        embedding_scale=found.width**0.5,
        norm_offset=1.0,
    )


def _encoder(c: Config, **own: Any) -> Architecture:
    return Architecture(*_usual_sizes(c), c.get("hidden_act", "gelu"), c.get("layer_norm_eps", 1e-12), **own)


def _decoder(c: Config) -> Architecture:
    own, context = (c.get("hidden_act", "silu"), c.get("rms_norm_eps", 1e-6)), c.get("max_position_embeddings", 2048)
    return Architecture(*_usual_sizes(c), *own, norm_first=True, causal=True, rms=True, context=context, pooled="last")


def _usual_sizes(c: Config) -> tuple[int, int, int, int, int]:
    heads = c["num_attention_heads"], c.get("num_key_value_heads"), c.get("head_dim")
    return _sizes(c["num_hidden_layers"], c["hidden_size"], *heads)


def _sizes(
    layers: int, width: int, heads: int, key_heads: int | None = None, head_size: int | None = None
) -> tuple[int, int, int, int, int]:
    key_heads, head_size = key_heads or heads, head_size or width // heads
    sizes = layers, width, heads, key_heads, head_size
    if not all(_validate.is_whole(size, 1) for size in sizes) or heads % key_heads or head_size > _LARGEST_HEAD:
        raise TypeError(f"layers, width, heads, key heads and head size are {_validate.shown(sizes)}")
    if layers > MOST_LAYERS:
        raise ValueError(f"{layers} layers (only up to {MOST_LAYERS})")
    return sizes


def _square(name: str, size: Any) -> int:
    sides = set(size) if isinstance(size, list) else {size}
    if len(sides) != 1 or not _validate.is_whole(min(sides), 1):
        raise ValueError(f"{name}={size!r:.40}")
    return sides.pop()


def _with_window(found: Architecture, c: Config, has_window: Callable[[int], bool]) -> Architecture:
    """Adds the sliding window of the blocks that `layer_types` marks, or else of those for which a rule holds."""
    types = c.get("layer_types") or [_SLIDING if has_window(block) else _FULL for block in range(found.layers)]
    if unknown := set(types) - {_FULL, _SLIDING}:
        raise ValueError(f"layer_types with {min(unknown)!r:.40}")
    if len(types) != found.layers:
        raise TypeError(f"{len(types)} layer_types for {found.layers} layers")
    full_blocks = tuple(block for block, name in enumerate(types) if name == _FULL)
    return found._replace(window=c.get("sliding_window", 4096), full_blocks=full_blocks)


def _rope(c: Config) -> Config:
    """The settings of rotary embeddings, from the several places in which config.json may have them."""
    given = c.get("rope_scaling") or c.get("rope_parameters") or {}
    if given.keys() & {_FULL, _SLIDING}:
        raise ValueError("separate rope_parameters per layer type for this architecture")
    name = "original_max_position_embeddings"
    original = c.get(name) or given.get(name) or c.get("max_position_embeddings", 2048)
    return {"rope_theta": c.get("rope_theta", 1e4)} | given | {name: original}


def _rope_type(rope: Config) -> str:
    return rope.get("rope_type", rope.get("type")) or "default"


def _with_rotary(found: Architecture, rope: Config, share: float = 1.0) -> Architecture:
    """Adds the angles by which a share of each head is rotated."""
    size = int(found.head_size * min(share, 1))
    if _rope_type(rope) != "longrope":
        return found._replace(rotary=_angles(rope, size))
    short_context = rope["original_max_position_embeddings"]
    stretch = max(rope.get("factor") or found.context / short_context, 1)
    scale = rope.get("attention_factor") or math.sqrt(1 + math.log(stretch) / math.log(short_context))
    short = _angles(rope | {"rope_type": "linear", "factor": rope["short_factor"]}, size)
    long = _angles(rope | {"rope_type": "linear", "factor": rope["long_factor"]}, size)
    return found._replace(rotary=short, long_rotary=long, short_context=short_context, rotary_scale=scale)


def _angles(rope: Config, size: int) -> tuple[float, ...]:
    """The angles per position; models for long texts divide all of them by a factor, or the slow ones."""
    angles, kind = rope["rope_theta"] ** -(np.arange(0, size, 2) / size), _rope_type(rope)
    if kind == "linear":
        angles /= rope["factor"]
    elif kind == "llama3":
        turns, low = rope["original_max_position_embeddings"] * angles / (2 * np.pi), rope["low_freq_factor"]
        kept = np.clip((turns - low) / (rope["high_freq_factor"] - low), 0, 1)
        angles *= kept + (1 - kept) / rope["factor"]
    elif kind != "default":
        raise ValueError(f"rope_type={kind!r}")
    return tuple(angles.tolist())
