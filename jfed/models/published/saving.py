"""Writes a trained model for other tools: as a folder for transformers, or as an adapter for PEFT.

Notation: r the rank of factors.
"""

import dataclasses
import functools
import itertools
import json
import os
from collections.abc import Sequence
from pathlib import Path
from typing import Any, NamedTuple

import jax.numpy as jnp
import numpy as np

from jfed import tree
from jfed._distributed import _processes
from jfed._host import _hub
from jfed._storage import _files, _formats
from jfed.core import Tree
from jfed.models.parts import Part, published
from jfed.models.published import (
    _folders,
    _images,
    _quantised,
    _sharding,
    _side_files,
    _tensor_files,
    _weights,
    kinds,
    peft,
)
from jfed.models.published._architecture import CLASSIFIERS
from jfed.models.published.forward import Factors
from jfed.models.published.loading import Pretrained

_SAVE_OTHERS = "Save the parameters of any other model with jfed.checkpoint.save(folder, step, params)"


class _Joint(NamedTuple):
    """The LoRA matrices of one module of the files, whose product is yet to be scaled."""

    a: np.ndarray  # [inputs, r]
    b: np.ndarray  # [r, outputs]
    owners: list[str]  # for each rank, the path of the parameter that it adapts


def save_pretrained(
    folder: str | os.PathLike,
    model: Pretrained | Part,
    params: Tree,
    *,
    dtype: Any = None,
    end: int | Sequence[int] | None = None,
    tokenizer: str | os.PathLike | None = None,
) -> Path:
    """Writes a model as a folder that `pretrained` and transformers read; LoRA matrices are merged into it.

    The folder gets model.safetensors, config.json and the model's other small files, such as those of its tokenizer.
    They replace a model that was there. An adapter that was there moves to a subfolder, with a warning, since
    transformers would apply it on top.

    The host holds one tensor at a time. If the model is split over several processes, all must call this; the first
    then writes, and needs the memory of its host for the whole model.

    The subfolder for an earlier adapter is `previous_adapter`.

    Args:
      folder: where to write.
      model: a transformer of `pretrained`, or a PEFT module of one. Quantised matrices are written unpacked.
      params: those of `model`.
      dtype: of the written tensors; by default the model's, or float32 with LoRA, whose changes bfloat16 rounds away.
      end: further tokens at which transformers is to stop, besides the model's and the tokenizer's own. Give
        `tokenizer.ends` if a base model has learned to end turns as its chat template does.
      tokenizer: the name or folder of the tokenizer and chat template used in training, if not the model's own.

    Returns:
      The folder.

    Raises:
      ValueError: for soft prompts and adapters, for which the pretrained model has no place.
    """
    where, target = "save_pretrained", _files.located(folder)
    base, whole = published(where, model, _SAVE_OTHERS)
    if dtype not in (None, jnp.float32, jnp.bfloat16, "float32", "bfloat16"):
        raise ValueError(f"{where}(dtype={dtype!r}): dtype must be jnp.float32 or jnp.bfloat16.")
    if base.folder is not None and target.resolve() == base.folder.resolve():
        raise ValueError(
            f"{where}({str(folder)!r}): the model was loaded from there, and saving would overwrite its files. Save "
            "to another folder."
        )
    frozen = model.frozen if isinstance(model, Part) else None
    if _sharding.needs_others((params, frozen)):
        params, frozen = _sharding.on_first_host((params, frozen))
        model = dataclasses.replace(model, frozen=frozen) if isinstance(model, Part) else model
        options = {"dtype": dtype, "end": end, "tokenizer": tokenizer}
        return Path(_processes.by_first("export", lambda: str(save_pretrained(folder, model, params, **options))))
    arrays, factors = _arrays_and_factors(whole(params))
    dtype = jnp.float32 if dtype is None and factors else dtype
    places = _places(where, base, arrays)
    ends = _side_files.checked_ends(end, len(arrays.get(_weights.EMBEDDING, ())))
    if dtype is not None and isinstance(model, Part):  # as they are trained, before a forward pass rounds them
        own = {model.in_model(path): x for path, x in tree.by_path(params).items()}
        arrays |= {path: own[path] for path in model.trains}
    if base.architecture.side and not base.kind.any_side:
        patches = base.architecture.side // base.architecture.patch
        arrays["embed/positions"] = _images.resized_positions(arrays["embed/positions"], patches)
    merged = _Merged(arrays, factors, dtype)
    tensors, small = (
        _tensors(base, places, merged),
        _side_files.with_tokenizer(where, _side_files.small_files(base), tokenizer),
    )
    with _processes.locked("export", wait=True):  # several processes may write the same files
        replaced = _folders.clear_for_model(target)
        _write(target, "model.safetensors", tensors, "config.json", _side_files.config(base, arrays, dtype))
        for path in replaced:
            path.unlink()
        _side_files.write_files(target, small)
        if base.architecture.side:
            _side_files.write_json(target / "preprocessor_config.json", _images.preprocessor(base.architecture))
        if base.architecture.causal and base.architecture.head == "classes":
            _side_files.write_padding(target, base)
        if end is not None or (base.architecture.causal and base.architecture.head == "tokens"):
            _side_files.write_ends(target, ends)
    return target


