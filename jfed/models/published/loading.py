"""Loads a pretrained transformer or ResNet from config.json and safetensors files, without PyTorch.

Notation: B examples of T tokens or patches, H the width, V tokens in the vocabulary.
"""

import dataclasses
import os
import re
from collections.abc import Callable
from pathlib import Path
from typing import Any

import jax
import jax.numpy as jnp
import numpy as np

from jfed import _hub, _machine, _validate, tree
from jfed.core import Tree
from jfed.models.published import _resnets, forward, kinds


@dataclasses.dataclass(frozen=True, eq=False, repr=False)
class Pretrained:
    """A published transformer; it stands wherever a `Model` does.

    Texts are tokens [B, T], padded at the end, or for pairs of texts `{"tokens", "types"}`, as `data.read_texts` makes
    them. Images are [B, height, width, 1 or 3], bytes or numbers in [0, 1]; the model resizes and normalises them.

    Attributes:
      init: (key) -> a copy of the published parameters; the key draws a new head.
      params: those that `pretrained` returned.
      architecture: sizes and settings, such as `layers`, `width` and `context`.
      name: as it was given to `pretrained`.
      folder: where its files are.
      config: the content of config.json.
      new: paths of the parameters that are drawn and not published.
      recompute: whether gradients compute each block again, instead of keeping its activations.
    """

    init: Callable
    params: Tree
    architecture: forward.Architecture
    name: str
    folder: Path
    config: dict[str, Any]
    new: tuple[str, ...]
    recompute: bool

    def __repr__(self) -> str:
        return f"Pretrained({self.name!r})"

    def apply(self, params: Tree, x: Tree, key: jax.Array | None = None) -> jax.Array:
        """Predicts logits of tokens [B, T, V] or classes [B, classes]; without a head it returns `features`."""
        if self.before_logits is not None:
            return forward.token_logits(*self.before_logits(params, x, key))
        last = forward.class_logits if self.architecture.head == "classes" else forward.features
        return last(self.architecture, params, self._blocks(params, x, key))

    def hidden(self, params: Tree, x: Tree) -> jax.Array:
        """Computes the last hidden states, [B, T, H]."""
        return forward.hidden(self.architecture, params, self._blocks(params, x, None).h)

    def features(self, params: Tree, x: Tree) -> jax.Array:
        """Computes the vector of each example that a classifier reads: [B, H], and [B, 2 H] for DINOv2."""
        return forward.features(self.architecture, params, self._blocks(params, x, None))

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
            raise ValueError(f"{self} has no head that jfed computes; load it with classes=, their number.")
        state = self._blocks(params, x, key)
        if self.architecture.head == "classes":
            features = forward.features(self.architecture, params, state)
            return features, forward.class_logits(self.architecture, params, state)
        logits = forward.token_logits(*forward.before_logits(self.architecture, params, state.h))
        return forward.hidden(self.architecture, params, state.h), logits

    def is_head(self, path: str) -> bool:
        """Whether the parameter at a path belongs to the head; a table that it shares with the embedding does not."""
        return path.startswith("head/")

    @property
    def before_logits(self) -> Callable | None:
        """`(params, x, key) -> (input of the last layer, that layer)` if the model predicts tokens, else None."""
        if self.architecture.head != "tokens":
            return None
        return lambda params, x, key: forward.before_logits(self.architecture, params, self._blocks(params, x, key).h)

    def _blocks(self, params: Tree, x: Tree, key: jax.Array | None) -> forward.Tokens:
        return forward.blocks(self.architecture, params, x, key, self.recompute)


