"""The pooling of sentence encoders, as the files of the library sentence-transformers describe it.

Notation: B texts of T tokens, H the width.
"""

import contextlib
import os
import sys
from collections.abc import Callable
from pathlib import Path

import jax
import jax.numpy as jnp
import optax

from jfed import messages
from jfed._host import _hub
from jfed.models.published import _dense
from jfed.models.published._architecture import Tokens
from jfed.tree import wide

FILES = ("modules.json", "sentence_bert_config.json", "config_sentence_transformers.json", "[0-9]_*/*")

Steps = tuple[str | Callable, ...]
"""The names of poolings, and then "Normalize" and `Dense` modules; any other name is a step that is not computed."""

_NORMALISE = "Normalize"


def _mean(state: Tokens, weights: jax.Array | int = 1, power: float = 1.0) -> jax.Array:
    """The weighted sum of the tokens' states, divided by a power of the total weight."""
    weights = (state.present * weights)[..., None].astype(state.h.dtype)
    return jnp.sum(weights * state.h, 1) / jnp.maximum(weights.sum(1), 1) ** power


_POOLINGS: dict[str, Callable[[Tokens], jax.Array]] = {
    "cls": lambda state: state.h[:, 0],
    "max": lambda state: jnp.where(state.present[..., None], state.h, state.h[:, :1]).max(1),
    "mean": _mean,
    "mean_sqrt_len_tokens": lambda state: _mean(state, power=0.5),
    "weightedmean": lambda state: _mean(state, jnp.cumsum(state.present, 1)),
    "lasttoken": Tokens.last,
}
_FLAGS = {  # by which older files choose poolings, in the order in which their results are joined
    "pooling_mode_cls_token": "cls",
    "pooling_mode_max_tokens": "max",
    "pooling_mode_mean_tokens": "mean",
    "pooling_mode_mean_sqrt_len_tokens": "mean_sqrt_len_tokens",
    "pooling_mode_weightedmean_tokens": "weightedmean",
    "pooling_mode_lasttoken": "lasttoken",
}


def steps_of(where: str, folder: Path, source: str | os.PathLike, revision: str | None) -> Steps:
    """The poolings and further modules that follow the transformer; none if it is no sentence encoder.

    Args:
      where: the user's call, for warnings.
      folder: of the model or the adapter.
      source: the name by which that folder was found; `Dense` modules are downloaded from there.
      revision: of the source.

    Returns:
      The steps in their order.
    """
    path = folder / "modules.json"
    modules = _hub.read_json(path) if path.is_file() else []
    if not isinstance(modules, list) or not all(isinstance(module, dict) for module in modules):
        raise ValueError(
            f"{path}: this file should contain a list of sentence-transformers modules, but does not. Download the "
            "model again."
        )
    steps: list[str | Callable] = []
    for module in modules[1:]:
        name = str(module.get("type")).rpartition(".")[2]
        file = folder / Path(str(module.get("path"))).name / "config.json"
        if not steps and name != "Pooling":
            steps.append(f"{name} before any Pooling")
        elif name == "Dense":
            needed = [f"{file.parent.name}/{one}" for one in _dense.FILES]
            if not all((folder / one).is_file() for one in needed):
                with contextlib.suppress(ValueError):  # the warning below names what is missing
                    _hub.folder("pretrained", source, needed, revision)
            steps.append(_dense.read(file.parent))
        elif name != "Pooling":
            steps.append(name)
        elif file.is_file():
            steps += _poolings(_hub.settings(file))
        else:
            steps.append(f"Pooling without {file.relative_to(folder)}")
    if problem := _problem(tuple(steps)):
        messages.warn(messages.DoubtfulModel, f"{where}: {problem}")
    return tuple(steps)


def inputs(folder: Path, texts: list[str]) -> tuple[list[str], int]:
    """The texts as a sentence encoder reads them, with its default prompt, and the most tokens that it takes."""
    encoder = _hub.settings(folder / "sentence_bert_config.json")
    general = _hub.settings(folder / "config_sentence_transformers.json")
    if prompt := (general.get("prompts") or {}).get(general.get("default_prompt_name")):
        if not _hub.settings(folder / "1_Pooling/config.json").get("include_prompt", True):
            raise ValueError(
                "embed: this sentence encoder sets include_prompt=false, which jfed does not support. Get the hidden "
                "states with model.hidden(params, x), and pool them yourself."
            )
        texts = [prompt + text for text in texts]
    if encoder.get("do_lower_case"):
        texts = [text.lower() for text in texts]
    limit = encoder.get("max_seq_length") or _hub.settings(folder / "tokenizer_config.json").get("model_max_length")
    return texts, int(limit or sys.maxsize)


def kept_columns(folder: Path) -> slice:
    """The entries of an embedding that a sentence encoder returns; Matryoshka models may be cut."""
    return slice(_hub.settings(folder / "config_sentence_transformers.json").get("truncate_dim"))


def pooled(steps: Steps, state: Tokens) -> jax.Array:
    """The embedding of each text, from the last hidden states: [B, H] for each pooling, unless `Dense` follows."""
    if problem := _problem(steps):
        raise ValueError(f"features: {problem}")
    state = state._replace(h=wide(state.h))
    vectors = jnp.concatenate([_POOLINGS[str(step)](state) for step in steps if step in _POOLINGS], 1)
    for step in steps:
        if callable(step):
            vectors = step(vectors)
        elif step == _NORMALISE:
            vectors /= optax.safe_norm(vectors, 1e-12, axis=1, keepdims=True)
    return vectors


def _poolings(settings: dict) -> list[str]:
    modes = settings.get("pooling_mode") or [mode for flag, mode in _FLAGS.items() if settings.get(flag)] or "mean"
    return [modes] if isinstance(modes, str) else list(modes)


def _problem(steps: Steps) -> str | None:
    unknown = [step for step in steps if not callable(step) and step not in (*_POOLINGS, _NORMALISE)]
    if not unknown:
        return None
    return (
        f"jfed cannot run the step {unknown[0]!r} of this sentence encoder, so it cannot compute embeddings. If a "
        "file is missing or damaged, download the model again. Otherwise use model.hidden(params, x), or load the "
        "model with classes= to train a classifier."
    )
