"""The language models of published architectures that a comparison names.

A pretrained one is named as Hugging Face does, or by its folder. An untrained one is `gpt2`, `llama`, a config.json, or
a folder that has one and no weights.
"""

import functools
import os
import zlib
from pathlib import Path
from typing import Any

from jfed import messages, models
from jfed._base import _validate
from jfed._host import _hub
from jfed._storage import _files
from jfed.experiment import _by_name, _spelling, registry
from jfed.models.published import loading

_OF_ANY = ("dropout", "recompute")
_OPTIONS = ("dtype", *_OF_ANY, "revision", "bits")
_WEIGHTS = (".safetensors", ".bin", ".pt", ".pth", ".ckpt", ".h5", ".msgpack", ".gguf", ".onnx", ".index.json")
_SIZES = {  # for each family, the settings of its config.json by the names of jfed's transformer
    "gpt2": {"width": "n_embd", "layers": "n_layer", "heads": "n_head", "hidden": "n_inner", "context": "n_positions"},
    "llama": {
        "width": "hidden_size",
        "layers": "num_hidden_layers",
        "heads": "num_attention_heads",
        "key_heads": "num_key_value_heads",
        "hidden": "intermediate_size",
        "context": "max_position_embeddings",
    },
}
_SHARED = {"vocabulary_size": "vocab_size", "tied": "tie_word_embeddings"}
_USUAL = {"width": 768, "layers": 12, "heads": 12}  # GPT-2's smallest


def is_name(model: Any) -> bool:
    """Whether a pretrained model is given as "owner/name" or as a folder; values may follow a colon."""
    return _is_published(model) and not is_untrained(model)


def is_untrained(model: Any) -> bool:
    """Whether a model is given as a family or by a config.json without weights."""
    if not _is_published(model):
        return False
    path = _files.located(source_of(model))
    if _hub.has_config(path):
        return not any(file.name.endswith(_WEIGHTS) for file in path.rglob("*"))
    return path.suffix == ".json" or _family(model) is not None


def _is_published(model: Any) -> bool:
    if not isinstance(model, str | os.PathLike) or _spelling.has_own(str(model)):
        return False
    source = source_of(model)
    if source.lower().replace("-", "_") in {*registry.spellings("model"), *registry.KINDS["model"].aliases}:
        return False
    if _family(model) or source.endswith(".json"):
        return True
    return ("/" in source and not source.endswith(".py")) or _hub.has_config(_files.located(source))


def _family(model: str | os.PathLike) -> str | None:
    name = source_of(model).lower().replace("-", "")
    return name if name in _SIZES and not _hub.has_config(_files.located(source_of(model))) else None


def source_of(name: str | os.PathLike) -> str:
    """The name without its values."""
    text = os.fspath(name)
    return text if os.path.isdir(text) else text.partition(":")[0]


def tokenizer_of(model: Any) -> str | None:
    """The name or the folder of a model's own tokenizer, if it has one."""
    if not is_untrained(model):
        return source_of(model) if is_name(model) else None
    path = _files.located(source_of(model))
    folder = path.parent if path.is_file() else path
    return str(folder) if _family(model) is None and _hub.has_tokenizer(folder) else None


def loaded(name: str) -> models.Pretrained:
    """Loads a model that continues texts; its weights stay in their files until a run begins."""
    options = _options(name, _OPTIONS)
    model = loading._unread_model(source_of(name), **options)
    if getattr(model, "before_logits", None) is None or not model.architecture.causal:
        raise ValueError(
            f"compare(model={name!r}): this model does not predict the next token. Use a causal language model, such "
            "as distilbert/distilgpt2."
        )
    return model


def checksum(name: Any) -> str:
    """A checksum of the weights in the folder that a model is named by; "" for any other model."""
    if not is_name(name):
        return ""
    folder = _files.located(source_of(name))
    files = sorted(folder.glob("*.safetensors")) if folder.is_dir() else []
    return " ".join(_of_file(file.resolve(), file.stat().st_size, file.stat().st_ctime_ns) for file in files)


@functools.lru_cache(maxsize=1024)
def _of_file(path: Path, size: int, changed: int) -> str:
    """Size and time only tell a changed file from one that has been read."""
    crc = 0
    with path.open("rb") as stream:
        while block := stream.read(2**24):
            crc = zlib.crc32(block, crc)
    return f"{crc:08x}"


def untrained(name: str, vocabulary: int, length: int) -> models.Pretrained:
    """Makes a model with new weights. A family takes the vocabulary and the length of the data by default."""
    family, source = _family(name), source_of(name)
    if family is None:
        if Path(source).is_dir():
            messages.note(f"{source} has a config.json and no weights, so the model is trained from scratch")
        return models.from_config(source, **_options(name, _OF_ANY))
    if name == "gpt2":
        messages.note("gpt2 is trained from scratch; the pretrained model is openai-community/gpt2")
    settings = _SIZES[family] | _SHARED
    options = _options(name, (*settings, *_OF_ANY))
    sizes = _USUAL | {"vocabulary_size": vocabulary, "context": length}
    sizes |= {key: options.pop(key) for key in settings if key in options}
    for key in sizes.keys() - {"tied"}:
        _validate.at_least_one(family, key, sizes[key], f"write it as in {family}:{key}=N")
    if sizes["width"] % sizes["heads"]:
        raise ValueError(
            f"compare(model={name!r}): the model's {sizes['heads']} heads must divide its width of {sizes['width']}. "
            f"Give a width that is a multiple of the heads, as in {family}:width=256,heads=4."
        )
    if family == "llama":  # as Llama's own code: two thirds of four times the width, up to a multiple of 256
        sizes.setdefault("hidden", -(-(8 * sizes["width"] // 3) // 256) * 256)
    config = {"model_type": family, "bos_token_id": None, "eos_token_id": None}
    return models.from_config(config | {settings[key]: x for key, x in sizes.items()}, **options)


def _options(name: str, known: tuple[str, ...]) -> dict[str, Any]:
    """The values that follow the colon."""
    written = _spelling.arguments_of(name[len(source_of(name)) + 1 :])
    if odd := {key for key, _ in written} - {*known}:
        raise ValueError(
            f"compare(model={name!r}): this model takes no argument {min(odd) or 'without a name'}; "
            f"{_by_name.hint(min(odd), known)}"
        )
    return {key: _by_name.meant(key, _by_name.literal(value), *[False] * (key == "tied")) for key, value in written}
