"""The small files beside a saved model: its configuration, its tokenizer, and its tokens for ends and padding."""

import contextlib
import json
import math
import os
from pathlib import Path
from typing import Any

import jax.numpy as jnp

from jfed._base import _validate
from jfed._host import _hub
from jfed._storage import _files
from jfed.models.published import (
    _folders,
    _sentences,
    _weights,
    kinds,
)
from jfed.models.published._architecture import CLASSIFIERS
from jfed.models.published.loading import Pretrained

_SINGLE_FILES = ("chat_template.jinja", "generation_config.json", "preprocessor_config.json")


def config(model: Pretrained, arrays: dict[str, Any], dtype: Any) -> dict[str, Any]:
    """The content of config.json for these parameters."""
    config = model.config | changed_settings(model, arrays)
    for name in {"dtype", "torch_dtype"} & config.keys():
        config[name] = str(jnp.dtype(dtype or arrays["block_0/norm_mlp/scale"].dtype))
    if model.architecture.side:
        config["image_size"] = math.isqrt(arrays["embed/positions"].shape[1] - 1) * model.architecture.patch
    if _weights.EMBEDDING in arrays:
        config["vocab_size"] = len(arrays[_weights.EMBEDDING])
    if model.architecture.head == "tokens":
        config["tie_word_embeddings"] = _weights.HEAD_TABLE not in arrays
    if model.architecture.rotary:
        config["num_key_value_heads"] = model.architecture.key_heads
    config.pop("auto_map", None)  # names Python files that are not copied
    return config


def changed_settings(model: Pretrained, arrays: dict[str, Any]) -> dict[str, Any]:
    """The settings of config.json that a new head or another size of images changes."""
    architecture, kind = model.architecture, model.kind
    found: dict[str, Any] = {"image_size": architecture.side} if architecture.side else {}
    if architecture.head not in CLASSIFIERS:
        return found
    outputs = arrays["head/out/kernel"].shape[1]
    names = _hub.class_names({"id2label": dict(enumerate(model.classes)), "num_labels": outputs})
    found |= {
        "architectures": [kind.name + kinds.task_name(architecture, architecture.head)],
        "num_labels": len(names),
        "id2label": dict(enumerate(names)),
        "label2id": {name: i for i, name in enumerate(names)},
        "problem_type": model.config.get("problem_type"),
    }
    if not architecture.counts_from_pad:
        found["pad_token_id"] = architecture.pad
    return found


def small_files(model: Pretrained, without: Path | None = None) -> dict[Path, bytes]:
    """The files of the tokenizer, generation, pooling and preprocessor, except for those in one folder."""
    if model.folder is None:
        return {}
    groups = [
        (model.folder_with(*_hub.VOCABULARIES), _hub.TOKENIZER_FILES),
        *((model.folder_with(name), (name,)) for name in _SINGLE_FILES),
        (model.folder_with("modules.json"), _sentences.FILES if model.architecture.sentence else ()),
    ]
    found: dict[Path, bytes] = {}
    for folder, patterns in groups:
        if folder != without:
            found |= {path.relative_to(folder): path.read_bytes() for path in _folders.matching(folder, patterns)}
    return found


def with_tokenizer(where: str, files: dict[Path, bytes], name: str | os.PathLike | None) -> dict[Path, bytes]:
    """Replaces all files of the tokenizer by those of another one, if that is named."""
    if name is None:
        return files
    folder = _hub.folder(where, name, _hub.SMALL_FILES, None) if isinstance(name, str | os.PathLike) else None
    if folder is None or not _hub.has_tokenizer(folder):
        raise ValueError(
            f"{where}(tokenizer={_validate.shown(name)}): jfed found no tokenizer files for this value. Pass the name "
            "or folder of a tokenizer, as a string or path."
        )
    kept = {path: content for path, content in files.items() if path.as_posix() not in _hub.TOKENIZER_FILES}
    paths = _folders.matching(folder, _hub.TOKENIZER_FILES)
    return kept | {path.relative_to(folder): path.read_bytes() for path in paths}


def write_files(target: Path, files: dict[Path, bytes]) -> None:
    for name, content in files.items():
        (target / name).parent.mkdir(exist_ok=True)
        (target / name).unlink(missing_ok=True)  # it may be a link into a cache
        (target / name).write_bytes(content)


def checked_ends(end: Any, vocabulary: int) -> tuple[int, ...]:
    """The tokens that `end` stands for, which the model must have."""
    with contextlib.suppress(TypeError, ValueError):
        ends = _hub.all_ends(end)
        if all(0 <= token < vocabulary for token in ends):
            return ends
    raise ValueError(
        f"save_pretrained(end={_validate.shown(end)}): end must contain ids of end-of-text tokens in the model's "
        f"vocabulary; give tokens in [0, {vocabulary}), such as tokenizer.ends."
    )


def write_ends(target: Path, further: tuple[int, ...]) -> None:
    """Makes transformers stop at the ends that training teaches; it does not ask the tokenizer for them."""
    config, generation = _hub.settings(target / "config.json"), target / "generation_config.json"
    path = generation if generation.is_file() else target / "config.json"
    settings = _hub.settings(path)
    listed = _hub.embedded(config, settings.get("eos_token_id"))
    ends = _hub.embedded(config, *listed, _hub.tokenizer_end(config, target), *further)
    if ends != listed:
        write_json(path, settings | {"eos_token_id": ends})


def write_padding(target: Path, model: Pretrained) -> None:
    """Makes the saved tokenizer pad with the token by which a causal classifier finds the end of a text."""
    text = _hub.token_text(model.config, target, model.architecture.pad)
    if text is None:
        return
    for path in {target / "tokenizer_config.json", *_folders.matching(target, ["special_tokens_map.json"])}:
        write_json(path, _hub.settings(path) | {"pad_token": text})


def write_json(path: Path, settings: dict[str, Any]) -> None:
    _files.write(path, json.dumps(settings, indent=2) + "\n")
