"""Writes the language model of a run as a folder that transformers loads."""

import functools
import shutil
import tempfile
from collections.abc import Callable
from pathlib import Path
from typing import Any

import jax

from jfed import data, messages, models
from jfed._distributed import _processes
from jfed._storage import _files
from jfed.core import Tree
from jfed.experiment import registry
from jfed.experiment._workloads import blueprints
from jfed.experiment._workloads.text.windows import Text
from jfed.models.published import _as_gpt2


def write(
    folder: Path, model: Any, blueprint: blueprints.Blueprint, text: Text, params: Callable[[], Tree], *, is_asked: bool
) -> None:
    """Writes the folder `model` of a run, and for LoRA also `adapter`.

    Args:
      folder: of the run.
      model: the workload's.
      blueprint: of that model.
      text: the corpus, for its tokenizer.
      params: returns the trained ones on the host; all processes of the run call it.
      is_asked: whether the user keeps models. A pretrained one is written without that.
    """
    writers = _writers(model, blueprint, text, is_asked=is_asked)
    if not writers:
        return
    trained = params()
    if jax.tree.structure(trained) != jax.tree.structure(jax.eval_shape(model.init, jax.random.key(0))):  # type: ignore[operator]
        messages.note(f"The run in {folder} trains other arrays than the model's, so it is not exported.")
        return
    for name, save in writers.items() if _processes.index() == 0 else ():
        if _files.in_bucket(folder):
            with tempfile.TemporaryDirectory() as local:
                save(Path(local), trained)
                _upload(Path(local), folder / name)
        else:
            save(folder / name, trained)
        messages.note(f"The trained {name} is in {folder / name}")


def _writers(model: Any, blueprint: blueprints.Blueprint, text: Text, *, is_asked: bool) -> dict[str, Callable]:
    """Functions `(folder, params)` by the names of their folders."""
    tokenizer = None if text.tokenizer in ("", "characters", "bytes") else text.tokenizer
    if isinstance(getattr(model, "model", model), models.Pretrained):
        saves: dict[str, Callable] = {"adapter": models.save_adapter} if blueprint.lora else {}
        # In bfloat16, merging would round away much of what LoRA has learned.
        whole = functools.partial(models.save_pretrained, dtype="float32" if blueprint.lora else None)
        saves |= {"model": whole} if blueprint.name or isinstance(model, models.Pretrained) else {}
        return {
            name: lambda folder, params, save=save: save(folder, model, params, tokenizer=tokenizer)
            for name, save in saves.items()
        }
    found = registry.found("model", blueprint.name) if is_asked and blueprint.name and not blueprint.lora else None
    if found is None or found.function is not models.transformer or "projection" in found.named:
        return {}
    heads = (blueprints.USUAL[models.transformer] | found.named)["heads"]
    ends = () if tokenizer is None else data.tokenizer(tokenizer).ends
    return {"model": lambda folder, params: _as_gpt2.save(folder, params, heads, text.tokenizer, text.characters, ends)}


def _upload(local: Path, target: Path) -> None:
    for path in filter(Path.is_file, local.rglob("*")):
        copy = target / path.relative_to(local).as_posix()
        copy.parent.mkdir(parents=True, exist_ok=True)
        with path.open("rb") as source, _files.replacing(copy) as stream:
            shutil.copyfileobj(source, stream)
