"""Training of one model over any mesh, whose axes split examples, blocks, layers, tokens, experts and parameters.

`on_mesh` trains any `Model` over the axes data, pipe and tensor, by the plan that `jfed.parallel._traced` finds in its
program. `_layered` has the training of a `Layered` model, which is written for a mesh with any of `layered.AXES`:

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

from collections.abc import Callable, Mapping, Sequence
from typing import cast

import jax
import numpy as np
import optax
from jax.sharding import Mesh

from jfed import messages
from jfed._base import _running, _validate
from jfed._distributed import _explicit
from jfed._training import _optimizer
from jfed._user_code._values import has_value
from jfed.core import Algorithm, Tree
from jfed.models.losses import cross_entropy
from jfed.models.parts import AnyModel
from jfed.parallel._traced import averaging, frozen, plan, training
from jfed.parallel.layers.layered import Layered
from jfed.parallel.mesh import _layered, _placement
from jfed.parallel.pipeline._links import links_of
from jfed.parallel.replicated import _workers
from jfed.parallel.schedules import Schedule


@_explicit.takes_mesh
def on_mesh(
    model: AnyModel | Layered,
    optimizer: optax.GradientTransformation,
    *,
    mesh: Mesh,
    microbatches: int = 1,
    schedule: Callable | Schedule | None = None,
    fully_sharded: bool = False,
    recompute: bool | None = None,
    all_reduce: Callable | None = None,
    uplink: optax.GradientTransformation | str | None = None,
    activations: optax.GradientTransformation | str | None = None,
    activation_gradients: optax.GradientTransformation | str | None = None,
    fill: float = 0.0,
    stacked: bool = False,
    loss: Callable | None = None,
    batch: Tree | None = None,
    cuts: Sequence[str] | None = None,
    splits: Mapping[str, int | None] | None = None,
    memory: float | None = None,
    gather_once: bool = False,
    gradient_norm: bool = False,
) -> Algorithm:
    """Trains a model over a mesh: data-, pipeline- and tensor-parallel, alone or together, and fully sharded.

    `round(state, batch, key)`: leaves of the batch are [B, ...]. Metrics: `"loss"`, the mean over the batch. Microbatch
    i has the examples from i B / m on, and draws its dropout from `jax.random.fold_in(key, i)`. `explain` shows the
    plan.

    A `Layered` model can also use the axes "sequence", for the second axis of the batch, and "expert". It ignores
    `key` unless it compresses.

    The plan of a `Model`:

      * It replaces the model's own sharding constraints, and warns if it leaves a device more than twice an even share
        of a model of 64 KiB or more. A batch of other shapes, such as a last one, compiles another program, and the
        weights keep their places. Every device draws the random numbers of a whole microbatch.
      * Frozen matrices are split if there is a `batch`. They lie in the state, but not in checkpoints. Call `init`
        outside `jax.jit` then, which would give the compiler the model's whole copy of them.
      * In a pipeline, skip connections pass through the stages between their ends. A tied weight has one owner, which
        lends it to the other stages in each step and gets their gradients. A device holds only its own stage, in
        buffers as long as those of the largest stage; messages are likewise as long as the longest. A cut through a
        `jax.checkpoint` leaves one with the same policy on each side.
      * A `scan` over stacked layers is cut into a shorter one for each stage; the optimizer and checkpoints see the
        whole stack. A loop computes the gradients of its input and weights together, so with `one_f_one_b` it has a
        larger bubble than with `one_f_one_b_lockstep`, but keeps about half as many microbatches.
      * The axis "tensor" splits attention by heads also if one matrix makes queries, keys and values, the experts of
        `lax.ragged_dot` by their hidden units, and a matrix outside any pair by itself.
      * Calls of cuDNN's attention are split by examples and heads. A Pallas kernel is split along each axis of the grid
        that gives a program one entry of a dimension, unless the kernel reads its `program_id` there, or has scratch
        memory and does not declare that axis "parallel".

    In a comparison, FSDP takes `gather_once=True` by default in a pipeline, and between processes on CPUs for a model
    below 64 MiB.

    FSDP gathers weights in 16 bits if the layers have such a `dtype`, or under `mixed_precision` in bfloat16. Gradients
    travel in the layers' `dtype`, and under `mixed_precision` in float32. Tensor parallelism adds up activations in 16
    bits in both cases, except for a `Layered` model under `mixed_precision`. Mixed precision in float16 sends float32,
    since its scales depend on whole arrays.

    The axis "tensor" pads sizes that it does not divide by up to an eighth, and warns if it does not divide the heads.
    A loop that reads the same weights in each step, a `lax.cond` and a `custom_vjp` are never cut into stages. The
    stages times the schedule's chunks must divide the layers of a `Layered` model.

    A compressor sees what one device holds: its examples, its stage, and its shard of an array that "tensor" splits.
    An uplink gets a tree like the params with `optax.MaskedNode` for all else, once for split arrays and once for whole
    ones; of a `Layered` model, `Parts` with a list of the device's blocks. Its state lies beside these shards, and
    restores only onto a mesh of the same sizes. With FSDP it implies `gather_once`.

    The optimizer's state lies in shards. To change a rate of `optax.inject_hyperparams` between rounds, change
    `state.optimizer.unpacked()`, and pack the result by `state.optimizer.with_values`.

    Guarantees:
      * Without compressors it equals one device with as many microbatches, up to the order of additions. Batch
        normalisation takes its statistics over a whole microbatch, on whichever devices it lies; running statistics
        move once, by their mean.
      * A device holds no more than its part of the state, if the optimizer is elementwise. If the params do not fit on
        one device either, `jax.jit(lambda key: method.init(model.init(key)))` initialises them in parts.
      * `params(state)` has the structure of `model.init` on any mesh. Checkpoints restore onto any mesh; those of a
        `Layered` model, whose blocks are [v, L / v, ...], onto any with as many chunks.

    Args:
      model: any `Model`, such as that of `models.from_torch`; or a `Layered` one, such as `transformer(...)`.
      optimizer: any optax optimizer; it is also given `value`, the loss. It sees the tree and the shapes of
        `model.init`; a parameter that `model.split` puts in two places has the sum of both gradients. An optimizer
        whose masks are written for a tree `Parts` sees that tree, in which blocks have two more axes.
      mesh: its axes are among "data", "pipe" and "tensor"; for a `Layered` model, among `layered.AXES`.
      microbatches: m; gradients are added up over them.
      schedule: of the axis "pipe", which needs one: a function (p, m) such as `gpipe` or
        `functools.partial(interleaved, chunks=2)`, or a table; by default `one_f_one_b`, and for layers under `scan`
        `one_f_one_b_lockstep`.
      fully_sharded: shard every array over "data" as well, along its longest axis that n divides; arrays without such
        an axis are padded, or stay whole if they are small or a `Layered` model's. A weight is gathered where it is
        used; the embedding and the head of a `Layered` model stay gathered for the whole step.
      recompute: keep only the inputs of a few segments or blocks (of a stage, in a pipeline), and compute the rest
        again for the gradient. By default an accelerator does so only if the step would not fit its memory, as a dry
        run counts it, and a CPU always. A pretrained transformer's default of `recompute` follows the same count.
      all_reduce: sums gradients: `(x, axis_name) -> sum`, by default `jax.lax.psum`; axis_name is a tuple for several
        axes. A compressed one acts along "data" only.
      uplink: compresses the gradient that each device along "data" has for its own examples, as in `data_parallel`.
      activations: a compressor without state for what a stage sends to the next: each array of floats that has two or
        more axes and depends on weights. The pipelines along "data" draw alike, for their different examples.
      activation_gradients: likewise, for the gradients of these arrays on their way back. They are those of a
        microbatch's loss, and for a `Layered` model those of the batch's, which matters to a fixed threshold.
      fill: the value of a pipeline's unused buffers and messages; NaN shows that none is read.
      stacked: give the optimizer a tree `Parts` of stacked blocks, [v, L / v, ...], instead of the params. It then
        differs from one device if it looks at shapes, names or norms. Needed to resume runs that were saved before this
        argument existed, with adafactor, muon or masks by number of axes.
      loss: `(params, batch, key) -> [B]`, or their mean, or a pair `(total, count)` as for `data_parallel`; by default
        `models.cross_entropy(model)`. This and the following arguments are not for a `Layered` model.
      batch: one as the rounds will get it, or its shapes; the axes "pipe" and "tensor" need it for their plan.
      cuts: the layers that begin the stages after the first, by their names in the parameters' paths, such as
        `["layer2", "layer3.1"]`, or "blocks:4" for a layer under `scan`. By default the stages take about equally many
        operations.
      splits: for patterns of parameters' paths, the dimension that the axis "tensor" splits, or None to keep them
        whole, such as `{"*.fc1.weight": 0, "embedding": None}`. jfed chooses for the others.
      memory: the bytes that parameters, gradients and the optimizer's state of a stage's device may take; by default
        three quarters of an accelerator's memory, and no limit on a CPU.
      gather_once: with `fully_sharded`, gather a device's weights once a step and not for each microbatch. It then
        sends what data parallelism does, and holds its stage's whole weights and gradients during a step.
      gradient_norm: adds the metric `"gradient_norm"`, the Euclidean norm of what the optimizer is given.

    Returns:
      An `Algorithm` whose round is one optimizer step, and whose state has the fields of a `MeshState`.

    >>> import jax.numpy as jnp
    >>> from jfed import mesh, models
    >>> model, batch = models.mlp(4, 8, 2), {"x": jnp.ones((6, 4)), "y": jnp.arange(6) % 2}
    >>> devices = mesh.make((1, 1), ("data", "pipe"))
    >>> method = on_mesh(model, optax.adam(0.01), mesh=devices, microbatches=2, batch=batch)
    >>> def train(key):
    ...     return method.round(method.init(model.init(key)), batch, key)
    >>> state, metrics = jax.eval_shape(train, jax.random.key(0))  # only traced
    >>> print(metrics["loss"].shape)
    ()
    """
    where = "on_mesh"
    _validate.at_least_one(where, "microbatches", microbatches, "use 1 to process the whole batch at once")
    optimizer = _running.beside_statistics(_optimizer.transform_of(where, "optimizer", optimizer))
    compression = averaging.compression_of(where, mesh, uplink, all_reduce)
    all_reduce = _workers.all_reduce_of(where, None if compression and uplink is None else all_reduce)
    links = links_of(where, activations, activation_gradients)
    _validate.flags(where, fully_sharded=fully_sharded, stacked=stacked, gather_once=gather_once)
    _validate.flags(where, gradient_norm=gradient_norm)
    if recompute is not None:
        _validate.flags(where, recompute=recompute)
    has_value(
        where,
        "memory",
        memory,
        "Give the bytes that each device may use as a Python number, such as 8e9",
        decides="where the model is cut into stages, before compilation",
    )
    if _validate.is_concrete(fill) and (np.ndim(fill) or np.asarray(fill).dtype.kind not in "fiu"):
        raise ValueError(f"{where}(fill={_validate.shown(fill)}): give one number, such as 0.0 or float('nan').")
    table = _placement.table(where, mesh, schedule, microbatches)
    if link := links.onward or links.back:
        _check_stages(link.where, mesh)
    if not hasattr(model, "functions"):
        _validate.parts(where, model=model)
        if stacked:
            raise ValueError(
                f"{where}(stacked=True): this option works only for a model with stacked blocks, and only a "
                "parallel.Layered has these. Leave out stacked=."
            )
        if taken := jax.sharding.get_abstract_mesh().manual_axes:
            raise ValueError(
                f"{where}(model): only a parallel.Layered model can train inside a shard_map, and this call is inside "
                f"one over {taken}. Call on_mesh outside that shard_map, or replace the shard_map with jax.vmap."
            )
        request = plan.Request(
            params=training.shapes_of(jax.eval_shape(model.init, jax.random.key(0))),
            frozen=frozen.declared(model),
            loss=cross_entropy(model) if loss is None else loss,
            optimizer=optimizer,
            mesh=mesh,
            microbatches=microbatches,
            schedule=table if table is not None and table.chunks * table.op.shape[1] > 1 else None,
            fully_sharded=fully_sharded,
            recompute=recompute,
            all_reduce=all_reduce,
            fill=fill,
            batch=training.shapes_of(batch),
            cuts=cuts,
            splits=splits or {},
            memory=memory,
            gather_once=gather_once or (fully_sharded and compression is not None),
            chooses_schedule=schedule is None,
            gradient_norm=gradient_norm,
            compression=compression,
            links=links,
        )
        return training.algorithm(request)
    of_plan = {"cuts": cuts, "splits": splits, "memory": memory, "gather_once": gather_once or None}
    if gradient_norm:
        raise ValueError(
            f"{where}(gradient_norm=True): the gradient norm cannot be reported for a parallel.Layered model. Leave "
            "out gradient_norm=."
        )
    for name, value in {"loss": loss, "batch": batch, **of_plan}.items():
        if value is not None:
            raise ValueError(
                f"{where}({name}=...): this argument does not apply to a parallel.Layered model, which defines its own "
                f"loss and how it is split. Leave out {name}=."
            )
    options = _layered.Options(
        microbatches, table, fully_sharded, recompute, all_reduce, fill, stacked, compression, links
    )
    return _layered.algorithm(cast(Layered, model), optimizer, mesh, options)


def _check_stages(where: str, mesh: Mesh) -> None:
    """Refuses a compressor between stages if there are none, and says if it gets shards."""
    sizes = dict(getattr(mesh, "shape", {}))
    if sizes.get("pipe", 1) == 1:
        raise ValueError(
            f"{where}: it compresses what pipeline stages send to each other, and the mesh has one stage. Give the "
            "mesh an axis 'pipe' of two or more devices, or give uplink= to compress gradients along 'data'."
        )
    if others := [repr(name) for name, size in sizes.items() if size > 1 and name != "pipe"]:
        messages.note(
            "on_mesh compresses on each device the activations that it holds, so scales and selections depend on the "
            f"devices along {' and '.join(sorted(others))}."
        )
