"""Workers that are groups of devices, each with its copy of the model split over its own devices."""

import math
from collections.abc import Callable
from typing import Any

import jax
from jax.sharding import Mesh

from jfed._distributed import _explicit
from jfed.core import Tree
from jfed.parallel._traced.specs import planned
from jfed.parallel.mesh._placement import axes_of, specs_like
from jfed.parallel.replicated._workers import Workers


def islands(
    mesh: Mesh,
    params: Tree = None,
    specs: Tree = None,
    *,
    model: Any = None,
    batch: Tree = None,
    loss: Callable | None = None,
) -> Workers:
    """Makes `workers` for `diloco` and its variants, whose models are split over devices, as in a data centre each.

    Loss and optimizers are written for whole arrays, and the compiler adds the messages inside a worker. So Muon, which
    looks at whole matrices, computes what it does on one device.

    Args:
      mesh: the devices of all workers. The axes that `specs` names shard a worker's model and its optimizer states; the
        other axes are the workers.
      params: the parameters, as arrays or their shapes.
      specs: a tree like `params`, with a `PartitionSpec` for each array.
      model: in place of both, any `Model`, which is split as `on_mesh` would along the axis "tensor" or "model".
      batch: with `model`, that of a worker's step, or its shapes.
      loss: with `model`, the workers' loss; by default cross-entropy.

    Returns:
      The value to pass as `workers`.
    """
    if params is None and specs is None:
        params, specs = planned("islands", mesh, model, batch, loss)
    elif any(x is not None for x in (model, batch, loss)):
        raise ValueError(
            "islands: params= and specs= cannot be combined with model=, batch= or loss=. Give params= and specs= to "
            "split the model by hand, or model= and batch= to split it automatically."
        )
    if jax.tree.structure(params) != jax.tree.structure(specs):  # type: ignore[operator]
        raise ValueError(
            "islands(specs): specs and params must have the same tree structure. Give both, with one PartitionSpec for "
            "each array of params (jax.tree.map over params makes such a tree)."
        )
    mesh = _explicit.free(mesh)
    inside = {name for spec in jax.tree.leaves(specs) for names in axes_of(spec) for name in names}
    between = tuple(name for name in mesh.axis_names if name not in inside)
    if unknown := sorted(inside - set(mesh.axis_names)):
        raise ValueError(
            f"islands(specs=...): a spec names the axis {unknown[0]!r}, but the mesh has only the axes "
            f"{mesh.axis_names}. Use one of these names."
        )
    if not between:
        raise ValueError(
            f"islands(mesh with the axes {mesh.axis_names}): the model is split along every axis, so no axis is left "
            "for the workers. Add an axis for them, as in mesh.make((2, 4), ('workers', 'tensor'))."
        )
    count = math.prod(mesh.shape[name] for name in between)
    shapes = jax.eval_shape(lambda: params)
    return Workers(count, between if between[1:] else between[0], mesh, lambda tree: specs_like(tree, shapes, specs))
