"""Loads a pretrained transformer or ResNet from config.json and safetensors files, without PyTorch.

Notation: B examples of T tokens or patches, H the width, V tokens in the vocabulary.
"""

import dataclasses
import os
from collections.abc import Callable, Sequence
from pathlib import Path
from typing import TYPE_CHECKING, Any

import jax
import jax.numpy as jnp
import numpy as np
from jax.sharding import Mesh

from jfed import mesh as meshes
from jfed import messages, tree
from jfed._base import _unread, _validate
from jfed._distributed import _explicit
from jfed._host import _hub
from jfed.core import Tree
from jfed.models.published import (
    _folders,
    _images,
    _quantised,
    _resnets,
    _sentences,
    _sharding,
    _weights,
    forward,
    kinds,
)
from jfed.models.published._architecture import CLASSIFIERS


@dataclasses.dataclass(frozen=True, eq=False, repr=False)
class Pretrained:
    """A pretrained transformer; it can be used wherever a `Model` can.

    Texts are tokens [B, T], padded at the end, or for pairs of texts `{"tokens", "types"}`, as `data.read_texts` makes
    them. Images are [B, height, width, 1 or 3], bytes or numbers in [0, 1]; the model resizes and normalises them.

    Attributes:
      init: (key) -> a copy of the published parameters; the key draws a new head.
      params: those that `pretrained` returned. For None, `init` makes them with key 0 when they are first used.
      architecture: sizes and settings, such as `layers`, `width` and `context`.
      name: as it was given to `pretrained`.
      folder: where its files are; None after `from_config` of a dict.
      config: the content of config.json.
      new: paths of the parameters that are drawn and not published.
      recompute: whether gradients compute each block again; None if the size of the batch decides.
      classes: the names of the classes, by number, if the model is a classifier.
      revision: as it was given to `pretrained`.
      unused: the tensors of the files that jfed does not compute with, such as BERT's pooler; they are saved again.
      adapter_folder: that of `load_adapter`, whose small files come before those of the model.
    """

    init: Callable
    params: Tree
    architecture: forward.Architecture
    name: str
    folder: Path
    config: dict[str, Any]
    new: tuple[str, ...]
    recompute: bool | None
    classes: tuple[str, ...] = ()
    revision: str | None = None
    unused: dict[str, np.ndarray] = dataclasses.field(default_factory=dict)
    adapter_folder: Path | None = None

    def __post_init__(self) -> None:
        if self.params is None:
            del vars(self)["params"]

    if not TYPE_CHECKING:  # which would take any name for an attribute

        def __getattr__(self, name: str) -> Tree:
            if name != "params":
                raise AttributeError(f"{type(self).__name__!r} object has no attribute {name!r}")
            with jax.ensure_compile_time_eval():
                return vars(self).setdefault("params", self.init(jax.random.key(0)))

    def __repr__(self) -> str:
        return f"Pretrained({self.name!r})"

    def apply(self, params: Tree, x: Tree, key: jax.Array | None = None) -> jax.Array:
        """Predicts logits of tokens [B, T, V] or classes [B, (T,) classes]; without a head it returns `features`.

        Args:
          params: the parameters of the model.
          x: tokens [B, T], `{"tokens", "types"}` for pairs of texts, or images [B, height, width, channels].
          key: the random key for dropout, or None in evaluation.

        Returns:
          The logits, or the features of a model without a head.
        """
        return _sharding.on_its_axes(self._predicted, params)(params, x, key)

    def _predicted(self, params: Tree, x: Tree, key: jax.Array | None) -> jax.Array:
        if self.before_logits is not None:
            return forward.token_logits(*self.before_logits(params, x, key))
        last = forward.class_logits if self.architecture.head in CLASSIFIERS else forward.features
        return last(self.architecture, params, self._blocks(params, x, key))

    def hidden(self, params: Tree, x: Tree) -> jax.Array:
        """Computes the last hidden states, [B, T, H]."""

        def computed(params: Tree, x: Tree) -> jax.Array:
            return forward.hidden(self.architecture, params, self._blocks(params, x, None).h)

        return _sharding.on_its_axes(computed, params)(params, x)

    def features(self, params: Tree, x: Tree) -> jax.Array:
        """Computes what a classifier reads, or a sentence encoder's embedding: [B, H], and [B, 2 H] for DINOv2."""

        def computed(params: Tree, x: Tree) -> jax.Array:
            return forward.features(self.architecture, params, self._blocks(params, x, None))

        return _sharding.on_its_axes(computed, params)(params, x)

    def features_and_logits(
        self, params: Tree, x: Tree, key: jax.Array | None = None, real: jax.Array | None = None
    ) -> tuple[jax.Array, jax.Array]:
        """Computes the input of the head and the logits in one pass.

        Args:
          params: the model's parameters.
          x: tokens or images.
          key: for dropout; None means evaluation.
          real: as in `Model.features_and_logits`; no example of a transformer's batch influences another.

        Returns:
          What `features` returns, or for a head of tokens what `hidden` does, and what `apply` returns.
        """
        del real
        if self.architecture.head == "none":
            raise ValueError(
                f"{self} has no output head that jfed supports. To add a new head, load it with classes= set to the "
                "number of classes."
            )
        state = self._blocks(params, x, key)
        if self.architecture.head == "classes":
            features = forward.features(self.architecture, params, state)
            return features, forward.class_logits(self.architecture, params, state)
        if self.architecture.head == "tokens":
            logits = forward.token_logits(*forward.before_logits(self.architecture, params, state.h))
        else:
            logits = forward.class_logits(self.architecture, params, state)
        return forward.hidden(self.architecture, params, state.h), logits

    def is_head(self, path: str) -> bool:
        """Whether the parameter at a path belongs to the head; a table that it shares with the embedding does not."""
        return path.startswith("head/")

    @property
    def kind(self) -> kinds.Kind:
        """How its files name its tensors."""
        kind = kinds.KINDS[self.config["model_type"]]
        return kind._replace(prefix=kind.answers_prefix or kind.prefix) if self.architecture.head == "answers" else kind

    def folder_with(self, *files: str) -> Path:
        """The adapter's folder if it has one of these files, and else the model's."""
        own = self.adapter_folder
        return own if own is not None and any((own / name).is_file() for name in files) else self.folder

    @property
    def before_logits(self) -> Callable | None:
        """`(params, x, key) -> (input of the last layer, that layer)` if the model predicts tokens, else None."""
        if self.architecture.head != "tokens":
            return None
        return lambda params, x, key: forward.before_logits(self.architecture, params, self._blocks(params, x, key).h)

    def _blocks(self, params: Tree, x: Tree, key: jax.Array | None) -> forward.Tokens:
        return forward.blocks(self.architecture, params, x, key, self.recompute)