def pretrained(
    name: str | os.PathLike,
    *,
    classes: int | None = None,
    dtype: Any = jnp.float32,
    dropout: float = 0.0,
    side: int | None = None,
    recompute: bool | None = None,
    revision: str | None = None,
) -> tuple[Any, Tree]:
    """Loads a pretrained transformer or ResNet, and returns `(model, params)`.

    It reads GPT-2, BERT, DistilBERT, RoBERTa, Llama, Mistral, Qwen2, ViT and DINOv2, each with the head for tokens or
    for the classes of an example that its files have. It needs `pip install "jfed[pretrained]"`.

    It also reads the ResNets of transformers, such as "microsoft/resnet-50", and timm's resnet18 to resnet152, such as
    "timm/resnet18.a1_in1k". These are a plain `Model` with the parameters of `resnet(stem="imagenet", norm="batch")`.
    Like ViT, they take bytes or numbers in [0, 1], and resize and normalise them.

    Args:
      name: on huggingface.co, such as "distilbert/distilgpt2", or a folder with config.json and model.safetensors.
        Downloads show their progress, and stay in the cache of `huggingface_hub`.
      classes: puts a new head for so many classes on the model; it is drawn as by `model.init(jax.random.key(0))`.
      dtype: of the published parameters and of activations, such as `jnp.bfloat16`. Norms, sums, logits and a head for
        classes are float32.
      dropout: the share of units that training drops in the embeddings and in each branch's output, or in a
        ResNet's features.
      side: in pixels, to which images are resized; by default the model's own. Fewer pixels take less time.
      recompute: gradients keep only the input of each block and compute the rest again, which takes more time and far
        less memory. By default transformers do so, and ResNets do not.
      revision: a branch, tag or commit on huggingface.co.

    Returns:
      The model, a `Pretrained` for a transformer and a `Model` for a ResNet, and its parameters.

    Raises:
      ValueError: if the model cannot be downloaded, is of another kind, or its files are damaged.
    """
    _validate.within("pretrained", "dropout", dropout, 0.0, 1.0, "0.0 is no dropout, a usual value 0.1")
    if recompute is not None:
        _validate.flags("pretrained", recompute=recompute)
    if classes is not None:
        _validate.whole_number("pretrained", "classes", classes, "leave it out to keep the published head", low=2)
    if dtype not in (jnp.float32, jnp.bfloat16, "float32", "bfloat16"):
        raise ValueError(f"pretrained(dtype={dtype!r}): take jnp.float32 or jnp.bfloat16.")
    where, folder = f"pretrained({str(name)!r})", _hub.folder("pretrained", name, _hub.SMALL_FILES, revision)
    if (folder / "adapter_config.json").exists() and not (folder / "config.json").exists():
        raise ValueError(f"{where}: this is an adapter, which jfed does not read; merge it, by models.save_pretrained.")
    config = _hub.settings(_hub.needed(where, folder / "config.json"))
    if _resnets.is_resnet(config):
        about = _resnets.described(where, config, _hub.settings(folder / "preprocessor_config.json"), side)
        stored = _stored(where, _hub.folder("pretrained", name, _hub.WEIGHTS, revision))
        options = {"classes": classes, "dtype": dtype, "dropout": dropout, "recompute": bool(recompute)}
        return _resnets.load(where, about, stored, **options)
    recompute = True if recompute is None else recompute
    architecture = _for_images(kinds.architecture_of(where, config), folder, side)  # before gigabytes are downloaded
    folder = _hub.folder("pretrained", name, _hub.WEIGHTS, revision)
    kind, stored = kinds.KINDS[config["model_type"]], _stored(where, folder)
    head = "classes" if classes else _head_of(kind, architecture, config, stored)
    architecture = architecture._replace(head=head, dropout=dropout)

    places = kinds.tensors(kind, architecture)
    if config.get("tie_word_embeddings", not architecture.rms):
        places.pop("head/out/embedding", None)
    published, new = _read(where, kind, architecture, places, stored, dtype, classes)

    def with_head(key: jax.Array) -> Tree:
        drawn = {
            path: 0.02 * path.endswith("kernel") * jax.random.normal(jax.random.fold_in(key, i), shape, jnp.float32)
            for i, (path, shape) in enumerate(new.items())
        }
        return tree.nested(published | drawn)

    def init(key: jax.Array) -> Tree:
        return jax.tree.map(jnp.copy, with_head(key))  # a run may give up the memory of its state

    params = with_head(jax.random.key(0))
    return Pretrained(init, params, architecture, str(name), folder, config, tuple(new), recompute), params


