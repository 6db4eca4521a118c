"""Reads a LoRA adapter in the format of PEFT, to predict with it or to train it further.

Notation: r the rank; a matrix has m inputs and n outputs.
"""

import dataclasses
import json
import os
import re
from pathlib import Path
from typing import Any, NamedTuple

import jax
import jax.numpy as jnp
import numpy as np

from jfed import tree
from jfed._base import _validate
from jfed._host import _hub, _machine
from jfed._storage import _formats
from jfed.core import Tree
from jfed.models import parts
from jfed.models.published import _images, _quantised, _sentences, _sharding, _weights, kinds
from jfed.models.published._architecture import CLASSIFIERS, Architecture
from jfed.models.published._settings import Config
from jfed.models.published._weights import EMBEDDING, HEAD_TABLE
from jfed.models.published.loading import Pretrained, pretrained

TASKS = {"classes": "SEQ_CLS", "token classes": "TOKEN_CLS", "answers": "QUESTION_ANS"}
"""PEFT's name for the task of each head."""

OWNERS = "jfed_rank_owners"
"""The entry of a file's metadata that lists, for a module with untrained ranks, the parameter that each rank adapts."""

_FEATURES = "FEATURE_EXTRACTION"
_VARIANTS = (  # settings with which an adapter computes something else than x W + s (x A) B
    "alora_invocation_tokens",
    "arrow_config",
    "kasa_config",
    "layer_replication",
    "lora_bias",
    "monteclora_config",
    "target_parameters",
    "trainable_token_indices",
    "use_bdlora",
    "use_dora",
    "use_qalora",
)
_KEEP_THE_MODEL = (True, False, "gaussian", "eva", "orthogonal")  # other initialisations, such as PiSSA's, change W
_FACTOR = re.compile(r"(?P<module>.+)\.lora_(embedding_)?(?P<letter>[AB])(\.weight)?")
_WRAPPERS = re.compile(r"^base_model\.model\.|\.(base_layer|modules_to_save|default)(?=\.)")
_COMPILED = "_orig_mod."  # the wrapper of torch.compile
_MERGE = (
    "Merge the adapter into its base model with PEFT's merge_and_unload, and load the result with models.pretrained"
)


class _Pair(NamedTuple):
    """LoRA matrices that add `scale` A B to a matrix."""

    a: np.ndarray  # [m, r]
    b: np.ndarray  # [r, n]
    scale: float


def load_adapter(
    name: str | os.PathLike, *, base: str | os.PathLike | None = None, revision: str | None = None, **options: Any
) -> tuple[parts.Part, Tree]:
    """Loads a LoRA adapter that `save_adapter` or PEFT wrote, with the model that it adapts.

    The LoRA matrices of the blocks, a head for classes, biases and PEFT's `modules_to_save` become the parameters. LoRA
    matrices of the embedding or the head are merged into these layers. If one pair adapts a joint matrix of queries,
    keys and values, as in GPT-2, each of the three gets a copy of A, and further training lets the copies differ.

    It reads rsLoRA, ranks and alphas by layer, and added tokens. If an adapter changes other weights than LoRA matrices
    and a head, save it again with `save_pretrained`.

    Args:
      name: on huggingface.co, or a folder with adapter_config.json and adapter_model.safetensors.
      base: the name or folder of the pretrained model; by default the one that the adapter names.
      revision: a branch, tag or commit of the adapter.
      **options: those of `pretrained`, such as `dtype` and `bits`. `classes` names the classes, if PEFT has not.

    Returns:
      The model as `lora` makes it, and its parameters. Its `init` returns them too, so runs continue from the adapter.

    Raises:
      ValueError: for another method than LoRA, a variant such as DoRA, or an adapter that does not fit the model.
    """
    where = f"load_adapter({str(name)!r})"
    folder = _hub.folder("load_adapter", name, (*_hub.SMALL_FILES, *_hub.ADAPTER), revision)
    config = _config(where, folder)
    tensors = _tensors(folder)
    model = _base_model(where, folder, config, tensors, base, options)
    if model.architecture.head not in CLASSIFIERS and (steps := _sentences.steps_of(where, folder, name, revision)):
        model = dataclasses.replace(model, architecture=model.architecture._replace(sentence=steps))
    arrays, pairs, whole = _placed(where, model, config, tensors, _owners(folder))
    if drawn := [path for path in model.new if path not in whole and not options.get("classes")]:
        raise ValueError(
            f"{where}: neither the adapter nor its base model contains {drawn[0]}. Pass classes= to add a new head, "
            "and fine-tune the model."
        )

    rank = max(len(pair.b) for pair in pairs.values())
    scale = next(iter(pairs.values())).scale
    trains = [path for path in whole if _is_trained(model, config, path)]
    settings: Config = {"rank": rank, "alpha": scale * rank, "dropout": config.get("lora_dropout") or 0.0}
    part = parts.lora(model, tree.nested(arrays), at=pairs.__contains__, trains=trains or None, **settings)
    own = {path: whole.get(path, arrays[path]) for path in part.trains}
    for path, pair in pairs.items():
        layer, missing = path.removesuffix("/kernel"), rank - len(pair.b)  # zeros in both matrices have no gradient
        own[f"{layer}/a"] = np.pad(pair.a, ((0, 0), (0, missing)))
        own[f"{layer}/b"] = np.pad(pair.b * (pair.scale / scale), ((0, missing), (0, 0)))

    def init(key: jax.Array) -> Tree:
        return tree.nested({path: jnp.array(x, jnp.float32) for path, x in own.items()})

    return dataclasses.replace(part, init=init), init(jax.random.key(0))


