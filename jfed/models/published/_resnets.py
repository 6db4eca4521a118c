"""Loads pretrained ResNets from the files of timm, whose names are torchvision's, and of transformers."""

import math
import re
from collections.abc import Callable
from typing import Any, NamedTuple

import jax
import jax.numpy as jnp
import numpy as np

from jfed import tree
from jfed._base import _validate
from jfed.core import Tree
from jfed.models import layers
from jfed.models.interface import Model, classifier
from jfed.models.published import _images
from jfed.models.published._weights import Stored
from jfed.models.vision import _residual, _units
from jfed.models.vision._residual import Design
from jfed.statistics import Running

Config = dict[str, Any]

_BATCH_NORM = _units.Norm("batch", None)
_MOST_BLOCKS = 1000
_OF_TIMM = {f"resnet{depth}": _residual.DESIGNS[depth] for depth in (18, 34, 50, 101, 152)}
_FIXED = {  # settings of transformers that jfed computes only at these values
    "hidden_act": "relu",
    "num_channels": 3,
    "downsample_in_first_stage": False,
    "downsample_in_bottleneck": False,
}
_TENSORS = {"kernel": "weight", "scale": "weight", "bias": "bias", "mean": "running_mean", "var": "running_var"}


class Described(NamedTuple):
    """What the small files of a ResNet say."""

    design: Design
    layer_name: Callable[[str], str]  # jfed's path of a layer -> its name in the weights
    side: int
    mean: tuple[float, ...]
    deviation: tuple[float, ...]


def is_resnet(config: Config) -> bool:
    """Whether config.json is that of transformers' ResNet, or of any model of timm."""
    return config.get("model_type") == "resnet" or ("architecture" in config and "pretrained_cfg" in config)


def described(where: str, config: Config, preprocessor: Config, side: int | None) -> Described:
    """Reads the settings of a ResNet.

    Args:
      where: the user's call, for errors.
      config: the content of config.json.
      preprocessor: that of preprocessor_config.json, which timm's models do not have.
      side: to which the user wants images resized, or None for the model's own.

    Raises:
      ValueError: for a model that jfed would compute wrongly.
    """
    if side is not None:
        _validate.at_least_one("pretrained", "side", side, "it is the image size in pixels, such as 224")
    try:
        found = _of_transformers(config, preprocessor) if config.get("model_type") == "resnet" else _of_timm(config)
        numbers = *found.design.blocks, *found.design.channels, found.design.first_channels, found.side
        if not all(_validate.is_whole(number, 1) for number in numbers):
            raise TypeError(f"sizes {numbers}")
        if sum(found.design.blocks) > _MOST_BLOCKS:
            raise ValueError(f"a ResNet with more than {_MOST_BLOCKS} blocks")
    except ValueError as error:
        raise ValueError(
            f"{where}: jfed does not support {error}. Use a standard ResNet, such as timm/resnet18.a1_in1k."
        ) from None
    except (KeyError, TypeError) as error:
        raise ValueError(
            f"{where}: the model's configuration files lack a setting or have a wrong one ({error}). Download the "
            "model again."
        ) from None
    return found if side is None else found._replace(side=side)


def _of_timm(config: Config) -> Described:
    if config["architecture"] not in _OF_TIMM:
        raise ValueError(f"timm's {config['architecture']!r:.40}, only its {', '.join(_OF_TIMM)}")
    if config.get("model_args") or config.get("global_pool", "avg") != "avg":
        raise ValueError(f"model_args={config.get('model_args')!r:.60}, global_pool={config.get('global_pool')!r:.20}")
    design, settings = _OF_TIMM[config["architecture"]]._replace(stem="imagenet"), config["pretrained_cfg"]
    return Described(design, _in_timm, settings["input_size"][-1], tuple(settings["mean"]), tuple(settings["std"]))


def _of_transformers(config: Config, preprocessor: Config) -> Described:
    for name, value in _FIXED.items():
        if config.get(name, value) != value:
            raise ValueError(f"{name}={config[name]!r:.40}")
    blocks, channels = tuple(config["depths"]), tuple(config["hidden_sizes"])
    if len(blocks) != len(channels) or not blocks:
        raise TypeError("depths and hidden_sizes")
    bottleneck = {"basic": False, "bottleneck": True}[config.get("layer_type", "bottleneck")]
    design = Design(blocks, channels, config["embedding_size"], bottleneck, stem="imagenet")
    size = preprocessor.get("size", 224)
    side: Any = size.get("shortest_edge", size.get("height")) if isinstance(size, dict) else size
    return Described(design, _in_transformers, side, *_images.normalisation(preprocessor))


