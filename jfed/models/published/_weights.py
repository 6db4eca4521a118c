"""Reads the tensors of a pretrained transformer one at a time, and holds them against its config.json."""

import functools
import re
from collections.abc import Callable
from pathlib import Path
from typing import Any, NamedTuple

import jax
import jax.numpy as jnp
import numpy as np
from jax.sharding import Mesh

from jfed._base import _unread
from jfed._distributed import _processes
from jfed._host import _hub, _machine, _terminal
from jfed.models.published import _quantised, _sharding, kinds
from jfed.models.published._architecture import CLASSIFIERS, Architecture
from jfed.models.published._settings import Config

EMBEDDING, HEAD_TABLE, HEAD_BIAS = "embed/tokens/embedding", "head/out/embedding", "head/out/bias"

_BUFFERS = (".attn.bias", ".masked_bias", ".inv_freq", ".position_ids")  # which older files hold
_FOR_TOKENS = ("ForCausalLM", "LMHeadModel", "ForMaskedLM", "ForPreTraining")
_FLOATS = ("F16", "BF16", "F32", "F64")
_SLOW = 5 * 10**8  # parameters, from which loading shows its progress


class Stored(NamedTuple):
    """A tensor in a file."""

    shape: tuple[int, ...]
    read: Callable[[], np.ndarray]


def in_folder(where: str, folder: Path) -> dict[str, Stored]:
    """The tensors of a model by name: those of model.safetensors, or else those of the shards in its index."""
    files = ["model.safetensors"]
    if not (folder / files[0]).is_file():
        index = _hub.settings(folder / "model.safetensors.index.json").get("weight_map", {})
        files = sorted({Path(file).name for file in index.values()}) or files
    return {name: x for file in files for name, x in in_file(_hub.needed(where, folder / file)).items()}


def in_file(path: Path) -> dict[str, Stored]:
    """The tensors of a safetensors file, by name."""
    safetensors = _machine.optional("safetensors", _hub.EXTRA)

    def read(name: str) -> np.ndarray:
        # Opened anew, since all that was read of an open file stays in the memory of the process.
        with safetensors.safe_open(path, "numpy") as file:
            return file.get_tensor(name)

    try:
        opened = safetensors.safe_open(path, "numpy")
    except safetensors.SafetensorError as error:
        cure = _hub.forced_download(path) or "download the file again (in a git clone, run `git lfs pull`)"
        raise ValueError(f"{path}: is cut short or is not a safetensors file ({error}); {cure}.") from error
    found = {}
    for name in opened.keys():
        header = opened.get_slice(name)
        if name.endswith(".weight") and header.get_dtype() not in _FLOATS:
            raise ValueError(
                f"{path}: the tensor {name!r} is already quantised to {header.get_dtype()}, which jfed cannot read. "
                "Load the unquantised model instead, and pass bits=8 to quantise it."
            )
        usual = re.sub(r"\.beta$", ".bias", re.sub(r"\.gamma$", ".weight", name))  # as older BERTs name norms
        found[usual] = Stored(tuple(header.get_shape()), functools.partial(read, name))
    return found


def as_parameter(place: kinds.Tensor, x: np.ndarray) -> np.ndarray:
    """The part of a stored tensor that is one parameter, with its outputs last."""
    if place.turned:  # a patch's [H, 3, s, s] becomes [s s 3, H]
        x = (x.transpose(0, 2, 3, 1) if x.ndim == 4 else x).reshape(len(x), -1).T
    return x[..., place.columns(x.shape[-1])]


def bias_of_table(places: dict[str, kinds.Tensor]) -> str:
    """The second name of the bias of an encoder's head for tokens, which counts if the head is not tied."""
    return places[HEAD_TABLE].name.removesuffix("weight") + "bias"


class Weights(NamedTuple):
    """What the files of a transformer hold."""

    published: dict[str, Any]  # parameters, by path
    new: dict[str, tuple[int, ...]]  # the shapes of those that are to be drawn
    unused: dict[str, np.ndarray]  # the other tensors, by their names in the files


