"""The model of a comparison: made from its name and the sizes of the data, with its loss and metrics.

Notation: E examples, B examples in a batch.
"""

import dataclasses
import enum
import inspect
import math
import os
import re
from collections.abc import Callable, Mapping, Sequence
from typing import Any, NamedTuple

import jax
import jax.numpy as jnp
import numpy as np

from jfed import messages, models
from jfed._base import _marks, _unread, _validate
from jfed._host import _stopwatch, _torch
from jfed._training._linked import store_of
from jfed.core import Population, Tree
from jfed.data._checks import owned_rows
from jfed.experiment import _spelling, registry
from jfed.experiment._by_name import Values
from jfed.experiment._workloads import parties
from jfed.experiment._workloads.clients import examples_of
from jfed.experiment._workloads.data import flax, frames, pretrained, pytorch
from jfed.graphs.networks import parts_of
from jfed.models._inner import methods
from jfed.models.images import conv_net
from jfed.models.inputs import normalises_itself, scales_bytes
from jfed.models.interface import as_model, with_head
from jfed.models.pytorch import origin_of

_CHUNK = 2**22  # numbers that become floats at once
_FOR_ALL_LABELS = (  # with a logit for the test labels too; other models keep the shapes that their folders have
    *(models.resnet10, models.resnet18, models.resnet20, models.resnet32, models.resnet34, models.resnet50),
    *(models.resnet56, models.vgg11, models.vgg16, models.pfllib_cnn, models.tff_cnn, models.lenet5),
    *(
        models.fedproto_cnn,
        models.heterofl_cnn,
        models.mobilenet_v2,
        models.vit,
        models.from_timm,
        models.from_torchvision,
    ),
)

_SEVERAL = "several"  # the `dtype` of inputs that are a tuple, list or dict of arrays, and so have no one shape

USUAL: dict[Callable, Values] = {models.transformer: {"width": 64, "layers": 2, "heads": 4}}
"""Values for the arguments of models that have no default."""


UNSCALED = [0.0, 1.0]
"""The `targets` of a model whose outputs only take the shape of the labels."""


class Task(enum.Enum):
    """What a model predicts."""

    CLASSES = enum.auto()  # also if the user's loss and metrics decide it
    LABELS = enum.auto()  # of 0 and 1, with a logit for each
    NUMBERS = enum.auto()
    ZEROS_AND_ONES = enum.auto()  # as numbers, whose predictions may be the logits of a user's binary loss

    @property
    def is_regression(self) -> bool:
        """Whether the labels are numbers to predict."""
        return self in (Task.NUMBERS, Task.ZEROS_AND_ONES)


class Blueprint(NamedTuple):
    """All that makes the model of a workload, as JSON can hold it, so that `load_model` needs no data."""

    name: str | None = None  # None if the user gives the model
    shape: Sequence[int] = ()  # of one input
    outputs: int = 0
    vocabulary: int | None = None  # if inputs are integers
    of_images: bool = False  # whether inputs are the bytes of a `data.Images`
    inputs: Sequence[Sequence[float]] | None = None  # mean and deviation by channel, if the model standardises
    targets: Sequence[float] | None = None  # mean and deviation, if the model predicts standardised numbers
    target_shape: Sequence[int] = ()
    precision: str = "float32"  # of `models.mixed_precision`
    remat: bool = False
    dtype: str = "float32"  # of the inputs
    pool: str | None = None  # of a graph neural network by name, if the examples are whole graphs
    # Training applies the following to the data or in the loss, and a kept model applies them itself.
    dimension: int | None = None  # of the linear model of a problem
    features: Mapping[str, Any] | None = None  # the `graph_features.Preparation` of a graph
    classes: Sequence[int] | None = None  # those of all tasks, if the model has logits for others too
    of_corpus: bool = False  # whether it is a language model
    lora: int | None = None  # the rank
    parties: Sequence[Any] | None = None  # the fields of `parties.Parties`, if the model does not pool all features


