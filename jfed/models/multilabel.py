"""Loss and metrics for a model with one logit for each label: several labels, two classes, or a binary mask."""

from collections.abc import Callable

import jax
import jax.numpy as jnp
import optax

from jfed import tree
from jfed._base import _origins, _validate
from jfed._programs import _nan
from jfed.core import Tree
from jfed.models.losses import _loss, _per_example
from jfed.models.parts import AnyModel


@_origins.recorded
def binary_cross_entropy(model: AnyModel) -> Callable:
    """Makes the sigmoid cross-entropy loss of a model, a mean over labels: `loss(params, batch, key=None) -> [B]`.

    `batch["y"]` holds 0 and 1 in the shape of the logits, with or without a last axis of length 1. Negative labels do
    not count, and a label above 1 makes the loss NaN.

    >>> from jfed.models.model import from_pair
    >>> loss = binary_cross_entropy(from_pair(lambda key: (), lambda params, x: x))
    >>> print(loss((), {"x": jnp.array([[0.0, 9.0]]), "y": jnp.array([[1, -1]])}).round(2))
    [0.69]
    """

    def per_example(logits: jax.Array, y: jax.Array) -> jax.Array:
        return tree.ratio(*_totals(logits, y)["loss"])

    return _loss(model, per_example)


@_origins.recorded
def binary_metrics(model: AnyModel) -> Callable:
    """Makes the "loss" of `binary_cross_entropy` and the "accuracy" of single labels, in the form of `metrics`."""
    _validate.parts("binary_metrics", model=model)

    def metrics_fn(params: Tree, batch: Tree) -> dict[str, tuple[jax.Array, jax.Array]]:
        return _totals(model.apply(params, batch["x"]), batch["y"])

    return metrics_fn


def _totals(logits: jax.Array, y: jax.Array) -> dict[str, tuple[jax.Array, jax.Array]]:
    if logits.shape not in (y.shape, (*y.shape, 1)):
        raise ValueError(
            f"binary_cross_entropy(y of shape {y.shape}): the logits have the shape {logits.shape}, which does not "
            "match y. Make the model return one logit for each binary label, or use cross_entropy if y contains class "
            "indices."
        )
    logits, y = tree.wide(logits).reshape(y.shape), tree.wide(y)
    counts = (y >= 0).astype(logits.dtype)
    loss = optax.losses.sigmoid_binary_cross_entropy(logits, y) * _nan.where(y > 1, jnp.nan, 1.0)
    each = {"loss": loss, "accuracy": ((logits > 0) == (y > 0.5)).astype(logits.dtype)}
    return {name: (_per_example(jnp.where(y >= 0, x, 0)), _per_example(counts)) for name, x in each.items()}
