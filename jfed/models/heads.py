"""The head of a classifier as a dense layer of its own, for methods that train or replace it apart from the body.

Notation: D features, K classes.
"""

from typing import Any, NamedTuple

import jax
import jax.numpy as jnp

from jfed import tree
from jfed._base import _validate
from jfed.core import Tree
from jfed.models.interface import Model, member_at
from jfed.models.parts import AnyModel, Part
from jfed.models.pytorch import origin_of


class DenseHead(NamedTuple):
    """A head whose logits are `features @ kernel + bias`; it is a pytree, so it can be trained and sent.

    Attributes:
      kernel: [D, K].
      bias: [K], or None.
    """

    kernel: jax.Array
    bias: jax.Array | None

    def __call__(self, features: jax.Array) -> jax.Array:
        """Computes the logits [..., K] of features [..., D]."""
        logits = features @ self.kernel
        return logits if self.bias is None else logits + jnp.broadcast_to(self.bias, logits.shape)


def dense_head(model: AnyModel, params: Tree) -> DenseHead:
    """Returns the head of a classifier whose last layer computes `features @ kernel + bias`, as all of jfed's do.

    Raises:
      ValueError: unless the head's parameters are one matrix and at most one bias.

    >>> from jfed.models import mlp
    >>> model = mlp(784, 32, 10)
    >>> dense_head(model, model.init(jax.random.key(0))).kernel.shape
    (32, 10)
    """
    leaves = {path: x for path, x in tree.by_path(params).items() if model.is_head(path)}
    kernels = [_turned(model, path, x) for path, x in leaves.items() if x.ndim == 2]
    biases = [x for x in leaves.values() if x.ndim != 2]
    if len(kernels) != 1 or [x.shape for x in biases] not in ([], [kernels[0].shape[1:]]):
        shapes = _validate.shown({path: x.shape for path, x in leaves.items()})
        fix = "Use a model whose head is a single dense layer, or name that layer with head= when you convert a module"
        if isinstance(model, Part):
            fix = "Train the last dense layer in full and adapt only others, as in lora(..., at=OTHERS, trains=HEAD)"
        raise ValueError(
            "dense_head(model): the head must be one matrix [features, classes] and an optional bias, but its "
            f"trainable parameters are {shapes}. {fix}."
        )
    return DenseHead(kernels[0], biases[0] if biases else None)


def with_dense_head(model: AnyModel, params: Tree, head: DenseHead) -> Tree:
    """Replaces the head of a classifier.

    Args:
      model: a classifier whose head is a dense layer.
      params: its parameters.
      head: the new head, in the shapes of `dense_head(model, params)`.

    Returns:
      The parameters with the new head, in their own dtypes.
    """

    def one(path: tuple, x: jax.Array) -> jax.Array:
        name = tree.name_of(path)
        if not model.is_head(name):
            return x
        return jnp.asarray(_turned(model, name, head.kernel) if x.ndim == 2 else head.bias, x.dtype)

    return jax.tree.map_with_path(one, params)


def _turned(model: AnyModel, path: str, kernel: Any) -> Any:
    """Converts a matrix, or its shape, between [D, K] and the model's own layout, which in PyTorch is [K, D]."""
    if isinstance(model, Part):
        return _turned(model.model, model.in_model(path), kernel)
    owner = member_at(model, path)[0] if isinstance(model, Model) else model
    if origin_of(owner) is None:
        return kernel
    return jax.eval_shape(jnp.transpose, kernel) if isinstance(kernel, jax.ShapeDtypeStruct) else kernel.T
