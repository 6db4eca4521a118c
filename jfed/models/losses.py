"""Losses and metrics per example, without a mean over the batch.

A loss is a vector with one number per example. The mean is taken later, so that masks, weights and
clients of different sizes stay exact. A metric is a pair (total, count) for each example, so that the
average over any subset is `sum(total) / sum(count)`.

Notation: B examples in a batch, T positions in a sequence, V classes or tokens.
"""

import dataclasses
import functools
import types
from collections.abc import Callable
from typing import Any

import jax
import jax.numpy as jnp

from jfed._base import _marks, _origins, _tracing
from jfed._base._validate import parts, takes
from jfed._programs import _nan
from jfed._training import _labels
from jfed.core import Tree
from jfed.models import _last_layer, _vocabulary
from jfed.models._attention import of_jax
from jfed.models._inner import auxiliary
from jfed.models._vocabulary import Logits
from jfed.models.parts import AnyModel
from jfed.models.published.loading import Pretrained
from jfed.tree import wide

PADDING = _labels.PADDING
"""The label of a padding position in a sequence, which has no loss, no metric and no gradient."""

NO_LABEL = _labels.NO_LABEL
"""The label of any prediction without loss, metric and gradient, as in PyTorch."""


@_origins.recorded
def cross_entropy(model: AnyModel) -> Callable:
    """Makes the softmax cross-entropy loss of a model, in nats: `loss(params, batch, key=None) -> [B]` float32.

    `batch["y"]` is integer, [B] for logits [B, V], or [B, T] for logits [B, T, V]. A sequence's loss is the mean over
    its labelled positions; an example without labelled positions has loss 0, and still counts in the mean of its batch.
    To average over the labelled examples of [B] alone, as `metrics` do, train with a loss that returns the pair
    `(loss(params, batch, key), (batch["y"] >= 0).astype(float))`.

    For a pretrained head for question answering, "y" is [B, 2]: the positions of the answer's first and last token.

    | label | in [B, T] | in [B] |
    |---|---|---|
    | 0 to V - 1 | class | class |
    | -1 | padding, ignored | no label; an error if the labels of two classes are -1 and 1 |
    | -100 | ignored | no label |
    | any other | no class | no class |

    A label that is no class is an error. A compiled program cannot raise one: there the example's loss, and every
    gradient through it, is NaN, so that no model silently trains on a wrong class. `data.population` with
    `num_classes=` finds such labels beforehand, and `run.scan_rounds`, `run.iterate` and `run.evaluate` refuse labels
    of V or more when they compile.

    The loss passes `key` on to `model.apply`; None means evaluation. If `model.apply` has an argument `real`, so has
    the loss, after `key`: [B] bool, False for padding rows of a short batch. With a key, the auxiliary losses that a
    flax module sows are added to the loss of every example.

    If a batch of sequences has 2^24 logits or more, over at least 8,192 tokens, the loss goes through the vocabulary in
    chunks and never holds them all. That needs a model which ends in a dense layer. `parallel.on_mesh` computes them at
    once on an accelerator that has room for them.

    >>> from jfed.models.model import from_pair
    >>> loss = jax.jit(cross_entropy(from_pair(lambda key: (), lambda params, x: x)))
    >>> print(loss((), {"x": jnp.zeros((4, 4)), "y": jnp.array([2, -100, -1, 4])}).round(3))
    [1.386 0.    0.      nan]
    """

    def per_example(logits: Tree, y: jax.Array) -> jax.Array:
        return cross_entropy_of(logits, y)

    per_example.takes_last_layer = True  # type: ignore[attr-defined]
    return _loss(_without_logits(model), per_example)


def cross_entropy_of(logits: jax.Array, y: jax.Array) -> jax.Array:
    """Computes the cross-entropy of each example, [B], from logits; shapes and labels are those of `cross_entropy`.

    >>> print(cross_entropy_of(jnp.zeros((2, 4)), jnp.array([2, -100])).round(3))
    [1.386 0.   ]
    """
    nll, _, valid = _score("cross_entropy", logits, y)
    return _per_example(nll) / jnp.maximum(_per_example(valid), 1.0)


def metrics(model: AnyModel) -> Callable:
    """Makes loss and accuracy metrics for a classifier: `fn(params, batch) -> {"loss": pair, "accuracy": pair}`.

    A pair is `(total [B], count [B])`, float32: the sum over an example's predictions, and their number (1
    for an image, the labelled positions of a sequence). Labels are as in `cross_entropy`; where the loss is
    NaN, so are the totals of the example. The model is evaluated without a key.

    A network that `vertical.split` cuts between parties takes their leaves from the batch, and "present".

    >>> from jfed.models.model import from_pair
    >>> fn = jax.jit(metrics(from_pair(lambda key: (), lambda params, x: x)))
    >>> total, count = fn((), {"x": jnp.eye(3)[None], "y": jnp.array([[0, 2, -1]])})["accuracy"]
    >>> print(total, count)
    [1.] [2.]
    """
    parts("metrics", model=model)
    return _Metrics(model)