def _for_images(architecture: forward.Architecture, folder: Path, side: int | None) -> forward.Architecture:
    """Adds the size and the normalisation of images."""
    if not architecture.side:
        if side is not None:
            raise ValueError(f"pretrained(side={side}): this model reads texts and not images; leave it out.")
        return architecture
    settings = _hub.settings(folder / "preprocessor_config.json")
    if side is None:
        crop = settings.get("crop_size") or architecture.side
        side = crop["height"] if isinstance(crop, dict) else crop
    if not _validate.is_whole(side, 1) or side % architecture.patch:
        raise ValueError(f"pretrained(side={side}): it must be a multiple of a patch's {architecture.patch} pixels.")
    mean, deviation = (tuple(settings.get(name, [0.5] * 3)) for name in ("image_mean", "image_std"))
    return architecture._replace(side=side, mean=mean, deviation=deviation)


def _stored(where: str, folder: Path) -> dict[str, Callable[[], np.ndarray]]:
    """A function that reads each tensor of the files, by its name."""
    safetensors = _machine.optional("safetensors", _hub.EXTRA)
    index = _hub.settings(folder / "model.safetensors.index.json").get("weight_map", {})
    found = {}
    for file in sorted({Path(file).name for file in index.values()}) or ["model.safetensors"]:
        try:
            opened = safetensors.safe_open(_hub.needed(where, folder / file), "numpy")
        except safetensors.SafetensorError as error:
            cure = "fetch it again, in a clone by `git lfs pull`"
            raise ValueError(f"{folder / file}: is cut short or no safetensors file ({error}); {cure}.") from error
        for name in opened.keys():
            usual = re.sub(r"\.beta$", ".bias", re.sub(r"\.gamma$", ".weight", name))  # as older BERTs name norms
            found[usual] = lambda opened=opened, name=name: opened.get_tensor(name)
    return found  # type: ignore[return-value]


def _head_of(kind: kinds.Kind, architecture: forward.Architecture, config: dict[str, Any], stored: dict) -> str:
    """What the published model predicts."""
    if any(
        name.endswith(("SequenceClassification", "ImageClassification")) for name in config.get("architectures") or ()
    ):
        return "classes"
    return "tokens" if architecture.causal or kind.tokens.get("out/bias") in stored else "none"


def _read(
    where: str,
    kind: kinds.Kind,
    architecture: forward.Architecture,
    places: dict[str, kinds.Tensor],
    stored: dict[str, Callable[[], np.ndarray]],
    dtype: Any,
    classes: int | None,
) -> tuple[dict[str, jax.Array], dict[str, tuple[int, ...]]]:
    """Returns the published parameters and the shapes of new ones, by path."""
    stored = {name.removeprefix(kind.prefix): read for name, read in stored.items()}
    new: dict[str, tuple[int, ...]] = {}
    published, used = {}, set()
    inputs = architecture.width * (2 if architecture.pooled == "first and mean" else 1)
    for path, (name, turned, (part, parts)) in places.items():
        name, of_classes = name.removeprefix(kind.prefix), architecture.head == "classes" and path.startswith("head")
        if classes and of_classes and (path.startswith("head/out") or name not in stored):
            outputs = classes if path.startswith("head/out") else inputs
            new[path] = (inputs, outputs) if path.endswith("kernel") else (outputs,)
        elif name in stored:
            x = stored[name]()
            if turned:  # a patch's [H, 3, s, s] becomes [s s 3, H]
                x = (x.transpose(0, 2, 3, 1) if x.ndim == 4 else x).reshape(len(x), -1).T
            published[path] = jnp.asarray(np.split(x, parts, -1)[part].astype(np.float32 if of_classes else dtype))
            used.add(name)
        elif not path.endswith("bias"):
            raise ValueError(f"{where}: its files lack the tensor {name!r} that config.json implies; fetch them again.")
    in_blocks = {name for name in stored if name.startswith(kind.block.partition("{")[0])}
    if left := [name for name in in_blocks - used if not name.endswith((".attn.bias", ".masked_bias", ".inv_freq"))]:
        raise ValueError(
            f"{where}: its tensor {min(left)!r} is no part of the model that config.json describes; take another model."
        )
    return published, new