def save_adapter(
    folder: str | os.PathLike, model: Part, params: Tree, *, tokenizer: str | os.PathLike | None = None
) -> Path:
    """Writes the LoRA matrices, and a classification head, as a folder that PEFT and `load_adapter` read.

    GPT-2 and Phi-3 keep queries, keys and values in one matrix, so their factors are written as one pair of their joint
    rank; so are several factors of one matrix. Modules of ViT and DINOv2 have the names of transformers 5.27.
    If several processes have trained the adapter, all call this.

    The names of the classes are kept in a file of jfed's own, adapted_config.json. The subfolder for an earlier model
    is `previous_model`.

    Args:
      folder: where to write. A whole model in it moves to a subfolder, with a warning, since transformers would apply
        the adapter to that one; the model that the adapter was trained on stays.
      model: a result of `lora` or `load_adapter`.
      params: those of `model`.
      tokenizer: the name or folder of the tokenizer and chat template used in training, if not the model's own.

    Returns:
      The folder.

    Raises:
      ValueError: if more than factors and such a head has changed; `save_pretrained` writes those models.
    """
    where, target = "save_adapter", _files.located(folder)
    base, whole = published(where, model, _SAVE_OTHERS)
    if base.folder is None:
        raise ValueError(
            f"{where}(model): the base model was not loaded from files, so PEFT would have no base weights for the "
            "adapter. Save the whole model with models.save_pretrained."
        )
    if _sharding.needs_others(params):
        params = _sharding.on_first_host(params)
        return Path(
            _processes.by_first("export", lambda: str(save_adapter(folder, model, params, tokenizer=tokenizer)))
        )
    arrays, factors = _arrays_and_factors(whole(params))
    if not factors:
        raise ValueError(
            f"{where}(model): this model has no LoRA matrices to save. Pass the model that models.lora returns, or "
            "save the whole model with models.save_pretrained."
        )
    if any(one.added is not None for one in factors.values()):
        raise ValueError(
            f"{where}(params): FLoRA and FedEx-LoRA also change the base weights, which an adapter cannot store. Save "
            "the whole model with models.save_pretrained."
        )
    places = _places(where, base, arrays)
    head = [path for path in arrays if path.startswith("head/") and base.architecture.head in CLASSIFIERS]
    loaded = tree.by_path(base.params)
    for path, x in tree.by_path(arrays).items():
        if path not in head and x is not loaded.get(path) and not np.array_equal(x, loaded.get(path, ())):
            raise ValueError(
                f"{where}(params): {path} differs from the pretrained model, but an adapter stores only LoRA matrices "
                "and a classification head. Save the whole model with models.save_pretrained."
            )

    scale = next(iter(factors.values())).scale
    kind = base.kind
    joined = {kinds.module_name(kind, name): pair for name, pair in _joined(factors, places, scale).items()}
    if base.architecture.sentence:  # sentence-transformers loads the model without its head
        joined = {name.removeprefix(kind.prefix): pair for name, pair in joined.items()}
    rank = max(len(joint.b) for joint in joined.values())
    tensors = {places[path].name: _as_stored(base, path, places[path], arrays[path]) for path in head}
    for module, (a, b, _) in joined.items():
        missing = rank - a.shape[1]
        tensors[f"{module}.lora_A.weight"] = np.pad(a.T, ((0, missing), (0, 0)))
        tensors[f"{module}.lora_B.weight"] = np.pad(b.T, ((0, 0), (0, missing)))
    is_local = _files.located(base.name).resolve() == base.folder.resolve()
    name = str(base.folder.absolute()) if is_local else base.name
    config = {
        "peft_type": "LORA",
        "task_type": peft.task_of(base.architecture),
        "base_model_name_or_path": name,
        "revision": base.revision,
        "r": rank,
        "lora_alpha": scale * rank,
        "lora_dropout": next(iter(factors.values())).dropout,
        "target_modules": sorted(joined),
        "modules_to_save": sorted({_head_module(places[path].name) for path in head}) or None,
        "fan_in_fan_out": not kind.turned,
        "bias": "none",
    }
    tensors = {f"base_model.model.{name}": x for name, x in tensors.items()}
    small = _side_files.with_tokenizer(where, _side_files.small_files(base, without=base.folder), tokenizer)
    with _processes.locked("export", wait=True):  # several processes may write the same files
        if target.resolve() != base.folder.resolve():
            _folders.clear_for_adapter(target, name)
        elif tokenizer is not None:
            raise ValueError(
                f"{where}(tokenizer=...): this would overwrite the base model's own tokenizer in {target}. Save the "
                "adapter to another folder."
            )
        if tokenizer is not None:
            for outdated in _folders.matching(target, _hub.TOKENIZER_FILES):
                outdated.unlink()
        owners = {module: joint.owners for module, joint in joined.items() if not joint.b.any(1).all()}
        metadata = {peft.OWNERS: json.dumps(owners)} if owners else {}  # a row of zeros does not show whose it is
        metadata["jfed_format"] = str(_formats.ADAPTER)
        _write(target, "adapter_model.safetensors", tensors, "adapter_config.json", config, **metadata)
        _side_files.write_json(target / _hub.ADAPTED_CONFIG, _side_files.changed_settings(base, arrays))
        _side_files.write_files(target, small)
    return target


