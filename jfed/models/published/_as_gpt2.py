"""Writes `models.transformer` as the files of a GPT-2 that computes the same logits.

Notation: H the width, V tokens in the vocabulary.
"""

from pathlib import Path
from typing import Any

import numpy as np

from jfed.core import Tree
from jfed.models.published import _sharding, _side_files, saving

_IN_A_BLOCK = {
    "norm_attention": "ln_1",
    "qkv": "attn.c_attn",
    "attention_out": "attn.c_proj",
    "norm_mlp": "ln_2",
    "mlp_in": "mlp.c_fc",
    "mlp_out": "mlp.c_proj",
}


def save(folder: Path, params: Tree, heads: int, tokenizer: str, characters: str, ends: tuple[int, ...] = ()) -> None:
    """Writes the model and its tokenizer.

    Args:
      folder: where to write.
      params: those of `models.transformer`.
      heads: of its attention.
      tokenizer: "characters", "bytes", the name or folder of another, or "" for none.
      characters: those that its tokens stand for, if any.
      ends: the tokens at which generation stops.
    """
    (context, width), layers = params["positions"].shape, sum(name.startswith("block_") for name in params)
    tensors = {"wte.weight": params["embed"]["embedding"], "wpe.weight": params["positions"]}
    tensors |= {"ln_f.weight": np.ones(width, np.float32), "ln_f.bias": np.ones(width, np.float32)}
    for i in range(layers):
        for layer, name in _IN_A_BLOCK.items():
            arrays = params[f"block_{i}"][layer].items()
            tensors |= {f"h.{i}.{name}.{'bias' if part == 'bias' else 'weight'}": x for part, x in arrays}
    tensors = {f"transformer.{name}": x for name, x in tensors.items()} | {"lm_head.weight": lambda: _head(params)}
    config: dict[str, Any] = {
        "model_type": "gpt2",
        "architectures": ["GPT2LMHeadModel"],
        "vocab_size": len(params["out"]["bias"]),
        "n_positions": context,
        "n_embd": width,
        "n_layer": layers,
        "n_head": heads,
        "activation_function": "gelu_new",
        "layer_norm_epsilon": 1e-6,
        "tie_word_embeddings": False,
    }
    config |= dict.fromkeys(("attn_pdrop", "embd_pdrop", "resid_pdrop"), 0.0) | dict.fromkeys(
        ("bos_token_id", "eos_token_id")
    )
    saving._write(folder, "model.safetensors", tensors, "config.json", config)
    if tokenizer in ("characters", "bytes"):
        write_plain_tokenizer(folder, characters)
    elif tokenizer:
        _side_files.write_files(folder, _side_files.with_tokenizer("compare", {}, tokenizer))
        _side_files.write_ends(folder, ends)


def write_plain_tokenizer(folder: Path, characters: str) -> None:
    """Writes the tokenizer of some characters, or without any that of bytes."""
    inputs = ["input_ids", "attention_mask"]  # transformers 4 would add types of tokens, which GPT-2 embeds
    _side_files.write_json(folder / "tokenizer.json", _plain_tokenizer(characters))
    config = {"tokenizer_class": "PreTrainedTokenizerFast", "model_input_names": inputs}
    _side_files.write_json(folder / "tokenizer_config.json", config)


def _head(params: Tree) -> np.ndarray:
    """The last norm's scale and bias, and the last layer, as one matrix [V, H], since GPT-2's head has no bias.

    Normalised activations add up to 0. With 1 added to each, the mean of a row therefore acts only as a bias.
    """
    kernel = _sharding.on_host(params["out"]["kernel"]).astype(float).T
    scaled = kernel * np.asarray(params["norm"]["scale"])
    bias = kernel @ np.asarray(params["norm"]["bias"]) + np.asarray(params["out"]["bias"])
    return (scaled - scaled.mean(1, keepdims=True) + bias[:, None] / kernel.shape[1]).astype(np.float32)


def _plain_tokenizer(characters: str) -> dict[str, Any]:
    """The content of tokenizer.json for single characters, or without any for bytes: BPE that merges nothing."""
    tokens = list(characters) or [f"<0x{byte:02X}>" for byte in range(256)]
    vocabulary = {token: number for number, token in enumerate(tokens)}
    return {
        "version": "1.0",
        "added_tokens": [],
        "model": {"type": "BPE", "vocab": vocabulary, "merges": [], "byte_fallback": not characters},
        "decoder": {"type": "Sequence", "decoders": [{"type": "ByteFallback"}, {"type": "Fuse"}]},
    }