def blueprint(model: Any, train: Tree, test: Any, *, of_images: bool = False, regression: bool = False) -> Blueprint:
    """Measures the data for the model that `model` is or names.

    Args:
      model: a model, or the name of one.
      train: examples or a `Population`.
      test: the same, or a share.
      of_images: whether they are those of a `data.Images`.
      regression: whether the labels are numbers to predict.

    Returns:
      The blueprint, for `built`.
    """
    examples, tested = examples_of(train), examples_of(test)
    if (store := store_of(examples)) is not None:
        return _for_graph(model, store, examples["y"], regression=regression)
    if pytorch.is_model(model) or flax.is_module(model):
        if not isinstance(examples, Mapping) or not all(hasattr(examples.get(name), "shape") for name in "xy"):
            adapter = "from_nnx or from_linen" if flax.is_module(model) else "from_torch"
            has = _validate.shown(list(examples)) if isinstance(examples, Mapping) else f"a {type(examples).__name__}"
            if isinstance(examples, Mapping) and {"x", "y"} <= examples.keys():
                name = "y" if hasattr(examples["x"], "shape") else "x"
                has = f"a {type(examples[name]).__name__} as {name!r}"
            raise ValueError(
                "compare(train): to convert a Flax or PyTorch module, compare needs examples in a dict with the arrays "
                f"'x' and 'y', but got {has}. Give one array as 'x' and one as 'y', or convert the module yourself "
                f"with models.{adapter}."
            )
        x, y = frames.numbers(examples["x"]), examples["y"]
        plan = Blueprint(None, x.shape[1:], dtype=x.dtype.name)
        if regression:
            return plan._replace(outputs=math.prod(y.shape[1:]), targets=UNSCALED, target_shape=y.shape[1:])
        return plan._replace(outputs=int(np.max(y)) + 1)
    if not isinstance(model, str):
        return Blueprint()
    if not isinstance(examples, Mapping) or not {"x", "y"} <= examples.keys():
        raise ValueError(
            f"compare(train): the model {model!r} needs examples of the form "
            "{'x': inputs, 'y': labels}. Give the examples in that form, or give your own models.Model, loss and "
            "metrics."
        )
    x, y = frames.numbers(examples["x"]), examples["y"]
    has_several = isinstance(x, tuple | list | Mapping)
    if has_several:
        plan = Blueprint(model, dtype=_SEVERAL)
    else:
        plan = Blueprint(model, x.shape[1:], of_images=of_images, dtype=x.dtype.name)
    if regression:
        return _for_numbers(plan, y)
    classes = int(np.max(y)) + 1
    is_released_shape = not of_images and registry.found("model", model).function not in _FOR_ALL_LABELS
    if isinstance(tested, Mapping) and "y" in tested and not is_released_shape:
        classes = max(classes, int(np.max(tested["y"])) + 1)
    are_tokens = not has_several and np.issubdtype(x.dtype, np.integer)
    vocabulary = max(classes, int(np.max(x)) + 1) if are_tokens else None
    return plan._replace(outputs=classes, vocabulary=vocabulary)


def for_corpus(model: Any, length: int, vocabulary: int) -> Blueprint:
    """The blueprint of a language model, which by default is jfed's transformer."""
    model = "transformer" if model is None else model
    name = os.fspath(model) if isinstance(model, str | os.PathLike) else None
    return Blueprint(name, (length,), vocabulary, vocabulary, dtype="int32", of_corpus=True)


def target_moments(y: Any) -> list[float]:
    """The mean and the deviation of some labels."""
    return [float(np.mean(y, dtype=float)), float(np.std(y, dtype=float)) or 1.0]


def _for_numbers(plan: Blueprint, y: Any) -> Blueprint:
    return plan._replace(outputs=math.prod(y.shape[1:]), targets=target_moments(y), target_shape=y.shape[1:])


def _for_graph(model: Any, store: Any, y: Any, *, regression: bool) -> Blueprint:
    plan, graph = Blueprint(), store.graph
    if isinstance(model, str):
        plan = Blueprint(model, graph.x.shape[1:], pool=None if graph.graph_of is None else "sum")
        plan = _for_numbers(plan, y) if regression else plan._replace(outputs=store.outputs)
    parts_of("compare", _named(model, plan) if plan.name else model)
    return plan