@dataclasses.dataclass(frozen=True)
class _Metrics:
    """Metrics of one model are equal, wherever they are made, so that `run.evaluate` compiles them once."""

    model: AnyModel

    def __call__(self, params: Tree, batch: Tree) -> dict[str, tuple[jax.Array, jax.Array]]:
        model = _without_logits(self.model)
        predict = functools.partial(_labels.predict, model.apply, params, batch)
        is_any = model is self.model
        logits = _last_layer.unapplied(lambda: (predict(), ()), params, batch["y"])[0] if is_any else predict()
        nll, hit, valid = _score("metrics", logits, batch["y"])
        count = _per_example(valid)
        return {"loss": (_per_example(nll), count), "accuracy": (_per_example(hit), count)}


@_origins.recorded
def squared_error(model: AnyModel) -> Callable:
    """Makes the squared error loss of a model, a mean over outputs: `loss(params, batch, key=None) -> [B]` float32.

    Predictions have the shape of `batch["y"]`. `key`, and `real` if `model.apply` has it, are as in `cross_entropy`.

    >>> from jfed.models.model import from_pair
    >>> loss = squared_error(from_pair(lambda key: (), lambda params, x: x))
    >>> print(loss((), {"x": jnp.array([[1.0, 3.0]]), "y": jnp.array([[0.0, 0.0]])}))
    [5.]
    """

    def per_example(prediction: jax.Array, y: jax.Array) -> jax.Array:
        if prediction.shape != y.shape:
            raise ValueError(
                f"squared_error(y of shape {y.shape}): y must have the same shape as the predictions, "
                f"{prediction.shape}. Give the model one output per target, and reshape y to match, or use "
                "cross_entropy if y contains class indices."
            )
        error = jnp.square(wide(prediction) - wide(y))
        return jnp.mean(error.reshape(error.shape[0], -1), axis=1)

    return _loss(model, per_example)


def with_auxiliary_loss(apply: Callable[..., Tree]) -> Callable[..., tuple[Tree, jax.Array]]:
    """Makes a model's `apply` also return the sum of the auxiliary losses that its flax module sows.

    This is for a loss of your own; those of `jfed.models` add the sum themselves. The sum is a scalar, and 0 in
    evaluation or if nothing is sown. `apply` may be any function that applies models, such as `features_and_logits`.

    The module sees one microbatch at a time. In a federated round it also sees the repeated example that fills a short
    batch, so jfed refuses a short batch. `model.call` and the networks of `vertical.split` do not
    pass on sown losses. Intermediates are ignored unless the adapter's `losses` names them. In NNX, `losses="losses"`
    avoids flax's warning about `nnx.capture`.

    >>> from flax import linen
    >>> from jfed.models import from_linen
    >>> class Penalised(linen.Module):
    ...     def __call__(self, x):
    ...         self.sow("losses", "size", 0.5 * jnp.mean(x**2))
    ...         return x
    >>> model = from_linen(Penalised(), jnp.ones((1, 2)))
    >>> print(*with_auxiliary_loss(model.apply)({}, jnp.ones((1, 2)), jax.random.key(0)))
    [[1. 1.]] 0.5
    """

    def apply_fn(*args: Any, **kwargs: Any) -> tuple[Tree, jax.Array]:
        result, loss = auxiliary.call(apply, *args, **kwargs)
        return result, jnp.zeros((), jnp.float32) if loss is None else loss

    return apply_fn


def _loss(model: AnyModel, per_example: Callable[[jax.Array, jax.Array], jax.Array]) -> Callable:
    """Makes a loss of `per_example(predictions, y)`, with the argument `real` exactly if the model has it."""
    parts("loss", model=model)

    def loss_fn(params: Tree, batch: Tree, key: jax.Array | None = None) -> jax.Array:
        if takes(model.apply, "present") and "x" not in batch:
            raise ValueError(
                "loss(model): this model is split between parties (vertical FL) and has its own loss. Use model.loss "
                "instead, and choose the criterion with vertical.split(criterion=...)."
            )
        x = batch["x"]
        try:
            predictions, sown = _predicted(model, per_example, params, batch, x, key)
        except TypeError as error:
            if not hasattr(model, "init_with_output") or "positional argument" not in str(error):
                raise
            name = type(model).__name__
            raise ValueError(
                f"loss(model={name}): this is a flax Linen module, not a jfed model. Convert it first with "
                "models.from_linen(module, x)."
            ) from error
        return auxiliary.added(per_example(predictions, batch["y"]), sown)

    def loss_of_real_fn(
        params: Tree, batch: Tree, key: jax.Array | None = None, real: jax.Array | None = None
    ) -> jax.Array:
        predictions, sown = _predicted(model, per_example, params, batch, batch["x"], key, real=real)
        return auxiliary.added(per_example(predictions, batch["y"]), sown)

    _marks.carry(model.apply, loss_fn, "independent")
    loss = loss_of_real_fn if takes(model.apply, "real") else loss_fn
    return _marks.add(loss, made_of=_marks.Loss(model.apply, per_example))


