"""The names of a pretrained model's files, and the settings that model and tokenizer both read."""

from pathlib import Path
from typing import Any

from jfed._base import _validate
from jfed._storage import _files

EXTRA = "pretrained"

VOCABULARIES = ("tokenizer.json", "vocab.txt", "vocab.json")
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
    "additional_chat_templates/tool_use.jinja",
)
ADAPTED_CONFIG = "adapted_config.json"  # what an adapter of jfed changes in its model's config, such as the classes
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
    ADAPTED_CONFIG,
)
ADAPTER = ("adapter_model.safetensors",)
WEIGHTS = ("model.safetensors", "model.safetensors.index.json", "model-*.safetensors")

_MOST_CLASSES = 10**6
_SAVE_AGAIN = "load the model and its tokenizer with transformers, and save both to one folder with save_pretrained"


def needed(where: str, path: Path, fix: str = _SAVE_AGAIN) -> Path:
    """Checks that a model has a file.

    Args:
      where: the calling function, for errors.
      path: of the file.
      fix: what to do if no subfolder has the file either.

    Returns:
      The path.
    """
    if is_broken_link(path):
        raise ValueError(
            f"{where}: {path} is a broken link. Copy the Hugging Face cache together with its folder 'blobs', to which "
            "the links point, or download the model again."
        )
    if not path.is_file():
        raise ValueError(f"{where}: there is no {path.name} in {path.parent}; {_name_a_subfolder(path) or fix}.")
    return path


def _name_a_subfolder(path: Path) -> str | None:
    """The fix if a missing file lies deeper: in a checkpoint, a named adapter, or a snapshot of the cache."""
    found = [*path.parent.glob(f"*/{path.name}"), *path.parent.glob(f"snapshots/*/{path.name}")]
    folders = sorted(file.parent for file in found)
    names = [str(folder) for folder in folders if (folder / "adapter_config.json").is_file() or has_config(folder)]
    return f"give a subfolder that has this file, such as {' or '.join(names[:3])}" if names else None


def forced_download(path: Path) -> str | None:
    """The fix for a damaged file of the cache, which a plain download leaves as it is; None for any other file."""
    for snapshot in path.parents:
        kind, *name = snapshot.parent.parent.name.split("--")
        if kind == "models" and name and snapshot.parent.name == "snapshots":
            file = path.relative_to(snapshot).as_posix()
            return f"run `hf download {'/'.join(name)} {file} --revision {snapshot.name} --force-download`"
    return None


def read_json(path: Path) -> Any:
    """Reads a JSON file of a model."""
    try:
        return _files.read_json(path)
    except ValueError as error:
        if fix := forced_download(path):
            raise ValueError(f"{path}: is cut short or not JSON; {fix}.") from error
        raise


def is_broken_link(path: Path) -> bool:
    """Whether a path is a link to nothing, as in a cache that was copied in part."""
    return path.is_symlink() and not path.exists()


def settings(path: Path) -> dict[str, Any]:
    """Reads a JSON file of settings; a missing file has none."""
    found = read_json(path) if path.is_file() else {}
    if not isinstance(found, dict):
        raise ValueError(
            f"{path}: it must contain a JSON object of settings, but contains another JSON value. Download the file "
            "again."
        )
    return found


def has_config(folder: Path) -> bool:
    """Whether a folder has the config.json of a transformer; a run folder has another one."""
    return "model_type" in settings(folder / "config.json")


def text(path: Path) -> str:
    """Reads a text file, whatever its line ends."""
    try:
        return _files.content(path).decode("utf-8-sig").replace("\r\n", "\n")
    except UnicodeDecodeError as error:
        fix = forced_download(path) or "download the file again, or save it as UTF-8"
        raise ValueError(f"{path}: this file is not UTF-8 text; {fix}.") from error


def class_names(config: dict[str, Any]) -> tuple[str, ...]:
    """The names of a head's classes by number; LABEL_0, LABEL_1, ... if the config has none for so many."""
    labels = config.get("id2label") or {}
    if not isinstance(labels, dict):
        raise ValueError(
            f"config.json: id2label is {_validate.shown(labels)}, but it must map class ids to names. Write it as "
            f'{{"0": "name", ...}}.'
        )
    count = config.get("num_labels") or len(labels) or 2
    if not _validate.is_whole(count, 1) or count > _MOST_CLASSES:
        raise ValueError(
            f"config.json: num_labels is {_validate.shown(count)}, but it must be a whole number from 1 to "
            f"{_MOST_CLASSES}. Set it to the number of classes."
        )
    names = {str(number): str(name) for number, name in labels.items()} if len(labels) == count else {}
    return tuple(names.get(str(number), f"LABEL_{number}") for number in range(count))