def _arrays_and_factors(params: Tree) -> tuple[dict[str, Any], dict[str, Factors]]:
    """The model's own parameters and its LoRA matrices, by path."""
    found = tree.by_path(params, is_leaf=lambda x: isinstance(x, Factors | _quantised.Quantised))
    factors = {path: x for path, x in found.items() if isinstance(x, Factors)}
    return {path: x for path, x in found.items() if path not in factors}, factors


def _kernel_of(path_of_factors: str) -> str:
    return path_of_factors.partition("/factors/")[0] + "/kernel"


class _Merged:
    """Brings one parameter at a time to the host, and adds its factors there."""

    def __init__(self, arrays: dict[str, Any], factors: dict[str, Factors], dtype: Any):
        self.arrays, self._factors, self._dtype = arrays, factors, dtype

    def __call__(self, path: str) -> np.ndarray:
        x = _sharding.on_host(_quantised.unpacked(self.arrays[path]))
        changes = [np.asarray(one.change()) for name, one in self._factors.items() if _kernel_of(name) == path]
        if not changes:
            return np.asarray(x, self._dtype)
        return (np.asarray(x, np.float32) + sum(changes)).astype(self._dtype)


def _tensors(model: Pretrained, places: dict[str, kinds.Tensor], merged: _Merged) -> dict[str, Any]:
    """The tensors of model.safetensors by name, or the functions that make them."""
    prefix, arrays = model.kind.prefix if model.architecture.head == "none" else "", merged.arrays

    def side_by_side(paths: list[str]) -> np.ndarray:
        joined = np.concatenate([merged(path) for path in paths], -1) if paths[1:] else merged(paths[0])
        return _as_stored(model, paths[0], places[paths[0]], joined)

    tensors: dict[str, Any] = {name.removeprefix(prefix): x for name, x in model.unused.items()}
    for name, group in itertools.groupby(sorted(arrays, key=places.__getitem__), lambda path: places[path].name):
        tensors[name] = functools.partial(side_by_side, list(group))
    if _weights.HEAD_TABLE in arrays and _weights.HEAD_BIAS in arrays:
        tensors[_weights.bias_of_table(places)] = functools.partial(merged, _weights.HEAD_BIAS)
    return tensors


def _joined(factors: dict[str, Factors], places: dict[str, kinds.Tensor], scale: float) -> dict[str, _Joint]:
    """One pair for each module of the files."""
    found: dict[str, _Joint] = {}
    for path, one in factors.items():
        place = places[_kernel_of(path)]
        outputs = one.b.shape[1] * place.part[1] // place.span
        b = np.zeros((len(one.b), outputs), np.float32)
        b[:, place.columns(outputs)] = np.asarray(one.b, np.float32) * np.float32(one.scale / scale)
        module, a = place.name.removesuffix(".weight"), np.asarray(one.a, np.float32)
        before = found.get(module, _Joint(a[:, :0], b[:0], []))
        owners = before.owners + [_kernel_of(path)] * len(b)
        found[module] = _Joint(np.hstack([before.a, a]), np.vstack([before.b, b]), owners)
    return found


def _head_module(tensor: str) -> str:
    """The module that PEFT keeps whole for a tensor of a head."""
    return "pooler" if ".pooler." in tensor else tensor.partition(".")[0]


def _places(where: str, model: Pretrained, arrays: dict[str, Any]) -> dict[str, kinds.Tensor]:
    """The place in the files of each array."""
    kind = model.kind
    places = kinds.tensors(kind._replace(prefix="") if model.architecture.head == "none" else kind, model.architecture)
    if odd := arrays.keys() - places.keys():
        raise ValueError(
            f"{where}(params): the params contain {min(odd)}, which the pretrained model's file format cannot store. "
            "Check that the params belong to this model. Save soft prompts and bottleneck adapters with "
            "jfed.checkpoint instead."
        )
    return places


def _as_stored(model: Pretrained, path: str, place: kinds.Tensor, x: Any) -> np.ndarray:
    x = np.asarray(x).T if place.turned else np.asarray(x)
    side = model.architecture.patch
    return x.reshape(-1, side, side, 3).transpose(0, 3, 1, 2) if path == "embed/patches/kernel" else x


def _write(
    folder: Path, weights: str, tensors: dict[str, Any], settings: str, config: dict[str, Any], **metadata: str
) -> None:
    """Writes tensors, each of which may be a function that makes it, and their settings."""
    folder.mkdir(parents=True, exist_ok=True)
    partial = folder / f"{weights}.tmp"
    made = {name: x if callable(x) else functools.partial(_sharding.on_host, x) for name, x in tensors.items()}
    _tensor_files.write(partial, made, {"format": "pt"} | metadata)
    partial.replace(folder / weights)
    _side_files.write_json(folder / settings, config)
