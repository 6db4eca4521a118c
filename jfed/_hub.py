"""Finds the files of a published model: in a folder, or by name on huggingface.co, through the user's cache."""

import os
import re
from collections.abc import Sequence
from fnmatch import fnmatch
from pathlib import Path
from typing import Any

from jfed import _files, _machine

EXTRA = "pretrained"

TOKENIZER_FILES = (
    "tokenizer.json",
    "tokenizer_config.json",
    "special_tokens_map.json",
    "added_tokens.json",
    "vocab.txt",
    "vocab.json",
    "merges.txt",
    "tokenizer.model",
    "sentencepiece.bpe.model",
    "chat_template.jinja",
    "chat_template.json",
)
SMALL_FILES = (
    "config.json",
    "generation_config.json",
    "preprocessor_config.json",
    *TOKENIZER_FILES,
    "modules.json",
    "sentence_bert_config.json",
    "config_sentence_transformers.json",
    "1_Pooling/config.json",
    "adapter_config.json",
)
ADAPTER = ("adapter_model.safetensors",)
WEIGHTS = ("model.safetensors", "model.safetensors.index.json", "model-*.safetensors")

_NAME = re.compile(r"\w[\w.-]*(/\w[\w.-]*)?")


def folder(where: str, name: str | os.PathLike, files: Sequence[str], revision: str | None) -> Path:
    """The folder that `name` is, or that of the cache after downloading those of `files` that the model has.

    Raises:
      ValueError: if it is neither a folder nor a model that can be downloaded.
    """
    path = _files.located(name)
    if path.is_dir():
        if revision is not None:
            raise ValueError(f"{where}(revision={revision!r}): {path} is a folder, which has none; leave it out.")
        return path
    cure = f'give a folder with config.json and the other files of the model, as in {where}("path/to/folder")'
    if not isinstance(name, str) or path.exists() or not _NAME.fullmatch(name):
        raise ValueError(f"{where}({str(name)!r}): this is no folder and no name of a model; {cure}.")
    hub = _machine.optional("huggingface_hub", EXTRA)
    offered = None
    try:
        offered = hub.list_repo_files(name, revision=revision)
        for file in offered:
            if any(fnmatch(file, pattern) for pattern in files):
                hub.hf_hub_download(name, file, revision=revision)
        config = "adapter_config.json" if "adapter_config.json" in offered else "config.json"
        return Path(hub.hf_hub_download(name, config, revision=revision)).parent
    except Exception as error:  # its HTTP library has errors of its own
        for file in files if offered is None else ():  # without network the cache will do, but not half a download
            if isinstance(cached := hub.try_to_load_from_cache(name, file, revision=revision), str):
                return Path(cached).parent
        status = getattr(getattr(error, "response", None), "status_code", None)
        if status in (401, 403, 404):
            why = "huggingface.co does not have it or does not offer it to you; check the name, run `hf auth login`"
        else:
            why = f"it could not be downloaded from huggingface.co ({type(error).__name__}); check the network"
        raise ValueError(f"{where}({name!r}): there is no such folder, and {why}, or {cure}.") from error


def needed(where: str, path: Path) -> Path:
    """Returns the path of a file that a model must have."""
    if not path.is_file():
        raise ValueError(
            f"{where}: there is no {path.name} in {path.parent}; load the model and its tokenizer with transformers, "
            "and write both to one folder by save_pretrained."
        )
    return path


def settings(path: Path) -> dict[str, Any]:
    """Reads a JSON file of settings; a missing file has none."""
    found = _files.read_json(path) if path.is_file() else {}
    if not isinstance(found, dict):
        raise ValueError(f"{path}: it holds no settings by name; fetch it again.")
    return found


def pad_token(config: dict[str, Any], folder: Path | None = None) -> int:
    """The token that fills short texts, for model and tokenizer."""
    named = [None, None] if folder is None else [_named_token(folder, name) for name in ("pad_token", "eos_token")]
    return _in_vocabulary(config, named[0], config.get("pad_token_id"), config.get("eos_token_id"), named[1], 0)[0]


def end_tokens(config: dict[str, Any], folder: Path) -> tuple[int, ...]:
    """The tokens at which generation stops, by generation_config.json and config.json."""
    generation = settings(folder / "generation_config.json")
    return _in_vocabulary(config, generation.get("eos_token_id"), config.get("eos_token_id"))


def class_names(config: dict[str, Any]) -> tuple[str, ...]:
    """The names of a head's classes by number; LABEL_0, LABEL_1, ... if the config has none."""
    names = {str(number): str(name) for number, name in (config.get("id2label") or {}).items()}
    count = config.get("num_labels") or len(names) or 2
    names = names if len(names) == count else {}
    return tuple(names.get(str(number), f"LABEL_{number}") for number in range(count))


def _in_vocabulary(config: dict[str, Any], *entries: Any) -> tuple[int, ...]:
    tokens = [token for entry in entries for token in (entry if isinstance(entry, list) else [entry])]
    size = config.get("vocab_size") or 2**31
    return tuple(dict.fromkeys(token for token in tokens if isinstance(token, int) and 0 <= token < size))


def _named_token(folder: Path, name: str) -> int | None:
    token = (settings(folder / "special_tokens_map.json") | settings(folder / "tokenizer_config.json")).get(name)
    token = token["content"] if isinstance(token, dict) else token
    added = settings(folder / "tokenizer.json").get("added_tokens", ())
    return next((one["id"] for one in added if one["content"] == token), None)