def _config(where: str, folder: Path) -> Config:
    """The content of adapter_config.json, if jfed computes all of it."""
    for file in ("adapter_config.json", *_hub.ADAPTER):
        fix = "load the adapter in PEFT and save it again, or use models.pretrained if this is a whole model"
        _hub.needed(where, folder / file, fix)
    config = _hub.settings(folder / "adapter_config.json")
    unknown = [name for name in _VARIANTS if config.get(name)]
    if config.get("peft_type") != "LORA":
        raise ValueError(
            f"{where}: its peft_type is {_validate.shown(config.get('peft_type'))}, but jfed loads only LoRA "
            "adapters. Use an adapter with peft_type 'LORA'."
        )
    if config.get("init_lora_weights", True) not in _KEEP_THE_MODEL:
        unknown.append("init_lora_weights")
    if unknown:
        raise ValueError(
            f"{where}: jfed does not support the adapter setting {unknown[0]}={config[unknown[0]]!r:.40}. {_MERGE}."
        )
    return config


def _tensors(folder: Path) -> dict[str, np.ndarray]:
    """The adapter's tensors, by their names without PEFT's wrappers."""
    path = folder / _hub.ADAPTER[0]
    if path.with_suffix(".bin").is_file() and path.with_suffix(".bin").stat().st_mtime > path.stat().st_mtime:
        raise ValueError(
            f"load_adapter: {path} is older than the .bin file beside it. If the .bin file has the weights you want, "
            "convert it to safetensors. Otherwise delete the .bin file."
        )
    tensors, found = _weights.in_file(path), {}
    if not tensors or any(0 in stored.shape for stored in tensors.values()):
        raise ValueError(
            f"{path}: its tensors are empty, as happens when an adapter is saved under ZeRO-3 or FSDP; gather the "
            "full tensors, and save the adapter again."
        )
    for key, stored in tensors.items():
        if ".original_module." not in key:  # the frozen layer beside a trained copy
            found[_WRAPPERS.sub("", key.replace(_COMPILED, ""))] = stored.read()
    return found


def _owners(folder: Path) -> dict[str, list[str]]:
    """What `save_adapter` has noted under `OWNERS`; PEFT notes nothing, and its ranks serve the whole module."""
    with _machine.optional("safetensors", _hub.EXTRA).safe_open(folder / _hub.ADAPTER[0], "numpy") as file:
        metadata = file.metadata() or {}
        _formats.check(folder, metadata.get("jfed_format"), _formats.ADAPTER)
        return json.loads(metadata.get(OWNERS, "{}"))