def fields_of(model: Pretrained) -> dict[str, Any]:
    """The arguments for a copy of a model; unlike `dataclasses.replace`, this leaves unread parameters unread."""
    return {field.name: vars(model).get(field.name) for field in dataclasses.fields(model)}


def pretrained(
    name: str | os.PathLike,
    *,
    classes: int | Sequence[str] | None = None,
    dtype: Any = jnp.float32,
    dropout: float = 0.0,
    side: int | None = None,
    recompute: bool | None = None,
    revision: str | None = None,
    bits: int | None = None,
    head: str | None = None,
    mesh: Mesh | None = None,
    ignore_adapter: bool = False,
) -> tuple[Any, Tree]:
    """Loads a pretrained transformer or ResNet, and returns `(model, params)`.

    It reads GPT-2, Llama, Mistral, Qwen2, Qwen3, Gemma 2, the text models of Gemma 3, Phi-3, BERT, DistilBERT, RoBERTa,
    XLM-RoBERTa, CamemBERT, ViT and DINOv2, each with the head that its files have: for tokens, for the class of an
    example or of each token, or for the span of an answer. It needs `pip install "jfed[pretrained]"`.

    It also reads the ResNets of transformers, such as "microsoft/resnet-50", and timm's resnet18 to resnet152, such as
    "timm/resnet18.a1_in1k". These are a plain `Model` with the parameters of `resnet(stem="imagenet", norm="batch")`.
    Like ViT, they take bytes or numbers in [0, 1], and resize and normalise them.

    With a frozen language-model head, losses and metrics process the vocabulary in chunks, and never hold all logits in
    memory. With `head="answers"`, the labels are [B, 2]: the positions of the first and the last token of an answer.

    qwix quantises the matrices one at a time, and each is dequantised only for its own product. Every 64 weights share
    a scale in float32, and embeddings and heads keep `dtype`. Quantised matrices support `jax.grad`, but not `jax.jvp`.

    The MLP of DINOv2-giant is refused. A head for multiple choice needs `classes`, which replaces it, and a sentence
    encoder's `LSTM` step is left out with a warning. A sentence encoder's `Dense` modules are frozen, even when all
    parameters are trained, and need safetensors files.

    If another program has filled the cache, jfed downloads what the hub lists as missing from the cached commit;
    without an answer, it uses the cache and warns. The error for a damaged file names the command that replaces it.
    jfed waits `HF_HUB_ETAG_TIMEOUT` seconds for an answer, 10 by default, but at most 20 for the list of files.
    `HF_HUB_DOWNLOAD_TIMEOUT` limits the pauses within a download.

    On a `mesh`, the matrices of blocks are split as in Megatron-LM, and tables of tokens by their width. The number of
    devices need not divide the number of heads, but less is sent if it does. The shards have automatic axes on any
    mesh; `clients.sharded` cannot take frozen arrays that you have split over explicit ones. Your own `jax.jit` of a
    PEFT module should take `model.frozen` as an argument, and use `dataclasses.replace(model, frozen=...)`, since JAX
    cannot always close over arrays of several processes. Call such a training step outside `jax.set_mesh` of explicit
    axes.

    Args:
      name: on huggingface.co, such as "distilbert/distilgpt2", or a folder with config.json and model.safetensors.
        Downloads show their progress, and stay in the cache of `huggingface_hub`.
      classes: the names or the number of the classes of a new head, which is drawn as by
        `model.init(jax.random.key(0))`. 1 gives a regression, with outputs [B, 1].
      dtype: of the pretrained parameters and of activations, such as `jnp.bfloat16`. Norms, sums, logits and a head for
        classes are float32. An accelerator multiplies bfloat16 weights in bfloat16, also in the backward pass.
      dropout: the share of units that training drops in the embeddings and in each branch's output, or in a
        ResNet's features.
      side: in pixels, to which images are resized; by default the model's own. Fewer pixels take less time.
      recompute: gradient checkpointing. With True, gradients keep only the input of each block and compute the rest
        again, which takes more time and far less memory. By default transformers also keep the outputs of their dense
        layers, if these take at most 512 MiB for a batch, or a sixth of what four copies of the weights leave of an
        accelerator's memory. In `parallel.on_mesh` they keep everything if it fits an accelerator; ResNets always do.
      revision: a branch, tag or commit on huggingface.co.
      bits: 8 or 4 quantises the matrices of a transformer's blocks while they load, to int8 or to QLoRA's NF4. They are
        then frozen, so train a PEFT module such as `lora`. It needs `pip install "jfed[quantised]"`.
      head: what the new head of `classes` predicts: by default "classes" of examples; "token classes"; or "answers",
        whose two outputs for each token are the logits of the start and the end.
      mesh: with an axis "model", along which the matrices of a transformer are split while they load, so that no device
        or process holds the whole model. `jax.tree.map(lambda x: x.sharding.spec, params)` says how.
      ignore_adapter: loads the model of a folder without the PEFT adapter that lies beside it.

    Returns:
      The model, a `Pretrained` for a transformer and a `Model` for a ResNet, and its parameters.

    Raises:
      ValueError: if the model cannot be downloaded, has another architecture, or its files are damaged.
    """
    _check_options(dtype, dropout, recompute)
    _quantised.check(bits)
    _sharding.check(mesh)
    new_head = "classes" if head is None else head
    names = _class_names(classes, new_head)
    where, folder = f"pretrained({str(name)!r})", _hub.folder("pretrained", name, _hub.SMALL_FILES, revision)
    if not _hub.has_config(folder) and _hub.has_config(folder / _folders.PREVIOUS_MODEL):
        name = folder = folder / _folders.PREVIOUS_MODEL
        messages.warn(
            messages.Notice,
            f"{where}: the folder has no model at its top level, so jfed loads the earlier model in {folder}",
            "To load the adapter that was saved over it, call models.load_adapter",
        )
    config = _config(where, folder, ignore_adapter=ignore_adapter)
    preprocessor = _images.settings_in(folder)
    if _resnets.is_resnet(config):
        if bits or new_head != "classes":
            argument = "bits" if bits else "head"
            raise ValueError(
                f"{where}: the argument {argument}= applies only to transformers, but this model is a ResNet. Remove "
                "the argument."
            )
        if mesh is not None:
            raise ValueError(
                f"{where}: the argument mesh applies only to transformers. Load this ResNet without mesh, and shard "
                "its parameters with parallel.put."
            )
        about = _resnets.described(where, config, preprocessor, side)
        stored = _weights.in_folder(where, _hub.folder("pretrained", name, _hub.WEIGHTS, revision))
        options = {"classes": len(names) or None, "dtype": dtype, "dropout": dropout, "recompute": bool(recompute)}
        return _resnets.load(where, about, stored, **options)

    files, architecture, folder = _files_of(where, name, revision, config, preprocessor, side)
    architecture = architecture._replace(head=new_head if names else files.head(architecture), dropout=dropout)
    if head not in (None, architecture.head):
        raise ValueError(
            f"{where}: without classes=, head={head!r} makes no new head. Pass classes= too for a new head, or remove "
            "the head argument to keep the pretrained one."
        )
    if architecture.head not in CLASSIFIERS:
        architecture = architecture._replace(sentence=_sentences.steps_of(where, folder, name, revision))
    published, new, unused = files.read(architecture, dtype, bits, len(names), _explicit.automatic(mesh))
    if names:
        config.pop("problem_type", None)  # of the head that is replaced
    elif architecture.head in CLASSIFIERS:
        names = _hub.class_names(config | {"num_labels": published["head/out/kernel"].shape[1]})

    def with_head(key: jax.Array) -> Tree:
        drawn = {
            path: 0.02 * path.endswith("kernel") * jax.random.normal(jax.random.fold_in(key, i), shape, jnp.float32)
            for i, (path, shape) in enumerate(new.items())
        }
        return tree.nested(published | _beside(published, drawn))

    def init(key: jax.Array) -> Tree:
        if bits:
            raise ValueError(f"{where}.init: {_quantised.FROZEN}")
        return jax.tree.map(jnp.copy, with_head(key))  # a run may give up the memory of its state

    params = with_head(jax.random.key(0))
    model = Pretrained(init, params, architecture, str(name), folder, config, tuple(new), recompute)
    return dataclasses.replace(model, classes=names, revision=revision, unused=unused), params


