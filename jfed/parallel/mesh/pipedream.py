"""PipeDream: asynchronous pipeline training that updates the weights after every microbatch, without a bubble between.

Before a microbatch's gradient returns to stage r of p, p - 1 - r other microbatches have updated the stage's weights.
The gradient is therefore taken at the weights of the microbatch's forward pass, which are kept until then. At step t
stage r descends the gradient at weights that are p - 1 - r steps old:

    w_r(t + 1) = w_r(t) - learning_rate * gradient_r f(w_0(t - p + 1), w_1(t - p + 2), ..., w_{p-1}(t))

Source: Narayanan et al. 2019 (doi:10.1145/3341301.3359646), section 3.3, weight stashing.

Notation: p stages, m microbatches, B examples.
"""

import jax
import jax.numpy as jnp
import optax
from jax import lax
from jax.sharding import Mesh, PartitionSpec

from jfed import _reverse
from jfed import mesh as meshes
from jfed._base import _validate
from jfed._distributed import _explicit
from jfed._training import _optimizer
from jfed.core import Algorithm, Tree
from jfed.parallel import pipeline
from jfed.parallel._elementwise import check_elementwise, treatments
from jfed.parallel.layers.layered import Layered, Parts
from jfed.parallel.mesh import _placement
from jfed.parallel.mesh._placement import MeshState, specs_like
from jfed.parallel.mesh._unstacked import places_of
from jfed.parallel.schedules import fused, one_f_one_b


@_explicit.takes_mesh
def pipedream(
    model: Layered,
    optimizer: optax.GradientTransformation,
    *,
    mesh: Mesh,
    microbatches: int,
    recompute: bool = True,
) -> Algorithm:
    """Asynchronous pipeline training with weight stashing (PipeDream): an optimizer step for each microbatch.

    `round(state, batch, key)`: m steps. Leaves of the batch are [B, ...], the examples of the first step first. The
    pipeline is empty only at the start and end of a round. Metrics: `"loss"`, the mean over the batch, with each
    microbatch at the weights of its forward pass.

    Every device keeps a copy of its blocks, and of the embedding, for each microbatch in flight, p + 1 in all.

    Guarantees:
      * With one stage it equals training on one microbatch after another.

    Args:
      model: a layered model, such as `transformer(...)`.
      optimizer: an elementwise optax optimizer that treats all blocks equally, as sgd and adam do. Embedding, blocks
        and head each have an optimizer state of their own, for a device's shard.
      mesh: has an axis "pipe" of p stages; its other axes are among `layered.AXES`.
      microbatches: the number of microbatches in a round, m, each of B / m examples.
      recompute: whether to keep only the input of a stage, and recompute its activations in the backward pass with the
        stashed weights.

    Returns:
      An `Algorithm` whose state is a `MeshState`.

    >>> from jfed import mesh
    >>> from jfed.parallel import transformer
    >>> model = transformer(16, width=8, layers=2, heads=2, context=4)
    >>> method = pipedream(model, optax.sgd(0.1), mesh=mesh.make((1,), ("pipe",)), microbatches=2)
    >>> def train(key, tokens):
    ...     state = method.init(model.init(key))
    ...     return method.round(state, {"x": tokens, "y": tokens + 1}, key)
    >>> state, metrics = jax.eval_shape(train, jax.random.key(0), jnp.arange(8).reshape(2, 4))  # only traced
    >>> print(metrics["loss"].shape)
    ()
    """
    where = "pipedream"
    _validate.at_least_one(
        where,
        "microbatches",
        microbatches,
        "give the number of microbatches per batch, each of which makes one optimizer step",
    )
    optimizer = _optimizer.transform_of(where, "optimizer", optimizer)
    _validate.flags(where, recompute=recompute)
    if "pipe" not in getattr(mesh, "axis_names", ()):
        raise ValueError(
            f"{where}(mesh={mesh!r}): there must be an axis 'pipe' in the mesh, along which the stages are placed. Add "
            "that axis, or use parallel.on_mesh to train without a pipeline."
        )
    placing = _placement.of(where, model, mesh, chunks=1, fully_sharded=False)
    table = fused(one_f_one_b(mesh.shape["pipe"], microbatches))
    _check_optimizer(where, optimizer, model, placing.shapes)

    def summed(gradient: Tree, which: int) -> Tree:
        return _placement.summed(lax.psum, mesh, gradient, placing.specs[which])

    weights = pipeline.stashed(optimizer, summed)
    in_turn = pipeline.run(placing.functions, table, weights, axis_name="pipe", recompute=recompute)

    def on_each_device(state: MeshState, batch: Tree) -> tuple[MeshState, dict]:
        batch, scale = _placement.in_microbatches(placing, batch, microbatches)
        loss, (parts, states) = in_turn((state.params, state.optimizer), batch, scale * microbatches)
        metrics = {"loss": _placement.mean_loss(placing, loss) / microbatches}
        return MeshState(_from_ends(parts), _from_ends(states), state.step + microbatches), metrics

    def specs_of(state: MeshState) -> MeshState:
        inner = Parts(*map(specs_like, state.optimizer, placing.shapes, placing.specs))
        return MeshState._make([placing.specs, inner, PartitionSpec(), ()])

    def init_fn(params: Tree) -> MeshState:
        def init(parts: Parts) -> MeshState:
            return MeshState._make([parts, Parts(*map(optimizer.init, parts)), 0, ()])

        return _placement.started(init, placing.parts(params), specs_of, mesh)

    @_reverse.calling
    def round_fn(state: MeshState, batch: Tree, key: jax.Array) -> tuple[MeshState, dict]:
        del key
        specs, rows = specs_of(state), _placement.rows(where, placing, batch, microbatches)
        _placement.check_layered(where, model, placing.shapes, batch, placing.holders)
        # Each device's shares of all microbatches must be adjacent.
        batch = jax.tree.map(lambda x: _by_device(x, microbatches, placing.holders), batch)
        program = meshes.shard_map(mesh=mesh, in_specs=(specs, rows), out_specs=(specs, PartitionSpec()))
        state, metrics = program(on_each_device)(state, batch)
        return _placement.placed(state, specs, mesh), metrics

    def params_fn(state: MeshState) -> Tree:
        return _placement.joined(model, Parts(*map(_optimizer.evaluated, state.params, state.optimizer)))

    return Algorithm(init_fn, round_fn, params_fn)


