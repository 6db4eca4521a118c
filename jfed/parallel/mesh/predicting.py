"""Predictions of a layered model that is split over a mesh.

Notation: p stages, B examples in a batch.
"""

from collections.abc import Callable

import jax
import jax.numpy as jnp
from jax import lax
from jax.sharding import Mesh, PartitionSpec

from jfed import mesh as meshes
from jfed._base import _axis
from jfed._distributed import _explicit
from jfed._gpu import compiler
from jfed.core import Tree
from jfed.parallel.layers.layered import Layered, Parts
from jfed.parallel.mesh import _placement


@_explicit.takes_mesh
def predict_on_mesh(model: Layered, *, mesh: Mesh) -> Callable[[Tree, Tree], jax.Array]:
    """Makes `predict(params, x) -> logits [B, ...]` of a model that is split as by `on_mesh`.

    The model must have `predict`, as those of `published` do. The batch passes the p stages of a pipeline
    whole, so one stage works at a time.
    """
    placing = _placement.of("predict_on_mesh", model, mesh, chunks=1, fully_sharded=False)
    functions, stages = placing.functions, dict(mesh.shape).get("pipe", 1)
    if (head := model.predict) is None:
        raise ValueError(
            "predict_on_mesh(model): this Layered model has no `predict` function to compute logits. Set its "
            "`predict`, or use a model from parallel.published(model), which has one."
        )

    def on_each_device(parts: Parts, x: Tree) -> jax.Array:
        def own_blocks(h: Tree) -> Tree:
            blocks = jax.tree.map(lambda x: x[0], parts.blocks)
            return lax.scan(lambda h, block: (functions.block(block, h), None), h, blocks)[0]

        h = own_blocks(functions.enter(parts.enter, {"x": x}))
        for _ in range(stages - 1):  # stage s has the right input in turn s
            h = own_blocks(jax.tree.map(lambda x: _axis.shifted(x, "pipe"), h))
        if stages > 1:
            h = lax.psum(jax.tree.map(lambda x: jnp.where(lax.axis_index("pipe") == stages - 1, x, 0), h), "pipe")
        return head(_placement.axes_in(mesh), parts.leave, h)

    @compiler.jit
    def predict(params: Tree, x: Tree) -> jax.Array:
        in_specs = placing.specs, _placement.rows("predict_on_mesh", placing, x, 1)
        program = meshes.shard_map(mesh=mesh, in_specs=in_specs, out_specs=PartitionSpec(placing.batch_axes or None))
        return program(on_each_device)(placing.parts(params), x)

    return predict