def _unread_model(
    name: str | os.PathLike,
    *,
    dtype: Any = jnp.float32,
    dropout: float = 0.0,
    recompute: bool | None = None,
    revision: str | None = None,
    bits: int | None = None,
) -> Any:
    """The model of `pretrained`. A plain one that predicts tokens holds no weights, and each `init` reads its files."""
    options: dict[str, Any] = {"dtype": dtype, "dropout": dropout, "recompute": recompute, "revision": revision}
    _check_options(dtype, dropout, recompute)
    where, folder = f"pretrained({str(name)!r})", _hub.folder("pretrained", name, _hub.SMALL_FILES, revision)
    config = _hub.settings(folder / "config.json")
    is_plain = bits is None and not any((folder / file).exists() for file in ("adapter_config.json", "modules.json"))
    if not is_plain or config.get("model_type") not in tuple(kinds.KINDS):
        return pretrained(name, bits=bits, **options)[0]
    files, architecture, folder = _files_of(where, name, revision, config, _images.settings_in(folder), None)
    architecture = architecture._replace(head=files.head(architecture), dropout=dropout)
    if architecture.head != "tokens":
        return pretrained(name, **options)[0]
    published, _, unused = files.listed(architecture, 0, dtype)

    def init(key: jax.Array) -> Tree:
        return tree.nested({path: _unread.array(source) for path, source in published.items()})

    return Pretrained(init, None, architecture, str(name), folder, config, (), recompute, (), revision, unused)