class Files(NamedTuple):
    """The settings and tensors of a transformer. Where they disagree about its head, the tensors count."""

    where: str  # the user's call, for errors
    kind: kinds.Kind
    config: Config
    stored: dict[str, Stored]

    def name_of(self, name: str) -> str | None:
        """The name under which a tensor is stored, with or without the prefix; None if it is missing."""
        bare = name.removeprefix(self.kind.prefix)
        return next((one for one in (name, bare, self.kind.prefix + bare) if one in self.stored), None)

    def head(self, architecture: Architecture) -> str:
        """What the model predicts."""
        named = [str(name) for name in self.config.get("architectures") or ()]
        complete = [head for head in (*CLASSIFIERS, "tokens") if self._has_head(architecture, head)]
        claimed = [head for head in CLASSIFIERS if _any_ends(named, kinds.task_name(architecture, head))]
        claimed += ["tokens"] if _any_ends(named, _FOR_TOKENS) else []
        if claimed and claimed[0] in complete:
            return claimed[0]
        if not claimed and any(name.startswith(f"{self.kind.name}For") for name in named):
            raise ValueError(
                f"{self.where}: jfed does not support the head of {named[0]}. To add a new classification head in its "
                "place, pass classes=."
            )
        if claimed and (claimed[0] in CLASSIFIERS or (architecture.causal and not complete)):
            raise ValueError(
                f"{self.where}: the weight files lack the head of {named[0]}. To add a new classification head, give "
                "classes= with the number of classes."
            )
        return complete[0] if complete else "none"

    def key_heads(self, architecture: Architecture) -> int:
        """The heads of keys; if config.json leaves them to a default, those of the stored keys."""
        place = kinds.tensors(self.kind, architecture._replace(layers=1))["block_0/key/kernel"]
        name = self.name_of(place.name)
        if self.config.get("num_key_value_heads") or name is None or place.part != (0, 1):
            return architecture.key_heads
        found = self.stored[name].shape[0] // architecture.head_size
        return found if found and architecture.heads % found == 0 else architecture.key_heads

    def read(
        self, architecture: Architecture, dtype: Any, bits: int | None, classes: int, mesh: Mesh | None
    ) -> Weights:
        """Reads the parameters, without the last layer of the head if there are new `classes`."""
        unread, new, unused = self.listed(architecture, classes)
        published = {}
        is_slow = sum(np.prod(x.shape) for x in self.stored.values()) > _SLOW
        with _terminal.progress(
            len(unread), "loading", unit="tensors", writer=bool(is_slow) and _processes.index() == 0
        ) as advance:
            for path, source in unread.items():
                is_classifier = architecture.head in CLASSIFIERS and path.startswith("head")
                published[path] = _on_devices(path, source.read(), np.float32 if is_classifier else dtype, bits, mesh)
                advance()
        return Weights(published, new, unused)

    def listed(self, architecture: Architecture, classes: int, dtype: Any = np.float32) -> Weights:
        """Checks the files as `read` does, and returns the parameters as `Unread` arrays of a dtype."""
        places = kinds.tensors(self.kind, architecture)
        sources = self._sources(places)
        new = _new_head(architecture, sources, classes) if classes else {}
        for path, name in sources.items():
            if name is None and path not in new and not path.endswith("bias"):
                missing = places[path].name.removeprefix(self.kind.prefix)
                raise ValueError(
                    f"{self.where}: the weight files lack the tensor {missing!r}, which config.json requires. "
                    "Download the model again."
                )
        names = {path: name for path, name in sources.items() if name and path not in new}
        others = self._others(places)
        self._check_shapes(architecture, places, names)

        def parameter(path: str) -> np.ndarray:
            return as_parameter(places[path], self.stored[names[path]].read())

        published = {}
        for path, name in names.items():
            shape = as_parameter(places[path], np.broadcast_to(False, self.stored[name].shape)).shape
            published[path] = _unread.Unread(shape, jnp.dtype(dtype), functools.partial(parameter, path))
        return Weights(published, new, {} if classes else {name: self.stored[name].read() for name in others})

    def _is_tied(self) -> bool:
        return self.config.get("tie_word_embeddings", self.kind.tied)

    def _has_head(self, architecture: Architecture, head: str) -> bool:
        places = kinds.tensors(self.kind, architecture._replace(layers=0, head=head))
        paths = [path for path in places if path.startswith("head/") and not path.endswith("bias")]
        needed = [path for path in paths if path != HEAD_TABLE or not self._is_tied()]
        return bool(paths) and all(self.name_of(places[path].name) for path in needed)

    def _sources(self, places: dict[str, kinds.Tensor]) -> dict[str, str | None]:
        """The stored tensor of each parameter; a head that is tied to the embedding has no table."""
        names = {path: self.name_of(place.name) for path, place in places.items()}
        if EMBEDDING in names and self._is_tied():
            names[EMBEDDING] = names[EMBEDDING] or self.name_of(self.kind.tokens["out/embedding"])
        if HEAD_TABLE not in names:
            return names
        if HEAD_BIAS in names:
            names[HEAD_BIAS] = self.name_of(bias_of_table(places)) or names[HEAD_BIAS]
        if self._is_tied() and not self._differ(names[EMBEDDING], names[HEAD_TABLE]):
            del names[HEAD_TABLE]
        return names

    def _differ(self, first: str | None, second: str | None) -> bool:
        if first is None or second is None or first == second:
            return False
        return not np.array_equal(self.stored[first].read(), self.stored[second].read())

    def _others(self, places: dict[str, kinds.Tensor]) -> list[str]:
        """The stored tensors that are no parameters. A block may have none, since it would be computed wrongly."""
        known = {self.name_of(place.name) for place in places.values()}
        known |= {bias_of_table(places)} if HEAD_TABLE in places else set()
        others = sorted(name for name in self.stored if name not in known and not name.endswith(_BUFFERS))
        for name in others:
            bare = name.removeprefix(self.kind.prefix)
            if bare.startswith(self.kind.block.partition("{")[0]):
                raise ValueError(
                    f"{self.where}: the weight files contain the tensor {bare!r}, which is not part of the "
                    "architecture in config.json. jfed cannot load this variant, so use another model."
                )
        return others

    def _check_shapes(self, architecture: Architecture, places: dict[str, kinds.Tensor], names: dict[str, str]) -> None:
        """Refuses tensors of other sizes than config.json says, from the headers of the files."""
        for path, name in names.items():
            stored = self.stored[name].shape
            if 0 in stored or (len(stored) == 1 and path.endswith(("/kernel", "/embedding"))):
                raise ValueError(
                    f"{self.where}: the tensor {name!r} is empty or flattened (shape {list(stored)}), as happens when "
                    "a model is saved under ZeRO-3 or FSDP; gather the full state dict, and save the model again."
                )
            shape = as_parameter(places[path], np.broadcast_to(False, stored or (0,))).shape
            wanted = implied_shape(architecture, path)
            has_sizes = wanted is None or (
                len(shape) == len(wanted) and all(w in (None, n) for w, n in zip(wanted, shape, strict=True))
            )
            if not has_sizes or shape[0] < self._least_rows(architecture, path):
                raise ValueError(
                    f"{self.where}: the tensor {name!r} has the shape {list(stored)}, which does not fit the sizes in "
                    "config.json. Download the weights and config.json again."
                )

    def _least_rows(self, architecture: Architecture, path: str) -> int:
        """The tokens or positions for which a table must have a row."""
        if path in (EMBEDDING, HEAD_TABLE):
            return self.config.get("vocab_size") or 1
        if path != "embed/positions/embedding":
            return 1
        return architecture.context + (0 if architecture.position_pad is None else architecture.position_pad + 1)