def _predicted(model: AnyModel, per_example: Callable, params: Tree, batch: Tree, *given: Any, **real: Any) -> tuple:
    """The predictions for a criterion, and the auxiliary loss."""
    predict = functools.partial(auxiliary.call, of_jax.recognising, model.apply, params, *given, **real)
    if hasattr(per_example, "takes_last_layer") and not isinstance(model, types.SimpleNamespace):
        return _last_layer.unapplied(predict, params, batch["y"])
    return predict()


def criterion_of(loss: Callable, model: AnyModel) -> Callable | None:
    """Returns `(predictions, y) -> [B]` if a loss is known to be that function of the model's predictions.

    The caller must add the model's auxiliary loss.
    """
    apply, criterion, _ = _marks.of(loss).made_of
    return criterion if apply == model.apply else None


def _without_logits(model: AnyModel) -> Any:
    """The same model; a published one that predicts tokens returns `Logits`."""
    whole = getattr(model, "model", model)
    if isinstance(whole, Pretrained) and whole.architecture.head == "none":

        def refuse(*given: Any) -> None:
            raise ValueError(
                f"{whole} has no output head that jfed supports. To add a new head, load it with classes= set to the "
                "number of classes."
            )

        return types.SimpleNamespace(apply=refuse)
    if isinstance(whole, Pretrained) and whole.architecture.head == "answers":  # its classes are the T positions
        return types.SimpleNamespace(apply=lambda params, x, key=None: model.apply(params, x, key).swapaxes(1, 2))
    if (before := getattr(model, "before_logits", None)) is None:
        return model
    return types.SimpleNamespace(apply=lambda params, x, key=None: Logits(*before(params, x, key)))


def _score(where: str, logits: jax.Array | Logits, y: jax.Array) -> tuple[jax.Array, jax.Array, jax.Array]:
    """Computes negative log-likelihood, hit and validity of every prediction, each float32 of the shape of `y`."""
    if logits.shape[:-1] != y.shape:
        alike = y.ndim == len(logits.shape) and y.shape[:-1] == logits.shape[:-1]
        cure = (
            "use y.argmax(-1) for one-hot labels, or y[..., 0] for a single column of labels"
            if alike
            else "make the model return one vector of logits per label, or pad y with -100 where it has no label"
        )
        if alike and logits.shape[1:] in ((), (1,)):
            cure = "give the model one output per class, or train its single output with binary_cross_entropy"
        if y.ndim > 1 and logits.shape[2:] == y.shape[1:]:
            cure = "put the classes last in the model's output, as models.from_torch(channels_last=True) does"
        raise ValueError(
            f"{where}(y of shape {y.shape}): y must have the shape {logits.shape[:-1]}, with one integer label per "
            f"prediction; {cure}."
        )
    y, left_out, wrong = _labels.read(where, y, logits.shape[-1])
    if isinstance(logits, Logits) and _tracing.now().splits_vocabulary:
        logits = _vocabulary.all_logits(*logits)
    nll, best = _vocabulary.scores(*logits, y) if isinstance(logits, Logits) else _scores(wide(logits), y)
    hit = (best == y).astype(jnp.float32)
    # A factor, so that NaN reaches the gradient too; with where() a wrong label would have gradient 0. A hit uses
    # where(): it is 0 or 1, and XLA would turn the product into a where() that loses the NaN.
    nll, hit = nll * _nan.where(wrong, jnp.nan, 1.0), _nan.where(wrong, jnp.nan, hit)
    return jnp.where(left_out, 0.0, nll), jnp.where(left_out, 0.0, hit), (~left_out).astype(jnp.float32)


def _scores(logits: jax.Array, y: jax.Array) -> tuple[jax.Array, jax.Array]:
    """Computes the negative log-likelihood of each label, and the most likely class."""
    classes = jax.lax.broadcasted_iota(jnp.int32, logits.shape, logits.ndim - 1)
    # A comparison and a sum, not a gather, whose gradient is a scatter: slow on CPU, and of no fixed order on GPU.
    at_label = jnp.sum(jnp.where(classes == y[..., None], logits, 0.0), axis=-1)
    return jax.nn.logsumexp(logits, axis=-1) - at_label, jnp.argmax(logits, axis=-1).astype(jnp.int32)


def _per_example(values: jax.Array) -> jax.Array:
    return jnp.sum(values.reshape(values.shape[0], -1), axis=1)
