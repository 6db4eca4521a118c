"""Training of one model over any mesh, whose axes split examples, blocks, layers, tokens, experts and parameters.

`on_mesh` trains any `Layered` model on any mesh with axes from `layered.AXES`, and equals training on one device:

    data       gradients are summed over it; `fully_sharded` also shards parameters, gradients and the optimizer's
               state over it, and gathers a block's parameters where it is computed (FSDP, ZeRO-3)
    pipe       blocks are assigned to it, and microbatches pass by a schedule (`jfed.parallel.pipeline`)
    tensor, sequence, expert    the model communicates over them; gradients of its unsplit parameters are summed

Gradients are computed under `shard_map`. The optimizer sees the params of `model.init`, so any optax optimizer works,
also one that looks at names, shapes or norms.

An elementwise optimizer, masked by name or not, updates each device's part, also after `optax.clip_by_global_norm`. Any
other needs more memory: the compiler gathers what it looks at, and over an axis "pipe" every stage gets all blocks.

Source: Rajbhandari et al. 2020 (arXiv:1910.02054), Narayanan et al. 2021 (arXiv:2104.04473).

Notation: L blocks, p stages, v chunks a stage, m microbatches, B examples in a batch, n devices along data.
"""

from collections.abc import Callable
from typing import NamedTuple

import jax
import jax.numpy as jnp
import numpy as np
import optax
from jax import lax
from jax.sharding import Mesh, PartitionSpec

from jfed import _validate, statistics
from jfed import mesh as meshes
from jfed._distributed import _explicit
from jfed._training import _optimizer
from jfed.core import Algorithm, Tree
from jfed.parallel import pipeline
from jfed.parallel.layers import conjugate
from jfed.parallel.layers.layered import Functions, Layered, Parts
from jfed.parallel.mesh import _placement
from jfed.parallel.mesh._placement import specs_like
from jfed.parallel.mesh._unstacked import unstacked
from jfed.parallel.pipeline._split_backward import lean
from jfed.parallel.replicated import _workers
from jfed.parallel.schedules import Schedule
from jfed.tree import wide


class MeshState(NamedTuple):
    """State of `on_mesh` between two steps, in global arrays that are sharded over the mesh."""

    params: Parts  # leaves of blocks [v, L / v, ...]
    optimizer: Tree
    step: jax.Array  # [] int32, steps completed


