"""Makes room in a folder for a model or an adapter, so that no reader mixes it with what was there.

transformers applies an adapter to the weights beside it, and tokenizers read whichever of their files they find.
"""

import shutil
from collections.abc import Iterable
from pathlib import Path

from jfed import messages
from jfed._host import _hub

PREVIOUS_MODEL, PREVIOUS_ADAPTER = "previous_model", "previous_adapter"

_ADAPTER = ("adapter_config.json", "adapter_model.safetensors", "adapter_model.bin", _hub.ADAPTED_CONFIG)
_SHARDS = ("model.safetensors.index.json", "model-[0-9]*-of-[0-9]*.safetensors")
_WEIGHTS = ("model.safetensors", *_SHARDS, "pytorch_model*.bin", "pytorch_model.bin.index.json")
_DENSE = ("[0-9]_Dense/config.json", "[0-9]_Dense/model.safetensors")
_BESIDE = tuple(name for name in (*_hub.SMALL_FILES, *_DENSE) if name not in ("config.json", *_ADAPTER))


def clear_for_model(folder: Path) -> list[Path]:
    """Sets aside what is no part of an earlier model, and returns that model's files, which the new one replaces."""
    if _holds_model(folder):
        _set_aside("save_pretrained", folder, _ADAPTER, PREVIOUS_ADAPTER)
        return matching(folder, (*_SHARDS, *_BESIDE))
    subfolder = PREVIOUS_ADAPTER if matching(folder, _ADAPTER) else "previous_files"
    _set_aside("save_pretrained", folder, (*_ADAPTER, *_BESIDE), subfolder)
    return []


def clear_for_adapter(folder: Path, base: str) -> None:
    """Sets aside a whole model, or an adapter for another `base` with its tokenizer."""
    if _holds_model(folder):
        _set_aside("save_adapter", folder, ("config.json", *_WEIGHTS, *_BESIDE), PREVIOUS_MODEL)
    elif matching(folder, _BESIDE):
        if _hub.settings(folder / "adapter_config.json").get("base_model_name_or_path", base) != base:
            _set_aside("save_adapter", folder, (*_ADAPTER, *_BESIDE), PREVIOUS_ADAPTER)


def matching(folder: Path, patterns: Iterable[str]) -> list[Path]:
    """The files in a folder that match any of some patterns."""
    return sorted({path for pattern in patterns for path in folder.glob(pattern) if path.is_file()})


def _holds_model(folder: Path) -> bool:
    return (folder / "config.json").is_file() and bool(matching(folder, _WEIGHTS))  # a run has a config.json too


def _set_aside(where: str, folder: Path, patterns: tuple[str, ...], subfolder: str) -> None:
    """Moves files to a subfolder, where they replace those of an earlier save."""
    paths, aside = matching(folder, patterns), folder / subfolder
    if not paths:
        return
    for older in matching(aside, patterns):
        older.unlink()
    for path in paths:
        moved = aside / path.relative_to(folder)
        moved.parent.mkdir(parents=True, exist_ok=True)
        shutil.move(path, moved)
    messages.warn(
        messages.Notice,
        f"{where}: the earlier content of this folder, such as {paths[0].name}, is now in {aside}, so that it is not "
        "loaded together with the new files",
        "To avoid this, save each model and each adapter to its own folder",
    )