def _on_devices(path: str, x: np.ndarray, dtype: Any, bits: int | None, mesh: Mesh | None) -> Any:
    """A parameter in its type, on the default device or in shards."""
    if bits and path.startswith("block_") and path.endswith("/kernel"):
        group, convert = _quantised.group_of(len(x)), lambda part: _quantised.quantised(part, bits, dtype)
    else:
        group, convert = 1, lambda part: jnp.asarray(part.astype(dtype))
    if mesh is None:
        return jax.block_until_ready(convert(x))
    return _sharding.placed(x, mesh, _sharding.spec_of(path, x.shape, mesh.shape[_sharding.AXIS], group), convert)


def _any_ends(names: list[str], ends: str | tuple[str, ...]) -> bool:
    return any(name.endswith(ends) for name in names)


def _new_head(architecture: Architecture, sources: dict[str, str | None], classes: int) -> dict[str, tuple[int, ...]]:
    """The shapes of a classifier's last layer, and of the layer before it unless that is stored."""
    is_doubled = architecture.pooled == "first and mean" and architecture.head == "classes"
    inputs = architecture.width * (2 if is_doubled else 1)
    shapes: dict[str, tuple[int, ...]] = {}
    for path, name in sources.items():
        if path.startswith("head/out") or (path.startswith("head/") and name is None):
            outputs = classes if path.startswith("head/out") else inputs
            shapes[path] = (inputs, outputs) if path.endswith("kernel") else (outputs,)
    return shapes


def implied_shape(architecture: Architecture, path: str) -> tuple[int | None, ...] | None:
    """The shape that the settings imply for a parameter, with None for what they leave open."""
    *_, layer, leaf = path.split("/")
    width, size = architecture.width, architecture.head_size
    if leaf == "embedding":
        return None, width
    if leaf == "scale":
        return (size if layer in ("norm_query", "norm_key") else width,)
    kernels = {
        "query": (width, architecture.heads * size),
        "key": (width, architecture.key_heads * size),
        "value": (width, architecture.key_heads * size),
        "attention_out": (architecture.heads * size, width),
        "mlp_in": (width, None),
        "mlp_gate": (width, None),
        "mlp_out": (None, width),
        "patches": (3 * architecture.patch**2, width),
    }
    return kernels.get(layer) if leaf == "kernel" else None
