"""What the planner finds in a model, for training that is not `on_mesh`: its tensor splits and its hidden matrices."""

import math
from collections.abc import Callable
from typing import Any

import jax
from jax.extend.core import ClosedJaxpr
from jax.sharding import Mesh, PartitionSpec

from jfed import messages, tree
from jfed._base import _tracing, _validate
from jfed.core import Tree
from jfed.models.losses import cross_entropy
from jfed.parallel._traced import tensor, tracing
from jfed.parallel._traced.training import shapes_of
from jfed.parallel.replicated import _losses

_AXES = ("tensor", "model")


def planned(where: str, mesh: Mesh, model: Any, batch: Tree, loss: Callable | None) -> tuple[Tree, Tree]:
    """Splits a model as `on_mesh` does along the axis "tensor", but without padding.

    Args:
      where: the caller, for messages.
      mesh: with an axis "tensor" or "model".
      model: any `Model`.
      batch: of one local step, or its shapes.
      loss: by default cross-entropy.

    Returns:
      The shapes of the parameters, and a `PartitionSpec` for each.
    """
    if model is None or batch is None:
        raise ValueError(
            f"{where}: it needs to know how to split the model. Give both model= and batch= to split it automatically, "
            "or give the partition specs as specs=."
        )
    _validate.parts(where, model=model)
    axes = [name for name in mesh.axis_names if name in _AXES]
    if len(axes) != 1:
        raise ValueError(
            f"{where}(mesh with the axes {mesh.axis_names}): exactly one axis of the mesh must be for splitting the "
            "model. Name that axis 'tensor'."
        )
    params, size = shapes_of(jax.eval_shape(model.init, jax.random.key(0))), mesh.shape[axes[0]]
    names = [tree.name_of(path) for path, _ in jax.tree.leaves_with_path(params)]
    program = _program(where, cross_entropy(model) if loss is None else loss, params, batch)
    choice = tensor.choose(program, len(names), size, {}, pads=False)
    if not any(choice.weights):
        raise ValueError(
            f"{where}: the model has no weight matrix with a dimension that is divisible by {size}, so nothing can be "
            f"split. Use a mesh whose axis {axes[0]!r} has a size that divides the model's layer widths."
        )
    if choice.undivided is not None:
        place, length = choice.undivided
        messages.warn(
            messages.SlowOrLarge,
            f"{where}: the {length} heads, units or tokens of {names[place]} cannot be split evenly over {size} "
            "devices, so the devices exchange the full activations of that layer, which is slow",
            f"Build that layer with the size {math.ceil(length / size) * size}, or split it over a number of devices "
            f"that divides {length}",
        )
    specs = [PartitionSpec(*[None] * split.dim, axes[0]) if split else PartitionSpec() for split in choice.weights]
    return params, jax.tree.unflatten(jax.tree.structure(params), specs)


def hidden_matrices(loss: Callable, params: Tree, batch: Tree) -> dict[str, tensor.Sides]:
    """The parameters, by path, that a loss multiplies by, without its embeddings and its head."""
    names = [tree.name_of(path) for path, _ in jax.tree.leaves_with_path(params)]
    sides = tensor.hidden_matrices(_program("loss", loss, params, batch), len(names))
    return {names[place]: own for place, own in sides.items()}


def stacked_vectors(loss: Callable, params: Tree, batch: Tree) -> list[str]:
    """The paths of the parameters that hold a vector for each layer, such as the biases and norms under a `scan`."""
    names = [tree.name_of(path) for path, _ in jax.tree.leaves_with_path(params)]
    return [names[place] for place in tensor.stacked_vectors(_program("loss", loss, params, batch), len(names))]


def _program(where: str, loss: Callable, params: Tree, batch: Tree) -> ClosedJaxpr:
    with _tracing.changed(splits_vocabulary=True):
        return tracing.traced(_losses.total_of(where, loss), [params, shapes_of(batch), jax.random.key(0)])