def _check_options(dtype: Any, dropout: float, recompute: bool | None) -> None:
    _validate.within(
        "pretrained", "dropout", dropout, 0.0, 1.0, "use 0.0 for no dropout, or a typical value such as 0.1"
    )
    if recompute is not None:
        _validate.flags("pretrained", recompute=recompute)
    if dtype not in (jnp.float32, jnp.bfloat16, "float32", "bfloat16"):
        raise ValueError(f"pretrained(dtype={dtype!r}): dtype must be jnp.float32 or jnp.bfloat16.")


def _files_of(
    where: str, name: str | os.PathLike, revision: str | None, config: dict, preprocessor: dict, side: int | None
) -> tuple[_weights.Files, forward.Architecture, Path]:
    """Fetches the weights of a transformer; returns their files, its settings without a head, and its folder."""
    architecture = kinds.architecture_of(where, config)  # before gigabytes are downloaded
    kind = kinds.KINDS[config["model_type"]]
    architecture = _images.prepared(where, architecture, kind.preprocessor | preprocessor, side)
    folder = _hub.folder("pretrained", name, _hub.WEIGHTS, revision)
    stored = _weights.in_folder(where, folder)
    if kind.answers_prefix and any(tensor.startswith(kind.answers_prefix) for tensor in stored):
        kind = kind._replace(prefix=kind.answers_prefix)
    files = _weights.Files(where, kind, config, stored)
    key_heads, pad = files.key_heads(architecture), _hub.pad_token(config, folder)
    return files, architecture._replace(key_heads=key_heads, pad=pad), folder


