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
from jfed.experiment._workloads.data import pretrained
from jfed.experiment._workloads.text.windows import Text
from jfed.models.published import _as_gpt2, _sharding


def write(
    folder: Path, model: Any, blueprint: blueprints.Blueprint, text: Text, params: Callable[[], Tree], *, merges: bool
) -> bool:
    """Writes the folder `model` of a run, and for LoRA also `adapter`.

    Args:
      folder: of the run.
      model: the workload's.
      blueprint: of that model.
      text: the corpus, for its tokenizer.
      params: returns the trained ones where they lie; all processes of the run call it.
      merges: whether LoRA matrices are also written merged into their model.

    Returns:
      Whether transformers or PEFT have a format for this model.
    """
    writers = _writers(model, blueprint, text, merges=merges)
    if not writers:
        return False
    trained = params()
    shapes = jax.eval_shape(model.init, jax.random.key(0))
    if _processes.by_first("export", lambda: jax.tree.structure(trained) != jax.tree.structure(shapes)):  # type: ignore[operator]
        messages.note(
            f"The run in {folder} is not exported for transformers, since the parameters that its method trains have "
            "another structure than the model's."
        )
        return False
    if isinstance(model, models.Part) and _processes.count() > 1:  # its matrices are small, and are computed with
        trained = _sharding.on_first_host(trained)
    _sharding.read_by_first(trained, functools.partial(_save_all, folder, writers))
    return True


def _save_all(folder: Path, writers: dict[str, Callable], trained: Tree) -> None:
    for name, save in writers.items():
        if _files.in_bucket(folder):
            with tempfile.TemporaryDirectory() as local:
                save(Path(local), trained)
                _upload(Path(local), folder / name)
        else:
            save(folder / name, trained)
        messages.note(f"The trained {name} is in {folder / name}")


def _writers(model: Any, blueprint: blueprints.Blueprint, text: Text, *, merges: bool) -> dict[str, Callable]:
    """Functions `(folder, params)` by the names of their folders."""
    is_plain = text.tokenizer in ("characters", "bytes")
    tokenizer = None if is_plain or not text.tokenizer else text.tokenizer
    base = getattr(model, "model", model)
    if isinstance(base, models.Pretrained):

        def whole(folder: Path, params: Tree) -> None:
            # In bfloat16, merging would round away much of what LoRA has learned.
            dtype = "float32" if blueprint.lora else None
            models.save_pretrained(folder, model, params, dtype=dtype, tokenizer=tokenizer)
            if is_plain:
                _as_gpt2.write_plain_tokenizer(folder, text.characters)

        def adapter(folder: Path, params: Tree) -> None:
            models.save_adapter(folder, model, params, tokenizer=tokenizer)

        has_adapter = bool(blueprint.lora) and not pretrained.is_untrained(blueprint.name)
        has_whole = (blueprint.name or model is base) and (merges or not has_adapter)
        return ({"adapter": adapter} if has_adapter else {}) | ({"model": whole} if has_whole else {})
    found = registry.found("model", blueprint.name) if blueprint.name and not blueprint.lora else None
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