def _base_model(
    where: str, folder: Path, config: Config, tensors: dict[str, np.ndarray], base: Any, options: dict[str, Any]
) -> Pretrained:
    """Loads the adapted model, with a head of the adapter's size."""
    revision = None if base else config.get("revision")
    base = base or config.get("base_model_name_or_path")
    if not base:
        raise ValueError(
            f"{where}: adapter_config.json does not name the base model. Find out which model the adapter was trained "
            "on, and give its name or folder as base=."
        )
    try:
        own = _hub.settings(_hub.folder("pretrained", base, _hub.SMALL_FILES, revision) / "config.json")
    except ValueError as error:
        raise ValueError(
            f"{where}: the adapter's base model could not be loaded. If that model has moved, give its name or folder "
            f"as base=. {error}"
        ) from error
    if own.get("quantization_config"):
        raise ValueError(
            f"{where}: the files of the base model {base} are already quantised, which jfed cannot read. Pass the "
            "unquantised model as base=, together with bits=4."
        )
    architecture = kinds.architecture_of(f"{where}, base={str(base)!r}", own)
    adapted = own | _hub.settings(folder / _hub.ADAPTED_CONFIG)
    head = _head(config, own)
    places = kinds.tensors(kinds.KINDS[own["model_type"]], architecture._replace(layers=0, head=head))
    last_layer = tensors.get(places["head/out/kernel"].name)

    implied: dict[str, Any] = {"side": _hub.settings(folder / _hub.ADAPTED_CONFIG).get("image_size")}
    if last_layer is not None:
        names = _hub.class_names(adapted | {"num_labels": len(last_layer)})
        implied |= {"head": head, "classes": names if len(set(names)) == len(names) > 1 else len(names)}
    model, _ = pretrained(base, revision=revision, ignore_adapter=True, **implied | options)
    if config.get("task_type") in TASKS.values() and model.architecture.head not in CLASSIFIERS:
        raise ValueError(
            f"{where}: this classification adapter was saved without its head. Pass classes= to add a new head, and "
            "then train that head."
        )
    settings = model.config | {"problem_type": adapted.get("problem_type")}
    architecture = _with_preprocessor(where, folder, model, (implied | options)["side"])
    model = dataclasses.replace(model, architecture=architecture, config=settings, adapter_folder=folder)
    if config.get("task_type") == _FEATURES and architecture.head == "tokens":
        headless = {name: x for name, x in model.params.items() if name != "head"}
        return dataclasses.replace(model, architecture=architecture._replace(head="none"), params=headless)
    return model


def task_of(architecture: Architecture) -> str | None:
    """PEFT's `task_type` for a model."""
    if architecture.side:
        return None
    if architecture.sentence or architecture.head == "none":
        return _FEATURES
    if architecture.head == "tokens":
        return "CAUSAL_LM" if architecture.causal else None
    return TASKS[architecture.head]


def _head(config: Config, of_model: Config) -> str:
    """What an adapter's classifier would predict: by its task, or else by transformers' class that it was made for."""
    heads = [head for head, task in TASKS.items() if task == config.get("task_type")]
    for name in ((config.get("auto_mapping") or {}).get("base_model_class"), *(of_model.get("architectures") or ())):
        heads += [head for head, ending in kinds.TASKS.items() if str(name).endswith(ending)]
    return heads[0] if heads else "classes"


def _with_preprocessor(where: str, folder: Path, model: Pretrained, side: int | None) -> Architecture:
    """The model's settings with the preprocessor that the adapter has brought."""
    architecture = model.architecture
    if preprocessor := _images.settings_in(folder):
        return _images.prepared(where, architecture, model.kind.preprocessor | preprocessor, side)
    return architecture


def _placed(
    where: str, model: Pretrained, config: Config, tensors: dict[str, np.ndarray], owners: dict[str, list[str]]
) -> tuple[dict[str, Any], dict[str, _Pair], dict[str, np.ndarray]]:
    """By path: the model's parameters, the pairs of its blocks, and the parameters that the adapter replaces."""
    arrays = _quantised.by_path(model.params)
    tied = {HEAD_TABLE: arrays[EMBEDDING]} if model.architecture.head == "tokens" else {}
    before, places = tied | arrays, _Places(where, model)
    whole = {}
    for name, x in tensors.items():
        for path, place in {} if _FACTOR.fullmatch(name) else places.of(name).items():
            whole[path] = _weights.as_parameter(place, x.astype(np.float32))
            is_table = path in (EMBEDDING, HEAD_TABLE) or (bool(tied) and path == _weights.HEAD_BIAS)
            _check_fit(where, name, whole[path].shape, before.get(path), may_grow=is_table)
    if tied and HEAD_TABLE not in arrays and EMBEDDING in whole and not _is_trained(model, config, EMBEDDING):
        whole.setdefault(HEAD_TABLE, whole[EMBEDDING])  # the table that both share, perhaps with new tokens
    pairs = {}
    for module, joint in _pairs(where, config, tensors).items():
        for path, place in places.of(f"{module}.weight").items():
            if path == HEAD_TABLE:
                pair = _Pair(joint.b.T, joint.a.T, joint.scale)
            else:
                of_others = [rank for rank, owner in enumerate(owners.get(module, ())) if owner != path]
                pair = _own_columns(joint, place, of_others)
            matrix = whole.get(path, before.get(path))
            _check_fit(where, module, (len(pair.a), pair.b.shape[1]), matrix)
            if not path.startswith("block_"):
                whole[path] = _sharding.on_host(matrix).astype(np.float32) + pair.scale * pair.a @ pair.b
            elif len(pair.b):
                pairs[path] = pair
    if not pairs:
        raise ValueError(
            f"{where}: the adapter has no LoRA matrices in the transformer blocks, so jfed cannot load it as LoRA. "
            f"{_MERGE}."
        )
    if HEAD_TABLE not in arrays and config.get("ensure_weight_tying") and EMBEDDING in whole:
        whole.pop(HEAD_TABLE, None)
    elif EMBEDDING in whole:  # PEFT changes a copy, so a tied head keeps the pretrained table
        arrays = before
    return arrays | {path: jnp.asarray(x, before[path].dtype) for path, x in whole.items()}, pairs, whole