def _beside(published: Tree, drawn: Tree) -> Tree:
    """Copies a new head to the devices of the model's mesh, if it has one."""
    home = meshes.of(published)
    return drawn if home is None or not _validate.is_concrete(drawn) else meshes.replicate(drawn, home)


def _class_names(classes: Any, head: str) -> tuple[str, ...]:
    """The names of the classes of a new head; none if the model keeps its head."""
    if head not in CLASSIFIERS:
        raise ValueError(f"pretrained(head={head!r}): head must be one of {', '.join(map(repr, CLASSIFIERS))}.")
    if classes is None:
        if head != "classes":
            raise ValueError(
                f"pretrained(head={head!r}): head chooses the type of a new head, which also needs a number of "
                "classes. Either give classes= too, or remove the head argument."
            )
        return ()
    if np.ndim(classes) == 1:
        names = tuple(map(str, classes))
        if len(names) < 2 or len(set(names)) < len(names):
            raise ValueError(
                f"pretrained(classes={_validate.shown(classes)}): a list of classes needs two or more names, without "
                "duplicates. For a single output, as in regression, pass classes=1."
            )
    else:
        _validate.whole_number("pretrained", "classes", classes, "leave it out to keep the pretrained head", low=1)
        names = _hub.class_names({"num_labels": int(classes)})
    if head == "answers" and len(names) != 2:
        raise ValueError(
            "pretrained(head='answers'): this head has two outputs, for the start and the end of the answer; give "
            "classes=2."
        )
    return names


def _config(where: str, folder: Path, *, ignore_adapter: bool) -> dict[str, Any]:
    """The content of config.json, unless the folder is that of an adapter."""
    if (folder / "adapter_config.json").exists():
        if not _hub.has_config(folder):
            raise ValueError(f"{where}: this is a PEFT adapter, not a whole model. Load it with models.load_adapter.")
        if not ignore_adapter:
            raise ValueError(
                f"{where}: the folder has both a model and a PEFT adapter, which may or may not be merged into it. "
                "Load it with models.load_adapter to apply the adapter, or give ignore_adapter=True."
            )
    return _hub.settings(_hub.needed(where, folder / "config.json"))