def _in_timm(layer: str) -> str:
    if layer == "head":
        return "fc"
    is_conv = layer.endswith("/conv")
    if layer.startswith("stem/"):
        return "conv1" if is_conv else "bn1"
    stage, block, *unit = map(int, re.findall(r"\d+", layer))
    last = f"{'conv' if is_conv else 'bn'}{unit[0] + 1}" if unit else f"downsample.{0 if is_conv else 1}"
    return f"layer{stage + 1}.{block}.{last}"


def _in_transformers(layer: str) -> str:
    if layer == "head":
        return "classifier.1"
    last = "convolution" if layer.endswith("/conv") else "normalization"
    if layer.startswith("stem/"):
        return f"embedder.embedder.{last}"
    stage, block, *unit = map(int, re.findall(r"\d+", layer))
    return f"encoder.stages.{stage}.layers.{block}.{f'layer.{unit[0]}' if unit else 'shortcut'}.{last}"


def load(
    where: str,
    about: Described,
    stored: dict[str, Stored],
    *,
    classes: int | None,
    dtype: Any,
    dropout: float,
    recompute: bool,
) -> tuple[Model, Tree]:
    """Makes the model and its parameters.

    Args:
      where: the user's call, for errors.
      about: the model's settings.
      stored: the tensors of the files, by name.
      classes: of a new head, or None for the published one.
      dtype: of the kernels and activations.
      dropout: of the features, in training.
      recompute: whether gradients compute each block again.

    Returns:
      `(model, params)`.
    """
    stored = {name.removeprefix("resnet."): tensor for name, tensor in stored.items()}
    head_bias = f"{about.layer_name('head')}.bias"
    if classes is None and head_bias not in stored:
        raise ValueError(
            f"{where}: the model's files contain no classification head. To add a new head, load it with classes= set "
            "to the number of classes."
        )
    layout = _residual.layout(about.design, _BATCH_NORM, 3, classes or stored[head_bias].shape[0])
    published = _read(where, about, stored, layout, dtype, without_head=classes is not None)

    def init(key: jax.Array) -> Tree:
        copies = jax.tree.map(jnp.array, published)  # a run may give up the memory of its state
        return copies if classes is None else copies | {"head": _new_head(key, about.design.channels[-1], classes)}

    def features_and_logits(
        params: Tree, x: jax.Array, key: jax.Array | None, real: jax.Array | None = None
    ) -> tuple[jax.Array, jax.Array]:
        x = _images.normalised_images(x, about.side, about.mean, about.deviation)
        x = x.astype(params["stem"]["conv"]["kernel"].dtype)
        mode = _units.mode_of(_BATCH_NORM, key, real)
        features = tree.wide(_residual.features(about.design, mode, params, x, recompute=recompute))
        features = layers.dropout(key, dropout, features)
        return features, layers.dense(params["head"], features)

    model = classifier(init, features_and_logits, head="head")
    return model._replace(normalises_images=True), init(jax.random.key(0))


def _new_head(key: jax.Array, inputs: int, classes: int) -> Tree:
    """Draws a kernel as PyTorch's dense layers do; the bias is zero."""
    bound = 1 / math.sqrt(inputs)
    kernel = jax.random.uniform(key, (inputs, classes), jnp.float32, -bound, bound)
    return {"bias": jnp.zeros(classes, jnp.float32), "kernel": kernel}


def _read(
    where: str,
    about: Described,
    stored: dict[str, Stored],
    layout: Tree,
    dtype: Any,
    *,
    without_head: bool,
) -> Tree:
    """Returns the published parameters in the structure of the layout, as arrays of numpy."""
    head = f"{about.layer_name('head')}."
    unread = {name for name in stored if not name.endswith("num_batches_tracked") and not name.startswith(head)}
    found = {}
    for path, node in tree.by_path(layout, lambda node: isinstance(node, Running | _units.Initial)).items():
        layer, _, leaf = path.rpartition("/")
        if layer == "head" and without_head:
            continue
        name, is_statistic = f"{about.layer_name(layer)}.{_TENSORS[leaf]}", isinstance(node, Running)
        if name not in stored:
            raise ValueError(
                f"{where}: the weight files lack the tensor {name!r}, which config.json requires. Download the model "
                "again."
            )
        x = stored[name].read()
        x = x.transpose(2, 3, 1, 0) if x.ndim == 4 else x.T
        if x.shape != (node.value if is_statistic else node).shape:
            raise ValueError(
                f"{where}: the tensor {name!r} in the weight files has another shape than config.json implies. "
                "Download the weights and config.json again."
            )
        x = np.ascontiguousarray(x, dtype if x.ndim == 4 else np.float32)
        found[path] = Running(x) if is_statistic else x
        unread.discard(name)
    if unread:
        raise ValueError(
            f"{where}: the weight files contain the tensor {min(unread)!r}, which is not part of the architecture in "
            "config.json. jfed cannot load this variant, so use another model."
        )
    return tree.nested(found)