def built(
    plan: Blueprint,
    own_model: Any = None,
    converted: dict | None = None,
    *,
    is_split: bool = False,
    is_dry: bool = False,
) -> Any:
    """Makes the model of a blueprint.

    Args:
      plan: the blueprint.
      own_model: the user's model, if the blueprint names none.
      converted: keeps models from PyTorch for the next call, since their graphs take seconds to export.
      is_split: whether only `on_mesh` will run it, so that its frozen matrices can stay in their files.
      is_dry: whether nothing will run it.

    Returns:
      The model, with its precision and standardisation.
    """
    converted = {} if converted is None else converted
    key = plan.name or id(own_model), tuple(plan.shape), plan.dtype, plan.outputs, plan.vocabulary, str(plan.parties)
    with _stopwatch.doing("converting"):
        model = converted[key] if key in converted else _plain(plan, own_model)
    if origin_of(model) is not None or flax.is_module(own_model) or plan.of_corpus:
        converted[key] = model
    if not hasattr(model, "init"):
        raise ValueError(
            f"compare(model): a {type(model).__name__} is not a jfed model. Give a name such as 'two_nn', or convert "
            "the model with models.from_nnx, from_linen, from_equinox, from_torch or from_pair."
        )
    if plan.lora is not None:
        if isinstance(model, models.Pretrained) and "params" not in vars(model):  # none are loaded or drawn yet
            model = _with_unread_params(model, is_split=is_split, is_dry=is_dry)
        frozen = model.params if isinstance(model, models.Pretrained) else model.init(jax.random.key(0))
        model = models.lora(model, frozen, rank=plan.lora, alpha=2.0 * plan.lora)
    model = models.mixed_precision(model, plan.precision)
    if plan.remat:
        model = models.rematerialised(model)
    if plan.targets is not None:
        model = _predicting(model, plan.targets, tuple(plan.target_shape))
    if plan.inputs is not None:
        return models.standardised(model, *(np.asarray(x, np.float32) for x in plan.inputs))
    if plan.of_images and not normalises_itself(model):
        return models.standardised(model, 0.0, 1.0)  # not all models divide bytes by 255
    return model


def _with_unread_params(model: models.Pretrained, *, is_split: bool, is_dry: bool) -> models.Pretrained:
    """Leaves the matrices of a frozen model in their files where that can be; a dry run draws none either."""
    params = _unread.matrices_of(model.init) if is_split or is_dry else None
    if params is None and is_dry:
        shapes = jax.eval_shape(model.init, jax.random.key(0))
        params = jax.tree.map(lambda x: _unread.Unread(x.shape, x.dtype, lambda: np.zeros(x.shape, x.dtype)), shapes)
    return model if params is None else dataclasses.replace(model, params=params)


def usual_name(train: Tree) -> str:
    """The model of a comparison that names none: for a label at each position a recurrent one."""
    y = examples_of(train)["y"]
    x = frames.numbers(examples_of(train).get("x"))
    are_tokens = getattr(x, "ndim", 0) == 2 and np.issubdtype(x.dtype, np.integer)
    return "char_gru:8,128" if are_tokens and y.ndim > 1 and np.issubdtype(y.dtype, np.integer) else "two_nn"


def note_bytes(model: Any, train: Tree) -> None:
    """Says so if a user's model gets images as bytes; one that expects [0, 1] would train badly without an error."""
    examples = examples_of(train)
    x: Any = examples.get("x") if isinstance(examples, Mapping) else None
    if getattr(x, "ndim", 0) == 4 and x.dtype == np.uint8 and not scales_bytes(model):
        messages.note(
            "The model gets the images as bytes from 0 to 255. Unless the model scales them itself, give "
            "standardise=True, or wrap it as models.standardised(model, 0.0, 1.0) to scale them to [0, 1]."
        )


def is_regression(train: Tree, *, has_loss: bool) -> bool:
    """Whether the labels are numbers to predict; without a loss of the user's, they must not look like classes."""
    examples = examples_of(train)
    y: Any = examples.get("y") if isinstance(examples, Mapping) else None
    if not hasattr(y, "dtype") or not jnp.issubdtype(y.dtype, jnp.floating):
        return False
    if store_of(examples) is not None:  # the classes of a graph are integers
        return True
    y = np.asarray(y, float)
    are_soft_labels = y.ndim > 1 and y.shape[-1] > 1 and y.min() >= 0 and np.allclose(y.sum(-1), 1, atol=1e-3)
    return has_loss or (bool(np.any(y % 1)) and not are_soft_labels)


def regression_loss(model: Any, plan: Blueprint) -> Callable:
    """The squared error; in units of the labels' variance if the model has a name, so that usual rates fit."""
    squared_error = models.squared_error(model)
    if plan.targets is None:
        return squared_error
    variance = plan.targets[1] ** 2

    def loss_fn(params: Tree, batch: Tree, key: jax.Array | None = None, real: jax.Array | None = None) -> jax.Array:
        mask = {"real": real} if _validate.takes(squared_error, "real") else {}
        return squared_error(params, batch, key, **mask) / variance

    def plain_loss_fn(params: Tree, batch: Tree, key: jax.Array | None = None) -> jax.Array:
        return loss_fn(params, batch, key)

    _marks.carry(squared_error, plain_loss_fn, "independent")
    return loss_fn if _validate.takes(squared_error, "real") else plain_loss_fn