@_explicit.takes_mesh
def on_mesh(
    model: Layered,
    optimizer: optax.GradientTransformation,
    *,
    mesh: Mesh,
    microbatches: int = 1,
    schedule: Callable | Schedule | None = None,
    fully_sharded: bool = False,
    recompute: bool = True,
    all_reduce: Callable | None = None,
    fill: float = 0.0,
    stacked: bool = False,
) -> Algorithm:
    """Trains a layered model over any mesh: data-, pipeline-, tensor-, sequence- and expert-parallel, or fully sharded.

    `round(state, batch, key)`: leaves of the batch are [B, ...]; if the mesh has an axis "sequence", their second axis
    is tokens. Metrics: `"loss"`, the mean over the batch. Training is deterministic, so `key` has no influence.

    Guarantees:
      * It equals one device on the whole batch, up to the order of additions.
      * A device holds no more than its part of the state, if the optimizer is elementwise. If the params do not fit on
        one device either, `jax.jit(lambda key: method.init(model.init(key)))` initialises them in parts.
      * `params(state)` has the structure of `model.init` on any mesh. Arrays of the state are global, with blocks
        [v, L / v, ...], so checkpoints restore onto any mesh with as many chunks.

    Args:
      model: such as `transformer(...)`.
      optimizer: any optax optimizer; it is also given `value`, the loss. It sees the tree and the shapes of
        `model.init`; a parameter that `model.split` puts in two places has the sum of both gradients. An optimizer
        whose masks are written for a tree `Parts` sees that tree, in which blocks have two more axes.
      mesh: its axes are among `layered.AXES`.
      microbatches: m; gradients are added up over them.
      schedule: of the axis "pipe", which needs one: a function (p, m) such as `gpipe` or
        `functools.partial(interleaved, chunks=2)`, or a table; by default `one_f_one_b`.
      fully_sharded: shard every array over "data" as well, along its longest axis that n divides; arrays without such
        an axis stay whole. The gathered embedding and head are kept for the whole step.
      recompute: keep only the input of a block (of a stage, in a pipeline), and compute the rest again for the
        gradient.
      all_reduce: sums gradients: an exact `(x, axis_name) -> sum`, by default `jax.lax.psum`; axis_name is a tuple for
        several axes.
      fill: the value of a pipeline's unused buffers and messages; NaN shows that none is read.
      stacked: give the optimizer a tree `Parts` of stacked blocks, [v, L / v, ...], instead of the params. It then
        differs from one device if it looks at shapes, names or norms. Needed to resume runs that were saved before this
        argument existed, with adafactor, muon or masks by number of axes.

    Returns:
      An `Algorithm` whose round is one optimizer step, and whose state is a `MeshState`.

    >>> from jfed import mesh
    >>> from jfed.parallel import transformer
    >>> model = transformer(16, width=8, layers=2, heads=2, context=4)
    >>> method = on_mesh(model, optax.adam(0.01), mesh=mesh.make((1, 1), ("data", "pipe")), microbatches=2)
    >>> def train(key, tokens):
    ...     state = method.init(model.init(key))
    ...     return method.round(state, {"x": tokens, "y": tokens + 1}, key)
    >>> state, metrics = jax.eval_shape(train, jax.random.key(0), jnp.arange(8).reshape(2, 4))  # only traced
    >>> print(metrics["loss"].shape)
    ()
    """
    where = "on_mesh"
    _validate.at_least_one(where, "microbatches", microbatches, "one takes the batch at once")
    optimizer = statistics.beside(_optimizer.transform_of(where, "optimizer", optimizer))
    all_reduce = _workers.all_reduce_of(where, all_reduce)
    _validate.flags(where, fully_sharded=fully_sharded, recompute=recompute, stacked=stacked)
    if np.ndim(fill) or np.asarray(fill).dtype.kind not in "fiu":
        raise ValueError(f"{where}(fill={_validate.shown(fill)}): give one number, such as 0.0 or float('nan').")
    table = _placement.table(where, mesh, schedule, microbatches)
    placing = _placement.of(
        where, model, mesh, chunks=1 if table is None else table.chunks, fully_sharded=fully_sharded
    )
    functions, specs = placing.functions, placing.specs
    optimizer = optimizer if stacked else unstacked(optimizer, model, placing.shapes)

    def block(params: Tree, h: Tree) -> Tree:
        return functions.block(_over_data(conjugate.gathered, params, specs.blocks, lead=2), h)

    gathering = functions._replace(block=block)
    if table is None:
        all_microbatches = _accumulated(gathering, recompute)
    else:
        added = pipeline.accumulated()
        all_microbatches = pipeline.run(gathering, table, added, axis_name="pipe", recompute=recompute, fill=fill)

    def on_each_device(parts: Parts, batch: Tree) -> tuple[jax.Array, Parts]:
        batch, scale = _placement.in_microbatches(placing, batch, microbatches)
        of_ends = specs.enter, specs.leave
        enter, leave = _over_data(conjugate.gathered, (parts.enter, parts.leave), of_ends)
        loss, total = all_microbatches(Parts(enter, parts.blocks, leave), batch, scale)
        ends = _over_data(conjugate.scattered, (total.enter, total.leave), of_ends)
        ends = _placement.summed(all_reduce, mesh, ends, of_ends, also="pipe")
        blocks = _placement.summed(all_reduce, mesh, total.blocks, specs.blocks)
        gradient = jax.tree.map(lambda x, g: g.astype(x.dtype), parts, Parts(ends[0], blocks, ends[1]))
        passes = microbatches * placing.holders * mesh.shape.get("sequence", 1)  # each has measured running statistics
        return _placement.mean_loss(placing, loss), statistics.scale(gradient, 1 / passes)

    def specs_of(state: MeshState) -> MeshState:
        return MeshState._make([specs, specs_like(state.optimizer, placing.shapes, specs), PartitionSpec()])

    def init_fn(params: Tree) -> MeshState:
        return _placement.started(
            lambda parts: MeshState._make([parts, optimizer.init(parts), 0]), placing.parts(params), specs_of, mesh
        )

    def round_fn(state: MeshState, batch: Tree, key: jax.Array) -> tuple[MeshState, dict]:
        del key
        in_specs = specs, _placement.rows(where, placing, batch, microbatches)
        _placement.check_layered(where, model, placing.shapes, batch, placing.holders * microbatches)
        program = meshes.shard_map(mesh=mesh, in_specs=in_specs, out_specs=(PartitionSpec(), specs))(on_each_device)
        value, gradient = program(state.params, batch)
        updates, inner = optimizer.update(gradient, state.optimizer, state.params, value=value)
        state = MeshState(_optimizer.stepped(state.params, updates), inner, state.step + 1)
        return _placement.placed(state, specs_of(state), mesh), {"loss": value}

    return Algorithm(
        init_fn, round_fn, lambda state: _placement.joined(model, _optimizer.evaluated(state.params, state.optimizer))
    )


def _over_data(collective: Callable, tree: Tree, specs: Tree, lead: int = 0) -> Tree:
    """Gathers or scatters the arrays that are sharded over "data"; their specs have `lead` more axes in front."""

    def one(x: jax.Array, spec: PartitionSpec) -> jax.Array:
        return collective(x, "data", tuple(spec).index("data") - lead) if "data" in spec else x

    return jax.tree.map(one, tree, specs)


def _accumulated(functions: Functions, recompute: bool) -> Callable:
    """Gradients without a pipeline, summed over microbatches; has the signature of `pipeline.run`'s program."""
    one = jax.checkpoint(functions.block) if recompute else lean(functions.block)

    def program(parts: Parts, batch: Tree, scale: float) -> tuple[jax.Array, Parts]:
        def loss(parts: Parts, batch: Tree) -> jax.Array:
            h, _ = lax.scan(lambda h, block: (one(block, h), None), functions.enter(parts.enter, batch), parts.blocks)
            return jnp.sum(wide(functions.leave(parts.leave, h, batch))) * scale

        chunk = parts._replace(blocks=jax.tree.map(lambda x: x[0], parts.blocks))

        def of_microbatch(batch: Tree) -> tuple[jax.Array, Parts]:
            value, pull = statistics.vjp(lambda parts: loss(parts, batch), chunk)
            return value, *pull(jnp.ones_like(value))

        value, total = _workers.added_up(of_microbatch, batch)
        return value, total._replace(blocks=jax.tree.map(lambda x: x[None], total.blocks))

    return program