def _check_optimizer(
    where: str, optimizer: optax.GradientTransformationExtraArgs, model: Layered, parts: Parts
) -> None:
    """Raises a `ValueError` if an optimizer treats parts of the model differently from the parameters on one device."""
    params = jax.eval_shape(model.init, jax.random.key(0))
    check_elementwise(
        where,
        "optimizer",
        optimizer,
        params,
        "Use an elementwise optimizer such as optax.adam, or use parallel.on_mesh, which accepts any optimizer",
    )
    places = places_of(model, params, parts)
    if places is None:
        return
    if any(len(slots) > 1 for slots in places.slots):
        raise ValueError(
            f"{where}(model=...): a parameter is used in two places (as with tied embeddings), and pipedream would "
            "update its two copies separately. Untie the parameter, or use parallel.on_mesh."
        )
    of_params, of_parts = treatments(optimizer, params, parts)
    for found, source in zip(of_parts, places.sources, strict=True):
        if any(of_params[k] != found for k in (source if isinstance(source, list) else [source])):
            raise ValueError(
                f"{where}(optimizer=...): the optimizer treats parameters by their names or axes (as a mask does), but "
                "pipedream rearranges them into stages, which changes both. Remove the optimizer's mask, or use "
                "parallel.on_mesh."
            )


def _from_ends(parts: Parts) -> Parts:
    """Copies the embedding and the head from the first and the last stage, which updated them, to all stages."""

    def copied(tree: Tree, stage: int) -> Tree:
        here = lax.axis_index("pipe") == stage
        return jax.tree.map(lambda x: lax.psum(jnp.where(here, x, jnp.zeros_like(x)), "pipe"), tree)

    return Parts(copied(parts.enter, 0), parts.blocks, copied(parts.leave, lax.axis_size("pipe") - 1))


def _by_device(x: jax.Array, microbatches: int, devices: int) -> jax.Array:
    """Reorders examples [B, ...] from microbatch by microbatch to device by device."""
    rows = x.reshape(microbatches, devices, -1, *x.shape[1:])
    return jnp.swapaxes(rows, 0, 1).reshape(x.shape)