def regression_metrics(model: Any, loss: Callable) -> Callable:
    """The loss on test examples and, if predictions have the shape of the labels, their squared and absolute error."""

    def metrics_fn(params: Tree, batch: Tree, real: jax.Array) -> dict[str, Any]:
        value = loss(params, batch, None, **({"real": real} if _validate.takes(loss, "real") else {}))
        results = {"loss": value if isinstance(value, tuple) else (value, 1.0)}
        predictions = model.apply(params, batch["x"])
        if getattr(predictions, "shape", None) != batch["y"].shape:
            return results
        error = (predictions.astype(float) - batch["y"]).reshape(len(predictions), -1)
        return results | {"mse": (jnp.mean(error**2, 1), 1.0), "mae": (jnp.mean(jnp.abs(error), 1), 1.0)}

    return metrics_fn


def moments(train: Tree, *, of_windows: bool = False) -> tuple[np.ndarray, np.ndarray]:
    """Computes the mean and the standard deviation of each channel, of bytes on the scale [0, 1].

    The channels of images [E, H, W, C] and of features [E, C] are the last axis; grey images [E, H, W] have one,
    unlike windows of a series [E, T, C]. A constant channel gets the deviation 1.
    """
    x = _inputs(train)
    rows = owned_rows("compare", train)[1] if isinstance(train, Population) else np.arange(len(x))
    channels = 1 if x.ndim in (1, 3) and not of_windows else x.shape[-1]
    origin = x[rows[0]].reshape(-1, channels).mean(0, dtype=float)  # squares far from the mean would cancel
    origins = np.resize(origin, x[0].size)
    sums = np.zeros((2, origins.size))
    step = max(1, _CHUNK // origins.size)
    for first in range(0, len(rows), step):
        centred = x[rows[first : first + step]].reshape(-1, origins.size) - origins
        sums += centred.sum(0), np.square(centred).sum(0)
    offset, square = sums.reshape(2, -1, channels).mean(1) / len(rows)
    if not np.isfinite(square).all():
        raise ValueError(
            "compare(standardise=True): the inputs contain NaN or infinity, so they have no mean. Replace these values "
            "first."
        )
    scale = 255 if x.dtype == np.uint8 else 1
    deviation = np.sqrt(np.maximum(square - offset**2, 0))
    is_constant = deviation <= 1e-7 * np.abs(origin)
    mean, deviation = (origin + offset) / scale, np.where(is_constant, 1, deviation / scale)
    return mean.astype(np.float32), deviation.astype(np.float32)


def _inputs(train: Tree) -> np.ndarray:
    examples = examples_of(train)
    x: Any = frames.numbers(examples.get("x")) if isinstance(examples, Mapping) else None
    if hasattr(x, "dtype") and (jnp.issubdtype(x.dtype, jnp.floating) or (x.dtype == np.uint8 and x.ndim > 2)):
        return np.asarray(x)
    raise ValueError(
        "compare(standardise=True): only an array 'x' of floats or of uint8 images can be standardised. Convert 'x' to "
        "floats, or leave out standardise."
    )


def _plain(plan: Blueprint, own_model: Any) -> Any:
    if plan.parties is not None:

        def network_of(features: int, outputs: int) -> Any:
            return _plain(plan._replace(parties=None, shape=(features,), outputs=outputs), None)

        return parties.model_of(parties.Parties(*plan.parties), plan.outputs, network_of)
    if plan.of_corpus and pretrained.is_untrained(plan.name):
        return pretrained.untrained(str(plan.name), plan.outputs, plan.shape[0])
    if plan.name is not None:
        return (
            pretrained.loaded(plan.name)
            if plan.of_corpus and pretrained.is_name(plan.name)
            else _named(plan.name, plan)
        )
    if (
        plan.of_corpus
        and (inspect.isclass(own_model) or inspect.isfunction(own_model))
        and not pytorch.is_model(own_model)
    ):
        own_model = registry.made("model", own_model, _sizes(plan))
    if flax.is_module(own_model):
        return flax.converted(own_model, plan.shape, plan.dtype, plan.outputs)
    if not pytorch.is_model(own_model):
        return own_model
    module = own_model if _torch.is_a(own_model, "nn.Module") else registry.maker("model", own_model, _sizes(plan))
    return pytorch.converted(module, plan.shape, plan.dtype, plan.outputs)


def _named(name: str, plan: Blueprint) -> models.Model:
    projection = re.fullmatch(r"(.+)[:,] *projection=(\d+)", name)
    if projection and not _spelling.is_own(name):  # a user's function may have such an argument itself
        return models.projected(_named(projection[1], plan), int(projection[2]))
    if plan.dtype == _SEVERAL:
        return _for_several_inputs(name, plan)
    function, unnamed, named = registry.found("model", name)
    shape: Any = tuple(plan.shape)
    features = math.prod(shape)
    is_other_image = plan.of_images or (len(shape) == 3 and shape != (28, 28, 1))
    if is_other_image and function is models.fedavg_cnn and not unnamed and not named:
        return conv_net(shape, (32, 64), (512,), plan.outputs, groups=None)  # its layers, for images of any shape
    if function is models.mlp:
        if named or not all(map(_validate.is_whole, unnamed)):
            raise ValueError(
                f"compare(model={name!r}): mlp takes only the sizes of its hidden layers, as whole numbers without "
                "argument names. Write them as in mlp:64,32."
            )
        return models.mlp(features, *(unnamed or [64]), plan.outputs)
    make = registry.maker("model", name, _sizes(plan) | USUAL.get(function, {}))
    model: Any = function if pytorch.is_module(function) else make()
    if flax.is_module(model):
        return flax.converted(model, shape, plan.dtype, plan.outputs)
    if _torch.is_a(function, "nn.Module"):  # the file has made it
        make = function
    return pytorch.converted(make, shape, plan.dtype, plan.outputs) if pytorch.is_module(model) else model


def _for_several_inputs(name: str, plan: Blueprint) -> models.Model:
    """The model that a user's function makes; the data tell it only the number of its outputs."""
    if not _spelling.is_own(name):
        raise ValueError(
            f"compare(model={name!r}): it takes one array, but the examples' 'x' has several inputs. Concatenate the "
            "inputs into one array, or give a model of your own, as in mine.py:net."
        )
    function = registry.found("model", name).function
    sizes = {"num_classes": plan.outputs}
    model: Any = function if pytorch.is_module(function) else registry.made("model", name, sizes)
    if flax.is_module(model) or pytorch.is_module(model):
        adapter = "from_nnx or from_linen" if flax.is_module(model) else "from_torch"
        raise ValueError(
            f"compare(model={name!r}): compare converts a Flax or PyTorch module only if 'x' is one array, but 'x' has "
            f"several inputs. Name a function that builds the module and converts it by models.{adapter}."
        )
    return model


def _sizes(plan: Blueprint) -> Values:
    """What the function or class of a model may ask for."""
    shape = tuple(plan.shape)
    sizes: Values = {"num_features": math.prod(shape), "num_classes": plan.outputs, "image_shape": shape}
    sizes |= {"pool": plan.pool} if plan.pool else {}
    sizes |= {"vocab_size": plan.vocabulary, "block_size": shape[0]} if plan.of_corpus else {}
    return sizes if plan.vocabulary is None else sizes | {"vocabulary_size": plan.vocabulary, "context": shape[0]}


def _predicting(model: models.Model, targets: Sequence[float], shape: tuple[int, ...]) -> models.Model:
    """A model whose outputs are scaled to the mean and the deviation of the labels, and have their shape."""
    mean, deviation = targets

    def apply_to_real_fn(
        params: Tree, x: jax.Array, key: jax.Array | None = None, real: jax.Array | None = None
    ) -> jax.Array:
        mask = {"real": real} if _validate.takes(model.apply, "real") else {}
        outputs = model.apply(params, x, key, **mask)
        return mean + deviation * outputs.reshape(jax.tree.leaves(x)[0].shape[0], *shape)

    def apply_fn(params: Tree, x: jax.Array, key: jax.Array | None = None) -> jax.Array:
        return apply_to_real_fn(params, x, key)

    def features_and_predictions(
        params: Tree, x: jax.Array, key: jax.Array | None, real: jax.Array | None = None
    ) -> tuple[jax.Array, jax.Array]:
        features, outputs = model.features_and_logits(params, x, key, real)
        return features, mean + deviation * outputs.reshape(jax.tree.leaves(x)[0].shape[0], *shape)

    def call_fn(params: Tree, request: methods.Request, key: jax.Array | None, real: jax.Array | None) -> Tree:
        if request.function is not None:  # it sees the module's own outputs, so the labels get their scale
            trained, sent, context, others, extras = request.args
            others = others | {"y": (others["y"] - mean) / deviation} if "y" in others else others
            request = request._replace(args=(trained, sent, context, others, extras))
        return methods.call(inner, params, request, key, real)

    _marks.carry(model.apply, apply_fn, "independent")
    inner = as_model(model)
    scaled = models.Model(
        model.init,
        apply_to_real_fn if _validate.takes(model.apply, "real") else apply_fn,
        methods=call_fn,
        units=inner.units,
        converted=inner.converted,
        graph_parts=inner.graph_parts,
        members=inner.members,
    )
    return scaled if inner.head_path is None else with_head(scaled, features_and_predictions, inner.head_path)
