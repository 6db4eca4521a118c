"""Language models of the published architectures with new weights, from a config.json alone.

Weights are drawn as transformers draws them: from a normal distribution with the deviation `initializer_range`, beside
biases of 0 and norms that change nothing. In GPT-2 the matrices that end a branch are smaller by sqrt(2 L).

Notation: L blocks, H the width, V tokens in the vocabulary.
"""

import math
import os
from collections.abc import Mapping
from pathlib import Path
from typing import Any

import jax
import jax.numpy as jnp

from jfed import tree
from jfed._base import _validate
from jfed._host import _hub
from jfed._storage import _files
from jfed.core import Tree
from jfed.models.published import _weights, kinds
from jfed.models.published._architecture import Architecture
from jfed.models.published._settings import Config
from jfed.models.published.loading import Pretrained

_OF_ATTENTION = ("query", "key", "value", "attention_out")
_OF_MLP = ("mlp_in", "mlp_gate", "mlp_out")


def from_config(
    config: str | os.PathLike | Mapping[str, Any], *, dropout: float = 0.0, recompute: bool | None = None
) -> Pretrained:
    """Makes an untrained language model of a published architecture, from its settings alone.

    It takes GPT-2, Llama, Mistral, Qwen2, Qwen3, Gemma 2, Gemma 3 and Phi-3. `model.init(key)` draws weights in
    float32, with the distributions of transformers. `save_pretrained` writes the trained model for that library.

    Args:
      config: a config.json of transformers, its folder, or its content. Files of weights beside it are not read.
      dropout: the share of units that training drops in the embeddings and in each branch's output. The rates in the
        config are not used.
      recompute: gradient checkpointing, as in `pretrained`.

    Returns:
      The model. It allocates nothing until `init` is called.

    >>> model = from_config({"model_type": "gpt2", "n_layer": 12, "n_embd": 768, "n_head": 12, "vocab_size": 50257})
    >>> sum(x.size for x in jax.tree.leaves(jax.eval_shape(model.init, jax.random.key(0))))
    124439808
    """
    _validate.within(
        "from_config", "dropout", dropout, 0.0, 1.0, "use 0.0 for no dropout, or a typical value such as 0.1"
    )
    if recompute is not None:
        _validate.flags("from_config", recompute=recompute)
    name, folder, settings = _located(config)
    where = f"from_config({name!r})"
    architecture = kinds.architecture_of(where, settings)._replace(head="tokens", dropout=dropout)
    if not architecture.causal:
        raise ValueError(
            f"{where}: this architecture does not predict the next token, and from_config builds only causal language "
            "models. Use the config of a model such as GPT-2 or Llama."
        )
    shapes = _shapes(where, settings, architecture)
    deviation = settings.get("initializer_range", 0.02)
    _validate.positive("from_config", "initializer_range", deviation, "set it in the config, where 0.02 is usual")
    of_ends = deviation / math.sqrt(2 * architecture.layers) if settings["model_type"] == "gpt2" else deviation

    def drawn(key: jax.Array, path: str) -> jax.Array:
        *_, layer, leaf = path.split("/")
        if leaf == "bias":
            return jnp.zeros(shapes[path], jnp.float32)
        if leaf == "scale":
            return jnp.full(shapes[path], 1 - architecture.norm_offset, jnp.float32)
        scale = of_ends if layer in ("attention_out", "mlp_out") else deviation
        return scale * jax.random.normal(key, shapes[path], jnp.float32)

    def init(key: jax.Array) -> Tree:
        return tree.nested({path: drawn(jax.random.fold_in(key, i), path) for i, path in enumerate(shapes)})

    kind = kinds.KINDS[settings["model_type"]]
    settings["architectures"] = [kind.name.removesuffix("Text") + ("ForCausalLM" if kind.turned else "LMHeadModel")]
    return Pretrained(init, None, architecture, name, folder, settings, tuple(shapes), recompute)


def _located(config: str | os.PathLike | Mapping[str, Any]) -> tuple[str, Any, Config]:
    """The name of a config, its folder or None, and its content."""
    if isinstance(config, Mapping):
        return str(config.get("model_type")), None, dict(config)
    path: Path = _files.located(config)
    file = path / "config.json" if path.is_dir() else path
    if not file.is_file():
        raise ValueError(
            f"from_config({str(config)!r}): there is no file {file}. Pass the path of a config.json, or its content "
            "as a dict."
        )
    return str(config), file.parent, dict(_hub.settings(file))


def _shapes(where: str, config: Config, architecture: Architecture) -> dict[str, tuple[int, ...]]:
    """The shape of each parameter, by its path."""
    kind, is_gpt2 = kinds.KINDS[config["model_type"]], config["model_type"] == "gpt2"
    vocabulary: Any = config.get("vocab_size", 50257 if is_gpt2 else None)
    hidden: Any = config.get("n_inner") or 4 * architecture.width if is_gpt2 else config.get("intermediate_size")
    for name, size in (("vocab_size", vocabulary), ("n_inner" if is_gpt2 else "intermediate_size", hidden)):
        _validate.at_least_one("from_config", name, size, "set it in the config")
    places = kinds.tensors(kind, architecture)
    if config.get("tie_word_embeddings", kind.tied):
        del places[_weights.HEAD_TABLE]

    def shape_of(path: str) -> tuple[int, ...]:
        layer, _, leaf = path.rpartition("/")
        if leaf == "bias":
            return shape_of(f"{layer}/kernel" if f"{layer}/kernel" in places else f"{layer}/scale")[-1:]
        rows = architecture.context if layer == "embed/positions" else vocabulary
        implied: Any = _weights.implied_shape(architecture, f"/{path}")
        return tuple(size or (rows if leaf == "embedding" else hidden) for size in implied)

    has_bias = _layers_with_bias(config)
    paths = [path for path in places if not path.endswith("/bias") or is_gpt2 or path.split("/")[-2] in has_bias]
    return {path: shape_of(path) for path in paths}


def _layers_with_bias(config: Config) -> tuple[str, ...]:
    """Of the families after GPT-2, whose norms have none."""
    family = config["model_type"]
    if family == "qwen2":
        return _OF_ATTENTION[:3]
    in_attention = family not in ("mistral", "phi3") and config.get("attention_bias")
    in_mlp = family == "llama" and config.get("mlp_bias")
    return _OF_ATTENTION * bool(in_attention) + _OF_MLP * bool(in_mlp)