class _Places:
    """Finds the parameters that a tensor of an adapter belongs to, by the names of older and newer transformers."""

    def __init__(self, where: str, model: Pretrained) -> None:
        self.where, self.kind = where, model.kind
        self.by_name: dict[str, dict[str, kinds.Tensor]] = {self._bare(name): {} for name in model.unused}
        places = kinds.tensors(self.kind, model.architecture)
        for path, place in places.items():
            self.by_name.setdefault(self._bare(place.name), {})[path] = place
        if HEAD_TABLE in places and _weights.HEAD_BIAS in places:
            self.by_name[_weights.bias_of_table(places)] = {_weights.HEAD_BIAS: places[_weights.HEAD_BIAS]}

    def of(self, name: str) -> dict[str, kinds.Tensor]:
        """The place of each by its path; none for a layer whose output the model does not use."""
        if self._bare(name) not in self.by_name:
            raise ValueError(
                f"{self.where}: the adapter changes {name!r}, which the base model does not have. Check which model "
                "the adapter was trained on, and give the right model as base=."
            )
        return self.by_name[self._bare(name)]

    def _bare(self, name: str) -> str:
        return kinds.module_name(self.kind, name.removeprefix(self.kind.prefix))


def _pairs(where: str, config: Config, tensors: dict[str, np.ndarray]) -> dict[str, _Pair]:
    """The LoRA matrices of each module."""
    matrices: dict[str, dict[str, np.ndarray]] = {}
    for name, x in tensors.items():
        if match := _FACTOR.fullmatch(name):
            matrices.setdefault(match["module"], {})[match["letter"]] = x.T.astype(np.float32)
    found = {}
    for module, both in matrices.items():
        if len(both) < 2 or any(x.ndim != 2 for x in both.values()) or len(both["A"].T) != len(both["B"]):
            raise ValueError(
                f"{where}: the adapter's tensors for {module!r} are not a matching pair of LoRA matrices A and B. "
                f"{_MERGE}."
            )
        rank = len(both["B"])
        stated = _of_module(config.get("rank_pattern"), module, config.get("r", rank))
        if stated != rank:
            raise ValueError(
                f"{where}: {module!r} has the rank {rank}, and adapter_config.json says {stated}, so the LoRA scale "
                "alpha / rank is unknown. Correct r, rank_pattern and alpha_pattern in that file."
            )
        alpha = _of_module(config.get("alpha_pattern"), module, config.get("lora_alpha", 8))
        found[module] = _Pair(both["A"], both["B"], alpha / (rank**0.5 if config.get("use_rslora") else rank))
    return found


def _of_module(patterns: Config | None, module: str, default: Any) -> Any:
    """The value of the first pattern that matches the end of a module's name."""
    values = (value for pattern, value in (patterns or {}).items() if re.fullmatch(rf"(.*\.)?({pattern})", module))
    return next(values, default)


def _own_columns(joint: _Pair, place: kinds.Tensor, of_others: list[int]) -> _Pair:
    """The part of a pair that adapts one parameter, without the ranks that pad it or serve other parameters alone."""
    b = joint.b[:, place.columns(joint.b.shape[1])]
    is_untrained = joint.a.any(0) & ~joint.b.any(1)
    is_own = b.any(1) | (is_untrained & ~np.isin(np.arange(len(b)), of_others))
    return _Pair(joint.a[:, is_own], b[is_own], joint.scale)


def _check_fit(where: str, name: str, shape: tuple[int, ...], parameter: Any, *, may_grow: bool = False) -> None:
    """Compares a shape with that of the model's parameter; a vocabulary may have gained tokens."""
    first = int(may_grow)
    if parameter is None or shape[first:] != parameter.shape[first:]:
        raise ValueError(
            f"{where}: the adapter's {name!r} is for a layer of shape {list(shape)}, which the base model does not "
            "have. Check how the adapter was trained, then give the right model as base= and the same number of "
            "classes as classes=."
        )


def _is_trained(model: Pretrained, config: Config, path: str) -> bool:
    """Whether PEFT trains a parameter that an adapter holds whole; it also stores frozen embeddings that have grown."""
    if path.endswith("/bias") or (path.startswith("head/") and model.architecture.head in CLASSIFIERS):
        return True
    kind = model.kind
    name = kinds.module_name(kind, kinds.tensors(kind, model.architecture)[path].name)
    return any(f"{module}." in name for module in config.get("modules_to_save") or ())
